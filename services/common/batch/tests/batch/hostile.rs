//! Tests that batches with a valid CRC and one defect each are rejected with the matching error.

use crate::common::{MINIMAL_RECORD, raw_batch, repair_header, sample_batch};
use bytes::{BufMut, Bytes};
use meridian_batch::layout::{
    ATTRIBUTES_POSITION, BASE_OFFSET_POSITION, BASE_SEQUENCE_POSITION, BASE_TIMESTAMP_POSITION,
    LAST_OFFSET_DELTA_POSITION, MAX_TIMESTAMP_POSITION, PRODUCER_EPOCH_POSITION, PRODUCER_ID_POSITION,
    RECORDS_COUNT_POSITION,
};
use meridian_batch::{BatchError, BatchLimits, Codec, RecordFault, decode_batch, validate_batch};

/// Asserts that `validate` and `decode` reject `batch` with the same error, and returns that error.
fn expect_rejected(batch: &[u8]) -> BatchError {
    let error = validate_batch(batch, &BatchLimits::DEFAULT).expect_err("a lie");
    let decode_error = decode_batch(Bytes::copy_from_slice(batch), &BatchLimits::DEFAULT).expect_err("a lie");
    assert_eq!(decode_error, error);
    assert!(!error.to_string().is_empty());
    error
}

/// Returns the error for a one-event batch with `field` written at `byte_offset`.
fn error_after_overwriting_field(byte_offset: usize, field: &[u8]) -> BatchError {
    let mut batch = raw_batch(0, 1, &MINIMAL_RECORD);
    batch[byte_offset..byte_offset + field.len()].copy_from_slice(field);
    repair_header(&mut batch);
    expect_rejected(&batch)
}

/// Returns the fault reported for a batch that contains only `record`.
fn expect_record_fault(record: &[u8]) -> RecordFault {
    match expect_rejected(&raw_batch(0, 1, record)) {
        BatchError::Record { index: 0, fault } => fault,
        other => panic!("{other:?}"),
    }
}

/// Prefixes a record body with its length.
fn length_prefixed(body: &[u8]) -> Vec<u8> {
    assert!(body.len() < 64);
    [&[body.len() as u8 * 2], body].concat()
}

#[test]
fn rejects_invalid_attributes() {
    let error_for_attributes = |bits: i16| expect_rejected(&raw_batch(bits, 1, &MINIMAL_RECORD));
    for id in 5..=7 {
        assert_eq!(error_for_attributes(id), BatchError::UnknownCodec(id as u8));
    }
    assert_eq!(error_for_attributes(1 << 3), BatchError::LogAppendTime);
    assert_eq!(error_for_attributes(1 << 4), BatchError::Transactional);
    assert_eq!(error_for_attributes(1 << 5), BatchError::Control);
    assert_eq!(error_for_attributes(1 << 4 | 1 << 5), BatchError::Control);
    for bit in 6..16 {
        assert_eq!(
            error_for_attributes((1u16 << bit) as i16),
            BatchError::UnknownAttributes((1u16 << bit) as i16)
        );
    }
}

#[test]
fn rejects_other_magic_bytes() {
    for magic in [0u8, 1, 3, 255] {
        let mut batch = raw_batch(0, 1, &MINIMAL_RECORD);
        batch[16] = magic;
        assert_eq!(expect_rejected(&batch), BatchError::Magic(magic as i8));
    }
}

#[test]
fn rejects_wrong_record_counts() {
    for count in [0, -1, i32::MIN] {
        assert_eq!(expect_rejected(&raw_batch(0, count, &MINIMAL_RECORD)), BatchError::Empty(count));
    }
    let max_events = BatchLimits::DEFAULT.max_events;
    for count in [max_events as i32 + 1, i32::MAX] {
        assert_eq!(
            expect_rejected(&raw_batch(0, count, &MINIMAL_RECORD)),
            BatchError::TooManyEvents { events: count as usize, limit: max_events }
        );
    }
    // Test batch headers that declare the wrong event count: one too many, a million too many, and one too few.
    let truncation_error = |index| BatchError::Record { index, fault: RecordFault::CutShort("length") };
    assert_eq!(expect_rejected(&raw_batch(0, 2, &MINIMAL_RECORD)), truncation_error(1));
    assert_eq!(expect_rejected(&raw_batch(0, max_events as i32, &MINIMAL_RECORD)), truncation_error(1));
    let second_record = [12, 0, 0, 2, 1, 1, 0];
    assert_eq!(
        expect_rejected(&raw_batch(0, 1, &[MINIMAL_RECORD, second_record].concat())),
        BatchError::RecordsTail { bytes: 7, events: 1 }
    );
    assert!(
        validate_batch(&raw_batch(0, 2, &[MINIMAL_RECORD, second_record].concat()), &BatchLimits::DEFAULT)
            .is_ok()
    );
    // Header fields that contradict each other.
    assert_eq!(
        error_after_overwriting_field(LAST_OFFSET_DELTA_POSITION, &1i32.to_be_bytes()),
        BatchError::LastOffsetDelta { delta: 1, events: 1 }
    );
    assert_eq!(
        error_after_overwriting_field(RECORDS_COUNT_POSITION, &2i32.to_be_bytes()),
        BatchError::LastOffsetDelta { delta: 0, events: 2 }
    );
}

#[test]
fn rejects_invalid_offsets() {
    for base in [-1, i64::MIN, i64::MAX] {
        assert_eq!(
            error_after_overwriting_field(BASE_OFFSET_POSITION, &base.to_be_bytes()),
            BatchError::BaseOffset(base)
        );
    }
    assert_eq!(expect_record_fault(&length_prefixed(&[0, 0, 2, 1, 1, 0])), RecordFault::OffsetDelta(1));
    assert_eq!(expect_record_fault(&length_prefixed(&[0, 0, 1, 1, 1, 0])), RecordFault::OffsetDelta(-1));
    let duplicate_delta_batch = raw_batch(0, 2, &[MINIMAL_RECORD, MINIMAL_RECORD].concat());
    assert_eq!(
        expect_rejected(&duplicate_delta_batch),
        BatchError::Record { index: 1, fault: RecordFault::OffsetDelta(0) }
    );
}

#[test]
fn validates_producer_fields() {
    let build_batch_with_producer = |id: i64, epoch: i16, sequence: i32| {
        let mut batch = raw_batch(0, 1, &MINIMAL_RECORD);
        batch[PRODUCER_ID_POSITION..PRODUCER_ID_POSITION + 8].copy_from_slice(&id.to_be_bytes());
        batch[PRODUCER_EPOCH_POSITION..PRODUCER_EPOCH_POSITION + 2].copy_from_slice(&epoch.to_be_bytes());
        batch[BASE_SEQUENCE_POSITION..BASE_SEQUENCE_POSITION + 4].copy_from_slice(&sequence.to_be_bytes());
        repair_header(&mut batch);
        batch
    };
    for (id, epoch, sequence) in [(5, -1, -1), (5, 0, -1), (5, -1, 0), (-2, -2, -2), (-2, -1, -1), (-2, 0, 0)]
    {
        assert_eq!(
            expect_rejected(&build_batch_with_producer(id, epoch, sequence)),
            BatchError::Producer { id, epoch, sequence }
        );
    }
    // Without a producer id, any epoch and sequence are accepted, because kafkajs writes epoch 0, and franz-go and
    // sarama write sequences.
    for (epoch, sequence) in [(-1, -1), (-1, 0), (-1, 7), (0, 0), (0, -1)] {
        let info =
            validate_batch(&build_batch_with_producer(-1, epoch, sequence), &BatchLimits::DEFAULT).unwrap();
        assert_eq!(info.producer, None);
    }
    let producer_with_max_fields =
        validate_batch(&build_batch_with_producer(i64::MAX, i16::MAX, i32::MAX), &BatchLimits::DEFAULT)
            .unwrap()
            .producer
            .unwrap();
    assert_eq!(
        (
            producer_with_max_fields.id.0,
            producer_with_max_fields.epoch.0,
            producer_with_max_fields.base_sequence.get()
        ),
        (i64::MAX, i16::MAX, i32::MAX)
    );
}

#[test]
fn rejects_invalid_timestamps() {
    for base in [-1, 1 << 48, i64::MAX, i64::MIN] {
        assert_eq!(
            error_after_overwriting_field(BASE_TIMESTAMP_POSITION, &base.to_be_bytes()),
            BatchError::BaseTimestamp(base)
        );
    }
    for max in [1, -1, i64::MAX] {
        assert_eq!(
            error_after_overwriting_field(MAX_TIMESTAMP_POSITION, &max.to_be_bytes()),
            BatchError::MaxTimestamp { stored: max, computed: 0 }
        );
    }
    assert_eq!(expect_record_fault(&length_prefixed(&[0, 1, 0, 1, 1, 0])), RecordFault::Timestamp(-1));
    let mut huge_timestamp_record = vec![0, 0xfe];
    huge_timestamp_record.extend([0xff; 8]);
    huge_timestamp_record.extend([1, 0, 1, 1, 0]);
    assert_eq!(
        expect_record_fault(&length_prefixed(&huge_timestamp_record)),
        RecordFault::Timestamp(i128::from(i64::MAX))
    );
}

#[test]
fn rejects_invalid_record_field_lengths() {
    use RecordFault::{Beyond, CutShort, Negative, Tail, Varint};
    assert_eq!(expect_record_fault(&[]), CutShort("length"));
    assert_eq!(expect_record_fault(&[1]), Negative { field: "length", length: -1 });
    assert_eq!(expect_record_fault(&[0]), CutShort("attributes"));
    assert_eq!(expect_record_fault(&[14, 0, 0, 0, 1, 1, 0]), Beyond { field: "length", length: 7, left: 6 });
    assert_eq!(
        expect_record_fault(&[0xfe, 0xff, 0xff, 0xff, 0x0f]),
        Beyond { field: "length", length: i32::MAX as usize, left: 0 }
    );
    assert_eq!(
        expect_record_fault(&[0xff, 0xff, 0xff, 0xff, 0x0f]),
        Negative { field: "length", length: i32::MIN }
    );
    assert_eq!(expect_record_fault(&[0xff, 0xff, 0xff, 0xff, 0x1f]), Varint("length"));
    assert_eq!(expect_record_fault(&[0x80, 0x80, 0x80, 0x80, 0x80, 0x01]), Varint("length"));
    // Test a record length that ends before the last field, and one that leaves a trailing byte.
    assert_eq!(expect_record_fault(&length_prefixed(&[0, 0, 0, 1, 1])), CutShort("count of headers"));
    assert_eq!(expect_record_fault(&length_prefixed(&[0, 0, 0, 1, 1, 0, 9])), Tail(1));
    assert_eq!(expect_record_fault(&length_prefixed(&[1, 0, 0, 1, 1, 0])), RecordFault::Attributes(1));
    assert_eq!(
        expect_record_fault(&length_prefixed(&[0, 0, 0, 3, 1, 0])),
        Negative { field: "key length", length: -2 }
    );
    assert_eq!(
        expect_record_fault(&length_prefixed(&[0, 0, 0, 1, 5, 0])),
        Negative { field: "value length", length: -3 }
    );
    assert_eq!(
        expect_record_fault(&length_prefixed(&[0, 0, 0, 8, 1, 0])),
        Beyond { field: "key length", length: 4, left: 2 }
    );
    assert_eq!(
        expect_record_fault(&length_prefixed(&[0, 0, 0, 1, 1, 1])),
        Negative { field: "count of headers", length: -1 }
    );
    assert_eq!(
        expect_record_fault(&length_prefixed(&[0, 0, 0, 1, 1, 4])),
        CutShort("length of a header's key")
    );
    assert_eq!(
        expect_record_fault(&length_prefixed(&[0, 0, 0, 1, 1, 2, 1, 1])),
        Negative { field: "length of a header's key", length: -1 }
    );
    assert_eq!(
        expect_record_fault(&length_prefixed(&[0, 0, 0, 1, 1, 2, 2, b'h', 3])),
        Negative { field: "length of a header's value", length: -2 }
    );
    assert_eq!(
        expect_record_fault(&length_prefixed(&[0, 0, 0, 1, 1, 2, 2, 0xff, 1])),
        RecordFault::HeaderKey
    );
    let mut unterminated_varint_record = vec![0];
    unterminated_varint_record.extend([0xff; 12]);
    assert_eq!(expect_record_fault(&length_prefixed(&unterminated_varint_record)), Varint("timestamp delta"));
}

#[test]
fn rejects_too_many_headers() {
    let header_count = i32::MAX as usize;
    let record = length_prefixed(&[0, 0, 0, 1, 1, 0xfe, 0xff, 0xff, 0xff, 0x0f]);
    assert_eq!(
        expect_rejected(&raw_batch(0, 1, &record)),
        BatchError::TooManyHeaders {
            index: 0,
            headers: header_count,
            limit: BatchLimits::DEFAULT.max_headers_per_event
        }
    );
}

#[test]
fn enforces_batch_event_and_uncompressed_size_limits() {
    let batch = sample_batch(Codec::None);
    let bytes = batch.len();
    let batch_size_limits = BatchLimits { max_batch_bytes: bytes - 1, ..BatchLimits::DEFAULT };
    assert_eq!(
        validate_batch(&batch, &batch_size_limits),
        Err(BatchError::TooLarge { bytes, limit: bytes - 1 })
    );
    let event_size_limits = BatchLimits { max_event_bytes: 100, ..BatchLimits::DEFAULT };
    for codec in Codec::ALL {
        let batch = sample_batch(codec);
        assert!(matches!(
            validate_batch(&batch, &event_size_limits),
            Err(BatchError::EventTooLarge { index: 0, bytes: 258, limit: 100 })
        ));
        let uncompressed_len = validate_batch(&batch, &BatchLimits::DEFAULT).unwrap().uncompressed_bytes;
        let exact_limits = BatchLimits { max_uncompressed_bytes: uncompressed_len, ..BatchLimits::DEFAULT };
        assert!(validate_batch(&batch, &exact_limits).is_ok(), "{codec}: the cap itself is allowed");
        let too_small_limits =
            BatchLimits { max_uncompressed_bytes: uncompressed_len - 1, ..BatchLimits::DEFAULT };
        assert_eq!(
            validate_batch(&batch, &too_small_limits),
            Err(BatchError::Uncompressed { limit: uncompressed_len - 1 }),
            "{codec}"
        );
    }
}

#[test]
fn rejects_invalid_compressed_streams() {
    for codec in Codec::ALL.into_iter().filter(|codec| *codec != Codec::None) {
        let id = i16::from(codec.id());
        for garbage in [&b""[..], b"\0", b"nonsense, and not a stream of any codec", &[0xff; 64]] {
            let error = expect_rejected(&raw_batch(id, 1, garbage));
            assert!(
                matches!(error, BatchError::Decompress { .. } | BatchError::Record { .. }),
                "{codec}: {error:?}"
            );
        }
        // Test a complete compressed stream followed by trailing data: a second stream, or a single byte.
        let stream = sample_batch(codec)[61..].to_vec();
        for tail in [&stream[..], &[0]] {
            let stream_with_tail = [&stream[..], tail].concat();
            let mut batch = sample_batch(codec)[..61].to_vec();
            batch.put_slice(&stream_with_tail);
            repair_header(&mut batch);
            let error = expect_rejected(&batch);
            assert!(
                matches!(error, BatchError::CompressedTail { .. } | BatchError::Decompress { .. }),
                "{codec}: {error:?}"
            );
        }
    }
}

#[test]
fn accepts_unframed_snappy() {
    let framed_batch = sample_batch(Codec::Snappy);
    let records = &sample_batch(Codec::None)[61..];
    let mut unframed_batch = framed_batch[..61].to_vec();
    // Encode one literal: the total length, tag 61 (a two-byte length follows), the length minus one, and the bytes.
    unframed_batch.put_slice(&[records.len() as u8 | 0x80, (records.len() >> 7) as u8]);
    unframed_batch.put_u8(61 << 2);
    unframed_batch.put_u16_le(records.len() as u16 - 1);
    unframed_batch.put_slice(records);
    repair_header(&mut unframed_batch);
    let events = |batch: Bytes| {
        decode_batch(batch, &BatchLimits::DEFAULT).unwrap().map(|r| r.event).collect::<Vec<_>>()
    };
    assert_eq!(events(unframed_batch.into()), events(framed_batch));
}

#[test]
fn rejects_lz4_frames_that_kafka_cannot_read() {
    let valid_batch = sample_batch(Codec::Lz4);
    assert_eq!(valid_batch[61 + 4] & 0b0010_0000, 0b0010_0000, "independent blocks");
    let mut dependent_blocks_batch = valid_batch.to_vec();
    dependent_blocks_batch[61 + 4] &= !0b0010_0000;
    repair_header(&mut dependent_blocks_batch);
    assert!(expect_rejected(&dependent_blocks_batch).to_string().contains("independent"));
    let mut unterminated_varint_record = valid_batch[..valid_batch.len() - 4].to_vec();
    repair_header(&mut unterminated_varint_record);
    assert!(expect_rejected(&unterminated_varint_record).to_string().contains("end mark"));
    let mut legacy_frame_batch = valid_batch.to_vec();
    legacy_frame_batch[61..65].copy_from_slice(&0x184C_2102_u32.to_le_bytes());
    repair_header(&mut legacy_frame_batch);
    assert!(expect_rejected(&legacy_frame_batch).to_string().contains("missing LZ4 frame header"));
}

#[test]
fn rejects_compressed_records_marked_uncompressed() {
    let mut batch = sample_batch(Codec::Zstd).to_vec();
    batch[ATTRIBUTES_POSITION + 1] = 0;
    repair_header(&mut batch);
    assert!(matches!(expect_rejected(&batch), BatchError::Record { .. }));
}
