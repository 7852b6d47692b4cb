//! Publishes with the SDK's publisher.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meridian_sdk::{Delivery, Event, Publisher, PublisherOptions};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::Region;
use crate::DEFAULT_STEP_TIMEOUT;
use crate::ack_tracker::AckTracker;
use crate::error::BenchError;
use crate::pace::idempotency_key;

/// Number of events that are passed to the ack task together. Passing them one by one costs as much as publishing them.
const PENDING_EVENTS_PER_CHUNK: usize = 256;

/// An SDK publisher and the task that receives its acks.
pub struct SdkPublisher {
    publisher: Publisher,
    tracker: Arc<AckTracker>,
    pending_event_chunk: Vec<PendingEvent>,
    ack_task_tx: mpsc::UnboundedSender<Vec<PendingEvent>>,
    ack_task: JoinHandle<()>,
    /// `None` if events have no idempotency keys.
    next_key_index: Option<u64>,
}

/// An event that awaits its ack.
struct PendingEvent {
    scheduled_at: Duration,
    /// Time from the start of the load until the SDK accepted the event.
    enqueued_at: Duration,
    delivery: Delivery,
}

impl SdkPublisher {
    /// Creates a publisher for `stream` in `region`. `batch_bytes` overrides the SDK's default batch size.
    pub async fn new(
        region: &Region,
        stream: &str,
        batch_bytes: Option<usize>,
        tracker: Arc<AckTracker>,
    ) -> Result<Self, BenchError> {
        let mut options = PublisherOptions::default();
        options.batch_bytes = batch_bytes.unwrap_or(options.batch_bytes);
        let publisher = region.client.publisher(stream, options).await?;
        let (ack_task_tx, receiver) = mpsc::unbounded_channel();
        let ack_task = tokio::spawn(receive_acks(receiver, Arc::clone(&tracker)));
        Ok(Self {
            publisher,
            tracker,
            pending_event_chunk: Vec::new(),
            ack_task_tx,
            ack_task,
            next_key_index: None,
        })
    }

    pub fn enable_idempotency_keys(&mut self) {
        self.next_key_index = Some(0);
    }

    /// Enqueues one event.
    pub async fn send(&mut self, key: Bytes, value: Bytes, scheduled_at: Duration) -> Result<(), BenchError> {
        let mut event = Event::new(value).with_key(key);
        if let Some(index) = &mut self.next_key_index {
            event = event.with_idempotency_key(idempotency_key(*index));
            *index += 1;
        }
        let delivery = self.publisher.send(event).await?;
        self.pending_event_chunk.push(PendingEvent {
            scheduled_at,
            enqueued_at: self.tracker.clock().now(),
            delivery,
        });
        if self.pending_event_chunk.len() >= PENDING_EVENTS_PER_CHUNK
            || self.tracker.limits_events_in_flight()
        {
            self.send_chunk_to_ack_task();
        }
        Ok(())
    }

    fn send_chunk_to_ack_task(&mut self) {
        let next_chunk = Vec::with_capacity(self.pending_event_chunk.len());
        // Ignore a send error: the channel closes only after a failure, which the ack tracker has already recorded.
        let _ = self.ack_task_tx.send(std::mem::replace(&mut self.pending_event_chunk, next_chunk));
    }

    /// Waits until all events are acknowledged.
    pub async fn finish(mut self) -> Result<(), BenchError> {
        self.send_chunk_to_ack_task();
        drop(self.ack_task_tx);
        Ok(self.ack_task.await?)
    }
}

/// Awaits deliveries in send order. Each ack carries its own latency, so the time that a delivery waits in `receiver`
/// does not distort the measurement.
async fn receive_acks(mut receiver: mpsc::UnboundedReceiver<Vec<PendingEvent>>, tracker: Arc<AckTracker>) {
    let mut acks = Vec::new();
    while let Some(chunk) = receiver.recv().await {
        for PendingEvent { scheduled_at, enqueued_at, mut delivery } in chunk {
            // Start a timeout only if the acknowledgement is not ready yet, because a timer per event would cost more
            // than publishing the event.
            let result = match futures::poll!(&mut delivery) {
                std::task::Poll::Ready(result) => Ok(result),
                std::task::Poll::Pending => timeout(DEFAULT_STEP_TIMEOUT, delivery).await,
            };
            match result {
                Ok(Ok(ack)) if ack.duplicate => {
                    let message = "an event was a duplicate: a connection broke, or its key was repeated";
                    return tracker.record_failure(BenchError::other(message));
                }
                Ok(Ok(ack)) => acks.push((scheduled_at, enqueued_at + ack.latency)),
                Ok(Err(error)) => return tracker.record_failure(error.into()),
                Err(_) => {
                    return tracker
                        .record_failure(BenchError::other("an event was not acknowledged in time"));
                }
            }
        }
        tracker.record_acks(&acks);
        acks.clear();
    }
}
