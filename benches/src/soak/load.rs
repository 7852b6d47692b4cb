//! The soak test's clients: a publisher at a fixed rate, and consumer group members that record what they receive.

use std::sync::Arc;
use std::time::Duration;

use meridian_sdk::{Client, Delivery, Event, GroupOptions, PublisherOptions};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use crate::DEFAULT_STEP_TIMEOUT;
use crate::error::BenchError;
use crate::latency::Latencies;
use crate::pace::{EventGenerator, ValueHeader};
use crate::plan::VALUE_BYTES;

pub const STREAM: &str = "soak";
pub const EVENTS_PER_SEC: u64 = 5_000;
const SEND_INTERVAL: Duration = Duration::from_millis(5);
const EVENTS_PER_SEND: u64 = EVENTS_PER_SEC * SEND_INTERVAL.as_millis() as u64 / 1_000;

/// Publishes `events` events on schedule. Adds the time from each event's due time to its acknowledgement to
/// `latencies`, so that a stall counts against every event that it delays.
pub async fn publish(
    client: Client,
    events: u64,
    latencies: Arc<Mutex<Latencies>>,
) -> Result<(), BenchError> {
    let publisher = client.publisher(STREAM, PublisherOptions::default()).await?;
    let (pending_tx, mut pending_rx) = mpsc::unbounded_channel::<(Duration, Delivery)>();
    let send_all = async {
        let (pending_tx, generator, started) = (pending_tx, EventGenerator::new(VALUE_BYTES), Instant::now());
        let mut scheduled_send_time = Duration::ZERO;
        for index in 0..events {
            if index.is_multiple_of(EVENTS_PER_SEND) {
                scheduled_send_time += SEND_INTERVAL;
                sleep_until(started + scheduled_send_time).await;
            }
            let event = Event::new(generator.value(ValueHeader { index, scheduled_send_time }));
            let delivery = publisher.send(event.with_key(generator.key(index))).await?;
            let _ = pending_tx.send(((started + scheduled_send_time).elapsed(), delivery));
        }
        Ok::<(), BenchError>(())
    };
    let receive_acks = async {
        while let Some((send_delay, delivery)) = pending_rx.recv().await {
            let result = timeout(DEFAULT_STEP_TIMEOUT, delivery).await;
            let ack = result.map_err(|_| BenchError::other("an event was not acknowledged in time"))??;
            latencies.lock().record(send_delay + ack.latency);
        }
        Ok::<(), BenchError>(())
    };
    tokio::try_join!(send_all, receive_acks).map(drop)
}

/// The events that the members of one consumer group have received.
pub struct ReceivedEventTracker {
    is_received_by_index: Vec<bool>,
    pub missing_count: u64,
    /// Events that were delivered again, which is allowed after a rebalance.
    pub redelivered_count: u64,
}

impl ReceivedEventTracker {
    pub fn new(events: u64) -> Self {
        Self {
            is_received_by_index: vec![false; events as usize],
            missing_count: events,
            redelivered_count: 0,
        }
    }

    /// # Errors
    /// Fails if `value` is not one that `generator` made for this run.
    fn record(&mut self, value: &[u8], generator: &EventGenerator) -> Result<(), BenchError> {
        let stamp = ValueHeader::parse(value).filter(|stamp| generator.value(*stamp)[..] == *value);
        let Some(is_received) =
            stamp.and_then(|stamp| self.is_received_by_index.get_mut(stamp.index as usize))
        else {
            return Err(BenchError::other("a consumer received an event that was not published"));
        };
        if std::mem::replace(is_received, true) {
            self.redelivered_count += 1;
        } else {
            self.missing_count -= 1;
        }
        Ok(())
    }
}

/// Consumes as a member of `group`, and leaves and rejoins it after every `membership`. Returns only on an error.
pub async fn consume(
    client: Client,
    group: String,
    membership: Duration,
    receipts: Arc<Mutex<ReceivedEventTracker>>,
) -> Result<(), BenchError> {
    let generator = EventGenerator::new(VALUE_BYTES);
    loop {
        let mut consumer = client.group_consumer(STREAM, &group, GroupOptions::default()).await?;
        let leave_at = Instant::now() + membership;
        while let Ok(result) = timeout_at(leave_at, consumer.next()).await {
            let Some(event) = result? else { break };
            receipts.lock().record(event.value.as_deref().unwrap_or_default(), &generator)?;
        }
        consumer.close().await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_missing_and_repeated_events_and_rejects_others() {
        let (generator, mut receipts) = (EventGenerator::new(VALUE_BYTES), ReceivedEventTracker::new(3));
        let value = |index| generator.value(ValueHeader { index, scheduled_send_time: Duration::ZERO });
        for index in [0, 2, 2] {
            receipts.record(&value(index), &generator).unwrap();
        }
        assert_eq!((receipts.missing_count, receipts.redelivered_count), (1, 1));
        assert!(receipts.record(&value(3), &generator).is_err());
        assert!(receipts.record(&value(1)[..100], &generator).is_err());
    }
}
