//! Detects the end of a warm-up. A system speeds up at first, as JIT compilation and caches take effect, so measurement
//! starts once its rate stops rising. A steady-state trial also waits while the rate falls, as it does when the page
//! cache fills or retention starts.

use std::time::Duration;

/// Duration of each warm-up load.
pub const WARM_UP_LOAD_DURATION: Duration = Duration::from_secs(4);
/// Factor by which a rate must exceed the best so far to count as faster.
const MIN_WARM_UP_SPEEDUP_FACTOR: f64 = 1.03;
/// The warm-up ends after this many consecutive loads without a speed-up.
const MAX_WARM_UP_LOADS_WITHOUT_SPEEDUP: usize = 3;
/// Maximum number of times that the warm-up load is run. The warm-up then ends even if the rate is still rising.
pub const MAX_WARM_UP_LOADS: usize = 25;
/// Number of consecutive loads whose rates are averaged to decide whether the rate has levelled off.
const LOADS_PER_AVERAGE: usize = 3;
/// Maximum difference between two successive averages of a level rate, as a fraction of the higher one.
const MAX_LEVEL_RATE_CHANGE: f64 = 0.05;

/// Returns whether the mean of the latest three `rates` is within 5 % of the mean of the three before them.
pub fn has_levelled_off(rates: &[f64]) -> bool {
    let Some(start) = rates.len().checked_sub(2 * LOADS_PER_AVERAGE) else { return false };
    let (earlier, later) = rates[start..].split_at(LOADS_PER_AVERAGE);
    let (earlier, later) = (earlier.iter().sum::<f64>(), later.iter().sum::<f64>());
    (later - earlier).abs() < MAX_LEVEL_RATE_CHANGE * earlier.max(later)
}

/// Tracks the rates of successive warm-up loads.
#[derive(Debug, Default)]
pub struct WarmUpProgress {
    best_throughput: f64,
    loads_since_best_throughput: usize,
    completed_loads: usize,
}

impl WarmUpProgress {
    /// Records the throughput of the latest warm-up run, and returns whether the warm-up is over.
    pub fn record_and_check_finished(&mut self, rate: f64) -> bool {
        self.completed_loads += 1;
        if rate > self.best_throughput * MIN_WARM_UP_SPEEDUP_FACTOR {
            self.loads_since_best_throughput = 0;
        } else {
            self.loads_since_best_throughput += 1;
        }
        self.best_throughput = self.best_throughput.max(rate);
        self.loads_since_best_throughput >= MAX_WARM_UP_LOADS_WITHOUT_SPEEDUP
            || self.completed_loads >= MAX_WARM_UP_LOADS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count_warm_up_loads(rates: impl IntoIterator<Item = f64>) -> Option<usize> {
        let mut warm_up = WarmUpProgress::default();
        rates.into_iter().position(|rate| warm_up.record_and_check_finished(rate)).map(|index| index + 1)
    }

    #[test]
    fn noisy_rate_without_a_trend_is_level() {
        assert!(has_levelled_off(&[100.0, 110.0, 90.0, 95.0, 112.0, 98.0]));
        assert!(has_levelled_off(&[10.0, 50.0, 100.0, 100.0, 100.0, 104.0, 104.0, 104.0]), "after a rise");
    }

    #[test]
    fn rising_or_falling_rate_is_not_level() {
        assert!(!has_levelled_off(&[100.0, 102.0, 104.0, 106.0, 108.0, 110.0]));
        assert!(!has_levelled_off(&[110.0, 108.0, 106.0, 104.0, 102.0, 100.0]));
        assert!(!has_levelled_off(&[100.0, 100.0, 100.0, 100.0, 100.0, 100.0, 50.0]), "after a level start");
    }

    #[test]
    fn short_or_stalled_warm_up_is_not_level() {
        assert!(!has_levelled_off(&[]));
        assert!(!has_levelled_off(&[100.0; 5]));
        assert!(!has_levelled_off(&[0.0; 6]));
    }

    #[test]
    fn continues_while_rate_rises() {
        assert_eq!(count_warm_up_loads([100.0, 101.0, 99.0, 102.0]), Some(4), "steady from the first on");
        assert_eq!(count_warm_up_loads([10.0, 20.0, 30.0, 31.5, 31.0, 30.0, 32.0]), Some(7));
        assert_eq!(
            count_warm_up_loads([10.0, 20.0, 15.0, 15.0, 30.0, 30.0, 29.0, 28.0]),
            Some(8),
            "noise is no standstill"
        );
        assert_eq!(count_warm_up_loads((1..100).map(|n| f64::from(n * n))), Some(MAX_WARM_UP_LOADS));
    }
}
