//! Converts fetched Kafka batches into batches that Meridian accepts.
//!
//! Transaction markers and aborted transactions are dropped. A batch's records are reused byte for byte, unless the
//! batch has offset gaps, uses log append time or is too large. Consecutive small batches are merged, because each
//! would wait for its own disk write.

use std::collections::HashSet;

use bytes::Bytes;
use meridian_batch::{
    BatchBuilder, BatchError, BatchView, Codec, Limits, Record, accept, decode_foreign, layout, reissue,
};
use meridian_types::ProducerId;
use meridian_types::limits::EVENT_BYTES;

use crate::offset_map::{KafkaOffset, OffsetRun};

/// Consecutive batches smaller than this are merged.
const SMALL_BATCH_BYTES: usize = 4 * 1024;
/// Size limit of a re-encoded batch. Together with `MAX_REBUILT_BATCH_EVENTS`, it keeps the offset runs of one publish
/// request small enough for one journal entry.
const MAX_REBUILT_BYTES: usize = 256 * 1024;
const MAX_REBUILT_EVENTS: u32 = 4000;
/// Lenient limits for decoding Kafka's batches. Events over Meridian's limits are detected when they are re-encoded.
const DECODE_LIMITS: Limits = Limits {
    uncompressed_bytes: 256 * 1024 * 1024,
    event_bytes: usize::MAX,
    event_headers: 1 << 20,
    ..Limits::DEFAULT
};

/// The data that a broker returned for one partition.
#[derive(Clone, Debug, Default)]
pub(crate) struct FetchedRecords {
    /// The record batches. The first may start before the requested offset, and the last may be truncated.
    pub records: Bytes,
    /// The producer and first offset of each aborted transaction in `records`.
    pub aborted: Vec<(ProducerId, KafkaOffset)>,
}

/// A batch that is ready to publish to Meridian.
#[derive(Debug)]
pub(crate) struct ConvertedBatch {
    pub batch: Bytes,
    pub events: u32,
    /// The Kafka offsets of the batch's events, as runs of consecutive offsets. The first event in the batch has number
    /// 0.
    pub steps: Vec<OffsetRun>,
}

/// The result of converting one fetch.
#[derive(Debug, Default)]
pub(crate) struct Conversion {
    pub batches: Vec<ConvertedBatch>,
    /// The offset from which to fetch next.
    pub next: KafkaOffset,
    /// The offsets of events that were skipped for exceeding Meridian's limits.
    pub skipped: Vec<KafkaOffset>,
    /// Why the Kafka record at `next_offset` cannot be copied, or `None` if conversion succeeded.
    pub error: Option<ConvertError>,
}

/// The reason why a record or batch cannot be copied.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ConvertError {
    TooLarge { bytes: usize, headers: usize },
    OldFormat,
    Damaged(BatchError),
}

impl From<BatchError> for ConvertError {
    fn from(error: BatchError) -> Self {
        Self::Damaged(error)
    }
}

/// Converts the committed events from `start_offset` up to the first error. `max_event_bytes` is the stream's event
/// size limit.
pub(crate) fn convert(
    fetched: FetchedRecords,
    from: KafkaOffset,
    event_bytes: usize,
    skips_large: bool,
) -> Conversion {
    let (conversion, limits) =
        (Conversion { next: from, ..Conversion::default() }, Limits { event_bytes, ..Limits::DEFAULT });
    let mut converter = Converter { conversion, open: None, limits, skips_large };
    let failure = converter.convert_all(fetched).err();
    match converter.close() {
        Ok(()) => Conversion { error: failure, ..converter.conversion },
        Err(error) => Conversion { next: from, error: Some(error.into()), ..Conversion::default() },
    }
}

struct Converter {
    conversion: Conversion,
    /// The batch that is being re-encoded, and the Kafka offsets of its events.
    open: Option<(BatchBuilder, Vec<OffsetRun>)>,
    /// The destination stream's limits.
    limits: Limits,
    skips_large: bool,
}

impl Converter {
    fn convert_all(
        &mut self,
        FetchedRecords { mut records, mut aborted }: FetchedRecords,
    ) -> Result<(), ConvertError> {
        aborted.sort_by_key(|(_, first)| std::cmp::Reverse(*first));
        let mut aborted_producers = HashSet::new();
        while let Some(length) = first_batch_len(&records) {
            let batch = records.split_to(length);
            if batch.get(layout::MAGIC).is_some_and(|magic| *magic < layout::MAGIC_V2) {
                return Err(ConvertError::OldFormat);
            }
            let view = BatchView::new(&batch)?;
            let first = KafkaOffset(view.base_offset().0);
            let end = first.plus(u64::from(view.last_offset_delta().max(0).cast_unsigned()) + 1);
            while let Some((producer, _)) = aborted.pop_if(|(_, first)| *first < end) {
                aborted_producers.insert(producer);
            }
            let is_aborted = view.is_transactional() && aborted_producers.contains(&view.producer_id());
            if view.is_control() {
                aborted_producers.remove(&view.producer_id());
            } else if !is_aborted && end > self.conversion.next && view.records_count() > 0 {
                let can_merge = self.open.is_some()
                    || first_batch_len(&records).is_some_and(|next| next < SMALL_BATCH_BYTES);
                let can_reuse = first >= self.conversion.next && !(length < SMALL_BATCH_BYTES && can_merge);
                if !(can_reuse && self.try_reuse(&batch, first)?) {
                    let codec = view.codec().unwrap_or_default();
                    decode_foreign(&batch, &DECODE_LIMITS)?
                        .iter()
                        .try_for_each(|record| self.push(record, codec))?;
                }
            }
            self.conversion.next = self.conversion.next.max(end);
        }
        Ok(())
    }

    /// Reuses a batch without re-encoding its records. Returns `false` if Meridian would reject it.
    fn try_reuse(&mut self, batch: &[u8], first: KafkaOffset) -> Result<bool, BatchError> {
        let Ok((batch, info)) = reissue(batch, None).and_then(|batch| accept(batch, &self.limits)) else {
            return Ok(false);
        };
        self.close()?;
        self.conversion.batches.push(ConvertedBatch {
            batch,
            events: info.events,
            steps: vec![OffsetRun(0, first)],
        });
        Ok(true)
    }

    fn push(&mut self, Record { offset, event }: &Record, codec: Codec) -> Result<(), ConvertError> {
        let offset = KafkaOffset(offset.0);
        if offset < self.conversion.next {
            return Ok(());
        }
        let (bytes, headers) = (event.bytes(), event.headers.len());
        if bytes > self.limits.event_bytes || headers > self.limits.event_headers {
            if !self.skips_large {
                self.conversion.next = offset;
                return Err(ConvertError::TooLarge { bytes, headers });
            }
            self.conversion.skipped.push(offset);
        } else {
            if bytes > EVENT_BYTES {
                // Finish the open batch first, because a large event may need a batch of its own.
                self.close()?;
            }
            let new = || (BatchBuilder::new(codec).with_limits(self.limits), Vec::new());
            let (builder, steps) = self.open.get_or_insert_with(new);
            OffsetRun(builder.events().into(), offset).append_to(steps);
            builder.push(event)?;
            if builder.bytes() >= MAX_REBUILT_BYTES || builder.events() >= MAX_REBUILT_EVENTS {
                self.close()?;
            }
        }
        self.conversion.next = offset.plus(1);
        Ok(())
    }

    fn close(&mut self) -> Result<(), BatchError> {
        if let Some((builder, steps)) = self.open.take() {
            let events = builder.events();
            self.conversion.batches.push(ConvertedBatch { batch: builder.build()?, events, steps });
        }
        Ok(())
    }
}

/// Returns the length of the first batch, or `None` if it is incomplete.
fn first_batch_len(records: &[u8]) -> Option<usize> {
    let declared = u32::from_be_bytes(*records.get(layout::BATCH_LENGTH..)?.first_chunk()?);
    Some(layout::LEADER_EPOCH + declared as usize).filter(|length| *length <= records.len())
}

#[cfg(test)]
#[path = "convert_tests.rs"]
mod tests;
