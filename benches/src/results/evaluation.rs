//! Computes the figures of a report from the recorded trials.
//!
//! A trial whose sender fell behind its schedule is included and flagged. Leaving it out would hide the stalls that a
//! server causes.

use crate::plan::{Metric, Target};
use crate::record::{CaseOutcome, CaseRecord};

const MIB: f64 = (1 << 20) as f64;

/// The trials of one benchmark.
#[derive(Clone, Copy, Debug)]
pub struct RowTrials<'a> {
    pub row: &'a str,
    /// The records of the whole run.
    pub records: &'a [CaseRecord],
}

/// The result of one comparison.
#[derive(Clone, Debug, PartialEq)]
pub struct TargetEvaluation {
    pub subject_median: Option<f64>,
    pub baseline_median: Option<f64>,
    /// The ratio of the medians, or `subject_median` if there is no baseline.
    pub compared_value: Option<f64>,
    /// The lowest and highest ratio within a turn, if there are several turns.
    pub ratio_range: Option<(f64, f64)>,
    /// Whether the target is met, or `None` without a bound or without figures.
    pub is_met: Option<bool>,
    pub has_invalid_trial: bool,
}

impl<'a> RowTrials<'a> {
    /// Returns the turn and outcome of each successful trial of `case`.
    pub fn outcomes(self, case: &str) -> Vec<(usize, &'a CaseOutcome)> {
        let records = self.records.iter().filter(|record| record.row == self.row && record.case == case);
        records.filter_map(|record| Some((record.turn, record.result.as_ref().ok()?))).collect()
    }

    /// Returns the value of `metric` in each trial of `case` that has one.
    pub fn values(self, case: &str, metric: Metric) -> Vec<f64> {
        self.outcomes(case).into_iter().filter_map(|(_, outcome)| metric_value(metric, outcome)).collect()
    }

    pub fn median(self, case: &str, metric: Metric) -> Option<f64> {
        median(self.values(case, metric))
    }

    pub fn has_invalid_trial(self, case: &str) -> bool {
        self.outcomes(case).iter().any(|(_, outcome)| outcome.invalid.is_some())
    }

    pub fn evaluate(self, target: &Target) -> TargetEvaluation {
        let Target { metric, evaluated_case, baseline_case, bound, .. } = *target;
        let subject_median = self.median(evaluated_case, metric);
        let baseline_median = baseline_case.and_then(|case| self.median(case, metric));
        let compared_value =
            if baseline_case.is_some() { ratio(subject_median, baseline_median) } else { subject_median };
        let baselines = baseline_case.map(|case| self.outcomes(case)).unwrap_or_default();
        let ratio_in_turn = |(turn, outcome): (usize, &CaseOutcome)| {
            let (_, baseline) = baselines.iter().find(|(baseline_turn, _)| *baseline_turn == turn)?;
            ratio(metric_value(metric, outcome), metric_value(metric, baseline))
        };
        let ratios: Vec<f64> = self.outcomes(evaluated_case).into_iter().filter_map(ratio_in_turn).collect();
        TargetEvaluation {
            subject_median,
            baseline_median,
            compared_value,
            ratio_range: range(&ratios),
            is_met: bound.zip(compared_value).map(|(bound, value)| bound.is_met(value)),
            has_invalid_trial: self.has_invalid_trial(evaluated_case)
                || baseline_case.is_some_and(|case| self.has_invalid_trial(case)),
        }
    }
}

pub fn ratio(value: Option<f64>, baseline: Option<f64>) -> Option<f64> {
    Some(value? / baseline.filter(|baseline| *baseline > 0.0)?)
}

/// Returns the lowest and highest value, if there are several values.
pub fn range(values: &[f64]) -> Option<(f64, f64)> {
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
    let (usage, cpu_secs) = (&outcome.usage, outcome.usage.server_cpu_secs());
    let micros_to_ms = |micros: u64| micros as f64 / 1000.0;
    let (ack, lag) = (outcome.ack.as_ref(), outcome.lag.as_ref());
    let events = outcome.events as f64;
    match metric {
        Metric::EventRate => (outcome.rate > 0.0).then(|| outcome.sustained_rate()),
        Metric::ConsumeRate => outcome.consumed,
        Metric::ByteRate => (outcome.bytes > 0.0).then_some(outcome.bytes / MIB),
        Metric::StoredByteRate => outcome.stored.map(|bytes| bytes / MIB),
        Metric::DiskByteRate => outcome.disk.map(|disk| disk.bytes / MIB),
        Metric::DiskWriteRate => outcome.disk.map(|disk| disk.operations),
        Metric::CpuPerEvent => (events > 0.0 && cpu_secs > 0.0).then(|| cpu_secs * 1e6 / events),
        Metric::CpuPerConsumedEvent => outcome.consume_cpu.map(|secs| secs * 1e6),
        Metric::IdleCpu => (!usage.nodes.is_empty()).then_some(usage.idle * 100.0),
        Metric::AckP50 => ack.map(|ack| micros_to_ms(ack.p50)),
        Metric::AckP99 => ack.map(|ack| micros_to_ms(ack.p99)),
        Metric::LagP50 => lag.map(|lag| micros_to_ms(lag.p50)),
        Metric::LagP99 => lag.map(|lag| micros_to_ms(lag.p99)),
        Metric::LagAboveNetworkDelay => outcome.above_one_way.map(micros_to_ms),
        Metric::PeakMemory => (!usage.peak_rss.is_empty()).then(|| usage.max_peak_rss_bytes() as f64 / MIB),
        Metric::Seconds => outcome.seconds,
        Metric::DiskBytesRead => outcome.read.map(|bytes| bytes as f64 / MIB),
    }
}

/// Returns a metric's label, including its unit.
pub const fn metric_label(metric: Metric) -> &'static str {
    match metric {
        Metric::EventRate => "events/s",
        Metric::ConsumeRate => "consumed events/s",
        Metric::ByteRate => "MiB/s",
        Metric::StoredByteRate => "stored MiB/s",
        Metric::DiskByteRate => "disk MiB/s",
        Metric::DiskWriteRate => "disk writes/s",
        Metric::CpuPerEvent => "server CPU, µs/event",
        Metric::CpuPerConsumedEvent => "server CPU, µs/consumed event",
        Metric::IdleCpu => "idle CPU, %",
        Metric::AckP50 => "ack p50, ms",
        Metric::AckP99 => "ack p99, ms",
        Metric::LagP50 => "lag p50, ms",
        Metric::LagP99 => "lag p99, ms",
        Metric::LagAboveNetworkDelay => "lag p50 above the network delay, ms",
        Metric::PeakMemory => "memory, MiB",
        Metric::Seconds => "seconds",
        Metric::DiskBytesRead => "MiB read",
    }
}
