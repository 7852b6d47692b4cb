//! The walk that a gateway does before it stores a batch.

use std::borrow::Cow;

use bytes::{Bytes, BytesMut};
use meridian_types::Timestamp;

use crate::decompress::decompress;
use crate::layout::{ATTRIBUTES, CRC, MAX_TIMESTAMP};
use crate::walk::Walk;
use crate::{BatchError, BatchView, Codec, Limits, Producer, Sequence};

/// What a batch holds, every part of it checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchInfo {
    /// How many events; at least one.
    pub events: u32,
    /// Its idempotent producer, if it has one.
    pub producer: Option<Producer>,
    /// The latest timestamp of its events.
    pub max_timestamp: Timestamp,
    /// How its records are compressed.
    pub codec: Codec,
    /// How large its records are when they are not, in bytes.
    pub uncompressed_bytes: usize,
}

/// Checks everything that a batch says about itself: its length, format, CRC, attributes, producer, count, and each
/// record's place, lengths, size and time. Takes at most [`Limits::uncompressed_bytes`] of memory for the records,
/// and as much again inside the decoder.
///
/// maxTimestamp must be the latest of the events' timestamps, which retention and lookups by time believe: see [`accept`].
///
/// # Errors
/// [`BatchError`], for the first thing that is wrong.
pub fn validate(bytes: &[u8], limits: &Limits) -> Result<BatchInfo, BatchError> {
    let view = BatchView::new(bytes)?;
    open(&view, limits).map(|(info, _)| info)
}

/// [`validate`] for what a producer sends. As Kafka's broker does, it writes the maxTimestamp itself where that is absent or wrong:
/// some clients leave it out. From then on nobody touches a byte that the CRC covers.
///
/// # Errors
/// As [`validate`], but for that.
pub fn accept(batch: Bytes, limits: &Limits) -> Result<(Bytes, BatchInfo), BatchError> {
    accept_as(batch, limits, false)
}

/// The same of a batch that may be part of a transaction.
///
/// # Errors
/// As [`accept`].
pub fn accept_in_transaction(batch: Bytes, limits: &Limits) -> Result<(Bytes, BatchInfo), BatchError> {
    accept_as(batch, limits, true)
}

fn accept_as(batch: Bytes, limits: &Limits, in_transaction: bool) -> Result<(Bytes, BatchInfo), BatchError> {
    let view = BatchView::new(&batch)?;
    let (info, _) = walk(&view, limits, in_transaction)?;
    // It was found to be a time.
    let latest = info.max_timestamp.0 as i64;
    if view.max_timestamp() == latest {
        return Ok((batch, info));
    }
    let mut batch = batch.try_into_mut().unwrap_or_else(|shared| BytesMut::from(&shared[..]));
    batch[MAX_TIMESTAMP..MAX_TIMESTAMP + 8].copy_from_slice(&latest.to_be_bytes());
    let crc = crc32c::crc32c(&batch[ATTRIBUTES..]);
    batch[CRC..CRC + 4].copy_from_slice(&crc.to_be_bytes());
    Ok((batch.freeze(), info))
}

/// Validates a batch, and keeps its records.
pub(crate) fn open<'a>(
    view: &BatchView<'a>,
    limits: &Limits,
) -> Result<(BatchInfo, Cow<'a, [u8]>), BatchError> {
    let (info, records) = walk(view, limits, false)?;
    let (stored, computed) = (view.max_timestamp(), info.max_timestamp.0 as i64);
    if stored == computed { Ok((info, records)) } else { Err(BatchError::MaxTimestamp { stored, computed }) }
}

/// All but the maxTimestamp.
fn walk<'a>(
    view: &BatchView<'a>,
    limits: &Limits,
    in_transaction: bool,
) -> Result<(BatchInfo, Cow<'a, [u8]>), BatchError> {
    let checked = view.check(limits, in_transaction)?;
    let producer = producer(view)?;
    let records = match checked.codec {
        Codec::None if view.records().len() > limits.uncompressed_bytes => {
            return Err(BatchError::Uncompressed { limit: limits.uncompressed_bytes });
        }
        Codec::None => Cow::Borrowed(view.records()),
        codec => Cow::Owned(decompress(codec, view.records(), limits.uncompressed_bytes)?),
    };
    let mut walk = Walk::new(&records, 0, view.base_timestamp());
    let mut latest = 0;
    for _ in 0..checked.events {
        latest = walk.next(limits, |_, _| {})?.timestamp.max(latest);
    }
    if !walk.rest().is_empty() {
        return Err(BatchError::RecordsTail { bytes: walk.rest().len(), events: checked.events });
    }
    let info = BatchInfo {
        events: checked.events,
        producer,
        max_timestamp: Timestamp(latest.unsigned_abs()),
        codec: checked.codec,
        uncompressed_bytes: records.len(),
    };
    Ok((info, records))
}

fn producer(view: &BatchView<'_>) -> Result<Option<Producer>, BatchError> {
    let (id, epoch, sequence) = (view.producer_id(), view.producer_epoch(), view.base_sequence());
    match (id.0, epoch.0, Sequence::new(sequence)) {
        // As in Kafka's broker, whatever else is said: clients write epoch 0, or count their events all the same.
        (-1, ..) if !view.is_transactional() => Ok(None),
        (0.., 0.., Some(sequence)) => Ok(Some(Producer { id, epoch, sequence })),
        _ => Err(BatchError::Producer { id: id.0, epoch: epoch.0, sequence }),
    }
}
