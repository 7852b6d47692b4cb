//! Per-stream throughput counters for `/metrics`. Each batch updates two atomics without a lock, and counters are
//! allocated in chunks of 256 streams.

use std::collections::HashMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use meridian_metadata::catalog::Catalog;
use meridian_types::{StreamId, TenantId};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use tokio::time::Instant;

use super::busiest_streams::{BusiestStreams, Passed};
use meridian_transport::metrics::{Metrics, SetCounter as _, StreamLabel};

const GROUP: usize = 256;
/// The catalog assigns consecutive stream ids from an arbitrary start. Streams beyond the first million share one
/// counter.
const GROUPS: usize = 4096;
/// Label of the series shared by all other streams. It is not a valid stream name.
const OTHERS: &str = "(others)";

/// A stream's traffic since the last export.
#[derive(Debug, Default)]
pub struct Counts {
    published_events: AtomicU64,
    published_bytes: AtomicU64,
    delivered_events: AtomicU64,
    delivered_bytes: AtomicU64,
}

impl Counts {
    /// Counts an acknowledged batch.
    pub fn published(&self, events: u64, bytes: u64) {
        self.published_events.fetch_add(events, Ordering::Relaxed);
        self.published_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Counts a batch sent to a subscriber.
    pub fn delivered(&self, events: u64, bytes: u64) {
        self.delivered_events.fetch_add(events, Ordering::Relaxed);
        self.delivered_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    fn take(&self) -> Passed {
        // Most streams are idle, so load first to avoid writing to their memory.
        let take = |count: &AtomicU64| match count.load(Ordering::Relaxed) {
            0 => 0,
            _ => count.swap(0, Ordering::Relaxed),
        };
        Passed {
            published_events: take(&self.published_events),
            published_bytes: take(&self.published_bytes),
            delivered_events: take(&self.delivered_events),
            delivered_bytes: take(&self.delivered_bytes),
        }
    }
}

/// The counters of a range of consecutive stream ids.
struct Group {
    first: u64,
    counts: Box<[Counts]>,
}

/// The throughput counters of all streams.
pub struct StreamCounts {
    groups: Box<[OnceLock<Group>]>,
    beyond: Counts,
    read: Mutex<Read>,
}

/// State carried from one export to the next.
struct Read {
    at: Instant,
    busiest: BusiestStreams,
    labels: HashMap<StreamId, StreamLabel>,
}

impl Default for StreamCounts {
    fn default() -> Self {
        let read = Read { at: Instant::now(), busiest: BusiestStreams::default(), labels: HashMap::new() };
        Self {
            groups: (0..GROUPS).map(|_| OnceLock::new()).collect(),
            beyond: Counts::default(),
            read: Mutex::new(read),
        }
    }
}

impl StreamCounts {
    /// Returns the counters of a stream.
    pub fn of(&self, stream: StreamId) -> &Counts {
        let at = (stream.0 % GROUP as u64) as usize;
        let first = stream.0 - at as u64;
        let place = (first / GROUP as u64) as usize % GROUPS;
        let made = || Group { first, counts: (0..GROUP).map(|_| Counts::default()).collect() };
        let group = self.groups[place].get_or_init(made);
        if group.first == first { &group.counts[at] } else { &self.beyond }
    }

    /// Adds the traffic since the last export to the metrics.
    pub fn show(&self, catalog: &Catalog, metrics: &Metrics) {
        let mut read = self.read.lock();
        let Read { at, busiest, labels } = &mut *read;
        let now = Instant::now();
        let within = now - std::mem::replace(at, now);
        for gone in busiest.add(&self.take(), within, |id| catalog.stream(id).is_some()) {
            if let Some(label) = labels.remove(&gone) {
                families(metrics).iter().for_each(|family| _ = family.remove(&label));
            }
        }
        for (id, sum) in busiest.shown() {
            set(metrics, labels.entry(id).or_insert_with(|| label(catalog, id)), sum);
        }
        if busiest.others() != Passed::default() {
            set(metrics, &StreamLabel { stream: OTHERS.to_owned() }, busiest.others());
        }
    }

    fn take(&self) -> Vec<(StreamId, Passed)> {
        let counts = self.groups.iter().filter_map(OnceLock::get).flat_map(|group| {
            group.counts.iter().zip(group.first..).map(|(counts, id)| (StreamId(id), counts))
        });
        // Report the overflow counters under an id that no stream has.
        let counts = counts.chain([(StreamId(u64::MAX), &self.beyond)]);
        let passed = counts.map(|(id, counts)| (id, counts.take()));
        passed.filter(|(_, passed)| *passed != Passed::default()).collect()
    }
}

fn families(metrics: &Metrics) -> [&Family<StreamLabel, Counter>; 4] {
    [
        &metrics.stream_published_events,
        &metrics.stream_published_bytes,
        &metrics.stream_delivered_events,
        &metrics.stream_delivered_bytes,
    ]
}

fn set(metrics: &Metrics, label: &StreamLabel, sum: Passed) {
    let sums = [sum.published_events, sum.published_bytes, sum.delivered_events, sum.delivered_bytes];
    for (family, sum) in families(metrics).into_iter().zip(sums) {
        family.get_or_create(label).set(sum);
    }
}

/// The label includes the tenant, because stream names are unique only within a tenant.
fn label(catalog: &Catalog, id: StreamId) -> StreamLabel {
    StreamLabel { stream: name_of_stream(catalog, id) }
}

/// Returns `tenant/stream`, or just the stream name in the default tenant. Returns an empty string for a deleted
/// stream.
pub fn name_of_stream(catalog: &Catalog, id: StreamId) -> String {
    let row = catalog.stream(id);
    let tenant = row.filter(|row| row.tenant != TenantId::DEFAULT).and_then(|row| catalog.tenant(row.tenant));
    let name = row.map(|row| row.name.to_string()).unwrap_or_default();
    tenant.map_or_else(|| name.clone(), |tenant| format!("{}/{name}", tenant.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_stream_is_counted_apart_and_read_once() {
        let counts = StreamCounts::default();
        counts.of(StreamId(1)).published(3, 300);
        counts.of(StreamId(1)).delivered(6, 600);
        counts.of(StreamId(257)).published(1, 100);
        let last = (GROUPS * GROUP) as u64;
        counts.of(StreamId(last)).published(1, 1);
        counts.of(StreamId(last + 1)).published(1, 1);
        let passed = |published_events, published_bytes, delivered_events, delivered_bytes| Passed {
            published_events,
            published_bytes,
            delivered_events,
            delivered_bytes,
        };
        let read = counts.take();
        assert_eq!(
            read,
            [
                (StreamId(1), passed(3, 300, 6, 600)),
                (StreamId(257), passed(1, 100, 0, 0)),
                (StreamId(u64::MAX), passed(2, 2, 0, 0)),
            ]
        );
        assert_eq!(counts.take(), []);
        let elsewhere = StreamCounts::default();
        elsewhere.of(StreamId(695_087_001)).published(1, 1);
        assert_eq!(
            elsewhere.take(),
            [(StreamId(695_087_001), passed(1, 1, 0, 0))],
            "a cluster may begin there"
        );
        assert_eq!(counts.groups.iter().filter(|group| group.get().is_some()).count(), 2);
    }

    #[test]
    fn others_have_a_name_that_no_stream_can_have() {
        assert!(meridian_types::StreamName::new(OTHERS).is_err());
    }
}
