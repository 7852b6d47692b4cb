//! Implements Publish: groups the events of one request by partition and publishes a batch for each.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use meridian_batch::{
    BatchBuilder, BatchLimits, Codec, Event, Header, IdempotentProducer, ProducerSequence, decode_batch,
};
use meridian_enforcement::remap_error_event_indexes;
use meridian_metadata::catalog::{FeatureLevel, StreamRow};
use meridian_shard::KeyPartitioning;
use meridian_types::limits::PARTITIONS;
use meridian_types::{Offset, Partition, ProducerEpoch, ProducerId, Timestamp, partition_for_key};
use meridian_wire::{
    ApiError, MAX_PUBLISH_EVENTS, MAX_PUBLISH_HEADERS, PublishCounts, Reason, count_events_and_headers,
    decode_message, v1,
};

use crate::gateway::Gateway;
use crate::gateway::budgets::InternalMemoryLimits;
use crate::gateway::quota_table::limit::PUBLISH_RATE_LIMIT_KINDS;
use crate::publish::batch::{
    AckPolicy, BatchMemoryPermits, BatchSource, batch_error_to_api, deadline_from_timeout,
};
use crate::publish::idempotent::publish_idempotent;
use crate::publish::idempotent::{CandidatePartitions, partition_of_event};
use crate::publish::limits::batch_limits;
use crate::publish::resend::ResendableBatch;
use crate::quorum::no_quorum_error_for;
use crate::quotas::throttle::UNARY_CALL_QUOTA_GRACE_PERIOD;
use meridian_transport::byte_budget::BytePermit;
use meridian_transport::call_limits::{ASSUMED_BATCHES_PER_PUBLISH, BATCH_MEMORY_OVERHEAD_BYTES};
use meridian_transport::request_messages::RequestMessage;

/// Bytes that an event occupies in a batch besides its key, value and headers, rounded up.
const EVENT_OVERHEAD_BYTES: usize = 32;
/// Memory overhead of one decoded event and its result. It is budgeted because two bytes on the wire are enough to
/// create an event.
pub(super) const DECODED_EVENT_OVERHEAD_BYTES: u64 = 384;
const DECODED_HEADER_OVERHEAD_BYTES: u64 = 192;
/// Decoded events up to this size need no memory reservation, because the fixed memory allowance per request covers
/// them.
pub(crate) const MAX_DECODED_BYTES_WITHOUT_PERMIT: u64 = 256 * 1024;

// The largest publish must fit the smallest budget, or it would be rejected on every retry.
const _: () = assert!(
    MAX_PUBLISH_EVENTS as u64 * DECODED_EVENT_OVERHEAD_BYTES
        + MAX_PUBLISH_HEADERS as u64 * DECODED_HEADER_OVERHEAD_BYTES
        + PARTITIONS as u64 * BATCH_MEMORY_OVERHEAD_BYTES
        <= InternalMemoryLimits::MIN.decoded_event_bytes
);

/// Reserves memory for a request's decoded events, in addition to the memory of its encoded message.
pub(super) async fn reserve_decode_memory(
    gateway: &Gateway,
    counts: PublishCounts,
) -> Result<BytePermit, ApiError> {
    let (events, headers) = (counts.event_count as u64, counts.header_count as u64);
    let extra_batches = events.saturating_sub(ASSUMED_BATCHES_PER_PUBLISH).min(PARTITIONS.into());
    let decoded_bytes = events * DECODED_EVENT_OVERHEAD_BYTES
        + headers * DECODED_HEADER_OVERHEAD_BYTES
        + extra_batches * BATCH_MEMORY_OVERHEAD_BYTES;
    if extra_batches == 0 && decoded_bytes <= MAX_DECODED_BYTES_WITHOUT_PERMIT {
        return Ok(BytePermit::default());
    }
    // Waiting here cannot deadlock, because a holder of this memory reservation never waits for another one.
    gateway.memory_budgets().decoded_event_memory.acquire_with_timeout(decoded_bytes, "large publishes").await
}

/// Resolves the stream of a unary publish, and checks the caller's quotas and the requested durability.
pub(super) async fn admit_request(
    gateway: &Gateway,
    (name, expected_id): (Option<&v1::StreamRef>, u64),
    (durability, deadline_ms): (Option<&v1::Durability>, u64),
    event_count: usize,
    max_partition: Option<u32>,
) -> Result<(Arc<StreamRow>, AckPolicy), ApiError> {
    let mut stream = gateway.resolve_locally_stored_stream(name, expected_id).await?;
    if gateway.is_cut_off(stream.id) {
        return Err(no_quorum_error_for(gateway, stream.id));
    }
    let quotas = gateway.caller_quotas(stream.tenant);
    quotas.check_storage_and_mirroring_quotas()?;
    gateway.check_quotas(&quotas, PUBLISH_RATE_LIMIT_KINDS, UNARY_CALL_QUOTA_GRACE_PERIOD)?;
    let min_regions = gateway.required_regions(durability, &stream)?;
    // Check only for an empty request, because a request with too many events was rejected before decoding.
    if event_count == 0 {
        return Err(ApiError::new(
            Reason::InvalidArgument,
            format!("a publish request must contain 1 to {MAX_PUBLISH_EVENTS} events, not 0"),
        ));
    }
    if max_partition.is_some_and(|partition| partition >= stream.settings.partitions) {
        (_, stream) = gateway.lookup_stream_in_current_catalog(name, expected_id).await?;
    }
    gateway.partition_increases().wait_until_propagated(&stream, gateway.catalog(), gateway.region()).await;
    Ok((stream, AckPolicy { min_regions, deadline: deadline_from_timeout(deadline_ms) }))
}

/// Publishes a request's events, and returns the response with its memory permit. `keyless_partition` chooses the
/// partition of events that have neither a partition nor a key.
pub(crate) async fn publish_events(
    gateway: &Gateway,
    message: RequestMessage,
    keyless_partition: impl FnOnce() -> u32 + Send,
) -> Result<(v1::PublishResponse, BytePermit), ApiError> {
    let RequestMessage { bytes, memory_permit: mut message_permit } = message;
    let counts = count_events_and_headers(&bytes)?;
    // Memory was reserved for `ASSUMED_BATCHES_PER_PUBLISH` batches. A request cannot have more batches than events, so
    // release any excess.
    let max_batches = ASSUMED_BATCHES_PER_PUBLISH.min(counts.event_count as u64);
    message_permit = message_permit.split(bytes.len() as u64 + max_batches * BATCH_MEMORY_OVERHEAD_BYTES);
    let mut decode_permit = reserve_decode_memory(gateway, counts).await?;
    let request: v1::PublishRequest = decode_message(bytes)?;
    let max_partition = request.events.iter().filter_map(|event| event.partition).max();
    let (stream, ack_policy) = admit_request(
        gateway,
        (request.stream.as_ref(), request.stream_id),
        (request.durability.as_ref(), request.deadline_ms),
        request.events.len(),
        max_partition,
    )
    .await?;
    let (now, limits) =
        (gateway.clock().now(), batch_limits(gateway, &stream, BatchSource::MeridianClient(None)));
    if let Some(producer) = request.producer.as_ref().map(parse_producer).transpose()? {
        // Keyless events are partitioned by producer id, so that a retry goes to the same partition as the original
        // and is detected as a duplicate.
        let candidates = CandidatePartitions::new(&stream, &request.events, producer.id.0 as u32);
        let events: Vec<_> = request.events.into_iter().map(|event| event_from_wire(event, now)).collect();
        let batch = encode_batch(events.iter(), Some(producer), limits)?;
        drop(events);
        let batch_memory_permit = take_batch_memory(&batch, &mut message_permit, &mut decode_permit);
        drop(message_permit);
        let publish_result =
            publish_idempotent(gateway, &stream, candidates, batch, ack_policy, batch_memory_permit).await;
        let publish_result = publish_result.map(Ok)?;
        let results =
            (0..counts.event_count as u64).map(|index| to_event_result(&publish_result, index)).collect();
        return Ok((
            v1::PublishResponse { results },
            decode_permit.split(counts.event_count as u64 * DECODED_EVENT_OVERHEAD_BYTES),
        ));
    }
    // A shard rejects keys that were partitioned with an outdated count, so that they do not follow its barrier.
    let is_partitioned_by_key = max_partition.is_none()
        && request.events.iter().any(|event| event.key.is_some())
        && gateway.catalog().state().has_feature_level(FeatureLevel::V0_4);
    let partitioning = is_partitioned_by_key.then_some(KeyPartitioning::new(stream.settings.partitions));
    let events_by_partition = group_by_partition(&stream, request.events, keyless_partition(), now);
    let mut pending_batches = Vec::new();
    let mut results: Vec<Option<v1::EventResult>> = Vec::new();
    for (partition, events) in events_by_partition {
        let (indices, events): (Vec<usize>, Vec<Event>) = events.into_iter().unzip();
        results.resize(results.len() + indices.len(), None);
        let mut keyed_batch = None;
        let batch = encode_batch(events.iter(), None, limits);
        drop(events);
        let queued = match batch {
            Ok(batch) => {
                keyed_batch = is_partitioned_by_key.then(|| batch.clone());
                let batch_memory_permit = take_batch_memory(&batch, &mut message_permit, &mut decode_permit);
                let source = BatchSource::MeridianClient(partitioning);
                match gateway
                    .admit_and_validate_batch(
                        &stream,
                        partition,
                        batch,
                        ack_policy,
                        batch_memory_permit,
                        source,
                    )
                    .await
                {
                    Ok(checked) => ResendableBatch::enqueue(gateway, checked).await,
                    Err(error) => Err(remap_error_event_indexes(error, &indices)),
                }
            }
            Err(error) => Err(error),
        };
        pending_batches.push((partition, indices, keyed_batch, queued));
    }
    // Each batch now holds its own share of the message's memory reservation.
    drop(message_permit);
    // A request that fails as a whole gets an error status; one that fails in part has a result for each event.
    let is_single_batch = pending_batches.len() == 1;
    for (partition, indices, keyed_batch, queued) in pending_batches {
        let mut publish_result = match queued {
            Ok(queued) => queued.finish(gateway).await,
            Err(error) => Err(error),
        };
        if let Some(batch) = keyed_batch
            && publish_result.as_ref().is_err_and(|error| error.reason == Reason::PartitionsChanged)
        {
            match Box::pin(republish(gateway, &stream, partition, batch, ack_policy)).await {
                Ok(republished) => {
                    for (index, result) in indices.into_iter().zip(republished) {
                        results[index] = Some(result);
                    }
                    continue;
                }
                Err(error) => publish_result = Err(error),
            }
        }
        if let (true, Err(error)) = (is_single_batch, &publish_result) {
            return Err(error.clone());
        }
        for (i, index) in indices.into_iter().enumerate() {
            results[index] = Some(to_event_result(&publish_result, i as u64));
        }
    }
    let response = v1::PublishResponse { results: results.into_iter().flatten().collect() };
    Ok((response, decode_permit.split(counts.event_count as u64 * DECODED_EVENT_OVERHEAD_BYTES)))
}

/// Publishes the events of a batch that was rejected because the stream has more partitions than `outdated`. Returns a
/// result for each event, or an error if all fail.
async fn republish(
    gateway: &Gateway,
    outdated: &StreamRow,
    partition: Partition,
    batch: Bytes,
    ack_policy: AckPolicy,
) -> Result<Vec<v1::EventResult>, ApiError> {
    let stream = wait_for_added_partitions(gateway, outdated, ack_policy).await?;
    let source = BatchSource::MeridianClient(Some(KeyPartitioning::new(stream.settings.partitions)));
    let mut pending_batches = Vec::new();
    for (partition, events) in regroup_by_key(batch, partition, stream.settings.partitions)? {
        let (indices, events): (Vec<usize>, Vec<Event>) = events.into_iter().unzip();
        let enqueue = Box::pin(async {
            let batch = encode_batch(events.iter(), None, batch_limits(gateway, &stream, source))?;
            let memory = BatchMemoryPermits::default();
            let checked = gateway
                .validate_admitted_batch(&stream, partition, batch, ack_policy, memory, source)
                .await?;
            ResendableBatch::enqueue(gateway, checked).await
        });
        pending_batches.push((indices, enqueue.await));
    }
    let (mut results, mut errors, batch_count) = (BTreeMap::new(), Vec::new(), pending_batches.len());
    for (indices, queued) in pending_batches {
        let published = match queued {
            Ok(queued) => queued.finish(gateway).await,
            Err(error) => Err(error),
        };
        let published = published.map_err(|error| match error.reason {
            Reason::PartitionsChanged => outdated_partitions_error(&stream),
            _ => error,
        });
        for (i, index) in indices.into_iter().enumerate() {
            results.insert(index, to_event_result(&published, i as u64));
        }
        errors.extend(published.err());
    }
    // Different errors stay separate, because only some of them mean that nothing was stored.
    if errors.len() == batch_count
        && let Some(error) = errors.pop()
        && errors.iter().all(|other| other.reason == error.reason)
    {
        return Err(error);
    }
    Ok(results.into_values().collect())
}

/// Returns the stream's row once this node's catalog has more partitions than `outdated`.
async fn wait_for_added_partitions(
    gateway: &Gateway,
    outdated: &StreamRow,
    ack_policy: AckPolicy,
) -> Result<Arc<StreamRow>, ApiError> {
    let mut applied = gateway.catalog().watch_applied_entry_count();
    loop {
        let row = gateway.catalog().state().stream(outdated.id).cloned();
        let row = row.ok_or_else(|| ApiError::new(Reason::StreamNotFound, "the stream was deleted"))?;
        if row.settings.partitions > outdated.settings.partitions {
            return Ok(row);
        }
        if !matches!(tokio::time::timeout_at(ack_policy.deadline, applied.changed()).await, Ok(Ok(()))) {
            return Err(outdated_partitions_error(outdated));
        }
    }
}

fn outdated_partitions_error(stream: &StreamRow) -> ApiError {
    let message = format!(
        "cannot publish to stream {}: this node has not applied its new partition count yet. Try again; \
         these events were not stored",
        stream.name
    );
    ApiError::new(Reason::NotReady, message)
}

/// Splits a batch of `partition` among `partition_count` partitions. Events without a key keep their partition.
fn regroup_by_key(
    batch: Bytes,
    partition: Partition,
    partition_count: u32,
) -> Result<EventsByPartition, ApiError> {
    let records = decode_batch(batch, &BatchLimits::FOR_STORED_BATCHES).map_err(batch_error_to_api)?;
    let mut groups = EventsByPartition::new();
    for (index, event) in records.map(|record| record.event).enumerate() {
        let partition = event.key.as_ref().map_or(partition, |key| partition_for_key(key, partition_count));
        groups.entry(partition).or_default().push((index, event));
    }
    Ok(groups)
}

type EventsByPartition = BTreeMap<Partition, Vec<(usize, Event)>>;

/// Groups events by partition. Each event is paired with its index in the request.
fn group_by_partition(
    stream: &StreamRow,
    events: Vec<v1::Event>,
    keyless_partition: u32,
    now: Timestamp,
) -> EventsByPartition {
    let mut groups = EventsByPartition::new();
    for (index, event) in events.into_iter().enumerate() {
        let partition = partition_of_event(&event, keyless_partition, stream.settings.partitions);
        groups.entry(partition).or_default().push((index, event_from_wire(event, now)));
    }
    groups
}

pub(super) fn event_from_wire(event: v1::Event, now: Timestamp) -> Event {
    let headers = event.headers.into_iter().map(|h| Header { key: h.key, value: h.value }).collect();
    let timestamp = event.timestamp_ms.map_or(now, Timestamp);
    Event { key: event.key, value: event.value, headers, timestamp }
}

/// Reserves the memory for a batch out of `message_permit`. If that permit is too small, the rest comes from
/// `decode_permit`.
fn take_batch_memory(
    batch: &[u8],
    message_permit: &mut BytePermit,
    decode_permit: &mut BytePermit,
) -> BatchMemoryPermits {
    let needed_bytes = batch.len() as u64 + BATCH_MEMORY_OVERHEAD_BYTES;
    let message = message_permit.split(needed_bytes);
    let shortfall_bytes = needed_bytes - message.bytes();
    BatchMemoryPermits::new(message, decode_permit.split(shortfall_bytes))
}

pub(super) fn encode_batch<'a>(
    events: impl Iterator<Item = &'a Event> + Clone,
    producer: Option<IdempotentProducer>,
    limits: BatchLimits,
) -> Result<Bytes, ApiError> {
    let capacity_bytes = events.clone().map(|event| event.payload_bytes() + EVENT_OVERHEAD_BYTES).sum();
    let mut builder = BatchBuilder::new(Codec::None).with_limits(limits).with_capacity(capacity_bytes);
    if let Some(producer) = producer {
        builder = builder.with_producer(producer);
    }
    for event in events {
        builder.push(event).map_err(batch_error_to_api)?;
    }
    builder.build().map_err(batch_error_to_api)
}

fn parse_producer(producer: &v1::Producer) -> Result<IdempotentProducer, ApiError> {
    let epoch = i16::try_from(producer.epoch).ok().filter(|epoch| *epoch >= 0);
    let (Some(epoch), Some(base_sequence)) = (epoch, ProducerSequence::new(producer.sequence)) else {
        return Err(ApiError::new(
            Reason::InvalidArgument,
            "producer.epoch must be 0 to 32767, and producer.sequence must not be negative",
        ));
    };
    if producer.id < 0 {
        return Err(ApiError::new(
            Reason::InvalidArgument,
            "producer.id must be an id that InitProducer returned",
        ));
    }
    Ok(IdempotentProducer { id: ProducerId(producer.id), epoch: ProducerEpoch(epoch), base_sequence })
}

fn to_event_result(published: &Result<v1::PublishedBatch, ApiError>, index: u64) -> v1::EventResult {
    use v1::event_result::Result as Outcome;
    let result = match published {
        Ok(published) => {
            let mut position = published.first.clone().unwrap_or_default();
            position.offset = Offset(position.offset).plus(index).0;
            Outcome::Position(position)
        }
        Err(error) => Outcome::Error(error.clone().into()),
    };
    v1::EventResult { result: Some(result), duplicate: false }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_batch_is_split_by_the_new_partition_count() {
        let mut keys = (0..100).map(|no: u32| Bytes::from(no.to_string()));
        let key = keys.find(|key| partition_for_key(key, 4) == Partition(3));
        let events = [key.clone(), None, key].map(|key| Event { key, ..Event::default() });
        let batch = encode_batch(events.iter(), None, BatchLimits::DEFAULT).unwrap();
        let mut placed = Vec::new();
        for (partition, events) in regroup_by_key(batch, Partition(1), 4).unwrap() {
            placed.extend(events.iter().map(|(index, _)| (partition.0, *index)));
        }
        assert_eq!(placed, [(1, 1), (3, 0), (3, 2)]);
    }
}
