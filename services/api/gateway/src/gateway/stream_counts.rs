//! Per-stream throughput counters. `/metrics` and the statistics sampler each read and reset their own set. Each batch
//! updates four atomics without a lock, and counters are allocated in chunks of 256 streams.

use std::collections::HashMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use meridian_metadata::catalog::Catalog;
use meridian_types::{StreamId, TenantId};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use tokio::time::Instant;

use super::busiest_streams::{BusiestStreams, StreamTrafficTotals};
use meridian_transport::metrics::{Metrics, SettableCounter as _, StreamLabel};

const STREAMS_PER_COUNTER_CHUNK: usize = 256;
/// Enough counter chunks for about a million consecutive stream ids. Any further streams share one set of counters.
const MAX_COUNTER_CHUNKS: usize = 4096;
/// Label of the metric series shared by all streams that lack their own. It is not a valid stream name, so it cannot
/// collide.
const OTHER_STREAMS_LABEL: &str = "(others)";

/// Published events and bytes, then delivered events and bytes.
pub type TrafficSample = [u64; 4];

/// A stream's traffic since the last export to the metrics, and since the last sample.
#[derive(Debug, Default)]
pub struct StreamCounters {
    /// The [`TrafficSample`] since the last sample.
    traffic_since_last_sample: [AtomicU64; 4],
    published_events: AtomicU64,
    published_bytes: AtomicU64,
    delivered_events: AtomicU64,
    delivered_bytes: AtomicU64,
    rejected_contract_violations: AtomicU64,
    reported_contract_violations: AtomicU64,
}

impl StreamCounters {
    /// Counts an acknowledged batch.
    pub fn record_published(&self, events: u64, bytes: u64) {
        self.published_events.fetch_add(events, Ordering::Relaxed);
        self.published_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.traffic_since_last_sample[0].fetch_add(events, Ordering::Relaxed);
        self.traffic_since_last_sample[1].fetch_add(bytes, Ordering::Relaxed);
    }

    /// Counts a batch sent to a subscriber.
    pub fn record_delivered(&self, events: u64, bytes: u64) {
        self.delivered_events.fetch_add(events, Ordering::Relaxed);
        self.delivered_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.traffic_since_last_sample[2].fetch_add(events, Ordering::Relaxed);
        self.traffic_since_last_sample[3].fetch_add(bytes, Ordering::Relaxed);
    }

    /// Counts events that violated the stream's contract.
    pub fn record_contract_violations(&self, events: u64, is_rejected: bool) {
        let counter =
            if is_rejected { &self.rejected_contract_violations } else { &self.reported_contract_violations };
        counter.fetch_add(events, Ordering::Relaxed);
    }

    fn take_throughput(&self) -> StreamTrafficTotals {
        StreamTrafficTotals {
            published_events: read_and_reset_counter(&self.published_events),
            published_bytes: read_and_reset_counter(&self.published_bytes),
            delivered_events: read_and_reset_counter(&self.delivered_events),
            delivered_bytes: read_and_reset_counter(&self.delivered_bytes),
            rejected_contract_violations: read_and_reset_counter(&self.rejected_contract_violations),
            reported_contract_violations: read_and_reset_counter(&self.reported_contract_violations),
        }
    }
}

/// Resets a counter and returns its value. Most streams are idle, so checking for zero first avoids writing to their
/// memory.
fn read_and_reset_counter(count: &AtomicU64) -> u64 {
    match count.load(Ordering::Relaxed) {
        0 => 0,
        _ => count.swap(0, Ordering::Relaxed),
    }
}

/// The counters of a range of consecutive stream ids.
struct StreamCounterChunk {
    first_stream_id: u64,
    counters: Box<[StreamCounters]>,
}

/// The throughput counters of all streams.
pub struct StreamCounterTable {
    chunks: Box<[OnceLock<StreamCounterChunk>]>,
    overflow_counters: StreamCounters,
    export_state: Mutex<MetricsExportState>,
}

/// State carried from one metrics export to the next.
struct MetricsExportState {
    exported_at: Instant,
    busiest_streams: BusiestStreams,
    labels: HashMap<StreamId, StreamLabel>,
}

impl Default for StreamCounterTable {
    fn default() -> Self {
        let export_state = MetricsExportState {
            exported_at: Instant::now(),
            busiest_streams: BusiestStreams::default(),
            labels: HashMap::new(),
        };
        Self {
            chunks: (0..MAX_COUNTER_CHUNKS).map(|_| OnceLock::new()).collect(),
            overflow_counters: StreamCounters::default(),
            export_state: Mutex::new(export_state),
        }
    }
}

impl StreamCounterTable {
    /// Returns the counters of a stream.
    pub fn for_stream(&self, stream: StreamId) -> &StreamCounters {
        let index = (stream.0 % STREAMS_PER_COUNTER_CHUNK as u64) as usize;
        let first_stream_id = stream.0 - index as u64;
        let chunk_index = (first_stream_id / STREAMS_PER_COUNTER_CHUNK as u64) as usize % MAX_COUNTER_CHUNKS;
        let new_chunk = || StreamCounterChunk {
            first_stream_id,
            counters: (0..STREAMS_PER_COUNTER_CHUNK).map(|_| StreamCounters::default()).collect(),
        };
        let chunk = self.chunks[chunk_index].get_or_init(new_chunk);
        if chunk.first_stream_id == first_stream_id {
            &chunk.counters[index]
        } else {
            &self.overflow_counters
        }
    }

    /// Adds the traffic since the last export to the metrics.
    pub fn export(&self, catalog: &Catalog, metrics: &Metrics) {
        let mut export_state = self.export_state.lock();
        let MetricsExportState { exported_at, busiest_streams, labels } = &mut *export_state;
        let now = Instant::now();
        let elapsed = now - std::mem::replace(exported_at, now);
        for demoted_stream in
            busiest_streams.add_traffic(&self.take_throughput(), elapsed, |id| catalog.stream(id).is_some())
        {
            if let Some(label) = labels.remove(&demoted_stream) {
                stream_metric_families(metrics).iter().for_each(|family| _ = family.remove(&label));
            }
        }
        for (id, sum) in busiest_streams.exported_traffic() {
            set_stream_metric_counters(
                metrics,
                labels.entry(id).or_insert_with(|| stream_label(catalog, id)),
                sum,
            );
        }
        if busiest_streams.other_streams_traffic() != StreamTrafficTotals::default() {
            set_stream_metric_counters(
                metrics,
                &StreamLabel { stream: OTHER_STREAMS_LABEL.to_owned() },
                busiest_streams.other_streams_traffic(),
            );
        }
    }

    /// Returns the traffic since the last call, without idle streams. Does not affect the metrics.
    pub fn take_traffic_sample(&self) -> Vec<(StreamId, TrafficSample)> {
        let traffic = self.counters().map(|(id, counts)| {
            (id, counts.traffic_since_last_sample.each_ref().map(read_and_reset_counter))
        });
        traffic.filter(|(_, traffic)| *traffic != [0; 4]).collect()
    }

    fn counters(&self) -> impl Iterator<Item = (StreamId, &StreamCounters)> {
        self.chunks.iter().filter_map(OnceLock::get).flat_map(|chunk| {
            chunk.counters.iter().zip(chunk.first_stream_id..).map(|(counts, id)| (StreamId(id), counts))
        })
    }

    fn take_throughput(&self) -> Vec<(StreamId, StreamTrafficTotals)> {
        // Report the overflow counters under an id that no stream has.
        let counts = self.counters().chain([(StreamId(u64::MAX), &self.overflow_counters)]);
        let throughput = counts.map(|(id, counts)| (id, counts.take_throughput()));
        throughput.filter(|(_, throughput)| *throughput != StreamTrafficTotals::default()).collect()
    }
}

fn stream_metric_families(metrics: &Metrics) -> [&Family<StreamLabel, Counter>; 6] {
    [
        &metrics.stream_published_events,
        &metrics.stream_published_bytes,
        &metrics.stream_delivered_events,
        &metrics.stream_delivered_bytes,
        &metrics.stream_violations_rejected,
        &metrics.stream_violations_reported,
    ]
}

fn set_stream_metric_counters(metrics: &Metrics, label: &StreamLabel, sum: StreamTrafficTotals) {
    let counter_values = [
        sum.published_events,
        sum.published_bytes,
        sum.delivered_events,
        sum.delivered_bytes,
        sum.rejected_contract_violations,
        sum.reported_contract_violations,
    ];
    for (family, sum) in stream_metric_families(metrics).into_iter().zip(counter_values) {
        family.get_or_create(label).set(sum);
    }
}

/// Builds a stream's metric label. It includes the tenant, because stream names are unique only within a tenant.
fn stream_label(catalog: &Catalog, id: StreamId) -> StreamLabel {
    StreamLabel { stream: qualified_stream_name(catalog, id) }
}

/// Returns `tenant/stream`, or just the stream name in the default tenant. Returns an empty string for a deleted
/// stream.
pub fn qualified_stream_name(catalog: &Catalog, id: StreamId) -> String {
    let stream_row = catalog.stream(id);
    let tenant = stream_row
        .filter(|stream_row| stream_row.tenant != TenantId::DEFAULT)
        .and_then(|stream_row| catalog.tenant(stream_row.tenant));
    let name = stream_row.map(|stream_row| stream_row.name.to_string()).unwrap_or_default();
    tenant.map_or_else(|| name.clone(), |tenant| format!("{}/{name}", tenant.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_per_stream_and_resets_on_take() {
        let counts = StreamCounterTable::default();
        counts.for_stream(StreamId(1)).record_published(3, 300);
        counts.for_stream(StreamId(1)).record_delivered(6, 600);
        counts.for_stream(StreamId(257)).record_published(1, 100);
        let capacity = (MAX_COUNTER_CHUNKS * STREAMS_PER_COUNTER_CHUNK) as u64;
        counts.for_stream(StreamId(capacity)).record_published(1, 1);
        counts.for_stream(StreamId(capacity + 1)).record_published(1, 1);
        let new_throughput =
            |published_events, published_bytes, delivered_events, delivered_bytes| StreamTrafficTotals {
                published_events,
                published_bytes,
                delivered_events,
                delivered_bytes,
                ..StreamTrafficTotals::default()
            };
        let taken_throughput = counts.take_throughput();
        assert_eq!(
            taken_throughput,
            [
                (StreamId(1), new_throughput(3, 300, 6, 600)),
                (StreamId(257), new_throughput(1, 100, 0, 0)),
                (StreamId(u64::MAX), new_throughput(2, 2, 0, 0)),
            ]
        );
        assert_eq!(counts.take_throughput(), []);
        let high_id_counts = StreamCounterTable::default();
        high_id_counts.for_stream(StreamId(695_087_001)).record_published(1, 1);
        assert_eq!(
            high_id_counts.take_throughput(),
            [(StreamId(695_087_001), new_throughput(1, 1, 0, 0))],
            "a cluster may begin there"
        );
        assert_eq!(counts.chunks.iter().filter(|chunk| chunk.get().is_some()).count(), 2);
    }

    #[test]
    fn metrics_and_samples_each_get_all_traffic() {
        let counts = StreamCounterTable::default();
        counts.for_stream(StreamId(1)).record_published(3, 300);
        assert_eq!(counts.take_throughput()[0].1.published_events, 3);
        counts.for_stream(StreamId(1)).record_delivered(6, 600);
        assert_eq!(counts.take_traffic_sample(), [(StreamId(1), [3, 300, 6, 600])]);
        assert!(counts.take_traffic_sample().is_empty());
        assert_eq!(counts.take_throughput()[0].1.delivered_events, 6);
    }

    #[test]
    fn others_label_is_not_a_valid_stream_name() {
        assert!(meridian_types::StreamName::new(OTHER_STREAMS_LABEL).is_err());
    }
}
