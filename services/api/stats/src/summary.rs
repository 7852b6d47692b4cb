//! Computes a stream's traffic rates and 24-hour growth from a small, fixed-size set of totals. The totals are kept
//! apart from the stream's time series, which may be dropped to save memory.

use meridian_gateway::gateway::stream_counts::TrafficSample;

/// Length of one averaging period. A traffic rate is the mean over the current period and the previous one.
const RATE_AVERAGING_PERIOD_MS: u64 = 30_000;
/// Minimum time over which a rate is averaged, so that the first events after startup do not appear as a spike.
const MIN_RATE_WINDOW_MS: u64 = 1_000;
const HOUR_MS: u64 = 3_600_000;
const HOURS_PER_DAY: u64 = 24;

/// A stream's recent traffic totals. Most are stored as `f32`, which halves their size and is accurate to seven digits.
#[derive(Clone, Debug, Default)]
pub struct TrafficSummary {
    /// Time of the last update. It determines the current averaging period and the current hour.
    updated_at_ms: u64,
    current_period_traffic: [f32; 4],
    previous_period_traffic: [f32; 4],
    current_hour_bytes: u64,
    /// The bytes published in each earlier hour, indexed by the hour of the day.
    bytes_by_hour_of_day: [f32; HOURS_PER_DAY as usize],
}

impl TrafficSummary {
    pub fn add(&mut self, at_ms: u64, traffic: TrafficSample) {
        self.advance_to(at_ms);
        for (total, count) in self.current_period_traffic.iter_mut().zip(traffic) {
            *total += count as f32;
        }
        self.current_hour_bytes = self.current_hour_bytes.saturating_add(traffic[1]);
    }

    fn advance_to(&mut self, now_ms: u64) {
        let now_ms = now_ms.max(self.updated_at_ms);
        let elapsed_periods =
            now_ms / RATE_AVERAGING_PERIOD_MS - self.updated_at_ms / RATE_AVERAGING_PERIOD_MS;
        if elapsed_periods > 0 {
            let finished_period = std::mem::take(&mut self.current_period_traffic);
            self.previous_period_traffic = if elapsed_periods == 1 { finished_period } else { [0.0; 4] };
        }
        // Store the running total in the hour of the last update. Any hours that have passed since then had no traffic,
        // and get 0.
        for hour in (self.updated_at_ms / HOUR_MS..now_ms / HOUR_MS).take(HOURS_PER_DAY as usize + 1) {
            self.bytes_by_hour_of_day[(hour % HOURS_PER_DAY) as usize] =
                std::mem::take(&mut self.current_hour_bytes) as f32;
        }
        self.updated_at_ms = now_ms;
    }

    /// Returns the recent traffic per second, and the bytes published in the last 24 hours. The node has counted
    /// traffic since `started_at_ms`.
    pub fn rates_and_daily_bytes(&self, started_at_ms: u64, now_ms: u64) -> ([f32; 4], u64) {
        let mut summary = self.clone();
        summary.advance_to(now_ms);
        let window_ms = (RATE_AVERAGING_PERIOD_MS + now_ms % RATE_AVERAGING_PERIOD_MS)
            .min(now_ms.saturating_sub(started_at_ms));
        let window_seconds = window_ms.max(MIN_RATE_WINDOW_MS) as f32 / 1_000.0;
        let rates = std::array::from_fn(|index| {
            (summary.previous_period_traffic[index] + summary.current_period_traffic[index]) / window_seconds
        });
        // Scale down the oldest hour's total, because part of that hour is more than 24 hours ago.
        summary.bytes_by_hour_of_day[(now_ms / HOUR_MS % HOURS_PER_DAY) as usize] *=
            1.0 - (now_ms % HOUR_MS) as f32 / HOUR_MS as f32;
        let past_bytes = summary.bytes_by_hour_of_day.iter().map(|bytes| *bytes as u64);
        (rates, past_bytes.fold(summary.current_hour_bytes, u64::saturating_add))
    }

    pub fn is_expired(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.updated_at_ms) > (HOURS_PER_DAY + 1) * HOUR_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_MS: u64 = 500_000 * HOUR_MS;

    #[test]
    fn rate_includes_current_period_and_ends_within_a_minute() {
        let mut summary = TrafficSummary::default();
        summary.add(START_MS, [80, 800, 40, 400]);
        let rates_after = |elapsed_ms: u64| {
            summary.rates_and_daily_bytes(START_MS, START_MS + elapsed_ms).0.map(|rate| rate as u64)
        };
        assert_eq!(rates_after(4_000), [20, 200, 10, 100]);
        assert_eq!(rates_after(40_000), [2, 20, 1, 10]);
        assert_eq!(rates_after(60_000), [0; 4]);
    }

    #[test]
    fn growth_covers_the_last_24_hours() {
        let mut summary = TrafficSummary::default();
        for hour in 0..30 {
            summary.add(START_MS + hour * HOUR_MS, [1, 100, 0, 0]);
        }
        let growth_at =
            |half_hours: u64| summary.rates_and_daily_bytes(START_MS, START_MS + half_hours * HOUR_MS / 2).1;
        assert_eq!([60, 61, 106, 108, 2_000].map(growth_at), [2_400, 2_350, 100, 0, 0]);
        assert!(!summary.is_expired(START_MS + 53 * HOUR_MS) && summary.is_expired(START_MS + 55 * HOUR_MS));
    }
}
