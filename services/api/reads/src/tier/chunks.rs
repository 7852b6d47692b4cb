//! Reads one version of a stream's manifest through the node's cache. A *chunk* is a run of blocks of one piece, and
//! takes one request. The first reader of a chunk starts to load the next ones, within a window that doubles each time.

use std::sync::Arc;

use futures::future::join_all;
use futures::{FutureExt as _, TryFutureExt as _};
use meridian_metadata::catalog::{Catalog, StreamTier};
use meridian_segments::{BLOCK_BYTES, ObjectRef, Piece, RangeSummary, Seek, SegmentError, TieredBatch};
use meridian_types::{Lane, Offset, Timestamp};
use meridian_wire::ApiError;

use super::batches::from_tiered;
use crate::bucket::access::TierAccess;
use crate::bucket::errors::{damaged_error, unavailable_error};
use crate::bucket::loads::{Request, Source};
use crate::lane_read::LaneBatch;
use crate::reads::ReadRouter;

const MAX_READ_AHEAD_BYTES: u64 = 32 << 20;
const MAX_READ_AHEAD_PIECES: usize = 16;
/// The number of requests into which a read-ahead window is divided.
const CHUNKS_PER_WINDOW: u64 = 4;
const MAX_BATCHES_PER_READ: usize = 1024;

struct IndexedPiece {
    segment: ObjectRef,
    piece: Piece,
    blocks: Vec<RangeSummary>,
}

impl IndexedPiece {
    fn source(&self) -> Source {
        Source { lane: self.piece.lane, object: self.segment.name, time: None }
    }

    /// Returns the block that contains `from`, and the next ones within `max_bytes`.
    fn blocks_from(&self, from: Offset, max_bytes: u64) -> RangeSummary {
        let RangeSummary { start, end, .. } = self.piece.summary;
        let later = &self.blocks[self.blocks.partition_point(|block| block.end <= from)..];
        let mut run = later.first().copied().unwrap_or(self.piece.summary);
        for block in later.iter().skip(1) {
            if block.start >= end || run.bytes + block.bytes > max_bytes {
                break;
            }
            run = run.merge(*block);
        }
        RangeSummary { start: run.start.max(start).min(from), end: run.end.min(end), ..run }
    }
}

struct Chunk {
    batches: Vec<TieredBatch>,
    /// The read-ahead window that loaded the chunk, or the size of the read that did.
    window_bytes: u64,
}

/// One lane of one version of a manifest.
#[derive(Clone)]
pub(super) struct TieredLane {
    reads: ReadRouter,
    row: Arc<StreamTier>,
    pub root: ObjectRef,
    lane: Lane,
}

impl TieredLane {
    /// Returns `None` if the region's bucket has no offset of the lane from `from` up to `before`.
    pub fn open(
        reads: &ReadRouter,
        catalog: &Catalog,
        lane: Lane,
        from: Offset,
        before: Offset,
    ) -> Result<Option<Self>, ApiError> {
        let row = catalog.tiers().get(lane.stream, reads.shard_host().local_origin().region).filter(|row| {
            row.lanes.get(&lane).is_some_and(|tiered| tiered.start.max(from) < tiered.end.min(before))
        });
        let Some(row) = row else { return Ok(None) };
        let tier = reads.tier().ok_or_else(|| {
            let node = reads.local_node().node;
            unavailable_error(format!(
                "node {node} has no bucket; add the region's [tiering] section to its node.toml"
            ))
        })?;
        let root = tier.manifest_ref(catalog, row)?;
        Ok(root.map(|root| Self { reads: reads.clone(), row: row.clone(), root, lane }))
    }

    pub fn tier(&self) -> &TierAccess {
        self.reads.tier().expect("the lane was opened on a node with a bucket")
    }

    /// See [`TierAccess::retry_if_replaced`].
    pub fn retry_if_replaced(
        &self,
        offset: Offset,
        timestamp: Timestamp,
        error: ApiError,
    ) -> Result<(), ApiError> {
        self.tier().retry_if_replaced(
            &self.reads,
            &self.row,
            Seek { timestamp, ..Seek::offset(self.lane, offset) },
            error,
        )
    }

    /// Builds the request for a lookup at one offset.
    fn request<T: Send + 'static>(
        &self,
        offset: Offset,
        read: impl Future<Output = Result<T, SegmentError>> + Send + 'static,
    ) -> Request<T> {
        let lane = self.clone();
        let read = read.or_else(|error| async move { Err(lane.tier().diagnose(&lane.reads, error).await) });
        Request { offsets: offset..offset.plus(1), bytes: 0, read: read.boxed() }
    }

    fn chunk_request(&self, piece: &IndexedPiece, blocks: RangeSummary, window_bytes: u64) -> Request<Chunk> {
        let (store, segment, piece) =
            (self.tier().store().clone(), piece.segment.clone(), piece.piece.clone());
        let read = async move {
            let seek = Seek::offset(piece.lane, blocks.start);
            let batches = store.read_piece(&segment, &piece, seek, blocks.bytes as usize).await?;
            Ok(Chunk { batches, window_bytes })
        };
        // Small batches need about as much memory again for their headers.
        let bytes = blocks.bytes + blocks.bytes.min(blocks.events * size_of::<TieredBatch>() as u64);
        Request { offsets: blocks.start..blocks.end, bytes, ..self.request(blocks.start, read) }
    }

    /// Returns the first piece that ends after `from`.
    async fn find_piece(&self, from: Offset) -> Result<Arc<Option<IndexedPiece>>, ApiError> {
        let request = || {
            let (store, root, lane) = (self.tier().store().clone(), self.root.clone(), self.lane);
            self.request(from, async move {
                let found = store.find_piece(&root, Seek::offset(lane, from)).await?;
                let Some((segment, piece)) = found else { return Ok(None) };
                let blocks = store.block_summaries(&segment, &piece).await?;
                Ok(Some(IndexedPiece { segment, piece, blocks }))
            })
        };
        Ok(self.tier().loads.get(self.lookup_source(None), from, request).await?.0)
    }

    fn lookup_source(&self, time: Option<Timestamp>) -> Source {
        Source { lane: self.lane, object: self.root.name, time }
    }

    /// Returns the base offset of the first batch that ends after `from` and has an event at or after `time`.
    pub async fn offset_at_time(&self, from: Offset, time: Timestamp) -> Result<Option<Offset>, ApiError> {
        let seek = Seek { timestamp: time, ..Seek::offset(self.lane, from) };
        let request = || {
            let (store, root) = (self.tier().store().clone(), self.root.clone());
            self.request(from, async move {
                Ok(store.read(&root, seek, 1).await?.first().map(|batch| batch.base_offset))
            })
        };
        let source = self.lookup_source(Some(time));
        Ok(*self.tier().loads.get(source, from, request).await?.0)
    }

    /// Returns the first batch that ends after `from`, and the next ones within `max_bytes`. The volume has the offsets
    /// from `before` on, so nothing is read ahead there.
    pub async fn read(
        &self,
        from: Offset,
        before: Offset,
        max_bytes: usize,
    ) -> Result<Vec<LaneBatch>, ApiError> {
        let found = self.find_piece(from).await?;
        let Some(piece) = (*found).as_ref().filter(|piece| piece.piece.summary.start < before) else {
            return Ok(Vec::new());
        };
        let (loads, RangeSummary { start, end, .. }) = (&self.tier().loads, piece.piece.summary);
        let (lookup_offset, from) = (from, from.max(start));
        let request = || {
            let bytes = loads.bytes_per_lane().min(max_bytes as u64);
            self.chunk_request(piece, piece.blocks_from(from, bytes), bytes.max(BLOCK_BYTES as u64))
        };
        let (chunk, is_first_reader) = loads.get(piece.source(), from, request).await?;
        loads.mark_consumed(self.lookup_source(None), lookup_offset);
        let unread = &chunk.batches[chunk.batches.partition_point(|batch| batch.next_offset() <= from)..];
        let (mut batches, mut bytes) = (Vec::new(), 0);
        // The piece may have been narrowed since the chunk was loaded.
        for batch in unread.iter().take(MAX_BATCHES_PER_READ).take_while(|batch| batch.next_offset() <= end) {
            if !batches.is_empty() && bytes + batch.batch.len() > max_bytes {
                break;
            }
            bytes += batch.batch.len();
            let hole_len = batch.hole_len.min(batch.base_offset.0.saturating_sub(start.0));
            batches.push(LaneBatch { hole_len, ..from_tiered(batch.clone()) });
        }
        let Some(chunk_end) = unread.last().map(TieredBatch::next_offset).filter(|_| !batches.is_empty())
        else {
            let (path, lane) = (piece.segment.name.path(), self.lane);
            return Err(damaged_error(format!("object {path} lacks offset {from} of lane {lane}")));
        };
        let is_lookup = max_bytes <= 1;
        if batches.len() == unread.len() || (is_lookup && is_first_reader) {
            loads.mark_consumed(piece.source(), from);
        }
        if is_first_reader && !is_lookup && chunk_end < before {
            let window_bytes = (2 * chunk.window_bytes).min(MAX_READ_AHEAD_BYTES).min(loads.bytes_per_lane());
            tokio::spawn(self.clone().read_ahead(chunk_end, before, window_bytes));
        }
        self.reads.metrics().tier_read_bytes.inc_by(bytes as u64);
        Ok(batches)
    }

    /// Ignores errors, which the reader gets when it reaches their offsets.
    pub async fn read_ahead(self, mut from: Offset, before: Offset, window_bytes: u64) {
        let (mut remaining_bytes, mut pieces) = (window_bytes, Vec::new());
        while from < before && pieces.len() < MAX_READ_AHEAD_PIECES {
            let found = self.tier().store().find_piece(&self.root, Seek::offset(self.lane, from)).await;
            let Ok(Some((_, Piece { summary, .. }))) = found else { break };
            from = from.max(summary.start);
            if remaining_bytes < summary.bytes.min(BLOCK_BYTES as u64) {
                break;
            }
            pieces.push(self.prefetch_piece(from, before, remaining_bytes, window_bytes));
            let unread_share = (summary.end.0 - from.0) as f64 / (summary.end.0 - summary.start.0) as f64;
            remaining_bytes = remaining_bytes.saturating_sub((summary.bytes as f64 * unread_share) as u64);
            from = summary.end;
        }
        join_all(pieces).await;
    }

    async fn prefetch_piece(&self, mut from: Offset, before: Offset, max_bytes: u64, window_bytes: u64) {
        let found = self.find_piece(from).await;
        let Ok(Some(piece)) = found.as_deref() else { return };
        let end = piece.blocks_from(from, max_bytes).end.min(before);
        while from < end {
            let blocks = piece.blocks_from(from, window_bytes / CHUNKS_PER_WINDOW);
            // Blocks with large batches would otherwise fill the cache, and delay the loads that readers wait for.
            if blocks.bytes > self.tier().loads.bytes_per_lane() {
                return;
            }
            let request = self.chunk_request(piece, blocks, window_bytes);
            from = self.tier().loads.prefetch(piece.source(), request).unwrap_or(end);
        }
    }
}
