//! One node's history of stream traffic and group lag. After each sample, the two histories together take at most 32
//! MiB.
//!
//! All times are in milliseconds on the node's monotonic clock, which `StatsCollector` converts to the wall clock.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use meridian_gateway::gateway::stream_counts::TrafficSample;
use meridian_types::StreamId;
use meridian_wire::v1;

use crate::series::{PeakLag, Series, fit_series_to_memory_budget, time_slot_at};
use crate::summary::TrafficSummary;

/// Memory limit for the streams' traffic summaries and time series. The series get the memory that the summaries do not
/// use.
const MAX_STREAM_HISTORY_BYTES: usize = 24 << 20;
const MAX_GROUP_HISTORY_BYTES: usize = 8 << 20;
/// Maximum number of streams with a traffic summary. Beyond it, the streams with the fewest bytes published in 24 hours
/// lose theirs.
const MAX_TRAFFIC_SUMMARIES: usize = 120_000;
/// Memory per summary, including its entry in a half-full hash table.
const ESTIMATED_BYTES_PER_SUMMARY: usize = size_of::<TrafficSummary>() + 36;

pub struct StreamHistory {
    started_at_ms: u64,
    last_sampled_at_ms: u64,
    traffic_summaries: HashMap<StreamId, Box<TrafficSummary>>,
    series: BTreeMap<StreamId, Series<TrafficSample>>,
}

impl StreamHistory {
    pub fn new(now_ms: u64) -> Self {
        Self {
            started_at_ms: now_ms,
            last_sampled_at_ms: now_ms,
            traffic_summaries: HashMap::new(),
            series: BTreeMap::new(),
        }
    }

    pub fn last_sampled_at_ms(&self) -> u64 {
        self.last_sampled_at_ms
    }

    /// Records the traffic since the previous sample, in the time slot of that previous sample. This is exact if a
    /// sample is taken at the start of every slot.
    pub fn record(&mut self, now_ms: u64, sample: &[(StreamId, TrafficSample)]) {
        let (previous_ms, now_ms) = (self.last_sampled_at_ms, now_ms.max(self.last_sampled_at_ms));
        self.last_sampled_at_ms = now_ms;
        for &(stream, traffic) in sample {
            self.traffic_summaries.entry(stream).or_default().add(previous_ms, traffic);
            self.series.entry(stream).or_default().add_traffic(time_slot_at(previous_ms), traffic);
        }
        if self.traffic_summaries.len() > MAX_TRAFFIC_SUMMARIES {
            let mut ranked: Vec<_> = self
                .traffic_summaries
                .iter()
                .map(|(id, summary)| (Reverse(summary.rates_and_daily_bytes(0, now_ms).1), *id))
                .collect();
            ranked.select_nth_unstable(MAX_TRAFFIC_SUMMARIES);
            for (_, id) in &ranked[MAX_TRAFFIC_SUMMARIES..] {
                self.traffic_summaries.remove(id);
            }
            self.traffic_summaries.shrink_to_fit();
        }
        let budget_bytes = MAX_STREAM_HISTORY_BYTES
            .saturating_sub(self.traffic_summaries.len() * ESTIMATED_BYTES_PER_SUMMARY);
        fit_series_to_memory_budget(&mut self.series, time_slot_at(now_ms), budget_bytes, |_| 0);
    }

    /// Forgets the streams that were deleted or have been idle for a day.
    pub fn prune(&mut self, exists: impl Fn(StreamId) -> bool) {
        let now_ms = self.last_sampled_at_ms;
        self.traffic_summaries.retain(|id, summary| !summary.is_expired(now_ms) && exists(*id));
        self.traffic_summaries.shrink_to_fit();
        self.series.retain(|id, _| exists(*id));
    }

    /// Returns a stream's recent traffic per second and the bytes published in the last 24 hours, unless it is idle.
    pub fn rates_and_daily_bytes(&self, stream: StreamId) -> Option<([f32; 4], u64)> {
        self.traffic_summaries
            .get(&stream)
            .map(|summary| summary.rates_and_daily_bytes(self.started_at_ms, self.last_sampled_at_ms))
    }

    pub fn export(&self, stream: StreamId, since_ms: u64) -> v1::NodeSeries {
        let series = self.series.get(&stream);
        series
            .map(|series| series.export(time_slot_at(since_ms), time_slot_at(self.last_sampled_at_ms)))
            .unwrap_or_default()
    }
}

#[derive(Default)]
pub struct GroupHistory {
    last_time_slot: u32,
    series: BTreeMap<(StreamId, String), Series<PeakLag>>,
}

impl GroupHistory {
    /// Adds the result of one pass over the node's groups. A group with unknown lag gets no sample.
    pub fn record(&mut self, now_ms: u64, groups: &[v1::NodeGroupStats]) {
        let slot = time_slot_at(now_ms).max(self.last_time_slot);
        for group in groups {
            let Some(stats) = &group.stats else { continue };
            let Some(lag) = &stats.lag else { continue };
            let series = self.series.entry((StreamId(group.stream_id), stats.group.clone())).or_default();
            series.add_lag(
                self.last_time_slot,
                slot,
                PeakLag::new(lag.events, lag.oldest_ms, group.sampled_at_ms),
            );
        }
        self.last_time_slot = slot;
        fit_series_to_memory_budget(&mut self.series, slot, MAX_GROUP_HISTORY_BYTES, |key| key.1.len());
    }

    pub fn export(&self, key: &v1::GroupKey, since_ms: u64) -> v1::NodeSeries {
        let series = self.series.get(&(StreamId(key.stream_id), key.group.clone()));
        series.map(|series| series.export(time_slot_at(since_ms), self.last_time_slot)).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_MS: u64 = 1_800_000_000_000;

    #[test]
    fn traffic_belongs_to_the_slot_of_the_previous_sample_even_if_time_goes_back() {
        let mut history = StreamHistory::new(START_MS);
        for now_ms in [START_MS + 10_000, START_MS - 3_600_000, START_MS + 12_000] {
            history.record(now_ms, &[(StreamId(1), [1, 10, 0, 0])]);
        }
        let series = history.export(StreamId(1), 0);
        assert_eq!(series.at_ms, [START_MS + 10_000, START_MS + 20_000]);
        assert_eq!(series.values, [1, 10, 0, 0, 2, 20, 0, 0]);
        history.prune(|_| false);
        assert!(history.rates_and_daily_bytes(StreamId(1)).is_none() && history.series.is_empty());
    }

    #[test]
    fn growth_of_100_000_streams_outlives_their_series() {
        let mut history = StreamHistory::new(START_MS);
        let sample: Vec<_> = (1..=100_000).map(|id| (StreamId(id), [1, id, 0, 0])).collect();
        history.record(START_MS + 10_000, &sample);
        assert!(
            sample
                .iter()
                .all(|(id, _)| history.rates_and_daily_bytes(*id).is_some_and(|(_, bytes)| bytes == id.0))
        );
        assert!(history.export(StreamId(1), 0).at_ms.is_empty());
        assert!(!history.export(StreamId(100_000), 0).at_ms.is_empty());
    }
}
