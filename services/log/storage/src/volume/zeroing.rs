//! Estimates whether zeroing files in advance pays off while rounds are large.
//!
//! On some disks, writing to unwritten blocks runs at a third of the normal rate. On most it hardly matters, and
//! zeroing would use half the bandwidth. Zeroing counts as worthwhile only once all three costs have been measured.

use std::time::Duration;

/// Weight of the newest sample in the moving average.
const NEW: f64 = 1.0 / 16.0;
/// Samples are capped at this multiple of the average, to limit the effect of unrelated stalls.
const OUTLIER: f64 = 4.0;
/// Zeroing plus writing must cost less than this fraction of a write to preallocated space.
const SAVED: f64 = 0.9;

/// Measured write costs, in seconds per byte.
#[derive(Clone, Copy, Debug, Default)]
pub struct ZeroingBenefit {
    over_zeros: Cost,
    into_room: Cost,
    zeros: Cost,
}

#[derive(Clone, Copy, Debug, Default)]
struct Cost(Option<f64>);

impl Cost {
    fn add(&mut self, bytes: u64, took: Duration) {
        let now = took.as_secs_f64() / (bytes as f64).max(1.0);
        self.0 = Some(self.0.map_or(now, |average| average + (now.min(average * OUTLIER) - average) * NEW));
    }
}

impl ZeroingBenefit {
    /// Records the time to write and sync a large round, over zeros or into preallocated space.
    pub fn wrote_round(&mut self, is_over_zeros: bool, bytes: u64, took: Duration) {
        if is_over_zeros { &mut self.over_zeros } else { &mut self.into_room }.add(bytes, took);
    }

    /// Records the time to write and sync zeros.
    pub fn wrote_zeros(&mut self, bytes: u64, took: Duration) {
        self.zeros.add(bytes, took);
    }

    /// Returns whether zeroing first makes writes cheaper overall.
    pub fn pays(&self) -> bool {
        match (self.over_zeros.0, self.into_room.0, self.zeros.0) {
            (Some(over), Some(room), Some(zeros)) => over + zeros < room * SAVED,
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Measures a simulated disk with the given write rates in MB/s.
    fn zeroing(over_zeros: f64, into_room: f64, zeros: f64) -> ZeroingBenefit {
        let took = |rate: f64| Duration::from_secs_f64(1.0 / rate);
        let mut zeroing = ZeroingBenefit::default();
        for round in 0..200 {
            let stall = if round % 40 == 9 { 50 } else { 1 };
            assert!(round > 0 || !zeroing.pays());
            zeroing.wrote_round(true, 1_000_000, took(over_zeros) * stall);
            zeroing.wrote_round(false, 1_000_000, took(into_room));
            zeroing.wrote_zeros(1_000_000, took(zeros));
        }
        zeroing
    }

    #[test]
    fn zeros_pay_where_room_that_was_never_written_is_slow() {
        assert!(zeroing(1180.0, 400.0, 1000.0).pays());
        assert!(!zeroing(1180.0, 900.0, 1000.0).pays());
        assert!(!zeroing(400.0, 1180.0, 400.0).pays());
    }
}
