//! Reads the benchmark stream in the last region, recording each event's lag and checking that it arrives exactly once.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::runtime::{Handle, Runtime};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::PATIENCE;
use crate::cluster::Reader;
use crate::error::BenchError;
use crate::latency::Latencies;
use crate::pace::{Clock, Stamp};

/// Upper bound on event indexes, above what any row publishes.
const MOST_EVENTS: u64 = 1 << 28;

/// Timing statistics of a reader.
#[derive(Debug)]
pub struct Read {
    /// Time from an event's due time until it was read, excluding the warm-up.
    pub lag: Latencies,
    /// Arrival time of the first event, on the load's clock.
    pub first: Duration,
    /// Arrival time of the last event, on the load's clock.
    pub last: Duration,
}

impl Read {
    /// Adds the statistics of another reader.
    #[must_use]
    pub fn and(mut self, other: &Self) -> Self {
        self.lag.merge(&other.lag);
        self.first = self.first.min(other.first);
        self.last = self.last.max(other.last);
        self
    }
}

/// The set of event indexes received so far.
#[derive(Debug, Default)]
struct Seen {
    came: Vec<bool>,
    events: u64,
}

impl Seen {
    fn add(&mut self, index: u64) -> Result<(), BenchError> {
        if index >= MOST_EVENTS {
            return Err(BenchError::wrong(format!("event {index} was read, and never published")));
        }
        let at = index as usize;
        if at >= self.came.len() {
            self.came.resize(at + 1, false);
        }
        if std::mem::replace(&mut self.came[at], true) {
            return Err(BenchError::wrong(format!("event {index} was read twice")));
        }
        self.events += 1;
        Ok(())
    }

    /// Returns whether exactly the events `0..total` were received.
    fn is_all_of(&self, total: u64) -> Result<bool, BenchError> {
        if self.came.len() as u64 > total {
            return Err(BenchError::wrong(format!("more was read than the {total} events published")));
        }
        Ok(self.events == total)
    }
}

/// Returns the runtime for readers. Multiple readers get a separate one, like separate applications. Otherwise the
/// publisher's acks would queue behind them and count as server latency.
///
/// # Errors
/// Fails if the runtime cannot be created.
pub fn runtime_for(many: bool) -> Result<Handle, BenchError> {
    static APART: LazyLock<std::io::Result<Runtime>> = LazyLock::new(Runtime::new);
    if !many {
        return Ok(Handle::current());
    }
    let apart =
        APART.as_ref().map_err(|error| BenchError::wrong(format!("no threads for readers: {error}")))?;
    Ok(apart.handle().clone())
}

/// Reads until all published events have arrived. `total` is set when publishing has finished.
///
/// # Errors
/// Fails on a duplicate or unknown event, or if no event arrives in time.
pub async fn read(
    mut reader: Reader,
    warm: Duration,
    mut clock: watch::Receiver<Option<Clock>>,
    mut total: watch::Receiver<Option<u64>>,
) -> Result<Read, BenchError> {
    let ended = |_| BenchError::wrong("the row ended before its reader");
    let clock = clock.wait_for(Option::is_some).await.map_err(ended)?.unwrap_or_else(Clock::start);
    let mut seen = Seen::default();
    let mut read = Read { lag: Latencies::new(), first: Duration::MAX, last: Duration::ZERO };
    loop {
        let known = *total.borrow_and_update();
        if let Some(known) = known
            && seen.is_all_of(known)?
        {
            return Ok(read);
        }
        tokio::select! {
            // Prefer available events to checking `total`.
            biased;
            some = timeout(PATIENCE, reader.next()) => match some {
                Ok(value) => take(&value?, warm, clock, &mut seen, &mut read)?,
                Err(_) => {
                    let what = format!("{} events of {known:?} were read, then none", seen.events);
                    return Err(BenchError::wrong(what));
                }
            },
            changed = total.changed(), if known.is_none() => changed.map_err(ended)?,
        }
    }
}

fn take(
    value: &[u8],
    warm: Duration,
    clock: Clock,
    seen: &mut Seen,
    read: &mut Read,
) -> Result<(), BenchError> {
    let now = clock.now();
    let stamp = Stamp::of(value);
    let stamp = stamp.ok_or_else(|| BenchError::wrong("an event was read that is none of ours"))?;
    seen.add(stamp.index)?;
    read.first = read.first.min(now);
    read.last = now;
    if stamp.due >= warm {
        read.lag.record(now.saturating_sub(stamp.due));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_event_is_to_come_once_and_none_besides() {
        let mut seen = Seen::default();
        seen.add(1).unwrap();
        assert!(!seen.is_all_of(2).unwrap());
        seen.add(0).unwrap();
        assert!(seen.is_all_of(2).unwrap());
        assert!(seen.is_all_of(1).is_err());
        assert!(seen.add(1).is_err());
        assert!(seen.add(MOST_EVENTS).is_err());
    }
}
