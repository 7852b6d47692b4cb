//! Deletes the replicas that have moved off this node, once every member of their replica set has the same events.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_metadata::catalog::FeatureLevel;
use meridian_types::{LeaderEpoch, NodeId, Seq, ShardId};
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use crate::elections::apply_placement_to_shards;
use crate::log_copies::{read_remote_log, survey_logs};
use crate::region::Region;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Delay before each attempt. A replica that returns sooner copies only the frames that it has missed.
const DELETION_DELAY: Duration = Duration::from_secs(60);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Never returns.
pub async fn delete_former_replicas(region: Region) {
    let mut deadlines: BTreeMap<ShardId, Instant> = BTreeMap::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(host) = region.0.shard_host.get() else { continue };
        let previous_deadlines = std::mem::take(&mut deadlines);
        for replica in host.all_shards() {
            let (shard, end_seq) = (replica.id, replica.progress().applied_seq);
            if end_seq == Seq::ZERO || settled_set_without_node(&region, shard).is_none() {
                continue;
            }
            let deadline =
                previous_deadlines.get(&shard).copied().unwrap_or_else(|| Instant::now() + DELETION_DELAY);
            if Instant::now() < deadline {
                deadlines.insert(shard, deadline);
            } else if let Some(epoch) = Box::pin(confirm_redundant(&region, shard, end_seq)).await
                && Box::pin(host.delete_former_replica(shard, epoch, end_seq)).await
            {
                tracing::info!(%shard, "deleted a replica that has moved to another node");
                // The replica has ignored any election during the deletion.
                apply_placement_to_shards(&region).await;
            }
        }
    }
}

/// Returns a shard's epoch and members, if it has a leader, is not changing or being restored, and does not involve this node.
fn settled_set_without_node(region: &Region, shard: ShardId) -> Option<(LeaderEpoch, Vec<NodeId>)> {
    let placement = region.placement();
    let row = placement.shard(shard)?;
    let is_settled = row.leader().is_some() && row.previous_members.is_none() && row.restorer.is_none();
    (is_settled && !row.involves_node(region.0.identity.node))
        .then(|| (row.latest_epoch, row.members.clone()))
}

/// Returns an epoch whose members all have this node's log, which ends at `end_seq`.
async fn confirm_redundant(region: &Region, shard: ShardId, end_seq: Seq) -> Option<LeaderEpoch> {
    let (reader, cluster) = (region.0.shard_host.get()?.reader(), region.0.cluster.get()?);
    // An earlier release would replay the deleted frames after a downgrade.
    if !cluster.catalog.state().has_feature_level(FeatureLevel::V0_4) {
        return None;
    }
    region.0.placement.read_barrier(RESPONSE_TIMEOUT).await.ok()?;
    let (epoch, members) = settled_set_without_node(region, shard)?;
    let survey =
        survey_logs(region, cluster, members.clone(), &[(shard, LeaderEpoch(0))], 0, RESPONSE_TIMEOUT).await;
    let last_header = spawn_blocking(move || reader.last_events_header(shard)).await.ok()?.ok()?;
    for member in members {
        let copy = survey.copies.get(&shard)?.get(&member)?;
        if copy.committed_seq < end_seq || copy.is_in_doubt || copy.is_unsure {
            return None;
        }
        let Some(local) = last_header else { continue };
        let remote = read_remote_log(region, cluster, member, shard, local.last_seq()).await?.first()?.header;
        // A longer checkpoint has no hash to compare. The logs are then equal unless a restore has replaced frames.
        let is_same_log = if remote.last_seq() == local.last_seq() {
            remote.chain_hash == local.chain_hash
        } else {
            survey.highest_era == 0
        };
        if !is_same_log {
            tracing::debug!(%shard, %member, "keeping a former replica, which may have the only copy of diverged events");
            return None;
        }
    }
    Some(epoch)
}
