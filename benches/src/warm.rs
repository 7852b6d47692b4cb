//! Detects the end of a warm-up. JIT compilation and caches make a system faster at first, so measurement starts once
//! its rate stops rising.

use std::time::Duration;

/// Duration of each warm-up load.
pub const LOAD_DURATION: Duration = Duration::from_secs(4);
/// Factor by which a rate must exceed the best so far to count as faster.
const MIN_SPEEDUP: f64 = 1.03;
/// The warm-up ends after this many consecutive loads without a speed-up.
const PLATEAU_LOADS: usize = 3;
/// The warm-up ends after this many loads, even if the rate is still rising.
const MAX_LOADS: usize = 25;

/// Tracks the rates of successive warm-up loads.
#[derive(Debug, Default)]
pub struct WarmUp {
    best_rate: f64,
    loads_without_gain: usize,
    load_count: usize,
}

impl WarmUp {
    /// Records the rate of one more load and returns whether the warm-up is over.
    pub fn is_over(&mut self, rate: f64) -> bool {
        self.load_count += 1;
        if rate > self.best_rate * MIN_SPEEDUP {
            self.loads_without_gain = 0;
        } else {
            self.loads_without_gain += 1;
        }
        self.best_rate = self.best_rate.max(rate);
        self.loads_without_gain >= PLATEAU_LOADS || self.load_count >= MAX_LOADS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn loads_until_warm(rates: impl IntoIterator<Item = f64>) -> Option<usize> {
        let mut warm_up = WarmUp::default();
        rates.into_iter().position(|rate| warm_up.is_over(rate)).map(|index| index + 1)
    }

    #[test]
    fn continues_while_rate_rises() {
        assert_eq!(loads_until_warm([100.0, 101.0, 99.0, 102.0]), Some(4), "steady from the first on");
        assert_eq!(loads_until_warm([10.0, 20.0, 30.0, 31.5, 31.0, 30.0, 32.0]), Some(7));
        assert_eq!(
            loads_until_warm([10.0, 20.0, 15.0, 15.0, 30.0, 30.0, 29.0, 28.0]),
            Some(8),
            "noise is no standstill"
        );
        assert_eq!(loads_until_warm((1..100).map(|n| f64::from(n * n))), Some(MAX_LOADS));
    }
}
