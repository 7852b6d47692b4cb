//! Simulates one plan, and describes the outcome.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{fmt, fs, io};

use meridian_sdk::types::mutant::NodeMutant;
use meridian_sim_hosts::control::{Exit, Program};
use meridian_sim_hosts::{Simulation, Summary};

use crate::cluster::{CLIENT_HOST, SERVER_LINK};
use crate::plan::Plan;
use crate::plan::storage::Damage;
use crate::recoveries;
use crate::report::{Failure, Report};

pub const PLAN_FILE: &str = "plan.json";
pub const REPORT_FILE: &str = "report.json";
const CLIENT_LOG: &str = "clients.log";
const DRIVER_LINK: &str = "./driver";

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("seed {seed}: {source}")]
    Supervisor { seed: u64, source: meridian_sim_hosts::Error },
    #[error("seed {seed}: the clients ended with {exit:?}; replay it with --keep, and read {CLIENT_LOG}")]
    Driver { seed: u64, exit: Exit },
    #[error(
        "invalid plan {path}: {reason}; pass a seed, or a file with the fields in chaos/nodes/src/plan.rs"
    )]
    Plan { path: PathBuf, reason: String },
    #[error(
        "no plan has all of {0:?} and none of {1:?}; pass a text from a plan's first line, or the name of a step"
    )]
    NoSuchPlan(Vec<String>, Vec<String>),
    #[error("there is no mutant named {0}; choose one from chaos/nodes/src/mutants.rs")]
    NoSuchMutant(String),
    #[error("cannot find the server {path}: {source}; run `make build`, or correct MERIDIAN_BIN")]
    Server { path: PathBuf, source: io::Error },
    #[error("cannot create {path}: {source}; name a new directory within an existing one")]
    Directory { path: PathBuf, source: io::Error },
    #[error("cannot access the files of a run: {0}; check the free space in /dev/shm")]
    Io(#[from] io::Error),
}

#[derive(Debug, Default, clap::Args)]
pub struct Options {
    /// Keeps the logs, the plan and the nodes' disks in this new directory.
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    /// Sets `log.level` on all nodes.
    #[arg(long, value_name = "LEVEL", requires = "keep")]
    log: Option<String>,
    /// Writes every simulated system call to this file.
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
}

pub struct Run {
    pub plan: Plan,
    pub report: Report,
    pub summary: Summary,
}

pub fn write_json(path: impl AsRef<Path>, value: &impl serde::Serialize) -> io::Result<()> {
    fs::write(path, serde_json::to_string_pretty(value)?)
}

fn copy_contents(from: &Path, to: &Path) -> io::Result<()> {
    // `cp` keeps the volumes sparse.
    let status = Command::new("cp").args(["-aT", "--"]).args([from, to]).status()?;
    if status.success() {
        Ok(())
    } else {
        Err(io::Error::other(format!("cannot copy them to {}", to.display())))
    }
}

impl Run {
    pub fn simulate(plan: Plan, options: &Options) -> Result<Self, Error> {
        let server = match std::env::var_os("MERIDIAN_BIN") {
            Some(path) => path.into(),
            None => std::env::current_exe()?.with_file_name("meridian"),
        };
        let server = server.canonicalize().map_err(|source| Error::Server { path: server, source })?;
        let temporary = meridian_sim_hosts::create_run_directory()?;
        // Programs behave differently on other file systems, so even a run that is kept takes place here.
        let directory = temporary.path().to_owned();
        if let Some(path) = &options.keep {
            fs::create_dir(path).map_err(|source| Error::Directory { path: path.clone(), source })?;
        }
        std::os::unix::fs::symlink(server, directory.join(SERVER_LINK))?;
        // Unlike the path of this program, this link survives a rebuild.
        std::os::unix::fs::symlink("/proc/self/exe", directory.join(DRIVER_LINK))?;
        write_json(directory.join(PLAN_FILE), &plan)?;

        let seed = plan.seed;
        let simulation = Simulation {
            seed,
            directory,
            driver: Program {
                host: CLIENT_HOST,
                path: DRIVER_LINK.into(),
                args: vec!["drive".into(), options.log.as_deref().unwrap_or("info").into()],
                stdout: CLIENT_LOG.into(),
                stderr: CLIENT_LOG.into(),
            },
            environment: plan.mutant.iter().map(|name| format!("{}={name}", NodeMutant::VARIABLE)).collect(),
            resolution: Duration::from_millis(plan.resolution_ms),
            max_simulated_time: Duration::from_secs(900),
            intercepts_reads: plan.storage.damage == Damage::UnreadableSectors,
            trace_file: options.trace.clone(),
        };
        let summary = meridian_sim_hosts::run(&simulation);
        options.keep.as_ref().map_or(Ok(()), |path| copy_contents(&simulation.directory, path))?;
        let summary = summary.map_err(|source| Error::Supervisor { seed, source })?;
        if summary.driver_exit != Exit::Code(0) {
            return Err(Error::Driver { seed, exit: summary.driver_exit });
        }
        let report = serde_json::from_slice(&fs::read(simulation.directory.join(REPORT_FILE))?);
        let mut report: Report = report.map_err(io::Error::from)?;
        report.coverage.extend(recoveries::count(&plan, &simulation.directory)?);
        Ok(Self { plan, report, summary })
    }

    pub fn first_failure(&self) -> Option<&Failure> {
        self.report.failures.first()
    }
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.plan)?;
        self.report.timeline.iter().try_for_each(|line| writeln!(f, "{line}"))?;
        self.report.failures.iter().try_for_each(|failure| writeln!(f, "FAILED: {failure}"))?;
        let Summary { simulated_time, system_calls, trace_hash, .. } = self.summary;
        writeln!(f, "{simulated_time:.1?} simulated, {system_calls} system calls, trace {trace_hash:016x}")
    }
}
