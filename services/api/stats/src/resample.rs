//! Aligns the statistics histories of several nodes to the same time intervals. The nodes' samples can cover different
//! durations, because a node that is short of memory lowers its resolution.

use std::ops::Range;

use meridian_wire::v1;

use crate::series::{TIME_SLOT_DURATION_MS, cell_containing_time_slot, time_slot_at, time_slot_start_ms};

const TREND_POINT_COUNT: u64 = 60;
const TREND_INTERVAL_MS: u64 = 60_000;
pub const TREND_DURATION_MS: u64 = TREND_POINT_COUNT * TREND_INTERVAL_MS;

/// Consecutive, non-empty time intervals, in milliseconds since the Unix epoch.
pub struct TimeGrid(Vec<Range<u64>>);

impl TimeGrid {
    /// Returns a grid whose intervals get wider with age, from the interval that contains `since_ms` to the present.
    /// The grid omits the time before `history_start_ms`.
    pub fn with_age_based_resolution(since_ms: u64, history_start_ms: u64, now_ms: u64) -> Self {
        let now = time_slot_at(now_ms);
        let mut slot = cell_containing_time_slot(time_slot_at(since_ms), now)
            .start
            .max(time_slot_at(history_start_ms))
            .min(now);
        let mut intervals: Vec<Range<u64>> = Vec::new();
        while slot <= now {
            let end = cell_containing_time_slot(slot, now).end;
            let interval = time_slot_start_ms(slot)..time_slot_start_ms(end).min(now_ms + 1);
            match intervals.last_mut() {
                // Merge a slot that has just started into the previous interval, because its rate would be erratic.
                Some(last) if interval.end - interval.start < TIME_SLOT_DURATION_MS / 2 => {
                    last.end = interval.end
                }
                _ => intervals.push(interval),
            }
            slot = end;
        }
        Self(intervals)
    }

    /// Returns a grid of one-minute intervals over the last hour. The last interval includes the current time slot.
    pub fn for_trend(now_ms: u64) -> Self {
        let start_ms = time_slot_start_ms(time_slot_at(now_ms) + 1).saturating_sub(TREND_DURATION_MS);
        let starts = (0..TREND_POINT_COUNT).map(|index| start_ms + index * TREND_INTERVAL_MS);
        let intervals = starts.map(|start| start..(start + TREND_INTERVAL_MS).min(now_ms + 1));
        Self(intervals.filter(|interval| !interval.is_empty()).collect())
    }

    /// Calls `visit` for each overlap of a sample with an interval. It receives the interval's index, the sample's `N`
    /// values, and the fraction of the sample that is in the interval.
    fn for_each_overlap<const N: usize>(
        &self,
        all_series: &[&v1::NodeSeries],
        mut visit: impl FnMut(usize, &[u64; N], f64),
    ) {
        let Some(last) = self.0.last() else { return };
        for series in all_series {
            let (values, _) = series.values.as_chunks::<N>();
            for ((at_ms, interval_ms), values) in series.at_ms.iter().zip(&series.interval_ms).zip(values) {
                // Clamp the sample's end to the grid, because the current slot ends in the future, and so may the
                // samples of a node whose clock is ahead.
                let end = (*at_ms).clamp(1, last.end);
                let start = at_ms.saturating_sub(*interval_ms).min(end - 1);
                let first = self.0.partition_point(|interval| interval.end <= start);
                for (index, interval) in (first..).zip(&self.0[first..]) {
                    if interval.start >= end {
                        break;
                    }
                    let overlap_ms = interval.end.min(end) - interval.start.max(start);
                    visit(index, values, overlap_ms as f64 / (end - start) as f64);
                }
            }
        }
    }

    /// Sums a stream's traffic on all nodes. Every interval has a sample.
    pub fn stream_samples(&self, all_series: &[&v1::NodeSeries]) -> Vec<v1::StreamSample> {
        let mut totals = vec![[0.0_f64; 4]; self.0.len()];
        self.for_each_overlap::<4>(all_series, |index, values, fraction| {
            for (total, value) in totals[index].iter_mut().zip(values) {
                *total += *value as f64 * fraction;
            }
        });
        let samples = self.0.iter().zip(totals).map(|(interval, totals)| {
            let interval_ms = interval.end - interval.start;
            let rates = totals.map(|total| total * 1_000.0 / interval_ms as f64);
            v1::StreamSample {
                at_ms: interval.end,
                interval_ms,
                write_rate: Some(v1::Rate { events: rates[0], bytes: rates[1] }),
                read_rate: Some(v1::Rate { events: rates[2], bytes: rates[3] }),
            }
        });
        samples.collect()
    }

    /// Returns the events published per second in each interval, or nothing if none were published.
    pub fn write_rate_trend(&self, all_series: &[&v1::NodeSeries]) -> Vec<f32> {
        let samples = self.stream_samples(all_series);
        let trend: Vec<f32> =
            samples.iter().map(|sample| sample.write_rate.unwrap_or_default().events as f32).collect();
        if trend.iter().any(|rate| *rate > 0.0) { trend } else { Vec::new() }
    }

    fn highest_lags(&self, all_series: &[&v1::NodeSeries]) -> Vec<Option<[u64; 2]>> {
        let mut lags: Vec<Option<[u64; 2]>> = vec![None; self.0.len()];
        self.for_each_overlap::<2>(all_series, |index, values, _| {
            let [events, age_ms] = lags[index].unwrap_or_default();
            lags[index] = Some([events.max(values[0]), age_ms.max(values[1])]);
        });
        lags
    }

    /// Returns a group's highest lag on any node. Omits the intervals in which no node sampled the group.
    pub fn group_samples(&self, all_series: &[&v1::NodeSeries]) -> Vec<v1::GroupSample> {
        let samples = self.0.iter().zip(self.highest_lags(all_series)).filter_map(|(interval, lag)| {
            let [lag_events, lag_oldest_ms] = lag?;
            let interval_ms = interval.end - interval.start;
            Some(v1::GroupSample { at_ms: interval.end, interval_ms, lag_events, lag_oldest_ms })
        });
        samples.collect()
    }

    /// Returns the lag in events for each interval, starting at the group's first sample. An interval without a sample
    /// repeats the previous value.
    pub fn lag_trend(&self, all_series: &[&v1::NodeSeries]) -> Vec<f32> {
        let mut trend: Vec<f32> = Vec::new();
        for lag in self.highest_lags(all_series) {
            let point = lag.map(|[events, _]| events as f32).or(trend.last().copied());
            trend.extend(point);
        }
        trend
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The start of an hour.
    const START_MS: u64 = 1_800_000_000_000;

    fn one_sample(end_s: u64, length_s: u64, values: &[u64]) -> v1::NodeSeries {
        let (at_ms, interval_ms) = (vec![START_MS + end_s * 1_000], vec![length_s * 1_000]);
        v1::NodeSeries { at_ms, interval_ms, values: values.to_vec() }
    }

    #[test]
    fn grid_of_a_day_is_contiguous_and_gets_finer() {
        let (since_ms, now_ms) = (START_MS + 1_234_567, START_MS + 1_234_567 + 24 * TREND_DURATION_MS);
        let TimeGrid(intervals) = TimeGrid::with_age_based_resolution(since_ms, 0, now_ms);
        assert!(intervals[0].contains(&since_ms) && intervals.last().unwrap().contains(&now_ms));
        assert!(intervals.windows(2).all(|pair| pair[0].end == pair[1].start));
        assert_eq!(intervals[0].end - intervals[0].start, 900_000);
        assert!((200..230).contains(&intervals.len()), "{}", intervals.len());
    }

    #[test]
    fn sums_traffic_of_different_resolutions_and_of_a_clock_that_is_ahead() {
        let grid = TimeGrid::with_age_based_resolution(0, START_MS, START_MS + 29_999);
        let all_series = [
            &one_sample(10, 10, &[10, 0, 0, 0]),
            &one_sample(20, 20, &[40, 0, 0, 0]),
            &one_sample(90, 10, &[70, 0, 0, 0]),
        ];
        assert_eq!(grid.write_rate_trend(&all_series), [3.0, 2.0, 7.0]);
        assert!(grid.write_rate_trend(&[&one_sample(10, 10, &[0, 0, 5, 5])]).is_empty());
    }

    #[test]
    fn lag_is_the_maximum_and_starts_with_the_first_sample() {
        let grid = TimeGrid::with_age_based_resolution(0, START_MS, START_MS + 39_999);
        let all_series =
            [&one_sample(20, 10, &[5, 1]), &one_sample(20, 10, &[3, 2]), &one_sample(40, 10, &[0, 0])];
        let samples = grid.group_samples(&all_series);
        let lags: Vec<_> = samples.iter().map(|sample| (sample.lag_events, sample.lag_oldest_ms)).collect();
        assert_eq!(lags, [(5, 2), (0, 0)]);
        assert_eq!(grid.lag_trend(&all_series), [5.0, 5.0, 0.0]);
        assert_eq!(TimeGrid::for_trend(START_MS + 39_999).lag_trend(&all_series), [5.0]);
    }
}
