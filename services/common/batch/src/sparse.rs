//! Sparse batches, from which log compaction has removed records. They keep the offset span of the original batch.
//!
//! Validation rejects sparse batches, and readers receive their [`DenseRuns`].

use bytes::{BufMut as _, Bytes};
use meridian_types::Offset;
use meridian_types::checksum::crc32c;

use crate::compress::compress;
use crate::decompress::decompress;
use crate::foreign::verify_batch_crc;
use crate::layout::{self, HEADER_BYTES};
use crate::record_reader::{RawRecord, RecordReader};
use crate::{BatchError, BatchLimits, BatchView, Codec, ProducerSequence, RecordFault, varint};

const LIMITS: BatchLimits = BatchLimits::FOR_STORED_BATCHES;
/// Smaller runs are not compressed, because every read would compress them again.
const MIN_BYTES_TO_COMPRESS_RUN: usize = 16 * 1024;

/// Returns a sparse batch with the records of a dense or sparse `batch` that pass `keep`. It is not transactional, and
/// keeps the codec if that makes it smaller. The offset span, timestamps, epoch and producer fields are unchanged.
///
/// # Errors
/// The batch is damaged, or is a control batch.
pub fn retain_records(batch: &Bytes, mut keep: impl FnMut(Offset) -> bool) -> Result<Bytes, BatchError> {
    let stored = StoredRecords::new(batch.clone())?;
    let (mut position, mut retained, mut count) = (Position::default(), batch[..HEADER_BYTES].to_vec(), 0);
    while let Some((record, next)) = stored.record_at(position)? {
        if keep(stored.offset_of(&record)) {
            retained.extend_from_slice(&stored.records[position.byte..next.byte]);
            count += 1;
        }
        position = next;
    }
    finish_batch(retained, count, stored.codec)
}

/// Returns all [`DenseRuns`] of a batch.
///
/// # Errors
/// The batch is damaged, or is a control batch.
pub fn dense_runs(batch: Bytes) -> Result<Vec<Bytes>, BatchError> {
    let mut runs = DenseRuns::new(batch, Offset::ZERO)?;
    std::iter::from_fn(|| runs.next_run().transpose()).collect()
}

/// Splits a sparse batch into ordinary batches, one for each run of consecutive offsets. They are built on demand,
/// because their headers can take many times the size of the sparse batch.
#[derive(Debug)]
pub struct DenseRuns {
    stored: StoredRecords,
    position: Position,
}

impl DenseRuns {
    /// Starts with the run that contains `from`, or else the next run.
    ///
    /// # Errors
    /// The batch is damaged, or is a control batch.
    pub fn new(batch: Bytes, from: Offset) -> Result<Self, BatchError> {
        let stored = StoredRecords::new(batch)?;
        let (mut position, mut run_start) = (Position::default(), Position::default());
        while let Some((record, next)) = stored.record_at(position)? {
            if record.offset_delta > position.next_delta {
                run_start = position;
            }
            if stored.offset_of(&record) >= from {
                return Ok(Self { stored, position: run_start });
            }
            position = next;
        }
        Ok(Self { stored, position })
    }

    /// Returns the offset after the last run that was skipped or returned, if there is one.
    pub fn previous_end(&self) -> Option<Offset> {
        (self.position.index > 0)
            .then(|| self.stored.base_offset.plus(self.position.next_delta.unsigned_abs().into()))
    }

    /// # Errors
    /// The batch is damaged.
    pub fn next_run(&mut self) -> Result<Option<Bytes>, BatchError> {
        let stored = &self.stored;
        let Some((first, _)) = stored.record_at(self.position)? else { return Ok(None) };
        let (mut run, mut count, mut max_timestamp) = (stored.batch[..HEADER_BYTES].to_vec(), 0_i32, 0);
        while let Some((record, next)) = stored.record_at(self.position)?
            && record.offset_delta == first.offset_delta + count
        {
            let deltas = [record.timestamp - stored.base_timestamp, i64::from(count)];
            let delta_bytes: usize = deltas.into_iter().map(varint::encoded_len).sum();
            varint::write(&mut run, (1 + delta_bytes + record.encoded_payload.len()) as i64);
            run.push(0);
            deltas.into_iter().for_each(|delta| varint::write(&mut run, delta));
            run.extend_from_slice(record.encoded_payload);
            (self.position, count, max_timestamp) = (next, count + 1, record.timestamp.max(max_timestamp));
        }
        (&mut run[layout::BASE_OFFSET_POSITION..]).put_u64(stored.offset_of(&first).0);
        (&mut run[layout::LAST_OFFSET_DELTA_POSITION..]).put_i32(count - 1);
        (&mut run[layout::MAX_TIMESTAMP_POSITION..]).put_i64(max_timestamp);
        // Without a producer, the sequence field can hold the mark of possibly superseded events.
        let view = BatchView::new(&stored.batch)?;
        if let Some(sequence) =
            ProducerSequence::new(view.base_sequence()).filter(|_| view.producer_id().0 >= 0)
        {
            let sequence = sequence.plus(first.offset_delta.unsigned_abs());
            (&mut run[layout::BASE_SEQUENCE_POSITION..]).put_i32(sequence.get());
        }
        let codec = if run.len() < MIN_BYTES_TO_COMPRESS_RUN { Codec::None } else { stored.codec };
        finish_batch(run, count, codec).map(Some)
    }
}

/// A dense or sparse batch with its decompressed records.
#[derive(Debug)]
pub(crate) struct StoredRecords {
    pub batch: Bytes,
    pub records: Bytes,
    pub codec: Codec,
    pub base_offset: Offset,
    base_timestamp: i64,
    pub record_count: u32,
    offset_count: i32,
}

/// The position of a record in [`StoredRecords`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Position {
    pub byte: usize,
    index: u32,
    /// The offset delta after that of the previous record.
    pub next_delta: i32,
}

impl StoredRecords {
    pub fn new(batch: Bytes) -> Result<Self, BatchError> {
        let view = verify_batch_crc(&batch)?;
        let codec = view.check_attributes(true)?;
        let records = match codec {
            Codec::None => batch.slice(HEADER_BYTES..),
            codec => decompress(codec, view.records(), LIMITS.max_uncompressed_bytes)?.into(),
        };
        let (base_offset, base_timestamp) = (view.base_offset(), view.base_timestamp());
        if base_offset.0.cast_signed() < 0 {
            return Err(BatchError::BaseOffset(base_offset.0.cast_signed()));
        }
        if base_timestamp < 0 {
            return Err(BatchError::BaseTimestamp(base_timestamp));
        }
        let record_count =
            u32::try_from(view.records_count()).map_err(|_| BatchError::Empty(view.records_count()))?;
        let offset_count = view.last_offset_delta().saturating_add(1);
        Ok(Self { batch, records, codec, base_offset, base_timestamp, record_count, offset_count })
    }

    /// Returns a record and the position after it, or `None` at the end.
    fn record_at(&self, position: Position) -> Result<Option<(RawRecord<'_>, Position)>, BatchError> {
        self.record_with_headers_at(position, |_, _| {})
    }

    /// Like [`Self::record_at`], and calls `on_header` with each header of the record.
    pub fn record_with_headers_at<'a>(
        &'a self,
        position: Position,
        on_header: impl FnMut(&'a str, Option<&'a [u8]>),
    ) -> Result<Option<(RawRecord<'a>, Position)>, BatchError> {
        let (unread, index) = (&self.records[position.byte..], position.index);
        if index == self.record_count {
            return match unread.len() {
                0 => Ok(None),
                bytes => Err(BatchError::RecordsTail { bytes, events: index }),
            };
        }
        let mut reader = RecordReader::for_kafka_broker(unread, index, self.base_timestamp);
        let record = reader.read_record(&LIMITS, on_header)?;
        if !(position.next_delta..self.offset_count).contains(&record.offset_delta) {
            return Err(BatchError::Record { index, fault: RecordFault::OffsetDelta(record.offset_delta) });
        }
        let byte = self.records.len() - reader.unread_bytes().len();
        let next = Position { byte, index: index + 1, next_delta: record.offset_delta + 1 };
        Ok(Some((record, next)))
    }

    pub fn offset_of(&self, record: &RawRecord<'_>) -> Offset {
        self.base_offset.plus(record.offset_delta.unsigned_abs().into())
    }
}

/// Compresses the records that follow the header, and writes the length, attributes, record count and CRC.
pub(crate) fn finish_batch(mut batch: Vec<u8>, record_count: i32, codec: Codec) -> Result<Bytes, BatchError> {
    let mut used_codec = Codec::None;
    if codec != Codec::None {
        let mut compressed = batch[..HEADER_BYTES].to_vec();
        compress(codec, &batch[HEADER_BYTES..], &mut compressed)?;
        if compressed.len() < batch.len() {
            (batch, used_codec) = (compressed, codec);
        }
    }
    let length = batch.len() - layout::LEADER_EPOCH_POSITION;
    (&mut batch[layout::BATCH_LENGTH_POSITION..]).put_i32(length as i32);
    (&mut batch[layout::ATTRIBUTES_POSITION..]).put_i16(used_codec.id().into());
    (&mut batch[layout::RECORDS_COUNT_POSITION..]).put_i32(record_count);
    let crc = crc32c(&batch[layout::ATTRIBUTES_POSITION..]);
    (&mut batch[layout::CRC_POSITION..]).put_u32(crc);
    batch.shrink_to_fit();
    Ok(batch.into())
}

#[cfg(test)]
mod tests {
    use meridian_types::{LogEpoch, ProducerEpoch, ProducerId, Timestamp};

    use super::*;
    use crate::{
        BatchBuilder, Event, Header, IdempotentProducer, Record, TransactionMarker, decode_batch,
        decode_kafka_broker_batch, is_possibly_superseded, mark_possibly_superseded, set_transactional_flag,
        validate_and_fix_allowing_transactional, with_offset_and_epoch,
    };

    /// Builds a batch at offset 100 and sequence 0, whose timestamps are not in order.
    fn stored_batch(codec: Codec, count: u64) -> Bytes {
        let producer = IdempotentProducer {
            id: ProducerId(7),
            epoch: ProducerEpoch(1),
            base_sequence: ProducerSequence::ZERO,
        };
        let mut builder = BatchBuilder::new(codec).with_producer(producer);
        for index in 0..count {
            let event = Event {
                key: Some(index.to_string().into()),
                value: (index != 2).then(|| vec![b'x'; 200].into()),
                headers: vec![Header { key: "h".into(), value: None }],
                timestamp: Timestamp((index + 1) * 700 % 1000),
            };
            builder.push(&event).unwrap();
        }
        with_offset_and_epoch(builder.build().unwrap(), Offset(100), LogEpoch(9))
    }

    fn records_of(batches: &[Bytes]) -> Vec<Record> {
        batches.iter().flat_map(|batch| decode_batch(batch.clone(), &LIMITS).unwrap()).collect()
    }

    #[test]
    fn every_subset_is_read_back_and_cannot_be_published() {
        for codec in [Codec::None, Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd] {
            let batch = stored_batch(codec, 5);
            for mask in 0..32_u32 {
                let keep = |offset: Offset| mask & (1 << (offset.0 - 100)) != 0;
                let sparse = retain_records(&set_transactional_flag(batch.clone()), keep).unwrap();
                let mut expected = records_of(std::slice::from_ref(&batch));
                expected.retain(|record| keep(record.offset));
                assert_eq!(decode_kafka_broker_batch(&sparse, &LIMITS).unwrap(), expected);
                assert_eq!(
                    validate_and_fix_allowing_transactional(sparse.clone(), &LIMITS).is_ok(),
                    mask == 31
                );
                let unchanged = layout::LAST_OFFSET_DELTA_POSITION..layout::RECORDS_COUNT_POSITION;
                assert_eq!(sparse[unchanged.clone()], batch[unchanged]);
                assert!(!BatchView::new(&sparse).unwrap().is_transactional());
                let runs = dense_runs(sparse).unwrap();
                assert_eq!(runs.len() as u32, (mask & !(mask << 1)).count_ones());
                assert_eq!(records_of(&runs), expected);
                for view in runs.iter().map(|run| BatchView::new(run).unwrap()) {
                    assert_eq!(view.partition_leader_epoch(), LogEpoch(9));
                    assert_eq!(view.base_sequence() as u64, view.base_offset().0 - 100);
                }
            }
        }
    }

    #[test]
    fn two_passes_equal_one_and_only_large_runs_are_compressed() {
        let batch = mark_possibly_superseded(&stored_batch(Codec::Zstd, 300)).unwrap();
        let keep = |offset: Offset| offset.0 == 101 || offset.0 >= 200;
        let sparse =
            retain_records(&retain_records(&batch, |offset| offset.0 != 150).unwrap(), keep).unwrap();
        assert_eq!(sparse, retain_records(&batch, keep).unwrap());
        let runs = dense_runs(sparse).unwrap();
        let codecs: Vec<_> = runs.iter().filter_map(|run| BatchView::new(run).unwrap().codec()).collect();
        assert_eq!((codecs, records_of(&runs).len()), (vec![Codec::None, Codec::Zstd], 201));
        assert!(runs.iter().all(|run| is_possibly_superseded(run)));
    }

    #[test]
    fn read_starts_with_a_whole_run() {
        let sparse =
            retain_records(&stored_batch(Codec::None, 8), |offset| [101, 102, 105].contains(&offset.0));
        let sparse = sparse.unwrap();
        let starts = [0, 102, 103, 106].map(|from| {
            let mut runs = DenseRuns::new(sparse.clone(), Offset(from)).unwrap();
            let previous_end = runs.previous_end().map(|end| end.0);
            (previous_end, runs.next_run().unwrap().map(|run| BatchView::new(&run).unwrap().base_offset().0))
        });
        assert_eq!(starts, [(None, Some(101)), (None, Some(101)), (Some(103), Some(105)), (Some(106), None)]);
    }

    #[test]
    fn rejects_markers_and_damaged_batches() {
        let marker = TransactionMarker::FILLER.to_batch(Timestamp(1)).unwrap();
        assert_eq!(retain_records(&marker, |_| true), Err(BatchError::Control));
        let mut batch = stored_batch(Codec::None, 3).to_vec();
        for wrong_count in [-1, 2, 4] {
            assert!(dense_runs(finish_batch(batch.clone(), wrong_count, Codec::None).unwrap()).is_err());
        }
        (&mut batch[layout::LAST_OFFSET_DELTA_POSITION..]).put_i32(1);
        assert!(matches!(dense_runs(batch.clone().into()), Err(BatchError::Crc { .. })));
        let result = dense_runs(finish_batch(batch, 3, Codec::None).unwrap());
        assert_eq!(result, Err(BatchError::Record { index: 2, fault: RecordFault::OffsetDelta(2) }));
    }
}
