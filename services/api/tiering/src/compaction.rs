//! Applies a stream's log compaction horizon to its segments, and rewrites only the pieces that change.
//!
//! Removing some of the superseded events is always safe, so a pass commits in steps. The last one records the generation.

use meridian_compaction::{BatchFilter, check_tier_history, select_tier_survivors};
use meridian_reads::lane_read::{LaneBatch, damaged_batch_error};
use meridian_reads::local_replicas::run_blocking;
use meridian_reads::tier::batches::from_tiered;
use meridian_segments::{Piece, Seek, Segment};
use meridian_types::{Offset, StreamId};

use crate::context::{BYTES_PER_READ, TierContext};
use crate::edit::TierEdit;
use crate::error::TierError;

type StoredPiece<'a> = (&'a Segment, &'a Piece);

pub(crate) async fn compact_tier(context: &TierContext, stream: StreamId) -> Result<(), TierError> {
    // The edit precedes the scan, which would miss offsets that another writer adds.
    let mut edit = TierEdit::open(context, stream).await?;
    let (catalog, manifest) = (edit.catalog.clone(), edit.manifest().clone());
    let Some(horizon) = catalog.compaction_horizon(stream) else { return Ok(()) };
    let (filters, is_complete) =
        select_tier_survivors(&context.gateway, &context.key_table, horizon, edit.row()).await?;
    let mut pieces_by_lane = manifest.pieces_by_lane();
    for mut filter in filters {
        let mut pieces = pieces_by_lane.remove(&filter.lane()).unwrap_or_default();
        pieces.retain(|(_, piece)| piece.summary.start < filter.before());
        let changing = Box::pin(find_changing_pieces(context, &filter, &pieces)).await?;
        for index in changing {
            filter = Box::pin(rewrite_piece(&mut edit, filter, pieces[index])).await?;
            if edit.is_full() {
                flush(&mut edit, &mut filter).await?;
                let version = edit.row().version + 1;
                Box::pin(edit.commit()).await?;
                edit = TierEdit::open(context, stream).await?;
                if edit.row().version != version {
                    return Err(TierError::Conflict);
                }
            }
        }
        flush(&mut edit, &mut filter).await?;
    }
    if is_complete {
        edit.set_compacted_generation(horizon.generation);
    }
    Box::pin(edit.commit()).await
}

/// Returns a piece's batches at `next`, and advances it. Returns `None` at the piece's end.
async fn read_next(
    context: &TierContext,
    (segment, piece): StoredPiece<'_>,
    next: &mut Offset,
) -> Result<Option<Vec<LaneBatch>>, TierError> {
    if *next >= piece.summary.end {
        return Ok(None);
    }
    let (store, seek) = (context.access().store(), Seek::offset(piece.lane, *next));
    let batches = Box::pin(store.read_piece(&segment.object, piece, seek, BYTES_PER_READ)).await?;
    *next = batches.last().ok_or(TierError::Misaligned(piece.lane, *next))?.next_offset();
    Ok(Some(batches.into_iter().map(from_tiered).collect()))
}

/// Returns the indexes of the pieces to rewrite. They include neighbours without events, which would otherwise pile up.
async fn find_changing_pieces(
    context: &TierContext,
    filter: &BatchFilter,
    pieces: &[StoredPiece<'_>],
) -> Result<Vec<usize>, TierError> {
    let (mut changes, mut is_empty, mut last_change) =
        (vec![false; pieces.len()], vec![true; pieces.len()], None);
    for (index, piece) in pieces.iter().enumerate().rev() {
        // Only the last changing piece must be read beyond its first change.
        let (mut next, has_last_change) = (piece.1.summary.start, last_change.is_some());
        while !(changes[index] && has_last_change)
            && let Some(batches) = read_next(context, *piece, &mut next).await?
        {
            is_empty[index] &= batches.iter().all(LaneBatch::is_filler);
            if let Some(batch) = batches.iter().rfind(|batch| filter.changes(batch)) {
                changes[index] = true;
                last_change = last_change.max(Some((batch.base_offset, batch.hlc)));
            }
        }
    }
    if let Some((offset, hlc)) = last_change {
        check_tier_history(&context.gateway, filter.lane(), offset, hlc).await?;
    }
    let is_near_change =
        |index: usize| changes[index.saturating_sub(1)..pieces.len().min(index + 2)].contains(&true);
    Ok((0..pieces.len())
        .filter(|&index| changes[index] || (is_empty[index] && is_near_change(index)))
        .collect())
}

async fn rewrite_piece(
    edit: &mut TierEdit<'_>,
    mut filter: BatchFilter,
    piece: StoredPiece<'_>,
) -> Result<BatchFilter, TierError> {
    let (lane, mut next) = (filter.lane(), piece.1.summary.start);
    while let Some(batches) = read_next(edit.context, piece, &mut next).await? {
        let offset = batches[0].base_offset;
        let kept;
        (kept, filter) = run_blocking(move || Ok((filter.apply(batches), filter))).await?;
        for batch in kept.map_err(|error| damaged_batch_error(lane, offset, &error))? {
            edit.write(lane, batch).await?;
        }
    }
    Ok(filter)
}

async fn flush(edit: &mut TierEdit<'_>, filter: &mut BatchFilter) -> Result<(), TierError> {
    match filter.flush() {
        Some(filler) => edit.write(filter.lane(), filler).await,
        None => Ok(()),
    }
}
