//! Tests of converting Kafka logs into Meridian batches.

use bytes::BytesMut;
use kafka_protocol::records::{self, Compression, RecordBatchEncoder, RecordEncodeOptions, TimestampType};
use meridian_batch::{Event, HEADER_BYTES, Header, decode};
use meridian_types::Timestamp;
use meridian_types::limits::LARGE_EVENT_BYTES;

use super::*;

/// Encodes a batch with the `kafka_protocol` crate. Each event's value is its offset.
fn batch(offsets: &[i64], compression: Compression, change: impl Fn(&mut records::Record)) -> Vec<u8> {
    let record = |offset: &i64| {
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
        change(&mut record);
        record
    };
    let (all, mut bytes): (Vec<_>, _) = (offsets.iter().map(record).collect(), BytesMut::new());
    RecordBatchEncoder::encode(&mut bytes, &all, &RecordEncodeOptions { version: 2, compression }).unwrap();
    bytes.to_vec()
}

fn plain(offsets: &[i64]) -> Vec<u8> {
    batch(offsets, Compression::None, |_| {})
}

fn of_transaction(producer: i64, offsets: &[i64], is_marker: bool) -> Vec<u8> {
    batch(offsets, Compression::None, |record| {
        (record.transactional, record.control, record.producer_id) = (true, is_marker, producer);
    })
}

fn sifted(batches: &[Vec<u8>], from: u64) -> Sifted {
    sift(
        Fetched { records: batches.concat().into(), aborted: Vec::new() },
        KafkaOffset(from),
        EVENT_BYTES,
        false,
    )
}

fn events(sifted: &Sifted) -> Vec<Event> {
    let records =
        sifted.pieces.iter().flat_map(|piece| decode(piece.batch.clone(), &Limits::STORED).unwrap());
    records.map(|record| record.event).collect()
}

/// Returns the offsets from the batches' runs, and asserts that they match the events' values.
fn offsets(sifted: &Sifted) -> Vec<u64> {
    let of = |piece: &Piece| {
        let at =
            |number| piece.steps.iter().rfind(|step| step.0 <= number).map(|step| step.1.0 + number - step.0);
        (0..u64::from(piece.events)).filter_map(at).collect::<Vec<u64>>()
    };
    let offsets: Vec<u64> = sifted.pieces.iter().flat_map(of).collect();
    let values: Vec<_> = events(sifted).into_iter().map(|event| event.value.unwrap()).collect();
    assert_eq!(values, offsets.iter().map(u64::to_string).collect::<Vec<_>>());
    offsets
}

#[test]
fn records_stay_as_they_are_in_every_compression_and_lose_their_holes() {
    use Compression::{Gzip, Lz4, None, Snappy, Zstd};
    for compression in [None, Gzip, Snappy, Lz4, Zstd] {
        let whole = [batch(&[5, 6, 7], compression, |record| record.transactional = true)];
        let copied = sifted(&whole, 5);
        assert_eq!(offsets(&copied), [5, 6, 7]);
        assert_eq!(copied.pieces[0].batch[HEADER_BYTES..], whole[0][HEADER_BYTES..]);
        assert_eq!(offsets(&sifted(&whole, 6)), [6, 7]);
        assert_eq!(offsets(&sifted(&[batch(&[5, 9, 10], compression, |_| {})], 2)), [5, 9, 10]);
    }
}

#[test]
fn only_what_is_committed_is_copied() {
    let log = [
        of_transaction(1, &[10, 11], false),
        of_transaction(2, &[12], false),
        plain(&[13]),
        of_transaction(1, &[14], true),
        of_transaction(1, &[15], false),
        of_transaction(2, &[16], true),
        of_transaction(1, &[17], true),
        of_transaction(2, &[18], false),
        of_transaction(2, &[19], true),
    ];
    // Producer 1's aborted transaction started before the fetch offset.
    let aborted = vec![(ProducerId(2), KafkaOffset(18)), (ProducerId(1), KafkaOffset(4))];
    let copied = sift(Fetched { records: log.concat().into(), aborted }, KafkaOffset(10), EVENT_BYTES, false);
    assert_eq!((offsets(&copied), copied.next), (vec![12, 13, 15], KafkaOffset(20)));
    assert_eq!(copied.pieces.len(), 1, "tiny batches are joined");
}

#[test]
fn a_batch_that_is_cut_short_waits() {
    let copied = sifted(&[plain(&[0]), plain(&[1, 2])[..70].to_vec()], 0);
    assert_eq!((offsets(&copied), copied.next, copied.obstacle), (vec![0], KafkaOffset(1), None));
}

#[test]
fn tombstones_and_headers_of_one_name_stay_and_times_are_those_that_readers_see() {
    let header = |value: Option<&'static str>| Header { key: "h".to_owned(), value: value.map(Bytes::from) };
    let headers = vec![header(Some("")), header(None)];
    let event = Event { key: Some("k".into()), value: None, headers, timestamp: Timestamp(5) };
    let mut builder = BatchBuilder::new(Codec::None);
    builder.push(&event).unwrap();
    let mut appended = builder.build().unwrap().to_vec();
    appended[layout::ATTRIBUTES + 1] |= layout::LOG_APPEND_TIME as u8;
    appended[layout::MAX_TIMESTAMP + 7] = 99;
    let crc = crc32c::crc32c(&appended[layout::ATTRIBUTES..]);
    appended[layout::CRC..layout::ATTRIBUTES].copy_from_slice(&crc.to_be_bytes());
    assert_eq!(events(&sifted(&[appended], 0)), [Event { timestamp: Timestamp(99), ..event }]);

    let timeless = batch(&[0], Compression::None, |record| record.timestamp = -1);
    assert_eq!(events(&sifted(&[timeless], 0))[0].timestamp, Timestamp(0));
}

#[test]
fn all_is_copied_up_to_an_event_that_is_too_large() {
    let log = [batch(&[0, 1, 2], Compression::Lz4, |record| {
        record.key = (record.offset == 1).then(|| vec![0; 1 << 20].into());
    })];
    let stopped = sifted(&log, 0);
    assert_eq!((offsets(&stopped), stopped.next), (vec![0], KafkaOffset(1)));
    assert_eq!(stopped.obstacle, Some(Obstacle::TooLarge { bytes: (1 << 20) + 1, headers: 0 }));
    let passed = sift(
        Fetched { records: log.concat().into(), aborted: Vec::new() },
        KafkaOffset(0),
        EVENT_BYTES,
        true,
    );
    assert_eq!((offsets(&passed), passed.left_out), (vec![0, 2], vec![KafkaOffset(1)]));
}

#[test]
fn large_events_are_copied_into_a_stream_that_takes_them() {
    let with_key = |offsets: &[i64], bytes: usize| {
        batch(offsets, Compression::None, |record| record.key = Some(vec![0; bytes].into()))
    };
    // The first batch is reused unchanged. The second has holes, and its events do not fit in one batch.
    let holed = batch(&[1, 3], Compression::None, |record| {
        record.key = Some(vec![0; if record.offset == 1 { 100_000 } else { LARGE_EVENT_BYTES - 1 }].into());
    });
    let log = [with_key(&[0], 5 << 20), holed, with_key(&[4], LARGE_EVENT_BYTES)];
    let fetched = Fetched { records: log.concat().into(), aborted: Vec::new() };
    let copied = sift(fetched, KafkaOffset(0), LARGE_EVENT_BYTES, false);
    assert_eq!(offsets(&copied), [0, 1, 3]);
    assert_eq!(copied.obstacle, Some(Obstacle::TooLarge { bytes: LARGE_EVENT_BYTES + 1, headers: 0 }));
}

#[test]
fn damage_and_old_formats_are_not_copied() {
    for (at, byte) in [(HEADER_BYTES + 6, b'x'), (layout::MAGIC, 1)] {
        let mut bad = plain(&[1]);
        bad[at] = byte;
        let copied = sifted(&[plain(&[0]), bad], 0);
        assert_eq!((offsets(&copied), copied.next), (vec![0], KafkaOffset(1)));
        assert!(matches!(
            (byte, copied.obstacle),
            (1, Some(Obstacle::OldFormat)) | (b'x', Some(Obstacle::Damaged(BatchError::Crc { .. })))
        ));
    }
}
