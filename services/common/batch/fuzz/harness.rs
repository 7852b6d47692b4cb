//! Invariants that must hold for any input, shared by the fuzz targets and `tests/batch/seeded.rs`.
#![allow(dead_code, missing_docs)] // Each fuzz target uses only some of these functions.

use bytes::Bytes;
use meridian_batch::layout::{ATTRIBUTES_POSITION, BATCH_LENGTH_POSITION, CRC_POSITION, MAGIC_POSITION};
use meridian_batch::{
    BatchBuilder, BatchLimits, BatchView, Codec, Event, HEADER_BYTES, Header, IdempotentProducer,
    MAX_TIMESTAMP_MS, ProducerSequence, decode_batch, validate_batch,
};
use meridian_types::{Offset, ProducerEpoch, ProducerId, Timestamp};

/// Small limits, so that fuzzed inputs reach them.
const LIMITS: BatchLimits = BatchLimits {
    max_batch_bytes: 64 * 1024,
    max_uncompressed_bytes: 96 * 1024,
    max_event_bytes: 8 * 1024,
    max_headers_per_event: 16,
    max_events: 500,
};

/// Runs `check_batch` on arbitrary bytes, and again after correcting their length, magic and CRC fields.
pub fn check_arbitrary_bytes(data: &[u8]) {
    check_batch(data);
    if data.len() >= HEADER_BYTES {
        let mut repaired_batch = data.to_vec();
        repair_header(&mut repaired_batch);
        check_batch(&repaired_batch);
    }
}

/// Corrects the length, magic and CRC. `batch` must be at least as long as a header.
pub fn repair_header(batch: &mut [u8]) {
    let batch_length = (batch.len() - (BATCH_LENGTH_POSITION + 4)) as i32;
    batch[BATCH_LENGTH_POSITION..BATCH_LENGTH_POSITION + 4].copy_from_slice(&batch_length.to_be_bytes());
    batch[MAGIC_POSITION] = 2;
    let Ok(view) = BatchView::new(batch) else { panic!("length and magic are right") };
    let crc = view.computed_crc();
    batch[CRC_POSITION..ATTRIBUTES_POSITION].copy_from_slice(&crc.to_be_bytes());
}

/// Checks that `validate` and `decode` agree, and that an accepted batch respects the limits, has consecutive offsets
/// and can be re-encoded.
fn check_batch(data: &[u8]) {
    let bytes = Bytes::copy_from_slice(data);
    let batch_info = match (validate_batch(data, &LIMITS), decode_batch(bytes.clone(), &LIMITS)) {
        (Ok(batch_info), Ok(records)) => {
            assert_eq!(records.info(), &batch_info);
            batch_info
        }
        (Err(error), Err(decode_error)) => {
            assert_eq!(error, decode_error);
            assert!(!error.to_string().is_empty());
            return;
        }
        (validated, decoded) => panic!("validate and decode disagree: {validated:?}, {decoded:?}"),
    };
    assert!(
        data.len() <= LIMITS.max_batch_bytes
            && batch_info.uncompressed_bytes <= LIMITS.max_uncompressed_bytes
    );
    let Ok(view) = BatchView::new(data) else { panic!("validated, but not a batch") };
    let Offset(base) = view.base_offset();
    let Ok(records) = decode_batch(bytes, &LIMITS) else {
        panic!(
            "internal error: a batch passed validation but could not be decoded; please report this as a bug"
        )
    };
    let records: Vec<_> = records.collect();
    assert_eq!(records.len(), batch_info.event_count as usize);
    assert!(records.iter().map(|r| r.offset.0).eq(base..base + u64::from(batch_info.event_count)));
    assert!(records.iter().all(|r| r.event.payload_bytes() <= LIMITS.max_event_bytes));
    assert_eq!(records.iter().map(|r| r.event.timestamp).max(), Some(batch_info.max_timestamp));
    let events: Vec<_> = records.into_iter().map(|r| r.event).collect();
    assert_round_trip(batch_info.codec, batch_info.producer, &events);
}

/// Asserts that `events` survive encoding and decoding. The size limits are raised, because re-encoded timestamp deltas
/// can make the batch slightly larger.
fn assert_round_trip(codec: Codec, producer: Option<IdempotentProducer>, events: &[Event]) {
    let limits = BatchLimits { max_batch_bytes: 1024 * 1024, max_uncompressed_bytes: 1024 * 1024, ..LIMITS };
    let mut builder = BatchBuilder::new(codec).with_limits(limits);
    if let Some(producer) = producer {
        builder = builder.with_producer(producer);
    }
    for event in events {
        if let Err(error) = builder.push(event) {
            panic!(
                "internal error: the batch builder rejected an event that is within the size limits: {error}"
            );
        }
    }
    let batch = match builder.build() {
        Ok(batch) => batch,
        Err(error) => panic!(
            "internal error: the batch builder rejected a batch that is within the size limits: {error}"
        ),
    };
    match decode_batch(batch, &limits) {
        Ok(records) => {
            assert_eq!(records.info().producer, producer);
            assert!(records.map(|r| r.event).eq(events.iter().cloned()));
        }
        Err(error) => {
            panic!("internal error: cannot decode a batch that the batch builder has just encoded: {error}")
        }
    }
}

/// Derives events from the input and checks that they survive encoding and decoding.
pub fn check_round_trip(data: &[u8]) {
    let mut input = FuzzInput(data);
    let codec = Codec::ALL[usize::from(input.next_byte()) % Codec::ALL.len()];
    let producer = (input.next_byte() % 2 == 0).then(|| IdempotentProducer {
        id: ProducerId(input.next_number(6) as i64),
        epoch: ProducerEpoch(input.next_number(1) as i16),
        base_sequence: ProducerSequence::ZERO.plus(input.next_number(4) as u32),
    });
    let mut events = vec![input.next_event()];
    while !input.0.is_empty() && events.len() < 100 {
        events.push(input.next_event());
    }
    assert_round_trip(codec, producer, &events);
}

/// Reads random choices from the fuzz input, yielding zeros once it is exhausted.
struct FuzzInput<'a>(&'a [u8]);

impl FuzzInput<'_> {
    fn next_byte(&mut self) -> u8 {
        let Some((&byte, rest)) = self.0.split_first() else { return 0 };
        self.0 = rest;
        byte
    }

    fn next_number(&mut self, byte_count: usize) -> u64 {
        (0..byte_count).fold(0, |number, _| number << 8 | u64::from(self.next_byte()))
    }

    fn take_bytes(&mut self, max_len: usize) -> &[u8] {
        let length = usize::from(self.next_byte()).min(max_len).min(self.0.len());
        let (head, rest) = self.0.split_at(length);
        self.0 = rest;
        head
    }

    /// Returns `None`, or bytes for a key or value. The bytes repeat one short sequence, so that they are compressible.
    fn nullable_bytes(&mut self) -> Option<Bytes> {
        let repeat_count = usize::from(self.next_byte() % 50);
        (repeat_count > 0).then(|| Bytes::from(self.take_bytes(32).repeat(repeat_count - 1)))
    }

    fn next_event(&mut self) -> Event {
        let timestamp = Timestamp(self.next_number(6).min(MAX_TIMESTAMP_MS as u64));
        let headers = (0..self.next_byte() % 4)
            .map(|_| Header {
                key: String::from_utf8_lossy(self.take_bytes(16)).into_owned(),
                value: self.nullable_bytes(),
            })
            .collect();
        Event { key: self.nullable_bytes(), value: self.nullable_bytes(), headers, timestamp }
    }
}
