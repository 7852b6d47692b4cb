//! Converts fetched Kafka batches into batches that Meridian accepts.
//!
//! Markers and aborted transactions are dropped. A batch keeps its records byte for byte unless it has holes, uses log
//! append time, is too large, or is one of several small ones in a row, each of which would wait for its own disk
//! write.

use std::collections::HashSet;

use bytes::Bytes;
use meridian_batch::{
    BatchBuilder, BatchError, BatchView, Codec, Limits, Record, accept, decode_foreign, layout, reissue,
};
use meridian_types::ProducerId;
use meridian_types::limits::EVENT_BYTES;

use crate::offset_map::{KafkaOffset, Step};

/// Consecutive batches smaller than this are merged.
const TINY: usize = 4 * 1024;
/// The size limit of a rebuilt batch. With the event limit below, it ensures that the offset runs of batches sent
/// together fit in one journal entry.
const MADE_BYTES: usize = 256 * 1024;
const MADE_EVENTS: u32 = 4000;
/// Lenient limits for decoding Kafka's batches. Events over Meridian's limits are detected when they are re-encoded.
const READ: Limits = Limits {
    uncompressed_bytes: 256 * 1024 * 1024,
    event_bytes: usize::MAX,
    event_headers: 1 << 20,
    ..Limits::DEFAULT
};

/// The data that a broker returned for one partition.
#[derive(Clone, Debug, Default)]
pub(crate) struct Fetched {
    /// The record batches. The first may start before the requested offset, and the last may be truncated.
    pub records: Bytes,
    /// The producer and first offset of each aborted transaction in `records`.
    pub aborted: Vec<(ProducerId, KafkaOffset)>,
}

/// A batch that is ready to publish to Meridian.
#[derive(Debug)]
pub(crate) struct Piece {
    pub batch: Bytes,
    pub events: u32,
    /// The Kafka offsets of the batch's events, which are numbered from 0.
    pub steps: Vec<Step>,
}

/// The result of converting one fetch.
#[derive(Debug, Default)]
pub(crate) struct Sifted {
    pub pieces: Vec<Piece>,
    /// The offset from which to fetch next.
    pub next: KafkaOffset,
    /// The offsets of events that were skipped for exceeding Meridian's limits.
    pub left_out: Vec<KafkaOffset>,
    /// The reason why the record at `next` cannot be copied.
    pub obstacle: Option<Obstacle>,
}

/// The reason why a record or batch cannot be copied.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    TooLarge { bytes: usize, headers: usize },
    OldFormat,
    Damaged(BatchError),
}

impl From<BatchError> for Obstacle {
    fn from(error: BatchError) -> Self {
        Self::Damaged(error)
    }
}

/// Converts the committed events from offset `from` up to the first error. `event_bytes` is the stream's event size
/// limit.
pub(crate) fn sift(fetched: Fetched, from: KafkaOffset, event_bytes: usize, skips_large: bool) -> Sifted {
    let (sifted, limits) =
        (Sifted { next: from, ..Sifted::default() }, Limits { event_bytes, ..Limits::DEFAULT });
    let mut sieve = Sieve { sifted, open: None, limits, skips_large };
    let obstacle = sieve.take_all(fetched).err();
    match sieve.close() {
        Ok(()) => Sifted { obstacle, ..sieve.sifted },
        Err(error) => Sifted { next: from, obstacle: Some(error.into()), ..Sifted::default() },
    }
}

struct Sieve {
    sifted: Sifted,
    /// The batch that is being rebuilt, and its offset runs.
    open: Option<(BatchBuilder, Vec<Step>)>,
    /// The destination stream's limits.
    limits: Limits,
    skips_large: bool,
}

impl Sieve {
    fn take_all(&mut self, Fetched { mut records, mut aborted }: Fetched) -> Result<(), Obstacle> {
        aborted.sort_by_key(|(_, first)| std::cmp::Reverse(*first));
        let mut aborting = HashSet::new();
        while let Some(length) = whole(&records) {
            let batch = records.split_to(length);
            if batch.get(layout::MAGIC).is_some_and(|magic| *magic < layout::MAGIC_V2) {
                return Err(Obstacle::OldFormat);
            }
            let view = BatchView::new(&batch)?;
            let first = KafkaOffset(view.base_offset().0);
            let end = first.plus(u64::from(view.last_offset_delta().max(0).cast_unsigned()) + 1);
            while let Some((producer, _)) = aborted.pop_if(|(_, first)| *first < end) {
                aborting.insert(producer);
            }
            let is_aborted = view.is_transactional() && aborting.contains(&view.producer_id());
            if view.is_control() {
                aborting.remove(&view.producer_id());
            } else if !is_aborted && end > self.sifted.next && view.records_count() > 0 {
                let has_company = self.open.is_some() || whole(&records).is_some_and(|next| next < TINY);
                let may_stay = first >= self.sifted.next && !(length < TINY && has_company);
                if !(may_stay && self.keep(&batch, first)?) {
                    let codec = view.codec().unwrap_or_default();
                    decode_foreign(&batch, &READ)?.iter().try_for_each(|record| self.push(record, codec))?;
                }
            }
            self.sifted.next = self.sifted.next.max(end);
        }
        Ok(())
    }

    /// Reuses a batch without re-encoding its records. Returns `false` if Meridian would reject it.
    fn keep(&mut self, batch: &[u8], first: KafkaOffset) -> Result<bool, BatchError> {
        let Ok((batch, info)) = reissue(batch, None).and_then(|batch| accept(batch, &self.limits)) else {
            return Ok(false);
        };
        self.close()?;
        self.sifted.pieces.push(Piece { batch, events: info.events, steps: vec![Step(0, first)] });
        Ok(true)
    }

    fn push(&mut self, Record { offset, event }: &Record, codec: Codec) -> Result<(), Obstacle> {
        let offset = KafkaOffset(offset.0);
        if offset < self.sifted.next {
            return Ok(());
        }
        let (bytes, headers) = (event.bytes(), event.headers.len());
        if bytes > self.limits.event_bytes || headers > self.limits.event_headers {
            if !self.skips_large {
                self.sifted.next = offset;
                return Err(Obstacle::TooLarge { bytes, headers });
            }
            self.sifted.left_out.push(offset);
        } else {
            if bytes > EVENT_BYTES {
                // A large event may need a batch of its own.
                self.close()?;
            }
            let new = || (BatchBuilder::new(codec).with_limits(self.limits), Vec::new());
            let (builder, steps) = self.open.get_or_insert_with(new);
            Step(builder.events().into(), offset).add_to(steps);
            builder.push(event)?;
            if builder.bytes() >= MADE_BYTES || builder.events() >= MADE_EVENTS {
                self.close()?;
            }
        }
        self.sifted.next = offset.plus(1);
        Ok(())
    }

    fn close(&mut self) -> Result<(), BatchError> {
        if let Some((builder, steps)) = self.open.take() {
            let events = builder.events();
            self.sifted.pieces.push(Piece { batch: builder.build()?, events, steps });
        }
        Ok(())
    }
}

/// Returns the length of the first batch, or `None` if it is incomplete.
fn whole(records: &[u8]) -> Option<usize> {
    let declared = u32::from_be_bytes(*records.get(layout::BATCH_LENGTH..)?.first_chunk()?);
    Some(layout::LEADER_EPOCH + declared as usize).filter(|length| *length <= records.len())
}

#[cfg(test)]
#[path = "sift_tests.rs"]
mod tests;
