//! Waits until this node's replicas have every frame that the cluster has committed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use meridian_types::{LeaderEpoch, NodeId, ShardId};
use tokio::time::{Instant, timeout_at};

use crate::log_copies::survey_logs;
use crate::region::Region;
use crate::saved_tails::SURVEY_TIMEOUT;

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// Waits until the nodes that may store `shards` have this node's catalog revision, and the local replicas have applied
/// all frames that were committed by then. Returns the reason for each shard that took too long.
///
/// # Errors
/// This node is starting.
pub async fn find_lagging_replicas(
    region: &Region,
    shards: &BTreeSet<ShardId>,
) -> Result<BTreeMap<ShardId, String>, &'static str> {
    let (host, cluster) =
        region.0.shard_host.get().zip(region.0.cluster.get()).ok_or("this node is starting")?;
    let catalog = cluster.catalog.state();
    let may_store = |node: NodeId, shard: &ShardId| {
        catalog.node(node).is_some_and(|row| catalog.may_store_shard(row.region, shard.no))
    };
    let mut nodes: Vec<NodeId> = catalog.nodes().map(|node| node.id).collect();
    nodes.retain(|node| shards.iter().any(|shard| may_store(*node, shard)));
    let unfenced: Vec<_> = shards.iter().map(|shard| (*shard, LeaderEpoch(0))).collect();
    let survey =
        Box::pin(survey_logs(region, cluster, nodes, &unfenced, catalog.revision(), SURVEY_TIMEOUT)).await;
    let (placement, deadline, mut lagging) =
        (region.placement(), Instant::now() + CATCH_UP_TIMEOUT, BTreeMap::new());
    for &shard in shards {
        if let Some(node) = survey.unreachable_nodes.iter().find(|node| may_store(**node, &shard)) {
            lagging.insert(shard, format!("node {node} does not respond"));
            continue;
        }
        let seq =
            survey.copies.get(&shard).and_then(|copies| copies.values().map(|copy| copy.committed_seq).max());
        let is_elsewhere = placement.shard(shard).is_some_and(|row| !row.involves_node(host.local_node()));
        let Some(seq) = seq.filter(|_| !is_elsewhere) else { continue };
        let caught_up = async {
            let mut progress = host.get(shard)?.watch_progress();
            progress.wait_for(|progress| progress.applied_seq >= seq).await.ok().map(drop)
        };
        if !matches!(timeout_at(deadline, caught_up).await, Ok(Some(()))) {
            lagging.insert(
                shard,
                format!(
                    "this node's replica of shard {} lags; check `meridian lag`",
                    catalog.shard_name(shard)
                ),
            );
        }
    }
    Ok(lagging)
}
