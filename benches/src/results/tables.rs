//! Renders the tables of the benchmark report: a summary of the performance targets, and one results table per
//! benchmark.

use super::evaluation::{BenchmarkTrials, TargetEvaluation, metric_label, min_and_max, ratio};
use crate::plan::{Benchmark, BenchmarkCase, Metric, Workload};
use crate::record::CaseRecord;
use crate::text::{Table, format_number};

/// Marks a figure that includes a trial whose sender fell behind its schedule, or that reached no steady state.
pub const INVALID_TRIAL_MARKER: &str = " †";
const MISSING_VALUE_TEXT: &str = "–";

fn format_optional(value: Option<f64>) -> String {
    value.map_or_else(|| MISSING_VALUE_TEXT.to_owned(), format_number)
}

fn format_with_range(value: Option<f64>, range: Option<(f64, f64)>) -> String {
    let range = range.map(|(min, max)| format!(" ({}–{})", format_number(min), format_number(max)));
    format_optional(value) + &range.unwrap_or_default()
}

/// Renders every comparison that has a target or, if `with_bounds` is false, every other one. Returns `None` if there
/// is none.
pub fn comparison_table(rows: &[Benchmark], records: &[CaseRecord], with_bounds: bool) -> Option<String> {
    let headers = ["benchmark", "measurement", "result", "baseline", "ratio", "target", "verdict"];
    let column_count = if with_bounds { headers.len() } else { headers.len() - 2 };
    let (mut table, mut is_empty) = (Table::new(&headers[..column_count]), true);
    for row in rows {
        let trials = BenchmarkTrials { benchmark_name: row.name, records };
        let label = |name: &str| {
            row.cases.iter().find(|case| case.name == name).map(BenchmarkCase::label).unwrap_or_default()
        };
        for target in row.targets.iter().filter(|target| target.bound.is_some() == with_bounds) {
            let evaluation = trials.evaluate(target);
            let subject = format!(
                "{}: {}",
                label(target.evaluated_case),
                format_optional(evaluation.evaluated_case_median)
            );
            let baseline = |case| format!("{}: {}", label(case), format_optional(evaluation.baseline_median));
            let mut cells = vec![
                format!("`{}`", row.name),
                metric_label(target.metric).to_owned(),
                subject.trim_start_matches("Meridian: ").to_owned(),
                target.baseline_case.map(baseline).unwrap_or_default(),
                format_with_range(evaluation.value_checked_against_bound, evaluation.ratio_range)
                    + if evaluation.has_invalid_trial { INVALID_TRIAL_MARKER } else { "" },
                target.bound.map(|bound| bound.to_string()).unwrap_or_default(),
                verdict_text(&evaluation).to_owned(),
            ];
            cells.truncate(column_count);
            table.add_row(cells);
            is_empty = false;
        }
    }
    (!is_empty).then(|| table.finish())
}

fn verdict_text(evaluation: &TargetEvaluation) -> &'static str {
    match evaluation.is_met {
        Some(true) => "met",
        Some(false) => "**missed**",
        None => "**no result**",
    }
}

/// Returns the metrics that matter for a benchmark. The first is shown with its range.
fn table_metrics(row: &Benchmark) -> Vec<Metric> {
    use Metric::{
        AckLatencyP50, AckLatencyP99, ConsumeRate, CpuPerConsumedEvent, CpuPerEvent, DeliveryLatencyP50,
        DeliveryLatencyP99, DiskByteRate, DiskBytesRead, DiskWriteIops, ElapsedSecs, EventRate, IdleCpu,
        PeakMemory, ValueByteRate,
    };
    match row.cases[0].workload {
        _ if row.is_latency_curve() => vec![DeliveryLatencyP99, DeliveryLatencyP50, EventRate, IdleCpu],
        _ if row.cases.iter().any(BenchmarkCase::has_fixed_rate) => {
            vec![AckLatencyP99, AckLatencyP50, DeliveryLatencyP99, DeliveryLatencyP50, IdleCpu, DiskWriteIops]
        }
        Workload::Publish(_) => vec![EventRate, CpuPerEvent, IdleCpu, PeakMemory, DiskByteRate],
        Workload::KafkaProduceThenConsume => {
            vec![EventRate, CpuPerEvent, IdleCpu, ConsumeRate, CpuPerConsumedEvent, PeakMemory]
        }
        Workload::MirrorBacklog(_) | Workload::CopyFile(_) => {
            vec![EventRate, ElapsedSecs, CpuPerEvent, IdleCpu]
        }
        Workload::RecoverAfterKill(..) | Workload::ReadFile(_) => {
            vec![ValueByteRate, ElapsedSecs, DiskBytesRead, IdleCpu, PeakMemory]
        }
        Workload::WriteFile(..) => vec![ValueByteRate, AckLatencyP50, AckLatencyP99],
    }
}

/// Renders one table row per case, omitting empty rows and columns. `disk_limits` are the disk's write rates in MiB/s
/// when overwriting and when appending.
pub fn case_table(row: &Benchmark, records: &[CaseRecord], disk_limits: [Option<f64>; 2]) -> String {
    let trials = BenchmarkTrials { benchmark_name: row.name, records };
    let has_value = |case: &BenchmarkCase, metric: Metric| trials.median(&case.name, metric).is_some();
    let mut metrics = table_metrics(row);
    metrics.retain(|metric| row.cases.iter().any(|case| has_value(case, *metric)));
    let shows_disk_share = metrics.contains(&Metric::DiskByteRate) && disk_limits.iter().all(Option::is_some);
    let mut headers = vec!["case", "trials"];
    headers.extend(metrics.iter().map(|metric| metric_label(*metric)));
    headers.extend(shows_disk_share.then_some("÷ disk limit, overwriting / fresh"));
    let mut table = Table::new(&headers);
    for case in &row.cases {
        if case.is_disk_baseline() && !metrics.iter().any(|metric| has_value(case, *metric)) {
            continue;
        }
        let mark = if trials.has_invalid_trial(&case.name) { INVALID_TRIAL_MARKER } else { "" };
        let mut cells = vec![case.label() + mark, trials.outcomes(&case.name).len().to_string()];
        for (index, metric) in metrics.iter().enumerate() {
            let range = min_and_max(&trials.metric_values(&case.name, *metric)).filter(|_| index == 0);
            cells.push(format_with_range(trials.median(&case.name, *metric), range));
        }
        if shows_disk_share {
            let written = trials.median(&case.name, Metric::DiskByteRate);
            cells.push(disk_limits.map(|limit| format_optional(ratio(written, limit))).join(" / "));
        }
        table.add_row(cells);
    }
    table.finish()
}
