//! Waits until a region's shards reach their intended placement.

use std::time::{Duration, Instant};

use meridian_sdk::Admin;
use meridian_sdk::v1::Shard;
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::signals::TerminationSignals;

const SHARD_POLL_INTERVAL: Duration = Duration::from_millis(500);
const PROGRESS_REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// The result of checking the shards once.
#[derive(Debug, PartialEq, Eq)]
pub enum ShardWaitStatus {
    /// The intended placement is reached.
    TargetReached,
    /// Still in progress; the message describes what remains.
    Waiting(String),
    /// The intended placement will not be reached.
    Failed(String),
}

/// Polls the shards until `check` returns `TargetReached`, and prints progress periodically. Ctrl-C stops the polling, but
/// the move or drain continues in the cluster.
pub async fn wait_for_shard_placement(
    admin: &Admin,
    mut check: impl FnMut(&[Shard]) -> ShardWaitStatus,
) -> CommandOutcome {
    let signals = TerminationSignals::listen()?;
    let mut last_report_at: Option<Instant> = None;
    loop {
        let shards = tokio::select! {
            response = admin.list_shards() => response?.shards,
            exit = signals.wait() => return Ok(exit),
        };
        match check(&shards) {
            ShardWaitStatus::TargetReached => return Ok(CommandExitCode::Ok),
            ShardWaitStatus::Failed(message) => {
                return Err(CommandFailure { exit_code: CommandExitCode::Rejected, message });
            }
            ShardWaitStatus::Waiting(progress)
                if last_report_at
                    .is_none_or(|last_report_at| last_report_at.elapsed() >= PROGRESS_REPORT_INTERVAL) =>
            {
                eprintln!("{progress}");
                last_report_at = Some(Instant::now());
            }
            ShardWaitStatus::Waiting(_) => {}
        }
        tokio::select! {
            () = tokio::time::sleep(SHARD_POLL_INTERVAL) => {}
            exit = signals.wait() => return Ok(exit),
        }
    }
}
