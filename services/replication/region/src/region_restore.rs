//! Completes the region restores that have begun (docs/internals/placement.md#sealing-the-old-shards).
//!
//! Any number of nodes may try at once. Sealing is idempotent, and no frame is committed or discarded until the catalog has
//! accepted one node's restore entry.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use meridian_metadata::ProposeError;
use meridian_metadata::catalog::{Catalog, CatalogChange, Command, PastIncarnation, RestoreRegion};
use meridian_types::{NodeId, Origin, Seq, ShardId, listed};

use crate::auto_restore::survey_surviving_data;
use crate::inputs::ClusterAccess;
use crate::kept_frames::{SurvivingLog, choose_kept_frames};
use crate::log_copies::read_remote_log;
use crate::region::Region;
use crate::sealed_logs::seal_remote_logs;
use crate::tier_recovery::last_tiered_hlc;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason why a region's restore cannot be completed now.
#[derive(Debug, thiserror::Error)]
pub enum RegionRestoreError {
    #[error("this node is starting")]
    Starting,
    #[error(
        "these nodes have not reported their logs: {0}. Start them or free disk space on them. To restore without them, \
         stop them and run `meridian region restore`"
    )]
    Unreachable(String),
    #[error(
        "node {0} is still storing frames that it has received; resume its link if that is paused, or free disk space \
         in its region"
    )]
    MirrorBusy(NodeId),
    #[error(transparent)]
    Catalog(#[from] ProposeError),
}

/// Seals the logs of `origin`, and returns the command that completes its restore. Returns `None` if no restore of it
/// is pending.
///
/// # Errors
/// [`RegionRestoreError`]. The call can be repeated.
pub async fn seal_region(
    region: &Region,
    origin: Origin,
) -> Result<Option<RestoreRegion>, RegionRestoreError> {
    let cluster = region.0.cluster.get().ok_or(RegionRestoreError::Starting)?;
    cluster.catalog.read_barrier(RESPONSE_TIMEOUT).await?;
    let catalog = cluster.catalog.state();
    let Some(pending) = catalog.pending_restore(origin) else { return Ok(None) };
    let check_not_awaited = |nodes: &[NodeId]| {
        let awaited: Vec<NodeId> =
            nodes.iter().copied().filter(|node| !pending.unreachable_nodes.contains(node)).collect();
        if awaited.is_empty() { Ok(()) } else { Err(RegionRestoreError::Unreachable(listed(awaited))) }
    };
    let nodes: Vec<NodeId> = catalog
        .nodes()
        .filter(|node| stores_events(&catalog, node.id) && !pending.restore.lost_nodes.contains(&node.id))
        .map(|node| node.id)
        .collect();
    let requests: Vec<_> =
        nodes.iter().map(|node| seal_remote_logs(region, cluster, *node, origin)).collect();
    let responses = join_all(requests).await;
    let mut logs_by_shard: BTreeMap<u32, Vec<SurvivingLog>> = BTreeMap::new();
    let mut nodes_without_logs: BTreeSet<NodeId> = catalog.nodes().map(|node| node.id).collect();
    let mut silent_nodes = Vec::new();
    for (node, response) in nodes.into_iter().zip(responses) {
        if response.is_none() && !is_lost_mirror(&catalog, node, origin) {
            silent_nodes.push(node);
        }
        for (shard, log) in response.unwrap_or_default() {
            nodes_without_logs.remove(&node);
            logs_by_shard.entry(shard).or_default().push(log);
        }
    }
    check_not_awaited(&silent_nodes)?;
    let outdated = Box::pin(find_outdated_tails(region, cluster, origin, &logs_by_shard)).await;
    let kept = summarise_kept_frames(&catalog, origin, &logs_by_shard, &silent_nodes, &outdated)?;
    let (mut past_incarnations, unreachable_nodes) = survey_surviving_data(
        &catalog,
        &pending.restore,
        &nodes_without_logs,
        &*cluster.peers,
        RESPONSE_TIMEOUT,
    )
    .await;
    check_not_awaited(&unreachable_nodes)?;
    past_incarnations.iter_mut().filter(|past| past.origin == origin).for_each(|past| past.merge(&kept));
    Ok(Some(RestoreRegion { past_incarnations, ..pending.restore.clone() }))
}

fn stores_events(catalog: &Catalog, node: NodeId) -> bool {
    catalog.node(node).is_some_and(|node| catalog.event_storing_regions().any(|row| row.id == node.region))
}

/// Whether the node is in another region, and an operator has given up its disk.
fn is_lost_mirror(catalog: &Catalog, node: NodeId, origin: Origin) -> bool {
    catalog.node(node).is_some_and(|row| row.region != origin.region)
        && (catalog.nodes().any(|row| row.replaced_node == Some(node))
            || catalog.pending_restores().any(|pending| pending.restore.lost_nodes.contains(&node)))
}

/// Returns the shards whose uncommitted frames are older than their tiered events. A later leader may have replaced those
/// frames, so they become a saved tail, which is compared with the bucket.
async fn find_outdated_tails(
    region: &Region,
    cluster: &ClusterAccess,
    origin: Origin,
    logs_by_shard: &BTreeMap<u32, Vec<SurvivingLog>>,
) -> Vec<ShardId> {
    let (catalog, mut lookups) = (cluster.catalog.state(), Vec::new());
    for shard in catalog.shards_of(origin) {
        let logs = logs_by_shard.get(&u32::from(shard.no.0)).into_iter().flatten();
        if let Some(SurvivingLog { node, outline, .. }) = logs.max_by_key(|log| log.outline.end())
            && outline.committed_seq < outline.end().seq
            && let Some(tiered_hlc) = last_tiered_hlc(&catalog, shard)
        {
            lookups.push(async move {
                let frames = read_remote_log(region, cluster, *node, shard, outline.end().seq).await;
                frames.is_none_or(|frames| frames[0].header.hlc < tiered_hlc).then_some(shard)
            });
        }
    }
    join_all(lookups).await.into_iter().flatten().collect()
}

fn summarise_kept_frames(
    catalog: &Catalog,
    origin: Origin,
    logs_by_shard: &BTreeMap<u32, Vec<SurvivingLog>>,
    silent_nodes: &[NodeId],
    outdated_tails: &[ShardId],
) -> Result<PastIncarnation, RegionRestoreError> {
    let region_of = |node: NodeId| catalog.node(node).map(|row| row.region);
    let mut seqs_by_node: BTreeMap<NodeId, BTreeMap<(Origin, u32), Seq>> = BTreeMap::new();
    for shard in catalog.shards_of(origin) {
        let number = u32::from(shard.no.0);
        let Some(logs) = logs_by_shard.get(&number) else { continue };
        let is_complete = !silent_nodes
            .iter()
            .filter_map(|node| region_of(*node))
            .any(|id| catalog.may_store_shard(id, shard.no));
        let kept = choose_kept_frames(logs, is_complete && !outdated_tails.contains(&shard))
            .map_err(RegionRestoreError::MirrorBusy)?;
        if kept.defers_unproven_frames && !is_complete {
            tracing::warn!(%shard, nodes = listed(silent_nodes), "the shard's last writes are recovered only once these \
             nodes have returned or been removed");
        }
        for (node, seq) in kept.seqs {
            seqs_by_node.entry(node).or_default().insert((origin, number), seq);
        }
    }
    let reports: Vec<_> = seqs_by_node
        .into_iter()
        .map(|(node, seqs)| (node, region_of(node) == Some(origin.region), seqs))
        .collect();
    let shard_count = catalog.region(origin.region).map_or(0, |row| row.shard_count);
    Ok(PastIncarnation::from_reports(origin, shard_count, &reports))
}

/// Completes the automatic and the interrupted restores of all regions. Never returns.
pub async fn run_region_restores(region: Region) {
    let mut last_errors: BTreeMap<Origin, String> = BTreeMap::new();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(cluster) = region.0.cluster.get() else { continue };
        let catalog = cluster.catalog.state();
        if !stores_events(&catalog, region.0.identity.node) {
            continue;
        }
        let origins: Vec<Origin> =
            catalog.pending_restores().map(|pending| pending.restore.ending_origin()).collect();
        for origin in origins {
            if let Err(error) = Box::pin(complete_restore(&region, cluster, origin)).await
                && cluster.catalog.state().pending_restore(origin).is_some()
                && last_errors.insert(origin, error.clone()).as_ref() != Some(&error)
            {
                tracing::warn!(%origin, error, "cannot finish the region's restore; retrying");
            }
        }
    }
}

async fn complete_restore(region: &Region, cluster: &ClusterAccess, origin: Origin) -> Result<(), String> {
    let Some(restore) = seal_region(region, origin).await.map_err(|error| error.to_string())? else {
        return Ok(());
    };
    let command = Command::new(cluster.clock.now(), CatalogChange::RestoreRegion(restore));
    let reply =
        cluster.catalog.propose(command, RESPONSE_TIMEOUT).await.map_err(|error| error.to_string())?;
    reply.map(drop).map_err(|error| error.to_string())
}
