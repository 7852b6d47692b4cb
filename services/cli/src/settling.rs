//! Waits until a region's shards reach their intended placement.

use std::time::{Duration, Instant};

use meridian_sdk::Admin;
use meridian_sdk::v1::Shard;
use meridian_terminal::exit::{Exit, Failure, Outcome};
use meridian_terminal::signals::Signals;

const LOOK_EVERY: Duration = Duration::from_millis(500);
const SAY_EVERY: Duration = Duration::from_secs(5);

/// The result of checking the shards once.
#[derive(Debug, PartialEq, Eq)]
pub enum Look {
    /// The intended placement is reached.
    Settled,
    /// Still in progress; the message describes what remains.
    Waiting(String),
    /// The intended placement will not be reached.
    GivenUp(String),
}

/// Polls the shards until `check` reports that they have settled, and prints progress periodically. Ctrl-C stops only
/// the waiting, not the operation.
pub async fn wait(admin: &Admin, mut look: impl FnMut(&[Shard]) -> Look) -> Outcome {
    let signals = Signals::listen()?;
    let mut said: Option<Instant> = None;
    loop {
        let shards = tokio::select! {
            listed = admin.list_shards() => listed?.shards,
            exit = signals.wait() => return Ok(exit),
        };
        match look(&shards) {
            Look::Settled => return Ok(Exit::Ok),
            Look::GivenUp(message) => return Err(Failure { exit: Exit::Refused, message }),
            Look::Waiting(left) if said.is_none_or(|said| said.elapsed() >= SAY_EVERY) => {
                eprintln!("{left}");
                said = Some(Instant::now());
            }
            Look::Waiting(_) => {}
        }
        tokio::select! {
            () = tokio::time::sleep(LOOK_EVERY) => {}
            exit = signals.wait() => return Ok(exit),
        }
    }
}
