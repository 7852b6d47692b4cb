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

use super::server::PATIENCE;
use crate::error::BenchError;
use crate::tally::Tally;

/// Wait before retrying when the client's queue is full. The queue holds many times what is sent in this time.
const FULL: Duration = Duration::from_micros(500);

/// How events are grouped into requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// One event per request, with five in flight, the maximum for an idempotent producer.
    Single,
    /// The client's default batching.
    Batched,
    /// Batches of at most this many bytes.
    Batches(usize),
}

/// Publishes into one topic.
pub struct Publisher {
    producer: ThreadedProducer<Reports>,
    topic: String,
    tally: Arc<Tally>,
}

/// Receives delivery reports. An event's due time is passed as the pointer-sized opaque tag, which avoids an
/// allocation.
struct Reports {
    tally: Arc<Tally>,
}

impl ClientContext for Reports {}

impl ProducerContext for Reports {
    type DeliveryOpaque = usize;

    fn delivery(&self, result: &DeliveryResult<'_>, due: usize) {
        match result {
            Ok(_) => self.tally.acked(Duration::from_nanos(due as u64)),
            Err((error, _)) => self.tally.failed(BenchError::Kafka(error.clone())),
        }
    }
}

impl Publisher {
    /// Connects and fetches the topic's metadata before measurement starts.
    pub async fn new(config: ClientConfig, topic: &str, tally: Arc<Tally>) -> Result<Self, BenchError> {
        let topic = topic.to_owned();
        spawn_blocking(move || {
            let reports = Reports { tally: Arc::clone(&tally) };
            let producer: ThreadedProducer<Reports> = config.create_with_context(reports)?;
            producer.client().fetch_metadata(Some(&topic), PATIENCE)?;
            Ok(Self { producer, topic, tally })
        })
        .await?
    }

    /// Enqueues an event, waiting while the client's queue is full. The delivery result goes to the tracker.
    ///
    /// # Errors
    /// Returns the client's error.
    pub async fn send(&mut self, key: Bytes, value: Bytes, due: Duration) -> Result<(), BenchError> {
        let due = due.as_nanos() as usize;
        let record = BaseRecord::<[u8], [u8], usize>::with_opaque_to(&self.topic, due)
            .key(&key[..])
            .payload(&value[..]);
        let Err((mut error, mut record)) = self.producer.send(record) else { return Ok(()) };
        while error == KafkaError::MessageProduction(RDKafkaErrorCode::QueueFull) {
            // The tracker already has the error.
            if self.tally.has_failed() {
                return Ok(());
            }
            sleep(FULL).await;
            match self.producer.send(record) {
                Ok(()) => return Ok(()),
                Err(again) => (error, record) = again,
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
            let mut left = self.producer.in_flight_count();
            while left > 0 {
                // A flush timeout is an error only if there was no progress.
                let flushed = self.producer.flush(PATIENCE);
                let now = self.producer.in_flight_count();
                if now >= left {
                    flushed?;
                }
                left = now;
            }
            Ok(())
        })
        .await?
    }
}
