//! Adds to a copy the events that only the buckets of the excluded regions hold, because the switch erases those buckets.
//! All other evicted events stay a gap in the copy, which each region's bucket fills.

use std::ops::Range;

use meridian_gateway::catalog_changes::CATALOG_PROPOSE_TIMEOUT;
use meridian_metadata::catalog::Catalog;
use meridian_mirror::split_frames;
use meridian_reads::local_replicas::run_blocking;
use meridian_region::record_gap_frames;
use meridian_region::tier_coverage::intersect_ranges;
use meridian_region::tier_recovery::missing_offsets;
use meridian_shard::gap_frame;
use meridian_storage::{ChainHash, Frame, FrameHeader};
use meridian_types::{Lane, NodeId, Offset};
use meridian_wire::v1::copy_step::Action;
use meridian_wire::{ApiError, v1};

use super::layout::{MoveLayout, blocked};
use super::local_reads::read_from;
use crate::admin::Admin;
use crate::operate::tier_drain::ranges_erased_by_move;

/// Returns an upper bound on the bytes that the copy takes from buckets.
pub(super) fn max_filled_bytes(layout: &MoveLayout) -> u64 {
    let (catalog, target) = (&layout.catalog, layout.target_row.first_shard());
    let tiers = catalog.tiers().of_stream(layout.row.id);
    let erased = tiers.filter(|tier| !layout.target_regions.contains(&tier.region));
    erased
        .flat_map(|tier| &tier.lanes)
        .filter(|(lane, _)| !ranges_erased_by_move(catalog, **lane, target).is_empty())
        .map(|(_, tier)| tier.bytes)
        .sum()
}

/// Estimates the bytes of a lane that only erased buckets hold from `copy_end` on. Disks can still have the newest ones.
pub(super) fn unfilled_bytes(layout: &MoveLayout, lane: Lane, copy_end: u64) -> u64 {
    let tiers = layout.catalog.tiers().of_stream(lane.stream).filter_map(|tier| tier.lanes.get(&lane));
    let Some(tier) = tiers.max_by_key(|tier| tier.bytes) else { return 0 };
    let erased = ranges_erased_by_move(&layout.catalog, lane, layout.target_row.first_shard());
    let ranges = intersect_ranges(Some(Offset(copy_end)..Offset(u64::MAX)), &erased);
    let offsets: u64 = ranges.iter().map(|range| range.end.count_since(range.start)).sum();
    (tier.bytes as f64 * offsets as f64 / tier.end.count_since(tier.start).max(offsets).max(1) as f64) as u64
}

/// Returns the frames to append in place of a page from the disks. The copy must be applied up to the page's start.
pub(super) async fn fill_from_buckets(
    admin: &Admin,
    layout: &MoveLayout,
    range: &v1::CopyLane,
    mut frames: Vec<Frame>,
) -> Result<Vec<Frame>, ApiError> {
    if admin.catalog().state().tiers().is_empty() {
        return Ok(frames);
    }
    if let Some(index) = frames.iter().skip(1).position(|frame| missing_offsets(frame).is_some()) {
        frames.truncate(index + 1);
    }
    let Some(missing) = frames.first().and_then(missing_offsets) else { return Ok(frames) };
    // This node may not know of the upload that allowed the eviction.
    Box::pin(admin.catalog().read_barrier(CATALOG_PROPOSE_TIMEOUT)).await?;
    let (catalog, route) = (admin.catalog().state(), layout.route(range)?);
    let (reader, target) = (admin.shard_host().reader().stored(), route.target);
    let stable_end = run_blocking(move || {
        reader.lane_state(target)?.map_or(Ok(Offset::ZERO), |state| reader.last_stable_offset(target, &state))
    })
    .await?;
    let erased = ranges_erased_by_move(&catalog, route.lane, layout.target_row.first_shard());
    if let Some(from) = first_offset_to_fill(&erased, stable_end, &missing) {
        let wanted = v1::CopyLane { from: from.0, end: missing.end.0, ..range.clone() };
        let tiered = Box::pin(read_buckets(admin, layout, &catalog, route.lane, wanted)).await?;
        if !tiered.is_empty() {
            frames = fit_into(tiered, &missing).ok_or_else(|| {
                blocked(format!(
                    "the buckets have not compacted lane {} equally at offset {from} yet",
                    route.lane
                ))
            })?;
        }
    }
    // No link reports the gaps of the shard's own region.
    let header = FrameHeader { partition: target.partition, ..frames[0].header };
    let first = Frame { header, payload: frames[0].payload.clone() };
    record_gap_frames(admin.region(), &catalog, &[first], admin.reads().clock().now()).await;
    Ok(frames)
}

/// A transaction that is open from `stable_end` on needs its marker too, unless a remaining bucket has its events.
fn first_offset_to_fill(
    erased: &[Range<Offset>],
    stable_end: Offset,
    missing: &Range<Offset>,
) -> Option<Offset> {
    let needed = erased.iter().filter(|range| stable_end < range.end && range.start < missing.end);
    needed.map(|range| range.start.max(missing.start)).min()
}

/// Returns the page that starts first in any bucket.
async fn read_buckets(
    admin: &Admin,
    layout: &MoveLayout,
    catalog: &Catalog,
    lane: Lane,
    wanted: v1::CopyLane,
) -> Result<Vec<Frame>, ApiError> {
    let start_of = |frames: &[Frame]| frames.first().map_or(u64::MAX, |first| first.header.previous_end().0);
    let mut earliest: Vec<Frame> = Vec::new();
    for &id in &wanted.nodes {
        let node = NodeId(id);
        let is_untiered =
            catalog.node(node).is_some_and(|row| catalog.tiers().lane(lane, row.region).is_none());
        if is_untiered || start_of(&earliest) <= wanted.from {
            continue;
        }
        let mut step = layout.step(Action::ReadTieredFrames(wanted.clone()), false);
        step.catalog_revision = catalog.revision();
        let result = read_from(admin, layout, node, step).await?;
        if result.frame_count > 0 {
            let frames = split_frames(result.frames, result.frame_count)
                .map_err(|error| blocked(format!("node {node} sent invalid frames: {error}")))?;
            if start_of(&frames) < start_of(&earliest) {
                earliest = frames;
            }
        }
    }
    Ok(earliest)
}

/// Makes consecutive frames continue a copy at the start of `missing`. Returns `None` if a batch crosses either end.
fn fit_into(mut frames: Vec<Frame>, missing: &Range<Offset>) -> Option<Vec<Frame>> {
    frames.retain(|frame| frame.header.next_offset() <= missing.end);
    let Frame { mut header, payload } = frames.first()?.clone();
    header.extension.hole_len =
        header.extension.hole_len.min(header.base_offset.0.checked_sub(missing.start.0)?);
    frames[0] = Frame::build(header, ChainHash::GENESIS, payload);
    let skipped = missing.start..header.previous_end();
    if !skipped.is_empty() {
        frames.insert(0, gap_frame(header.tenant, header.lane(), skipped, header.event_hlc()));
    }
    Some(frames)
}

#[cfg(test)]
mod tests {
    use meridian_reads::lane_read::LaneBatch;
    use meridian_types::{Origin, Partition, RegionId, StreamId, TenantId};

    use super::super::tier_reads::to_frame;
    use super::*;

    #[test]
    fn fills_erased_ranges_and_the_markers_of_their_transactions() {
        let erased = [Offset(10)..Offset(20), Offset(40)..Offset(50)];
        let first = |stable_end, start, end| {
            first_offset_to_fill(&erased, Offset(stable_end), &(Offset(start)..Offset(end)))
                .map(|first| first.0)
        };
        assert_eq!([first(0, 0, 10), first(0, 0, 90), first(15, 15, 90)], [None, Some(10), Some(15)]);
        assert_eq!([first(19, 25, 90), first(20, 25, 90), first(50, 50, 90)], [Some(25), Some(40), None]);
    }

    #[test]
    fn tiered_batches_continue_the_copy_after_a_gap_or_within_a_hole() {
        let lane = Lane { stream: StreamId(1), partition: Partition(0), origin: Origin::first(RegionId(1)) };
        let batch = LaneBatch { hole_len: 2, event_count: 3, hlc: 7, ..LaneBatch::gap_before(Offset(6)) };
        let frame = to_frame(TenantId::DEFAULT, lane, batch, Offset::ZERO);
        assert_eq!((frame.header.lane(), frame.header.event_hlc().0), (lane, 7));
        let fit = |start, end| -> Option<Vec<_>> {
            let frames = fit_into(vec![frame.clone()], &(Offset(start)..Offset(end)))?;
            let headers = frames.into_iter().map(|frame| frame.header);
            Some(
                headers
                    .map(|header| (header.previous_end().0, header.next_offset().0, header.is_gap()))
                    .collect(),
            )
        };
        assert_eq!(fit(1, 9), Some(vec![(1, 4, true), (4, 9, false)]));
        assert_eq!(fit(5, 9), Some(vec![(5, 9, false)]));
        assert_eq!([fit(7, 9), fit(4, 8)], [None, None]);
    }
}
