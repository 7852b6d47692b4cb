//! Asks the leaders of a stream's lanes where those end.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use meridian_metadata::catalog::StreamRow;
use meridian_reads::extents::{StoredLaneExtent, extents_from_wire};
use meridian_reads::gather::parse_unserved_shards;
use meridian_region::LeaderLocation;
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{Cursor, Lane, NodeId, Origin, Partition, ShardId, StreamId};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::timeout;

use super::down_nodes::nodes_not_down;
use crate::admin::Admin;

/// How long a leader waits for the catalog, and then for its last batches. Shorter than the calling node's timeout.
const SETTLE_TIMEOUT: Duration = Duration::from_millis(900);

type ExtentsAndOtherShards = (Vec<StoredLaneExtent>, BTreeSet<ShardId>);

/// Returns a stream's extents in the shards that this node leads, and the region's other shards. The extents include
/// every batch that was accepted before this node applied the catalog's `revision`.
pub(crate) async fn local_settled_extents(
    admin: &Admin,
    stream: StreamId,
    revision: u64,
) -> Result<ExtentsAndOtherShards, ApiError> {
    let mut applied = admin.catalog().watch_applied_entry_count();
    let current = applied.wait_for(|_| admin.catalog().state().revision() >= revision);
    let is_current = timeout(SETTLE_TIMEOUT, current).await.is_ok_and(|result| result.is_ok());
    let Some(row) = admin.catalog().state().stream(stream).filter(|_| is_current).cloned() else {
        return Err(ApiError::new(Reason::NotReady, "this node has not learnt of the stream's restore yet"));
    };
    let shards = shards_in(admin, &row, admin.shard_host().local_origin());
    let settle = |shard: ShardId| async move {
        timeout(SETTLE_TIMEOUT, fence_and_wait(admin, stream, shard)).await.ok()?.map(|()| shard)
    };
    let settled: Vec<ShardId> =
        join_all(shards.iter().copied().map(settle)).await.into_iter().flatten().collect();
    let (extents, mut other_shards) = admin.reads().confirm_local_extents(stream, &settled).await?;
    other_shards.extend(shards.into_iter().filter(|shard| !settled.contains(shard)));
    Ok((extents, other_shards))
}

/// Returns the era of the stream's lanes in `shard`, while a restore places its batches.
fn era_to_fence(admin: &Admin, stream: StreamId, shard: ShardId) -> Option<u32> {
    let catalog = admin.catalog().state();
    let row =
        catalog.stream(stream).filter(|_| catalog.restores().phase(stream) == v1::RestorePhase::Placing)?;
    let lane = (0..row.settings.partitions)
        .map(|no| Lane { stream, partition: Partition(no), origin: shard.origin })
        .find(|lane| catalog.shard_of(*lane) == Some(shard))?;
    Some(catalog.fence_era_of(lane))
}

/// Waits until the leader's log is applied. The era fence stops a later leader whose catalog lacks the restore.
async fn fence_and_wait(admin: &Admin, stream: StreamId, shard: ShardId) -> Option<()> {
    let LeaderLocation::Local(leader) = admin.region().leader_location(shard) else { return None };
    let era = era_to_fence(admin, stream, shard);
    if let Some(era) = era {
        leader.fence_era(stream, era).await?;
    }
    let appended = leader.appended_seq().await?;
    leader.watch_progress().wait_for(|progress| progress.applied_seq >= appended).await.ok().map(drop)?;
    era.is_none_or(|era| admin.shard_host().reader().has_era_fence(shard, stream, era)).then_some(())
}

fn shards_in(admin: &Admin, stream: &StreamRow, origin: Origin) -> BTreeSet<ShardId> {
    admin.reads().shards_of_stream(stream).into_iter().filter(|shard| shard.origin == origin).collect()
}

async fn settled_extents_on(admin: &Admin, node: NodeId, stream: StreamId) -> Option<ExtentsAndOtherShards> {
    let revision = admin.catalog().state().revision();
    if node == admin.local_node().node {
        return Box::pin(local_settled_extents(admin, stream, revision)).await.ok();
    }
    let response = admin.reads().peers().extents_for_restore(node, stream, revision).await.ok()?;
    Some((extents_from_wire(&response).ok()?, parse_unserved_shards(&response.not_here)))
}

/// Returns the extents of a live origin's lanes, from leaders whose catalog is at least as new as this node's.
pub(super) async fn settled_extents(
    admin: &Admin,
    stream: &StreamRow,
    origin: Origin,
) -> Result<Vec<StoredLaneExtent>, ApiError> {
    let (mut pending, mut all_extents) = (shards_in(admin, stream, origin), Vec::new());
    let nodes = admin.reads().nodes_in(|region| region == origin.region);
    let mut responses: FuturesUnordered<_> =
        nodes.into_iter().map(|node| settled_extents_on(admin, node, stream.id)).collect();
    while let Some(response) = responses.next().await {
        let Some((extents, other_shards)) = response else { continue };
        all_extents.extend(extents);
        pending.retain(|shard| other_shards.contains(shard));
        if pending.is_empty() {
            return Ok(all_extents);
        }
    }
    let message = format!(
        "cannot find the end of stream {} in region {}: it is unreachable, or a shard has no leader; try again",
        stream.name,
        admin.catalog().state().origin_name(origin)
    );
    Err(ApiError::new(Reason::NotLeader, message))
}

/// Returns the ends of all lanes. For an unreachable origin that takes no lanes of `source`, the local mirror is used.
pub(super) async fn settled_ends(
    admin: &Admin,
    stream: &StreamRow,
    source: &v1::StreamSource,
) -> Result<Cursor, ApiError> {
    let (catalog, shards) = (admin.catalog().state(), admin.reads().shards_of_stream(stream));
    let mut extents = Box::pin(admin.reads().stored_lane_extents(stream.id, shards, None)).await?;
    let is_target = |origin: Origin| {
        source.origins.iter().any(|mapping| mapping.target == Some(v1::Origin::from(origin)))
    };
    let mut origins: Vec<Origin> = catalog
        .origins_of(stream)
        .filter(|origin| !catalog.origin_has_ended(*origin) && stream.custodian(*origin) == *origin)
        .collect();
    origins.retain(|origin| {
        is_target(*origin) || !nodes_not_down(admin, |region| region == origin.region).is_empty()
    });
    let query = |origin: Origin| async move { (origin, settled_extents(admin, stream, origin).await) };
    for (origin, result) in join_all(origins.into_iter().map(query)).await {
        extents.extend(if is_target(origin) { result? } else { result.unwrap_or_default() });
    }
    Ok(ends_of(stream.id, &extents))
}

/// Returns the highest end of each lane of events.
pub(super) fn ends_of(stream: StreamId, extents: &[StoredLaneExtent]) -> Cursor {
    let mut ends = Cursor::start(stream);
    for extent in extents.iter().filter(|extent| extent.lane.partition != ORDER_PARTITION) {
        ends.advance(extent.lane.origin, extent.lane.partition, extent.end_offset);
    }
    ends
}
