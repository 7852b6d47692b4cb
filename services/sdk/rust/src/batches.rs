//! Publishes pre-encoded batches unchanged, for applications that copy logs. Others should use a
//! [`Publisher`](crate::Publisher).

use bytes::Bytes;
use meridian_types::{Lane, Offset, Partition, StreamId};
use meridian_wire::v1::publish_batches_response::Result as BatchOutcome;
use meridian_wire::{ApiError, v1};
use tonic::{Response, Status};

use crate::SdkError;
use crate::client::{Channel, Client, event_client};

/// The position of a batch stored by [`Client::publish_batches`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredAt {
    /// The batch's lane.
    pub lane: Lane,
    /// The offset of the batch's first event.
    pub first: Offset,
    /// Whether the batch was deduplicated: a batch with the same producer and sequence numbers was stored before the
    /// call. The position is then that of the earlier batch.
    pub was_there: bool,
}

impl Client {
    /// The number of recent batches per producer that a node can deduplicate.
    pub const BATCHES_AT_ONCE: usize = 5;

    /// Publishes encoded batches (Kafka's RecordBatch v2) to a partition, in order.
    ///
    /// After a connection failure, all batches are sent again. To avoid duplicates, pass at most
    /// [`Client::BATCHES_AT_ONCE`] batches, all from one idempotent producer.
    ///
    /// # Errors
    /// [`SdkError`] for the first rejected batch. The batches before it are stored.
    pub async fn publish_batches(
        &self,
        (name, id): (&str, StreamId),
        partition: Partition,
        batches: &[Bytes],
    ) -> Result<Vec<StoredAt>, SdkError> {
        let stream = self.stream_ref(name).await?;
        let request = |(request_id, batch): (u64, &Bytes)| v1::PublishBatchesRequest {
            request_id,
            stream: Some(stream.clone()),
            stream_id: id.0,
            partition: partition.0,
            batch: batch.clone(),
            ..v1::PublishBatchesRequest::default()
        };
        let requests: Vec<_> = (0..).zip(batches).map(request).collect();
        let response = self
            .call(self.options().attempt_timeout, |channel| try_publish_batches(channel, requests.clone()))
            .await?;
        let to_position = |batch: v1::PublishedBatch| {
            let first = batch.first?;
            let lane = Lane::try_from(first.lane.as_ref()?).ok()?;
            Some(StoredAt {
                lane,
                first: Offset(first.offset),
                was_there: batch.duplicate && !response.retried,
            })
        };
        let positions: Option<Vec<StoredAt>> = response.value.into_iter().map(to_position).collect();
        positions.ok_or_else(|| {
            SdkError::Protocol(
                "the node acknowledged a batch without reporting the batch's lane and offset".to_owned(),
            )
        })
    }
}

/// Makes one attempt to publish all batches.
async fn try_publish_batches(
    channel: Channel,
    requests: Vec<v1::PublishBatchesRequest>,
) -> Result<Response<Vec<v1::PublishedBatch>>, Status> {
    let request_count = requests.len();
    let mut response_stream =
        event_client(channel).publish_batches(tokio_stream::iter(requests)).await?.into_inner();
    let mut responses = Vec::with_capacity(request_count);
    // Read the response stream to its end. Dropping an unfinished call resets its HTTP/2 stream, and a node closes a
    // connection that has too many resets.
    while let Some(response) = response_stream.message().await? {
        responses.push(response);
    }
    if responses.len() != request_count {
        return Err(Status::unavailable(
            "the publish request ended before the node had acknowledged all batches",
        ));
    }
    responses.sort_by_key(|response| response.request_id);
    let mut published_batches = Vec::with_capacity(request_count);
    for response in responses {
        match response.result {
            Some(BatchOutcome::Published(batch)) => published_batches.push(batch),
            Some(BatchOutcome::Error(error)) => return Err(ApiError::from_message(&error).into()),
            None => published_batches.push(v1::PublishedBatch::default()),
        }
    }
    Ok(Response::new(published_batches))
}
