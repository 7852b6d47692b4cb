//! Runs the selected benchmarks, alternating between the cases of each benchmark. A failed trial does not affect other
//! trials.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use tokio::time::timeout;

use crate::disk_baseline::{self, PAGE_CACHE_WARM_UP_BYTES};
use crate::error::BenchError;
use crate::machine::{MachineInfo, measure_cpu_speed};
use crate::measure::BenchRunner;
use crate::plan::{BenchTimings, Benchmark, BenchmarkCase, SystemUnderTest};
use crate::record::{CaseOutcome, CaseRecord, CaseRecordFile, RunResults};
use crate::server::{BuildProfile, CURRENT_BUILD_PROFILE};
use crate::steady::free_disk_bytes;
use crate::text::{format_count, format_mib, format_quantiles};
use crate::tools::Binaries;
use crate::trial::{Trial, skip_reason};
use crate::warm_kafka::WarmedUpKafka;

/// The number of repetitions that a benchmark gets even if they exceed its time budget.
const MIN_REPETITIONS: usize = 2;
/// A case is abandoned after this many failed trials.
const MAX_FAILED_TRIALS_PER_CASE: usize = 2;
/// A trial fails if it exceeds its measured period by this much. Benchmarks outside `make bench` get five times as
/// long.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(80);
/// The longest duration of a steady-state trial with its warm-up, in measured periods.
const MAX_MEASURED_PERIODS_PER_STEADY_TRIAL: u32 = 4;
/// Time allowed for starting and warming up Kafka.
const KAFKA_START_TIMEOUT: Duration = Duration::from_secs(240);
const INTERRUPTED_RUN_WARNING: &str = "The run was interrupted, so some trials are missing.";

/// The configuration of a benchmark run.
#[derive(Debug)]
pub struct RunPlan {
    pub benchmarks: Vec<Benchmark>,
    pub timings: BenchTimings,
    /// Replaces the measured period of `timings` in steady-state trials.
    pub steady_state_measured_period: Duration,
    /// Whether a benchmark gets fewer repetitions if they would exceed its time budget.
    pub enforces_time_budgets: bool,
    /// Whether to skip the warm-ups and the comparison of stored bytes.
    pub is_quick: bool,
    /// The disk space that the run may use, which must be free.
    pub max_disk_bytes: u64,
    /// Absolute path of an empty data directory.
    pub dir: PathBuf,
    /// Records file to resume from, or `None` to start afresh.
    pub case_records_path: Option<PathBuf>,
}

/// The state of a run between trials.
struct BenchmarkRun<'a> {
    plan: &'a RunPlan,
    binaries: &'a Binaries,
    started_at: Instant,
    results: &'a mut RunResults,
    record_file: Option<CaseRecordFile>,
    kafka: Option<WarmedUpKafka>,
}

impl RunPlan {
    /// Measures every case that has no record yet. `results` is updated after each trial, so the caller keeps the
    /// finished trials if it drops this future.
    ///
    /// # Errors
    /// Fails on set-up or I/O errors. The failure of a trial is stored in its record instead.
    pub async fn run(&self, results: &mut Option<RunResults>) -> Result<(), BenchError> {
        check_free_space(free_disk_bytes(&self.dir)?, self.max_disk_bytes)?;
        let systems: Vec<SystemUnderTest> =
            self.benchmarks.iter().flat_map(|row| &row.cases).map(|case| case.system).collect();
        let binaries = tokio::task::spawn_blocking(move || Binaries::build_or_fetch(&systems)).await??;
        let mut warnings = vec![INTERRUPTED_RUN_WARNING.to_owned()];
        if CURRENT_BUILD_PROFILE == BuildProfile::Dev {
            warnings
                .push("This is a development build, which is much slower than a release build.".to_owned());
        }
        if binaries.meridian_build_profile().is_none() {
            warnings.push(
                "The server is the binary that `MERIDIAN_BIN` names, which may not be this commit's."
                    .to_owned(),
            );
        }
        let results = results.insert(RunResults {
            machine: MachineInfo::detect(&self.dir),
            competitor_versions: binaries.competitor_versions(),
            timings: self.timings,
            warnings,
            records: Vec::new(),
            run_secs: 0.0,
        });
        let record_file = self.case_records_path.as_deref().map(CaseRecordFile::open).transpose()?;
        let mut run = BenchmarkRun {
            plan: self,
            binaries: &binaries,
            started_at: Instant::now(),
            results,
            record_file,
            kafka: None,
        };
        if !self.is_quick {
            disk_baseline::warm_up_page_cache(&self.dir, PAGE_CACHE_WARM_UP_BYTES.min(self.max_disk_bytes))
                .await?;
        }
        for row in &self.benchmarks {
            run.measure_benchmark(row).await?;
        }
        run.stop_kafka().await;
        run.results.warnings.retain(|warning| warning != INTERRUPTED_RUN_WARNING);
        Ok(())
    }

    fn timings_for(&self, case: &BenchmarkCase) -> BenchTimings {
        match case.is_steady_state() {
            true => BenchTimings { measured_period: self.steady_state_measured_period, ..self.timings },
            false => self.timings,
        }
    }
}

impl BenchmarkRun<'_> {
    async fn measure_benchmark(&mut self, row: &Benchmark) -> Result<(), BenchError> {
        if let Some(reason) = row.cases.iter().find_map(skip_reason) {
            eprintln!("SKIPPED: {}: {reason}", row.name);
            self.results.warnings.push(format!("`{}` was skipped: {reason}.", row.name));
            return Ok(());
        }
        eprintln!("[{} s] {}: {}", self.started_at.elapsed().as_secs(), row.name, row.title);
        let started = Instant::now();
        // Stop Kafka unless this benchmark can use it, because even idle JVMs disturb a measurement.
        let kafka_case = row.cases.iter().find(|case| matches!(case.system, SystemUnderTest::Kafka(..)));
        if !self
            .kafka
            .as_mut()
            .zip(kafka_case)
            .is_some_and(|(kafka, case)| kafka.try_switch_topology(case.topology))
        {
            self.stop_kafka().await;
        }
        let budget = row.time_budget.filter(|_| self.plan.enforces_time_budgets);
        for turn in 1..=self.plan.timings.repetitions {
            let turn_started = Instant::now();
            for case in &row.cases {
                self.record_trial(row, case, turn).await?;
            }
            if !has_time_for_another_repetition(turn, started.elapsed(), turn_started.elapsed(), budget) {
                break;
            }
        }
        Ok(())
    }

    async fn record_trial(
        &mut self,
        row: &Benchmark,
        case: &BenchmarkCase,
        repetition: usize,
    ) -> Result<(), BenchError> {
        let git_commit = self.results.machine.git_commit.clone();
        let measured_secs = self.plan.timings_for(case).measured_period.as_secs_f64();
        let earlier = self
            .record_file
            .as_ref()
            .and_then(|file| file.find(&git_commit, row.name, &case.name, repetition, measured_secs));
        if let Some(record) = earlier {
            self.results.records.push(record.clone());
            return Ok(());
        }
        let is_failure = |record: &&CaseRecord| {
            record.benchmark_name == row.name && record.case_name == case.name && record.result.is_err()
        };
        if self.results.records.iter().filter(is_failure).count() >= MAX_FAILED_TRIALS_PER_CASE {
            return Ok(());
        }
        let (started, cpu_speed_before) = (Instant::now(), measure_cpu_speed());
        let result = Box::pin(self.run_trial(row, case, repetition)).await.map_err(|error| error.to_string());
        let min_cpu_speed_bytes_per_sec = Some(cpu_speed_before.min(measure_cpu_speed()));
        let result = result.map(|outcome| CaseOutcome { min_cpu_speed_bytes_per_sec, ..outcome });
        eprintln!(
            "  {repetition} {} ({} s): {}",
            case.name,
            started.elapsed().as_secs(),
            progress_line(&result)
        );
        let finished_at = jiff::Timestamp::now().strftime("%Y-%m-%d %H:%M:%S UTC").to_string();
        let record = CaseRecord {
            git_commit,
            finished_at,
            benchmark_name: row.name.to_owned(),
            case_name: case.name.clone(),
            repetition,
            measured_secs,
            result,
        };
        self.results.records.push(record.clone());
        self.results.run_secs = self.started_at.elapsed().as_secs_f64();
        self.record_file.as_mut().map_or(Ok(()), |file| file.add(record))
    }

    async fn run_trial(
        &mut self,
        row: &Benchmark,
        case: &BenchmarkCase,
        turn: usize,
    ) -> Result<CaseOutcome, BenchError> {
        let RunPlan { max_disk_bytes, is_quick, .. } = *self.plan;
        let timings = self.plan.timings_for(case);
        let is_kafka = matches!(case.system, SystemUnderTest::Kafka(..));
        let dir = self.plan.dir.join(if is_kafka { "kafka" } else { "case" });
        let bench = BenchRunner { binaries: self.binaries, timings, cluster_dir: &dir };
        let trial = Trial { bench, max_disk_bytes, is_quick, verifies_stored_bytes: turn == 1 && !is_quick };
        let periods = if case.is_steady_state() { MAX_MEASURED_PERIODS_PER_STEADY_TRIAL } else { 1 };
        let time_limit =
            timings.measured_period * periods + TRIAL_TIMEOUT * if row.time_budget.is_some() { 1 } else { 5 };
        if !is_kafka {
            let result = run_with_timeout(time_limit, Box::pin(trial.run(case))).await;
            let _ = std::fs::remove_dir_all(&dir);
            return result;
        }
        let prepare = Box::pin(async {
            let mut kafka = match self.kafka.take() {
                Some(kafka) => kafka,
                None => {
                    // Remove what a failed trial left behind.
                    let _ = std::fs::remove_dir_all(&dir);
                    WarmedUpKafka::start(&trial.bench, case.topology).await?
                }
            };
            let note = kafka.warm_up(&trial, case).await?;
            Ok::<_, BenchError>((kafka, note))
        });
        let warm_up_limit = if case.is_steady_state() { time_limit } else { Duration::ZERO };
        // After a failure, `kafka` is dropped, so the next trial starts new servers.
        let (mut kafka, note) = run_with_timeout(KAFKA_START_TIMEOUT + warm_up_limit, prepare).await?;
        let outcome = run_with_timeout(time_limit, kafka.measure(&trial, case)).await?;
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

async fn run_with_timeout<T>(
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

fn has_time_for_another_repetition(
    turns: usize,
    elapsed: Duration,
    last_turn: Duration,
    budget: Option<Duration>,
) -> bool {
    turns < MIN_REPETITIONS || budget.is_none_or(|budget| elapsed + last_turn <= budget)
}

/// Formats a trial's result as one line of progress output.
fn progress_line(result: &Result<CaseOutcome, String>) -> String {
    let outcome = match result {
        Ok(outcome) => outcome,
        Err(error) => return format!("FAILED: {error}"),
    };
    let mut parts = Vec::new();
    let rates = [
        ("events/s", Some(outcome.acked_events_per_sec)),
        ("mirrored/s", outcome.mirrored_events_per_sec),
        ("consumed/s", outcome.consumed_events_per_sec),
    ];
    for (unit, rate) in rates {
        parts.extend(
            rate.filter(|rate| *rate > 0.0)
                .map(|rate| format!("{} {unit}", format_count(rate.round() as u64))),
        );
    }
    parts.push(format!("{} MiB/s", format_mib(outcome.value_bytes_per_sec)));
    for (name, latencies) in [("ack", &outcome.ack_latency), ("lag", &outcome.delivery_latency)] {
        parts.extend(
            latencies
                .as_ref()
                .map(|latencies| format!("{name} p50 / p99 / max ms {}", format_quantiles(latencies))),
        );
    }
    parts.extend(outcome.elapsed_secs.map(|seconds| format!("{seconds:.2} s")));
    if !outcome.resource_usage.cpu_secs_by_node.is_empty() {
        let usage = &outcome.resource_usage;
        let [server, own] = [usage.server_cpu_secs(), usage.bench_process_cpu_secs]
            .map(|secs| secs * 1e6 / outcome.total_events.max(1) as f64);
        parts.push(format!(
            "CPU µs/event: server {server:.2}, client {own:.2}, idle {:.0} %",
            usage.idle_cpu_fraction * 100.0
        ));
    }
    parts.extend(
        outcome
            .cpu_secs_per_consumed_event
            .map(|secs| format!("server CPU µs/consumed event {:.2}", secs * 1e6)),
    );
    parts.extend(outcome.disk_write_rate.map(|disk| {
        format!("disk {} MiB/s in {:.0} writes/s", format_mib(disk.bytes_per_sec), disk.operations_per_sec)
    }));
    parts.extend(
        outcome.min_cpu_speed_bytes_per_sec.map(|speed| format!("CPU hashes {:.1} GB/s", speed / 1e9)),
    );
    parts.extend(outcome.io_mode.as_ref().map(|io_mode| format!("large rounds {io_mode}")));
    parts.extend(outcome.invalid_reason.as_ref().map(|reason| format!("INVALID: {reason}")));
    parts.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn third_turn_runs_only_within_budget() {
        let secs = Duration::from_secs;
        assert!(has_time_for_another_repetition(1, secs(99), secs(99), Some(secs(30))));
        assert!(has_time_for_another_repetition(2, secs(20), secs(10), Some(secs(30))));
        assert!(!has_time_for_another_repetition(2, secs(21), secs(10), Some(secs(30))));
        assert!(has_time_for_another_repetition(2, secs(99), secs(99), None));
    }

    #[test]
    fn refuses_to_start_without_enough_disk_space() {
        assert!(check_free_space(15, 15).is_ok());
        let message = check_free_space(9_500_000_000, 15_000_000_000).unwrap_err().to_string();
        assert!(message.contains("9.5 GB free, but the run needs 15.0 GB"), "{message}");
    }

    #[test]
    fn invalid_trial_prints_figures_and_reason() {
        let outcome = CaseOutcome {
            acked_events_per_sec: 5000.0,
            invalid_reason: Some("sender late".to_owned()),
            ..CaseOutcome::default()
        };
        assert_eq!(progress_line(&Ok(outcome)), "5,000 events/s, 0.0 MiB/s, INVALID: sender late");
    }
}
