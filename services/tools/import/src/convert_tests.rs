//! Tests of converting Kafka logs into Meridian batches.

use bytes::BytesMut;
use kafka_protocol::records::{self, Compression, RecordBatchEncoder, RecordEncodeOptions, TimestampType};
use meridian_batch::{Event, HEADER_BYTES, Header, decode_batch};
use meridian_types::Timestamp;
use meridian_types::limits::LARGE_EVENT_BYTES;

use super::*;

/// Encodes a batch with the `kafka_protocol` crate. Each event's value is its offset.
fn encode_batch(
    offsets: &[i64],
    compression: Compression,
    modify_record: impl Fn(&mut records::Record),
) -> Vec<u8> {
    let new_record = |offset: &i64| {
        let mut record = records::Record {
            transactional: false,
            control: false,
            delete_horizon: false,
            partition_leader_epoch: 3,
            producer_id: 77,
            producer_epoch: 1,
            timestamp_type: TimestampType::Creation,
            offset: *offset,
            sequence: *offset as i32,
            timestamp: 1000 + offset,
            key: None,
            value: Some(offset.to_string().into()),
            headers: Default::default(),
        };
        modify_record(&mut record);
        record
    };
    let (encoded_records, mut bytes): (Vec<_>, _) =
        (offsets.iter().map(new_record).collect(), BytesMut::new());
    RecordBatchEncoder::encode(
        &mut bytes,
        &encoded_records,
        &RecordEncodeOptions { version: 2, compression },
    )
    .unwrap();
    bytes.to_vec()
}

fn plain_batch(offsets: &[i64]) -> Vec<u8> {
    encode_batch(offsets, Compression::None, |_| {})
}

fn transactional_batch(producer: i64, offsets: &[i64], is_marker: bool) -> Vec<u8> {
    encode_batch(offsets, Compression::None, |record| {
        (record.transactional, record.control, record.producer_id) = (true, is_marker, producer);
    })
}

fn convert_batches(batches: &[Vec<u8>], start_offset: u64) -> ConvertedFetch {
    convert_fetched_records(
        FetchedRecords { records: batches.concat().into(), aborted_transactions: Vec::new() },
        KafkaOffset(start_offset),
        EVENT_BYTES,
        false,
        OffsetMode::Renumber,
    )
}

fn decoded_events(conversion: &ConvertedFetch) -> Vec<Event> {
    let records = conversion.batches.iter().flat_map(|converted| {
        decode_batch(converted.batch.clone(), &BatchLimits::FOR_STORED_BATCHES).unwrap()
    });
    records.map(|record| record.event).collect()
}

/// Returns the Kafka offsets of the converted events, and asserts that each equals its event's value.
fn checked_kafka_offsets(conversion: &ConvertedFetch) -> Vec<u64> {
    let kafka_offsets_of_batch = |converted: &ConvertedBatch| {
        let kafka_offset_of = |event_number| {
            converted
                .offset_runs
                .iter()
                .rfind(|run| run.0 <= event_number)
                .map(|run| run.1.0 + event_number - run.0)
        };
        (0..u64::from(converted.event_count)).filter_map(kafka_offset_of).collect::<Vec<u64>>()
    };
    let offsets: Vec<u64> = conversion.batches.iter().flat_map(kafka_offsets_of_batch).collect();
    let values: Vec<_> = decoded_events(conversion).into_iter().map(|event| event.value.unwrap()).collect();
    assert_eq!(values, offsets.iter().map(u64::to_string).collect::<Vec<_>>());
    offsets
}

#[test]
fn preserves_records_and_closes_offset_gaps_for_every_codec() {
    use Compression::{Gzip, Lz4, None, Snappy, Zstd};
    for compression in [None, Gzip, Snappy, Lz4, Zstd] {
        let contiguous_log = [encode_batch(&[5, 6, 7], compression, |record| record.transactional = true)];
        let conversion = convert_batches(&contiguous_log, 5);
        assert_eq!(checked_kafka_offsets(&conversion), [5, 6, 7]);
        assert_eq!(conversion.batches[0].batch[HEADER_BYTES..], contiguous_log[0][HEADER_BYTES..]);
        assert_eq!(checked_kafka_offsets(&convert_batches(&contiguous_log, 6)), [6, 7]);
        assert_eq!(
            checked_kafka_offsets(&convert_batches(&[encode_batch(&[5, 9, 10], compression, |_| {})], 2)),
            [5, 9, 10]
        );
    }
}

#[test]
fn copies_only_committed_events() {
    let kafka_batches = [
        transactional_batch(1, &[10, 11], false),
        transactional_batch(2, &[12], false),
        plain_batch(&[13]),
        transactional_batch(1, &[14], true),
        transactional_batch(1, &[15], false),
        transactional_batch(2, &[16], true),
        transactional_batch(1, &[17], true),
        transactional_batch(2, &[18], false),
        transactional_batch(2, &[19], true),
    ];
    // Producer 1's aborted transaction started before the fetch offset.
    let aborted_transactions = vec![(ProducerId(2), KafkaOffset(18)), (ProducerId(1), KafkaOffset(4))];
    let conversion = convert_fetched_records(
        FetchedRecords { records: kafka_batches.concat().into(), aborted_transactions },
        KafkaOffset(10),
        EVENT_BYTES,
        false,
        OffsetMode::Renumber,
    );
    assert_eq!(
        (checked_kafka_offsets(&conversion), conversion.next_offset),
        (vec![12, 13, 15], KafkaOffset(20))
    );
    assert_eq!(conversion.batches.len(), 1, "tiny batches are joined");
}

#[test]
fn splits_batches_into_dense_runs_to_keep_offsets() {
    let kafka_batches = [
        plain_batch(&[5, 6, 9]),
        transactional_batch(1, &[10], false),
        transactional_batch(1, &[11], true),
        encode_batch(&[12, 20, 21], Compression::Lz4, |_| {}),
        transactional_batch(2, &[22], true),
    ];
    let fetched = FetchedRecords { records: kafka_batches.concat().into(), aborted_transactions: Vec::new() };
    let conversion = convert_fetched_records(fetched, KafkaOffset(6), EVENT_BYTES, false, OffsetMode::Keep);
    assert_eq!(checked_kafka_offsets(&conversion), [6, 9, 10, 12, 20, 21]);
    assert!(conversion.batches.iter().all(|batch| batch.offset_runs.len() == 1));
    assert_eq!((conversion.batches.len(), conversion.next_offset), (4, KafkaOffset(23)));
}

#[test]
fn defers_truncated_batch() {
    let conversion = convert_batches(&[plain_batch(&[0]), plain_batch(&[1, 2])[..70].to_vec()], 0);
    assert_eq!(
        (checked_kafka_offsets(&conversion), conversion.next_offset, conversion.error),
        (vec![0], KafkaOffset(1), None)
    );
}

#[test]
fn preserves_tombstones_duplicate_headers_and_append_times() {
    let new_header =
        |value: Option<&'static str>| Header { key: "h".to_owned(), value: value.map(Bytes::from) };
    let headers = vec![new_header(Some("")), new_header(None)];
    let event = Event { key: Some("k".into()), value: None, headers, timestamp: Timestamp(5) };
    let mut builder = BatchBuilder::new(Codec::None);
    builder.push(&event).unwrap();
    let mut append_time_batch = builder.build().unwrap().to_vec();
    append_time_batch[layout::ATTRIBUTES_POSITION + 1] |= layout::LOG_APPEND_TIME_FLAG as u8;
    append_time_batch[layout::MAX_TIMESTAMP_POSITION + 7] = 99;
    let crc = crc32c::crc32c(&append_time_batch[layout::ATTRIBUTES_POSITION..]);
    append_time_batch[layout::CRC_POSITION..layout::ATTRIBUTES_POSITION].copy_from_slice(&crc.to_be_bytes());
    assert_eq!(
        decoded_events(&convert_batches(&[append_time_batch], 0)),
        [Event { timestamp: Timestamp(99), ..event }]
    );

    let batch_without_timestamp = encode_batch(&[0], Compression::None, |record| record.timestamp = -1);
    assert_eq!(decoded_events(&convert_batches(&[batch_without_timestamp], 0))[0].timestamp, Timestamp(0));
}

#[test]
fn stops_at_or_skips_oversized_event() {
    let kafka_batches = [encode_batch(&[0, 1, 2], Compression::Lz4, |record| {
        record.key = (record.offset == 1).then(|| vec![0; 1 << 20].into());
    })];
    let conversion_without_skip = convert_batches(&kafka_batches, 0);
    assert_eq!(
        (checked_kafka_offsets(&conversion_without_skip), conversion_without_skip.next_offset),
        (vec![0], KafkaOffset(1))
    );
    assert_eq!(
        conversion_without_skip.error,
        Some(ConvertError::EventTooLarge { event_bytes: (1 << 20) + 1, header_count: 0 })
    );
    let conversion_with_skip = convert_fetched_records(
        FetchedRecords { records: kafka_batches.concat().into(), aborted_transactions: Vec::new() },
        KafkaOffset(0),
        EVENT_BYTES,
        true,
        OffsetMode::Renumber,
    );
    assert_eq!(
        (checked_kafka_offsets(&conversion_with_skip), conversion_with_skip.skipped_offsets),
        (vec![0, 2], vec![KafkaOffset(1)])
    );
}

#[test]
fn copies_large_events_within_raised_limit() {
    let batch_with_key_size = |offsets: &[i64], bytes: usize| {
        encode_batch(offsets, Compression::None, |record| record.key = Some(vec![0; bytes].into()))
    };
    // The first batch is reused unchanged. The second has offset gaps, so it is re-encoded, and its events do not fit
    // in one batch.
    let batch_with_offset_gaps = encode_batch(&[1, 3], Compression::None, |record| {
        record.key = Some(vec![0; if record.offset == 1 { 100_000 } else { LARGE_EVENT_BYTES - 1 }].into());
    });
    let kafka_batches = [
        batch_with_key_size(&[0], 5 << 20),
        batch_with_offset_gaps,
        batch_with_key_size(&[4], LARGE_EVENT_BYTES),
    ];
    let fetched = FetchedRecords { records: kafka_batches.concat().into(), aborted_transactions: Vec::new() };
    let conversion =
        convert_fetched_records(fetched, KafkaOffset(0), LARGE_EVENT_BYTES, false, OffsetMode::Renumber);
    assert_eq!(checked_kafka_offsets(&conversion), [0, 1, 3]);
    assert_eq!(
        conversion.error,
        Some(ConvertError::EventTooLarge { event_bytes: LARGE_EVENT_BYTES + 1, header_count: 0 })
    );
}

#[test]
fn stops_at_damaged_or_old_format_batch() {
    for (index, byte) in [(HEADER_BYTES + 6, b'x'), (layout::MAGIC_POSITION, 1)] {
        let mut corrupt_batch = plain_batch(&[1]);
        corrupt_batch[index] = byte;
        let conversion = convert_batches(&[plain_batch(&[0]), corrupt_batch], 0);
        assert_eq!((checked_kafka_offsets(&conversion), conversion.next_offset), (vec![0], KafkaOffset(1)));
        assert!(matches!(
            (byte, conversion.error),
            (1, Some(ConvertError::OldMessageFormat))
                | (b'x', Some(ConvertError::Damaged(BatchError::Crc { .. })))
        ));
    }
}
