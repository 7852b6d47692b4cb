//! Waits until a stream's regions have mirrored its restored lanes.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use meridian_metadata::catalog::{ShardSetMembership, StreamRow};
use meridian_reads::extents::extents_from_wire;
use meridian_reads::residency::first_shard_in_range;
use meridian_types::{Cursor, NodeId, RegionId, ShardId};
use meridian_wire::{ApiError, Reason};
use tokio::time::{Instant, sleep};

use super::down_nodes::nodes_not_down;
use super::lane_ends::ends_of;
use super::phases::current_restore;
use crate::admin::Admin;

/// Shorter than a client's timeout. The Rust client repeats the call while the mirrors make progress.
const MIRROR_WAIT_TIMEOUT: Duration = Duration::from_secs(15);
const MIRROR_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Waits for every reachable region that no paused link holds back. A stream whose writes need several regions also
/// needs a majority of them, unless its failover domain is out of sync. The lanes must already end at `ends`.
pub(super) async fn wait_until_mirrored(
    admin: &Admin,
    stream: &StreamRow,
    ends: &Cursor,
) -> Result<(), ApiError> {
    let (catalog, deadline) = (admin.catalog().state(), Instant::now() + MIRROR_WAIT_TIMEOUT);
    let shard = first_shard_in_range(stream.shard_set_shards);
    let mut regions: Vec<RegionId> = catalog.active_regions().map(|region| region.id).collect();
    regions.retain(|region| catalog.shard_set_membership(*region, shard) == Some(ShardSetMembership::Active));
    let needs_majority = stream.settings.min_regions > 1 || catalog.domain_of(stream.id).is_some();
    let min_regions = stream.settings.min_regions as usize;
    let required = if needs_majority { (regions.len() / 2 + 1).max(min_regions) } else { 1 };
    loop {
        let query = async |region| Some((region, unmirrored_offsets(admin, stream, ends, region).await?));
        let backlogs: BTreeMap<RegionId, u64> =
            join_all(regions.iter().copied().map(query)).await.into_iter().flatten().collect();
        let backlog = backlogs.values().copied().fold(0, u64::saturating_add);
        if backlog == 0 && backlogs.len() >= required {
            return Ok(());
        }
        let is_enough = || sole_home(admin, stream).is_some_and(|home| backlogs.contains_key(&home));
        if backlog == 0 && backlogs.len() >= min_regions && is_enough() {
            // The domain then returns to sync only after the lanes were complete, and so copies them first.
            current_restore(admin, stream.id).await?;
            if is_enough() {
                return Ok(());
            }
        }
        if Instant::now() >= deadline {
            let message = format!(
                "stream {} is restored in only {} of the {} regions that must store it; check `meridian lag` for \
                 paused or broken links, and restore it again",
                stream.name,
                backlogs.values().filter(|backlog| **backlog == 0).count(),
                required.max(backlogs.len())
            );
            return Err(ApiError::new(Reason::CatalogRefused, message).with("unmirrored_offsets", backlog));
        }
        sleep(MIRROR_POLL_INTERVAL).await;
    }
}

/// Returns the home of the stream's failover domain, if it confirms writes alone.
fn sole_home(admin: &Admin, stream: &StreamRow) -> Option<RegionId> {
    let catalog = admin.catalog().state();
    let domain = catalog.domain_of(stream.id)?;
    (domain.required_copies == 1 && domain.pending_move.is_none()).then_some(domain.home.region)
}

/// Returns how far a region is from `ends`, or `None` if none of its nodes responds or a paused link holds it back.
async fn unmirrored_offsets(
    admin: &Admin,
    stream: &StreamRow,
    ends: &Cursor,
    region: RegionId,
) -> Option<u64> {
    let reads = admin.reads();
    let shards: Vec<ShardId> = reads.shards_of_stream(stream).into_iter().collect();
    let extents = if region == admin.shard_host().local_origin().region {
        Box::pin(reads.stored_lane_extents(stream.id, shards, None)).await.unwrap_or_default()
    } else {
        let nodes = nodes_not_down(admin, |other| other == region);
        let query = |node: NodeId| reads.peers().lane_extents(node, stream.id, &shards, None);
        let responses: Vec<_> = join_all(nodes.into_iter().map(query)).await.into_iter().flatten().collect();
        if responses.is_empty() {
            return None;
        }
        responses.iter().flat_map(|response| extents_from_wire(response).unwrap_or_default()).collect()
    };
    let mirrored = ends_of(stream.id, &extents);
    let (catalog, now) = (admin.catalog().state(), admin.clock().now());
    let mut backlog = 0u64;
    for (lane, end) in ends.lanes() {
        let missing = end.0.saturating_sub(mirrored.next(lane.origin, lane.partition).0);
        if missing > 0 && catalog.link_settings(lane.origin.region, region).is_paused(now) {
            return None;
        }
        backlog = backlog.saturating_add(missing);
    }
    Some(backlog)
}
