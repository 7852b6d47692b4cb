//! Implements Publish: groups the events of one request by partition and publishes a batch for each.

use std::collections::BTreeMap;

use meridian_batch::{BatchBuilder, Codec, Event, Header, Limits, Producer, Sequence};
use meridian_metadata::catalog::StreamRow;
use meridian_types::limits::PARTITIONS;
use meridian_types::{Offset, Partition, ProducerEpoch, ProducerId, Timestamp};
use meridian_wire::{ApiError, PUBLISH_EVENTS, PublishCounts, Reason, count_publish, decode, v1};

use crate::gateway::Gateway;
use crate::gateway::quota_table::limit::PUBLISHING;
use crate::publish::batch::{Awaited, BatchMemory, Sender, batch_error, deadline};
use crate::publish::idempotent::publish_once;
use crate::publish::idempotent::{Candidates, partition_of};
use crate::publish::limits::limits_of;
use crate::quotas::holding::GRACE;
use meridian_transport::byte_budget::BytePermit;
use meridian_transport::call_limits::{BATCH_OVERHEAD, PUBLISH_BATCHES};
use meridian_transport::request_messages::RequestMessage;

/// Bytes that an event occupies in a batch besides its key, value and headers, rounded up.
const EVENT_OVERHEAD: usize = 32;
/// Memory overhead of a decoded event with its result, and of a header. Two bytes on the wire are enough to create one.
const EVENT_MEMORY: u64 = 384;
const HEADER_MEMORY: u64 = 192;
/// Decoded events up to this size need no permit, because the per-request memory bound covers them.
pub(crate) const FREE_MEMORY: u64 = 256 * 1024;

/// Acquires a permit for the decoded events, in addition to the message's.
async fn room_for_events(gateway: &Gateway, counts: PublishCounts) -> Result<BytePermit, ApiError> {
    let (events, headers) = (counts.events as u64, counts.headers as u64);
    let batches = events.saturating_sub(PUBLISH_BATCHES).min(PARTITIONS.into());
    let bytes = events * EVENT_MEMORY + headers * HEADER_MEMORY + batches * BATCH_OVERHEAD;
    if batches == 0 && bytes <= FREE_MEMORY {
        return Ok(BytePermit::default());
    }
    // Holders of this permit wait for no other one, so there is no deadlock.
    gateway.budgets().decoded.acquire_soon(bytes, "large publishes").await
}

/// Publishes a request's events, and returns the response with its permit. `keyless` chooses the partition of events
/// that have neither a partition nor a key.
pub(crate) async fn publish_events(
    gateway: &Gateway,
    arrived: RequestMessage,
    keyless: impl FnOnce() -> u32 + Send,
) -> Result<(v1::PublishResponse, BytePermit), ApiError> {
    let RequestMessage { bytes, taken: mut held } = arrived;
    let counts = count_publish(&bytes)?;
    // There cannot be more batches than events, so release the rest of the permit.
    let batches = PUBLISH_BATCHES.min(counts.events as u64);
    held = held.split(bytes.len() as u64 + batches * BATCH_OVERHEAD);
    let mut decoded = room_for_events(gateway, counts).await?;
    let request: v1::PublishRequest = decode(bytes)?;
    let (_, mut stream) = gateway.stream_meant(request.stream.as_ref(), request.stream_id).await?;
    let payer = gateway.payer(stream.tenant);
    payer.check_booked()?;
    gateway.check_quotas(&payer, PUBLISHING, GRACE)?;
    let regions = gateway.regions_wanted(request.durability.as_ref(), &stream)?;
    // Requests with too many events were rejected before decoding.
    if request.events.is_empty() {
        return Err(ApiError::new(
            Reason::InvalidArgument,
            format!("a publish request must contain 1 to {PUBLISH_EVENTS} events, not 0"),
        ));
    }
    let named = request.events.iter().filter_map(|event| event.partition).max();
    if named.is_some_and(|partition| partition >= stream.settings.partitions) {
        (_, stream) = gateway.current_stream(request.stream.as_ref(), request.stream_id).await?;
    }
    gateway.grown_streams().until_all_know(&stream, gateway.catalog(), gateway.region()).await;
    let awaited = Awaited { regions, deadline: deadline(request.deadline_ms) };
    let (now, limits) = (gateway.clock().now(), limits_of(gateway, &stream, Sender::Client(None)));
    if let Some(producer) = request.producer.as_ref().map(producer_of).transpose()? {
        // Keyless events are partitioned by producer id, so that retries find their originals.
        let candidates = Candidates::new(&stream, &request.events, producer.id.0 as u32);
        let events = request.events.into_iter().map(|event| event_of(event, now)).collect();
        let batch = encode(events, Some(producer), limits)?;
        let room = room_of(&batch, &mut held, &mut decoded);
        drop(held);
        let published = publish_once(gateway, &stream, candidates, batch, awaited, room).await;
        let published = published.map(Ok)?;
        let results = (0..counts.events as u64).map(|place| event_result(&published, place)).collect();
        return Ok((v1::PublishResponse { results }, decoded.split(counts.events as u64 * EVENT_MEMORY)));
    }
    let by_partition = split(&stream, request.events, keyless(), now);
    let mut begun = Vec::new();
    let mut results: Vec<Option<v1::EventResult>> = Vec::new();
    for (partition, events) in by_partition {
        let (places, events): (Vec<usize>, Vec<Event>) = events.into_iter().unzip();
        results.resize(results.len() + places.len(), None);
        let started = match encode(events, None, limits) {
            Ok(batch) => {
                let room = room_of(&batch, &mut held, &mut decoded);
                match gateway.check_publish(&stream, partition, batch, awaited, room, Sender::Client(None)) {
                    Ok(checked) => gateway.queue_in_time(checked).await,
                    Err(error) => Err(error),
                }
            }
            Err(error) => Err(error),
        };
        begun.push((places, started));
    }
    // Each batch now holds its own share of the permit.
    drop(held);
    // A request that fails as a whole gets an error status; one that fails in part has a result for each event.
    let only = begun.len() == 1;
    for (places, started) in begun {
        let published = match started {
            Ok(started) => gateway.finish_publish(started).await,
            Err(error) => Err(error),
        };
        if let (true, Err(error)) = (only, &published) {
            return Err(error.clone());
        }
        for (i, place) in places.into_iter().enumerate() {
            results[place] = Some(event_result(&published, i as u64));
        }
    }
    let answer = v1::PublishResponse { results: results.into_iter().flatten().collect() };
    Ok((answer, decoded.split(counts.events as u64 * EVENT_MEMORY)))
}

/// Groups events by partition, each with its index in the request.
fn split(
    stream: &StreamRow,
    events: Vec<v1::Event>,
    keyless: u32,
    now: Timestamp,
) -> BTreeMap<Partition, Vec<(usize, Event)>> {
    let mut split: BTreeMap<Partition, Vec<(usize, Event)>> = BTreeMap::new();
    for (place, event) in events.into_iter().enumerate() {
        let partition = partition_of(&event, keyless, stream.settings.partitions);
        split.entry(partition).or_default().push((place, event_of(event, now)));
    }
    split
}

fn event_of(event: v1::Event, now: Timestamp) -> Event {
    let headers = event.headers.into_iter().map(|h| Header { key: h.key, value: h.value }).collect();
    let timestamp = event.timestamp_ms.map_or(now, Timestamp);
    Event { key: event.key, value: event.value, headers, timestamp }
}

/// Takes a batch's permits from the message's permit, and any remainder from that of the decoded events.
fn room_of(batch: &[u8], held: &mut BytePermit, decoded: &mut BytePermit) -> BatchMemory {
    let needed = batch.len() as u64 + BATCH_OVERHEAD;
    let message = held.split(needed);
    let missing = needed - message.bytes();
    BatchMemory::new(message, decoded.split(missing))
}

fn encode(events: Vec<Event>, producer: Option<Producer>, limits: Limits) -> Result<bytes::Bytes, ApiError> {
    let room = events.iter().map(|event| event.bytes() + EVENT_OVERHEAD).sum();
    let mut builder = BatchBuilder::new(Codec::None).with_limits(limits).with_room_for(room);
    if let Some(producer) = producer {
        builder = builder.with_producer(producer);
    }
    for event in &events {
        builder.push(event).map_err(batch_error)?;
    }
    builder.build().map_err(batch_error)
}

fn producer_of(producer: &v1::Producer) -> Result<Producer, ApiError> {
    let epoch = i16::try_from(producer.epoch).ok().filter(|epoch| *epoch >= 0);
    let (Some(epoch), Some(sequence)) = (epoch, Sequence::new(producer.sequence)) else {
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
    Ok(Producer { id: ProducerId(producer.id), epoch: ProducerEpoch(epoch), sequence })
}

fn event_result(published: &Result<v1::PublishedBatch, ApiError>, place: u64) -> v1::EventResult {
    use v1::event_result::Result as Outcome;
    let result = match published {
        Ok(published) => {
            let mut position = published.first.clone().unwrap_or_default();
            position.offset = Offset(position.offset).plus(place).0;
            Outcome::Position(position)
        }
        Err(error) => Outcome::Error(error.clone().into()),
    };
    v1::EventResult { result: Some(result) }
}
