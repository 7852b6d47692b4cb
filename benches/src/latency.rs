//! Latency histograms and their quantiles.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

/// The largest latency that is recorded: one hour. Longer latencies are clamped to this value.
const MAX_RECORDED_LATENCY_MICROS: u64 = 3_600_000_000;

/// A latency histogram with three significant digits, from one microsecond to one hour.
#[derive(Clone, Debug)]
pub struct Latencies(Histogram<u64>);

impl Latencies {
    pub fn new() -> Self {
        // Use fixed bounds, because an auto-resizing histogram saturates at its current size.
        let histogram = Histogram::new_with_bounds(1, MAX_RECORDED_LATENCY_MICROS, 3);
        Self(histogram.unwrap_or_else(|_| unreachable!("the histogram bounds and precision are valid")))
    }

    pub fn record(&mut self, latency: Duration) {
        let micros = u64::try_from(latency.as_micros()).unwrap_or(MAX_RECORDED_LATENCY_MICROS);
        self.0.saturating_record(micros);
    }

    /// Adds all samples of `other`.
    pub fn merge(&mut self, other: &Self) {
        // Merging cannot fail, because both histograms have the same bounds.
        let merge_result = self.0.add(&other.0);
        debug_assert!(merge_result.is_ok());
    }

    /// Returns the number of samples.
    pub fn count(&self) -> u64 {
        self.0.len()
    }

    /// Returns the quantiles of the recorded latencies, or `None` if there are no samples.
    pub fn quantiles(&self) -> Option<LatencyQuantiles> {
        let value_at = |quantile: f64| self.0.value_at_quantile(quantile);
        let curve =
            LATENCY_CHART_PERCENTILES.iter().map(|percentile| (*percentile, value_at(percentile / 100.0)));
        (self.count() > 0).then(|| LatencyQuantiles {
            p50_micros: value_at(0.5),
            p99_micros: value_at(0.99),
            max_micros: self.0.max(),
            micros_by_percentile: curve.collect(),
        })
    }
}

/// Percentiles at which `LatencyQuantiles::micros_by_percentile` is sampled.
const LATENCY_CHART_PERCENTILES: [f64; 14] =
    [0.0, 10.0, 25.0, 50.0, 75.0, 90.0, 95.0, 97.0, 99.0, 99.5, 99.9, 99.95, 99.99, 100.0];

/// Latency quantiles in microseconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LatencyQuantiles {
    #[serde(rename = "p50")]
    pub p50_micros: u64,
    #[serde(rename = "p99")]
    pub p99_micros: u64,
    #[serde(rename = "max")]
    pub max_micros: u64,
    /// Pairs of percentile and latency.
    #[serde(rename = "curve")]
    pub micros_by_percentile: Vec<(f64, u64)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_match_recorded_values() {
        let (mut latencies, mut upper_half) = (Latencies::new(), Latencies::new());
        assert_eq!(latencies.quantiles(), None);
        (1..=50).for_each(|ms| latencies.record(Duration::from_millis(ms)));
        (51..=100).for_each(|ms| upper_half.record(Duration::from_millis(ms)));
        latencies.merge(&upper_half);
        let LatencyQuantiles { p50_micros, p99_micros, max_micros, micros_by_percentile } =
            latencies.quantiles().unwrap();
        let is_near = |micros: u64, ms: u64| micros.abs_diff(ms * 1000) <= ms;
        assert!(
            is_near(p50_micros, 50) && is_near(p99_micros, 99) && is_near(max_micros, 100),
            "{p50_micros} {p99_micros} {max_micros}"
        );
        assert!(
            micros_by_percentile.is_sorted_by_key(|(_, micros)| *micros)
                && micros_by_percentile.len() == LATENCY_CHART_PERCENTILES.len()
        );
        assert_eq!(latencies.count(), 100);
    }

    #[test]
    fn clamps_out_of_range_values() {
        let mut latencies = Latencies::new();
        latencies.record(Duration::from_secs(7200));
        latencies.record(Duration::ZERO);
        let quantiles = latencies.quantiles().unwrap();
        assert!(
            quantiles.max_micros.abs_diff(MAX_RECORDED_LATENCY_MICROS) <= MAX_RECORDED_LATENCY_MICROS / 1000
        );
        assert_eq!(quantiles.p50_micros, 0);
    }
}
