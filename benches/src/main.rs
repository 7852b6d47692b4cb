//! Benchmarks Meridian against NATS JetStream and Kafka on the same machine with the same workloads.
//!
//! Writes a Markdown report, charts and JSON records. A trial in which an event was lost, duplicated or differs between
//! regions produces no result.

mod ack_tracker;
mod billing;
mod cluster;
mod disk_baseline;
mod error;
mod figures;
mod flights;
mod groups;
mod history;
mod jetstream;
mod kafka;
mod latency;
mod links;
mod listener;
mod load;
mod machine;
mod measure;
mod meridian;
mod messaging;
mod ordered;
mod pace;
mod plan;
mod queues;
mod read;
mod record;
mod recovery;
mod results;
mod retention;
mod round;
mod rows;
mod run;
mod scale;
mod schemas;
mod server;
mod site;
mod soak;
mod steady;
mod survival;
mod text;
mod tools;
mod trial;
mod usage;
mod wan;
mod warm;
mod warm_kafka;

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Parser;
use nix::sys::wait::{WaitPidFlag, waitpid};
use tokio::signal::unix::{SignalKind, signal};

use crate::error::{BenchError, wrap_io_error};
use crate::plan::{BenchTimings, Benchmark, STEADY_STATE_MEASURED_PERIOD};
use crate::record::RunResults;

/// Timeout for benchmark steps that normally take a few seconds, such as starting a server.
const DEFAULT_STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// Time to wait for killed servers at exit.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
const DEFAULT_DISK_GB: f64 = 15.0;
/// A node frees the space of deleted events after 10 s or more, so a long load needs room for that much of its writes.
const DEFAULT_STEADY_STATE_DISK_GB: f64 = 50.0;

/// Compares Meridian with NATS JetStream and Apache Kafka.
///
/// Starts and stops all servers itself, on loopback or in network namespaces. Without options, it takes under 15
/// minutes on two cores and writes benches/RESULTS.md.
#[derive(Debug, Parser)]
struct Args {
    /// Also runs the benchmarks that `make bench` leaves out, except those of --steady.
    #[arg(long)]
    full: bool,
    /// Also runs the steady-state benchmarks, which take hours. Their trials last 60 s, with retention on.
    #[arg(long, conflicts_with_all = ["messaging", "scale", "soak", "history", "survival", "ordered", "schemas", "links", "billing", "kafka", "queues", "groups", "retention"])]
    steady: bool,
    /// Runs each case once, briefly, without warming up Kafka and without updating RESULTS.md.
    #[arg(long, conflicts_with = "full")]
    quick: bool,
    /// Runs only this benchmark (a row of the report). Can be repeated.
    #[arg(long, value_name = "ROW")]
    only: Vec<String>,
    /// Runs only the cases with this name. Can be repeated.
    #[arg(long, value_name = "CASE")]
    case: Vec<String>,
    /// Overrides the number of turns (repetitions of each case).
    #[arg(long, value_name = "N")]
    turns: Option<NonZeroUsize>,
    /// Overrides the time for which each load is measured.
    #[arg(long, value_name = "SECONDS", value_parser = parse_positive)]
    seconds: Option<f64>,
    /// The disk space that the run may use, which must be free. A load ends early rather than exceed it, and a
    /// steady-state trial fails. Defaults to 15, or to 50 with a steady-state benchmark.
    #[arg(long, value_name = "GB", value_parser = parse_positive)]
    disk_gb: Option<f64>,
    /// Measures nothing, and replaces the figures of the benchmarks page and the README with those of earlier runs
    /// of one commit. FILE defaults to benches/RESULTS.json.
    #[arg(long, value_name = "FILE", num_args = 0.., exclusive = true)]
    publish: Option<Vec<PathBuf>>,
    /// A file to which each trial is appended. Successful trials that it has for this commit are not repeated.
    /// Defaults to `$MERIDIAN_BUILD/bench.jsonl` with --full or --steady.
    #[arg(long, value_name = "FILE")]
    records: Option<PathBuf>,
    /// The path of the report. Records and charts are written next to it.
    #[arg(long, value_name = "FILE", value_parser = parse_report_path)]
    out: Option<PathBuf>,
    /// An empty or new data directory on the disk to measure. Defaults to a new directory in ./data.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Runs the retention suite instead of the standard benchmarks, to compare the cost of retention with the raw
    /// disk's performance. Its cases are turnover, settling, mirror, idle, scrub, backup and background.
    /// A PART below 1 scales the workload down by that factor.
    #[arg(long, value_name = "PART", num_args = 0..=1, default_missing_value = "1", conflicts_with_all = ["full", "quick", "case", "turns", "records"])]
    retention: Option<f64>,
    /// Runs the consumer group suite instead of the standard benchmarks. The suite measures overhead and failover
    /// times, and consists of: commits, rebalance, takeover, idle, busy.
    /// A PART below 1 runs that fraction of the workload.
    #[arg(long, value_name = "PART", num_args = 0..=1, default_missing_value = "1", conflicts_with_all = ["retention", "full", "quick", "case", "turns", "records"])]
    groups: Option<f64>,
    /// Runs the work queue suite (meridian, jetstream, kafka) instead of the main benchmarks. Compares the rates at
    /// which workers receive and acknowledge events.
    /// A PART below 1 runs only that fraction of the workload.
    #[arg(long, value_name = "PART", num_args = 0..=1, default_missing_value = "1", conflicts_with_all = ["groups", "retention", "full", "quick", "case", "turns", "records"])]
    queues: Option<f64>,
    /// Runs the Kafka listener suite instead of the rows: connections, latency, tools, fan-out. Compares one
    /// node with one Kafka broker, using Kafka clients.
    /// PART below 1 scales the workload down by that factor.
    #[arg(long, value_name = "PART", num_args = 0..=1, default_missing_value = "1", conflicts_with_all = ["queues", "groups", "retention", "full", "quick", "case", "turns", "records"])]
    kafka: Option<f64>,
    /// Runs the billing suite instead of the standard benchmarks. The suite measures the overhead of metering and
    /// quotas, and the accuracy of quotas. Its benchmarks are metering, neighbour, region, decision, rating and ledger. A PART
    /// below 1 scales the workload down by that factor.
    #[arg(long, value_name = "PART", num_args = 0..=1, default_missing_value = "1", conflicts_with_all = ["kafka", "queues", "groups", "retention", "full", "quick", "case", "turns", "records"])]
    billing: Option<f64>,
    /// Runs the link suite instead of the standard benchmarks: join, limit, priority and compression. A PART below 1
    /// scales the workload down by that factor.
    #[arg(long, value_name = "PART", num_args = 0..=1, default_missing_value = "1", conflicts_with_all = ["billing", "kafka", "queues", "groups", "retention", "full", "quick", "case", "turns", "records"])]
    links: Option<f64>,
    /// Runs the schema suite instead of the standard benchmarks: validate, mirror and memory. A PART below 1 scales the
    /// workload down by that factor.
    #[arg(long, value_name = "PART", num_args = 0..=1, default_missing_value = "1", conflicts_with_all = ["links", "billing", "kafka", "queues", "groups", "retention", "full", "quick", "case", "turns", "records"])]
    schemas: Option<f64>,
    /// Runs the ordered stream suite instead of the standard benchmarks: throughput, latency, idle and failover. A PART
    /// below 1 scales the workload down by that factor.
    #[arg(long, value_name = "PART", num_args = 0..=1, default_missing_value = "1", conflicts_with_all = ["schemas", "links", "billing", "kafka", "queues", "groups", "retention", "full", "quick", "case", "turns", "records"])]
    ordered: Option<f64>,
    /// Runs the suite for `--survive region` instead of the standard benchmarks: latency, throughput, failover,
    /// failover-10000, kafka-throughput, kafka-latency and kafka-failover. A PART below 1 scales the workload down by
    /// that factor, except for the number of streams.
    #[arg(long, value_name = "PART", num_args = 0..=1, default_missing_value = "1", conflicts_with_all = ["ordered", "schemas", "links", "billing", "kafka", "queues", "groups", "retention", "full", "quick", "case", "turns", "records"])]
    survival: Option<f64>,
    /// Runs the suite for log compaction and tiered storage instead of the standard benchmarks: table, cleaner, cold and
    /// partition. A PART below 1 scales the workload down by that factor.
    #[arg(long, value_name = "PART", num_args = 0..=1, default_missing_value = "1", conflicts_with_all = ["survival", "ordered", "schemas", "links", "billing", "kafka", "queues", "groups", "retention", "full", "quick", "case", "turns", "records"])]
    history: Option<f64>,
    /// Runs the suite for balancing and many streams instead of the standard benchmarks. A PART below 1 scales the
    /// workload down by that factor.
    #[arg(long, value_name = "PART", num_args = 0..=1, default_missing_value = "1", conflicts_with_all = ["soak", "history", "survival", "ordered", "schemas", "links", "billing", "kafka", "queues", "groups", "retention", "full", "quick", "case", "turns", "records"])]
    scale: Option<f64>,
    /// Runs the suite for idempotency keys, filters and delivery times instead of the standard benchmarks: lateness,
    /// filter, idempotency, burst, job-memory and key-memory. A PART below 1 scales the workload down by that factor.
    #[arg(long, value_name = "PART", num_args = 0..=1, default_missing_value = "1", conflicts_with_all = ["scale", "soak", "history", "survival", "ordered", "schemas", "links", "billing", "kafka", "queues", "groups", "retention", "full", "quick", "case", "turns", "records"])]
    messaging: Option<f64>,
    /// Runs the soak test for MINUTES instead of the standard benchmarks. Its chart is written next to --out, or to
    /// soak.svg.
    #[arg(long, value_name = "MINUTES", num_args = 0..=1, default_missing_value = "60", conflicts_with_all = ["history", "survival", "ordered", "schemas", "links", "billing", "kafka", "queues", "groups", "retention", "full", "quick", "only", "case", "turns", "records"])]
    soak: Option<f64>,
    /// Lists the benchmarks and their cases.
    #[arg(long)]
    list: bool,
}

fn parse_positive(text: &str) -> Result<f64, String> {
    let number = text.parse().ok().filter(|number: &f64| *number > 0.0 && *number <= 1e6);
    number.ok_or_else(|| "expected a positive number of at most 1000000".to_owned())
}

/// Checks the report's path at the start, so that a run's results are not lost at its end.
fn parse_report_path(text: &str) -> Result<PathBuf, String> {
    let path = PathBuf::from(text);
    let has_dir = path.parent().is_some_and(|dir| dir.as_os_str().is_empty() || dir.is_dir());
    if path.is_dir() || !has_dir {
        return Err("expected a file in an existing directory".to_owned());
    }
    if path.extension().is_some_and(|extension| extension == "json" || extension == "svg") {
        return Err("the report is Markdown, and the raw results and charts are written next to it: use .md"
            .to_owned());
    }
    Ok(path)
}

impl Args {
    fn selected_benchmarks(&self) -> Result<Vec<Benchmark>, BenchError> {
        let mut benchmarks = rows::all_benchmarks();
        let row_names: Vec<_> = benchmarks.iter().map(|row| row.name).collect();
        if let Some(unknown_row) = self.only.iter().find(|name| !row_names.contains(&name.as_str())) {
            let message =
                format!("unknown benchmark {unknown_row}: expected one of {}", row_names.join(", "));
            return Err(BenchError::other(message));
        }
        let is_selected = |row: &Benchmark| match self.only.is_empty() {
            true if row.is_steady_state() => self.steady,
            true => row.time_budget.is_some() || self.full,
            false => self.only.iter().any(|name| name == row.name),
        };
        benchmarks.retain(is_selected);
        for row in &mut benchmarks {
            row.retain_cases(|case| self.case.is_empty() || self.case.contains(&case.name));
        }
        benchmarks.retain(|row| !row.cases.is_empty());
        if benchmarks.is_empty() {
            return Err(BenchError::other("no case matches --case: use a name that --list shows"));
        }
        Ok(benchmarks)
    }

    fn timings(&self) -> BenchTimings {
        let timings = if self.quick { BenchTimings::QUICK } else { BenchTimings::STANDARD };
        BenchTimings {
            repetitions: self.turns.map_or(timings.repetitions, NonZeroUsize::get),
            measured_period: self.seconds.map_or(timings.measured_period, Duration::from_secs_f64),
            ..timings
        }
    }

    fn steady_state_measured_period(&self) -> Duration {
        match self.quick || self.seconds.is_some() {
            true => self.timings().measured_period,
            false => STEADY_STATE_MEASURED_PERIOD,
        }
    }

    fn max_disk_bytes(&self, benchmarks: &[Benchmark]) -> u64 {
        let has_steady_state = benchmarks.iter().any(Benchmark::is_steady_state);
        let default_gb = if has_steady_state { DEFAULT_STEADY_STATE_DISK_GB } else { DEFAULT_DISK_GB };
        (self.disk_gb.unwrap_or(default_gb) * 1e9) as u64
    }

    /// Returns the path of the report, or `None` to print it to stdout.
    fn output_path(&self) -> Option<PathBuf> {
        let is_full_run = !self.quick && self.only.is_empty() && self.case.is_empty();
        self.out.clone().or_else(|| is_full_run.then(|| tools::crate_dir().join("RESULTS.md")))
    }

    /// Returns the path of the records file, if there is one.
    fn case_records_path(&self) -> Option<PathBuf> {
        let default_records_path =
            || std::env::var_os("MERIDIAN_BUILD").map(|build| PathBuf::from(build).join("bench.jsonl"));
        self.records.clone().or_else(|| if self.full || self.steady { default_records_path() } else { None })
    }
}

/// The same fast allocator as the server's, so that the load generator takes little CPU time from the servers.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::io::Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    let exit_code = runtime.block_on(Box::pin(async_main(Args::parse()))).unwrap_or_else(|error| {
        eprintln!("error: {error}");
        1
    });
    // Exit with the runtime still running. Shutting it down would panic the threads that wait on its timers.
    std::process::exit(exit_code)
}

/// Returns the exit code.
async fn async_main(args: Args) -> Result<i32, BenchError> {
    if args.list {
        for row in rows::all_benchmarks() {
            let cases: Vec<_> = row.cases.iter().map(|case| case.name.as_str()).collect();
            println!("{:18} {}\n{:18}   {}", row.name, row.title, "", cases.join(", "));
        }
        return Ok(0);
    }
    if let Some(paths) = &args.publish {
        let default_path = tools::crate_dir().join("RESULTS.json");
        let (first, others) = paths.split_first().unwrap_or((&default_path, &[]));
        return results::publish_results_to_docs(first, others, &tools::crate_dir().join("..")).map(|()| 0);
    }
    let mut sigterm = signal(SignalKind::terminate()).map_err(wrap_io_error("listen for SIGTERM"))?;
    let mut sigint = signal(SignalKind::interrupt()).map_err(wrap_io_error("listen for SIGINT"))?;
    let default_dir = || PathBuf::from(format!("data/bench-{}", std::process::id()));
    let dir = create_empty_dir(&args.data.clone().unwrap_or_else(default_dir))?;
    let mut run_results = None;
    // Dropping the `run` future kills its servers.
    let outcome = tokio::select! {
        biased;
        _ = sigterm.recv() => Ok(128 + SignalKind::terminate().as_raw_value()),
        _ = sigint.recv() => Ok(128 + SignalKind::interrupt().as_raw_value()),
        outcome = Box::pin(run(&args, dir.clone(), &mut run_results)) => outcome.map(|()| 0),
    };
    wait_for_child_processes();
    if outcome.is_ok() {
        let _ = std::fs::remove_dir_all(&dir);
    } else if std::fs::remove_dir(&dir).is_err() {
        eprintln!("server data and logs remain in {}", dir.display());
    }
    let Some(run_results) = run_results else { return outcome };
    match args.output_path() {
        // Keep the previous report if this run has nothing to replace it with.
        _ if run_results.records.is_empty() => {}
        Some(path) => {
            results::write_report(&run_results, &path)?;
            eprintln!("written to {}", path.display());
        }
        None => print!("{}", results::Report::new(&run_results).render(None)),
    }
    let failures = run_results.records.iter().filter(|record| record.result.is_err()).count();
    match outcome? {
        0 if failures > 0 => Err(BenchError::other(format!("{failures} trials failed: see FAILED above"))),
        exit_code => Ok(exit_code),
    }
}

/// Creates the data directory, and returns its absolute path. It must be empty, because it is removed at the end.
fn create_empty_dir(dir: &Path) -> Result<PathBuf, BenchError> {
    std::fs::create_dir_all(dir).map_err(wrap_io_error(format!("create the directory {}", dir.display())))?;
    if std::fs::read_dir(dir).map_err(wrap_io_error("read the data directory"))?.next().is_some() {
        return Err(BenchError::other(format!("{} is not empty: name a new directory", dir.display())));
    }
    dir.canonicalize().map_err(wrap_io_error("find the data directory"))
}

/// Waits until the killed servers have exited, so that none of them creates a file while its directory is removed.
fn wait_for_child_processes() {
    let started = Instant::now();
    // `waitpid` fails once no child is left.
    while waitpid(None, Some(WaitPidFlag::WNOHANG)).is_ok() && started.elapsed() < SHUTDOWN_TIMEOUT {
        std::thread::sleep(Duration::from_millis(5));
    }
}

async fn run(args: &Args, dir: PathBuf, run_results: &mut Option<RunResults>) -> Result<(), BenchError> {
    if let Some(scale) = args
        .retention
        .or(args.groups)
        .or(args.queues)
        .or(args.kafka)
        .or(args.billing)
        .or(args.links)
        .or(args.schemas)
        .or(args.ordered)
        .or(args.survival)
        .or(args.history)
        .or(args.scale)
        .or(args.messaging)
        .or(args.soak)
    {
        let report = match (args.groups, args.queues, args.kafka) {
            (Some(_), ..) => groups::measure(scale, &args.only, dir).await?,
            (_, Some(_), _) => queues::measure(scale, &args.only, dir).await?,
            (.., Some(_)) => Box::pin(listener::measure(scale, &args.only, dir)).await?,
            _ if args.billing.is_some() => Box::pin(billing::measure(scale, &args.only, dir)).await?,
            _ if args.links.is_some() => Box::pin(links::measure(scale, &args.only, dir)).await?,
            _ if args.schemas.is_some() => Box::pin(schemas::measure(scale, &args.only, dir)).await?,
            _ if args.ordered.is_some() => Box::pin(ordered::measure(scale, &args.only, dir)).await?,
            _ if args.survival.is_some() => Box::pin(survival::measure(scale, &args.only, dir)).await?,
            _ if args.history.is_some() => Box::pin(history::measure(scale, &args.only, dir)).await?,
            _ if args.scale.is_some() => Box::pin(scale::measure(scale, &args.only, dir)).await?,
            _ if args.messaging.is_some() => Box::pin(messaging::measure(scale, &args.only, dir)).await?,
            _ if args.soak.is_some() => {
                let chart_path = args.out.clone().unwrap_or_else(|| "soak".into()).with_extension("svg");
                Box::pin(soak::measure(scale, dir, &chart_path)).await?
            }
            (None, None, None) => retention::measure(scale, &args.only, dir).await?,
        };
        match &args.out {
            Some(path) => {
                std::fs::write(path, report).map_err(wrap_io_error(format!("write {}", path.display())))?
            }
            None => print!("{report}"),
        }
        return Ok(());
    }
    let benchmarks = args.selected_benchmarks()?;
    let max_disk_bytes = args.max_disk_bytes(&benchmarks);
    let plan = run::RunPlan {
        benchmarks,
        timings: args.timings(),
        steady_state_measured_period: args.steady_state_measured_period(),
        enforces_time_budgets: args.only.is_empty() && args.turns.is_none() && !args.full,
        is_quick: args.quick,
        max_disk_bytes,
        dir,
        case_records_path: args.case_records_path(),
    };
    plan.run(run_results).await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_args(text: &[&str]) -> Args {
        Args::try_parse_from([&["x"], text].concat()).unwrap()
    }

    #[test]
    fn writes_report_only_for_complete_run_or_explicit_out() {
        assert!(parse_args(&[]).output_path().unwrap().ends_with("RESULTS.md"));
        assert_eq!(parse_args(&["--quick"]).output_path(), None);
        assert_eq!(parse_args(&["--only", "lag-5000"]).output_path(), None);
        assert_eq!(parse_args(&["--quick", "--out", "page"]).output_path(), Some("page".into()));
    }

    #[test]
    fn refuses_options_that_would_lose_the_results() {
        for args in [["--turns", "0"], ["--out", "."], ["--out", "no/such/dir.md"], ["--out", "report.json"]]
        {
            assert!(Args::try_parse_from([&["x"], args.as_slice()].concat()).is_err(), "{args:?}");
        }
    }

    #[test]
    fn refuses_data_directory_with_other_files() {
        let dir = tempfile::tempdir().unwrap();
        assert!(create_empty_dir(&dir.path().join("new")).is_ok());
        assert!(create_empty_dir(dir.path()).is_err());
    }

    #[test]
    fn parses_suite_flags_with_optional_scale() {
        assert_eq!(parse_args(&["--retention"]).retention, Some(1.0));
        let scaled_args = parse_args(&["--retention", "0.01", "--only", "settling"]);
        assert_eq!((scaled_args.retention, scaled_args.only), (Some(0.01), vec!["settling".to_owned()]));
        assert!(Args::try_parse_from(["x", "--retention", "--full"]).is_err());
        assert_eq!(parse_args(&["--groups", "0.1", "--only", "commits"]).groups, Some(0.1));
        assert!(Args::try_parse_from(["x", "--retention", "--groups"]).is_err());
        assert_eq!(parse_args(&["--queues", "--only", "kafka"]).queues, Some(1.0));
        assert!(Args::try_parse_from(["x", "--queues", "--groups"]).is_err());
        assert_eq!(parse_args(&["--kafka", "0.1", "--only", "tools"]).kafka, Some(0.1));
        assert!(Args::try_parse_from(["x", "--kafka", "--queues"]).is_err());
        assert_eq!(parse_args(&["--messaging", "--only", "filter"]).messaging, Some(1.0));
        assert_eq!(parse_args(&["--ordered", "--only", "idle"]).ordered, Some(1.0));
        assert!(Args::try_parse_from(["x", "--ordered", "--soak"]).is_err());
        assert_eq!(parse_args(&["--survival", "0.34", "--only", "failover"]).survival, Some(0.34));
        assert!(Args::try_parse_from(["x", "--survival", "--ordered"]).is_err());
    }

    #[test]
    fn steady_state_benchmarks_run_only_on_request() {
        let select = |text: &[&str]| {
            let args = parse_args(text);
            let rows = args.selected_benchmarks().unwrap();
            (rows.iter().any(Benchmark::is_steady_state), args.max_disk_bytes(&rows) / 1_000_000_000)
        };
        assert_eq!(select(&[]), (false, 15));
        assert_eq!(select(&["--full"]), (false, 15));
        assert_eq!(select(&["--steady"]), (true, 50));
        assert_eq!(select(&["--only", "steady-mirror", "--disk-gb", "9"]), (true, 9));
    }

    #[test]
    fn steady_state_trials_last_a_minute_unless_shortened() {
        let secs = |text: &[&str]| parse_args(text).steady_state_measured_period().as_secs();
        assert_eq!([secs(&["--steady"]), secs(&["--seconds", "5"]), secs(&["--quick"])], [60, 5, 2]);
    }

    #[test]
    fn filters_rows_cases_and_targets_by_name() {
        assert!(parse_args(&["--only", "nosuch"]).selected_benchmarks().is_err());
        assert!(parse_args(&["--only", "lag-5000", "--case", "nosuch"]).selected_benchmarks().is_err());
        let filtered_args =
            parse_args(&["--only", "lag-5000", "--case", "meridian", "--case", "jetstream-lazy"]);
        let rows = filtered_args.selected_benchmarks().unwrap();
        assert_eq!((rows.len(), rows[0].cases.len()), (1, 2));
        assert!(rows[0].targets.iter().all(|figure| figure.baseline_case == Some("jetstream-lazy")));
        assert!(
            parse_args(&["--full"]).selected_benchmarks().unwrap().len()
                > parse_args(&[]).selected_benchmarks().unwrap().len()
        );
    }
}
