//! Starts the election of a leader move or a replica set change without rejecting a batch. The shard's leader pauses
//! publishes as in a planned stop, and then proposes the driver's change itself.
//!
//! Placement validates the change whenever it arrives, so a late or repeated proposal is harmless.

use std::time::Duration;

use meridian_metadata::placement::{ElectedLeader, PlacementChange, ShardRow};
use meridian_shard::ShardHandle;
use meridian_types::ShardId;
use meridian_wire::v1::word::Word;
use tokio::time::{sleep, timeout};

use crate::handover::{HANDOVER_POLL_INTERVAL, STOP_ANNOUNCEMENT_DELAY};
use crate::proposals::propose_placement_changes;
use crate::region::Region;

/// How long the batches in flight may take to reach all replicas.
const REPLICATION_TIMEOUT: Duration = Duration::from_millis(100);
/// Publishes resume after this long, even if the shard has no new leader.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(500);
/// If the leader has not proposed the change after this long, the driver's node does.
const LEADER_RESPONSE_TIMEOUT: Duration = Duration::from_millis(400);

/// Runs on the driver's node.
pub(crate) async fn request_planned_election(
    region: Region,
    shard: ShardId,
    leader: ElectedLeader,
    change: PlacementChange,
) {
    if leader.node == region.0.identity.node {
        tokio::spawn(run_planned_election(region.clone(), change.clone()));
    } else {
        region.0.send(leader.node, Word::PlannedElection((&change).into()));
    }
    sleep(LEADER_RESPONSE_TIMEOUT).await;
    if current_leader(&region, shard) == Some(leader) {
        propose_placement_changes(region, vec![change]).await;
    }
}

/// Runs on the shard's leader.
pub(crate) async fn run_planned_election(region: Region, change: PlacementChange) {
    let (PlacementChange::BeginEpoch { shard, .. } | PlacementChange::ChangeReplicaSet { shard, .. }) =
        change
    else {
        return;
    };
    let Some(handle) = region.0.shard_host.get().and_then(|host| host.get(shard)) else { return };
    let Some(epoch) = handle.progress().leader_epoch else { return };
    let Some(_pause) = region.0.stop_states.pause_publishes(shard) else { return };
    let started_at = tokio::time::Instant::now();
    sleep(STOP_ANNOUNCEMENT_DELAY).await;
    let replication = async {
        while !is_fully_replicated(&region, &handle).await {
            sleep(HANDOVER_POLL_INTERVAL).await;
        }
    };
    let _ = timeout(REPLICATION_TIMEOUT, replication).await;
    tokio::spawn(propose_placement_changes(region.clone(), vec![change]));
    let election = async {
        while !current_leader(&region, shard)
            .is_some_and(|leader| leader.epoch > epoch && has_started(&region, &handle, leader))
        {
            sleep(HANDOVER_POLL_INTERVAL).await;
        }
    };
    let has_leader = timeout(ELECTION_TIMEOUT, election).await.is_ok();
    tracing::info!(%shard, has_leader, paused_ms = started_at.elapsed().as_millis(), "planned shard election finished");
}

fn current_leader(region: &Region, shard: ShardId) -> Option<ElectedLeader> {
    region.placement().shard(shard).and_then(ShardRow::leader)
}

/// Whether every batch is acknowledged, and every live replica could win the election.
async fn is_fully_replicated(region: &Region, handle: &ShardHandle) -> bool {
    let mut followers =
        region.placement().shard(handle.id).map(|row| row.members.clone()).unwrap_or_default();
    followers.retain(|node| *node != region.0.identity.node && region.is_live(*node));
    for node in followers {
        if handle.seq_flushed_by(node).await < Some(handle.progress().appended_seq) {
            return false;
        }
    }
    let progress = handle.progress();
    progress.applied_seq == progress.appended_seq
}

/// Whether `leader` is known to have committed a frame.
fn has_started(region: &Region, handle: &ShardHandle, leader: ElectedLeader) -> bool {
    let (placement, progress) = (region.placement(), handle.progress());
    if let Some(row) = placement.shard(handle.id).filter(|row| !row.members.contains(&region.0.identity.node))
    {
        return row.previous_members.is_none();
    }
    let epoch = progress.leader_epoch.or(progress.followed_leader.map(|(_, epoch)| epoch));
    epoch == Some(leader.epoch) && progress.is_caught_up
}
