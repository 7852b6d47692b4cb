//! Tests that readers of a lane receive the same responses regardless of which of them encodes a batch.

use meridian_batch::{BatchBuilder, Codec, Event, with_offset_and_epoch};
use meridian_types::{LogEpoch, Origin, Partition, RegionId, StreamId, Timestamp};
use meridian_wire::v1::subscribe_start::Format;
use meridian_wire::{GRPC_PREFIX_BYTES, decode_message};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::gateway::shared_readers::SharedResponseCaches;
use crate::subscribe::delivery_format::{
    DeliveryFormat, ResponseWithCreditCost, batch_response, skipped_offsets_response,
};
use meridian_reads::lane_read::LaneBatch;
use meridian_transport::byte_budget::ByteBudget;

const LANE: Lane = Lane { stream: StreamId(1), partition: Partition(7), origin: Origin::first(RegionId(3)) };

fn decode_messages(mut framed: Bytes) -> Vec<v1::SubscribeResponse> {
    let mut messages = Vec::new();
    while !framed.is_empty() {
        let prefix = framed.split_to(GRPC_PREFIX_BYTES);
        let message_len = u32::from_be_bytes(prefix[1..].try_into().unwrap());
        messages.push(decode_message(framed.split_to(message_len as usize)).unwrap());
    }
    messages
}

/// Generates mostly small batches with an occasional large one.
fn random_batches(rng: &mut StdRng) -> Vec<LaneBatch> {
    let mut batches: Vec<LaneBatch> = Vec::new();
    for hlc in 0..60 {
        let mut builder = BatchBuilder::new(if rng.random_bool(0.5) { Codec::None } else { Codec::Lz4 });
        let value_bytes = if rng.random_bool(0.05) { 30_000 } else { rng.random_range(0..1000) };
        for _ in 0..rng.random_range(1..4) {
            let value = Some(Bytes::from(vec![hlc as u8; value_bytes]));
            let timestamp = Timestamp(rng.random_range(0..100));
            builder.push(&Event { value, timestamp, ..Event::default() }).unwrap();
        }
        let base_offset = batches.last().map_or(Offset(0), LaneBatch::next_offset);
        let event_count = builder.event_count();
        let batch = with_offset_and_epoch(builder.build().unwrap(), base_offset, LogEpoch(1));
        batches.push(LaneBatch {
            hole_len: 0,
            base_offset,
            event_count,
            hlc,
            batch,
            transaction_status: Default::default(),
        });
    }
    batches
}

fn response_parts(format: DeliveryFormat, batch: &LaneBatch) -> Vec<ResponseWithCreditCost> {
    if format.sends_whole_batch(batch) {
        return vec![batch_response(LANE, batch.clone(), batch.base_offset)];
    }
    format.split_batch(LANE, batch.clone(), batch.base_offset).unwrap().map(Result::unwrap).collect()
}

/// The responses that a reader receives and the credit they cost.
#[derive(Debug, PartialEq)]
struct ReaderOutput {
    messages: Vec<v1::SubscribeResponse>,
    consumed_credit: u64,
}

/// Returns the output of a reader that encodes every batch itself.
fn encode_without_sharing(format: DeliveryFormat, batches: &[LaneBatch]) -> ReaderOutput {
    let mut output = ReaderOutput { messages: Vec::new(), consumed_credit: 0 };
    for part in batches.iter().flat_map(|batch| response_parts(format, batch)) {
        output.messages.push(v1::SubscribeResponse { response: Some(part.response) });
        output.consumed_credit += part.credit_bytes;
    }
    output
}

/// Encodes `batches` as a reader that can reuse responses encoded by other readers. Returns the reader's output, and
/// the number of batches that the reader had to encode itself.
fn encode_with_shared_cache(
    stream_readers: &StreamResponseCache,
    format: DeliveryFormat,
    batches: &[LaneBatch],
) -> (ReaderOutput, usize) {
    let cache_key = format.shareable_response_encoding().map(|cache_key| (LANE, cache_key));
    let selections: Vec<_> =
        batches.iter().map(|batch| BatchSelection::Deliver(batch.clone(), batch.base_offset)).collect();
    let mut packer = ResponsePacker::default();
    packer.start_lane(BytePermit::default(), batches.iter().map(|batch| batch.batch.len()).sum());
    let (mut sent_bytes, mut consumed_credit, mut index, mut encoded_batches) = (Vec::new(), 0, 0, 0);
    loop {
        if let Some(cache_key) = cache_key {
            let added_from_cache =
                packer.add_cached_responses(stream_readers, cache_key, &selections[index..]);
            (consumed_credit, index) = (
                consumed_credit + added_from_cache.flow_control_credit,
                index + added_from_cache.batch_count,
            );
        }
        let Some(batch) = batches.get(index) else { break };
        if cache_key.is_some() {
            packer.begin_shared_responses();
        }
        for part in response_parts(format, batch) {
            consumed_credit += part.credit_bytes;
            let chunk = packer.add(part.response, part.credit_bytes as usize);
            sent_bytes.extend(chunk.into_iter().flat_map(|(chunk, _)| chunk));
        }
        if let Some(cache_key) = cache_key {
            packer.share_buffered_responses(
                stream_readers,
                cache_key,
                (batch.base_offset, batch.next_offset()),
            );
        }
        (index, encoded_batches) = (index + 1, encoded_batches + 1);
    }
    sent_bytes.extend(packer.take_chunk().into_iter().flat_map(|(last, _)| last));
    (ReaderOutput { messages: decode_messages(sent_bytes.into()), consumed_credit }, encoded_batches)
}

#[test]
fn readers_with_same_format_share_encoded_responses() {
    let format_for = |start: v1::SubscribeStart| DeliveryFormat::from_request(&start).unwrap();
    let events = v1::SubscribeStart { format: Format::Events.into(), ..Default::default() };
    let formats = [
        format_for(v1::SubscribeStart::default()),
        format_for(v1::SubscribeStart { max_message_bytes: 5 << 20, ..Default::default() }),
        format_for(events.clone()),
        format_for(v1::SubscribeStart { not_before_ms: Some(50), ..events }),
    ];
    for seed in 0..20 {
        let mut rng = StdRng::seed_from_u64(seed);
        let (stream_readers, batches) =
            (SharedResponseCaches::default().register_reader(LANE.stream), random_batches(&mut rng));
        let mut readers: Vec<_> = formats.iter().cycle().take(16).map(|format| (*format, 0)).collect();
        let (mut total_batches, mut encoded_batches) = (0, 0);
        for end in 1..=batches.len() {
            for (format, next) in &mut readers {
                if end < batches.len() && rng.random_bool(0.7) {
                    continue;
                }
                let new_batches = &batches[std::mem::replace(next, end)..end];
                let (output, self_encoded) = encode_with_shared_cache(&stream_readers, *format, new_batches);
                assert_eq!(output, encode_without_sharing(*format, new_batches), "seed {seed}");
                (total_batches, encoded_batches) =
                    (total_batches + new_batches.len(), encoded_batches + self_encoded);
            }
        }
        // Sharing cannot avoid all encoding: a quarter of the readers encode every batch themselves, and every reader
        // encodes the large batches.
        assert!(3 * encoded_batches < 2 * total_batches, "seed {seed}: {encoded_batches} of {total_batches}");
    }
}

#[test]
fn packs_lanes_and_permits_together() {
    let budget = ByteBudget::new(1000);
    let other_lane = Lane { partition: Partition(8), ..LANE };
    let batch = |bytes| LaneBatch {
        hole_len: 0,
        base_offset: Offset(5),
        event_count: 2,
        hlc: 1,
        batch: vec![1; bytes].into(),
        transaction_status: Default::default(),
    };
    let mut packer = ResponsePacker::default();
    packer.start_lane(budget.try_acquire(100).unwrap(), 100);
    assert!(packer.add(skipped_offsets_response(LANE, Offset(0), Offset(5)).response, 0).is_none());
    assert!(packer.add(batch_response(LANE, batch(60), Offset(5)).response, 60).is_none());
    packer.add_packed_bytes(60);
    assert!(packer.add(skipped_offsets_response(LANE, Offset(7), Offset(9)).response, 0).is_none());
    packer.finish_lane();
    assert_eq!(budget.used_bytes(), 60, "the rest was read for nothing");
    packer.start_lane(budget.try_acquire(50).unwrap(), 50);
    assert!(packer.add(skipped_offsets_response(other_lane, Offset(9), Offset(10)).response, 0).is_none());
    assert!(packer.add(batch_response(other_lane, batch(50), Offset(5)).response, 50).is_none());
    packer.add_packed_bytes(50);
    packer.finish_lane();
    let (chunk, permit) = packer.take_chunk().unwrap();
    assert_eq!((permit.bytes(), budget.used_bytes()), (110, 110));
    let expected = [
        skipped_offsets_response(LANE, Offset(0), Offset(5)),
        batch_response(LANE, batch(60), Offset(5)),
        skipped_offsets_response(LANE, Offset(7), Offset(9)),
        skipped_offsets_response(other_lane, Offset(9), Offset(10)),
        batch_response(other_lane, batch(50), Offset(5)),
    ];
    let expected = expected.map(|part| v1::SubscribeResponse { response: Some(part.response) });
    assert_eq!(decode_messages(chunk), expected);
    drop(permit);
    assert!(packer.take_chunk().is_none() && budget.used_bytes() == 0);
}
