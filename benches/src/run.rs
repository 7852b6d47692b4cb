//! Runs the selected benchmarks. The cases of each benchmark take turns, and a failed trial affects no other.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use tokio::time::timeout;

use crate::disk_baseline::{self, WARM_UP_BYTES};
use crate::error::{BenchError, wrap_io_error};
use crate::machine::{MachineInfo, measure_cpu_speed};
use crate::measure::BenchRunner;
use crate::plan::{BenchTimings, Benchmark, Case, SystemUnderTest};
use crate::record::{CaseOutcome, CaseRecord, RecordFile, RunResults};
use crate::server::{BuildProfile, PROFILE};
use crate::text::{format_count, format_mib, format_quantiles};
use crate::tools::Binaries;
use crate::trial::{Trial, skip_reason};
use crate::warm_kafka::WarmKafka;

/// The number of turns that a benchmark gets even if they exceed its time budget.
const MIN_TURNS: usize = 2;
/// A case is abandoned after this many failed trials.
const MAX_FAILURES: usize = 2;
/// A trial fails if it takes this much longer than its measured period. The limit applies to the benchmarks of
/// `make bench`, and five times as much to the others.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(80);
/// Time allowed for starting and warming up Kafka.
const KAFKA_START_TIMEOUT: Duration = Duration::from_secs(240);
const INCOMPLETE_WARNING: &str = "The run was interrupted, so some trials are missing.";

/// The configuration of a benchmark run.
#[derive(Debug)]
pub struct RunPlan {
    pub benchmarks: Vec<Benchmark>,
    pub timings: BenchTimings,
    /// Whether a benchmark gets fewer turns if they would exceed its time budget.
    pub keeps_time_budgets: bool,
    /// Whether to skip the warm-ups and the comparison of stored bytes.
    pub is_quick: bool,
    /// The disk space that the run may use, which must be free.
    pub disk_bytes: u64,
    /// Absolute path of an empty data directory.
    pub dir: PathBuf,
    /// Records file to resume from, or `None` to start afresh.
    pub records_path: Option<PathBuf>,
}

/// The state of a run between trials.
struct Run<'a> {
    plan: &'a RunPlan,
    binaries: &'a Binaries,
    started: Instant,
    results: &'a mut RunResults,
    record_file: Option<RecordFile>,
    kafka: Option<WarmKafka>,
}

impl RunPlan {
    /// Measures every case that has no record yet. `results` is updated after each trial, so the caller keeps the
    /// finished trials if it drops this future.
    ///
    /// # Errors
    /// Fails on set-up or I/O errors. The failure of a trial is stored in its record instead.
    pub async fn run(&self, results: &mut Option<RunResults>) -> Result<(), BenchError> {
        let file_system = rustix::fs::statvfs(&self.dir);
        let file_system =
            file_system.map_err(|error| wrap_io_error("read the free disk space")(error.into()))?;
        check_free_space(file_system.f_bavail.saturating_mul(file_system.f_frsize), self.disk_bytes)?;
        let systems: Vec<SystemUnderTest> =
            self.benchmarks.iter().flat_map(|row| &row.cases).map(|case| case.system).collect();
        let binaries = tokio::task::spawn_blocking(move || Binaries::fetch(&systems)).await??;
        let mut warnings = vec![INCOMPLETE_WARNING.to_owned()];
        if PROFILE == BuildProfile::Dev {
            warnings
                .push("This is a development build, which is much slower than a release build.".to_owned());
        }
        if binaries.profile().is_none() {
            warnings.push(
                "The server is the binary that `MERIDIAN_BIN` names, which may not be this commit's."
                    .to_owned(),
            );
        }
        let results = results.insert(RunResults {
            machine: MachineInfo::detect(&self.dir),
            peers: binaries.peer_versions(),
            timings: self.timings,
            warnings,
            records: Vec::new(),
            run_secs: 0.0,
        });
        let record_file = self.records_path.as_deref().map(RecordFile::open).transpose()?;
        let mut run = Run {
            plan: self,
            binaries: &binaries,
            started: Instant::now(),
            results,
            record_file,
            kafka: None,
        };
        if !self.is_quick {
            disk_baseline::warm_up(&self.dir, WARM_UP_BYTES.min(self.disk_bytes)).await?;
        }
        for row in &self.benchmarks {
            run.measure_row(row).await?;
        }
        run.stop_kafka().await;
        run.results.warnings.retain(|warning| warning != INCOMPLETE_WARNING);
        Ok(())
    }
}

impl Run<'_> {
    async fn measure_row(&mut self, row: &Benchmark) -> Result<(), BenchError> {
        if let Some(reason) = row.cases.iter().find_map(skip_reason) {
            eprintln!("SKIPPED: {}: {reason}", row.name);
            self.results.warnings.push(format!("`{}` was skipped: {reason}.", row.name));
            return Ok(());
        }
        eprintln!("[{} s] {}: {}", self.started.elapsed().as_secs(), row.name, row.title);
        let started = Instant::now();
        // Stop Kafka unless this benchmark can use it, because even idle JVMs disturb a measurement.
        let kafka_case = row.cases.iter().find(|case| matches!(case.system, SystemUnderTest::Kafka(..)));
        if !self.kafka.as_mut().zip(kafka_case).is_some_and(|(kafka, case)| kafka.adapt_to(case.topology)) {
            self.stop_kafka().await;
        }
        let budget = row.time_budget.filter(|_| self.plan.keeps_time_budgets);
        for turn in 1..=self.plan.timings.repetitions {
            let turn_started = Instant::now();
            for case in &row.cases {
                self.record_trial(row, case, turn).await?;
            }
            if !has_time_for_another_turn(turn, started.elapsed(), turn_started.elapsed(), budget) {
                break;
            }
        }
        Ok(())
    }

    async fn record_trial(&mut self, row: &Benchmark, case: &Case, turn: usize) -> Result<(), BenchError> {
        let commit = self.results.machine.commit.clone();
        let counted = self.plan.timings.measured_period.as_secs_f64();
        let earlier = self
            .record_file
            .as_ref()
            .and_then(|file| file.find(&commit, row.name, &case.name, turn, counted));
        if let Some(record) = earlier {
            self.results.records.push(record.clone());
            return Ok(());
        }
        let is_failure = |record: &&CaseRecord| {
            record.row == row.name && record.case == case.name && record.result.is_err()
        };
        if self.results.records.iter().filter(is_failure).count() >= MAX_FAILURES {
            return Ok(());
        }
        let (started, cpu_speed_before) = (Instant::now(), measure_cpu_speed());
        let result = Box::pin(self.run_trial(row, case, turn)).await.map_err(|error| error.to_string());
        let cpu_speed = Some(cpu_speed_before.min(measure_cpu_speed()));
        let result = result.map(|outcome| CaseOutcome { cpu_speed, ..outcome });
        eprintln!("  {turn} {} ({} s): {}", case.name, started.elapsed().as_secs(), progress_line(&result));
        let when = jiff::Timestamp::now().strftime("%Y-%m-%d %H:%M:%S UTC").to_string();
        let record = CaseRecord {
            commit,
            when,
            row: row.name.to_owned(),
            case: case.name.clone(),
            turn,
            counted,
            result,
        };
        self.results.records.push(record.clone());
        self.results.run_secs = self.started.elapsed().as_secs_f64();
        self.record_file.as_mut().map_or(Ok(()), |file| file.add(record))
    }

    async fn run_trial(
        &mut self,
        row: &Benchmark,
        case: &Case,
        turn: usize,
    ) -> Result<CaseOutcome, BenchError> {
        let RunPlan { timings, disk_bytes, is_quick, .. } = *self.plan;
        let is_kafka = matches!(case.system, SystemUnderTest::Kafka(..));
        let dir = self.plan.dir.join(if is_kafka { "kafka" } else { "case" });
        let bench = BenchRunner { binaries: self.binaries, timings, dir: &dir };
        let trial = Trial { bench, disk_bytes, is_quick, compares_bytes: turn == 1 && !is_quick };
        let time_limit =
            timings.measured_period + TRIAL_TIMEOUT * if row.time_budget.is_some() { 1 } else { 5 };
        if !is_kafka {
            let result = within(time_limit, Box::pin(trial.run(case))).await;
            let _ = std::fs::remove_dir_all(&dir);
            return result;
        }
        let prepare = Box::pin(async {
            let mut kafka = match self.kafka.take() {
                Some(kafka) => kafka,
                None => {
                    // Remove what a failed trial left behind.
                    let _ = std::fs::remove_dir_all(&dir);
                    WarmKafka::start(&trial.bench, case.topology).await?
                }
            };
            let note = kafka.warm_up(&trial, case).await?;
            Ok::<_, BenchError>((kafka, note))
        });
        // After a failure, `kafka` is dropped, so the next trial starts new servers.
        let (mut kafka, note) = within(KAFKA_START_TIMEOUT, prepare).await?;
        let outcome = within(time_limit, kafka.measure(&trial, case)).await?;
        self.kafka = Some(kafka);
        Ok(CaseOutcome { note: outcome.note.clone().or(note), ..outcome })
    }

    async fn stop_kafka(&mut self) {
        if let Some(kafka) = self.kafka.take() {
            kafka.stop().await;
        }
        let _ = std::fs::remove_dir_all(self.plan.dir.join("kafka"));
    }
}

async fn within<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, BenchError>>,
) -> Result<T, BenchError> {
    timeout(limit, work)
        .await
        .map_err(|_| BenchError::other(format!("timed out after {} s", limit.as_secs())))?
}

fn check_free_space(free_bytes: u64, needed_bytes: u64) -> Result<(), BenchError> {
    if free_bytes >= needed_bytes {
        return Ok(());
    }
    let [free, needed] = [free_bytes, needed_bytes].map(|bytes| bytes as f64 / 1e9);
    Err(BenchError::other(format!(
        "the data directory has {free:.1} GB free, but the run needs {needed:.1} GB: free some space, choose another \
         disk with --data, or lower --disk-gb"
    )))
}

fn has_time_for_another_turn(
    turns: usize,
    elapsed: Duration,
    last_turn: Duration,
    budget: Option<Duration>,
) -> bool {
    turns < MIN_TURNS || budget.is_none_or(|budget| elapsed + last_turn <= budget)
}

/// Formats a trial's result as one line of progress output.
fn progress_line(result: &Result<CaseOutcome, String>) -> String {
    let outcome = match result {
        Ok(outcome) => outcome,
        Err(error) => return format!("FAILED: {error}"),
    };
    let mut parts = Vec::new();
    let rates = [
        ("events/s", Some(outcome.rate)),
        ("mirrored/s", outcome.mirrored),
        ("consumed/s", outcome.consumed),
    ];
    for (unit, rate) in rates {
        parts.extend(
            rate.filter(|rate| *rate > 0.0)
                .map(|rate| format!("{} {unit}", format_count(rate.round() as u64))),
        );
    }
    parts.push(format!("{} MiB/s", format_mib(outcome.bytes)));
    for (name, latencies) in [("ack", &outcome.ack), ("lag", &outcome.lag)] {
        parts.extend(
            latencies
                .as_ref()
                .map(|latencies| format!("{name} p50 / p99 / max ms {}", format_quantiles(latencies))),
        );
    }
    parts.extend(outcome.seconds.map(|seconds| format!("{seconds:.2} s")));
    if !outcome.usage.nodes.is_empty() {
        let usage = &outcome.usage;
        let [server, own] =
            [usage.server_cpu_secs(), usage.own].map(|secs| secs * 1e6 / outcome.events.max(1) as f64);
        parts.push(format!(
            "CPU µs/event: server {server:.2}, client {own:.2}, idle {:.0} %",
            usage.idle * 100.0
        ));
    }
    parts.extend(outcome.consume_cpu.map(|secs| format!("server CPU µs/consumed event {:.2}", secs * 1e6)));
    parts.extend(
        outcome
            .disk
            .map(|disk| format!("disk {} MiB/s in {:.0} writes/s", format_mib(disk.bytes), disk.operations)),
    );
    parts.extend(outcome.cpu_speed.map(|speed| format!("CPU hashes {:.1} GB/s", speed / 1e9)));
    parts.extend(outcome.way.as_ref().map(|io_mode| format!("large rounds {io_mode}")));
    parts.extend(outcome.invalid.as_ref().map(|reason| format!("INVALID: {reason}")));
    parts.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn third_turn_runs_only_within_budget() {
        let secs = Duration::from_secs;
        assert!(has_time_for_another_turn(1, secs(99), secs(99), Some(secs(30))));
        assert!(has_time_for_another_turn(2, secs(20), secs(10), Some(secs(30))));
        assert!(!has_time_for_another_turn(2, secs(21), secs(10), Some(secs(30))));
        assert!(has_time_for_another_turn(2, secs(99), secs(99), None));
    }

    #[test]
    fn refuses_to_start_without_enough_disk_space() {
        assert!(check_free_space(15, 15).is_ok());
        let message = check_free_space(9_500_000_000, 15_000_000_000).unwrap_err().to_string();
        assert!(message.contains("9.5 GB free, but the run needs 15.0 GB"), "{message}");
    }

    #[test]
    fn invalid_trial_prints_figures_and_reason() {
        let outcome =
            CaseOutcome { rate: 5000.0, invalid: Some("sender late".to_owned()), ..CaseOutcome::default() };
        assert_eq!(progress_line(&Ok(outcome)), "5,000 events/s, 0.0 MiB/s, INVALID: sender late");
    }
}
