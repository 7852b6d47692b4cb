//! Selects the busiest streams, which get their own series in `/metrics`. All others share one series, to bound the
//! cardinality in large clusters.
//!
//! Totals only grow, as counters must. A stream's traffic is added to its own total while it has a series, and to the
//! shared total otherwise.

use std::collections::HashMap;
use std::ops::AddAssign;
use std::time::Duration;

use meridian_types::StreamId;

/// Maximum number of streams that get their own metric series.
pub(crate) const MAX_STREAMS_WITH_METRICS: usize = 100;
/// Half-life of the decaying byte count by which streams are ranked.
const STREAM_LOAD_HALF_LIFE: Duration = Duration::from_secs(600);
/// A stream takes over another stream's metric series only when it is this many times as busy, so that similar streams
/// do not flap.
const MIN_LOAD_RATIO_TO_DISPLACE_STREAM: f64 = 2.0;
/// The bytes that a rejected event adds to a stream's load, so that a stream whose events are all rejected is ranked.
const LOAD_BYTES_PER_REJECTED_EVENT: u64 = 1024;

/// Events and bytes published to and delivered from a stream, and the events that violated its contract.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StreamTrafficTotals {
    pub published_events: u64,
    pub published_bytes: u64,
    pub delivered_events: u64,
    pub delivered_bytes: u64,
    pub rejected_contract_violations: u64,
    pub reported_contract_violations: u64,
}

impl AddAssign for StreamTrafficTotals {
    fn add_assign(&mut self, other: Self) {
        self.published_events += other.published_events;
        self.published_bytes += other.published_bytes;
        self.delivered_events += other.delivered_events;
        self.delivered_bytes += other.delivered_bytes;
        self.rejected_contract_violations += other.rejected_contract_violations;
        self.reported_contract_violations += other.reported_contract_violations;
    }
}

#[derive(Debug, Default)]
struct StreamLoad {
    /// Bytes of traffic, with exponential decay.
    decayed_bytes: f64,
    /// Traffic counted while the stream had its own metric series.
    exported_traffic: StreamTrafficTotals,
    has_own_metric_series: bool,
}

/// Tracks the load of streams and decides which ones get their own metric series.
#[derive(Debug, Default)]
pub(crate) struct BusiestStreams {
    streams: HashMap<StreamId, StreamLoad>,
    other_streams_traffic: StreamTrafficTotals,
}

impl BusiestStreams {
    /// Adds the `throughput` measured during the last `elapsed`. Returns the streams that are no longer exported as a
    /// metric series of their own.
    pub fn add_traffic(
        &mut self,
        throughput: &[(StreamId, StreamTrafficTotals)],
        elapsed: Duration,
        stream_exists: impl Fn(StreamId) -> bool,
    ) -> Vec<StreamId> {
        let mut demoted_streams = self.decay_stream_loads(elapsed, &stream_exists);
        for (id, traffic) in throughput.iter().filter(|(id, _)| stream_exists(*id)) {
            let load = traffic.published_bytes
                + traffic.delivered_bytes
                + traffic.rejected_contract_violations * LOAD_BYTES_PER_REJECTED_EVENT;
            self.streams.entry(*id).or_default().decayed_bytes += load as f64;
        }
        self.select_busiest(&mut demoted_streams);
        for (id, traffic) in throughput {
            match self.streams.get_mut(id).filter(|stream| stream.has_own_metric_series) {
                Some(stream) => stream.exported_traffic += *traffic,
                None => self.other_streams_traffic += *traffic,
            }
        }
        demoted_streams
    }

    /// Returns the totals of the streams that have their own metric series.
    pub fn exported_traffic(&self) -> impl Iterator<Item = (StreamId, StreamTrafficTotals)> {
        self.streams
            .iter()
            .filter(|(_, stream)| stream.has_own_metric_series)
            .map(|(id, stream)| (*id, stream.exported_traffic))
    }

    /// Returns the combined traffic of the streams that have no metric series of their own.
    pub fn other_streams_traffic(&self) -> StreamTrafficTotals {
        self.other_streams_traffic
    }

    /// Decays every stream's load. Forgets deleted streams, and idle streams that have no metric series of their own.
    /// Returns the streams that lost their series.
    fn decay_stream_loads(
        &mut self,
        elapsed: Duration,
        stream_exists: &impl Fn(StreamId) -> bool,
    ) -> Vec<StreamId> {
        let decay_factor = 0.5_f64.powf(elapsed.as_secs_f64() / STREAM_LOAD_HALF_LIFE.as_secs_f64());
        let mut demoted_streams = Vec::new();
        self.streams.retain(|id, stream| {
            stream.decayed_bytes *= decay_factor;
            let is_retained =
                stream_exists(*id) && (stream.has_own_metric_series || stream.decayed_bytes >= 1.0);
            if !is_retained && stream.has_own_metric_series {
                demoted_streams.push(*id);
            }
            is_retained
        });
        demoted_streams
    }

    fn select_busiest(&mut self, demoted_streams: &mut Vec<StreamId>) {
        let compare_by_load = |(a, a_load): &(StreamId, f64), (b, b_load): &(StreamId, f64)| {
            b_load.total_cmp(a_load).then(a.cmp(b))
        };
        let (mut exported, mut candidates) = (Vec::new(), Vec::new());
        for (id, stream) in &self.streams {
            let target_list = if stream.has_own_metric_series { &mut exported } else { &mut candidates };
            target_list.push((*id, stream.decayed_bytes));
        }
        if candidates.len() > MAX_STREAMS_WITH_METRICS {
            candidates.select_nth_unstable_by(MAX_STREAMS_WITH_METRICS, compare_by_load);
            candidates.truncate(MAX_STREAMS_WITH_METRICS);
        }
        candidates.sort_unstable_by(compare_by_load);
        exported.sort_unstable_by(compare_by_load);
        let free_slots = MAX_STREAMS_WITH_METRICS.saturating_sub(exported.len());
        for (rank, (id, load)) in candidates.into_iter().enumerate() {
            if rank >= free_slots {
                let Some((least_busy, _)) =
                    exported.pop().filter(|(_, a_load)| load > MIN_LOAD_RATIO_TO_DISPLACE_STREAM * a_load)
                else {
                    return;
                };
                self.set_has_own_metric_series(least_busy, false);
                demoted_streams.push(least_busy);
            }
            self.set_has_own_metric_series(id, true);
        }
    }

    fn set_has_own_metric_series(&mut self, id: StreamId, is_exported: bool) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.has_own_metric_series = is_exported;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCRAPE_INTERVAL: Duration = Duration::from_secs(15);

    fn sample(stream: u64, bytes: u64) -> (StreamId, StreamTrafficTotals) {
        let throughput = StreamTrafficTotals {
            published_events: 1,
            published_bytes: bytes,
            ..StreamTrafficTotals::default()
        };
        (StreamId(stream), throughput)
    }

    fn exported_bytes(busiest: &BusiestStreams, stream: u64) -> Option<u64> {
        let stream_totals = busiest.exported_traffic().find(|(id, _)| *id == StreamId(stream));
        stream_totals.map(|(_, sum)| sum.published_bytes)
    }

    #[test]
    fn exports_busiest_streams_without_double_counting() {
        let mut busiest_streams = BusiestStreams::default();
        let samples: Vec<_> = (1..=300).map(|id| sample(id, 1_000 * id)).collect();
        assert_eq!(busiest_streams.add_traffic(&samples, SCRAPE_INTERVAL, |_| true), []);
        assert_eq!(busiest_streams.exported_traffic().count(), MAX_STREAMS_WITH_METRICS);
        assert!(busiest_streams.exported_traffic().all(|(id, _)| id.0 > 200));
        let exported_total =
            busiest_streams.exported_traffic().map(|(_, sum)| sum.published_bytes).sum::<u64>();
        let all_bytes: u64 = samples.iter().map(|(_, throughput)| throughput.published_bytes).sum();
        assert_eq!(exported_total + busiest_streams.other_streams_traffic().published_bytes, all_bytes);
        assert_eq!(busiest_streams.other_streams_traffic().published_events, 200);
    }

    #[test]
    fn busier_stream_replaces_series_only_at_double_load_and_counters_never_decrease() {
        let mut busiest_streams = BusiestStreams::default();
        let samples: Vec<_> = (1..=100).map(|id| sample(id, 10_000 + id)).collect();
        busiest_streams.add_traffic(&samples, SCRAPE_INTERVAL, |_| true);
        assert_eq!(busiest_streams.add_traffic(&[sample(101, 15_000)], SCRAPE_INTERVAL, |_| true), []);
        assert_eq!(
            (exported_bytes(&busiest_streams, 101), busiest_streams.other_streams_traffic().published_bytes),
            (None, 15_000)
        );
        assert_eq!(
            busiest_streams.add_traffic(&[sample(101, 15_000)], SCRAPE_INTERVAL, |_| true),
            [StreamId(1)]
        );
        assert_eq!(
            (exported_bytes(&busiest_streams, 101), busiest_streams.other_streams_traffic().published_bytes),
            (Some(15_000), 15_000)
        );
        // When a stream is busy enough to get its own metric series again, the series continues from the stream's
        // previous total.
        busiest_streams.add_traffic(&[sample(1, 100_000)], SCRAPE_INTERVAL, |_| true);
        assert_eq!(exported_bytes(&busiest_streams, 1), Some(10_001 + 100_000));
        assert_eq!(busiest_streams.other_streams_traffic().published_bytes, 15_000);
    }

    #[test]
    fn drops_deleted_stream_and_keeps_idle_one() {
        let mut busiest_streams = BusiestStreams::default();
        busiest_streams.add_traffic(&[sample(1, 500), sample(2, 500)], SCRAPE_INTERVAL, |_| true);
        let long_idle_time = 10_000 * STREAM_LOAD_HALF_LIFE;
        assert_eq!(
            busiest_streams.add_traffic(&[sample(2, 7)], long_idle_time, |id| id != StreamId(2)),
            [StreamId(2)]
        );
        assert_eq!(
            (exported_bytes(&busiest_streams, 1), exported_bytes(&busiest_streams, 2)),
            (Some(500), None)
        );
        assert_eq!(
            busiest_streams.other_streams_traffic().published_bytes,
            7,
            "what was on its way when it was deleted"
        );
        assert_eq!(busiest_streams.streams.len(), 1);
    }
}
