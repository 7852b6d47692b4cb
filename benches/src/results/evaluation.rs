//! Computes the figures of a report from the recorded trials.
//!
//! A trial whose sender fell behind its schedule, or that reached no steady state, is included and flagged. Leaving it
//! out would hide the stalls that a server causes.

use crate::plan::{Metric, PerformanceTarget};
use crate::record::{CaseOutcome, CaseRecord};

const BYTES_PER_MIB: f64 = (1 << 20) as f64;

/// The trials of one benchmark.
#[derive(Clone, Copy, Debug)]
pub struct BenchmarkTrials<'a> {
    pub benchmark_name: &'a str,
    /// The records of the whole run.
    pub records: &'a [CaseRecord],
}

/// The result of one comparison.
#[derive(Clone, Debug, PartialEq)]
pub struct TargetEvaluation {
    pub evaluated_case_median: Option<f64>,
    pub baseline_median: Option<f64>,
    /// The ratio of the medians, or `evaluated_case_median` if there is no baseline.
    pub value_checked_against_bound: Option<f64>,
    /// The lowest and highest ratio of any single repetition, if there are several repetitions.
    pub ratio_range: Option<(f64, f64)>,
    /// Whether the target is met, or `None` if it has no bound or no measurements.
    pub is_met: Option<bool>,
    pub has_invalid_trial: bool,
}

impl<'a> BenchmarkTrials<'a> {
    /// Returns the repetition number and outcome of each successful trial of `case`.
    pub fn outcomes(self, case: &str) -> Vec<(usize, &'a CaseOutcome)> {
        let records = self
            .records
            .iter()
            .filter(|record| record.benchmark_name == self.benchmark_name && record.case_name == case);
        records.filter_map(|record| Some((record.repetition, record.result.as_ref().ok()?))).collect()
    }

    /// Returns the value of `metric` in each trial of `case` that has one.
    pub fn metric_values(self, case: &str, metric: Metric) -> Vec<f64> {
        self.outcomes(case).into_iter().filter_map(|(_, outcome)| metric_value(metric, outcome)).collect()
    }

    pub fn median(self, case: &str, metric: Metric) -> Option<f64> {
        median(self.metric_values(case, metric))
    }

    pub fn has_invalid_trial(self, case: &str) -> bool {
        self.outcomes(case).iter().any(|(_, outcome)| outcome.invalid_reason.is_some())
    }

    pub fn evaluate(self, target: &PerformanceTarget) -> TargetEvaluation {
        let PerformanceTarget { metric, evaluated_case, baseline_case, bound, .. } = *target;
        let evaluated_case_median = self.median(evaluated_case, metric);
        let baseline_median = baseline_case.and_then(|case| self.median(case, metric));
        let value_checked_against_bound = if baseline_case.is_some() {
            ratio(evaluated_case_median, baseline_median)
        } else {
            evaluated_case_median
        };
        let baselines = baseline_case.map(|case| self.outcomes(case)).unwrap_or_default();
        let ratio_in_turn = |(turn, outcome): (usize, &CaseOutcome)| {
            let (_, baseline) = baselines.iter().find(|(baseline_turn, _)| *baseline_turn == turn)?;
            ratio(metric_value(metric, outcome), metric_value(metric, baseline))
        };
        let ratios: Vec<f64> = self.outcomes(evaluated_case).into_iter().filter_map(ratio_in_turn).collect();
        TargetEvaluation {
            evaluated_case_median,
            baseline_median,
            value_checked_against_bound,
            ratio_range: min_and_max(&ratios),
            is_met: bound.zip(value_checked_against_bound).map(|(bound, value)| bound.is_met(value)),
            has_invalid_trial: self.has_invalid_trial(evaluated_case)
                || baseline_case.is_some_and(|case| self.has_invalid_trial(case)),
        }
    }
}

pub fn ratio(value: Option<f64>, baseline: Option<f64>) -> Option<f64> {
    Some(value? / baseline.filter(|baseline| *baseline > 0.0)?)
}

/// Returns the lowest and highest value, if there are several values.
pub fn min_and_max(values: &[f64]) -> Option<(f64, f64)> {
    let (min, max) = (values.iter().copied().reduce(f64::min)?, values.iter().copied().reduce(f64::max)?);
    (values.len() > 1).then_some((min, max))
}

/// Returns the median. For an even count, this is the mean of the two middle values.
pub fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    match values.len() {
        0 => None,
        len if len.is_multiple_of(2) => Some(f64::midpoint(values[middle - 1], values[middle])),
        _ => Some(values[middle]),
    }
}

/// Extracts a metric from an outcome, in the unit that [`metric_label`] names.
pub fn metric_value(metric: Metric, outcome: &CaseOutcome) -> Option<f64> {
    let (usage, cpu_secs) = (&outcome.resource_usage, outcome.resource_usage.server_cpu_secs());
    let micros_to_ms = |micros: u64| micros as f64 / 1000.0;
    let (ack, lag) = (outcome.ack_latency.as_ref(), outcome.delivery_latency.as_ref());
    let events = outcome.total_events as f64;
    match metric {
        Metric::EventRate => (outcome.acked_events_per_sec > 0.0).then(|| outcome.sustained_events_per_sec()),
        Metric::ConsumeRate => outcome.consumed_events_per_sec,
        Metric::ValueByteRate => {
            (outcome.value_bytes_per_sec > 0.0).then_some(outcome.value_bytes_per_sec / BYTES_PER_MIB)
        }
        Metric::StoredByteRate => outcome.stored_bytes_per_sec.map(|bytes| bytes / BYTES_PER_MIB),
        Metric::DiskByteRate => outcome.disk_write_rate.map(|disk| disk.bytes_per_sec / BYTES_PER_MIB),
        Metric::DiskWriteIops => outcome.disk_write_rate.map(|disk| disk.operations_per_sec),
        Metric::CpuPerEvent => (events > 0.0 && cpu_secs > 0.0).then(|| cpu_secs * 1e6 / events),
        Metric::CpuPerConsumedEvent => outcome.cpu_secs_per_consumed_event.map(|secs| secs * 1e6),
        Metric::IdleCpu => (!usage.cpu_secs_by_node.is_empty()).then_some(usage.idle_cpu_fraction * 100.0),
        Metric::AckLatencyP50 => ack.map(|ack| micros_to_ms(ack.p50_micros)),
        Metric::AckLatencyP99 => ack.map(|ack| micros_to_ms(ack.p99_micros)),
        Metric::DeliveryLatencyP50 => lag.map(|lag| micros_to_ms(lag.p50_micros)),
        Metric::DeliveryLatencyP99 => lag.map(|lag| micros_to_ms(lag.p99_micros)),
        Metric::DeliveryLatencyAboveNetworkDelay => {
            outcome.latency_above_network_delay_micros.map(micros_to_ms)
        }
        Metric::PeakMemory => (!usage.peak_rss_bytes_by_node.is_empty())
            .then(|| usage.highest_node_rss_bytes() as f64 / BYTES_PER_MIB),
        Metric::ElapsedSecs => outcome.elapsed_secs,
        Metric::DiskBytesRead => outcome.disk_bytes_read.map(|bytes| bytes as f64 / BYTES_PER_MIB),
    }
}

/// Returns a metric's label, including its unit.
pub const fn metric_label(metric: Metric) -> &'static str {
    match metric {
        Metric::EventRate => "events/s",
        Metric::ConsumeRate => "consumed events/s",
        Metric::ValueByteRate => "MiB/s",
        Metric::StoredByteRate => "stored MiB/s",
        Metric::DiskByteRate => "disk MiB/s",
        Metric::DiskWriteIops => "disk writes/s",
        Metric::CpuPerEvent => "server CPU, µs/event",
        Metric::CpuPerConsumedEvent => "server CPU, µs/consumed event",
        Metric::IdleCpu => "idle CPU, %",
        Metric::AckLatencyP50 => "ack p50, ms",
        Metric::AckLatencyP99 => "ack p99, ms",
        Metric::DeliveryLatencyP50 => "lag p50, ms",
        Metric::DeliveryLatencyP99 => "lag p99, ms",
        Metric::DeliveryLatencyAboveNetworkDelay => "lag p50 above the network delay, ms",
        Metric::PeakMemory => "memory, MiB",
        Metric::ElapsedSecs => "seconds",
        Metric::DiskBytesRead => "MiB read",
    }
}
