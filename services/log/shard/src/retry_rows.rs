//! Encodes *retry rows*: the fingerprints of the batches that a new home stored after a forced move, and that the old home
//! may have stored too (docs/internals/home-streams.md).
//!
//! A row follows its batch in the log, so it proves that the batch was stored, even after the batch is deleted. A rejected
//! batch must never get a row, because the old home can still acknowledge another attempt.
//!
//! A key is kind u8 ‖ stream u64 ‖ partition u32 ‖ span start u64 ‖ batch offset u64. A value is fingerprint u64,
//! followed by the byte 1 if the batch is [repartitioned](is_repartitioned). All integers are big-endian. A row never changes.

use bytes::Buf as _;
use meridian_batch::{BatchRecordIter, Record};
use meridian_storage::StateRow;
use meridian_storage::partition_barrier::BarrierRowKind;
use meridian_types::home::{SegmentKind, StreamHome};
use meridian_types::{Lane, Offset};

/// Keeps short-lived producers from adding rows forever if the old home never returns.
pub const MAX_RETRY_ROWS_PER_SPAN: usize = 5_000;

/// Hashes a batch's producer, sequence number and events. The events count because a client can reuse a sequence number
/// after a partition increase. Timestamps do not, because they may be the time of the attempt.
///
/// Fingerprints are stored, so the hash must not change.
pub fn fingerprint(records: BatchRecordIter) -> u64 {
    let mut hasher = blake3::Hasher::new();
    if let Some(producer) = records.info().producer {
        hasher.update(&producer.id.0.to_be_bytes());
        hasher.update(&producer.epoch.0.to_be_bytes());
        hasher.update(&producer.base_sequence.get().to_be_bytes());
    }
    for Record { event, .. } in records {
        hasher.update(&(event.headers.len() as u32).to_be_bytes());
        let headers =
            event.headers.iter().flat_map(|header| [Some(header.key.as_bytes()), header.value.as_deref()]);
        for field in [event.key.as_deref(), event.value.as_deref()].into_iter().chain(headers) {
            hasher.update(&field.map_or(u32::MAX, |bytes| bytes.len() as u32).to_be_bytes());
            hasher.update(field.unwrap_or_default());
        }
    }
    let mut prefix = [0; 8];
    hasher.finalize_xof().fill(&mut prefix);
    u64::from_be_bytes(prefix)
}

/// Whether an origin that was replaced by force has not been the home since.
pub fn expects_late_events(home: &StreamHome) -> bool {
    home.segments.iter().enumerate().any(|(index, cut)| {
        cut.kind == SegmentKind::Forced
            && cut.origin != home.origin
            && home.segments[index + 1..]
                .iter()
                .all(|later| later.origin != cut.origin || later.kind == SegmentKind::Late)
    })
}

/// Whether late events were appended after a search for a batch's earlier copy in `probed_term`, which is 0 without a
/// search. A row could no longer hide that copy.
pub(crate) fn is_probe_outdated(home: &StreamHome, probed_term: u16) -> bool {
    let mut later = home.segments.iter().rev().take_while(|segment| segment.term >= probed_term);
    probed_term > 0 && later.any(|segment| segment.kind == SegmentKind::Late && !segment.is_hole())
}

/// Returns the key prefix of the rows of the term in which a home wrote its lane from `span_start` on.
pub fn retry_rows_prefix(lane: Lane, span_start: Offset) -> Vec<u8> {
    let mut prefix = BarrierRowKind::Retry.key(lane.stream, lane.partition.0);
    prefix.extend(span_start.0.to_be_bytes());
    prefix
}

pub(crate) fn retry_row(
    mut prefix: Vec<u8>,
    offset: Offset,
    fingerprint: u64,
    repartitioned: bool,
) -> StateRow {
    prefix.extend(offset.0.to_be_bytes());
    let mut value = fingerprint.to_be_bytes().to_vec();
    value.extend(repartitioned.then_some(1_u8));
    StateRow { key: prefix.into(), value: value.into() }
}

/// Whether a node chose the partition of a row's batch, and would have chosen another before partitions were added. No
/// other row may hide a batch of another partition, because a client can send equal batches to several partitions.
pub fn is_repartitioned(row: &StateRow) -> bool {
    row.value.get(8) == Some(&1)
}

/// Returns the offset and the fingerprint of a row's batch.
pub fn parse_retry_row(row: &StateRow) -> Option<(Offset, u64)> {
    let mut value = &row.value[..];
    Some((Offset(u64::from_be_bytes(*row.key.last_chunk::<8>()?)), value.try_get_u64().ok()?))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use meridian_batch::{
        BatchBuilder, BatchLimits, Codec, Event, Header, IdempotentProducer, ProducerSequence, decode_batch,
    };
    use meridian_storage::partition_barrier::parse_barrier_key;
    use meridian_types::home::Move;
    use meridian_types::{
        Cursor, Origin, Partition, ProducerEpoch, ProducerId, RegionId, StreamId, Timestamp,
    };

    use super::*;

    #[test]
    fn fingerprint_matches_golden_value() {
        let base_sequence = ProducerSequence::ZERO.plus(3);
        let producer = IdempotentProducer { id: ProducerId(7), epoch: ProducerEpoch(1), base_sequence };
        for timestamp in [Timestamp(1), Timestamp(2)] {
            let empty = Event { timestamp, ..Event::default() };
            let mut event = Event { key: Some(Bytes::from("k")), value: Some(Bytes::new()), ..empty.clone() };
            event.headers.push(Header { key: "h".to_owned(), value: None });
            let mut builder = BatchBuilder::new(Codec::None).with_producer(producer);
            builder.push(&event).unwrap();
            builder.push(&empty).unwrap();
            let records = decode_batch(builder.build().unwrap(), &BatchLimits::FOR_STORED_BATCHES).unwrap();
            assert_eq!(fingerprint(records), 0xd52d_6cd2_c227_8b2f);
        }
    }

    #[test]
    fn row_encoding_is_stable() {
        let key = b"\xfa\0\0\0\0\0\0\0\x06\0\0\0\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x04";
        let value = b"\xd5\x2d\x6c\xd2\xc2\x27\x8b\x2f";
        let stored = StateRow { key: Bytes::from_static(key), value: Bytes::from_static(value) };
        assert_eq!(parse_retry_row(&stored), Some((Offset(4), 0xd52d_6cd2_c227_8b2f)));
        let lane = Lane { stream: StreamId(6), partition: Partition(2), origin: Origin::first(RegionId(1)) };
        assert_eq!(
            retry_row(retry_rows_prefix(lane, Offset(3)), Offset(4), 0xd52d_6cd2_c227_8b2f, false),
            stored
        );
        let moved = retry_row(retry_rows_prefix(lane, Offset(3)), Offset(4), 0xd52d_6cd2_c227_8b2f, true);
        assert_eq!(moved.value, Bytes::from_static(b"\xd5\x2d\x6c\xd2\xc2\x27\x8b\x2f\x01"));
        assert_eq!(parse_retry_row(&moved), parse_retry_row(&stored));
        assert_eq!([&stored, &moved].map(is_repartitioned), [false, true]);
    }

    #[test]
    fn only_late_events_outdate_a_probe() {
        let [us, eu] = [1, 2].map(|region| Origin::first(RegionId(region)));
        let (mut home, mut ends) = (StreamHome::new(us, false), Cursor::start(StreamId(1)));
        for (is_forced, end, expected) in [(true, 1, [false; 4]), (false, 2, [false, true, true, false])] {
            ends.set(us, Partition(0), Offset(end));
            home.begin_move(Move { to: eu.region, is_forced });
            home.finish_move(eu, &ends, Timestamp(1));
            home.add_hole_after_cut(1);
            assert_eq!([0, 1, 2, 3].map(|term| is_probe_outdated(&home, term)), expected);
        }
    }

    #[test]
    fn compaction_finds_the_stream_of_a_row() {
        let lane = Lane { stream: StreamId(6), partition: Partition(2), origin: Origin::first(RegionId(1)) };
        let row = retry_row(retry_rows_prefix(lane, Offset(3)), Offset(4), 5, false);
        assert_eq!(parse_barrier_key(&row.key), Some((StreamId(6), 2)));
        assert_eq!(parse_retry_row(&row), Some((Offset(4), 5)));
    }

    #[test]
    fn late_events_are_expected_until_the_failback() {
        let [us, eu, ap] = [1, 2, 3].map(|region| Origin::first(RegionId(region)));
        let mut home = StreamHome::new(us, false);
        for (to, is_forced, expected) in
            [(eu, true, true), (ap, false, true), (us, false, false), (eu, false, false)]
        {
            home.begin_move(Move { to: to.region, is_forced });
            home.finish_move(to, &Cursor::start(StreamId(1)), Timestamp(1));
            assert_eq!(expects_late_events(&home), expected);
        }
    }
}
