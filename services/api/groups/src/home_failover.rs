//! Moves a stream's global groups and queues to this region after the stream's home was moved here by force.
//!
//! The old home's transactions after the cut count as aborted. Their offset commits must be discarded too, or the
//! application would never repeat the aborted work. Taking over a group discards every commit that has not been
//! mirrored yet.
//!
//! A queue has no transactional commits, so it stays in a healthy old home unless that region hands it over.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::try_join_all;
use meridian_metadata::catalog::StreamRow;
use meridian_types::home::SegmentKind;
use meridian_types::{RegionId, StreamId};
use meridian_wire::{ApiError, v1};

use crate::manager::GroupManager;
use crate::protection::groups_in_shard;
use crate::region_failover::{
    ActiveGlobalGroup, GroupMoveOutcome, MAX_CONCURRENT_GROUP_MOVES, list_active_groups,
};

const HOME_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Takes over the stream's global groups and queues that are active in `old_home`, without waiting for
/// [`run_home_follower`].
///
/// # Errors
/// The groups cannot be listed.
pub async fn take_over_groups(
    manager: &GroupManager,
    stream: &StreamRow,
    old_home: RegionId,
) -> Result<(), ApiError> {
    if manager.catalog().state().domain_of(stream.id).is_some() {
        return Ok(());
    }
    let shards = manager.catalog().state().group_state_shards(old_home, stream.tenant).into_iter();
    let records = try_join_all(shards.map(|shard| groups_in_shard(manager, stream, shard))).await?;
    let groups: Vec<_> = records
        .into_iter()
        .flatten()
        .filter(|(_, record)| {
            record.stored_group.scope() == v1::GroupScope::Global && !record.stored_group.deleted
        })
        .filter(|(_, record)| !record.stored_group.majority_lease)
        .map(|(id, record)| ActiveGlobalGroup { id, record })
        .filter(|group| !group.record.is_queue() || group.follows_home_here(manager, old_home))
        .collect();
    move_groups_here(manager, &groups, old_home).await;
    Ok(())
}

/// Takes over the groups and queues that a forced move has left in an old home. Every node does this when it starts and
/// after each move, until it succeeds. Never returns.
pub async fn run_home_follower(manager: GroupManager) {
    let mut finished: BTreeMap<RegionId, BTreeMap<StreamId, u64>> = BTreeMap::new();
    loop {
        tokio::time::sleep(HOME_POLL_INTERVAL).await;
        for (old_home, revisions) in forced_moves_by_old_home(&manager) {
            if finished.get(&old_home) == Some(&revisions) {
                continue;
            }
            let Ok(mut groups) = Box::pin(list_active_groups(&manager, old_home)).await else { continue };
            groups.retain(|group| {
                revisions.contains_key(&group.id.stream) && group.follows_home_here(&manager, old_home)
            });
            if move_groups_here(&manager, &groups, old_home).await {
                finished.insert(old_home, revisions);
            }
        }
    }
}

/// Returns this region's home streams that were ever moved by force, each with the revision of its home.
fn forced_moves_by_old_home(manager: &GroupManager) -> BTreeMap<RegionId, BTreeMap<StreamId, u64>> {
    let (catalog, origin) = (manager.catalog().state(), manager.shard_host().local_origin());
    let mut moves: BTreeMap<RegionId, BTreeMap<StreamId, u64>> = BTreeMap::new();
    for (stream, home) in catalog.homes().iter().filter(|(stream, home)| {
        home.origin == origin && !home.is_ordered() && catalog.domain_of(*stream).is_none()
    }) {
        for segment in &home.segments {
            if segment.kind == SegmentKind::Forced && segment.origin.region != origin.region {
                moves.entry(segment.origin.region).or_default().insert(stream, home.revision);
            }
        }
    }
    moves.values_mut().for_each(|streams| streams.retain(|stream, _| catalog.stream(*stream).is_some()));
    moves
}

/// Returns whether all groups have moved, apart from queues that stay with their workers.
async fn move_groups_here(manager: &GroupManager, groups: &[ActiveGlobalGroup], old_home: RegionId) -> bool {
    let local_region = manager.shard_host().local_origin().region;
    let mut moves = Vec::new();
    for group in groups {
        moves.push(async move {
let is_queue = group.record.is_queue();
            let result = Box::pin(group.move_to(manager, (old_home, local_region), !is_queue)).await;
            if let Err(error) = &result {
                tracing::warn!(group = %group.id.name, %old_home, %error, "failed to take over a group or queue after its stream's \
                 home was moved by force");
            }
            result.is_ok_and(|outcome| is_queue || outcome == GroupMoveOutcome::Moved)
        });
    }
    let results: Vec<bool> =
        futures::stream::iter(moves).buffer_unordered(MAX_CONCURRENT_GROUP_MOVES).collect().await;
    !results.contains(&false)
}
