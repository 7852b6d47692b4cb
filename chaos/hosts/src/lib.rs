//! Runs unmodified Linux programs deterministically, on simulated hosts.
//!
//! The programs are real processes. A supervisor lets one of their threads run at a time, and answers every system call
//! that involves time, scheduling, the network, randomness or durability. A seed therefore decides the whole run. A
//! system call that is neither simulated nor known to be deterministic ends the run with [`Error::UnsupportedCall`].
//!
//! [`run`] starts one program, the *driver*, which starts the others and injects faults through [`control`].

pub mod control;
#[cfg(target_arch = "x86_64")]
mod kernel;
pub mod testing;

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use control::{Exit, Program};
#[cfg(target_arch = "x86_64")]
pub use kernel::run;

#[derive(Clone, Debug)]
pub struct Simulation {
    pub seed: u64,
    /// The working directory of all processes. A host's disk is the subdirectory that is named after its address.
    pub directory: PathBuf,
    /// The run ends when this program exits.
    pub driver: Program,
    /// The variables of all processes, as `NAME=value`. None are inherited.
    pub environment: Vec<String>,
    /// Timers, and packets that take longer than this, are delayed to a multiple of it. A coarse resolution makes events
    /// coincide, and saves thread switches.
    pub resolution: Duration,
    pub max_simulated_time: Duration,
    /// Whether `pread` stops for the supervisor. Unreadable sectors need this, but it costs time and changes the schedule.
    pub intercepts_reads: bool,
    /// Receives a line for each system call, which shows where two runs diverge.
    pub trace_file: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Summary {
    pub driver_exit: Exit,
    pub simulated_time: Duration,
    pub system_calls: u64,
    /// Covers the time, thread and number of each simulated system call, and all bytes sent over the network.
    pub trace_hash: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "the simulation needs Linux 5.9 or later on an x86-64 processor with FSGSBASE; use such a machine"
    )]
    UnsupportedMachine,
    #[error(
        "cannot start {program}: {source}; check the path, and in a container allow ptrace and personality"
    )]
    Spawn { program: PathBuf, source: io::Error },
    #[error(
        "{program} made system call {number} with {args:x?}, which is not simulated; add it to chaos/hosts"
    )]
    UnsupportedCall { program: PathBuf, number: i64, args: [u64; 6] },
    #[error("the driver did not exit within {0:?} of simulated time; its output shows what it waits for")]
    TimeLimit(Duration),
    #[error("cannot create the trace file {path}: {source}; name a file in an existing directory")]
    TraceFile { path: PathBuf, source: io::Error },
    #[error("cannot access a simulated process or its files: {0}; check this machine's free memory")]
    Io(#[from] io::Error),
}

/// Creates a directory in memory for one run, and removes those that interrupted processes have left.
pub fn create_run_directory() -> io::Result<tempfile::TempDir> {
    const PREFIX: &str = "meridian-run-";
    for entry in fs::read_dir("/dev/shm")?.flatten() {
        let name = entry.file_name();
        let owner = name.to_str().and_then(|name| name.strip_prefix(PREFIX)?.split_once('-'));
        if owner.is_some_and(|(process, _)| !Path::new("/proc").join(process).exists()) {
            // It may belong to another user, or a concurrent run may be removing it.
            let _ = fs::remove_dir_all(entry.path());
        }
    }
    tempfile::TempDir::with_prefix_in(format!("{PREFIX}{}-", std::process::id()), "/dev/shm")
}

#[cfg(not(target_arch = "x86_64"))]
pub fn run(_: &Simulation) -> Result<Summary, Error> {
    Err(Error::UnsupportedMachine)
}
