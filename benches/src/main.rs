//! Benchmarks Meridian against NATS JetStream and Kafka on the same machine with the same workloads.
//!
//! Writes JSON records, a Markdown report and charts. A run in which an event was lost, duplicated or differs between
//! regions produces no result.

mod billing;
mod cluster;
mod error;
mod figures;
mod files;
mod groups;
mod jetstream;
mod kafka;
mod latency;
mod limits;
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
mod tally;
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

use crate::error::{BenchError, io};
use crate::plan::{Row, Spans};

/// Timeout for operations that normally take a few seconds.
const PATIENCE: Duration = Duration::from_secs(60);
/// Time to wait for blocking threads at exit.
const LAST_WAIT: Duration = Duration::from_secs(2);

/// Measures Meridian beside NATS JetStream and Kafka with MirrorMaker 2.
///
/// Starts all servers itself, over loopback or in network namespaces, and ends them. Without options it takes some minutes
/// and writes benches/RESULTS.md; with --full hours, row by row, and goes on where it was interrupted.
#[derive(Debug, Parser)]
struct Args {
    /// Every row, and longer.
    #[arg(long)]
    full: bool,
    /// One short turn for a look, and not for keeping.
    #[arg(long, conflicts_with = "full")]
    quick: bool,
    /// Only this row; again for more.
    #[arg(long, value_name = "ROW")]
    only: Vec<String>,
    /// Only this case of rows, by its name; again for more.
    #[arg(long, value_name = "CASE")]
    case: Vec<String>,
    /// Turns, if not as many as usual.
    #[arg(long, value_name = "N")]
    turns: Option<usize>,
    /// Where records are kept; what is in there of this commit is not measured again. A new file if not given, but with --full.
    #[arg(long, value_name = "FILE")]
    records: Option<PathBuf>,
    /// Where the page goes; the records and the pictures go beside it.
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// An empty or new folder to measure in, on the disk that is meant; a new one in ./data if not given.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// What it costs to keep events for a time, beside what the disk can do, instead of the rows: turnover, settling, mirror, idle,
    /// start. With a number below 1 in such a part of the sizes.
    #[arg(long, value_name = "PART", num_args = 0..=1, default_missing_value = "1", conflicts_with_all = ["full", "quick", "case", "turns", "records"])]
    retention: Option<f64>,
    /// What consumer groups cost, and how long one does without whom it has lost, instead of the rows: commits, rebalance, takeover, idle, busy. With
    /// a number below 1 in such a part of the sizes.
    #[arg(long, value_name = "PART", num_args = 0..=1, default_missing_value = "1", conflicts_with_all = ["retention", "full", "quick", "case", "turns", "records"])]
    groups: Option<f64>,
    /// What workers take from a work queue and acknowledge, beside what JetStream and Kafka have for it, instead of the rows: meridian, jetstream,
    /// kafka. With a number below 1 in such a part of the sizes.
    #[arg(long, value_name = "PART", num_args = 0..=1, default_missing_value = "1", conflicts_with_all = ["groups", "retention", "full", "quick", "case", "turns", "records"])]
    queues: Option<f64>,
    /// Kafka's clients at one node's Kafka listener, beside one broker of Kafka, instead of the rows: connections, librdkafka, latency, tools. With a
    /// number below 1 in such a part of the sizes.
    #[arg(long, value_name = "PART", num_args = 0..=1, default_missing_value = "1", conflicts_with_all = ["queues", "groups", "retention", "full", "quick", "case", "turns", "records"])]
    kafka: Option<f64>,
    /// What metering and quotas cost, and how well quotas hold, instead of the rows: metering, neighbour, region, decision, rating. With a number
    /// below 1 in such a part of the sizes.
    #[arg(long, value_name = "PART", num_args = 0..=1, default_missing_value = "1", conflicts_with_all = ["kafka", "queues", "groups", "retention", "full", "quick", "case", "turns", "records"])]
    billing: Option<f64>,
    /// Lists the rows.
    #[arg(long)]
    list: bool,
}

impl Args {
    fn rows(&self) -> Result<Vec<Row>, BenchError> {
        let mut rows = rows::all();
        let names: Vec<_> = rows.iter().map(|row| row.name).collect();
        if let Some(unknown) = self.only.iter().find(|name| !names.contains(&name.as_str())) {
            let what = format!("there is no row {unknown}; there are {}", names.join(", "));
            return Err(BenchError::wrong(what));
        }
        let is_wanted = |row: &Row| match self.only.is_empty() {
            true => row.quick || self.full,
            false => self.only.iter().any(|name| name == row.name),
        };
        rows.retain(is_wanted);
        for row in &mut rows {
            row.retain(|case| self.case.is_empty() || self.case.contains(&case.name));
        }
        rows.retain(|row| !row.cases.is_empty());
        if rows.is_empty() {
            return Err(BenchError::wrong("no case has such a name; --list shows them"));
        }
        Ok(rows)
    }

    fn spans(&self) -> Spans {
        let spans = match (self.full, self.quick) {
            (true, _) => Spans::FULL,
            (false, true) => Spans::QUICK,
            (false, false) => Spans::SHORT,
        };
        Spans { turns: self.turns.unwrap_or(spans.turns), ..spans }
    }

    /// Returns the path of the report, or `None` to print it to stdout.
    fn out(&self) -> Option<PathBuf> {
        let is_whole = !self.quick && self.only.is_empty() && self.case.is_empty();
        self.out.clone().or_else(|| is_whole.then(|| tools::folder().join("RESULTS.md")))
    }

    /// Returns the path of the records file, or `None` to use the data directory.
    fn records(&self) -> Option<PathBuf> {
        let kept =
            || std::env::var_os("MERIDIAN_BUILD").map(|build| PathBuf::from(build).join("bench.jsonl"));
        self.records.clone().or_else(|| if self.full { kept() } else { None })
    }
}

fn main() -> std::io::Result<ExitCode> {
    let runtime = tokio::runtime::Runtime::new()?;
    let code = runtime.block_on(until_done());
    // A sender on a blocking thread would wait forever for servers that have stopped.
    runtime.shutdown_timeout(LAST_WAIT);
    Ok(code)
}

async fn until_done() -> ExitCode {
    let args = Args::parse();
    if args.list {
        for row in rows::all() {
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
        error = told_to_end() => Err(error),
    };
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error}");
            eprintln!("what the servers stored and said may be in {}", dir.display());
            ExitCode::FAILURE
        }
    }
}

async fn run(args: &Args, dir: PathBuf) -> Result<bool, BenchError> {
    if let Some(part) = args.retention.or(args.groups).or(args.queues).or(args.kafka).or(args.billing) {
        let page = match (args.groups, args.queues, args.kafka) {
            (Some(_), ..) => groups::measure(part, &args.only, dir).await?,
            (_, Some(_), _) => queues::measure(part, &args.only, dir).await?,
            (.., Some(_)) => Box::pin(listener::measure(part, &args.only, dir)).await?,
            _ if args.billing.is_some() => Box::pin(billing::measure(part, &args.only, dir)).await?,
            (None, None, None) => retention::measure(part, &args.only, dir).await?,
        };
        match &args.out {
            Some(path) => std::fs::write(path, page).map_err(io(format!("write {}", path.display())))?,
            None => print!("{page}"),
        }
        return Ok(true);
    }
    let plan = run::Plan { rows: args.rows()?, spans: args.spans(), dir, records: args.records() };
    let run = plan.run().await?;
    let page = run.page();
    match args.out() {
        Some(path) => {
            std::fs::write(&path, page).map_err(io(format!("write {}", path.display())))?;
            run.write_beside(&path)?;
            eprintln!("written to {}", path.display());
        }
        None => print!("{page}"),
    }
    for failure in run.failures() {
        eprintln!("failed: {failure}");
    }
    Ok(run.failures().is_empty())
}

/// Waits for Ctrl-C or SIGTERM.
async fn told_to_end() -> BenchError {
    let mut terminate = match signal(SignalKind::terminate()) {
        Ok(terminate) => terminate,
        Err(error) => return io("listen for SIGTERM")(error),
    };
    tokio::select! {
        _ = terminate.recv() => {}
        _ = tokio::signal::ctrl_c() => {}
    }
    BenchError::wrong("told to end")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(text: &[&str]) -> Args {
        Args::try_parse_from([&["x"], text].concat()).unwrap()
    }

    #[test]
    fn a_page_is_kept_only_if_it_is_whole_or_asked_for() {
        assert!(args(&[]).out().unwrap().ends_with("RESULTS.md"));
        assert_eq!(args(&["--quick"]).out(), None);
        assert_eq!(args(&["--only", "lag-5000"]).out(), None);
        assert_eq!(args(&["--quick", "--out", "page"]).out(), Some("page".into()));
    }

    #[test]
    fn retention_groups_queues_and_kafka_are_measured_whole_or_in_part() {
        assert_eq!(args(&["--retention"]).retention, Some(1.0));
        let part = args(&["--retention", "0.01", "--only", "settling"]);
        assert_eq!((part.retention, part.only), (Some(0.01), vec!["settling".to_owned()]));
        assert!(Args::try_parse_from(["x", "--retention", "--full"]).is_err());
        assert_eq!(args(&["--groups", "0.1", "--only", "commits"]).groups, Some(0.1));
        assert!(Args::try_parse_from(["x", "--retention", "--groups"]).is_err());
        assert_eq!(args(&["--queues", "--only", "kafka"]).queues, Some(1.0));
        assert!(Args::try_parse_from(["x", "--queues", "--groups"]).is_err());
        assert_eq!(args(&["--kafka", "0.1", "--only", "tools"]).kafka, Some(0.1));
        assert!(Args::try_parse_from(["x", "--kafka", "--queues"]).is_err());
    }

    #[test]
    fn rows_and_cases_are_chosen_by_name_and_figures_go_with_their_cases() {
        assert!(args(&["--only", "nosuch"]).rows().is_err());
        assert!(args(&["--only", "lag-5000", "--case", "nosuch"]).rows().is_err());
        let one = args(&["--only", "lag-5000", "--case", "meridian", "--case", "jetstream-lazy"]);
        let rows = one.rows().unwrap();
        assert_eq!((rows.len(), rows[0].cases.len()), (1, 2));
        assert!(rows[0].figures.iter().all(|figure| figure.theirs == Some("jetstream-lazy")));
        assert!(args(&["--full"]).rows().unwrap().len() > args(&[]).rows().unwrap().len());
    }
}
