//! Detects that a lane no longer continues its tier, because its origin was rolled back or its mirror was repaired.
//!
//! A lane that is merely shorter than its tier, or reports its events as lost, never causes a deletion.

use meridian_batch::{BatchView, TransactionMarker};
use meridian_metadata::catalog::TierLane;
use meridian_reads::lane_read::LaneBatch;
use meridian_reads::log_ends::scan_rows;
use meridian_reads::tier::errors::is_tier_error;
use meridian_storage::partition_barrier::BarrierRowKind;
use meridian_types::{Lane, Offset};

use crate::context::TierContext;
use crate::edit::TierEdit;
use crate::error::TierError;
use crate::order_lanes::is_order_lane;
use crate::pieces::longest_prefix;
use crate::sources::LaneSource;

/// Truncates a lane's tier where the region's replica, which ends at `lane_end`, has replaced its history. Returns whether
/// it did.
pub(crate) async fn truncate_if_diverged(
    edit: &mut TierEdit<'_>,
    lane: Lane,
    lane_end: Offset,
) -> Result<bool, TierError> {
    let (context, Some(tier)) = (edit.context, edit.row().lanes.get(&lane)) else { return Ok(false) };
    let mut divergence = Box::pin(find_skipped_divergence(context, lane, tier, lane_end)).await?;
    if divergence.is_none() {
        divergence = find_divergence(LaneSource::in_region(context, lane), tier, lane_end).await?;
    }
    let Some(offset) = divergence else { return Ok(false) };
    let pieces = edit.manifest().pieces_by_lane().remove(&lane).unwrap_or_default();
    let kept = longest_prefix(context.access().store(), &pieces, |prefix| prefix.end <= offset).await?;
    let events = tier.events.saturating_sub(kept.map_or(0, |kept| kept.events));
    if events > 0 {
        context.gateway.metrics().tier_diverged_lanes.inc();
        tracing::warn!(
            stream = context.stream_name(lane.stream), %lane, %offset, events,
            "a rollback or a mirror repair has replaced tiered events; uploading the lane's new history"
        );
    }
    let end = kept.map_or(tier.start.min(offset), |kept| kept.end);
    edit.draft.truncate(lane, end);
    Ok(true)
}

/// Compares a mirror's tier with the origin, if the mirror may have been repaired and has skipped tiered offsets. Reads in
/// this region would return the tier's own batches for those. Unless the result is `Ok(None)`, the tier must not grow.
pub(crate) async fn find_skipped_divergence(
    context: &TierContext,
    lane: Lane,
    tier: &TierLane,
    lane_end: Offset,
) -> Result<Option<Offset>, TierError> {
    let (catalog, reads) = (context.catalog(), context.gateway.reads());
    let era = catalog.era_of(lane);
    if lane.origin.region == context.region() || tier.is_empty() || era <= tier.end.era() {
        return Ok(None);
    }
    let gaps = context.gateway.region().gaps().all_gaps().into_iter();
    let skipped_end =
        gaps.filter(|gap| gap.lane == lane && gap.start_offset < tier.end).map(|gap| gap.end_offset).max();
    let Some((skipped_end, shard)) = skipped_end.zip(catalog.shard_of(lane)) else { return Ok(None) };
    if shard.origin != lane.origin {
        // A move has compared the histories, and the origin no longer serves the lane.
        return Ok(None);
    }
    let mut result = Ok(None);
    for node in reads.nodes_in(|region| region == lane.origin.region) {
        result = find_divergence(LaneSource { reads, lane, node: Some(node) }, tier, lane_end).await;
        if result.is_ok() {
            break;
        }
    }
    let Some(offset) = result?.filter(|offset| *offset < skipped_end) else { return Ok(None) };
    // A mirror receives the fence only after its rewind, and so after the repair has published its events again.
    let key = BarrierRowKind::EraFence.key(lane.stream, catalog.fence_era_of(lane));
    let fences = scan_rows(reads, None, shard, key).await?.rows;
    if fences.is_empty() { Err(TierError::StaleHistory(lane, tier.end)) } else { Ok(Some(offset)) }
}

async fn find_divergence(
    source: LaneSource<'_>,
    tier: &TierLane,
    lane_end: Offset,
) -> Result<Option<Offset>, TierError> {
    let (mut end, mut divergence) = (tier.end.min(lane_end), None);
    let LaneSource { reads, lane, node } = source;
    if node.is_none() && reads.shard_of(lane).is_some_and(|shard| reads.region().serves_reads(shard)) {
        // Reading an evicted offset would download a block, only to compare the tier with itself.
        let (stored, _) = Box::pin(reads.read_volume(lane, Offset(end.0.saturating_sub(1)), 1)).await?;
        if stored.first().is_some_and(|batch| batch.event_count == 0) {
            return Ok(None);
        }
    }
    // The second read steps over a hole.
    for _ in 0..2 {
        let Some(last) = end.0.checked_sub(1).map(Offset) else { break };
        let batch = match source.batch_at(last).await {
            // The offset is evicted, so the replica has nothing to compare.
            Err(error) if is_tier_error(&error) && source.node.is_none() => break,
            result => result?,
        };
        let Some(batch) = batch.filter(|batch| batch.previous_end() <= last) else { break };
        if batch.base_offset > last || batch.is_filler() {
            end = batch.previous_end();
            // Only a mirror repair starts an era over tiered events without reporting a loss. It has republished them.
            let starts_era = batch.base_offset.era() > Offset(tier.end.0 - 1).era();
            // The order continues without the cuts that a shard restore has replaced with a filler.
            let replaces_cuts = is_order_lane(lane) && batch.is_filler() && batch.hlc > tier.last_hlc.0;
            if replaces_cuts
                || (starts_era && !reports_loss(&batch) && tier.end > reads.compacted_before(lane))
            {
                divergence = Some(end);
            }
        } else if batch.hlc > tier.last_hlc.0 {
            let offset = source.end_of_old_batches(Offset::ZERO..last, |hlc| hlc <= tier.last_hlc).await?;
            // A lagging replica could have ended the search too early.
            let is_confirmed =
                source.batch_at(offset).await?.is_some_and(|first| first.hlc > tier.last_hlc.0);
            return if is_confirmed { Ok(Some(offset)) } else { Err(TierError::Conflict) };
        } else if batch.hlc < tier.last_hlc.0
            && end == tier.end
            && end > source.reads.compacted_before(source.lane)
        {
            return Err(TierError::StaleHistory(source.lane, end));
        } else {
            break;
        }
    }
    Ok(divergence)
}

pub(crate) fn reports_loss(batch: &LaneBatch) -> bool {
    let marker = BatchView::new(&batch.batch).ok().and_then(|view| TransactionMarker::from_batch(&view));
    marker == Some(TransactionMarker::LOST_EVENTS)
}
