//! Shared test helpers: event generators and builders for malformed batches.

use bytes::{BufMut, Bytes};
use meridian_batch::layout::{
    ATTRIBUTES_POSITION, BATCH_LENGTH_POSITION, CRC_POSITION, HEADER_BYTES, MAGIC_POSITION,
};
use meridian_batch::{
    BatchBuilder, Codec, Event, Header, IdempotentProducer, MAX_TIMESTAMP_MS, ProducerSequence,
};
use meridian_types::{ProducerEpoch, ProducerId, Timestamp};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;

pub fn codecs() -> impl Strategy<Value = Codec> {
    proptest::sample::select(&Codec::ALL[..])
}

fn compressible_bytes() -> impl Strategy<Value = Bytes> {
    // Repeat bytes so that every codec can compress them. The sizes straddle the one-byte varint limit and the codecs'
    // block sizes.
    (vec(any::<u8>(), 0..40), prop_oneof![8 => 0..8usize, 1 => 1000..3000usize])
        .prop_map(|(pattern, repeats)| Bytes::from(pattern.repeat(repeats)))
}

fn header_strategy() -> impl Strategy<Value = Header> {
    ("[a-zé-]{0,12}", option::of(compressible_bytes())).prop_map(|(key, value)| Header { key, value })
}

fn any_timestamp() -> impl Strategy<Value = Timestamp> {
    let max_timestamp = MAX_TIMESTAMP_MS as u64;
    prop_oneof![Just(0), Just(max_timestamp), 0..=max_timestamp, 1_700_000_000_000..1_700_000_100_000u64]
        .prop_map(Timestamp)
}

pub fn events() -> impl Strategy<Value = Vec<Event>> {
    let event = (
        option::of(compressible_bytes()),
        option::of(compressible_bytes()),
        vec(header_strategy(), 0..4),
        any_timestamp(),
    )
        .prop_map(|(key, value, headers, timestamp)| Event { key, value, headers, timestamp });
    vec(event, 1..20)
}

pub fn producers() -> impl Strategy<Value = Option<IdempotentProducer>> {
    option::of((0..i64::MAX, 0..i16::MAX, 0..=i32::MAX).prop_map(|(id, epoch, sequence)| {
        IdempotentProducer {
            id: ProducerId(id),
            epoch: ProducerEpoch(epoch),
            base_sequence: ProducerSequence::new(sequence).unwrap(),
        }
    }))
}

pub fn build_batch(codec: Codec, producer: Option<IdempotentProducer>, events: &[Event]) -> Bytes {
    let mut builder = BatchBuilder::new(codec);
    if let Some(producer) = producer {
        builder = builder.with_producer(producer);
    }
    for event in events {
        builder.push(event).unwrap();
    }
    builder.build().unwrap()
}

/// Three events that every codec makes smaller.
pub fn sample_events() -> Vec<Event> {
    (0..3u8)
        .map(|n| Event {
            key: Some(Bytes::from(format!("key-{n}"))),
            value: Some(Bytes::from("a value that repeats itself, ".repeat(8))),
            headers: vec![Header { key: "trace".into(), value: Some(Bytes::from(vec![n; 16])) }],
            timestamp: Timestamp(1_700_000_000_000 + u64::from(n)),
        })
        .collect()
}

/// Builds a batch of [`sample_events`] and asserts that `codec` was actually used.
pub fn sample_batch(codec: Codec) -> Bytes {
    let batch = build_batch(codec, None, &sample_events());
    assert_eq!(batch[ATTRIBUTES_POSITION + 1], codec.id());
    batch
}

/// Corrects the length, magic and CRC, so that a malformed batch passes those checks.
pub fn repair_header(batch: &mut [u8]) {
    let batch_length = (batch.len() - 12) as i32;
    batch[BATCH_LENGTH_POSITION..BATCH_LENGTH_POSITION + 4].copy_from_slice(&batch_length.to_be_bytes());
    batch[MAGIC_POSITION] = 2;
    let crc = crc32c(&batch[ATTRIBUTES_POSITION..]);
    batch[CRC_POSITION..CRC_POSITION + 4].copy_from_slice(&crc.to_be_bytes());
}

/// A bitwise CRC-32C, independent of the implementation under test.
fn crc32c(bytes: &[u8]) -> u32 {
    let mut crc = !0u32;
    for byte in bytes {
        crc ^= u32::from(*byte);
        for _ in 0..8 {
            crc = (crc >> 1) ^ (0x82f6_3b78 & (crc & 1).wrapping_neg());
        }
    }
    !crc
}

/// Builds a batch with a valid CRC around arbitrary `records`, declaring `count` events at time 0.
pub fn raw_batch(attributes: i16, count: i32, records: &[u8]) -> Vec<u8> {
    let mut batch = Vec::with_capacity(HEADER_BYTES + records.len());
    batch.put_bytes(0, ATTRIBUTES_POSITION);
    batch.put_i16(attributes);
    batch.put_i32(count.wrapping_sub(1));
    batch.put_i64(0);
    batch.put_i64(0);
    batch.put_i64(-1);
    batch.put_i16(-1);
    batch.put_i32(-1);
    batch.put_i32(count);
    batch.put_slice(records);
    repair_header(&mut batch);
    batch
}

/// The shortest valid record: no key, value or headers.
pub const MINIMAL_RECORD: [u8; 7] = [12, 0, 0, 0, 1, 1, 0];
