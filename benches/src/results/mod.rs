//! Renders the results of a run as Markdown and charts.

mod charts;
mod evaluation;
mod files;
mod tables;
#[cfg(test)]
mod tests;

pub use self::charts::draw_lines_with_legend;
pub use self::evaluation::median;
pub use self::files::{publish_results_to_docs, write_report};

use self::evaluation::{BenchmarkTrials, metric_value, ratio};
use self::tables::{INVALID_TRIAL_MARKER, case_table, comparison_table};
use crate::plan::{Benchmark, BenchmarkCase, Metric, STEADY_STATE_RETENTION_BYTES};
use crate::record::{CaseRecord, RunResults};
use crate::rows::{self, DISK_APPEND_CASE_NAME, DISK_OVERWRITE_CASE_NAME};
use crate::text::format_number;

/// A trial is flagged as disturbed if other processes, or the hypervisor, took more than this many cores.
const BACKGROUND_CPU_WARNING_CORES: f64 = 0.25;
/// A trial is flagged if the CPU's speed, relative to its median over the run, was outside this range.
const NORMAL_RELATIVE_CPU_SPEED: std::ops::Range<f64> = 0.75..1.33;
/// The cases whose rates the headline compares.
const HEADLINE_CASES: [&str; 4] =
    ["meridian", "kafka-throughput", "jetstream-lazy", "jetstream-lazy-batched"];
const LATENCY_CURVE_NOTE: &str = "\nA case's name ends with its offered events per second. *Lag* is the end-to-end latency to a \
                                  consumer in the same region.\nKafka uses TLS only between its brokers, so it does less work than the others.";

/// The report of one run.
#[derive(Debug)]
pub struct Report<'a> {
    /// The benchmarks and cases that have records.
    benchmarks: Vec<Benchmark>,
    results: &'a RunResults,
}

impl<'a> Report<'a> {
    pub fn new(results: &'a RunResults) -> Self {
        let mut benchmarks = rows::all_benchmarks();
        for row in &mut benchmarks {
            let name = row.name;
            row.retain_cases(|case| {
                results
                    .records
                    .iter()
                    .any(|record| record.benchmark_name == name && record.case_name == case.name)
            });
        }
        benchmarks.retain(|row| !row.cases.is_empty());
        Self { benchmarks, results }
    }

    /// Renders the report. It links to its charts in `chart_dir`, if given.
    pub fn render(&self, chart_dir: Option<&str>) -> String {
        let records = &self.results.records;
        let mut text = self.render_headline().map(|headline| headline + "\n\n").unwrap_or_default();
        text += &self.render_environment();
        for warning in &self.results.warnings {
            text += &format!("**{warning}**\n\n");
        }
        if let Some(table) = comparison_table(&self.benchmarks, records, true) {
            text += "## Targets\n\nFigures are medians. Parentheses give the lowest and highest value of the trials.\n\n";
            text += &table;
        }
        if let Some(table) = comparison_table(&self.benchmarks, records, false) {
            text += "These comparisons have no target:\n\n";
            text += &table;
        }
        if records
            .iter()
            .any(|record| record.result.as_ref().is_ok_and(|outcome| outcome.invalid_reason.is_some()))
        {
            text += INVALID_TRIAL_MARKER.trim_start();
            text += " Includes an invalid trial, in which the load generator fell behind its schedule or no steady state was reached.\n\
                     A delay behind the schedule counts as latency.\n\n";
        }
        for row in &self.benchmarks {
            text += &format!("## {}\n\n", row.title);
            text += &self.describe_steady_state(row).map(|method| method + "\n\n").unwrap_or_default();
            if let Some(dir) = chart_dir
                && charts::has_chart(row, records)
            {
                text += &format!("![{}]({dir}/{}.svg)\n\n", row.title, row.name);
            }
            text += &case_table(row, records, self.disk_overwrite_and_append_rates());
            text += &self.render_notes(row);
        }
        text
    }

    /// Returns how a steady-state benchmark was measured, or `None` for any other benchmark.
    fn describe_steady_state(&self, row: &Benchmark) -> Option<String> {
        let case = row.cases.iter().find(|case| case.is_steady_state())?;
        let mut records = self.results.records.iter();
        let record =
            records.find(|record| record.benchmark_name == row.name && record.case_name == case.name)?;
        let curve_note = if row.is_latency_curve() { LATENCY_CURVE_NOTE } else { "" };
        Some(format!(
            "Each trial is measured for {} s after a warm-up, and every system retains {} GiB on each node.{curve_note}",
            record.measured_secs,
            STEADY_STATE_RETENTION_BYTES >> 30
        ))
    }

    /// Returns the main results in prose, or `None` if one of them is missing. Prefers those of the steady state.
    fn render_headline(&self) -> Option<String> {
        self.render_steady_state_headline()
            .or_else(|| self.render_headline_of("mirror-batched", "three-nodes"))
    }

    fn render_steady_state_headline(&self) -> Option<String> {
        let names = ["steady-mirror", "steady-three-nodes"];
        let method = self.describe_steady_state(self.benchmarks.iter().find(|row| row.name == names[0])?)?;
        let mut text = format!("{}\n{method}", self.render_headline_of(names[0], names[1])?);
        let unsteady_count = self
            .results
            .records
            .iter()
            .filter(|record| names.contains(&record.benchmark_name.as_str()))
            .filter(|record| HEADLINE_CASES.contains(&record.case_name.as_str()))
            .filter(|record| record.result.as_ref().is_ok_and(|outcome| outcome.invalid_reason.is_some()))
            .count();
        if unsteady_count > 0 {
            text += &format!(" Of these trials, {unsteady_count} did not reach a steady state.");
        }
        Some(text)
    }

    fn render_headline_of(&self, mirror_row: &'static str, three_node_row: &'static str) -> Option<String> {
        let rate = |row, case| {
            BenchmarkTrials { benchmark_name: row, records: &self.results.records }
                .median(case, Metric::EventRate)
        };
        let factor = |row, case| Some(format!("{:.1}", ratio(rate(row, "meridian"), rate(row, case))?));
        let mut text = format!(
            "On {} cores and one disk, Meridian publishes and mirrors **{} events of 1 KiB per second**. That is {} times the rate of\n\
             Kafka with MirrorMaker 2, and {} times the rate of NATS JetStream ({} times with its batched ingest).",
            self.results.machine.cores,
            format_number(rate(mirror_row, "meridian")?),
            factor(mirror_row, "kafka-throughput")?,
            factor(mirror_row, "jetstream-lazy")?,
            factor(mirror_row, "jetstream-lazy-batched")?,
        );
        if let (Some(rate), Some(kafka), Some(jetstream)) = (
            rate(three_node_row, "meridian"),
            factor(three_node_row, "kafka-throughput"),
            factor(three_node_row, "jetstream-lazy-batched"),
        ) {
            text += &format!(
                "\nThree nodes on the same machine store {} events per second: {kafka} times the rate of three Kafka brokers with\n\
                 `acks=all`, and {jetstream} times the rate of JetStream with three replicas.",
                format_number(rate)
            );
        }
        Some(
            text + "\nMeridian syncs every event to disk before acknowledging it. In these comparisons, Kafka and JetStream do not.",
        )
    }

    fn render_environment(&self) -> String {
        let RunResults { machine, competitor_versions, timings, run_secs, .. } = self.results;
        let has_steady_state = self.benchmarks.iter().any(Benchmark::is_steady_state);
        let trial =
            if has_steady_state { "Except in the steady-state benchmarks, each trial" } else { "Each trial" };
        let mut text = format!(
            "- **Run:** commit {}, {}, {:.0} min. {trial} has a warm-up of {} s and is measured for {} s.\n\
             - **Machine:** {} cores ({}), {:.1} GiB of memory, Linux {}, {}. Load average before the run: {}.\n\
             - **Software:** {}.\n",
            machine.git_commit,
            machine.run_started_at,
            run_secs / 60.0,
            timings.warm_up_period.as_secs_f64(),
            timings.measured_period.as_secs_f64(),
            machine.cores,
            machine.cpu_model,
            machine.memory_kib as f64 / f64::from(1 << 20),
            machine.kernel_release,
            machine.file_system_type,
            machine.load_averages,
            [std::slice::from_ref(&machine.rustc_version), competitor_versions.as_slice()]
                .concat()
                .join(", "),
        );
        if let [Some(overwritten), Some(fresh)] =
            self.disk_overwrite_and_append_rates().map(|limit| limit.map(format_number))
        {
            text += &format!(
                "- **Disk limits:** one thread that syncs each 1 MiB block writes {overwritten} MiB/s over an existing file, \
                 and {fresh} MiB/s in fresh space.\n"
            );
        }
        text + "\n"
    }

    /// Returns the disk's write rates in MiB/s when overwriting and when appending, as medians over the whole run.
    fn disk_overwrite_and_append_rates(&self) -> [Option<f64>; 2] {
        [DISK_OVERWRITE_CASE_NAME, DISK_APPEND_CASE_NAME].map(|case| {
            let records = self.results.records.iter().filter(|record| record.case_name == case);
            median(
                records
                    .filter_map(|record| metric_value(Metric::ValueByteRate, record.result.as_ref().ok()?))
                    .collect(),
            )
        })
    }

    /// Lists the benchmark's failed, invalid and disturbed trials, and its notes.
    fn render_notes(&self, row: &Benchmark) -> String {
        let outcomes = self.results.records.iter().filter_map(|record| record.result.as_ref().ok());
        let median_cpu_speed =
            median(outcomes.filter_map(|outcome| outcome.min_cpu_speed_bytes_per_sec).collect());
        let describe = |record: &CaseRecord| {
            let label =
                row.cases.iter().find(|case| case.name == record.case_name).map(BenchmarkCase::label)?;
            let remarks = match &record.result {
                Err(error) => format!("**failed**: {}", error.lines().next().unwrap_or_default()),
                Ok(outcome) => {
                    let lost_cores = outcome.resource_usage.cores_used_by_other_processes
                        + outcome.resource_usage.cpu_steal_cores;
                    let noise = (lost_cores > BACKGROUND_CPU_WARNING_CORES).then(|| {
                        format!("the kernel, other processes and the hypervisor took {lost_cores:.1} cores")
                    });
                    let invalid = outcome.invalid_reason.as_ref().map(|reason| format!("invalid: {reason}"));
                    let cpu_speed = ratio(outcome.min_cpu_speed_bytes_per_sec, median_cpu_speed)
                        .filter(|speed| !NORMAL_RELATIVE_CPU_SPEED.contains(speed))
                        .map(|speed| format!("the CPU ran at {speed:.1} times its median speed"));
                    [invalid, outcome.note.clone(), noise, cpu_speed]
                        .into_iter()
                        .flatten()
                        .collect::<Vec<_>>()
                        .join("; ")
                }
            };
            (!remarks.is_empty()).then(|| format!("- {label}, trial {}: {remarks}.\n", record.repetition))
        };
        let records = self.results.records.iter().filter(|record| record.benchmark_name == row.name);
        let lines: String = records.filter_map(describe).collect();
        if lines.is_empty() { lines } else { lines + "\n" }
    }
}
