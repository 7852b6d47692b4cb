//! The time series that stores the history of a stream's or group's statistics. Older samples are kept at a lower
//! resolution.
//!
//! Time is counted in slots of ten seconds. Slots are grouped into cells, which are aligned to the clock and get wider
//! with age. A series has about one bucket per cell, and none for a cell without samples. Buckets are sorted and never
//! overlap.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;

use meridian_gateway::gateway::stream_counts::TrafficSample;
use meridian_wire::v1;

pub const TIME_SLOT_DURATION_MS: u64 = 10_000;
const TIME_SLOTS_PER_MINUTE: u32 = 6;
pub const TIME_SLOTS_PER_QUARTER_HOUR: u32 = 15 * TIME_SLOTS_PER_MINUTE;
const TIME_SLOTS_PER_HOUR: u32 = 60 * TIME_SLOTS_PER_MINUTE;
/// Number of time slots that a series retains: 24 hours, plus the 15-minute interval in which those 24 hours start.
const RETAINED_TIME_SLOTS: u32 = 24 * TIME_SLOTS_PER_HOUR + TIME_SLOTS_PER_QUARTER_HOUR;
/// Two lag samples of a group refer to the same oldest event if the storage times computed for it differ by less than
/// this.
const OLDEST_EVENT_TIME_TOLERANCE_MS: u64 = 1_000;
/// Memory of a series' entry in a half-full `BTreeMap`, excluding the heap memory of its key.
const ESTIMATED_BYTES_PER_MAP_ENTRY: usize = 112;

pub fn time_slot_at(time_ms: u64) -> u32 {
    u32::try_from(time_ms / TIME_SLOT_DURATION_MS).unwrap_or(u32::MAX).min(u32::MAX - TIME_SLOTS_PER_HOUR)
}

pub fn time_slot_start_ms(slot: u32) -> u64 {
    u64::from(slot) * TIME_SLOT_DURATION_MS
}

/// Returns the cell (range of time slots) that contains `slot`. Cells are 10 s wide in the last 10 minutes, a minute
/// wide in the last hour, and 15 minutes wide before that.
pub fn cell_containing_time_slot(slot: u32, now: u32) -> Range<u32> {
    let tier_start =
        |length: u32, next_width: u32| aligned_time_slot_range(now.saturating_sub(length), next_width).start;
    let width = if slot >= tier_start(10 * TIME_SLOTS_PER_MINUTE, TIME_SLOTS_PER_MINUTE) {
        1
    } else if slot >= tier_start(TIME_SLOTS_PER_HOUR, TIME_SLOTS_PER_QUARTER_HOUR) {
        TIME_SLOTS_PER_MINUTE
    } else {
        TIME_SLOTS_PER_QUARTER_HOUR
    };
    aligned_time_slot_range(slot, width)
}

fn aligned_time_slot_range(slot: u32, width: u32) -> Range<u32> {
    let start = slot - slot % width;
    start..start + width
}

/// The values that a time series stores for one time interval (bucket).
pub trait BucketValues: Copy {
    /// Returns the values of an interval that covers both `self` and the `later` values.
    fn combine(self, later: Self) -> Self;
    /// Measures the activity in a bucket of `slots` slots. When memory is short, the least active series lose
    /// resolution first.
    fn activity_score(&self, slots: u32) -> u64;
    /// Appends the values in the order of `NodeSeries.values`. For a bucket of unchanged samples, appends the values as
    /// they were `slots_earlier` slots before the bucket's end.
    fn append_to(&self, values: &mut Vec<u64>, slots_earlier: u32);
}

impl BucketValues for TrafficSample {
    fn combine(self, later: Self) -> Self {
        std::array::from_fn(|index| self[index].saturating_add(later[index]))
    }

    fn activity_score(&self, _slots: u32) -> u64 {
        self[1].saturating_add(self[3])
    }

    fn append_to(&self, values: &mut Vec<u64>, _slots_earlier: u32) {
        values.extend_from_slice(self);
    }
}

/// The highest lag of a group during an interval.
#[derive(Clone, Copy, Debug)]
pub struct PeakLag {
    event_count: u64,
    oldest_event_age_ms: u64,
    /// When the oldest unprocessed event was stored. 0 if there is none, and [`PeakLag::LAG_CHANGED_SENTINEL`] if the lag changed.
    oldest_event_at_ms: u64,
}

impl PeakLag {
    const LAG_CHANGED_SENTINEL: u64 = u64::MAX;

    pub fn new(event_count: u64, oldest_event_age_ms: u64, sampled_at_ms: u64) -> Self {
        let oldest_event_at_ms =
            if oldest_event_age_ms == 0 { 0 } else { sampled_at_ms.saturating_sub(oldest_event_age_ms) };
        Self { event_count, oldest_event_age_ms, oldest_event_at_ms }
    }

    /// Whether the same events are unprocessed as in the `earlier` sample.
    fn is_unchanged_from(&self, earlier: &Self) -> bool {
        self.event_count == earlier.event_count
            && self.oldest_event_at_ms != Self::LAG_CHANGED_SENTINEL
            && self.oldest_event_at_ms.abs_diff(earlier.oldest_event_at_ms) < OLDEST_EVENT_TIME_TOLERANCE_MS
    }
}

impl BucketValues for PeakLag {
    fn combine(self, later: Self) -> Self {
        if later.is_unchanged_from(&self) {
            return later;
        }
        let (event_count, oldest_event_age_ms) = (
            self.event_count.max(later.event_count),
            self.oldest_event_age_ms.max(later.oldest_event_age_ms),
        );
        Self { event_count, oldest_event_age_ms, oldest_event_at_ms: Self::LAG_CHANGED_SENTINEL }
    }

    fn activity_score(&self, slots: u32) -> u64 {
        self.event_count.saturating_mul(u64::from(slots))
    }

    fn append_to(&self, values: &mut Vec<u64>, slots_earlier: u32) {
        values.extend([
            self.event_count,
            self.oldest_event_age_ms.saturating_sub(time_slot_start_ms(slots_earlier)),
        ]);
    }
}

#[derive(Debug)]
struct Bucket<V> {
    start_time_slot: u32,
    /// The time slot after the bucket's last slot.
    end_time_slot: u32,
    /// Whether the bucket is a run of unchanged samples, which may span many cells. `values` is then the last sample.
    covers_unchanged_samples: bool,
    values: V,
}

#[derive(Debug)]
pub struct Series<V> {
    buckets: Vec<Bucket<V>>,
}

impl<V> Default for Series<V> {
    fn default() -> Self {
        Self { buckets: Vec::new() }
    }
}

impl<V: BucketValues> Series<V> {
    fn push(&mut self, start_time_slot: u32, end_time_slot: u32, values: V) {
        if self.buckets.len() == self.buckets.capacity() {
            // Grow by an eighth, because doubling the capacity would waste up to half of the memory budget.
            self.buckets.reserve_exact(1 + self.buckets.len() / 8);
        }
        self.buckets.push(Bucket { start_time_slot, end_time_slot, covers_unchanged_samples: false, values });
    }

    /// Drops expired buckets, and merges buckets that fall into the same cell (time interval), or into the same hour if
    /// `is_hourly`.
    fn compact(&mut self, now: u32, is_hourly: bool) {
        self.buckets.retain(|bucket| bucket.end_time_slot > now.saturating_sub(RETAINED_TIME_SLOTS));
        self.buckets.dedup_by(|later, earlier| {
            let cell = if is_hourly {
                aligned_time_slot_range(earlier.start_time_slot, TIME_SLOTS_PER_HOUR)
            } else {
                cell_containing_time_slot(earlier.start_time_slot, now)
            };
            let is_same_cell = later.end_time_slot <= cell.end;
            if is_same_cell {
                earlier.end_time_slot = later.end_time_slot;
                earlier.covers_unchanged_samples = false;
                earlier.values = earlier.values.combine(later.values);
            }
            is_same_cell
        });
        if self.buckets.capacity() > 1 + self.buckets.len() * 5 / 4 {
            self.buckets.shrink_to_fit();
        }
    }

    fn memory_bytes(&self) -> usize {
        ESTIMATED_BYTES_PER_MAP_ENTRY + self.buckets.capacity() * size_of::<Bucket<V>>()
    }

    /// Returns the mean activity per quarter of an hour, so that a new busy series outranks an old quiet one.
    fn mean_activity(&self, now: u32) -> u64 {
        let activity = self
            .buckets
            .iter()
            .map(|bucket| bucket.values.activity_score(bucket.end_time_slot - bucket.start_time_slot));
        let age = self.buckets.first().map_or(0, |first| now.saturating_sub(first.start_time_slot));
        activity.fold(0, u64::saturating_add).saturating_mul(u64::from(TIME_SLOTS_PER_QUARTER_HOUR))
            / u64::from(age.max(TIME_SLOTS_PER_QUARTER_HOUR))
    }

    /// Returns the samples that end after the start of slot `since`. A bucket of unchanged samples is split into one
    /// sample per cell (time interval).
    pub fn export(&self, since: u32, now: u32) -> v1::NodeSeries {
        let since = since.max(now.saturating_sub(RETAINED_TIME_SLOTS));
        let mut series = v1::NodeSeries::default();
        for bucket in self.buckets.iter().filter(|bucket| bucket.end_time_slot > since) {
            let mut start = if bucket.covers_unchanged_samples {
                bucket.start_time_slot.max(since)
            } else {
                bucket.start_time_slot
            };
            while start < bucket.end_time_slot {
                let end = if bucket.covers_unchanged_samples {
                    cell_containing_time_slot(start, now).end.min(bucket.end_time_slot)
                } else {
                    bucket.end_time_slot
                };
                series.at_ms.push(time_slot_start_ms(end));
                series.interval_ms.push(time_slot_start_ms(end - start));
                bucket.values.append_to(&mut series.values, bucket.end_time_slot - end);
                start = end;
            }
        }
        series
    }
}

impl Series<TrafficSample> {
    /// Adds traffic to the bucket for `slot`, or to the last bucket if that bucket is later.
    pub fn add_traffic(&mut self, slot: u32, traffic: TrafficSample) {
        match self.buckets.last_mut() {
            Some(last) if last.end_time_slot > slot => last.values = last.values.combine(traffic),
            _ => self.push(slot, slot + 1, traffic),
        }
    }
}

impl Series<PeakLag> {
    /// Adds a lag sample in `slot`. If the previous sampling pass, in `previous_slot`, also sampled this group, the new
    /// sample covers the time between the two passes.
    pub fn add_lag(&mut self, previous_slot: u32, slot: u32, lag: PeakLag) {
        let Some(last) = self.buckets.last_mut().filter(|last| last.end_time_slot > previous_slot.min(slot))
        else {
            self.push(slot, slot + 1, lag);
            return;
        };
        if lag.is_unchanged_from(&last.values) {
            *last = Bucket {
                start_time_slot: last.start_time_slot,
                end_time_slot: last.end_time_slot.max(slot + 1),
                covers_unchanged_samples: true,
                values: lag,
            };
        } else if last.end_time_slot <= slot {
            let start = last.end_time_slot;
            self.push(start, slot + 1, lag);
        } else if last.covers_unchanged_samples && last.start_time_slot < slot {
            // The lag changed within this slot, so end the bucket of unchanged samples before the slot and start a new
            // bucket.
            let combined = last.values.combine(lag);
            last.end_time_slot = slot;
            last.values.oldest_event_age_ms =
                last.values.oldest_event_age_ms.saturating_sub(TIME_SLOT_DURATION_MS);
            self.push(slot, slot + 1, combined);
        } else {
            last.covers_unchanged_samples = false;
            last.values = last.values.combine(lag);
        }
    }
}

/// Compacts all series and fits them into `budget_bytes`. If they are too large, the most active series keep their
/// resolution and share half of the budget. Less active series are reduced to hourly buckets, and those that still do
/// not fit are dropped.
pub fn fit_series_to_memory_budget<K: Ord, V: BucketValues>(
    all_series: &mut BTreeMap<K, Series<V>>,
    now: u32,
    budget_bytes: usize,
    key_bytes: impl Fn(&K) -> usize,
) {
    let mut total_bytes = 0;
    for (key, series) in &mut *all_series {
        series.compact(now, false);
        total_bytes += key_bytes(key) + series.memory_bytes();
    }
    if total_bytes > budget_bytes {
        let mut ranked: Vec<_> = all_series.iter_mut().collect();
        ranked.sort_by_cached_key(|(_, series)| Reverse(series.mean_activity(now)));
        let mut used_bytes = 0;
        for (key, series) in ranked {
            if used_bytes > budget_bytes / 2 {
                series.compact(now, true);
            }
            used_bytes += key_bytes(key) + series.memory_bytes();
            if used_bytes > budget_bytes {
                series.buckets.clear();
            }
        }
    }
    all_series.retain(|_, series| !series.buckets.is_empty());
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const START: u32 = 500_000 * TIME_SLOTS_PER_HOUR;

    #[test]
    fn unchanged_lag_takes_one_bucket_and_still_ages() {
        let mut series = Series::<PeakLag>::default();
        for slot in START..=START + TIME_SLOTS_PER_HOUR {
            let age_ms = time_slot_start_ms(slot - START + 1);
            series.add_lag(slot - 1, slot, PeakLag::new(7, age_ms, time_slot_start_ms(slot)));
            series.compact(slot, false);
        }
        assert_eq!(series.buckets.len(), 1);
        let exported = series.export(0, START + TIME_SLOTS_PER_HOUR);
        assert_eq!(exported.at_ms.len(), 50 + 61);
        for (at_ms, values) in exported.at_ms.iter().zip(exported.values.chunks(2)) {
            assert_eq!(values, [7, at_ms - time_slot_start_ms(START)]);
        }
    }

    #[test]
    fn lag_keeps_peaks_and_leaves_gaps_for_missed_passes() {
        let mut series = Series::<PeakLag>::default();
        for (previous, slot, events) in [(0, 0, 0), (0, 1, 0), (1, 1, 9), (1, 1, 2), (1, 3, 4), (5, 6, 4)] {
            series.add_lag(START + previous, START + slot, PeakLag::new(events, 0, 0));
        }
        let exported = series.export(0, START + 6);
        assert_eq!(exported.at_ms, [1, 2, 4, 7].map(|slot| time_slot_start_ms(START + slot)));
        assert_eq!(exported.interval_ms, [1, 1, 2, 1].map(time_slot_start_ms));
        assert_eq!(exported.values, [0, 0, 9, 0, 4, 0, 4, 0]);
    }

    #[test]
    fn least_active_series_lose_resolution_and_then_history() {
        const BUDGET_BYTES: usize = 8_000;
        let mut all_series = BTreeMap::<u64, Series<TrafficSample>>::new();
        for slot in START..START + 30 {
            for id in 1..=100 {
                all_series.entry(id).or_default().add_traffic(slot, [1, id, 0, 0]);
            }
        }
        fit_series_to_memory_budget(&mut all_series, START + 30, BUDGET_BYTES, |_| 0);
        assert!(all_series.values().map(Series::memory_bytes).sum::<usize>() <= BUDGET_BYTES);
        assert_eq!(all_series[&100].buckets.len(), 30);
        assert_eq!(all_series[&90].export(0, START + 30).values, [30, 30 * 90, 0, 0]);
        assert!(!all_series.contains_key(&1));
    }

    #[test]
    fn series_expires_after_a_day() {
        let mut all_series = BTreeMap::<u64, Series<TrafficSample>>::new();
        all_series.entry(1).or_default().add_traffic(START, [1; 4]);
        fit_series_to_memory_budget(&mut all_series, START + 24 * TIME_SLOTS_PER_HOUR, usize::MAX, |_| 0);
        assert_eq!(all_series.len(), 1);
        fit_series_to_memory_budget(&mut all_series, START + 25 * TIME_SLOTS_PER_HOUR, usize::MAX, |_| 0);
        assert!(all_series.is_empty());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        /// The steps span less than a day, and some go back in time.
        #[test]
        fn compaction_preserves_totals_and_order(
            steps in prop::collection::vec((-5..28_i32, 1..1_000_u64, prop::bool::weighted(0.01)), 1..300),
        ) {
            let (mut series, mut slot, mut total) = (Series::<TrafficSample>::default(), START, 0);
            for (step, events, is_hourly) in steps {
                slot = slot.saturating_add_signed(step);
                total += events;
                series.add_traffic(slot, [events, 0, 0, 0]);
                series.compact(slot, is_hourly);
                for pair in series.buckets.windows(2) {
                    prop_assert!(pair[0].start_time_slot < pair[0].end_time_slot && pair[0].end_time_slot <= pair[1].start_time_slot);
                    prop_assert!(cell_containing_time_slot(pair[0].start_time_slot, slot).end < pair[1].end_time_slot);
                }
            }
            prop_assert_eq!(series.export(0, slot).values.iter().sum::<u64>(), total);
        }
    }
}
