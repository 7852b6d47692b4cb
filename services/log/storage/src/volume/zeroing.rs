//! Estimates whether filling new volume files with zeros in advance makes large writes faster on this disk.
//!
//! Zeroing helps on some disks, where writing to never-written blocks runs at a third of the normal rate. On most disks
//! it gains little, and would use half the bandwidth. Zeroing is therefore assumed not to pay off until all three costs
//! in [`ZeroingBenefitEstimator`] have been measured.

use std::time::Duration;

/// Weight of the newest sample in the moving average.
const NEWEST_SAMPLE_WEIGHT: f64 = 1.0 / 16.0;
/// A write-cost sample is capped at this multiple of the average cost, to limit the effect of unrelated stalls.
const MAX_COST_SAMPLE_TO_AVERAGE_RATIO: f64 = 4.0;
/// Zeroing a file in advance is worthwhile only if zeroing and then writing costs less than this fraction of writing to
/// preallocated space.
const MAX_RELATIVE_COST_OF_ZEROING: f64 = 0.9;

/// Measured write costs, in seconds per byte.
#[derive(Clone, Copy, Debug, Default)]
pub struct ZeroingBenefitEstimator {
    zeroed_write_cost: AverageWriteCost,
    preallocated_write_cost: AverageWriteCost,
    zeroing_cost: AverageWriteCost,
}

#[derive(Clone, Copy, Debug, Default)]
struct AverageWriteCost(Option<f64>);

impl AverageWriteCost {
    fn add_sample(&mut self, bytes: u64, elapsed: Duration) {
        let secs_per_byte = elapsed.as_secs_f64() / (bytes as f64).max(1.0);
        self.0 = Some(self.0.map_or(secs_per_byte, |average| {
            average
                + (secs_per_byte.min(average * MAX_COST_SAMPLE_TO_AVERAGE_RATIO) - average)
                    * NEWEST_SAMPLE_WEIGHT
        }));
    }
}

impl ZeroingBenefitEstimator {
    /// Records the duration of a large write and its fsync. `is_over_zeros` is true if the write overwrote zeroed
    /// space, and false if the space was only preallocated.
    pub fn record_round(&mut self, is_over_zeros: bool, bytes: u64, elapsed: Duration) {
        if is_over_zeros { &mut self.zeroed_write_cost } else { &mut self.preallocated_write_cost }
            .add_sample(bytes, elapsed);
    }

    /// Records the time to write and sync zeros.
    pub fn record_zeroing(&mut self, bytes: u64, elapsed: Duration) {
        self.zeroing_cost.add_sample(bytes, elapsed);
    }

    /// Returns whether zeroing a file before writing to it is cheaper overall than writing to a file that is only
    /// preallocated.
    pub fn is_worthwhile(&self) -> bool {
        match (self.zeroed_write_cost.0, self.preallocated_write_cost.0, self.zeroing_cost.0) {
            (Some(zeroed_cost), Some(preallocated_cost), Some(zeroing_cost)) => {
                zeroed_cost + zeroing_cost < preallocated_cost * MAX_RELATIVE_COST_OF_ZEROING
            }
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Measures a simulated disk with the given write rates in MB/s.
    fn simulate_disk(
        zeroed_mb_per_sec: f64,
        preallocated_mb_per_sec: f64,
        zeroing_mb_per_sec: f64,
    ) -> ZeroingBenefitEstimator {
        let compute_time_per_mb = |rate: f64| Duration::from_secs_f64(1.0 / rate);
        let mut zeroing_benefit = ZeroingBenefitEstimator::default();
        for round in 0..200 {
            let stall_factor = if round % 40 == 9 { 50 } else { 1 };
            assert!(round > 0 || !zeroing_benefit.is_worthwhile());
            zeroing_benefit.record_round(
                true,
                1_000_000,
                compute_time_per_mb(zeroed_mb_per_sec) * stall_factor,
            );
            zeroing_benefit.record_round(false, 1_000_000, compute_time_per_mb(preallocated_mb_per_sec));
            zeroing_benefit.record_zeroing(1_000_000, compute_time_per_mb(zeroing_mb_per_sec));
        }
        zeroing_benefit
    }

    #[test]
    fn zeroing_is_worthwhile_only_if_unwritten_blocks_are_slow() {
        assert!(simulate_disk(1180.0, 400.0, 1000.0).is_worthwhile());
        assert!(!simulate_disk(1180.0, 900.0, 1000.0).is_worthwhile());
        assert!(!simulate_disk(400.0, 1180.0, 400.0).is_worthwhile());
    }
}
