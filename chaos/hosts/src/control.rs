//! The requests with which a simulated program starts processes and injects faults. They take effect immediately.

use std::net::Ipv4Addr;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use nix::libc;
use serde::{Deserialize, Serialize};

/// A system call number that Linux does not use.
pub(crate) const CONTROL_CALL: i64 = 0x4d45;
const MAX_RESPONSE_BYTES: usize = 256;

pub type Host = Ipv4Addr;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ProcessId(pub(crate) usize);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Program {
    pub host: Host,
    pub path: PathBuf,
    pub args: Vec<String>,
    /// The files that standard output and standard error are appended to.
    pub stdout: PathBuf,
    pub stderr: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Exit {
    Code(i32),
    Signal(i32),
}

/// A condition of the traffic from some hosts to others, in that direction only.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Impairment {
    pub from: Vec<Host>,
    pub to: Vec<Host>,
    /// `None` drops all packets. TCP retransmits them, so connections survive.
    pub added_latency: Option<Duration>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Fault {
    Kill(ProcessId),
    /// Sends SIGTERM.
    Terminate(ProcessId),
    /// Kills the host's processes without closing their connections, and loses some of its unsynced writes. The host is
    /// silent until it starts another process.
    PowerLoss(Host),
    Pause(Host, Duration),
    Network(Impairment, Duration),
    ResetConnections(Host),
    /// Sets the error of the host's wall clock.
    ClockOffset {
        host: Host,
        millis: i64,
    },
    /// Shrinks the disk to its present contents, or restores its size.
    DiskFull {
        host: Host,
        is_full: bool,
    },
    /// Destroys the sectors that hold these bytes of a file. With [`intercepts_reads`](crate::Simulation::intercepts_reads),
    /// `pread` fails with EIO on each of them until it is rewritten.
    UnreadableSectors {
        host: Host,
        path: PathBuf,
        bytes: Range<u64>,
    },
    /// Copies the host's disk at one instant, including its unsynced writes.
    SnapshotDisk(Host),
    /// Replaces the disk with its last snapshot, which is used up. The host must have no running process.
    RollBackDisk(Host),
}

/// The resources that a process and its host use. Traffic is counted from the start of the run.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Usage {
    /// Open connections to other hosts, except the driver's.
    pub connections: u64,
    /// Writes to such connections.
    pub sent_messages: u64,
    pub sent_bytes: u64,
    /// Resident anonymous memory. Linux measures it, so it differs between runs of one seed.
    pub memory_bytes: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    Spawn(Program),
    ExitOf(ProcessId),
    UsageOf(ProcessId),
    Inject(Fault),
}

pub fn spawn(program: Program) -> ProcessId {
    call(&Request::Spawn(program))
}

/// Returns `None` while the process runs.
pub fn exit_of(process: ProcessId) -> Option<Exit> {
    call(&Request::ExitOf(process))
}

pub fn usage_of(process: ProcessId) -> Usage {
    call(&Request::UsageOf(process))
}

pub fn inject(fault: Fault) {
    call(&Request::Inject(fault))
}

#[allow(unsafe_code, reason = "the supervisor is reached through a system call of its own")]
fn call<T: serde::de::DeserializeOwned>(request: &Request) -> T {
    let request = serde_json::to_vec(request).expect("paths are UTF-8");
    let mut response = [0_u8; MAX_RESPONSE_BYTES];
    // SAFETY: The supervisor stays within both buffers. Without a supervisor, the call fails with ENOSYS.
    let length = unsafe {
        libc::syscall(CONTROL_CALL, request.as_ptr(), request.len(), response.as_mut_ptr(), response.len())
    };
    let length = usize::try_from(length).expect("this process runs in a simulation");
    serde_json::from_slice(&response[..length]).expect("the response matches the request")
}
