//! Finds batch boundaries within stored pieces, and downloads whole segments.

use std::ops::Range;

use meridian_bucket::Bucket;
use meridian_segments::{
    ObjectRef, Piece, RangeSummary, Seek, Segment, SegmentError, SegmentStore, TieredBatch,
};
use meridian_types::Offset;

const MAX_DOWNLOAD_REQUEST_BYTES: u64 = 4 << 20;
const SCRATCH_CACHE_BYTES: u64 = 1 << 20;

/// Summarises the longest prefix of `pieces` whose summary `accepts` accepts. Reads at most three blocks.
pub(crate) async fn longest_prefix(
    store: &SegmentStore,
    pieces: &[(&Segment, &Piece)],
    accepts: impl Fn(&RangeSummary) -> bool,
) -> Result<Option<RangeSummary>, SegmentError> {
    let mut prefix: Option<RangeSummary> = None;
    let mut try_extend = |part: RangeSummary| {
        let longer = Some(prefix.map_or(part, |prefix| prefix.merge(part))).filter(&accepts);
        prefix = longer.or(prefix);
        longer.is_some()
    };
    if let Some(index) = pieces.iter().position(|(_, piece)| !try_extend(piece.summary)) {
        let (segment, piece) = (&pieces[index].0.object, pieces[index].1);
        let blocks = summarise_blocks(store, segment, piece, piece.summary.start..piece.summary.end).await?;
        let split_block = blocks.into_iter().find(|block| !try_extend(*block));
        if let Some(block) = split_block {
            for batch in store.read_piece(segment, piece, Seek::offset(piece.lane, block.start), 1).await? {
                if !try_extend(batch.summary()) {
                    break;
                }
            }
        }
    }
    Ok(prefix)
}

/// Summarises, for each block, the batches that end within `range`. Reads only the blocks that the range splits.
pub(crate) async fn summarise_blocks(
    store: &SegmentStore,
    segment: &ObjectRef,
    piece: &Piece,
    Range { start, end }: Range<Offset>,
) -> Result<Vec<RangeSummary>, SegmentError> {
    let (piece, mut blocks) =
        (Piece { summary: RangeSummary { start, end, ..piece.summary }, ..piece.clone() }, Vec::new());
    for block in store.block_summaries(segment, &piece).await? {
        if start <= block.start && block.end <= end {
            blocks.push(block);
        } else if start < block.end && block.start < end {
            let batches = store.read_piece(segment, &piece, Seek::offset(piece.lane, block.start), 1).await?;
            blocks.extend(batches.iter().map(TieredBatch::summary).reduce(RangeSummary::merge));
        }
    }
    Ok(blocks)
}

/// Returns a store without cached parts, which could hide damage.
pub(crate) fn uncached_store(bucket: Bucket) -> SegmentStore {
    SegmentStore::new(bucket, SCRATCH_CACHE_BYTES)
}

/// Copies segments into memory, where reading their pieces costs no further requests.
pub(crate) async fn download(bucket: &Bucket, segments: &[Segment]) -> Result<SegmentStore, SegmentError> {
    let scratch = Bucket::in_memory();
    for Segment { object, .. } in segments {
        let (path, mut parts) = (object.name.path(), Vec::new());
        for start in (0..object.len).step_by(MAX_DOWNLOAD_REQUEST_BYTES as usize) {
            let end = object.len.min(start + MAX_DOWNLOAD_REQUEST_BYTES);
            parts.push(Box::pin(bucket.get_range(&path, start..end)).await?);
        }
        Box::pin(scratch.put(&path, parts)).await?;
    }
    Ok(uncached_store(scratch))
}
