//! Benchmarks Meridian against NATS JetStream and Kafka on the same machine with the same workloads.
//!
//! Writes JSON records, a Markdown report and charts. A run in which an event was lost, duplicated or differs between
//! regions produces no result.

mod ack_tracker;
mod billing;
mod cluster;
mod disk_baseline;
mod error;
mod figures;
mod groups;
mod jetstream;
mod kafka;
mod latency;
mod limits;
mod links;
mod listener;
mod load;
mod machine;
mod measure;
mod meridian;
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
mod server;
mod site;
mod soak;
mod text;
mod tools;
mod usage;
mod wan;
mod warm;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use tokio::signal::unix::{SignalKind, signal};

use crate::error::{BenchError, wrap_io_error};
use crate::plan::{BenchTimings, Benchmark};

/// Timeout for benchmark steps that normally take a few seconds, such as starting a server.
const DEFAULT_STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// Time to wait for blocking threads at exit.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Measures Meridian beside NATS JetStream and Kafka with MirrorMaker 2.
///
/// Starts and stops all servers itself, on loopback or in network namespaces. Without options, it takes a few
/// minutes and writes benches/RESULTS.md. With --full, it takes hours and resumes after an interruption.
#[derive(Debug, Parser)]
struct Args {
    /// Runs every benchmark (row of the report), with longer measurements.
    #[arg(long)]
    full: bool,
    /// Runs each case once, briefly, as a smoke test, without updating RESULTS.md.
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
    turns: Option<usize>,
    /// The file that stores the benchmark results. Cases that the file already has for this commit are skipped.
    /// Defaults to a new file, or to `$MERIDIAN_BUILD/bench.jsonl` with --full.
    #[arg(long, value_name = "FILE")]
    records: Option<PathBuf>,
    /// The path of the report. Records and charts are written next to it.
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// An empty or new data directory on the disk to measure. Defaults to a new directory in ./data.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Runs the retention suite instead of the standard benchmarks, to compare the cost of retention with the raw
    /// disk's performance. Its cases are turnover, settling, mirror, idle and start.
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
    /// Runs the Kafka listener suite instead of the rows: connections, librdkafka, latency, tools. Compares one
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
    /// Runs the soak test for MINUTES instead of the standard benchmarks. Its chart is written next to --out, or to
    /// soak.svg.
    #[arg(long, value_name = "MINUTES", num_args = 0..=1, default_missing_value = "30", conflicts_with_all = ["links", "billing", "kafka", "queues", "groups", "retention", "full", "quick", "only", "case", "turns", "records"])]
    soak: Option<f64>,
    /// Lists the benchmarks and their cases.
    #[arg(long)]
    list: bool,
}

impl Args {
    fn selected_rows(&self) -> Result<Vec<Benchmark>, BenchError> {
        let mut benchmarks = rows::all_benchmarks();
        let row_names: Vec<_> = benchmarks.iter().map(|row| row.name).collect();
        if let Some(unknown_row) = self.only.iter().find(|name| !row_names.contains(&name.as_str())) {
            let message = format!("there is no row {unknown_row}; there are {}", row_names.join(", "));
            return Err(BenchError::other(message));
        }
        let is_selected = |row: &Benchmark| match self.only.is_empty() {
            true => row.in_short_run || self.full,
            false => self.only.iter().any(|name| name == row.name),
        };
        benchmarks.retain(is_selected);
        for row in &mut benchmarks {
            row.retain(|case| self.case.is_empty() || self.case.contains(&case.name));
        }
        benchmarks.retain(|row| !row.cases.is_empty());
        if benchmarks.is_empty() {
            return Err(BenchError::other("no case has such a name; --list shows them"));
        }
        Ok(benchmarks)
    }

    fn timings(&self) -> BenchTimings {
        let timings = match (self.full, self.quick) {
            (true, _) => BenchTimings::FULL,
            (false, true) => BenchTimings::QUICK,
            (false, false) => BenchTimings::SHORT,
        };
        BenchTimings { repetitions: self.turns.unwrap_or(timings.repetitions), ..timings }
    }

    /// Returns the path of the report, or `None` to print it to stdout.
    fn output_path(&self) -> Option<PathBuf> {
        let is_full_run = !self.quick && self.only.is_empty() && self.case.is_empty();
        self.out.clone().or_else(|| is_full_run.then(|| tools::crate_dir().join("RESULTS.md")))
    }

    /// Returns the path of the records file, or `None` to use the data directory.
    fn records_path(&self) -> Option<PathBuf> {
        let default_records_path =
            || std::env::var_os("MERIDIAN_BUILD").map(|build| PathBuf::from(build).join("bench.jsonl"));
        self.records.clone().or_else(|| if self.full { default_records_path() } else { None })
    }
}

fn main() -> std::io::Result<ExitCode> {
    let runtime = tokio::runtime::Runtime::new()?;
    let exit_code = runtime.block_on(async_main());
    // Limit the wait, because a publisher on a blocking thread would wait forever for servers that have stopped.
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    Ok(exit_code)
}

async fn async_main() -> ExitCode {
    let args = Args::parse();
    if args.list {
        for row in rows::all_benchmarks() {
            let cases: Vec<_> = row.cases.iter().map(|case| case.name.as_str()).collect();
            println!("{:17} {}\n{:17}   {}", row.name, row.title, "", cases.join(", "));
        }
        return ExitCode::SUCCESS;
    }
    let dir = args.data.clone();
    let dir = dir.unwrap_or_else(|| PathBuf::from(format!("data/bench-{}", std::process::id())));
    let outcome = tokio::select! {
        outcome = run(&args, dir.clone()) => outcome,
        // Dropping the `run` future kills its servers.
        error = shutdown_signal() => Err(error),
    };
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error}");
            eprintln!("server data and logs may remain in {}", dir.display());
            ExitCode::FAILURE
        }
    }
}

async fn run(args: &Args, dir: PathBuf) -> Result<bool, BenchError> {
    if let Some(scale) =
        args.retention.or(args.groups).or(args.queues).or(args.kafka).or(args.billing).or(args.links).or(args.soak)
    {
        let report = match (args.groups, args.queues, args.kafka) {
            (Some(_), ..) => groups::measure(scale, &args.only, dir).await?,
            (_, Some(_), _) => queues::measure(scale, &args.only, dir).await?,
            (.., Some(_)) => Box::pin(listener::measure(scale, &args.only, dir)).await?,
            _ if args.billing.is_some() => Box::pin(billing::measure(scale, &args.only, dir)).await?,
            _ if args.links.is_some() => Box::pin(links::measure(scale, &args.only, dir)).await?,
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
        return Ok(true);
    }
    let plan = run::RunPlan {
        benchmarks: args.selected_rows()?,
        timings: args.timings(),
        dir,
        records_path: args.records_path(),
    };
    let run = plan.run().await?;
    let report = run.render_report();
    match args.output_path() {
        Some(path) => {
            std::fs::write(&path, report).map_err(wrap_io_error(format!("write {}", path.display())))?;
            run.write_artifacts(&path)?;
            eprintln!("written to {}", path.display());
        }
        None => print!("{report}"),
    }
    for failure in run.failures() {
        eprintln!("failed: {failure}");
    }
    Ok(run.failures().is_empty())
}

/// Waits for Ctrl-C or SIGTERM.
async fn shutdown_signal() -> BenchError {
    let mut sigterm = match signal(SignalKind::terminate()) {
        Ok(sigterm) => sigterm,
        Err(error) => return wrap_io_error("listen for SIGTERM")(error),
    };
    tokio::select! {
        _ = sigterm.recv() => {}
        _ = tokio::signal::ctrl_c() => {}
    }
    BenchError::other("interrupted by a signal")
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
    }

    #[test]
    fn filters_rows_cases_and_targets_by_name() {
        assert!(parse_args(&["--only", "nosuch"]).selected_rows().is_err());
        assert!(parse_args(&["--only", "lag-5000", "--case", "nosuch"]).selected_rows().is_err());
        let filtered_args =
            parse_args(&["--only", "lag-5000", "--case", "meridian", "--case", "jetstream-lazy"]);
        let rows = filtered_args.selected_rows().unwrap();
        assert_eq!((rows.len(), rows[0].cases.len()), (1, 2));
        assert!(rows[0].targets.iter().all(|figure| figure.baseline_case == Some("jetstream-lazy")));
        assert!(
            parse_args(&["--full"]).selected_rows().unwrap().len()
                > parse_args(&[]).selected_rows().unwrap().len()
        );
    }
}
