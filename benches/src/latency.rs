//! Latency histograms and their quantiles.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

/// Longer latencies are clamped to one hour.
const MAX_MICROS: u64 = 3_600_000_000;

/// A latency histogram with three significant digits, from one microsecond to one hour.
#[derive(Clone, Debug)]
pub struct Latencies(Histogram<u64>);

impl Latencies {
    pub fn new() -> Self {
        // Use fixed bounds, because an auto-resizing histogram saturates at its current size.
        let histogram = Histogram::new_with_bounds(1, MAX_MICROS, 3);
        Self(histogram.unwrap_or_else(|_| unreachable!("the histogram bounds and precision are valid")))
    }

    pub fn record(&mut self, latency: Duration) {
        let micros = u64::try_from(latency.as_micros()).unwrap_or(MAX_MICROS);
        self.0.saturating_record(micros);
    }

    /// Adds all samples of `other`.
    pub fn merge(&mut self, other: &Self) {
        // Merging cannot fail, because both histograms have the same bounds.
        let added = self.0.add(&other.0);
        debug_assert!(added.is_ok());
    }

    /// Returns the number of samples.
    pub fn count(&self) -> u64 {
        self.0.len()
    }

    /// Returns `None` if there are no samples.
    pub fn quantiles(&self) -> Option<Quantiles> {
        let at = |quantile: f64| self.0.value_at_quantile(quantile);
        let curve = CURVE_PERCENTILES.iter().map(|percentile| (*percentile, at(percentile / 100.0)));
        (self.count() > 0).then(|| Quantiles {
            p50: at(0.5),
            p99: at(0.99),
            max: self.0.max(),
            curve: curve.collect(),
        })
    }
}

/// Percentiles at which `Quantiles::curve` is sampled.
const CURVE_PERCENTILES: [f64; 14] =
    [0.0, 10.0, 25.0, 50.0, 75.0, 90.0, 95.0, 97.0, 99.0, 99.5, 99.9, 99.95, 99.99, 100.0];

/// Latency quantiles in microseconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Quantiles {
    pub p50: u64,
    pub p99: u64,
    pub max: u64,
    /// Pairs of percentile and latency.
    pub curve: Vec<(f64, u64)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_match_recorded_values() {
        let (mut all, mut half) = (Latencies::new(), Latencies::new());
        assert_eq!(all.quantiles(), None);
        (1..=50).for_each(|ms| all.record(Duration::from_millis(ms)));
        (51..=100).for_each(|ms| half.record(Duration::from_millis(ms)));
        all.merge(&half);
        let Quantiles { p50, p99, max, curve } = all.quantiles().unwrap();
        let near = |micros: u64, ms: u64| micros.abs_diff(ms * 1000) <= ms;
        assert!(near(p50, 50) && near(p99, 99) && near(max, 100), "{p50} {p99} {max}");
        assert!(curve.is_sorted_by_key(|(_, micros)| *micros) && curve.len() == CURVE_PERCENTILES.len());
        assert_eq!(all.count(), 100);
    }

    #[test]
    fn clamps_out_of_range_values() {
        let mut all = Latencies::new();
        all.record(Duration::from_secs(7200));
        all.record(Duration::ZERO);
        let quantiles = all.quantiles().unwrap();
        assert!(quantiles.max.abs_diff(MAX_MICROS) <= MAX_MICROS / 1000);
        assert_eq!(quantiles.p50, 0);
    }
}
