//! Renders the recorded results as a Markdown report.

mod charts;
mod evaluation;
#[cfg(test)]
mod tests;

use crate::error::BenchError;
use crate::latency::Quantiles;
use crate::limits::{MachineLimits, SyncRate};
use crate::machine::MachineInfo;
use crate::plan::{
    BenchTimings, Benchmark, JetStreamSyncMode, Metric, SystemUnderTest, TargetBound, VALUE_BYTES,
};
use crate::record::{CaseOutcome, CaseRecord};
use crate::server::BuildProfile;
use crate::text::{Table, format_count, format_mib, format_quantiles};
pub use charts::Chart;
pub use evaluation::median;

use evaluation::{TargetEvaluation, metric_label, metric_value, valid_outcomes};

/// Directory of the charts, relative to the report.
pub const CHART_DIR: &str = "pictures";
/// A run is flagged as noisy if other processes used more than this many cores.
const NOISE_THRESHOLD_CORES: f64 = 0.25;

/// The inputs of the Markdown report.
#[derive(Clone, Copy, Debug)]
pub struct Report<'a> {
    pub benchmarks: &'a [Benchmark],
    pub timings: BenchTimings,
    pub machine: &'a MachineInfo,
    /// Cargo profile of this program.
    pub bench_profile: BuildProfile,
    /// Cargo profile of the server binary, if known.
    pub server_profile: Option<BuildProfile>,
    /// The machine's raw performance, measured before and after the benchmarks.
    pub limits: &'a [MachineLimits; 2],
    pub records: &'a [CaseRecord],
    /// Duration of this invocation, excluding earlier parts of a resumed run.
    pub run_secs: f64,
}

impl Report<'_> {
    /// Renders the report as Markdown.
    pub fn render(&self) -> String {
        let mut text = String::from("# Meridian beside its peers\n\n");
        text += "Written by the program in this folder, never by hand. Servers, publishers and readers are processes on one\n";
        text += "machine and share its cores and its one disk. **Every event that Meridian acknowledges is on stable storage;**\n";
        text += "there is no other setting. Cases of a row take turns. A ratio, or a difference with its sign, is of medians;\n";
        text += "its range is turn by turn. After each run each region was asked for what it holds: of Meridian's the stored bytes were\n";
        text += "compared. Events a second are those acknowledged in the counted span, or those mirrored over the whole load, if that is\n";
        text +=
            "less. In the rows' tables the median is followed by the least and the most of all turns.\n\n";
        text += &self.profile_warning();
        text += &self.noise_warning();
        text += &self.targets_section();
        text += &self.chart_links();
        text += &self.environment_table();
        text += &self.render_machine_limits();
        for row in self.benchmarks {
            text += &self.render_benchmark_section(row);
        }
        text += "## Settings\n\n";
        text +=
            "Peers' versions and settings, with the reasons, are in [peers/jetstream](peers/jetstream) and\n";
        text += "[peers/kafka](peers/kafka). Meridian runs with its defaults; *meridian-secure* speaks TLS with clients and between\n\
                 nodes, and asks for an API key.\n";
        text
    }

    /// Returns a warning unless both binaries are known to be release builds.
    fn profile_warning(&self) -> String {
        match (self.bench_profile, self.server_profile) {
            (BuildProfile::Release, Some(BuildProfile::Release)) => String::new(),
            (_, None) => {
                "**The servers' binary was named by MERIDIAN_BIN: this program does not know its profile.**\n\n"
                    .to_owned()
            }
            _ => "**Dev profile: dependencies optimised at 3, Meridian's own crates at 1, with debug assertions, for\n\
                  servers and this program alike. A release build has other figures.**\n\n"
                .to_owned(),
        }
    }

    /// Returns a warning if other work ran on the machine during the benchmarks, because that inflates tail latencies.
    /// The report shows the warning before all results.
    fn noise_warning(&self) -> String {
        let outcomes = self.records.iter().filter_map(|record| record.result.as_ref().ok());
        let noisy_runs = outcomes.filter(|outcome| outcome.usage.others > NOISE_THRESHOLD_CORES).count();
        match noisy_runs {
            0 => String::new(),
            _ => format!(
                "**The machine had other work to do during {noisy_runs} of {} runs: theirs are figures of a part of this machine,\n\
                 and their tails are mostly its queue for a core.**\n\n",
                self.records.len()
            ),
        }
    }

    fn targets_section(&self) -> String {
        let mut text = String::from("## Figures to reach\n\n");
        let headers =
            ["row", "what", "ours", "against", "theirs", "compared", "turn by turn", "to reach", "verdict"];
        let mut table = Table::new(&headers);
        for row in self.benchmarks {
            for target in &row.targets {
                let evaluation = TargetEvaluation::new(row, target, self.records);
                let format_optional_number =
                    |value: Option<f64>| value.map_or_else(|| "–".to_owned(), format_number);
                let has_baseline = target.baseline_case.is_some();
                let range = evaluation.comparison_range.filter(|_| has_baseline);
                let format_against_target = |value| format_comparison(target.bound, value);
                table.add_row(vec![
                    row.name.to_owned(),
                    metric_label(target.metric).to_owned(),
                    format_optional_number(evaluation.subject_median),
                    target.baseline_case.unwrap_or("–").to_owned(),
                    format_optional_number(evaluation.baseline_median),
                    evaluation
                        .compared_value
                        .filter(|_| has_baseline)
                        .map_or_else(|| "–".to_owned(), format_against_target),
                    range.map_or_else(
                        || "–".to_owned(),
                        |(min, max)| {
                            format!("{} to {}", format_against_target(min), format_against_target(max))
                        },
                    ),
                    format_bound(target.bound, has_baseline),
                    evaluation.verdict().to_owned(),
                ]);
            }
        }
        if let Some(cells) = self.peak_memory_row() {
            table.add_row(cells);
        }
        text += &table.finish();
        text
    }

    /// Returns the table row that compares the peak memory of Meridian with that of JetStream at its default settings.
    /// Each value is the highest of any node in any benchmark.
    fn peak_memory_row(&self) -> Option<Vec<String>> {
        let peak_memory_of = |matches_system: fn(SystemUnderTest) -> bool| {
            let cases =
                self.benchmarks.iter().flat_map(|row| row.cases.iter().map(move |case| (row.name, case)));
            let system_cases = cases.filter(|(_, case)| matches_system(case.system));
            let outcomes = system_cases.flat_map(|(row, case)| valid_outcomes(row, &case.name, self.records));
            outcomes
                .filter_map(|(_, outcome)| metric_value(Metric::PeakMemory, outcome))
                .max_by(f64::total_cmp)
        };
        let meridian_peak_memory = peak_memory_of(|system| matches!(system, SystemUnderTest::Meridian(_)))?;
        let jetstream_peak_memory =
            peak_memory_of(|system| system == SystemUnderTest::JetStream(JetStreamSyncMode::Lazy))?;
        let (ratio, bound) = (meridian_peak_memory / jetstream_peak_memory, TargetBound::AtMost(0.5));
        let evaluation = TargetEvaluation {
            subject_median: Some(meridian_peak_memory),
            baseline_median: Some(jetstream_peak_memory),
            compared_value: Some(ratio),
            comparison_range: None,
            bound,
        };
        Some(
            [
                "all of these",
                metric_label(Metric::PeakMemory),
                &format_number(meridian_peak_memory),
                "jetstream-lazy",
                &format_number(jetstream_peak_memory),
                &format_number(ratio),
                "–",
                &format_bound(bound, true),
                evaluation.verdict(),
            ]
            .map(str::to_owned)
            .to_vec(),
        )
    }

    /// Draws the report's charts.
    ///
    /// # Errors
    /// Fails if drawing fails.
    pub fn charts(&self) -> Result<Vec<Chart>, BenchError> {
        charts::draw_charts(self.benchmarks, self.records)
    }

    fn chart_links(&self) -> String {
        let charts = self.charts().unwrap_or_default();
        let format_image_link = |chart: &Chart| format!("![{}]({CHART_DIR}/{})\n\n", chart.title, chart.name);
        charts.iter().map(format_image_link).collect()
    }

    fn environment_table(&self) -> String {
        let machine = self.machine;
        let mut table = Table::new(&["", "this run"]);
        let mut add_row = |name: &str, value: String| table.add_row(vec![name.to_owned(), value]);
        add_row("when", machine.date.clone());
        add_row("commit", machine.commit.clone());
        add_row("processor", format!("{}, {} cores", machine.cpu, machine.cores));
        add_row("memory", format!("{:.1} GiB", machine.memory_kib as f64 / f64::from(1 << 20)));
        add_row("kernel", format!("Linux {}", machine.kernel));
        add_row("file system", machine.file_system.clone());
        add_row("compiler", machine.rustc.clone());
        add_row("load average before", machine.load.clone());
        let timings = self.timings;
        let (warm_up, measured) =
            (timings.warm_up_period.as_secs_f64(), timings.measured_period.as_secs_f64());
        add_row(
            "each load",
            format!("{warm_up} s warm-up, {measured} s counted, {} turns", timings.repetitions),
        );
        add_row("values", format!("{VALUE_BYTES} bytes that do not compress, unless the row says otherwise"));
        add_row("whole run", format!("{:.0} s", self.run_secs));
        table.finish()
    }

    fn render_machine_limits(&self) -> String {
        let mut text = String::from("## What this machine can do\n\n");
        text += "Measured before the rows and after them.\n\n";
        let mut table = Table::new(&["limit", "before", "after"]);
        let [limits_before, limits_after] = self.limits;
        for (disk_before, disk_after) in limits_before.disk.iter().zip(&limits_after.disk) {
            let format_sync_cell = |sync: &SyncRate| {
                format!("{} ms, {} MiB/s", format_quantiles(&sync.took), format_mib(sync.rate))
            };
            let write_size_kib = disk_before.bytes / 1024;
            let name = format!(
                "write {write_size_kib} KiB + fdatasync, p50 / p99 / max, sequential over written zeros"
            );
            table.add_row(vec![name, format_sync_cell(disk_before), format_sync_cell(disk_after)]);
        }
        for (name, rate) in [
            ("loopback TCP, one connection", [limits_before.tcp, limits_after.tcp]),
            ("memory copy, 1 GiB", [limits_before.copy, limits_after.copy]),
            ("CRC-32C of 1 KiB", [limits_before.crc, limits_after.crc]),
        ] {
            table.add_row(vec![
                name.to_owned(),
                format!("{} MiB/s", format_mib(rate[0])),
                format!("{} MiB/s", format_mib(rate[1])),
            ]);
        }
        text + &table.finish() + &self.io_modes_note()
    }

    /// Summarises the disk I/O modes that Meridian chose for large writes.
    fn io_modes_note(&self) -> String {
        let outcomes = self.records.iter().filter_map(|record| record.result.as_ref().ok());
        let mut io_modes: Vec<&str> = outcomes.filter_map(|outcome| outcome.way.as_deref()).collect();
        io_modes.sort_unstable();
        let mode_summaries = io_modes.chunk_by(|first, second| first == second);
        let mode_summaries: Vec<String> =
            mode_summaries.map(|part| format!("{} in {} runs", part[0], part.len())).collect();
        if mode_summaries.is_empty() {
            return String::new();
        }
        format!("Meridian wrote its large rounds {}.\n\n", mode_summaries.join(", "))
    }

    fn render_benchmark_section(&self, row: &Benchmark) -> String {
        let mut text = format!("## {}: {}\n\n", row.name, row.title);
        let headers = [
            "case",
            "turns",
            "events/s",
            "MiB/s",
            "ack ms p50 / p99 / max",
            "lag ms p50 / p99 / max",
            "s",
            "server CPU, µs an event",
            "client CPU, µs an event",
            "peak MiB of a node",
            "s to warm up",
        ];
        let mut table = Table::new(&headers);
        for case in &row.cases {
            let outcomes: Vec<&CaseOutcome> =
                valid_outcomes(row.name, &case.name, self.records).map(|(_, outcome)| outcome).collect();
            let format_metric_cell =
                |metric| format_spread(outcomes.iter().filter_map(|o| metric_value(metric, o)).collect());
            let client_cpu_per_event =
                |o: &&CaseOutcome| (o.events > 0).then(|| o.usage.own * 1e6 / o.events as f64);
            table.add_row(vec![
                case.name.clone(),
                outcomes.len().to_string(),
                format_metric_cell(Metric::EventRate),
                format_metric_cell(Metric::ByteRate),
                latency_cell(outcomes.iter().filter_map(|outcome| outcome.ack.as_ref())),
                latency_cell(outcomes.iter().filter_map(|outcome| outcome.lag.as_ref())),
                format_metric_cell(Metric::Seconds),
                format_metric_cell(Metric::CpuPerEvent),
                format_spread(outcomes.iter().filter_map(client_cpu_per_event).collect()),
                format_metric_cell(Metric::PeakMemory),
                format_spread(outcomes.iter().filter_map(|outcome| outcome.warmed).collect()),
            ]);
        }
        text += &table.finish();
        text += &format!("`cargo run --locked --release -p meridian-benches -- --only {}`\n\n", row.name);
        text += &self.problems_list(row);
        text
    }

    /// Lists the benchmark's failed and invalid repetitions, and its notes.
    fn problems_list(&self, row: &Benchmark) -> String {
        let row_records = self.records.iter().filter(|record| record.row == row.name);
        let describe_problem = |record: &CaseRecord| {
            let (kind, message) = match &record.result {
                Err(error) => ("failed", error.as_str()),
                Ok(outcome) => match (&outcome.invalid, &outcome.note) {
                    (Some(invalid), _) => ("no figure", invalid.as_str()),
                    (None, Some(note)) => ("note", note.as_str()),
                    (None, None) => return None,
                },
            };
            let message = message.lines().next().unwrap_or_default();
            Some(format!("- {} turn {}: {kind}: {message}\n", record.case, record.turn))
        };
        let lines: String = row_records.filter_map(describe_problem).collect();
        if lines.is_empty() { lines } else { lines + "\n" }
    }
}

fn format_bound(bound: TargetBound, is_ratio: bool) -> String {
    let unit = if is_ratio { "×" } else { "" };
    match bound {
        TargetBound::AtLeast(0.0) => "shown".to_owned(),
        TargetBound::AtLeast(bound) => format!("at least {bound}{unit}"),
        TargetBound::AtMost(bound) => format!("at most {bound}{unit}"),
        TargetBound::MaxAboveBaseline(bound) => format!("at most {bound} more"),
    }
}

/// Formats the result of a comparison with a baseline: a signed difference or a ratio, depending on the kind of
/// `bound`.
fn format_comparison(bound: TargetBound, value: f64) -> String {
    match bound {
        TargetBound::MaxAboveBaseline(_) => format!("{value:+.2}"),
        TargetBound::AtLeast(_) | TargetBound::AtMost(_) => format_number(value),
    }
}

/// Formats about three significant digits, or all digits of a large number.
fn format_number(value: f64) -> String {
    match value.abs() {
        size if size >= 1000.0 => format_count(value.round() as u64),
        size if size >= 100.0 => format!("{value:.0}"),
        size if size >= 10.0 => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

/// Formats the median, followed by the range if there are several values.
fn format_spread(values: Vec<f64>) -> String {
    let min = values.iter().copied().fold(f64::INFINITY, f64::min);
    let max = values.iter().copied().fold(0.0, f64::max);
    let has_several_values = values.len() > 1;
    match median(values) {
        None => "–".to_owned(),
        Some(median) if has_several_values => {
            format!("{} ({} to {})", format_number(median), format_number(min), format_number(max))
        }
        Some(median) => format_number(median),
    }
}

/// Formats p50, p99 and max, each aggregated over the turns.
fn latency_cell<'a>(latencies: impl Iterator<Item = &'a Quantiles>) -> String {
    let latencies: Vec<_> = latencies.collect();
    if latencies.is_empty() {
        return "–".to_owned();
    }
    let format_quantile = |quantile_of: fn(&Quantiles) -> u64| {
        format_spread(latencies.iter().map(|turn| quantile_of(turn) as f64 / 1000.0).collect())
    };
    format!(
        "{} / {} / {}",
        format_quantile(|turn| turn.p50),
        format_quantile(|turn| turn.p99),
        format_quantile(|turn| turn.max)
    )
}
