//! Publishes with the SDK's publisher.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meridian_sdk::{Delivery, Event, Publisher, PublisherOptions};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::Region;
use crate::PATIENCE;
use crate::error::BenchError;
use crate::tally::Tally;

/// An SDK publisher and the task that receives its acks.
pub struct Sdk {
    publisher: Publisher,
    tally: Arc<Tally>,
    deliveries: mpsc::UnboundedSender<Sent>,
    acknowledged: JoinHandle<()>,
}

/// An event that awaits its ack.
struct Sent {
    due: Duration,
    /// Time at which the SDK accepted the event, on the load's clock.
    taken: Duration,
    delivery: Delivery,
}

impl Sdk {
    /// Connects. `batch_bytes` overrides the SDK's default batch size.
    pub async fn new(
        region: &Region,
        stream: &str,
        batch_bytes: Option<usize>,
        tally: Arc<Tally>,
    ) -> Result<Self, BenchError> {
        let mut options = PublisherOptions::default();
        options.batch_bytes = batch_bytes.unwrap_or(options.batch_bytes);
        let publisher = region.client.publisher(stream, options).await?;
        let (deliveries, taken) = mpsc::unbounded_channel();
        let acknowledged = tokio::spawn(acknowledge(taken, Arc::clone(&tally)));
        Ok(Self { publisher, tally, deliveries, acknowledged })
    }

    /// Enqueues one event.
    pub async fn send(&mut self, key: Bytes, value: Bytes, due: Duration) -> Result<(), BenchError> {
        let delivery = self.publisher.send(Event::new(value).with_key(key)).await?;
        // The receiver is closed after a failure, and the tracker already has the error.
        let _ = self.deliveries.send(Sent { due, taken: self.tally.clock().now(), delivery });
        Ok(())
    }

    /// Waits until all events are acknowledged.
    pub async fn finish(self) -> Result<(), BenchError> {
        drop(self.deliveries);
        Ok(self.acknowledged.await?)
    }
}

/// Awaits deliveries in send order. Each ack carries its own latency, so queueing here does not distort the result.
async fn acknowledge(mut taken: mpsc::UnboundedReceiver<Sent>, tally: Arc<Tally>) {
    let mut some = Vec::new();
    while taken.recv_many(&mut some, 1024).await > 0 {
        for Sent { due, taken, mut delivery } in some.drain(..) {
            // Poll first, because a timer per event would cost more than the event itself.
            let answer = match futures::poll!(&mut delivery) {
                std::task::Poll::Ready(answer) => Ok(answer),
                std::task::Poll::Pending => timeout(PATIENCE, delivery).await,
            };
            match answer {
                Ok(Ok(ack)) if ack.duplicate => {
                    let what = "an event was sent twice: a connection broke, so this is no figure";
                    return tally.failed(BenchError::wrong(what));
                }
                Ok(Ok(ack)) => tally.acked_at(due, taken + ack.latency),
                Ok(Err(error)) => return tally.failed(error.into()),
                Err(_) => {
                    return tally.failed(BenchError::wrong("an event was not acknowledged in time"));
                }
            }
        }
    }
}
