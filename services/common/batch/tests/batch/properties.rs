//! Properties that must hold for every batch.

use crate::common::{
    MINIMAL_RECORD, build_batch, codecs, events, producers, raw_batch, repair_header, sample_batch,
    sample_events,
};
use bytes::Bytes;
use meridian_batch::layout::{
    ATTRIBUTES_POSITION, BATCH_LENGTH_POSITION, CRC_POSITION, LEADER_EPOCH_POSITION, MAGIC_POSITION,
    MAX_TIMESTAMP_POSITION,
};
use meridian_batch::{
    BatchBuilder, BatchError, BatchLimits, BatchView, Codec, Event, HEADER_BYTES, decode_batch,
    set_offset_and_epoch, validate_and_fix_non_transactional, validate_batch, validate_fix_and_decode_batch,
    with_offset_and_epoch,
};
use meridian_types::{LogEpoch, Offset, Timestamp};
use proptest::prelude::*;

const LIMITS: BatchLimits = BatchLimits::DEFAULT;

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn borrowed_events_have_last_value_of_requested_header(mut events in events(), codec in codecs()) {
        for value in ["first", "last"] {
            events[0].headers.push(meridian_batch::Header { key: "schema".to_owned(), value: Some(value.into()) });
        }
        let batch = build_batch(codec, None, &events);
        let (accepted, records) = validate_fix_and_decode_batch(batch.clone(), &LIMITS, false).unwrap();
        prop_assert_eq!(accepted, batch);
        let borrowed: Vec<_> = records.borrowed_events(["schema"]).collect();
        prop_assert_eq!((borrowed.len(), borrowed[0].headers), (events.len(), [Some(&b"last"[..])]));
        for (actual, event) in borrowed.iter().zip(&events) {
            prop_assert_eq!((actual.key, actual.value), (event.key.as_deref(), event.value.as_deref()));
        }
    }

    #[test]
    fn events_round_trip(events in events(), codec in codecs(), producer in producers()) {
        let batch = build_batch(codec, producer, &events);
        let info = validate_batch(&batch, &LIMITS).unwrap();
        prop_assert_eq!(info.event_count as usize, events.len());
        prop_assert_eq!(info.producer, producer);
        let records = decode_batch(batch, &LIMITS).unwrap();
        prop_assert_eq!(records.info(), &info);
        prop_assert_eq!(records.len(), events.len());
        prop_assert_eq!(records.map(|r| r.event).collect::<Vec<_>>(), events);
    }

    #[test]
    fn corrupt_batch_with_valid_crc_never_panics(
        events in events(), codec in codecs(), mutations in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..6),
        cut in prop::option::of(any::<prop::sample::Index>()),
    ) {
        let mut batch = build_batch(codec, None, &events).to_vec();
        for (position, byte) in mutations {
            let position = position.index(batch.len());
            batch[position] = byte;
        }
        if let Some(cut) = cut {
            batch.truncate(HEADER_BYTES + cut.index(batch.len() - HEADER_BYTES));
        }
        repair_header(&mut batch);
        if let Ok(info) = validate_batch(&batch, &LIMITS) {
            let records: Vec<_> = decode_batch(batch.into(), &LIMITS).unwrap().collect();
            prop_assert_eq!(records.len(), info.event_count as usize);
            prop_assert_eq!(records.iter().map(|r| r.event.timestamp).max(), Some(info.max_timestamp));
        }
    }

    #[test]
    fn accept_corrects_max_timestamp(
        events in events(), codec in codecs(), declared in prop_oneof![Just(-1), any::<i64>()],
    ) {
        let correct_batch = build_batch(codec, None, &events);
        let mut sent_batch = correct_batch.to_vec();
        sent_batch[MAX_TIMESTAMP_POSITION..MAX_TIMESTAMP_POSITION + 8].copy_from_slice(&declared.to_be_bytes());
        repair_header(&mut sent_batch);
        let batch_info = validate_batch(&correct_batch, &LIMITS).unwrap();
        prop_assert_eq!(validate_and_fix_non_transactional(sent_batch.into(), &LIMITS), Ok((correct_batch.clone(), batch_info)));
        prop_assert_eq!(validate_and_fix_non_transactional(correct_batch.clone(), &LIMITS), Ok((correct_batch, batch_info)));
    }

    #[test]
    fn stamping_changes_only_offset_and_epoch(codec in codecs(), base in 0..i64::MAX as u64 / 2, epoch: u32) {
        let original_batch = sample_batch(codec);
        let mut stamped_batch = original_batch.to_vec();
        set_offset_and_epoch(&mut stamped_batch, Offset(base), LogEpoch(epoch));
        prop_assert_eq!(&stamped_batch[8..12], &original_batch[8..12]);
        prop_assert_eq!(&stamped_batch[16..], &original_batch[16..]);
        let view = BatchView::new(&stamped_batch).unwrap();
        prop_assert_eq!((view.base_offset(), view.partition_leader_epoch()), (Offset(base), LogEpoch(epoch)));
        prop_assert_eq!(validate_batch(&stamped_batch, &LIMITS), validate_batch(&original_batch, &LIMITS));

        let shared_batch = original_batch.clone();
        prop_assert_eq!(&with_offset_and_epoch(original_batch, Offset(base), LogEpoch(epoch))[..], &stamped_batch[..]);
        prop_assert_eq!(shared_batch, sample_batch(codec), "those who share the bytes see no change");

        let offsets: Vec<_> = decode_batch(stamped_batch.into(), &LIMITS).unwrap().map(|r| r.offset).collect();
        prop_assert_eq!(offsets, [Offset(base), Offset(base + 1), Offset(base + 2)]);
    }
}

#[test]
fn detects_every_bit_flip_covered_by_crc() {
    for codec in Codec::ALL {
        let batch = sample_batch(codec);
        let info = validate_batch(&batch, &LIMITS).unwrap();
        let events: Vec<_> = decode_batch(batch.clone(), &LIMITS).unwrap().map(|r| r.event).collect();
        for bit in 0..batch.len() * 8 {
            let position = bit / 8;
            let mut corrupt_batch = batch.to_vec();
            corrupt_batch[position] ^= 1 << (bit % 8);
            let result = validate_batch(&corrupt_batch, &LIMITS);
            match position {
                // A base offset is rejected if it is negative or the events would overflow it. Any other value is
                // valid.
                0..BATCH_LENGTH_POSITION if result.is_err() => {
                    assert!(matches!(result, Err(BatchError::BaseOffset(_))), "bit {bit}: {result:?}");
                }
                0..BATCH_LENGTH_POSITION | LEADER_EPOCH_POSITION..MAGIC_POSITION => {
                    assert_eq!(result, Ok(info), "bit {bit}");
                    let decoded_events: Vec<_> =
                        decode_batch(corrupt_batch.into(), &LIMITS).unwrap().map(|r| r.event).collect();
                    assert_eq!(decoded_events, events, "bit {bit}");
                }
                BATCH_LENGTH_POSITION..LEADER_EPOCH_POSITION => {
                    assert!(matches!(result, Err(BatchError::Length { .. })), "bit {bit}: {result:?}");
                }
                MAGIC_POSITION => {
                    assert!(matches!(result, Err(BatchError::Magic(_))), "bit {bit}: {result:?}")
                }
                CRC_POSITION.. => {
                    assert!(matches!(result, Err(BatchError::Crc { .. })), "bit {bit}: {result:?}")
                }
            }
        }
    }
}

#[test]
fn rejects_truncated_or_extended_batches() {
    for codec in Codec::ALL {
        let batch = sample_batch(codec);
        for len in 0..batch.len() {
            let result = validate_batch(&batch[..len], &LIMITS);
            assert!(
                matches!(result, Err(BatchError::CutShort { .. } | BatchError::Length { .. })),
                "{codec} {len}: {result:?}"
            );
            // The truncated batch must also be rejected after its length and CRC are corrected.
            if len >= HEADER_BYTES {
                let mut truncated_batch = batch[..len].to_vec();
                repair_header(&mut truncated_batch);
                assert!(
                    validate_batch(&truncated_batch, &LIMITS).is_err(),
                    "{codec} cut to {len} and sealed"
                );
            }
        }
        let two_batches = [&batch[..], &batch[..]].concat();
        assert!(
            matches!(validate_batch(&two_batches, &LIMITS), Err(BatchError::Length { .. })),
            "two batches are not one"
        );
        let mut extended_batch = [&batch[..], &[0]].concat();
        repair_header(&mut extended_batch);
        assert!(validate_batch(&extended_batch, &LIMITS).is_err(), "{codec} with a byte more, sealed");
    }
}

#[test]
fn decoding_is_zero_copy() {
    let batch = sample_batch(Codec::None);
    let buffer_range = batch.as_ptr_range();
    for record in decode_batch(batch.clone(), &LIMITS).unwrap() {
        let value = record.event.value.unwrap();
        assert!(buffer_range.contains(&value.as_ptr()));
    }
}

#[test]
fn encoding_matches_golden_bytes() {
    let event = Event {
        key: Some(Bytes::from_static(b"k")),
        value: Some(Bytes::from_static(b"v")),
        headers: vec![],
        timestamp: Timestamp(1),
    };
    let batch = build_batch(Codec::None, None, &[event]);
    let mut golden_bytes = vec![0; 8]; // baseOffset
    golden_bytes.extend([0, 0, 0, 58]); // batchLength
    golden_bytes.extend([0; 4]); // partitionLeaderEpoch
    golden_bytes.push(2); // magic
    golden_bytes.extend(&batch[CRC_POSITION..ATTRIBUTES_POSITION]); // crc, recomputed below
    golden_bytes.extend([0, 0]); // attributes
    golden_bytes.extend([0; 4]); // lastOffsetDelta
    golden_bytes.extend([0, 0, 0, 0, 0, 0, 0, 1]); // baseTimestamp
    golden_bytes.extend([0, 0, 0, 0, 0, 0, 0, 1]); // maxTimestamp
    golden_bytes.extend([0xff; 14]); // producerId, producerEpoch, baseSequence
    golden_bytes.extend([0, 0, 0, 1]); // recordsCount
    golden_bytes.extend([16, 0, 0, 0, 2, b'k', 2, b'v', 0]);
    repair_header(&mut golden_bytes);
    assert_eq!(&batch[..], golden_bytes);
}

#[test]
fn skips_compression_that_saves_nothing() {
    let event = Event { value: Some(Bytes::from_static(b"short")), ..Event::default() };
    for codec in Codec::ALL {
        let batch = build_batch(codec, None, std::slice::from_ref(&event));
        assert_eq!(validate_batch(&batch, &LIMITS).unwrap().codec, Codec::None);
    }
}

#[test]
fn full_builder_rejects_event_and_is_unchanged() {
    let event = Event { value: Some(Bytes::from(vec![7; 1000])), ..Event::default() };
    let batch_size_limits = BatchLimits { max_batch_bytes: 5_000, ..LIMITS };
    let uncompressed_size_limits = BatchLimits { max_uncompressed_bytes: 5_000, ..LIMITS };
    let event_count_limits = BatchLimits { max_events: 4, ..LIMITS };
    for limits in [batch_size_limits, uncompressed_size_limits, event_count_limits] {
        for codec in Codec::ALL {
            let mut builder = BatchBuilder::new(codec).with_limits(limits);
            let error = loop {
                if let Err(error) = builder.push(&event) {
                    break error;
                }
            };
            assert!(error.is_full(), "{error}");
            assert_eq!(builder.event_count(), 4);
            let uncompressed_size = builder.uncompressed_bytes();
            let batch = builder.build().unwrap();
            assert!(batch.len() <= uncompressed_size);
            assert_eq!(validate_batch(&batch, &limits).unwrap().event_count, 4);
        }
    }
}

#[test]
fn builder_enforces_exact_limits() {
    let limits = BatchLimits { max_event_bytes: 100, max_headers_per_event: 1, ..LIMITS };
    let push_to_new_builder = |event: &Event| BatchBuilder::new(Codec::None).with_limits(limits).push(event);
    let mut event = sample_events().remove(0);
    event.value = Some(Bytes::from(vec![0; 100 - 5 - 5 - 16]));
    assert_eq!(event.payload_bytes(), 100);
    push_to_new_builder(&event).unwrap();
    event.key = Some(Bytes::from_static(b"key-00"));
    assert_eq!(
        push_to_new_builder(&event),
        Err(BatchError::EventTooLarge { index: 0, bytes: 101, limit: 100 })
    );
    event.headers = vec![Default::default(); 2];
    assert_eq!(
        push_to_new_builder(&event),
        Err(BatchError::TooManyHeaders { index: 0, headers: 2, limit: 1 })
    );
    let far_future_event = Event { timestamp: Timestamp(1 << 48), ..Event::default() };
    assert!(matches!(push_to_new_builder(&far_future_event), Err(BatchError::Record { .. })));
    assert!(!push_to_new_builder(&far_future_event).unwrap_err().is_full());
    assert_eq!(BatchBuilder::new(Codec::None).build(), Err(BatchError::Empty(0)));
}

#[test]
fn minimal_batch_is_valid() {
    let batch = raw_batch(0, 1, &MINIMAL_RECORD);
    assert_eq!(&batch[..], &build_batch(Codec::None, None, &[Event::default()])[..]);
    assert_eq!(validate_batch(&batch, &LIMITS).unwrap().uncompressed_bytes, MINIMAL_RECORD.len());
}
