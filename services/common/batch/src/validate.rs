//! Validates a batch before a gateway stores it.

use std::borrow::Cow;

use bytes::{Bytes, BytesMut};
use meridian_types::Timestamp;
use meridian_types::checksum::crc32c;

use crate::decompress::decompress;
use crate::layout::{ATTRIBUTES_POSITION, CRC_POSITION, MAX_TIMESTAMP_POSITION};
use crate::record_reader::RecordReader;
use crate::{
    BatchError, BatchLimits, BatchView, Codec, DELIVER_AT_HEADER, IdempotentProducer, ProducerSequence,
};

/// A summary of a fully validated batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchInfo {
    /// The number of events. At least 1.
    pub event_count: u32,
    /// The batch's idempotent producer, if any.
    pub producer: Option<IdempotentProducer>,
    /// The latest timestamp of the batch's events.
    pub max_timestamp: Timestamp,
    /// The compression codec of the records.
    pub codec: Codec,
    /// The uncompressed size of the records, in bytes.
    pub uncompressed_bytes: usize,
    /// Whether any event has the header [`DELIVER_AT_HEADER`].
    pub has_delivery_times: bool,
}

/// Validates a batch's length, format, CRC, attributes, producer and count, and each record's offset, lengths, size and
/// timestamp. Uses at most [`BatchLimits::max_uncompressed_bytes`] of memory for the records, and as much again inside the
/// decoder.
///
/// `maxTimestamp` must equal the latest event timestamp, because retention and lookups by time rely on that field.
/// [`validate_and_fix_non_transactional`] corrects a wrong value instead of rejecting the batch.
///
/// # Errors
/// [`BatchError`] for the first problem found.
pub fn validate_batch(bytes: &[u8], limits: &BatchLimits) -> Result<BatchInfo, BatchError> {
    let view = BatchView::new(bytes)?;
    validate_and_decompress_batch(&view, limits).map(|(batch_info, _)| batch_info)
}

/// Validates a batch from a producer, and corrects a missing or wrong `maxTimestamp` as Kafka's broker does, because
/// some clients omit it. Once a batch is accepted, the bytes that its CRC covers never change.
///
/// # Errors
/// As for [`validate_batch`], except for `maxTimestamp`.
pub fn validate_and_fix_non_transactional(
    batch: Bytes,
    limits: &BatchLimits,
) -> Result<(Bytes, BatchInfo), BatchError> {
    validate_and_fix_batch(batch, limits, false).map(|(batch, batch_info, _)| (batch, batch_info))
}

/// Like [`validate_and_fix_non_transactional`], but also allows a transactional batch.
///
/// # Errors
/// As for [`validate_and_fix_non_transactional`].
pub fn validate_and_fix_allowing_transactional(
    batch: Bytes,
    limits: &BatchLimits,
) -> Result<(Bytes, BatchInfo), BatchError> {
    validate_and_fix_batch(batch, limits, true).map(|(batch, batch_info, _)| (batch, batch_info))
}

/// Validates a batch and corrects its `maxTimestamp`. Also returns the decompressed records if the batch is compressed.
pub(crate) fn validate_and_fix_batch(
    batch: Bytes,
    limits: &BatchLimits,
    allow_transactional: bool,
) -> Result<(Bytes, BatchInfo, Option<Vec<u8>>), BatchError> {
    let view = BatchView::new(&batch)?;
    let (batch_info, decompressed) = match validate_header_and_records(&view, limits, allow_transactional)? {
        (batch_info, Cow::Owned(records)) => (batch_info, Some(records)),
        (batch_info, Cow::Borrowed(_)) => (batch_info, None),
    };
    // The timestamp was validated, so the cast is lossless.
    let latest_timestamp = batch_info.max_timestamp.0 as i64;
    if view.max_timestamp() == latest_timestamp {
        return Ok((batch, batch_info, decompressed));
    }
    let mut batch = batch.try_into_mut().unwrap_or_else(|shared| BytesMut::from(&shared[..]));
    batch[MAX_TIMESTAMP_POSITION..MAX_TIMESTAMP_POSITION + 8]
        .copy_from_slice(&latest_timestamp.to_be_bytes());
    let crc = crc32c(&batch[ATTRIBUTES_POSITION..]);
    batch[CRC_POSITION..CRC_POSITION + 4].copy_from_slice(&crc.to_be_bytes());
    Ok((batch.freeze(), batch_info, decompressed))
}

/// Validates a batch and returns its uncompressed records too.
pub(crate) fn validate_and_decompress_batch<'a>(
    view: &BatchView<'a>,
    limits: &BatchLimits,
) -> Result<(BatchInfo, Cow<'a, [u8]>), BatchError> {
    let (batch_info, records) = validate_header_and_records(view, limits, false)?;
    let (stored, computed) = (view.max_timestamp(), batch_info.max_timestamp.0 as i64);
    if stored == computed {
        Ok((batch_info, records))
    } else {
        Err(BatchError::MaxTimestamp { stored, computed })
    }
}

/// Validates a batch's header and records, except for the `maxTimestamp` field.
fn validate_header_and_records<'a>(
    view: &BatchView<'a>,
    limits: &BatchLimits,
    allow_transactional: bool,
) -> Result<(BatchInfo, Cow<'a, [u8]>), BatchError> {
    let header = view.check_header(limits, allow_transactional)?;
    let producer = parse_producer(view)?;
    let records = match header.codec {
        Codec::None if view.records().len() > limits.max_uncompressed_bytes => {
            return Err(BatchError::Uncompressed { limit: limits.max_uncompressed_bytes });
        }
        Codec::None => Cow::Borrowed(view.records()),
        codec => Cow::Owned(decompress(codec, view.records(), limits.max_uncompressed_bytes)?),
    };
    let mut reader = RecordReader::new(&records, 0, view.base_timestamp());
    let (mut latest_timestamp, mut has_delivery_times) = (0, false);
    for _ in 0..header.event_count {
        let record = reader.read_record(limits, |key, _| has_delivery_times |= key == DELIVER_AT_HEADER)?;
        latest_timestamp = record.timestamp.max(latest_timestamp);
    }
    if !reader.unread_bytes().is_empty() {
        return Err(BatchError::RecordsTail {
            bytes: reader.unread_bytes().len(),
            events: header.event_count,
        });
    }
    let batch_info = BatchInfo {
        event_count: header.event_count,
        producer,
        max_timestamp: Timestamp(latest_timestamp.unsigned_abs()),
        codec: header.codec,
        uncompressed_bytes: records.len(),
        has_delivery_times,
    };
    Ok((batch_info, records))
}

pub(crate) fn parse_producer(view: &BatchView<'_>) -> Result<Option<IdempotentProducer>, BatchError> {
    let (id, epoch, sequence) = (view.producer_id(), view.producer_epoch(), view.base_sequence());
    match (id.0, epoch.0, ProducerSequence::new(sequence)) {
        // Like Kafka's broker, ignore the epoch and sequence if the id is -1. Some clients still write epoch 0 or
        // sequence numbers.
        (-1, ..) if !view.is_transactional() => Ok(None),
        (0.., 0.., Some(sequence)) => Ok(Some(IdempotentProducer { id, epoch, base_sequence: sequence })),
        _ => Err(BatchError::Producer { id: id.0, epoch: epoch.0, sequence }),
    }
}
