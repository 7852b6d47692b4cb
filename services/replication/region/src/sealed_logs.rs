//! Seals the logs of a region that is being restored, and collects their outlines from all regions.

use std::sync::Weak;
use std::time::Duration;

use futures::future::join_all;
use meridian_shard::{LogOutline, ShardHandle};
use meridian_types::{LogEnd, LogEpoch, NodeId, Origin, Seq};
use meridian_wire::v1;
use tonic::Status;

use crate::inputs::ClusterAccess;
use crate::kept_frames::SurvivingLog;
use crate::log_copies::{client, wait_for_catalog_revision};
use crate::region::Region;

const SEAL_TIMEOUT: Duration = Duration::from_secs(5);
const SEAL_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Returns a node's logs of `origin` with their shard numbers, or `None` if the node does not respond.
pub(crate) async fn seal_remote_logs(
    region: &Region,
    cluster: &ClusterAccess,
    node: NodeId,
    origin: Origin,
) -> Option<Vec<(u32, SurvivingLog)>> {
    let catalog = cluster.catalog.state();
    let is_mirror = catalog.node(node)?.region != origin.region;
    let request = v1::SealLogsRequest {
        hello: Some(region.0.identity.to_hello()),
        origin: Some(origin.into()),
        catalog_revision: catalog.revision(),
    };
    let mut client = client(cluster, node)?;
    let response =
        tokio::time::timeout(SEAL_TIMEOUT, client.seal_logs(request)).await.ok()?.ok()?.into_inner();
    if response.node != node.0 {
        return None;
    }
    let logs = response.logs.iter().map(|log| {
        let points = log.epochs.iter().zip(&log.seqs);
        let outline = LogOutline {
            points: points.map(|(epoch, seq)| LogEnd { epoch: LogEpoch(*epoch), seq: Seq(*seq) }).collect(),
            committed_seq: Seq(log.committed_seq),
            may_have_lost_frames: log.may_have_lost_frames,
            is_busy: log.is_busy,
        };
        let replica_sets =
            log.replica_sets.iter().map(|set| set.nodes.iter().copied().map(NodeId).collect()).collect();
        (
            log.shard,
            SurvivingLog { node, is_mirror, outline, latest_epoch: LogEpoch(log.latest_epoch), replica_sets },
        )
    });
    Some(logs.collect())
}

pub(crate) async fn seal_local_logs(
    region: &Region,
    origin: v1::Origin,
    catalog_revision: u64,
) -> Result<Vec<v1::SealedLog>, Status> {
    let not_running = || Status::unavailable("this node is starting or stopping");
    wait_for_catalog_revision(region, catalog_revision).await?;
    let catalog = region.0.cluster.get().ok_or_else(not_running)?.catalog.state();
    let origin = catalog
        .pending_restores()
        .map(|pending| pending.restore.ending_origin())
        .find(|ending| v1::Origin::from(*ending) == origin)
        .ok_or_else(|| Status::failed_precondition("that region is not being restored"))?;
    let own_region = catalog.region_by_name(&region.0.identity.region).ok_or_else(not_running)?;
    let is_mirror = own_region.id != origin.region;
    let Some(host) = region.0.shard_host.get() else {
        // A node that has never been in this placement group has only what it stored in earlier incarnations.
        let is_new =
            region.placement_quorum_status().await.is_some_and(|status| status.voter_sets.is_empty());
        let may_have_mirrors = is_mirror
            && own_region.incarnation.0 > 1
            && own_region.founders.contains(&region.0.identity.node);
        return if is_new && !may_have_mirrors { Ok(Vec::new()) } else { Err(not_running()) };
    };
    if !is_mirror && host.local_origin() != origin {
        return Err(not_running());
    }
    // The links now reject the frames of the lost nodes.
    let links = region.0.links.get().and_then(Weak::upgrade).ok_or_else(not_running)?;
    let shards_with_queued_frames = links.shards_with_queued_frames().await;
    let mut replicas: Vec<ShardHandle> = Vec::new();
    for shard in catalog.shards_of(origin).filter(|shard| catalog.may_store_shard(own_region.id, shard.no)) {
        // Unlike `get`, this fails on a closed host, which must not report that it has nothing.
        replicas.push(host.get_or_open(shard).map_err(|error| Status::unavailable(error.to_string()))?);
    }
    let seals: Vec<_> = replicas.iter().map(seal_replica).collect();
    let outlines = tokio::time::timeout(SEAL_TIMEOUT, join_all(seals))
        .await
        .map_err(|_| Status::unavailable("a replica has not stored its seal yet"))?;
    let placement = region.placement();
    let logs = replicas.iter().zip(outlines).map(|(replica, outline)| {
        let row = placement.shard(replica.id);
        let sets = row
            .filter(|row| row.restorer.is_none())
            .into_iter()
            .flat_map(|row| std::iter::once(&row.members).chain(&row.previous_members));
        v1::SealedLog {
            shard: u32::from(replica.id.no.0),
            seqs: outline.points.iter().map(|point| point.seq.0).collect(),
            epochs: outline.points.iter().map(|point| point.epoch.0).collect(),
            committed_seq: outline.committed_seq.0,
            may_have_lost_frames: outline.may_have_lost_frames,
            is_busy: outline.is_busy || shards_with_queued_frames.contains(&replica.id),
            latest_epoch: row.map_or(0, |row| row.latest_epoch.0),
            replica_sets: sets
                .map(|set| v1::Deciders { nodes: set.iter().map(|node| node.0).collect() })
                .collect(),
        }
    });
    Ok(logs.collect())
}

async fn seal_replica(replica: &ShardHandle) -> LogOutline {
    loop {
        if let Some(outline) = replica.seal_log().await {
            return outline;
        }
        tokio::time::sleep(SEAL_POLL_INTERVAL).await;
    }
}
