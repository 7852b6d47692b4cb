//! Evaluates the recorded results against their targets.

use crate::plan::{Benchmark, Metric, Target, TargetBound};
use crate::record::{CaseOutcome, CaseRecord};

/// The result of checking one target.
#[derive(Clone, Debug, PartialEq)]
pub struct TargetEvaluation {
    /// The evaluated case's median result over all turns (repetitions).
    pub subject_median: Option<f64>,
    /// Median of the baseline case over all turns.
    pub baseline_median: Option<f64>,
    /// The ratio or difference of the medians, or `subject_median` if there is no baseline.
    pub compared_value: Option<f64>,
    /// The minimum and maximum, over all repetitions of the benchmark, of the value that is checked against `bound`.
    pub comparison_range: Option<(f64, f64)>,
    pub bound: TargetBound,
}

impl TargetEvaluation {
    /// Evaluates `target` against the row's records.
    pub fn new(row: &Benchmark, target: &Target, records: &[CaseRecord]) -> Self {
        let values_of = |case: &str| values_by_turn(row, case, target.metric, records);
        let subject_values = values_of(target.evaluated_case);
        let baseline_values = target.baseline_case.map(values_of);
        let per_turn_comparisons: Vec<f64> = match &baseline_values {
            None => subject_values.iter().map(|(_, compared_value)| *compared_value).collect(),
            Some(baseline_values) => subject_values
                .iter()
                .filter_map(|(turn, compared_value)| {
                    let other_value = baseline_values.iter().find(|(other_turn, _)| other_turn == turn)?.1;
                    target.bound.compare(*compared_value, other_value)
                })
                .collect(),
        };
        let median_of = |values: &[(usize, f64)]| {
            median(values.iter().map(|(_, compared_value)| *compared_value).collect())
        };
        let (subject_median, baseline_median) =
            (median_of(&subject_values), baseline_values.as_deref().map(median_of));
        let compared_value = match baseline_median {
            None => subject_median,
            Some(baseline_median) => {
                subject_median.zip(baseline_median).and_then(|(subject_median, baseline_median)| {
                    target.bound.compare(subject_median, baseline_median)
                })
            }
        };
        let min = per_turn_comparisons.iter().copied().min_by(f64::total_cmp);
        let max_comparison = per_turn_comparisons.iter().copied().max_by(f64::total_cmp);
        Self {
            subject_median,
            baseline_median: baseline_median.flatten(),
            compared_value,
            comparison_range: min.zip(max_comparison),
            bound: target.bound,
        }
    }

    /// Returns the text for the report's verdict column.
    pub fn verdict(&self) -> &'static str {
        match self.compared_value {
            None => "NO FIGURE",
            Some(_) if self.bound == TargetBound::AtLeast(0.0) => "–",
            Some(value) if self.bound.is_met(value) => "reached",
            Some(_) => "MISSED",
        }
    }
}

/// Returns the turn number and the value of `metric` for each turn (repetition) of `case` that succeeded and is valid.
pub fn values_by_turn(
    benchmark: &Benchmark,
    case: &str,
    metric: Metric,
    records: &[CaseRecord],
) -> Vec<(usize, f64)> {
    valid_outcomes(benchmark.name, case, records)
        .filter_map(|(turn, outcome)| Some((turn, metric_value(metric, outcome)?)))
        .collect()
}

/// Returns the turn (repetition) number and outcome of each successful, valid run of a benchmark case.
pub fn valid_outcomes<'a>(
    benchmark_name: &'a str,
    case: &'a str,
    records: &'a [CaseRecord],
) -> impl Iterator<Item = (usize, &'a CaseOutcome)> {
    let matches_case = move |record: &&CaseRecord| record.row == benchmark_name && record.case == case;
    let outcomes = records.iter().filter(matches_case);
    let outcomes = outcomes.filter_map(|record| Some((record.turn, record.result.as_ref().ok()?)));
    outcomes.filter(|(_, outcome)| outcome.invalid.is_none())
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
    let cpu_secs = outcome.usage.server_cpu_secs();
    let micros_to_ms = |micros: u64| micros as f64 / 1000.0;
    let (ack, lag) = (outcome.ack.as_ref(), outcome.lag.as_ref());
    let events = outcome.events as f64;
    match metric {
        Metric::EventRate => (outcome.rate > 0.0).then(|| outcome.sustained_rate()),
        Metric::ByteRate => (outcome.bytes > 0.0).then_some(outcome.bytes / f64::from(1 << 20)),
        Metric::RatePerCpu => (cpu_secs > 0.0).then(|| events / cpu_secs),
        Metric::CpuPerEvent => (events > 0.0 && cpu_secs > 0.0).then(|| cpu_secs * 1e6 / events),
        Metric::AckP50 => ack.map(|ack| micros_to_ms(ack.p50)),
        Metric::AckP99 => ack.map(|ack| micros_to_ms(ack.p99)),
        Metric::LagP50 => lag.map(|lag| micros_to_ms(lag.p50)),
        Metric::LagP99 => lag.map(|lag| micros_to_ms(lag.p99)),
        Metric::LagAboveNetworkDelay => outcome.above_one_way.map(micros_to_ms),
        Metric::PeakMemory => {
            let peak_rss_bytes = outcome.usage.max_peak_rss_bytes();
            (peak_rss_bytes > 0).then(|| peak_rss_bytes as f64 / f64::from(1 << 20))
        }
        Metric::Seconds => outcome.seconds,
        Metric::DiskBytesRead => outcome.read.map(|bytes| bytes as f64 / f64::from(1 << 20)),
    }
}

/// Returns a metric's label, including its unit.
pub const fn metric_label(metric: Metric) -> &'static str {
    match metric {
        Metric::EventRate => "events/s",
        Metric::ByteRate => "MiB/s",
        Metric::RatePerCpu => "events for a CPU second of the servers",
        Metric::CpuPerEvent => "server CPU, µs an event",
        Metric::AckP50 => "ack p50, ms",
        Metric::AckP99 => "ack p99, ms",
        Metric::LagP50 => "lag p50, ms",
        Metric::LagP99 => "lag p99, ms",
        Metric::LagAboveNetworkDelay => "lag p50 above one way, ms",
        Metric::PeakMemory => "peak memory of a node, MiB",
        Metric::Seconds => "seconds",
        Metric::DiskBytesRead => "read of the disk, MiB",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::TargetBound::{AtLeast, AtMost, MaxAboveBaseline};

    fn record(case: &str, turn: usize, rate: f64, is_invalid: bool) -> CaseRecord {
        let invalid_reason = is_invalid.then(|| "late".to_owned());
        let outcome = CaseOutcome { rate, events: 10, invalid: invalid_reason, ..CaseOutcome::default() };
        let (commit, when, row) = ("c".to_owned(), "now".to_owned(), "r".to_owned());
        CaseRecord { commit, when, row, case: case.to_owned(), turn, counted: 1.0, result: Ok(outcome) }
    }

    fn target_with_bound(bound: TargetBound) -> Target {
        Target { metric: Metric::EventRate, evaluated_case: "a", baseline_case: Some("b"), bound }
    }

    #[test]
    fn uses_ratio_of_medians_and_per_turn_range() {
        let benchmark =
            Benchmark { name: "r", title: "", cases: vec![], targets: vec![], in_short_run: true };
        let mut records = vec![record("a", 1, 10.0, false), record("b", 1, 10.0, false)];
        records.extend([record("a", 2, 30.0, false), record("b", 2, 10.0, false)]);
        records.extend([record("a", 3, 20.0, false), record("b", 3, 5.0, false)]);
        let evaluation = TargetEvaluation::new(&benchmark, &target_with_bound(AtLeast(2.0)), &records);
        assert_eq!(
            (evaluation.subject_median, evaluation.baseline_median, evaluation.compared_value),
            (Some(20.0), Some(10.0), Some(2.0))
        );
        assert_eq!((evaluation.comparison_range, evaluation.verdict()), (Some((1.0, 4.0)), "reached"));
        assert_eq!(
            TargetEvaluation::new(&benchmark, &target_with_bound(AtMost(1.9)), &records).verdict(),
            "MISSED"
        );
        let difference_evaluation =
            TargetEvaluation::new(&benchmark, &target_with_bound(MaxAboveBaseline(10.0)), &records);
        assert_eq!(
            (
                difference_evaluation.compared_value,
                difference_evaluation.comparison_range,
                difference_evaluation.verdict()
            ),
            (Some(10.0), Some((0.0, 20.0)), "reached")
        );
        assert_eq!(
            TargetEvaluation::new(&benchmark, &target_with_bound(MaxAboveBaseline(9.9)), &records).verdict(),
            "MISSED"
        );
        // Add a turn in which only one of the two cases has a valid record. That turn yields no ratio, so the
        // evaluation must not change.
        records.push(record("a", 4, 1000.0, true));
        records.push(record("b", 4, 10.0, false));
        assert_eq!(TargetEvaluation::new(&benchmark, &target_with_bound(AtLeast(2.0)), &records), evaluation);
        assert_eq!(
            TargetEvaluation::new(&benchmark, &target_with_bound(AtLeast(2.0)), &records[..1]).verdict(),
            "NO FIGURE"
        );
    }

    #[test]
    fn computes_median() {
        assert_eq!(
            [vec![], vec![3.0], vec![2.0, 1.0], vec![9.0, 1.0, 2.0]].map(median),
            [None, Some(3.0), Some(1.5), Some(2.0)]
        );
    }
}
