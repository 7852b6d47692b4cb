//! Runs the selected benchmarks. The cases of each benchmark take turns, and each result is saved as soon as it is
//! measured.

use std::path::{Path, PathBuf};
use std::time::Instant;

use serde_json::json;

use crate::disk_baseline;
use crate::error::{BenchError, wrap_io_error};
use crate::limits::MachineLimits;
use crate::machine::MachineInfo;
use crate::measure::BenchRunner;
use crate::plan::{BenchTimings, Benchmark, Case, SystemUnderTest};
use crate::record::{CaseOutcome, CaseRecord, RecordFile};
use crate::results::{self, Report};
use crate::text;
use crate::tools::Binaries;

/// Bytes to write and delete before measuring, as a warm-up. In a virtual machine, the first access to each memory page
/// is slow.
pub const WARM_UP_BYTES: u64 = 3 << 30;

/// The configuration of a benchmark run.
#[derive(Debug)]
pub struct RunPlan {
    pub benchmarks: Vec<Benchmark>,
    pub timings: BenchTimings,
    /// Data directory, which must be new or empty.
    pub dir: PathBuf,
    /// Records file to resume from, or `None` to start afresh.
    pub records_path: Option<PathBuf>,
}

/// The results of a completed run.
#[derive(Debug)]
pub struct RunResults {
    benchmarks: Vec<Benchmark>,
    timings: BenchTimings,
    machine: MachineInfo,
    bench_profile: crate::server::BuildProfile,
    server_profile: Option<crate::server::BuildProfile>,
    limits_before_and_after: [MachineLimits; 2],
    records: Vec<CaseRecord>,
    run_secs: f64,
}

impl RunPlan {
    /// Measures every case that has no record yet.
    ///
    /// # Errors
    /// Fails on set-up or I/O errors. The failure of a case is stored in its record instead.
    pub async fn run(self) -> Result<RunResults, BenchError> {
        let started = Instant::now();
        let Self { benchmarks, timings, dir, records_path: records } = self;
        let systems: Vec<SystemUnderTest> =
            benchmarks.iter().flat_map(|row| &row.cases).map(|case| case.system).collect();
        let binaries = tokio::task::spawn_blocking(move || Binaries::fetch(&systems)).await??;
        std::fs::create_dir_all(&dir)
            .map_err(wrap_io_error(format!("create the directory {}", dir.display())))?;
        if std::fs::read_dir(&dir).map_err(wrap_io_error("read the directory"))?.next().is_some() {
            return Err(BenchError::other(format!("{} is not empty: name a new directory", dir.display())));
        }
        // Servers need absolute paths, because their working directory may differ.
        let dir = dir.canonicalize().map_err(wrap_io_error("find the directory"))?;
        let machine = MachineInfo::detect(&dir);
        let records_path = records.unwrap_or_else(|| dir.join("records.jsonl"));
        let mut records = RecordFile::open(&records_path)?;
        eprintln!("warming up, and measuring what the machine can do");
        disk_baseline::warm_up(&dir.join("warm"), WARM_UP_BYTES).await?;
        let limits_before = measure_machine_limits(&dir, timings).await?;
        for row in &benchmarks {
            eprintln!("{}: {}", row.name, row.title);
            for turn in 1..=timings.repetitions {
                for case in &row.cases {
                    let measured_secs = timings.measured_period.as_secs_f64();
                    if records.has_record_for(&machine.commit, row.name, &case.name, turn, measured_secs) {
                        continue;
                    }
                    let bench = BenchRunner { binaries: &binaries, timings, dir: &dir.join("case") };
                    let result = Box::pin(bench.measure(case)).await.map_err(|error| error.to_string());
                    eprintln!("  {turn} {}: {}", case.name, progress_line(&result));
                    records.add(build_record(&machine, row, case, turn, timings, result))?;
                }
            }
        }
        let limits_before_and_after = [limits_before, measure_machine_limits(&dir, timings).await?];
        let is_from_same_setup = |record: &&CaseRecord| {
            record.commit == machine.commit
                && record.counted == timings.measured_period.as_secs_f64()
                && benchmarks.iter().any(|row| row.name == record.row)
        };
        let records = records.records().iter().filter(is_from_same_setup).cloned().collect();
        if records_path.starts_with(&dir) {
            std::fs::remove_file(&records_path).map_err(wrap_io_error("remove the records"))?;
        }
        // Remove the data directories. If something failed, they are not empty and remain.
        for subdir in [dir.join("warm"), dir] {
            let _ = std::fs::remove_dir(subdir);
        }
        let (bench_profile, server_profile) = (crate::server::PROFILE, binaries.profile());
        let run_secs = started.elapsed().as_secs_f64();
        Ok(RunResults {
            benchmarks,
            timings,
            machine,
            bench_profile,
            server_profile,
            limits_before_and_after,
            records,
            run_secs,
        })
    }
}

impl RunResults {
    /// Renders the Markdown report.
    pub fn render_report(&self) -> String {
        self.as_report().render()
    }

    fn as_report(&self) -> Report<'_> {
        Report {
            benchmarks: &self.benchmarks,
            timings: self.timings,
            machine: &self.machine,
            bench_profile: self.bench_profile,
            server_profile: self.server_profile,
            limits: &self.limits_before_and_after,
            records: &self.records,
            run_secs: self.run_secs,
        }
    }

    /// Writes the JSON records and the charts next to the report.
    ///
    /// # Errors
    /// Fails if a file cannot be written.
    pub fn write_artifacts(&self, report_path: &Path) -> Result<(), BenchError> {
        let results_json = json!({ "machine": self.machine, "limits": self.limits_before_and_after, "records": self.records });
        let text = serde_json::to_string_pretty(&results_json)
            .map_err(|error| BenchError::other(format!("the records have no text: {error}")))?;
        let path = report_path.with_extension("json");
        std::fs::write(&path, text + "\n").map_err(wrap_io_error(format!("write {}", path.display())))?;
        let subdir = report_path.with_file_name(results::CHART_DIR);
        std::fs::create_dir_all(&subdir).map_err(wrap_io_error("create the charts directory"))?;
        for chart in self.as_report().charts()? {
            let path = subdir.join(chart.name);
            std::fs::write(&path, chart.svg).map_err(wrap_io_error(format!("write {}", path.display())))?;
        }
        Ok(())
    }

    /// Returns a message for each failed case.
    pub fn failures(&self) -> Vec<String> {
        let format_failure = |record: &CaseRecord| {
            let error = record.result.as_ref().err()?;
            Some(format!("{} {} turn {}: {error}", record.row, record.case, record.turn))
        };
        self.records.iter().filter_map(format_failure).collect()
    }
}

fn build_record(
    machine_info: &MachineInfo,
    benchmark: &Benchmark,
    case: &Case,
    turn: usize,
    timings: BenchTimings,
    result: Result<CaseOutcome, String>,
) -> CaseRecord {
    CaseRecord {
        commit: machine_info.commit.clone(),
        when: jiff::Timestamp::now().strftime("%Y-%m-%d %H:%M:%S UTC").to_string(),
        row: benchmark.name.to_owned(),
        case: case.name.clone(),
        turn,
        counted: timings.measured_period.as_secs_f64(),
        result,
    }
}

async fn measure_machine_limits(dir: &Path, timings: BenchTimings) -> Result<MachineLimits, BenchError> {
    let dir = dir.to_path_buf();
    tokio::task::spawn_blocking(move || MachineLimits::measure(&dir, timings.limit_probe_duration)).await?
}

/// Formats a case's result as one line of progress output.
fn progress_line(result: &Result<CaseOutcome, String>) -> String {
    let outcome = match result {
        Ok(outcome) => outcome,
        Err(error) => return format!("FAILED: {error}"),
    };
    let mut line = format!(
        "{} events/s, {} MiB/s",
        text::format_count(outcome.rate.round() as u64),
        text::format_mib(outcome.bytes)
    );
    for (name, latencies) in [("ack", &outcome.ack), ("lag", &outcome.lag)] {
        if let Some(latencies) = latencies {
            line += &format!(", {name} ms {}", text::format_quantiles(latencies));
        }
    }
    if let Some(seconds) = outcome.seconds {
        line += &format!(", {seconds:.2} s");
    }
    line += &format!(
        ", server CPU {:.2} µs an event, own {:.2}",
        outcome.usage.server_cpu_secs() * 1e6 / outcome.events.max(1) as f64,
        outcome.usage.own * 1e6 / outcome.events.max(1) as f64
    );
    if let Some(io_mode) = &outcome.way {
        line += &format!(", large rounds {io_mode}");
    }
    if let Some(reason) = &outcome.invalid {
        line += &format!(" INVALID: {reason}");
    }
    line
}
