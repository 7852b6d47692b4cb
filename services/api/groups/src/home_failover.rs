//! Moves a stream's global consumer groups to this region after the stream's home was moved here by force.
//!
//! The old home's transactions after the cut count as aborted. Their offset commits must be discarded too, or the
//! application would never repeat the aborted work. Taking over a group discards every commit that has not been
//! mirrored yet.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use meridian_coordination::stored::GroupId;
use meridian_metadata::catalog::StreamRow;
use meridian_types::home::SegmentKind;
use meridian_types::{RegionId, StreamId};
use meridian_wire::v1::ask_group_request::Ask;
use meridian_wire::v1::ask_group_response::Answer;
use meridian_wire::{ApiError, v1};
use tokio::time::Instant;

use crate::manager::GroupManager;
use crate::protection::groups_in_shard;

/// For how long after a forced move this region takes over the old home's groups without waiting for their members.
const IMMEDIATE_TAKEOVER_PERIOD: Duration = Duration::from_secs(10);
const TAKEOVER_RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Whether a stream's home has just been forced from `region` to this region.
pub(crate) fn was_home_just_force_moved_from(
    manager: &GroupManager,
    stream: StreamId,
    region: RegionId,
) -> bool {
    let (catalog, now) = (manager.catalog().state(), manager.clock().now());
    let home = catalog.homes().get(stream).filter(|home| home.origin == manager.shard_host().local_origin());
    let last_move =
        home.and_then(|home| home.segments.iter().rfind(|segment| segment.kind == SegmentKind::Forced));
    last_move.is_some_and(|segment| {
        segment.origin.region == region
            && u128::from(now.0.abs_diff(segment.ended_at.0)) < IMMEDIATE_TAKEOVER_PERIOD.as_millis()
    })
}

/// Takes over the stream's global consumer groups that are active in `old_home`.
///
/// # Errors
/// The groups cannot be listed.
pub async fn take_over_groups(
    manager: &GroupManager,
    stream: &StreamRow,
    old_home: RegionId,
) -> Result<(), ApiError> {
    let catalog = manager.catalog().state();
    let Some(old_home_name) = catalog.region(old_home).map(|region| region.name.as_str()) else {
        return Ok(());
    };
    let shards = catalog.group_state_shards(old_home, stream.tenant).into_iter();
    let records = try_join_all(shards.map(|shard| groups_in_shard(manager, stream, shard))).await?;
    let is_global_group = |group: &v1::StoredGroup| {
        group.scope() == v1::GroupScope::Global && group.queue.is_none() && !group.deleted
    };
    let groups: BTreeSet<GroupId> = records
        .into_iter()
        .flatten()
        .filter(|(_, record)| is_global_group(&record.stored_group))
        .map(|(id, _)| id)
        .collect();
    join_all(groups.iter().map(|id| take_over_group(manager, id, old_home_name))).await;
    Ok(())
}

async fn take_over_group(manager: &GroupManager, id: &GroupId, old_home: &str) {
    let deadline = Instant::now() + IMMEDIATE_TAKEOVER_PERIOD;
    while Instant::now() < deadline {
        match manager.call_coordinator(id, Vec::new(), Ask::Get(v1::GetGroupRequest::default())).await {
            Ok(Answer::Group(response))
                if response.group.as_ref().is_none_or(|group| group.active_region != old_home) =>
            {
                return;
            }
            Err(error) if !error.reason.is_passing() => return,
            // An empty update changes nothing, but like any write, it makes the coordinator consider a takeover.
            _ => drop(
                manager
                    .call_coordinator(id, Vec::new(), Ask::Update(v1::UpdateGroupRequest::default()))
                    .await,
            ),
        }
        tokio::time::sleep(TAKEOVER_RETRY_INTERVAL).await;
    }
    tracing::warn!(group = %id.name, old_home, "failed to take over a consumer group after its stream's home was moved by force; \
     start the group's consumers in this region before the old home returns");
}
