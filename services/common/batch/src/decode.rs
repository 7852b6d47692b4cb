//! Decodes batches into events.

use std::borrow::Cow;
use std::iter::FusedIterator;

use bytes::Bytes;
use meridian_types::{Offset, Timestamp};

use crate::record_reader::RecordReader;
use crate::validate::{validate_and_decompress_batch, validate_and_fix_batch};
use crate::{BatchError, BatchInfo, BatchLimits, BatchView, Event, HEADER_BYTES, Header, Record};

/// Validates a batch like [`validate_batch`](crate::validate_batch), then returns its records.
///
/// Keys and values are zero-copy slices of `bytes`, or of the decompressed records. Retaining one of them keeps the
/// whole buffer in memory.
///
/// # Errors
/// [`BatchError`] for the first problem found.
pub fn decode_batch(bytes: Bytes, limits: &BatchLimits) -> Result<BatchRecordIter, BatchError> {
    let view = BatchView::new(&bytes)?;
    let (info, record_bytes) = validate_and_decompress_batch(&view, limits)?;
    let record_bytes = match record_bytes {
        Cow::Borrowed(record_bytes) => bytes.slice_ref(record_bytes),
        Cow::Owned(record_bytes) => Bytes::from(record_bytes),
    };
    Ok(BatchRecordIter::new(&view, info, limits, record_bytes))
}

/// Accepts a batch like [`validate_and_fix_non_transactional`](crate::validate_and_fix_non_transactional) or, with `allow_transactional`, like
/// [`validate_and_fix_allowing_transactional`](crate::validate_and_fix_allowing_transactional). Also returns its records, which are decompressed only once.
///
/// # Errors
/// [`BatchError`] for the first problem found.
pub fn validate_fix_and_decode_batch(
    batch: Bytes,
    limits: &BatchLimits,
    allow_transactional: bool,
) -> Result<(Bytes, BatchRecordIter), BatchError> {
    let (batch, info, decompressed) = validate_and_fix_batch(batch, limits, allow_transactional)?;
    let record_bytes = decompressed.map_or_else(|| batch.slice(HEADER_BYTES..), Bytes::from);
    let records = BatchRecordIter::new(&BatchView::new(&batch)?, info, limits, record_bytes);
    Ok((batch, records))
}

/// An event that borrows from its batch. See [`BatchRecordIter::borrowed_events`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BorrowedEvent<'a, const N: usize> {
    pub key: Option<&'a [u8]>,
    pub value: Option<&'a [u8]>,
    /// For each requested header key, the value of the event's last header with that key.
    pub headers: [Option<&'a [u8]>; N],
}

/// An iterator over the records of a valid batch, in offset order. Records are decoded lazily, because a million tiny
/// events take a few megabytes encoded but many times that decoded.
#[derive(Clone, Debug)]
pub struct BatchRecordIter {
    info: BatchInfo,
    base_offset: Offset,
    base_timestamp: i64,
    limits: BatchLimits,
    record_bytes: Bytes,
    /// The byte offset of the next record.
    byte_position: usize,
    next_record_index: u32,
}

impl BatchRecordIter {
    pub(crate) fn new(
        view: &BatchView<'_>,
        info: BatchInfo,
        limits: &BatchLimits,
        record_bytes: Bytes,
    ) -> Self {
        Self {
            info,
            base_offset: view.base_offset(),
            base_timestamp: view.base_timestamp(),
            limits: *limits,
            record_bytes,
            byte_position: 0,
            next_record_index: 0,
        }
    }

    /// Iterates over all events of the batch without allocating, and picks out the headers with `header_keys`.
    pub fn borrowed_events<const N: usize>(
        &self,
        header_keys: [&'static str; N],
    ) -> impl Iterator<Item = BorrowedEvent<'_, N>> {
        let mut reader = RecordReader::for_kafka_broker(&self.record_bytes, 0, self.base_timestamp);
        (0..self.info.event_count).map(move |_| {
            let mut headers = [None; N];
            let record = reader.read_record(&self.limits, |key, value| {
                if let Some(index) = header_keys.iter().position(|requested| *requested == key) {
                    headers[index] = value;
                }
            });
            match record {
                Ok(record) => BorrowedEvent { key: record.key, value: record.value, headers },
                Err(error) => unreachable!("the batch was already validated: {error}"),
            }
        })
    }

    /// Returns the summary of the whole batch, however many records have been read.
    pub fn info(&self) -> &BatchInfo {
        &self.info
    }
}

impl Iterator for BatchRecordIter {
    type Item = Record;

    fn next(&mut self) -> Option<Record> {
        if self.next_record_index == self.info.event_count {
            return None;
        }
        let mut headers = Vec::new();
        let to_shared_bytes = |part: Option<&[u8]>| part.map(|part| self.record_bytes.slice_ref(part));
        let mut reader = RecordReader::for_kafka_broker(
            &self.record_bytes[self.byte_position..],
            self.next_record_index,
            self.base_timestamp,
        );
        let record = reader.read_record(&self.limits, |key, value| {
            headers.push(Header { key: key.to_owned(), value: to_shared_bytes(value) });
        });
        let record = match record {
            Ok(record) => record,
            // Cannot fail, because `decode_batch` already validated these immutable bytes under the same limits.
            Err(error) => unreachable!("the batch was already validated: {error}"),
        };
        let event = Event {
            key: to_shared_bytes(record.key),
            value: to_shared_bytes(record.value),
            headers,
            timestamp: Timestamp(record.timestamp.unsigned_abs()),
        };
        let offset = self.base_offset.plus(record.offset_delta.unsigned_abs().into());
        self.byte_position = self.record_bytes.len() - reader.unread_bytes().len();
        self.next_record_index += 1;
        Some(Record { offset, event })
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let remaining_records = (self.info.event_count - self.next_record_index) as usize;
        (remaining_records, Some(remaining_records))
    }
}

impl ExactSizeIterator for BatchRecordIter {}
impl FusedIterator for BatchRecordIter {}
