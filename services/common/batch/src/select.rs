//! Copies the records that a filter selects from a stored batch into a sparse batch, and decodes such batches.

use bytes::{BufMut as _, Bytes};
use meridian_types::{Offset, Timestamp};

use crate::layout::{self, HEADER_BYTES};
use crate::sparse::{Position, StoredRecords, finish_batch};
use crate::validate::parse_producer;
use crate::{BatchError, BatchInfo, BatchLimits, BatchRecordIter, BatchView, Codec, DELIVER_AT_HEADER};

/// A record that borrows from its batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BorrowedRecord<'a> {
    pub offset: Offset,
    pub timestamp: Timestamp,
    pub key: Option<&'a [u8]>,
    pub value: Option<&'a [u8]>,
    pub headers: &'a [(&'a str, Option<&'a [u8]>)],
}

/// The result of [`select_records`].
#[derive(Debug, Default)]
pub struct SelectedRecords {
    /// An uncompressed sparse batch that starts at the stored batch's base offset and ends with the last selected
    /// record. Empty if no record was selected.
    pub batch: Bytes,
    pub record_count: u32,
    /// The number of offsets that `batch` spans.
    pub offset_count: u32,
    /// The offset after the last record that was selected or omitted.
    pub next_offset: Offset,
    /// The uncompressed size of all records of the stored batch, in bytes.
    pub stored_record_bytes: usize,
}

/// Calls `select` with each record of `batch` from the offset `from`, and copies those for which it returns true. Stops
/// when `select` returns `None`, or before a second record that could make the result larger than `max_bytes`.
///
/// Each record is parsed once, without an allocation. `select` is not generic, so that the parser is inlined here.
///
/// # Errors
/// The batch is damaged, or is a control batch.
pub fn select_records(
    batch: Bytes,
    from: Offset,
    max_bytes: usize,
    select: &mut dyn FnMut(&BorrowedRecord<'_>) -> Option<bool>,
) -> Result<SelectedRecords, BatchError> {
    let stored = StoredRecords::new(batch)?;
    let stored_record_bytes = stored.records.len();
    let mut selected =
        SelectedRecords { next_offset: from, stored_record_bytes, ..SelectedRecords::default() };
    let (mut position, mut headers, mut copy, mut max_timestamp) =
        (Position::default(), Vec::new(), Vec::new(), 0);
    while let Some((record, next)) =
        stored.record_with_headers_at(position, |key, value| headers.push((key, value)))?
    {
        let (offset, encoded) = (stored.offset_of(&record), &stored.records[position.byte..next.byte]);
        if offset >= from {
            if !copy.is_empty() && copy.len() + encoded.len() > max_bytes {
                break;
            }
            let (timestamp, key, value) =
                (Timestamp(record.timestamp.unsigned_abs()), record.key, record.value);
            let Some(is_selected) =
                select(&BorrowedRecord { offset, timestamp, key, value, headers: &headers })
            else {
                break;
            };
            if is_selected {
                if copy.is_empty() {
                    copy.reserve_exact(max_bytes.min(HEADER_BYTES + stored_record_bytes - position.byte));
                    copy.extend_from_slice(&stored.batch[..HEADER_BYTES]);
                }
                copy.extend_from_slice(encoded);
                max_timestamp = record.timestamp.max(max_timestamp);
                selected.record_count += 1;
                selected.offset_count = next.next_delta.unsigned_abs();
            }
            selected.next_offset = offset.plus(1);
        }
        headers.clear();
        position = next;
    }
    if !copy.is_empty() {
        (&mut copy[layout::LAST_OFFSET_DELTA_POSITION..]).put_u32(selected.offset_count - 1);
        (&mut copy[layout::MAX_TIMESTAMP_POSITION..]).put_i64(max_timestamp);
        selected.batch = finish_batch(copy, selected.record_count.cast_signed(), Codec::None)?;
    }
    Ok(selected)
}

/// Like [`decode_batch`](crate::decode_batch) for a stored batch, but also accepts the result of [`select_records`].
///
/// # Errors
/// The batch is damaged, or does not end with a record.
pub fn decode_selected_records(batch: Bytes) -> Result<BatchRecordIter, BatchError> {
    let stored = StoredRecords::new(batch)?;
    let view = BatchView::new(&stored.batch)?;
    let (mut position, mut max_timestamp, mut has_delivery_times) = (Position::default(), 0, false);
    while let Some((record, next)) =
        stored.record_with_headers_at(position, |key, _| has_delivery_times |= key == DELIVER_AT_HEADER)?
    {
        (position, max_timestamp) = (next, record.timestamp.max(max_timestamp));
    }
    if position.next_delta - 1 != view.last_offset_delta() {
        return Err(BatchError::LastOffsetDelta {
            delta: view.last_offset_delta(),
            events: stored.record_count,
        });
    }
    let info = BatchInfo {
        event_count: stored.record_count,
        producer: parse_producer(&view)?,
        max_timestamp: Timestamp(max_timestamp.unsigned_abs()),
        codec: stored.codec,
        uncompressed_bytes: stored.records.len(),
        has_delivery_times,
    };
    Ok(BatchRecordIter::new(&view, info, &BatchLimits::FOR_STORED_BATCHES, stored.records.clone()))
}

#[cfg(test)]
mod tests {
    use meridian_types::LogEpoch;

    use super::*;
    use crate::{
        BatchBuilder, Event, Header, Record, decode_batch, decode_kafka_broker_batch, retain_records,
        with_offset_and_epoch,
    };

    const LIMITS: BatchLimits = BatchLimits::FOR_STORED_BATCHES;

    /// Builds five records from offset 100, whose timestamps are not in order.
    fn stored_batch(codec: Codec) -> Bytes {
        let mut builder = BatchBuilder::new(codec);
        for index in 0..5_u64 {
            let headers = vec![Header { key: "index".into(), value: Some(index.to_string().into()) }];
            let (value, timestamp) = (Some(vec![b'x'; 200].into()), Timestamp((index + 1) * 700 % 1000));
            builder.push(&Event { key: None, value, headers, timestamp }).unwrap();
        }
        with_offset_and_epoch(builder.build().unwrap(), Offset(100), LogEpoch(9))
    }

    #[test]
    fn every_subset_is_decoded_with_its_offsets() {
        for (codec, from) in [(Codec::None, Offset(100)), (Codec::Lz4, Offset(102))] {
            let batch = stored_batch(codec);
            for mask in 0..32_u32 {
                let keep = |offset: Offset| mask & (1 << (offset.0 - 100)) != 0;
                let selected = select_records(batch.clone(), from, usize::MAX, &mut |record| {
                    let index = (record.offset.0 - 100).to_string();
                    assert_eq!(record.headers, [("index", Some(index.as_bytes()))]);
                    Some(keep(record.offset))
                });
                let selected = selected.unwrap();
                let mut expected: Vec<Record> = decode_batch(batch.clone(), &LIMITS).unwrap().collect();
                expected.retain(|record| record.offset >= from && keep(record.offset));
                assert_eq!(
                    (selected.record_count as usize, selected.next_offset),
                    (expected.len(), Offset(105))
                );
                let Some(last) = expected.last() else {
                    assert!(selected.batch.is_empty());
                    continue;
                };
                assert_eq!(u64::from(selected.offset_count), last.offset.0 - 99);
                assert_eq!(decode_kafka_broker_batch(&selected.batch, &LIMITS).unwrap(), expected);
                let records = decode_selected_records(selected.batch.clone()).unwrap();
                let header_timestamp = BatchView::new(&selected.batch).unwrap().max_timestamp();
                assert_eq!(records.info().max_timestamp.0, header_timestamp.unsigned_abs());
                assert_eq!(records.collect::<Vec<_>>(), expected);
            }
        }
    }

    #[test]
    fn stops_when_asked_or_full_without_testing_a_record_twice() {
        let batch = stored_batch(Codec::None);
        for (max_bytes, stop_at, expected) in
            [(1, 105, 1), (600, 105, 2), (usize::MAX, 103, 3), (600, 100, 0)]
        {
            let mut tested = 0;
            let selected = select_records(batch.clone(), Offset(100), max_bytes, &mut |record| {
                tested += u32::from(record.offset.0 < stop_at);
                (record.offset.0 < stop_at).then_some(true)
            });
            let selected = selected.unwrap();
            assert_eq!((selected.record_count, tested), (expected, expected));
            assert_eq!(selected.next_offset.0, 100 + u64::from(expected));
        }
    }

    #[test]
    fn rejects_damaged_batches_and_those_that_end_with_a_hole() {
        let mut damaged = stored_batch(Codec::None).to_vec();
        damaged[100] ^= 1;
        let result = select_records(damaged.clone().into(), Offset(100), usize::MAX, &mut |_| Some(true));
        assert!(matches!(result, Err(BatchError::Crc { .. })));
        assert!(matches!(decode_selected_records(damaged.into()), Err(BatchError::Crc { .. })));
        let compacted = retain_records(&stored_batch(Codec::None), |offset| offset.0 < 104).unwrap();
        assert!(matches!(decode_selected_records(compacted), Err(BatchError::LastOffsetDelta { .. })));
    }
}
