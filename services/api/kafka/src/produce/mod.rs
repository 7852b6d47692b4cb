//! Handles Produce and InitProducerId.
//!
//! The backend stores a partition's batches in the order of submission, and clients pipeline requests. So a request
//! submits all of its batches on its first poll, without awaiting anything first.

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
use meridian_batch::BatchView;
use meridian_types::{Clock as _, Lane, Offset, SystemClock};
use meridian_wire::{ApiError, Reason};
use tokio::task::coop::unconstrained;

use crate::bus::{Caller, Flow, Publish, Published, StreamView, TopicRules};
use crate::refusals;
use crate::session::Session;
use crate::topic::internal;
use crate::topic::names::{self, Topic};

pub(crate) use producer_id::init_producer_id;

/// Lower bound on the publish timeout. Kafka ignores the timeout with `acks=1`, so some clients send none.
const SHORTEST_WAIT: Duration = Duration::from_secs(1);

/// The `acks` value that requires the stream's `min_regions`, just as it requires `min.insync.replicas` in Kafka.
const ACKS_ALL: i16 = -1;

/// The reason why batches were not stored, or may not have been.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Refusal {
    error: ResponseError,
    message: String,
    /// The partition's start offset, if the client needs it.
    start: Option<Offset>,
    /// Indexes of the invalid events. Empty if the error concerns the whole batch.
    events: Vec<i32>,
}

impl Refusal {
    fn new(error: ResponseError, message: impl Into<String>) -> Self {
        Self { error, message: message.into(), start: None, events: Vec::new() }
    }
}

/// The batches that a client sent for one partition.
struct Sent {
    lane: Lane,
    batches: Vec<Publish>,
}

/// Handles Produce. Returns `None` if the client expects no response (`acks=0`).
pub(crate) async fn produce<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: ProduceRequest,
) -> Option<ProduceResponse> {
    answer(session.caller(), request).await
}

async fn answer<C: Caller>(caller: &C, request: ProduceRequest) -> Option<ProduceResponse> {
    let acks = request.acks;
    // The Java client abandons the request after the same timeout, so respond slightly earlier.
    let timeout = Duration::from_millis(u64::try_from(request.timeout_ms).unwrap_or(0));
    let within = (timeout * 9 / 10).max(SHORTEST_WAIT);
    let mut topics = Vec::new();
    let mut storing: Vec<MaybeDone<BoxFuture<'_, Result<Published, Refusal>>>> = Vec::new();
    for data in request.topic_data {
        let topic = find(caller, acks, &data.name);
        let mut partitions = Vec::new();
        for part in data.partition_data {
            partitions.push(part.index);
            let sent =
                topic.clone().and_then(|topic| sent(caller, &topic, part.index, part.records, within, acks));
            storing.push(maybe_done(store(caller, sent).boxed()));
        }
        topics.push((data.name, partitions));
    }
    // Poll every write once here, because `join_all` may yield early. `unconstrained` stops tokio's task budget from
    // deferring writes late in a long list.
    for stored in &mut storing {
        let _ = futures::poll!(unconstrained(stored));
    }
    join_all(&mut storing).await;
    let mut stored = storing.iter_mut().filter_map(|stored| Pin::new(stored).take_output());
    let responses = topics.into_iter().map(|(name, partitions)| {
        let partitions = partitions.into_iter().zip(stored.by_ref()).map(said).collect();
        TopicProduceResponse::default().with_name(name).with_partition_responses(partitions)
    });
    let response = ProduceResponse::default().with_responses(responses.collect());
    (acks != 0).then(|| response.with_throttle_time_ms(Flow::In.throttle_ms(caller)))
}

/// Looks up a topic and checks that clients can publish to it in this region.
fn find<C: Caller>(caller: &C, acks: i16, name: &str) -> Result<Topic, Refusal> {
    if !(-1..=1).contains(&acks) {
        let message = format!("invalid value {acks} for acks: expected 0, 1 or all (-1)");
        return Err(Refusal::new(ResponseError::InvalidRequiredAcks, message));
    }
    let topic = names::meant(name, |stream| caller.known(stream)).ok_or_else(|| {
        // Do not query the catalog: later requests would overtake this one. The client retries.
        Refusal::new(ResponseError::UnknownTopicOrPartition, format!("topic {name} is unknown to this node"))
    })?;
    if topic.is_internal() {
        return Err(Refusal::new(ResponseError::InvalidTopicException, internal::ONLY_READ.to_owned()));
    }
    if !topic.is_own() {
        let (stream, region) = (&topic.stream().name, &topic.writer().region);
        let message = format!(
            "topic {name} is a read-only view of the events that region {region} publishes to stream \
             {stream}; publish to topic {stream}"
        );
        return Err(Refusal::new(ResponseError::InvalidTopicException, message));
    }
    Ok(topic)
}

fn sent<C: Caller>(
    caller: &C,
    topic: &Topic,
    partition: i32,
    records: Option<Bytes>,
    within: Duration,
    acks: i16,
) -> Result<Sent, Refusal> {
    let lane = topic.lane(partition).ok_or_else(|| {
        let message = format!("topic {} has no partition {partition}", topic.name());
        Refusal::new(ResponseError::UnknownTopicOrPartition, message)
    })?;
    let mut batches = records::batches(records.unwrap_or_default())?;
    // Do not decompress batches for a client that may not publish. The backend rejects it later.
    let stream = topic.stream();
    if stream.rules != TopicRules::default() && caller.may_publish(lane.stream) {
        let apply = |batch| rules::apply(stream.name.as_str(), stream.rules, batch, SystemClock.now());
        batches = batches.into_iter().map(apply).collect::<Result<_, _>>()?;
    }
    let publish = |batch| Publish {
        stream: topic.stream().clone(),
        partition: lane.partition,
        batch,
        within,
        require_regions: acks == ACKS_ALL,
    };
    Ok(Sent { lane, batches: batches.into_iter().map(publish).collect() })
}

/// Stores a partition's batches and returns the result of the first one.
async fn store<C: Caller>(caller: &C, sent: Result<Sent, Refusal>) -> Result<Published, Refusal> {
    let Sent { lane, batches } = sent?;
    let all = try_join_all(batches.into_iter().map(|batch| publish(caller, lane, batch))).await?;
    Ok(all.into_iter().min_by_key(|published| published.first).unwrap_or_default())
}

async fn publish<C: Caller>(caller: &C, lane: Lane, batch: Publish) -> Result<Published, Refusal> {
    let (stream, bytes) = (batch.stream.clone(), batch.batch.clone());
    let error = match caller.publish(batch).await {
        Ok(published) => return Ok(published),
        Err(error) => error,
    };
    let mut refusal = Refusal::new(refused(&error, &bytes), error.message);
    if error.reason == Reason::ProducerExpired {
        // The Java client continues with a new epoch only if it knows the partition's start offset.
        refusal.start = start(caller, &stream, lane).await;
    }
    Err(refusal)
}

fn refused(error: &ApiError, batch: &[u8]) -> ResponseError {
    let is_damaged = || BatchView::new(batch).is_ok_and(|batch| batch.crc() != batch.computed_crc());
    match error.reason {
        // The batch may have been corrupted in transit, so the client can retry.
        Reason::BadBatch if is_damaged() => ResponseError::CorruptMessage,
        Reason::DurabilityUnavailable if error.metadata.contains_key("offset") => {
            ResponseError::NotEnoughReplicasAfterAppend
        }
        Reason::DurabilityUnavailable => ResponseError::NotEnoughReplicas,
        _ => refusals::error(error),
    }
}

async fn start<C: Caller>(caller: &C, stream: &Arc<StreamView>, lane: Lane) -> Option<Offset> {
    let extents = caller.extents(stream, None).await.ok()?;
    extents.iter().find(|extent| extent.lane == lane).map(|extent| extent.start)
}

fn said((partition, stored): (i32, Result<Published, Refusal>)) -> PartitionProduceResponse {
    let answer = PartitionProduceResponse::default().with_index(partition);
    let at_fault = |index| {
        BatchIndexAndErrorMessage::default().with_batch_index(index).with_batch_index_error_message(None)
    };
    match stored {
        // Producers use the start offset only in error responses, where it is exact.
        Ok(Published { first, start }) => {
            answer.with_base_offset(first.0 as i64).with_log_start_offset(start.0 as i64)
        }
        Err(Refusal { error, message, start, events }) => answer
            .with_record_errors(events.into_iter().map(at_fault).collect())
            .with_error_code(error.code())
            .with_error_message(Some(StrBytes::from_string(message)))
            .with_base_offset(-1)
            .with_log_start_offset(start.map_or(-1, |start| start.0 as i64)),
    }
}
