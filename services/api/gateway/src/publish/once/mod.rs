//! Implements PublishOnce: stores each event unless its idempotency key has been used
//! (docs/internals/idempotency-keys.md).

mod attempt;
mod leader;
mod plan;
pub mod route;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_enforcement::remap_error_event_indexes;
use meridian_metadata::catalog::{FeatureLevel, StreamRow};
use meridian_reads::generations::SWITCH_WAIT_TIMEOUT;
use meridian_transport::byte_budget::BytePermit;
use meridian_transport::request_messages::RequestMessage;
use meridian_types::Partition;
use meridian_wire::{ApiError, Reason, count_idempotent_events_and_headers, decode_message, v1};
use tokio::time::Instant;

use self::attempt::{Admission, Attempt, PendingEvent};
use self::plan::{KeyedEvent, error_result, has_position};
use crate::gateway::Gateway;
use crate::publish::batch::{AckPolicy, BatchMemoryPermits, BatchSource, ELECTION_WAIT_TIMEOUT};
use crate::publish::events::{
    DECODED_EVENT_OVERHEAD_BYTES, admit_request, encode_batch, event_from_wire, reserve_decode_memory,
};
use crate::publish::limits::batch_limits;

const ATTEMPT_INTERVAL: Duration = Duration::from_millis(20);

/// Marks an in-process call whose events all have one idempotency key, which stands for the whole batch.
#[derive(Clone, Copy)]
pub struct BatchUnderOneKey;

/// Publishes a request's events, and returns the response with its memory permit.
pub(crate) async fn publish_once(
    gateway: &Gateway,
    message: RequestMessage,
    batch: Option<BatchUnderOneKey>,
) -> Result<(v1::PublishResponse, BytePermit), ApiError> {
    let RequestMessage { bytes, memory_permit: message_permit } = message;
    let counts = count_idempotent_events_and_headers(&bytes)?;
    let mut decode_permit = reserve_decode_memory(gateway, counts).await?;
    let request: v1::PublishOnceRequest = decode_message(bytes.clone())?;
    let max_partition = request.events.iter().filter_map(|keyed| keyed.event.as_ref()?.partition).max();
    let (stream, ack_policy) = admit_request(
        gateway,
        (request.stream.as_ref(), request.stream_id),
        (request.durability.as_ref(), request.deadline_ms),
        request.events.len(),
        max_partition,
    )
    .await?;
    if !gateway.catalog().state().has_feature_level(FeatureLevel::V0_4) {
        Box::pin(gateway.require_feature_level(FeatureLevel::V0_4)).await?;
    }
    gateway.admit_publish(&stream, &bytes)?;
    // The call keeps its memory while it waits for other regions.
    let waiting_permit = (ack_policy.min_regions > 1
        || gateway.catalog().state().domain_of(stream.id).is_some())
    .then(|| gateway.home_forwarder().admit_domain_batch(bytes.len()))
    .transpose()?;
    let (now, mut scratch) = (gateway.clock().now(), Vec::new());
    let events = request.events.into_iter().map(|v1::IdempotentEvent { idempotency_key, event }| {
        let event = event.unwrap_or_default();
        KeyedEvent::new(idempotency_key, event.partition, event_from_wire(event, now), &mut scratch)
    });
    let (gateway, mut events) = (gateway.clone(), events.collect::<Vec<_>>());
    if batch.is_some() {
        KeyedEvent::bind_batch(&mut events);
    }
    // A task keeps the memory reserved until the shards have replied, even if the client disconnects.
    let task = tokio::spawn(async move {
        let _permits = (message_permit, waiting_permit);
        let results = publish_events(&gateway, stream, &events, ack_policy).await?;
        let permit = decode_permit.split(events.len() as u64 * DECODED_EVENT_OVERHEAD_BYTES);
        Ok((v1::PublishResponse { results }, permit))
    });
    task.await.unwrap_or_else(|_| Err(ApiError::new(Reason::NotReady, "the node is stopping")))
}

/// Returns a result for each event, or an error if none has a result of its own.
async fn publish_events(
    gateway: &Gateway,
    stream: Arc<StreamRow>,
    events: &[KeyedEvent],
    ack_policy: AckPolicy,
) -> Result<Vec<v1::EventResult>, ApiError> {
    let mut results: Vec<Option<v1::EventResult>> = vec![None; events.len()];
    let (mut pending, mut rivals, mut repeats) = (Vec::new(), Vec::new(), Vec::new());
    let (mut first_by_key, mut first_by_content) = (HashMap::new(), HashMap::new());
    let is_valid = validate(gateway, &stream, events, ack_policy).await.is_ok();
    for (index, event) in events.iter().enumerate() {
        if !is_valid && let Err(error) = validate(gateway, &stream, &events[index..=index], ack_policy).await
        {
            if error.reason.is_passing() {
                return Err(error);
            }
            let admission = Admission::Rejected(Box::new(remap_error_event_indexes(error, &[index])));
            pending.push(PendingEvent { index, event, admission });
            continue;
        }
        let first = *first_by_key.entry(event.hashed.id).or_insert(index);
        let original = match events[first].hashed == event.hashed {
            true => first,
            false => *first_by_content.entry((first, event.hashed.content_hash)).or_insert(index),
        };
        if original != index {
            repeats.push((index, original));
        } else if first != index {
            rivals.push((index, first));
            pending.push(PendingEvent { index, event, admission: Admission::Rival });
        } else {
            pending.push(PendingEvent { index, event, admission: Admission::Admitted });
        }
    }
    let (started_at, mut retry_until) = (Instant::now(), Instant::now() + ELECTION_WAIT_TIMEOUT);
    let mut earlier_error = None;
    loop {
        let attempt = Attempt::run(gateway, stream.id, ack_policy, &mut pending, &mut results);
        let Err(error) = Box::pin(attempt).await else { break };
        let (catalog, now) = (gateway.catalog().state(), Instant::now());
        if catalog.moves().is_switching(stream.id) || catalog.homes().pending_conversion(stream.id).is_some()
        {
            retry_until = (now + ELECTION_WAIT_TIMEOUT).min(started_at + SWITCH_WAIT_TIMEOUT);
        }
        if error.reason == Reason::NotLeader && now + ATTEMPT_INTERVAL < retry_until.min(ack_policy.deadline)
        {
            earlier_error = Some(error);
            tokio::time::sleep(ATTEMPT_INTERVAL).await;
            continue;
        }
        // Some errors tell clients that nothing was stored, which an earlier attempt can have made untrue.
        let error = earlier_error.filter(|_| error.reason != Reason::DeadlineExceeded).unwrap_or(error);
        if results.iter().all(Option::is_none) {
            return Err(error);
        }
        pending.iter().for_each(|event| results[event.index] = Some(error_result(error.clone())));
        break;
    }
    for (index, first) in rivals {
        if results[first].as_ref().is_some_and(has_position)
            && !results[index].as_ref().is_some_and(has_position)
        {
            results[index] = Some(error_result(events[index].reuse_error()));
        }
    }
    for (index, original) in repeats {
        results[index] = results[original]
            .clone()
            .map(|result| v1::EventResult { duplicate: has_position(&result), ..result });
    }
    let results: Option<Vec<_>> = results.into_iter().collect();
    results.ok_or_else(|| ApiError::new(Reason::Internal, "a shard did not report on every idempotency key"))
}

/// Checks events as a `Publish` call would, so that a rejected event does not claim its key.
async fn validate(
    gateway: &Gateway,
    stream: &StreamRow,
    events: &[KeyedEvent],
    ack_policy: AckPolicy,
) -> Result<(), ApiError> {
    events.iter().try_for_each(KeyedEvent::check_key)?;
    let source = BatchSource::MeridianClient(None);
    let batch =
        encode_batch(events.iter().map(|keyed| &keyed.event), None, batch_limits(gateway, stream, source))?;
    let partition = Partition(events.iter().filter_map(|event| event.explicit_partition).max().unwrap_or(0));
    let memory = BatchMemoryPermits::default();
    Box::pin(gateway.validate_admitted_batch(stream, partition, batch, ack_policy, memory, source))
        .await
        .map(drop)
}
