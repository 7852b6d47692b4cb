//! Handles Produce and InitProducerId.
//!
//! Clients pipeline requests, and the backend stores a partition's batches in the order of submission. To preserve the
//! client's order, each request's future therefore submits all of its batches on its first poll, before awaiting
//! anything.

mod producer_id;
mod records;
mod rules;
#[cfg(test)]
mod tests;

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, MaybeDone, join_all, maybe_done, try_join_all};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::produce_response::{
    BatchIndexAndErrorMessage, PartitionProduceResponse, TopicProduceResponse,
};
use kafka_protocol::messages::{ProduceRequest, ProduceResponse};
use kafka_protocol::protocol::StrBytes;
use meridian_types::{Clock as _, Lane, Offset, SystemClock};
use meridian_wire::{ApiError, Reason};
use tokio::task::coop::unconstrained;

use crate::backend::{Caller, PublishRequest, PublishResult, QuotaDirection, StreamView, TopicRules};
use crate::error_codes;
use crate::session::Session;
use crate::topic::internal;
use crate::topic::names::{self, Topic};

pub(crate) use producer_id::init_producer_id;

/// Lower bound on the timeout of a Produce request. Kafka ignores that timeout with `acks=1`, so some clients do not
/// set it.
const MIN_PUBLISH_TIMEOUT: Duration = Duration::from_secs(1);

/// The value of `acks=all`. Such a batch must be stored in the stream's `min_regions` regions, which corresponds to
/// `min.insync.replicas` in Kafka.
const ACKS_ALL: i16 = -1;

/// The reason why batches were not stored, or may not have been.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ProduceError {
    error: ResponseError,
    message: String,
    /// The partition's start offset, if the client needs it.
    log_start_offset: Option<Offset>,
    /// Indexes of the invalid events. Empty if the error concerns the whole batch.
    invalid_event_indexes: Vec<i32>,
}

impl ProduceError {
    fn new(error: ResponseError, message: impl Into<String>) -> Self {
        Self { error, message: message.into(), log_start_offset: None, invalid_event_indexes: Vec::new() }
    }
}

/// The batches that a client sent for one partition.
struct PartitionBatches {
    lane: Lane,
    batches: Vec<PublishRequest>,
}

/// Handles Produce. Returns `None` if the client expects no response (`acks=0`).
pub(crate) async fn produce<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: ProduceRequest,
) -> Option<ProduceResponse> {
    handle_produce(session.caller(), request).await
}

async fn handle_produce<C: Caller>(caller: &C, request: ProduceRequest) -> Option<ProduceResponse> {
    let acks = request.acks;
    // Respond slightly before the request's timeout, because the Java client abandons the request when that timeout
    // expires.
    let timeout = Duration::from_millis(u64::try_from(request.timeout_ms).unwrap_or(0));
    let publish_timeout = (timeout * 9 / 10).max(MIN_PUBLISH_TIMEOUT);
    let mut topics = Vec::new();
    let mut partition_writes: Vec<MaybeDone<BoxFuture<'_, Result<PublishResult, ProduceError>>>> = Vec::new();
    for data in request.topic_data {
        let topic = writable_topic(caller, acks, &data.name);
        let mut partitions = Vec::new();
        for partition_data in data.partition_data {
            partitions.push(partition_data.index);
            let prepared_batches = topic.clone().and_then(|topic| {
                prepare_batches(
                    caller,
                    &topic,
                    partition_data.index,
                    partition_data.records,
                    publish_timeout,
                    acks,
                )
            });
            partition_writes.push(maybe_done(store_batches(caller, prepared_batches).boxed()));
        }
        topics.push((data.name, partitions));
    }
    // Start every write now, in order, by polling it once, because `join_all` may yield before it has polled them all.
    // `unconstrained` stops tokio's cooperative task budget from deferring the last writes of a long list.
    for write in &mut partition_writes {
        let _ = futures::poll!(unconstrained(write));
    }
    join_all(&mut partition_writes).await;
    let mut write_outcome = partition_writes.iter_mut().filter_map(|write| Pin::new(write).take_output());
    let responses = topics.into_iter().map(|(name, partitions)| {
        let partitions = partitions.into_iter().zip(write_outcome.by_ref()).map(partition_response).collect();
        TopicProduceResponse::default().with_name(name).with_partition_responses(partitions)
    });
    let response = ProduceResponse::default().with_responses(responses.collect());
    (acks != 0).then(|| response.with_throttle_time_ms(QuotaDirection::Produce.throttle_ms(caller)))
}

/// Looks up a topic and checks that clients can publish to it in this region.
fn writable_topic<C: Caller>(caller: &C, acks: i16, name: &str) -> Result<Topic, ProduceError> {
    if !(-1..=1).contains(&acks) {
        let message = format!("invalid value {acks} for acks: expected 0, 1 or all (-1)");
        return Err(ProduceError::new(ResponseError::InvalidRequiredAcks, message));
    }
    let topic = names::resolve_topic_name(name, |stream| caller.cached_stream(stream)).ok_or_else(|| {
        // Do not wait for a catalog query, because later requests would overtake this request in the meantime. The
        // client retries after this error.
        ProduceError::new(
            ResponseError::UnknownTopicOrPartition,
            format!("topic {name} is unknown to this node"),
        )
    })?;
    if topic.is_internal() {
        return Err(ProduceError::new(
            ResponseError::InvalidTopicException,
            internal::READ_ONLY_MESSAGE.to_owned(),
        ));
    }
    if !topic.is_writable_by_clients() {
        let (stream, region) = (&topic.stream().name, &topic.writer_region().region);
        let message = format!(
            "topic {name} is a read-only view of the events that region {region} publishes to stream \
             {stream}; publish to topic {stream}"
        );
        return Err(ProduceError::new(ResponseError::InvalidTopicException, message));
    }
    Ok(topic)
}

fn prepare_batches<C: Caller>(
    caller: &C,
    topic: &Topic,
    partition: i32,
    records: Option<Bytes>,
    publish_timeout: Duration,
    acks: i16,
) -> Result<PartitionBatches, ProduceError> {
    let lane = topic.lane(partition).ok_or_else(|| {
        let message = format!("topic {} has no partition {partition}", topic.name());
        ProduceError::new(ResponseError::UnknownTopicOrPartition, message)
    })?;
    let mut batches = records::split_batches(records.unwrap_or_default())?;
    // Apply the topic rules only if the client may publish, because applying them may decompress batches. The backend
    // later rejects the batches of a client without permission.
    let stream = topic.stream();
    if stream.topic_rules != TopicRules::default() && caller.can_publish(lane.stream) {
        let apply_topic_rules = |batch| {
            rules::apply_topic_rules(stream.name.as_str(), stream.topic_rules, batch, SystemClock.now())
        };
        batches = batches.into_iter().map(apply_topic_rules).collect::<Result<_, _>>()?;
    }
    let to_publish_request = |batch| PublishRequest {
        stream: topic.stream().clone(),
        partition: lane.partition,
        batch,
        timeout: publish_timeout,
        requires_min_regions: acks == ACKS_ALL,
    };
    Ok(PartitionBatches { lane, batches: batches.into_iter().map(to_publish_request).collect() })
}

/// Stores a partition's batches and returns the result of the first one.
async fn store_batches<C: Caller>(
    caller: &C,
    prepared_batches: Result<PartitionBatches, ProduceError>,
) -> Result<PublishResult, ProduceError> {
    let PartitionBatches { lane, batches } = prepared_batches?;
    let results = try_join_all(batches.into_iter().map(|batch| publish(caller, lane, batch))).await?;
    Ok(results.into_iter().min_by_key(|publish_result| publish_result.base_offset).unwrap_or_default())
}

async fn publish<C: Caller>(
    caller: &C,
    lane: Lane,
    batch: PublishRequest,
) -> Result<PublishResult, ProduceError> {
    let stream = batch.stream.clone();
    let error = match caller.publish(batch).await {
        Ok(publish_result) => return Ok(publish_result),
        Err(error) => error,
    };
    let mut produce_error = ProduceError::new(to_kafka_error(&error), error.message);
    if let Some(indexes) = error.metadata.get("event_indexes") {
        produce_error.invalid_event_indexes =
            indexes.split(',').filter_map(|index| index.parse().ok()).collect();
    }
    if error.reason == Reason::ProducerExpired {
        // Report the partition's start offset, because the Java client needs that offset to continue under a new
        // producer epoch.
        produce_error.log_start_offset = log_start_offset(caller, &stream, lane).await;
    }
    Err(produce_error)
}

fn to_kafka_error(error: &ApiError) -> ResponseError {
    match error.reason {
        // The batch may have been corrupted in transit, so the client can retry.
        Reason::BadBatch if error.metadata.contains_key("computed_crc") => ResponseError::CorruptMessage,
        Reason::DurabilityUnavailable if error.metadata.contains_key("offset") => {
            ResponseError::NotEnoughReplicasAfterAppend
        }
        Reason::DurabilityUnavailable => ResponseError::NotEnoughReplicas,
        // Use POLICY_VIOLATION so that the user sees the message, which names the allowed regions. The Java client
        // drops the message of an authorization error.
        Reason::PlacementRefused => ResponseError::PolicyViolation,
        _ => error_codes::to_kafka_error(error),
    }
}

async fn log_start_offset<C: Caller>(caller: &C, stream: &Arc<StreamView>, lane: Lane) -> Option<Offset> {
    let extents = caller.lane_ends(stream).await.ok()?;
    extents.iter().find(|extent| extent.lane == lane).map(|extent| extent.start_offset)
}

/// Builds an error entry for each invalid event. The first entry repeats the partition's error message, which
/// librdkafka otherwise drops.
fn build_record_errors(indexes: Vec<i32>, message: &str) -> Vec<BatchIndexAndErrorMessage> {
    let mut message = Some(message);
    let to_record_error = |index| {
        let message = message.take().map(|message| StrBytes::from_string(message.to_owned()));
        BatchIndexAndErrorMessage::default().with_batch_index(index).with_batch_index_error_message(message)
    };
    indexes.into_iter().map(to_record_error).collect()
}

fn partition_response(
    (partition, result): (i32, Result<PublishResult, ProduceError>),
) -> PartitionProduceResponse {
    let response = PartitionProduceResponse::default().with_index(partition);
    match result {
        // The partition's start offset may be stale here. That is harmless, because producers read it only from error
        // responses, which carry the exact value.
        Ok(PublishResult { base_offset, log_start_offset }) => {
            response.with_base_offset(base_offset.0 as i64).with_log_start_offset(log_start_offset.0 as i64)
        }
        Err(ProduceError { error, message, log_start_offset, invalid_event_indexes }) => response
            .with_record_errors(build_record_errors(invalid_event_indexes, &message))
            .with_error_code(error.code())
            .with_error_message(Some(StrBytes::from_string(message)))
            .with_base_offset(-1)
            .with_log_start_offset(log_start_offset.map_or(-1, |log_start_offset| log_start_offset.0 as i64)),
    }
}
