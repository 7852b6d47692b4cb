//! Waits until a region's shards reach their intended placement.

use std::time::{Duration, Instant};

use meridian_sdk::Admin;
use meridian_sdk::v1::Shard;
use meridian_terminal::exit::{Exit, Failure, Outcome};
use meridian_terminal::signals::Signals;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const PROGRESS_REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// The result of checking the shards once.
#[derive(Debug, PartialEq, Eq)]
pub enum WaitStatus {
    /// The intended placement is reached.
    Settled,
    /// Still in progress; the message describes what remains.
    Waiting(String),
    /// The intended placement will not be reached.
    Failed(String),
}

/// Polls the shards until `check` returns `Settled`, and prints progress periodically. Ctrl-C stops the polling, but
/// the move or drain continues in the cluster.
pub async fn wait_until_settled(admin: &Admin, mut check: impl FnMut(&[Shard]) -> WaitStatus) -> Outcome {
    let signals = Signals::listen()?;
    let mut last_report_at: Option<Instant> = None;
    loop {
        let shards = tokio::select! {
            response = admin.list_shards() => response?.shards,
            exit = signals.wait() => return Ok(exit),
        };
        match check(&shards) {
            WaitStatus::Settled => return Ok(Exit::Ok),
            WaitStatus::Failed(message) => return Err(Failure { exit_code: Exit::Rejected, message }),
            WaitStatus::Waiting(progress)
                if last_report_at
                    .is_none_or(|last_report_at| last_report_at.elapsed() >= PROGRESS_REPORT_INTERVAL) =>
            {
                eprintln!("{progress}");
                last_report_at = Some(Instant::now());
            }
            WaitStatus::Waiting(_) => {}
        }
        tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            exit = signals.wait() => return Ok(exit),
        }
    }
}
