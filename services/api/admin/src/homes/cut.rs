//! Finds the cut when a stream's home moves. The cut is the offset in each lane at which the old home's events end.
//! Also finds the late events to append after the cut.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use meridian_metadata::catalog::StreamRow;
use meridian_reads::extents::{StoredLaneExtent, extents_from_wire};
use meridian_reads::gather::parse_unserved_shards;
use meridian_region::LeaderLocation;
use meridian_types::home::StreamHome;
use meridian_types::{Cursor, Lane, NodeId, Offset, Origin, ShardId, StreamId};
use meridian_wire::{ApiError, Reason};
use tokio::time::{Instant, sleep, timeout};

use crate::admin::Admin;

/// How long a node of the old home waits to learn of a home move, and then for its last batches to commit. Shorter than
/// the caller's timeout.
const FENCE_TIMEOUT: Duration = Duration::from_millis(900);
/// How long a forced move waits for events that other regions have and the new home does not.
const FORCED_MOVE_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a forced move waits for a remote node to report lane end offsets. The old home's nodes usually do not
/// respond.
const REMOTE_END_OFFSETS_TIMEOUT: Duration = Duration::from_secs(1);
const INITIAL_MIRROR_POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_MIRROR_POLL_INTERVAL: Duration = Duration::from_millis(100);
const FENCE_RETRY_DELAY: Duration = Duration::from_millis(100);

fn shards_of_stream(
    admin: &Admin,
    stream: &StreamRow,
    is_wanted: impl Fn(Origin) -> bool,
) -> BTreeSet<ShardId> {
    admin.reads().shards_of_stream(stream).into_iter().filter(|shard| is_wanted(shard.origin)).collect()
}

/// Implements `ReadFencedEnds` for a home move. Returns the stream's final lane offset ranges in the shards that this
/// node leads, and the IDs of the stream's other shards in this region.
///
/// # Errors
/// NOT_READY if this node does not learn of the move in time.
pub(crate) async fn local_fenced_end_offsets(
    admin: &Admin,
    stream: StreamId,
    revision: u64,
) -> Result<(Vec<StoredLaneExtent>, BTreeSet<ShardId>), ApiError> {
    let is_fenced =
        |_: &u64| admin.catalog().state().homes().get(stream).is_some_and(|home| home.revision >= revision);
    let mut applied = admin.catalog().watch_applied_entry_count();
    let is_fenced =
        timeout(FENCE_TIMEOUT, applied.wait_for(is_fenced)).await.is_ok_and(|result| result.is_ok());
    let Some(row) = admin.catalog().state().stream(stream).filter(|_| is_fenced).cloned() else {
        return Err(ApiError::new(
            Reason::NotReady,
            "this node has not learnt of the move of the stream's home yet",
        ));
    };
    let shards = shards_of_stream(admin, &row, |origin| origin == admin.shard_host().local_origin());
    // The shards reject new batches from now on, but those that they accepted earlier may not be committed yet.
    let wait_for_appended = |shard: ShardId| async move {
        let LeaderLocation::Local(leader) = admin.region().leader_location(shard) else { return None };
        let appended = leader.appended_seq().await?;
        let mut progress = leader.watch_progress();
        let is_applied = progress.wait_for(|progress| progress.applied_seq >= appended);
        timeout(FENCE_TIMEOUT, is_applied).await.is_ok_and(|result| result.is_ok()).then_some(shard)
    };
    let settled: Vec<ShardId> =
        join_all(shards.iter().copied().map(wait_for_appended)).await.into_iter().flatten().collect();
    let (extents, mut other_shards) = admin.reads().confirm_local_extents(stream, &settled).await?;
    other_shards.extend(shards.into_iter().filter(|shard| !settled.contains(shard)));
    Ok((extents, other_shards))
}

/// Asks the old home's nodes for the final end offsets of its lanes, until every shard's leader has responded.
async fn fetch_fenced_end_offsets(
    admin: &Admin,
    stream: &StreamRow,
    home: &StreamHome,
) -> BTreeMap<Lane, Offset> {
    let (mut pending_shards, mut ends) =
        (shards_of_stream(admin, stream, |origin| origin == home.origin), BTreeMap::new());
    let query = |node: NodeId| async move {
        if node == admin.local_node().node {
            return local_fenced_end_offsets(admin, stream.id, home.revision).await.ok();
        }
        let response =
            admin.reads().peers().final_extents_of_old_home(node, stream.id, home.revision).await.ok()?;
        Some((extents_from_wire(&response).ok()?, parse_unserved_shards(&response.not_here)))
    };
    loop {
        let nodes = admin.reads().nodes_in(|region| region == home.origin.region);
        let mut responses: FuturesUnordered<_> = nodes.into_iter().map(query).collect();
        while let Some(response) = responses.next().await {
            let Some((extents, other_shards)) = response else { continue };
            ends.extend(extents.iter().map(|extent| (extent.lane, extent.end_offset)));
            pending_shards.retain(|shard| other_shards.contains(shard));
            if pending_shards.is_empty() {
                return ends;
            }
        }
        sleep(FENCE_RETRY_DELAY).await;
    }
}

/// Returns the highest end offset that any other region's node reports for each lane of the old home. Slow nodes are
/// ignored.
async fn fetch_remote_end_offsets(
    admin: &Admin,
    stream: &StreamRow,
    home: &StreamHome,
) -> BTreeMap<Lane, Offset> {
    let shards: Vec<ShardId> =
        shards_of_stream(admin, stream, |origin| origin == home.origin).into_iter().collect();
    let (local_region, unreachable) =
        (admin.shard_host().local_origin().region, admin.unreachable_home_regions().lock().clone());
    let nodes = admin.reads().nodes_in(|region| region != local_region && !unreachable.contains(&region));
    let query = |node| {
        timeout(
            REMOTE_END_OFFSETS_TIMEOUT,
            admin.reads().peers().lane_extents(node, stream.id, &shards, None),
        )
    };
    let mut ends: BTreeMap<Lane, Offset> = BTreeMap::new();
    for response in join_all(nodes.into_iter().map(query)).await.into_iter().flatten().flatten() {
        for extent in extents_from_wire(&response).unwrap_or_default() {
            let end = ends.entry(extent.lane).or_default();
            *end = extent.end_offset.max(*end);
        }
    }
    ends
}

/// Returns the offset ranges that this region stores of the lanes of a stream's current and earlier homes.
///
/// # Errors
/// A shard is unreachable.
pub(super) async fn stored_lane_offset_ranges(
    admin: &Admin,
    stream: &StreamRow,
    home: &StreamHome,
) -> Result<Vec<StoredLaneExtent>, ApiError> {
    let (origins, local_origin) = (home.origins(), admin.shard_host().local_origin());
    // If the home is an earlier incarnation of this region, ask the shard leaders. Only they know when the restore has
    // recovered all surviving events.
    let restored =
        shards_of_stream(admin, stream, |origin| origin == home.origin && origin.is_past(local_origin));
    let others = &shards_of_stream(admin, stream, |origin| origins.contains(&origin)) - &restored;
    let mut extents = admin.reads().lane_extents(stream.id, others, None).await?;
    extents.extend(admin.reads().leader_confirmed_extents(stream.id, restored).await?);
    Ok(extents)
}

/// Returns the cut (the lane end offsets) that completes the pending move of a stream's home to this region. A planned
/// move waits for the old home without a timeout.
///
/// # Errors
/// A shard of this region is unreachable.
pub(super) async fn find_cut(
    admin: &Admin,
    stream: &StreamRow,
    home: &StreamHome,
    is_forced: bool,
) -> Result<Cursor, ApiError> {
    let wanted_ends = if is_forced {
        fetch_remote_end_offsets(admin, stream, home).await
    } else {
        fetch_fenced_end_offsets(admin, stream, home).await
    };
    let (deadline, mut interval) =
        (Instant::now() + FORCED_MOVE_CATCH_UP_TIMEOUT, INITIAL_MIRROR_POLL_INTERVAL);
    loop {
        let extents = stored_lane_offset_ranges(admin, stream, home).await?;
        if has_reached_end_offsets(&extents, &wanted_ends) || (is_forced && Instant::now() >= deadline) {
            return Ok(choose_cut_offsets(stream.id, home, is_forced, &extents));
        }
        sleep(interval).await;
        interval = (interval * 2).min(MAX_MIRROR_POLL_INTERVAL);
    }
}

fn has_reached_end_offsets(extents: &[StoredLaneExtent], wanted_ends: &BTreeMap<Lane, Offset>) -> bool {
    let ends: BTreeMap<Lane, Offset> =
        extents.iter().map(|extent| (extent.lane, extent.end_offset)).collect();
    wanted_ends.iter().all(|(lane, wanted)| ends.get(lane).copied().unwrap_or_default() >= *wanted)
}

/// Returns the end offset of each lane that has events not yet placed in the home stream's order. A forced move cuts
/// before the first open transaction, because the old home may never end that transaction.
pub(super) fn choose_cut_offsets(
    stream: StreamId,
    home: &StreamHome,
    is_forced: bool,
    extents: &[StoredLaneExtent],
) -> Cursor {
    let mut ends = Cursor::start(stream);
    for StoredLaneExtent { lane, end_offset, last_stable_offset, .. } in extents {
        let end = if is_forced && lane.origin == home.origin { *last_stable_offset } else { *end_offset };
        if end > home.ordered_end(lane.partition, lane.origin) {
            ends.set(lane.origin, lane.partition, end);
        }
    }
    ends
}

#[cfg(test)]
mod tests {
    use meridian_types::{Partition, RegionId};

    use super::*;

    #[test]
    fn only_a_forced_cut_stops_at_an_open_transaction() {
        let lane = Lane { stream: StreamId(1), partition: Partition(0), origin: Origin::first(RegionId(1)) };
        let extents = [StoredLaneExtent {
            lane,
            start_offset: Offset::ZERO,
            end_offset: Offset(9),
            retained_bytes: 0,
            offset_at_time: Offset(9),
            last_stable_offset: Offset(4),
        }];
        let home = StreamHome::new(lane.origin, false);
        let cut = |is_forced| {
            choose_cut_offsets(lane.stream, &home, is_forced, &extents).next(lane.origin, lane.partition)
        };
        assert_eq!((cut(false), cut(true)), (Offset(9), Offset(4)));
        assert!(has_reached_end_offsets(&extents, &[(lane, Offset(9))].into()));
        assert!(!has_reached_end_offsets(
            &extents,
            &[(Lane { partition: Partition(1), ..lane }, Offset(1))].into()
        ));
    }
}
