//! Reads the benchmark stream in the last region, recording each event's lag and checking that it arrives exactly once.

use std::pin::pin;
use std::sync::LazyLock;
use std::task::Poll;
use std::time::Duration;

use tokio::runtime::{Handle, Runtime};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::DEFAULT_STEP_TIMEOUT;
use crate::cluster::BenchReader;
use crate::error::BenchError;
use crate::latency::Latencies;
use crate::pace::{LoadClock, ValueHeader};

/// Upper bound on the event indexes that a reader tracks. No benchmark publishes this many events.
const MAX_TRACKED_EVENTS: u64 = 1 << 28;

/// Timing statistics of a reader.
#[derive(Debug)]
pub struct ReadStats {
    /// Time from when an event was scheduled to be published until it was read. Events of the warm-up are excluded.
    pub delivery_latencies: Latencies,
    /// Time from the start of the load until the first event arrived.
    pub time_to_first_event: Duration,
    /// Time from the start of the load until the last event arrived.
    pub time_to_last_event: Duration,
}

impl ReadStats {
    /// Adds the statistics of another reader.
    #[must_use]
    pub fn merge(mut self, other: &Self) -> Self {
        self.delivery_latencies.merge(&other.delivery_latencies);
        self.time_to_first_event = self.time_to_first_event.min(other.time_to_first_event);
        self.time_to_last_event = self.time_to_last_event.max(other.time_to_last_event);
        self
    }
}

/// The set of event indexes received so far.
#[derive(Debug, Default)]
pub struct ReceivedEventSet {
    is_received_by_index: Vec<bool>,
    event_count: u64,
}

impl ReceivedEventSet {
    /// Fails if the event was received before.
    pub fn record_received(&mut self, index: u64) -> Result<(), BenchError> {
        if index >= MAX_TRACKED_EVENTS {
            return Err(BenchError::other(format!("event {index} was read, and never published")));
        }
        let slot = index as usize;
        if slot >= self.is_received_by_index.len() {
            self.is_received_by_index.resize(slot + 1, false);
        }
        if std::mem::replace(&mut self.is_received_by_index[slot], true) {
            return Err(BenchError::other(format!("event {index} was read twice")));
        }
        self.event_count += 1;
        Ok(())
    }

    /// Returns whether exactly the events `0..total` were received.
    fn is_complete(&self, total: u64) -> Result<bool, BenchError> {
        if self.is_received_by_index.len() as u64 > total {
            return Err(BenchError::other(format!("more was read than the {total} events published")));
        }
        Ok(self.event_count == total)
    }
}

/// Returns the runtime on which to run the readers. If there are many readers, they share a runtime separate from the
/// publisher's. Otherwise the publisher's acknowledgements would queue behind the readers' work, and that delay would
/// count as server latency.
///
/// # Errors
/// Fails if the runtime cannot be created.
pub fn reader_runtime(has_many_readers: bool) -> Result<Handle, BenchError> {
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
    mut reader: BenchReader,
    warm_up: Duration,
    mut clock: watch::Receiver<Option<LoadClock>>,
    mut total: watch::Receiver<Option<u64>>,
) -> Result<ReadStats, BenchError> {
    let to_closed_error = |_| BenchError::other("the row ended before its reader");
    let clock =
        clock.wait_for(Option::is_some).await.map_err(to_closed_error)?.unwrap_or_else(LoadClock::start);
    let mut received_events = ReceivedEventSet::default();
    let mut stats = ReadStats {
        delivery_latencies: Latencies::new(),
        time_to_first_event: Duration::MAX,
        time_to_last_event: Duration::ZERO,
    };
    loop {
        let expected_events = *total.borrow_and_update();
        if let Some(expected_events) = expected_events
            && received_events.is_complete(expected_events)?
        {
            return Ok(stats);
        }
        // Start a timeout only if no event is ready, because a timer per event would cost more than reading the event.
        let mut next_event = pin!(reader.next());
        if let Poll::Ready(value) = futures::poll!(&mut next_event) {
            record_event(&value?, warm_up, clock, &mut received_events, &mut stats)?;
            continue;
        }
        tokio::select! {
            // If both branches are ready, read the next event before handling a change of `total`.
            biased;
            result = timeout(DEFAULT_STEP_TIMEOUT, next_event) => match result {
                Ok(value) => record_event(&value?, warm_up, clock, &mut received_events, &mut stats)?,
                Err(_) => {
                    let message = format!("{} events of {expected_events:?} were read, then none", received_events.event_count);
                    return Err(BenchError::other(message));
                }
            },
            changed = total.changed(), if expected_events.is_none() => changed.map_err(to_closed_error)?,
        }
    }
}

fn record_event(
    value: &[u8],
    warm_up_duration: Duration,
    clock: LoadClock,
    received: &mut ReceivedEventSet,
    stats: &mut ReadStats,
) -> Result<(), BenchError> {
    let now = clock.now();
    let event_stamp = ValueHeader::parse(value);
    let event_stamp =
        event_stamp.ok_or_else(|| BenchError::other("an event was read that is none of ours"))?;
    received.record_received(event_stamp.index)?;
    stats.time_to_first_event = stats.time_to_first_event.min(now);
    stats.time_to_last_event = now;
    if event_stamp.scheduled_send_time >= warm_up_duration {
        stats.delivery_latencies.record(now.saturating_sub(event_stamp.scheduled_send_time));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_duplicate_and_unpublished_events() {
        let mut received_events = ReceivedEventSet::default();
        received_events.record_received(1).unwrap();
        assert!(!received_events.is_complete(2).unwrap());
        received_events.record_received(0).unwrap();
        assert!(received_events.is_complete(2).unwrap());
        assert!(received_events.is_complete(1).is_err());
        assert!(received_events.record_received(1).is_err());
        assert!(received_events.record_received(MAX_TRACKED_EVENTS).is_err());
    }
}
