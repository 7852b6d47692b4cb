//! Tracks one round of the queue benchmark, in which every event must be delivered once and acknowledged. Workers
//! report from any thread.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::DEFAULT_STEP_TIMEOUT;
use crate::error::BenchError;
use crate::latency::Latencies;
use crate::pace::{ValueHeader, time_since_epoch};

/// Number of queue workers, each with its own connection.
pub const WORKER_COUNT: usize = 16;
/// Maximum number of events that a worker receives at a time.
pub const MAX_EVENTS_PER_RECEIVE: usize = 100;
/// Time that a worker waits for events before checking whether the round is over.
pub const RECEIVE_TIMEOUT: Duration = Duration::from_millis(100);

/// Tracks which events of one work queue benchmark round have been delivered and acknowledged. The events are numbered
/// from 0.
#[derive(Debug)]
pub struct QueueDeliveryTracker {
    started_at: Instant,
    /// Whether each event has been delivered, indexed by event number.
    is_delivered_by_index: Vec<AtomicBool>,
    ack_progress: Mutex<AckProgress>,
    /// Time from each event's delivery time to its receipt. `None` if the events have no delivery times.
    lateness: Option<Mutex<Latencies>>,
}

#[derive(Debug)]
struct AckProgress {
    acked_events: usize,
    last_ack_at: Instant,
}

impl QueueDeliveryTracker {
    /// Starts a round of `events` events.
    pub fn new(events: u64) -> Self {
        let started_at = Instant::now();
        let is_delivered_by_index = (0..events).map(|_| AtomicBool::new(false)).collect();
        Self {
            started_at,
            is_delivered_by_index,
            ack_progress: Mutex::new(AckProgress { acked_events: 0, last_ack_at: started_at }),
            lateness: None,
        }
    }

    /// Starts a round in which each event's `scheduled_send_time` is its delivery time, counted from the Unix epoch.
    pub fn with_delivery_times(events: u64) -> Self {
        Self { lateness: Some(Mutex::new(Latencies::new())), ..Self::new(events) }
    }

    pub fn lateness(&self) -> Latencies {
        self.lateness.as_ref().map_or_else(Latencies::new, |lateness| lateness.lock().clone())
    }

    /// Records that a worker received an event.
    ///
    /// # Errors
    /// Fails if the event is early, a duplicate or not part of this round.
    pub fn record_delivery(&self, value: &[u8]) -> Result<(), BenchError> {
        let header = ValueHeader::parse(value);
        if let (Some(lateness), Some(ValueHeader { index, scheduled_send_time })) = (&self.lateness, header) {
            let early_error = || BenchError::other(format!("event {index} came before its delivery time"));
            lateness
                .lock()
                .record(time_since_epoch().checked_sub(scheduled_send_time).ok_or_else(early_error)?);
        }
        let event_index = header.and_then(|stamp| usize::try_from(stamp.index).ok());
        let delivered_flag = event_index.and_then(|event_index| self.is_delivered_by_index.get(event_index));
        if delivered_flag.is_some_and(|delivered_flag| !delivered_flag.swap(true, Ordering::Relaxed)) {
            return Ok(());
        }
        let events = self.is_delivered_by_index.len();
        Err(BenchError::other(format!("event {event_index:?} of {events} came twice, or is none of them")))
    }

    /// Records that the server confirmed `events` more acks.
    pub fn record_acks(&self, events: usize) {
        let mut ack_progress = self.ack_progress.lock();
        ack_progress.acked_events += events;
        ack_progress.last_ack_at = Instant::now();
    }

    /// Returns whether any event is still unacknowledged.
    ///
    /// # Errors
    /// Fails if no ack has arrived within the timeout.
    pub fn has_unacked_events(&self) -> Result<bool, BenchError> {
        let AckProgress { acked_events, last_ack_at } = *self.ack_progress.lock();
        let total_events = self.is_delivered_by_index.len();
        if acked_events < total_events && last_ack_at.elapsed() > DEFAULT_STEP_TIMEOUT {
            let message = format!("{acked_events} events of {total_events} were acknowledged, and no more");
            return Err(BenchError::other(message));
        }
        Ok(acked_events < total_events)
    }

    /// Returns the time from the start to the last ack.
    pub fn elapsed(&self) -> Duration {
        self.ack_progress.lock().last_ack_at - self.started_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pace::EventGenerator;

    #[test]
    fn measures_lateness_and_rejects_early_events() {
        let (round, events) = (QueueDeliveryTracker::with_delivery_times(2), EventGenerator::new(0));
        let make_value =
            |index, scheduled_send_time| events.value(ValueHeader { index, scheduled_send_time });
        let minute = Duration::from_secs(60);
        round.record_delivery(&make_value(0, time_since_epoch() - minute)).unwrap();
        assert!(round.record_delivery(&make_value(1, time_since_epoch() + minute)).is_err());
        assert!((60_000_000..120_000_000).contains(&round.lateness().quantiles().unwrap().max_micros));
    }

    #[test]
    fn rejects_duplicates_and_ends_after_last_ack() {
        let (round, events) = (QueueDeliveryTracker::new(2), EventGenerator::new(0));
        let make_value = |index| events.value(ValueHeader { index, scheduled_send_time: Duration::ZERO });
        for index in 0..2 {
            assert!(round.has_unacked_events().unwrap());
            round.record_delivery(&make_value(index)).unwrap();
            round.record_acks(1);
        }
        assert!(!round.has_unacked_events().unwrap());
        for invalid in [make_value(1), make_value(2), "".into()] {
            assert!(round.record_delivery(&invalid).is_err(), "{invalid:?}");
        }
    }
}
