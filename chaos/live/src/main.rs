//! Lists and runs the chaos scenarios. Exits with 0 on success, 1 if a scenario failed, and 2 if it cannot run.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use meridian_chaos_live::error::ChaosError;
use meridian_chaos_live::print_uncaptured_line;
use meridian_chaos_live::runner::{RunLog, RunStatus, render_results_table, run_once};
use meridian_chaos_live::scenario::{RunOptions, Scenario, all_scenarios};
// Makes `cargo run` share the workspace's build.
use meridian_workspace_hack as _;
use rand::RngExt as _;

/// Injects network, disk and clock faults into real node processes.
#[derive(Debug, Parser)]
#[command(version)]
struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Lists the scenarios.
    List,
    /// Runs the named scenarios, or all of them by default.
    Run {
        /// Scenario names or prefixes, such as `01` or `20-wan-down`.
        names: Vec<String>,
        /// Resumes an interrupted run.
        #[arg(long)]
        resume: bool,
        /// The number of times to run each scenario.
        #[arg(long, default_value_t = 1)]
        times: u32,
        /// The random seed. Defaults to a new one for each run.
        #[arg(long)]
        seed: Option<u64>,
        /// Runs fewer rounds of each scenario.
        #[arg(long)]
        short: bool,
        /// The file that records completed runs, for --resume.
        #[arg(long, default_value = "chaos-live.jsonl")]
        state: PathBuf,
    },
}

fn main() -> ExitCode {
    match Args::parse().command {
        Command::List => {
            for scenario in all_scenarios() {
                print_uncaptured_line(&format!("{:<26} {}", scenario.name, scenario.guarantee));
            }
            ExitCode::SUCCESS
        }
        Command::Run { names, resume, times, seed, short, state } => {
            let outcome = select_scenarios(&names)
                .and_then(|scenarios| run(&scenarios, RunLog::open(&state, resume)?, times, seed, short));
            match outcome {
                Ok(true) => ExitCode::SUCCESS,
                Ok(false) => ExitCode::from(1),
                Err(error) => {
                    print_uncaptured_line(&format!("meridian-chaos-live: {error}"));
                    ExitCode::from(2)
                }
            }
        }
    }
}

fn select_scenarios(names: &[String]) -> Result<Vec<Scenario>, ChaosError> {
    let scenarios = all_scenarios();
    if let Some(unknown) =
        names.iter().find(|name| !scenarios.iter().any(|scenario| scenario.name.starts_with(*name)))
    {
        return Err(ChaosError::harness_failure(format!("unknown scenario {unknown}; see `list`")));
    }
    let is_selected =
        |scenario: &Scenario| names.is_empty() || names.iter().any(|name| scenario.name.starts_with(name));
    Ok(scenarios.into_iter().filter(is_selected).collect())
}

/// Runs each scenario `times` times and returns whether none failed.
fn run(
    scenarios: &[Scenario],
    mut run_log: RunLog,
    repetitions: u32,
    seed: Option<u64>,
    is_short_run: bool,
) -> Result<bool, ChaosError> {
    if (1..=repetitions)
        .all(|repetition| scenarios.iter().all(|scenario| run_log.contains(scenario.name, repetition)))
    {
        // The previous run is complete, so start a new one.
        run_log = run_log.reset()?;
    }
    for repetition in 1..=repetitions {
        for scenario in scenarios {
            if run_log.contains(scenario.name, repetition) {
                continue;
            }
            let seed = seed.unwrap_or_else(|| rand::rng().random_range(0..1_000_000_000));
            print_uncaptured_line(&format!(
                "== {} (run {repetition} of {repetitions}, MERIDIAN_SEED={seed})",
                scenario.name
            ));
            let result = run_once(scenario, RunOptions { seed, is_short_run }, repetition);
            match &result.status {
                RunStatus::Ok => print_uncaptured_line(&format!("   OK after {:.0} s", result.duration_secs)),
                RunStatus::Failed(message) => print_uncaptured_line(&format!(
                    "   FAILED after {:.0} s:\n{message}",
                    result.duration_secs
                )),
                RunStatus::Skipped(reason) => {
                    print_uncaptured_line(&format!("SKIPPED: {}: {reason}", scenario.name))
                }
            }
            run_log.add(result)?;
        }
    }
    print_uncaptured_line(&format!("\n{}", render_results_table(&run_log.completed_runs)));
    Ok(!run_log.completed_runs.iter().any(|run| matches!(run.status, RunStatus::Failed(_))))
}
