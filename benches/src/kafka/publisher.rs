//! Publishes with librdkafka, which reports acks from its own thread.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rdkafka::ClientConfig;
use rdkafka::client::ClientContext;
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::DeliveryResult;
use rdkafka::producer::{BaseRecord, Producer as _, ProducerContext, ThreadedProducer};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::server::JVM_START_STOP_TIMEOUT;
use crate::ack_tracker::AckTracker;
use crate::error::BenchError;

/// Delay before retrying when the client's queue is full. The delay is much shorter than the time that the client takes
/// to drain the queue.
const QUEUE_FULL_BACKOFF: Duration = Duration::from_micros(500);

/// How events are grouped into requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BatchingMode {
    /// One event per request, with five in flight, the maximum for an idempotent producer.
    OneEventPerRequest,
    /// The client's default batching.
    Batched,
    /// Publish in batches of at most this many bytes.
    MaxBatchBytes(usize),
}

/// Publishes into one topic.
pub struct Publisher {
    producer: ThreadedProducer<DeliveryContext>,
    topic: String,
    tracker: Arc<AckTracker>,
}

/// Receives librdkafka's delivery reports. To avoid an allocation per event, the event's scheduled send time is passed,
/// in nanoseconds, as librdkafka's pointer-sized opaque value.
struct DeliveryContext {
    tracker: Arc<AckTracker>,
}

impl ClientContext for DeliveryContext {}

impl ProducerContext for DeliveryContext {
    type DeliveryOpaque = usize;

    fn delivery(&self, result: &DeliveryResult<'_>, due: usize) {
        match result {
            Ok(_) => self.tracker.record_ack(Duration::from_nanos(due as u64)),
            Err((error, _)) => self.tracker.record_failure(BenchError::Kafka(error.clone())),
        }
    }
}

impl Publisher {
    /// Connects and fetches the topic's metadata before measurement starts.
    pub async fn new(
        config: ClientConfig,
        topic: &str,
        tracker: Arc<AckTracker>,
    ) -> Result<Self, BenchError> {
        let topic = topic.to_owned();
        spawn_blocking(move || {
            let context = DeliveryContext { tracker: Arc::clone(&tracker) };
            let producer: ThreadedProducer<DeliveryContext> = config.create_with_context(context)?;
            producer.client().fetch_metadata(Some(&topic), JVM_START_STOP_TIMEOUT)?;
            Ok(Self { producer, topic, tracker })
        })
        .await?
    }

    /// Enqueues an event, waiting while the client's queue is full. The delivery result goes to the tracker.
    ///
    /// # Errors
    /// Returns the client's error.
    pub async fn send(&mut self, key: Bytes, value: Bytes, due: Duration) -> Result<(), BenchError> {
        let due_nanos = due.as_nanos() as usize;
        let record = BaseRecord::<[u8], [u8], usize>::with_opaque_to(&self.topic, due_nanos)
            .key(&key[..])
            .payload(&value[..]);
        let Err((mut error, mut record)) = self.producer.send(record) else { return Ok(()) };
        while error == KafkaError::MessageProduction(RDKafkaErrorCode::QueueFull) {
            // Stop retrying after a failed delivery. The tracker reports that error.
            if self.tracker.has_failed() {
                return Ok(());
            }
            sleep(QUEUE_FULL_BACKOFF).await;
            match self.producer.send(record) {
                Ok(()) => return Ok(()),
                Err(rejected) => (error, record) = rejected,
            }
        }
        Err(error.into())
    }

    /// Waits until all events are acknowledged or one has failed. Failures are recorded in the tracker.
    ///
    /// # Errors
    /// Fails if no ack arrives within the timeout.
    pub async fn finish(self) -> Result<(), BenchError> {
        spawn_blocking(move || {
            let mut in_flight_count = self.producer.in_flight_count();
            while in_flight_count > 0 {
                // Treat a flush timeout as an error only if the number of events in flight did not fall.
                let flush_result = self.producer.flush(JVM_START_STOP_TIMEOUT);
                let still_in_flight = self.producer.in_flight_count();
                if still_in_flight >= in_flight_count {
                    flush_result?;
                }
                in_flight_count = still_in_flight;
            }
            Ok(())
        })
        .await?
    }
}
