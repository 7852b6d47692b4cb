//! Publishes with the raw `PublishBatches` RPC, one individually acknowledged event per message.
//!
//! No producer ID is used, so a resend could duplicate an event, as in JetStream without message IDs.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meridian_batch::{BatchBuilder, Codec, Event};
use meridian_sdk::types::{Timestamp, partition_for_key};
use meridian_sdk::v1::publish_batches_response::Result as BatchOutcome;
use meridian_sdk::v1::{PublishBatchesRequest, PublishBatchesResponse, StreamRef};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Streaming;

use super::Region;
use super::connection::connect_event_client;
use crate::ack_tracker::AckTracker;
use crate::error::BenchError;
use crate::plan::PARTITIONS_PER_STREAM;

/// Scheduled send times of the unacknowledged events, by request ID.
type InFlightSendTimes = Arc<Mutex<HashMap<u64, Duration>>>;

/// A request stream and the task that receives its responses.
pub struct StreamingPublisher {
    stream: StreamRef,
    next_request_id: u64,
    request_tx: mpsc::UnboundedSender<PublishBatchesRequest>,
    in_flight_send_times: InFlightSendTimes,
    response_task: JoinHandle<()>,
}

impl StreamingPublisher {
    pub async fn new(region: &Region, stream: &str, tracker: Arc<AckTracker>) -> Result<Self, BenchError> {
        let mut client = connect_event_client(region).await?;
        let (request_tx, receiver) = mpsc::unbounded_channel();
        let responses = client.publish_batches(UnboundedReceiverStream::new(receiver)).await?.into_inner();
        let in_flight_send_times = InFlightSendTimes::default();
        let response_task =
            tokio::spawn(receive_responses(responses, Arc::clone(&in_flight_send_times), tracker));
        let stream = StreamRef { tenant: "default".to_owned(), stream: stream.to_owned() };
        Ok(Self { stream, next_request_id: 0, request_tx, in_flight_send_times, response_task })
    }

    /// Enqueues one event as its own batch.
    pub async fn send(&mut self, key: Bytes, value: Bytes, due: Duration) -> Result<(), BenchError> {
        let partition = partition_for_key(&key, PARTITIONS_PER_STREAM);
        let event = Event { key: Some(key), value: Some(value), timestamp: Timestamp(0), ..Event::default() };
        let mut batch = BatchBuilder::new(Codec::None);
        let to_error = |error| BenchError::other(format!("an event makes no batch: {error}"));
        batch.push(&event).map_err(to_error)?;
        let request = PublishBatchesRequest {
            request_id: self.next_request_id,
            stream: Some(self.stream.clone()),
            partition: partition.0,
            batch: batch.build().map_err(to_error)?,
            ..PublishBatchesRequest::default()
        };
        self.in_flight_send_times.lock().insert(self.next_request_id, due);
        self.next_request_id += 1;
        // Ignore a send error, because the channel closes only after a failure that the tracker already has.
        let _ = self.request_tx.send(request);
        Ok(())
    }

    /// Waits until all events are acknowledged.
    pub async fn finish(self) -> Result<(), BenchError> {
        drop(self.request_tx);
        Ok(self.response_task.await?)
    }
}

async fn receive_responses(
    mut responses: Streaming<PublishBatchesResponse>,
    in_flight: InFlightSendTimes,
    tracker: Arc<AckTracker>,
) {
    loop {
        let response = match responses.message().await {
            Ok(Some(response)) => response,
            Ok(None) if in_flight.lock().is_empty() => return,
            Ok(None) => {
                return tracker.record_failure(BenchError::other("the stream ended before all was answered"));
            }
            Err(status) => return tracker.record_failure(status.into()),
        };
        let scheduled_send_time = in_flight.lock().remove(&response.request_id);
        match (response.result, scheduled_send_time) {
            (Some(BatchOutcome::Published(_)), Some(scheduled_send_time)) => {
                tracker.record_ack(scheduled_send_time)
            }
            (Some(BatchOutcome::Error(error)), _) => {
                return tracker.record_failure(BenchError::other(format!("refused: {}", error.message)));
            }
            _ => {
                return tracker
                    .record_failure(BenchError::other("an answer says nothing, or of no request of ours"));
            }
        }
    }
}
