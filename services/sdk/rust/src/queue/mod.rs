//! The work queue client. Each event is leased to one worker until that worker reports a result.
//!
//! `core` is a pure state machine that decides what to receive, extend and settle. `worker` performs the I/O and runs
//! the application's handler.

mod core;
#[cfg(test)]
mod core_tests;
mod job;
mod options;
mod worker;

pub use self::job::{Job, JobError};
pub use self::options::WorkerOptions;
pub use self::worker::QueueWorker;
