//! Injects network, disk and clock faults into real node processes, and checks invariants over the recorded client
//! history.
//!
//! The host's own network, disks and clock are never touched. Everything runs in dedicated namespaces, mounts and files
//! with a common prefix, so that the next run can remove what an interrupted run left behind.

pub mod binary;
pub mod clock;
pub mod cluster;
pub mod disk;
pub mod error;
mod host_lock;
pub mod invariants;
#[path = "../../src/locate.rs"]
mod locate;
pub mod net;
pub mod record;
pub mod runner;
pub mod scenario;
pub mod shell;
mod skipped;
pub mod wan;

pub use host_lock::HostLock;
pub use skipped::{print_uncaptured_line, unwrap_or_skip};
