//! Simulates clusters of unmodified `meridian` processes. See docs/internals/simulation.md.

mod balancing;
mod bucket_server;
mod buckets;
mod cluster;
mod context;
mod conversions;
mod driver;
mod kafka;
mod moves;
mod mutants;
mod node;
mod plan;
mod recoveries;
mod report;
mod rounds;
mod run;
mod search;
mod steps;
mod survival;
mod violation;
mod workloads;
mod zone_reads;
mod zones;

use std::process::ExitCode;

use clap::Parser;
// Makes `cargo run` share the workspace's build.
use meridian_workspace_hack as _;

use crate::plan::Plan;
use crate::run::{Error, Options, PLAN_FILE, REPORT_FILE, Run, write_json};

/// Runs whole nodes on simulated time, networks and disks, and checks what clients see. MERIDIAN_BIN names the server.
///
/// Exits with 1 if a run has a failure, and with 2 if it cannot run.
#[derive(Parser)]
enum Command {
    /// Runs a range of seeds.
    Run(search::Search),
    /// Runs one seed or plan, and prints its timeline.
    Replay {
        #[arg(value_name = "SEED|FILE")]
        plan: String,
        #[command(flatten)]
        options: Options,
    },
    /// Removes the steps and workloads that a failure does not need, and writes the rest to plan-SEED.json.
    Shrink {
        #[arg(value_name = "SEED|FILE")]
        plan: String,
    },
    /// Enables each deliberate bug in turn, and runs seeds until a checker reports it. Needs a development build of the server.
    Mutants(mutants::Hunt),
    /// Measures the messages, connections and memory of each node in an idle cluster.
    Size {
        #[command(flatten)]
        size: workloads::resources::ClusterSize,
        #[command(flatten)]
        options: Options,
    },
    /// Runs inside the simulation.
    #[command(hide = true)]
    Drive { log_level: String },
}

fn load_plan(seed_or_file: &str) -> Result<Plan, Error> {
    let read = || -> Result<Plan, Box<dyn std::error::Error>> {
        let plan: Plan =
            serde_json::from_str(std::fs::read_to_string(seed_or_file)?.trim_start_matches('\u{feff}'))?;
        plan.validate()?;
        plan.mutant.as_deref().map(mutants::find).transpose()?;
        Ok(plan)
    };
    let plan = seed_or_file.parse().map(Plan::from_seed).or_else(|_| read());
    plan.map_err(|error| Error::Plan { path: seed_or_file.into(), reason: error.to_string() })
}

fn shrink(plan: Plan) -> Result<Run, Error> {
    let mut smallest = Run::simulate(plan.clone(), &Options::default())?;
    let Some(wanted) = smallest.first_failure().cloned() else {
        println!("The plan passes, so there is nothing to shrink");
        return Ok(smallest);
    };
    let plan = plan.shrink(|plan| {
        if wanted.workload.is_some_and(|workload| !plan.workloads.contains(&workload)) {
            return Ok(false);
        }
        let run = Run::simulate(plan.clone(), &Options::default())?;
        let fails = run.report.failures.iter().any(|failure| {
            (failure.workload, failure.violation.invariant) == (wanted.workload, wanted.violation.invariant)
        });
        if fails {
            println!("Still fails; steps: {}, workloads: {}", plan.steps.len(), plan.workloads.len());
            smallest = run;
        }
        Ok::<_, Error>(fails)
    })?;
    let file = format!("plan-{}.json", plan.seed);
    write_json(&file, &plan)?;
    println!("Wrote {file}");
    Ok(smallest)
}

/// Returns whether the command found no failure.
fn execute(command: Command) -> Result<bool, Error> {
    let run = match command {
        Command::Run(search) => return search.run(),
        Command::Mutants(hunt) => return hunt.run(),
        Command::Replay { plan, options } => Run::simulate(load_plan(&plan)?, &options)?,
        Command::Size { size, options } => Run::simulate(size.plan(), &options)?,
        Command::Shrink { plan } => shrink(load_plan(&plan)?)?,
        Command::Drive { log_level } => {
            write_json(REPORT_FILE, &driver::run(load_plan(PLAN_FILE)?, &log_level))?;
            return Ok(true);
        }
    };
    print!("{run}");
    Ok(run.first_failure().is_none())
}

fn main() -> ExitCode {
    match execute(Command::parse()) {
        Ok(passed) => ExitCode::from(u8::from(!passed)),
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::from(2)
        }
    }
}
