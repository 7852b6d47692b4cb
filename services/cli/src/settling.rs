//! Waiting until a region's shards lie where they are to lie.

use std::time::{Duration, Instant};

use meridian_sdk::Admin;
use meridian_sdk::v1::Shard;
use meridian_terminal::exit::{Exit, Failure, Outcome};
use meridian_terminal::signals::Signals;

const LOOK_EVERY: Duration = Duration::from_millis(500);
const SAY_EVERY: Duration = Duration::from_secs(5);

/// What a look at the shards showed.
#[derive(Debug, PartialEq, Eq)]
pub enum Look {
    /// Nothing is left to wait for.
    Settled,
    /// This is.
    Waiting(String),
    /// It will not come to that.
    GivenUp(String),
}

/// Looks until it is settled, and says now and then what is left. Ctrl-C ends the waiting alone.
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
