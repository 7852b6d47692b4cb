//! Converts fetched Kafka batches into batches that Meridian accepts.
//!
//! Transaction markers and aborted transactions are dropped. A batch's records are reused byte for byte, unless the
//! batch has offset gaps, uses log append time or is too large. Consecutive small batches are merged, because each
//! separate batch would wait for its own disk write.
//! If offsets are kept, a batch ends at every offset gap.

use std::collections::HashSet;

use bytes::Bytes;
use meridian_batch::{
    BatchBuilder, BatchError, BatchLimits, BatchView, Codec, Record, decode_kafka_broker_batch, layout,
    rewrite_batch_producer, validate_and_fix_non_transactional,
};
use meridian_types::ProducerId;
use meridian_types::limits::EVENT_BYTES;

use crate::offset_map::{KafkaOffset, KafkaOffsetRun, OffsetMode};

/// Consecutive batches smaller than this are merged.
const MERGE_BATCHES_BELOW_BYTES: usize = 4 * 1024;
/// Size limit of a re-encoded batch. With `MAX_REBUILT_BATCH_EVENTS`, this limit ensures that the Kafka offsets of one
/// publish request fit in one entry of the import journal.
const MAX_REBUILT_BATCH_BYTES: usize = 256 * 1024;
const MAX_REBUILT_BATCH_EVENTS: u32 = 4000;
/// Lenient limits for decoding Kafka's batches. Events over Meridian's limits are detected when they are re-encoded.
const DECODE_LIMITS: BatchLimits = BatchLimits {
    max_uncompressed_bytes: 256 * 1024 * 1024,
    max_event_bytes: usize::MAX,
    max_headers_per_event: 1 << 20,
    ..BatchLimits::DEFAULT
};

/// The data that a broker returned for one partition.
#[derive(Clone, Debug, Default)]
pub(crate) struct FetchedRecords {
    /// The record batches. The first may start before the requested offset, and the last may be truncated.
    pub records: Bytes,
    /// The producer and first offset of each aborted transaction in `records`.
    pub aborted_transactions: Vec<(ProducerId, KafkaOffset)>,
}

/// A batch that is ready to publish to Meridian.
#[derive(Debug)]
pub(crate) struct ConvertedBatch {
    pub batch: Bytes,
    pub event_count: u32,
    /// The Kafka offsets of the batch's events, as runs of consecutive offsets. Event indexes in the runs are relative
    /// to the start of the batch.
    pub offset_runs: Vec<KafkaOffsetRun>,
}

/// The result of converting one fetch.
#[derive(Debug, Default)]
pub(crate) struct ConvertedFetch {
    pub batches: Vec<ConvertedBatch>,
    /// The offset from which to fetch next.
    pub next_offset: KafkaOffset,
    /// The offsets of events that were skipped for exceeding Meridian's limits.
    pub skipped_offsets: Vec<KafkaOffset>,
    /// Why the Kafka record at `next_offset` cannot be copied, or `None` if conversion succeeded.
    pub error: Option<ConvertError>,
}

/// The reason why a record or batch cannot be copied.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ConvertError {
    EventTooLarge { event_bytes: usize, header_count: usize },
    OldMessageFormat,
    Damaged(BatchError),
}

impl From<BatchError> for ConvertError {
    fn from(error: BatchError) -> Self {
        Self::Damaged(error)
    }
}

/// Converts the committed Kafka records in `fetched`, starting at `start_offset` and stopping at the first error.
/// `max_event_bytes` is the stream's event size limit.
pub(crate) fn convert_fetched_records(
    fetched: FetchedRecords,
    start_offset: KafkaOffset,
    max_event_bytes: usize,
    skip_oversized: bool,
    offset_mode: OffsetMode,
) -> ConvertedFetch {
    let (output, stream_limits) = (
        ConvertedFetch { next_offset: start_offset, ..ConvertedFetch::default() },
        BatchLimits { max_event_bytes, ..BatchLimits::DEFAULT },
    );
    let mut converter =
        FetchConverter { output, open_batch: None, stream_limits, skip_oversized, offset_mode };
    let convert_error = converter.convert_all(fetched).err();
    match converter.finish_open_batch() {
        Ok(()) => ConvertedFetch { error: convert_error, ..converter.output },
        Err(error) => ConvertedFetch {
            next_offset: start_offset,
            error: Some(error.into()),
            ..ConvertedFetch::default()
        },
    }
}

struct FetchConverter {
    output: ConvertedFetch,
    /// The batch that is being re-encoded, and the Kafka offsets of its events.
    open_batch: Option<(BatchBuilder, Vec<KafkaOffsetRun>)>,
    /// The destination stream's limits.
    stream_limits: BatchLimits,
    skip_oversized: bool,
    offset_mode: OffsetMode,
}

impl FetchConverter {
    fn convert_all(
        &mut self,
        FetchedRecords { mut records, mut aborted_transactions }: FetchedRecords,
    ) -> Result<(), ConvertError> {
        aborted_transactions.sort_by_key(|(_, first_offset)| std::cmp::Reverse(*first_offset));
        let mut aborted_producers = HashSet::new();
        while let Some(length) = first_batch_len(&records) {
            let batch = records.split_to(length);
            if batch.get(layout::MAGIC_POSITION).is_some_and(|magic| *magic < layout::MAGIC_V2) {
                return Err(ConvertError::OldMessageFormat);
            }
            let batch_view = BatchView::new(&batch)?;
            let first_offset = KafkaOffset(batch_view.base_offset().0);
            let end_offset =
                first_offset.plus(u64::from(batch_view.last_offset_delta().max(0).cast_unsigned()) + 1);
            while let Some((producer, _)) =
                aborted_transactions.pop_if(|(_, first_offset)| *first_offset < end_offset)
            {
                aborted_producers.insert(producer);
            }
            let is_aborted =
                batch_view.is_transactional() && aborted_producers.contains(&batch_view.producer_id());
            if batch_view.is_control() {
                aborted_producers.remove(&batch_view.producer_id());
            } else if !is_aborted && end_offset > self.output.next_offset && batch_view.records_count() > 0 {
                let can_merge = self.open_batch.is_some()
                    || first_batch_len(&records)
                        .is_some_and(|next_batch_len| next_batch_len < MERGE_BATCHES_BELOW_BYTES);
                let can_reuse = first_offset >= self.output.next_offset
                    && !(length < MERGE_BATCHES_BELOW_BYTES && can_merge);
                if !(can_reuse && self.try_reuse_batch(&batch, first_offset)?) {
                    let codec = batch_view.codec().unwrap_or_default();
                    decode_kafka_broker_batch(&batch, &DECODE_LIMITS)?
                        .iter()
                        .try_for_each(|record| self.push_record(record, codec))?;
                }
            }
            self.output.next_offset = self.output.next_offset.max(end_offset);
        }
        Ok(())
    }

    /// Adds a Kafka batch to the output without re-encoding its records. Returns `false`, and adds nothing, if Meridian
    /// would reject the batch in that form.
    fn try_reuse_batch(&mut self, batch: &[u8], first_offset: KafkaOffset) -> Result<bool, BatchError> {
        let Ok((batch, info)) = rewrite_batch_producer(batch, None)
            .and_then(|batch| validate_and_fix_non_transactional(batch, &self.stream_limits))
        else {
            return Ok(false);
        };
        self.finish_open_batch()?;
        self.output.batches.push(ConvertedBatch {
            batch,
            event_count: info.event_count,
            offset_runs: vec![KafkaOffsetRun(0, first_offset)],
        });
        Ok(true)
    }

    fn push_record(&mut self, Record { offset, event }: &Record, codec: Codec) -> Result<(), ConvertError> {
        let offset = KafkaOffset(offset.0);
        if offset < self.output.next_offset {
            return Ok(());
        }
        let (event_bytes, header_count) = (event.payload_bytes(), event.headers.len());
        if event_bytes > self.stream_limits.max_event_bytes
            || header_count > self.stream_limits.max_headers_per_event
        {
            if !self.skip_oversized {
                self.output.next_offset = offset;
                return Err(ConvertError::EventTooLarge { event_bytes, header_count });
            }
            self.output.skipped_offsets.push(offset);
        } else {
            let follows_kept_hole = self.offset_mode == OffsetMode::Keep
                && self.open_batch.as_ref().is_some_and(|(builder, runs)| {
                    runs.last().is_some_and(|run| run.kafka_offset_of(builder.event_count().into()) != offset)
                });
            // A large event may need a batch of its own.
            if follows_kept_hole || event_bytes > EVENT_BYTES {
                self.finish_open_batch()?;
            }
            let new_open_batch = || (BatchBuilder::new(codec).with_limits(self.stream_limits), Vec::new());
            let (builder, offset_runs) = self.open_batch.get_or_insert_with(new_open_batch);
            KafkaOffsetRun(builder.event_count().into(), offset).append_to(offset_runs);
            builder.push(event)?;
            if builder.uncompressed_bytes() >= MAX_REBUILT_BATCH_BYTES
                || builder.event_count() >= MAX_REBUILT_BATCH_EVENTS
            {
                self.finish_open_batch()?;
            }
        }
        self.output.next_offset = offset.plus(1);
        Ok(())
    }

    fn finish_open_batch(&mut self) -> Result<(), BatchError> {
        if let Some((builder, offset_runs)) = self.open_batch.take() {
            let event_count = builder.event_count();
            self.output.batches.push(ConvertedBatch { batch: builder.build()?, event_count, offset_runs });
        }
        Ok(())
    }
}

/// Returns the length of the first batch, or `None` if it is incomplete.
fn first_batch_len(records: &[u8]) -> Option<usize> {
    let declared_len = u32::from_be_bytes(*records.get(layout::BATCH_LENGTH_POSITION..)?.first_chunk()?);
    Some(layout::LEADER_EPOCH_POSITION + declared_len as usize).filter(|length| *length <= records.len())
}

#[cfg(test)]
#[path = "convert_tests.rs"]
mod tests;
