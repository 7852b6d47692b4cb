//! Waits until this node's replicas have every frame that the cluster has committed.

use std::collections::BTreeSet;
use std::time::Duration;

use meridian_types::{LeaderEpoch, NodeId, ShardId, listed};
use tokio::time::timeout;

use crate::log_copies::survey_logs;
use crate::region::Region;
use crate::saved_tails::SURVEY_TIMEOUT;

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// Waits until every node has this node's catalog revision, and the local replicas of `shards` have applied all
/// frames that were committed by then.
///
/// # Errors
/// Names the nodes or the shard that took too long.
pub async fn wait_for_committed_frames(region: &Region, shards: &BTreeSet<ShardId>) -> Result<(), String> {
    let (host, cluster) =
        region.0.shard_host.get().zip(region.0.cluster.get()).ok_or("this node is starting")?;
    let catalog = cluster.catalog.state();
    let nodes: Vec<NodeId> = catalog.nodes().map(|node| node.id).collect();
    let unfenced: Vec<_> = shards.iter().map(|shard| (*shard, LeaderEpoch(0))).collect();
    let survey =
        Box::pin(survey_logs(region, cluster, nodes, &unfenced, catalog.revision(), SURVEY_TIMEOUT)).await;
    if !survey.unreachable_nodes.is_empty() {
        return Err(format!("these nodes do not respond: {}", listed(&survey.unreachable_nodes)));
    }
    let placement = region.placement();
    for (shard, copies) in survey.copies {
        if placement.shard(shard).is_some_and(|row| !row.involves_node(host.local_node())) {
            continue;
        }
        let seq = copies.values().map(|copy| copy.committed_seq).max().unwrap_or_default();
        let lagging = || format!("this node's replica of shard {shard} has not reached frame {seq}");
        let mut progress = host.get(shard).ok_or_else(lagging)?.watch_progress();
        let caught_up = timeout(CATCH_UP_TIMEOUT, progress.wait_for(|progress| progress.applied_seq >= seq));
        if !matches!(caught_up.await, Ok(Ok(_))) {
            return Err(lagging());
        }
    }
    Ok(())
}
