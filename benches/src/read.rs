//! Reads the benchmark stream in the last region, recording each event's lag and checking that it arrives exactly once.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::runtime::{Handle, Runtime};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::DEFAULT_TIMEOUT;
use crate::cluster::Reader;
use crate::error::BenchError;
use crate::latency::Latencies;
use crate::pace::{EventStamp, LoadClock};

/// Upper bound on event indexes, above what any benchmark publishes.
const MAX_EVENTS: u64 = 1 << 28;

/// Timing statistics of a reader.
#[derive(Debug)]
pub struct ReadStats {
    /// Time from an event's due time until it was read, excluding the warm-up.
    pub lag: Latencies,
    /// Time from the start of the load until the first event arrived.
    pub first_arrival: Duration,
    /// Time from the start of the load until the last event arrived.
    pub last_arrival: Duration,
}

impl ReadStats {
    /// Adds the statistics of another reader.
    #[must_use]
    pub fn merge(mut self, other: &Self) -> Self {
        self.lag.merge(&other.lag);
        self.first_arrival = self.first_arrival.min(other.first_arrival);
        self.last_arrival = self.last_arrival.max(other.last_arrival);
        self
    }
}

/// The set of event indexes received so far.
#[derive(Debug, Default)]
struct ReceivedSet {
    is_received: Vec<bool>,
    event_count: u64,
}

impl ReceivedSet {
    fn add(&mut self, index: u64) -> Result<(), BenchError> {
        if index >= MAX_EVENTS {
            return Err(BenchError::other(format!("event {index} was read, and never published")));
        }
        let slot = index as usize;
        if slot >= self.is_received.len() {
            self.is_received.resize(slot + 1, false);
        }
        if std::mem::replace(&mut self.is_received[slot], true) {
            return Err(BenchError::other(format!("event {index} was read twice")));
        }
        self.event_count += 1;
        Ok(())
    }

    /// Returns whether exactly the events `0..total` were received.
    fn is_complete(&self, total: u64) -> Result<bool, BenchError> {
        if self.is_received.len() as u64 > total {
            return Err(BenchError::other(format!("more was read than the {total} events published")));
        }
        Ok(self.event_count == total)
    }
}

/// Returns the runtime for readers. Multiple readers get a separate one, like separate applications. Otherwise the
/// publisher's acks would queue behind them and count as server latency.
///
/// # Errors
/// Fails if the runtime cannot be created.
pub fn runtime_for(has_many_readers: bool) -> Result<Handle, BenchError> {
    static READER_RUNTIME: LazyLock<std::io::Result<Runtime>> = LazyLock::new(Runtime::new);
    if !has_many_readers {
        return Ok(Handle::current());
    }
    let runtime = READER_RUNTIME
        .as_ref()
        .map_err(|error| BenchError::other(format!("no threads for readers: {error}")))?;
    Ok(runtime.handle().clone())
}

/// Reads until all published events have arrived. `total` is set when publishing has finished.
///
/// # Errors
/// Fails on a duplicate or unknown event, or if no event arrives in time.
pub async fn read_all_events(
    mut reader: Reader,
    warm_up: Duration,
    mut clock: watch::Receiver<Option<LoadClock>>,
    mut total: watch::Receiver<Option<u64>>,
) -> Result<ReadStats, BenchError> {
    let closed_error = |_| BenchError::other("the row ended before its reader");
    let clock = clock.wait_for(Option::is_some).await.map_err(closed_error)?.unwrap_or_else(LoadClock::start);
    let mut received = ReceivedSet::default();
    let mut stats =
        ReadStats { lag: Latencies::new(), first_arrival: Duration::MAX, last_arrival: Duration::ZERO };
    loop {
        let expected_events = *total.borrow_and_update();
        if let Some(expected_events) = expected_events
            && received.is_complete(expected_events)?
        {
            return Ok(stats);
        }
        tokio::select! {
            // Prefer available events to checking `total`.
            biased;
            result = timeout(DEFAULT_TIMEOUT, reader.next()) => match result {
                Ok(value) => record_event(&value?, warm_up, clock, &mut received, &mut stats)?,
                Err(_) => {
                    let message = format!("{} events of {expected_events:?} were read, then none", received.event_count);
                    return Err(BenchError::other(message));
                }
            },
            changed = total.changed(), if expected_events.is_none() => changed.map_err(closed_error)?,
        }
    }
}

fn record_event(
    value: &[u8],
    warm_up: Duration,
    clock: LoadClock,
    received: &mut ReceivedSet,
    stats: &mut ReadStats,
) -> Result<(), BenchError> {
    let now = clock.now();
    let stamp = EventStamp::parse(value);
    let stamp = stamp.ok_or_else(|| BenchError::other("an event was read that is none of ours"))?;
    received.add(stamp.index)?;
    stats.first_arrival = stats.first_arrival.min(now);
    stats.last_arrival = now;
    if stamp.due_time >= warm_up {
        stats.lag.record(now.saturating_sub(stamp.due_time));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_duplicate_and_unpublished_events() {
        let mut received = ReceivedSet::default();
        received.add(1).unwrap();
        assert!(!received.is_complete(2).unwrap());
        received.add(0).unwrap();
        assert!(received.is_complete(2).unwrap());
        assert!(received.is_complete(1).is_err());
        assert!(received.add(1).is_err());
        assert!(received.add(MAX_EVENTS).is_err());
    }
}
