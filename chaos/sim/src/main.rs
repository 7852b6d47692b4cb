//! The simulator's command line: `run`, `replay` and `mutants`.

use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Write as _};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Parser, Subcommand};
use meridian_sim::coverage::Coverage;
use meridian_sim::{mutants, run, topology};
use meridian_types::mutant::Mutant;
// Makes `cargo run` share the workspace's build.
use meridian_workspace_hack as _;

/// Simulates Meridian's cores under faults and checks their invariants.
#[derive(Parser)]
struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Runs one simulation for each seed in a range.
    Run {
        /// The number of seeds to run.
        #[arg(long, default_value_t = 1000)]
        seeds: u64,
        /// The first seed. Defaults to `MERIDIAN_SEED`, or else a random one.
        #[arg(long)]
        from: Option<u64>,
        /// The number of threads. Defaults to the number of CPUs.
        #[arg(long, default_value_t = cpu_count())]
        jobs: usize,
        /// Skips the seeds that do not change regions and links.
        #[arg(long)]
        topology: bool,
        /// Stops after this many minutes.
        #[arg(long)]
        minutes: Option<u64>,
        /// Enables this mutant (a deliberate bug) in the cores.
        #[arg(long)]
        mutant: Option<String>,
    },
    /// Replays the simulation of one seed and prints its result.
    Replay {
        /// The seed of the history.
        seed: u64,
        /// Prints the full trace.
        #[arg(long)]
        trace: bool,
        /// Enables this mutant (a deliberate bug) in the cores.
        #[arg(long)]
        mutant: Option<String>,
    },
    /// Runs each mutant until a checker catches it.
    Mutants {
        /// The maximum number of seeds per mutant.
        #[arg(long, default_value_t = 2000)]
        seeds: u64,
        /// The first seed.
        #[arg(long, default_value_t = 0)]
        from: u64,
        /// The number of threads. Defaults to the number of CPUs.
        #[arg(long, default_value_t = cpu_count())]
        jobs: usize,
        /// Runs only this mutant.
        #[arg(long)]
        only: Option<String>,
    },
}

/// Returns a random 48-bit seed, so that a range of seeds starting at it cannot overflow.
fn random_seed() -> u64 {
    RandomState::new().hash_one(()) >> 16
}

fn cpu_count() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

fn main() -> ExitCode {
    match Args::parse().command {
        Command::Run { seeds, from, jobs, topology, minutes, mutant } => {
            let seed = std::env::var("MERIDIAN_SEED").ok().and_then(|text| text.parse().ok());
            run_seeds(
                seeds,
                from.or(seed).unwrap_or_else(random_seed),
                jobs,
                topology,
                minutes,
                parse_mutant(mutant.as_deref()),
            )
        }
        Command::Replay { seed, trace, mutant } => replay_seed(seed, trace, parse_mutant(mutant.as_deref())),
        Command::Mutants { seeds, from, jobs, only } => {
            run_mutants(seeds, from, jobs, parse_mutant(only.as_deref()))
        }
    }
}

fn parse_mutant(name: Option<&str>) -> Option<Mutant> {
    let name = name?;
    let known_mutant = Mutant::ALL.into_iter().find(|mutant| format!("{mutant:?}") == name);
    Some(known_mutant.unwrap_or_else(|| panic!("unknown mutant {name}, expected one of {:?}", Mutant::ALL)))
}

fn run_seeds(
    seed_count: u64,
    first_seed: u64,
    jobs: usize,
    only_topology_seeds: bool,
    minutes: Option<u64>,
    mutant: Option<Mutant>,
) -> ExitCode {
    println!(
        "running {seed_count} seeds from {first_seed}; to repeat them: make sim-cores SEEDS={seed_count} FROM={first_seed}"
    );
    let started = Instant::now();
    let time_limit = minutes.map(|minutes| Duration::from_secs(60 * minutes));
    let (mut histories, mut events, mut operations, mut faults, mut simulated_us) =
        (0u64, 0u64, 0u64, 0u64, 0u64);
    let mut coverage = Coverage::default();
    let (mut failed_seeds, mut too_short_seeds) = (Vec::new(), Vec::new());
    let seeds = first_seed..first_seed.saturating_add(seed_count);
    let seeds = seeds.filter(|seed| !only_topology_seeds || topology::seed_changes_topology(*seed));
    run::run_histories(seeds, jobs, mutant, |outcome| {
        histories += 1;
        events += outcome.event_count;
        operations += outcome.operation_count;
        faults += outcome.fault_count;
        simulated_us += outcome.duration_us;
        coverage.merge(&outcome.coverage);
        if outcome.is_too_short() {
            too_short_seeds.push(outcome.seed);
        }
        if let Some(violation) = outcome.violation {
            println!("seed {}: {}: {}", outcome.seed, violation.invariant, violation.message);
            failed_seeds.push(outcome.seed);
        }
        time_limit.is_none_or(|time_limit| started.elapsed() < time_limit)
    });
    let minutes = started.elapsed().as_secs_f64() / 60.0;
    println!("coverage over {histories} histories:");
    for (name, count) in coverage.iter() {
        println!("  {count:>12}  {name}");
    }
    println!(
        "{histories} histories in {:.1} s: {:.0} seeds and {:.0} events a minute; {} events, {} operations and {} faults a history; {} s simulated",
        minutes * 60.0,
        histories as f64 / minutes,
        events as f64 / minutes,
        events / histories.max(1),
        operations / histories.max(1),
        faults / histories.max(1),
        simulated_us / 1_000_000,
    );
    if !too_short_seeds.is_empty() {
        println!("too little activity in {} seeds: {too_short_seeds:?}", too_short_seeds.len());
        return ExitCode::FAILURE;
    }
    if failed_seeds.is_empty() {
        println!("no invariant was violated");
        return ExitCode::SUCCESS;
    }
    failed_seeds.sort_unstable();
    println!(
        "{} seeds violated an invariant: {failed_seeds:?}; see `replay SEED --trace`",
        failed_seeds.len()
    );
    ExitCode::FAILURE
}

fn replay_seed(seed: u64, trace: bool, mutant: Option<Mutant>) -> ExitCode {
    let outcome = run::run_history(seed, mutant, trace);
    let mut out = io::stdout().lock();
    for line in &outcome.trace_lines {
        // A write fails if the reader has closed stdout, as `head` does.
        if writeln!(out, "{line}").is_err() {
            return ExitCode::FAILURE;
        }
    }
    drop(out);
    println!("seed {seed}: {} events, trace {:032x}", outcome.event_count, outcome.trace_hash);
    match outcome.violation {
        None => {
            println!("no invariant was violated");
            ExitCode::SUCCESS
        }
        Some(violation) => {
            println!("{}: {}", violation.invariant, violation.message);
            ExitCode::FAILURE
        }
    }
}

fn run_mutants(max_seeds: u64, first_seed: u64, jobs: usize, only_mutant: Option<Mutant>) -> ExitCode {
    let (mut caught_count, mut mutant_count) = (0, 0);
    println!(
        "| mutant | breaks, and is caught by the checker of | seeds it took | the seed, which passes unmutated | seeds before in which another checker was first |"
    );
    println!("| --- | --- | --- | --- | --- |");
    for mutant in
        Mutant::ALL.into_iter().filter(|mutant| only_mutant.is_none_or(|only_mutant| only_mutant == *mutant))
    {
        let result = mutants::find_seed_exposing_mutant(mutant, first_seed, max_seeds, jobs);
        let (invariant, seeds_tried, other_violations) = (
            mutants::invariant_violated_by_mutant(mutant),
            result.seeds_tried,
            result.seeds_failing_other_checkers,
        );
        mutant_count += 1;
        match result.exposing_seed_and_violation {
            Some((seed, violation)) => {
                caught_count += 1;
                println!("| {mutant:?} | {invariant} | {seeds_tried} | {seed} | {other_violations} |");
                eprintln!("  {mutant:?}: {}", violation.message);
            }
            None => {
                println!("| {mutant:?} | {invariant}: NOT CAUGHT | {seeds_tried} | – | {other_violations} |")
            }
        }
    }
    println!("{caught_count} of {mutant_count} mutants were caught by the expected checker");
    if caught_count == mutant_count { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
