//! Whether zeros are worth their writing while rounds are large.
//!
//! In: how long rounds took over written zeros and into room that was only set aside, and how long zeros took. Out: whether a byte costs the
//! disk less if a zero is written before it. On some disks room that was never written takes a third of the rate; on most it hardly matters,
//! and zeros would take half of the disk. Must never say so before it has seen all three.

use std::time::Duration;

/// How much the last one counts.
const NEW: f64 = 1.0 / 16.0;
/// One that took longer than so many times the average met something else.
const OUTLIER: f64 = 4.0;
/// They have to save so much.
const SAVED: f64 = 0.9;

/// What a byte costs, in seconds.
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
    /// A large round was written and synced, over zeros or into room that was set aside.
    pub fn wrote_round(&mut self, is_over_zeros: bool, bytes: u64, took: Duration) {
        if is_over_zeros { &mut self.over_zeros } else { &mut self.into_room }.add(bytes, took);
    }

    /// Zeros were written and synced.
    pub fn wrote_zeros(&mut self, bytes: u64, took: Duration) {
        self.zeros.add(bytes, took);
    }

    /// Whether they are worth it.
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

    /// Of a disk that takes so many MB/s.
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
