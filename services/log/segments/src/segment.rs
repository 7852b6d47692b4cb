//! Builds segments. Performs no I/O.
//!
//! ```text
//! segment   piece …
//! piece     block … ‖ index       a range of one lane, without a gap
//! block     list of TieredBatch   one encrypted part
//! index     list of Block         one encrypted part
//! ```

use std::mem;
use std::ops::Range;

use bytes::Bytes;
use meridian_batch::{BatchView, TransactionMarker};
use meridian_storage::index::TransactionStatus;
use meridian_types::{Hlc, Lane, Offset, StreamId, Timestamp};

use crate::codec::{Encoding, encode_fields};
use crate::error::FormatError;
use crate::keys::TAG_BYTES;
use crate::object::{ObjectRef, ObjectWriter};
use crate::summary::RangeSummary;

/// A block ends with the batch that brings it to this size.
pub const BLOCK_BYTES: usize = 64 << 10;
const BATCH_HEADER_BYTES: usize = 33;

/// A batch as readers receive it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TieredBatch {
    /// The number of unused offsets directly before the batch.
    pub hole_len: u64,
    pub base_offset: Offset,
    pub event_count: u32,
    pub hlc: u64,
    pub transaction_status: TransactionStatus,
    pub batch: Bytes,
}
encode_fields!(TieredBatch { hole_len, base_offset, event_count, hlc, transaction_status, batch });

impl Encoding for TransactionStatus {
    fn write(&self, output: &mut Vec<u8>) {
        output.push(match self {
            Self::Committed => 0,
            Self::Aborted => 1,
            Self::Unknown => 2,
            Self::Open => 3,
        });
    }

    fn read(input: &mut Bytes) -> Result<Self, FormatError> {
        let statuses = [Self::Committed, Self::Aborted, Self::Unknown, Self::Open];
        statuses.get(usize::from(u8::read(input)?)).copied().ok_or(FormatError::Malformed)
    }
}

impl TieredBatch {
    pub fn previous_end(&self) -> Offset {
        Offset(self.base_offset.0.saturating_sub(self.hole_len))
    }

    pub fn next_offset(&self) -> Offset {
        self.base_offset.plus(self.event_count.into())
    }

    pub fn summary(&self) -> RangeSummary {
        // A filler has no event, so it must not end a search by time.
        let view = BatchView::new(&self.batch).ok();
        let view = view.filter(|view| TransactionMarker::from_batch(view) != Some(TransactionMarker::FILLER));
        RangeSummary {
            start: self.previous_end(),
            end: self.next_offset(),
            bytes: self.batch.len() as u64,
            events: self.event_count.into(),
            first_hlc: Hlc(self.hlc),
            last_hlc: Hlc(self.hlc),
            max_timestamp: Timestamp(view.map_or(0, |view| view.max_timestamp().max(0).unsigned_abs())),
        }
    }
}

/// An entry of a piece's index.
pub(crate) struct Block {
    pub summary: RangeSummary,
    pub position: Range<u64>,
}
encode_fields!(Block { summary, position });

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Piece {
    pub lane: Lane,
    /// Narrowing `start..end` to batch boundaries hides the batches outside that range.
    pub summary: RangeSummary,
    /// The position of the piece's index in the segment.
    pub index: Range<u64>,
}
encode_fields!(Piece { lane, summary, index });

/// A manifest's entry for one segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Segment {
    pub object: ObjectRef,
    pub written_at: Timestamp,
    /// When the first of the object's events was deleted by removing or narrowing a piece, or zero.
    pub dead_since: Timestamp,
    pub pieces: Vec<Piece>,
}
encode_fields!(Segment { object, written_at, dead_since, pieces });

pub struct SegmentBuilder {
    writer: ObjectWriter,
    pieces: Vec<Piece>,
    /// The lane and the end of the current piece.
    piece_end: Option<(Lane, Offset)>,
    blocks: Vec<Block>,
    batches: Vec<TieredBatch>,
    block_bytes: usize,
}

impl SegmentBuilder {
    /// `version` is that of the manifest which will introduce the segment.
    pub fn new(stream: StreamId, version: u64) -> Self {
        let (pieces, blocks, batches) = Default::default();
        Self {
            writer: ObjectWriter::new(stream, version),
            pieces,
            piece_end: None,
            blocks,
            batches,
            block_bytes: 0,
        }
    }

    /// Adds a batch. It starts a new piece unless its hole starts where the previous batch ended, in the same lane.
    pub fn push(&mut self, lane: Lane, batch: TieredBatch) {
        assert_eq!(lane.stream, self.writer.object.name.stream, "a segment belongs to one stream");
        assert!(batch.event_count > 0, "a gap is stored as the absence of a piece");
        if self.piece_end != Some((lane, batch.previous_end())) {
            self.end_piece();
        }
        self.piece_end = Some((lane, batch.next_offset()));
        self.block_bytes += BATCH_HEADER_BYTES + batch.batch.len();
        self.batches.push(batch);
        if self.block_bytes >= BLOCK_BYTES {
            self.end_block();
        }
    }

    /// Returns the approximate size of the segment so far.
    pub fn bytes(&self) -> u64 {
        self.writer.object.len + self.block_bytes as u64
    }

    pub fn is_empty(&self) -> bool {
        self.bytes() == 0
    }

    fn end_block(&mut self) {
        let Some(summary) = self.batches.iter().map(TieredBatch::summary).reduce(RangeSummary::merge) else {
            return;
        };
        let mut plaintext =
            Vec::with_capacity(size_of::<u32>() + mem::take(&mut self.block_bytes) + TAG_BYTES);
        mem::take(&mut self.batches).write(&mut plaintext);
        self.blocks.push(Block { summary, position: self.writer.append(plaintext) });
    }

    /// Makes the next batch start a new piece.
    pub fn end_piece(&mut self) {
        self.end_block();
        let summary = self.blocks.iter().map(|block| block.summary).reduce(RangeSummary::merge);
        if let Some(((lane, _), summary)) = self.piece_end.take().zip(summary) {
            let index = self.writer.append(mem::take(&mut self.blocks).encode());
            self.pieces.push(Piece { lane, summary, index });
        }
    }

    pub(crate) fn finish(mut self) -> (ObjectWriter, Vec<Piece>) {
        self.end_piece();
        (self.writer, self.pieces)
    }
}
