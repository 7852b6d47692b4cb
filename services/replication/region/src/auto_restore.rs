//! Restores a region automatically after it has lost a majority of its placement voters, or of a shard's replicas. A
//! node counts as lost once an operator has replaced it. From feature level 14, the second case restores only the
//! affected shards.
//!
//! An operator has already declared each disk lost by adding its replacement, so the automatic restore only does what
//! `meridian region restore` would do. The automatic restore is more cautious than that command: it waits for every
//! node that may hold data or know another voter set, so that data is not abandoned merely because its node is
//! unreachable.

mod decision;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use futures::future::{join_all, select_ok};
use meridian_metadata::catalog::{
    Catalog, CatalogChange, Command, FeatureLevel, NodeRow, PastIncarnation, PendingRestore, RestoreRegion,
};
use meridian_metadata::{CatalogHandle, PeerChannels, PlacementHandle, RaftRole};
use meridian_types::{Clock, ClusterUuid, NodeId, RegionName, Seq, ShardId, listed};
use meridian_wire::v1::cluster_service_client::ClusterServiceClient;
use meridian_wire::{CLUSTER_METADATA_KEY, NODE_METADATA_KEY, v1};
use tonic::Request;
use tonic::transport::{Channel, Endpoint};

use self::decision::{plan_restore_for_lost_replicas, plan_restore_for_lost_voters};
use crate::region::Region;
use crate::shard_restore::{ShardRestoreMode, may_need_shard_restore, restore_shards};

const RESTORE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long the placement group must be leaderless before a restore (a few election timeouts). A group with a leader
/// needs no restore, because it has a majority and drains the replaced nodes itself.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(5);
const NODE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug)]
pub struct AutoRestoreConfig {
    pub is_manual: bool,
    pub continues_offsets: bool,
}

/// Restores the region whenever that becomes necessary. If `is_manual`, only resumes the shard restores that an
/// operator has started. Never returns.
pub async fn run_auto_restore(
    AutoRestoreConfig { is_manual, continues_offsets }: AutoRestoreConfig,
    region: RegionName,
    region_handle: Region,
    placement: PlacementHandle,
    catalog: CatalogHandle,
    peers: Arc<dyn PeerChannels>,
    clock: Arc<dyn Clock>,
) {
    let mut ticks = tokio::time::interval(RESTORE_CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut last_led_at = Instant::now();
    let mut down_since: BTreeMap<NodeId, Instant> = BTreeMap::new();
    let mut last_logged_reason = String::new();
    let mut last_logged_nodes = BTreeSet::new();
    loop {
        ticks.tick().await;
        let group_status = placement.quorum_status_of(placement.status().node, NODE_RESPONSE_TIMEOUT).await;
        if group_status.is_none_or(|group_status| group_status.leader.is_some()) {
            last_led_at = Instant::now();
        }
        let mut replaced_nodes = catalog.state().replaced_nodes(&region);
        if is_manual {
            if !replaced_nodes.is_subset(&last_logged_nodes) {
                tracing::warn!(
                    %region,
                    nodes = listed(&replaced_nodes),
                    "nodes were replaced, and placement.manual_restore is set; if shards stay without a leader, \
                     run `meridian shard restore` or `meridian region restore`, first with --dry-run"
                );
            }
            last_logged_nodes = std::mem::take(&mut replaced_nodes);
        }
        let restores_shards =
            catalog.state().has_feature_level(FeatureLevel::V0_4) && !region_handle.0.is_incarnation_ending();
        if restores_shards && last_led_at.elapsed() < LEADERLESS_TIMEOUT {
            // Resume a shard restore that was interrupted after it had banned the lost nodes.
            let state = placement.state();
            let nodes = state.nodes().map(|(node, _)| node);
            replaced_nodes.extend(nodes.filter(|node| catalog.state().is_node_removed(*node)));
        }
        down_since.retain(|node, _| replaced_nodes.contains(node));
        for node in &replaced_nodes {
            if region_handle.is_live(*node) {
                down_since.remove(node);
            } else {
                down_since.entry(*node).or_insert_with(Instant::now);
            }
        }
        let result = if replaced_nodes.is_empty() {
            continue;
        } else if !is_manual && last_led_at.elapsed() >= LEADERLESS_TIMEOUT {
            restore_region_if_voters_lost(&region, continues_offsets, &placement, &catalog, &*peers, &*clock)
                .await
        } else {
            let lost_nodes = down_since.iter().filter(|(_, since)| since.elapsed() >= LEADERLESS_TIMEOUT);
            let lost_nodes = lost_nodes.map(|(node, _)| *node).collect();
            if restores_shards {
                Box::pin(restore_shards_if_replicas_lost(&region_handle, lost_nodes, &catalog)).await
            } else {
                restore_region_if_replicas_lost(&region, &lost_nodes, &placement, &catalog, &*peers, &*clock)
                    .await
            }
        };
        if let Err(reason) = result
            && reason != last_logged_reason
        {
            tracing::warn!(%region, reason, "cannot restore the region automatically after a disk replacement; retrying. Until then, \
             some or all of its shards have no leader");
            last_logged_reason = reason;
        }
    }
}

async fn restore_shards_if_replicas_lost(
    region: &Region,
    lost_nodes: BTreeSet<NodeId>,
    catalog: &CatalogHandle,
) -> Result<(), String> {
    if lost_nodes.is_empty()
        || region.0.placement.status().role != RaftRole::Leader
        || !may_need_shard_restore(region, &lost_nodes)
    {
        return Ok(());
    }
    if let Some((node, _)) =
        find_live_suspect_and_witness(catalog, lost_nodes.clone(), NODE_RESPONSE_TIMEOUT).await
    {
        return Err(format!("node {node} was replaced but is still running; stop it"));
    }
    let result = restore_shards(region, lost_nodes, ShardRestoreMode::OnLostNodes).await;
    result.map(drop).map_err(|error| error.to_string())
}

async fn restore_region_if_voters_lost(
    region: &RegionName,
    continues_offsets: bool,
    placement: &PlacementHandle,
    catalog: &CatalogHandle,
    peers: &dyn PeerChannels,
    clock: &dyn Clock,
) -> Result<(), String> {
    let state = catalog.state();
    let remaining_nodes = state.nodes_without_replacement(region);
    let status_queries =
        remaining_nodes.iter().map(|node| placement.quorum_status_of(*node, NODE_RESPONSE_TIMEOUT));
    let mut statuses = BTreeMap::new();
    let mut non_member_nodes = BTreeSet::new();
    for (node, group_status) in remaining_nodes.iter().zip(join_all(status_queries).await) {
        // Abandon this restore attempt if a node does not respond, because that node may belong to a surviving
        // majority.
        let group_status = group_status
            .ok_or_else(|| format!("node {node} did not report its placement state; start that node"))?;
        if group_status.voter_sets.is_empty() {
            non_member_nodes.insert(*node);
        }
        statuses.insert(*node, group_status);
    }
    let restore_command = plan_restore_for_lost_voters(&state, region, &statuses);
    let restore_command =
        restore_command.ok_or("a restore is not needed: a majority of the region's voters still have their disks; start those nodes")?;
    tracing::warn!("most of the region's voting nodes have new disks; restoring the region automatically");
    let continues_offsets = continues_offsets && state.has_feature_level(FeatureLevel::V0_4);
    let restore_command = RestoreRegion { continues_offsets, ..restore_command };
    execute_restore(restore_command, &non_member_nodes, catalog, peers, clock).await
}

/// Restores the region if the placement group has a majority but some shards' replica sets do not. Runs only on the
/// confirmed placement leader, because only its view of the replica sets is current.
async fn restore_region_if_replicas_lost(
    region: &RegionName,
    lost_nodes: &BTreeSet<NodeId>,
    placement: &PlacementHandle,
    catalog: &CatalogHandle,
    peers: &dyn PeerChannels,
    clock: &dyn Clock,
) -> Result<(), String> {
    if lost_nodes.is_empty()
        || placement.status().role != RaftRole::Leader
        || placement.read_barrier(NODE_RESPONSE_TIMEOUT).await.is_err()
    {
        return Ok(());
    }
    let state = catalog.state();
    let Some(restore) = plan_restore_for_lost_replicas(&state, region, &placement.state(), lost_nodes) else {
        return Ok(());
    };
    tracing::warn!(
        nodes = listed(&restore.voters_without_quorum),
        "most of a shard's replicas have new disks; restoring the region automatically"
    );
    execute_restore(restore, &BTreeSet::new(), catalog, peers, clock).await
}

/// Asks the region's nodes which data they still store, and then proposes the region's restore to the catalog.
async fn execute_restore(
    restore: RestoreRegion,
    non_member_nodes: &BTreeSet<NodeId>,
    catalog: &CatalogHandle,
    peers: &dyn PeerChannels,
    clock: &dyn Clock,
) -> Result<(), String> {
    let has_begun = catalog.state().pending_restore(restore.ending_origin()).is_some_and(|pending| {
        restore.lost_nodes.iter().all(|node| pending.restore.lost_nodes.contains(node))
    });
    if has_begun {
        return Ok(());
    }
    if let Some((node, witness)) =
        find_live_suspect_and_witness(catalog, restore.lost_nodes.iter().copied(), NODE_RESPONSE_TIMEOUT)
            .await
    {
        return Err(format!(
            "node {node} was replaced but is still running (node {witness} can reach it); stop node {node}"
        ));
    }
    let state = catalog.state();
    let (past_incarnations, unreachable_nodes) =
        survey_surviving_data(&state, &restore, non_member_nodes, peers, NODE_RESPONSE_TIMEOUT).await;
    if !unreachable_nodes.is_empty() {
        return Err(format!(
            "nodes {} are unreachable and may have events that no other node has; start those nodes, or \
             accept the loss of those events with `meridian region restore`",
            listed(unreachable_nodes)
        ));
    }
    let restore = RestoreRegion { past_incarnations, ..restore };
    tracing::warn!(%restore, "restoring the region");
    let change = if state.restore_seals_logs(restore.region) {
        CatalogChange::BeginRegionRestore(PendingRestore { restore, unreachable_nodes: Vec::new() })
    } else {
        CatalogChange::RestoreRegion(restore)
    };
    let command = Command::new(clock.now(), change);
    match catalog.propose(command, PROPOSE_TIMEOUT).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(rejection)) => Err(rejection.to_string()),
        Err(error) => Err(error.to_string()),
    }
}

/// Queries every node that may have shards of the incarnations that the restore ends. Returns the last surviving seq of
/// each shard, and the nodes that did not respond.
pub async fn survey_surviving_data(
    catalog_state: &Catalog,
    restore: &RestoreRegion,
    non_member_nodes: &BTreeSet<NodeId>,
    peers: &dyn PeerChannels,
    timeout: Duration,
) -> (Vec<PastIncarnation>, Vec<NodeId>) {
    let candidates = catalog_state.nodes_to_query_for_restore(restore, non_member_nodes);
    let responses = join_all(
        candidates.iter().map(|node| query_node_shards(catalog_state.cluster(), node, peers, timeout)),
    )
    .await;
    let mut unreachable_nodes = Vec::new();
    let mut reports = Vec::new();
    for (node, response) in candidates.iter().zip(responses) {
        match response {
            Some(shards) => reports.push(shards),
            None => unreachable_nodes.push(node.id),
        }
    }
    (summarise_past_incarnations(catalog_state, restore, &reports), unreachable_nodes)
}

/// Checks whether any node that is suspected to be lost is still alive. Returns the first such suspect and a node that
/// can reach the suspect.
///
/// All other nodes probe the suspects, so the result depends neither on a suspect's advertised address nor on who
/// reported the suspect lost.
pub async fn find_live_suspect_and_witness(
    catalog: &CatalogHandle,
    suspects: impl IntoIterator<Item = NodeId>,
    timeout: Duration,
) -> Option<(NodeId, NodeId)> {
    let state = catalog.state();
    let suspects: BTreeSet<NodeId> =
        suspects.into_iter().filter(|node| !state.is_node_removed(*node)).collect();
    let observers = state.nodes().map(|row| row.id).filter(|node| !suspects.contains(node)).collect();
    catalog.find_reachable_suspected_nodes(suspects, observers, timeout).await.into_iter().next()
}

/// For each shard whose incarnation has ended or ends with this restore, computes the longest surviving log and which
/// of the region's nodes have its frames.
fn summarise_past_incarnations(
    catalog: &Catalog,
    restore_command: &RestoreRegion,
    reports: &[v1::ListShardsResponse],
) -> Vec<PastIncarnation> {
    let to_applied_seq = |node: NodeId, shard: &v1::Shard| {
        let shard_ref = v1::ShardRef { origin: shard.origin, number: shard.number };
        let id = ShardId::try_from(&shard_ref).ok()?;
        // Ignore a shard that the node's region must erase, because that region will never serve its frames again.
        let is_erased = catalog.node(node).is_some_and(|row| catalog.must_erase_shard(row.region, id.no));
        (!is_erased).then_some(((id.origin, shard.number), Seq(shard.applied)))
    };
    let is_in_region = |node| catalog.node(node).is_some_and(|row| row.region == restore_command.region);
    let reports: Vec<_> = reports
        .iter()
        .map(|reports| {
            let node = NodeId(reports.node);
            let seqs = reports.shards.iter().filter_map(|shard| to_applied_seq(node, shard));
            (node, is_in_region(node), seqs.collect())
        })
        .collect();
    let origins = catalog.origins_with_ended_shards_after_restore(restore_command.region).into_iter();
    origins.map(|(origin, shards)| PastIncarnation::from_reports(origin, shards, &reports)).collect()
}

/// Lists a node's shards, or returns `None` if it does not respond. Without TLS, it tries both the node's peer and client
/// address, because older nodes respond only on the latter.
pub(crate) async fn query_node_shards(
    cluster: Option<ClusterUuid>,
    node: &NodeRow,
    peers: &dyn PeerChannels,
    timeout: Duration,
) -> Option<v1::ListShardsResponse> {
    // Only the peer channel has this node's certificate.
    let mut channels: Vec<Channel> = peers.channel(node.id).into_iter().collect();
    for address in [&node.peer_address, &node.client_address] {
        if address.starts_with("http://") {
            channels.extend(Endpoint::from_shared(address.clone()).map(|endpoint| endpoint.connect_lazy()));
        }
    }
    if channels.is_empty() {
        return None;
    }
    let responses: Vec<_> =
        channels.into_iter().map(|channel| list_shards_on_node(cluster, node.id, channel).boxed()).collect();
    let response = tokio::time::timeout(timeout, select_ok(responses)).await;
    response.ok()?.ok().map(|(response, _)| response)
}

async fn list_shards_on_node(
    cluster: Option<ClusterUuid>,
    node: NodeId,
    channel: Channel,
) -> Result<v1::ListShardsResponse, String> {
    let mut request = Request::new(v1::ListShardsRequest { durable: true });
    let cluster = cluster.map(|cluster| cluster.to_string()).unwrap_or_default();
    for (key, header_value) in [(NODE_METADATA_KEY, node.0.to_string()), (CLUSTER_METADATA_KEY, cluster)] {
        let header_value = header_value.try_into().map_err(|_| format!("invalid header {key}"))?;
        request.metadata_mut().insert(key, header_value);
    }
    let response =
        ClusterServiceClient::new(channel).list_shards(request).await.map_err(|error| error.to_string())?;
    // Ignore the response if the address leads to another node.
    let response = Some(response.into_inner()).filter(|response| response.node == node.0);
    response.ok_or_else(|| format!("the address of node {node} points to a different node"))
}

#[cfg(test)]
mod tests {
    use meridian_metadata::catalog::{BootstrapCluster, MAX_FEATURE_LEVEL, RegionRow};
    use meridian_types::{ClusterUuid, DiskUuid, Incarnation, RegionId, Timestamp};

    use super::*;

    #[test]
    fn takes_longest_log_of_each_past_shard_and_lists_holders() {
        let mut catalog = Catalog::default();
        let first_node = NodeRow {
            id: NodeId(1),
            region: RegionId(1),
            disk: DiskUuid(
                meridian_wire::parse_uuid("disk", "00000000-0000-4000-8000-000000000001").unwrap(),
            ),
            peer_address: "http://127.0.0.1:1".into(),
            client_address: "http://127.0.0.1:2".into(),
            max_feature_level: MAX_FEATURE_LEVEL,
            added_after_bootstrap: false,
            replaced_node: None,
        };
        let genesis = BootstrapCluster {
            cluster: ClusterUuid::default(),
            feature_level: MAX_FEATURE_LEVEL,
            regions: vec![RegionRow::at_first_incarnation(RegionId(1), RegionName::new("us").unwrap(), 3)],
            founders: vec![first_node.clone()],
        };
        catalog.apply(Command::new(Timestamp(1), CatalogChange::BootstrapCluster(genesis))).unwrap();
        let register_node = |id: u32| {
            let disk = format!("00000000-0000-4000-8000-00000000000{id}");
            let disk = DiskUuid(meridian_wire::parse_uuid("disk", &disk).unwrap());
            let address = |port: u32| format!("http://127.0.0.1:{port}");
            let (peer_address, client_address) = (address(100 + id), address(200 + id));
            CatalogChange::RegisterNode(NodeRow {
                id: NodeId(id),
                disk,
                peer_address,
                client_address,
                ..first_node.clone()
            })
        };
        catalog.apply(Command::new(Timestamp(1), register_node(2))).unwrap();
        let build_restore_command = |incarnation: u16| RestoreRegion {
            region: RegionId(1),
            expected_incarnation: Incarnation(incarnation),
            voters_without_quorum: vec![NodeId(9)],
            lost_nodes: vec![],
            past_incarnations: vec![],
            continues_offsets: false,
        };
        let build_report = |node: u32, shards: &[(u32, u32, u64)]| v1::ListShardsResponse {
            node,
            shards: shards
                .iter()
                .map(|(incarnation, number, applied)| v1::Shard {
                    origin: Some(v1::Origin { region: 1, incarnation: *incarnation }),
                    number: *number,
                    applied: *applied,
                    ..v1::Shard::default()
                })
                .collect(),
            ..v1::ListShardsResponse::default()
        };
        let first_restore = RestoreRegion {
            voters_without_quorum: vec![NodeId(2)],
            lost_nodes: vec![NodeId(2)],
            ..build_restore_command(1)
        };
        let register_node_3 = register_node(3);
        catalog.apply(Command::new(Timestamp(2), CatalogChange::RestoreRegion(first_restore))).unwrap();
        catalog.apply(Command::new(Timestamp(3), register_node_3)).unwrap();
        let reports = [
            build_report(1, &[(1, 0, 99), (2, 0, 5), (2, 2, 1), (3, 0, 4)]),
            build_report(3, &[(2, 0, 4), (2, 2, 7), (2, 9, 9)]),
            build_report(7, &[(1, 1, 3), (2, 0, 6)]),
        ];
        let past_incarnations = summarise_past_incarnations(&catalog, &build_restore_command(2), &reports);
        let extract_highest_seqs = |past_incarnations: &PastIncarnation| {
            let seqs = (0..3).filter_map(|no| past_incarnations.highest_seq(no)).collect::<Vec<_>>();
            (past_incarnations.origin.incarnation.0, seqs)
        };
        assert_eq!(
            past_incarnations.iter().map(extract_highest_seqs).collect::<Vec<_>>(),
            [(1, vec![Seq(99), Seq(3), Seq(0)]), (2, vec![Seq(6), Seq(0), Seq(7)])],
            "of all that is over"
        );
        let seqs_on_node =
            |node: u32, index: usize| past_incarnations[index].shard_seqs_by_node.get(&NodeId(node)).cloned();
        assert_eq!(seqs_on_node(1, 0), Some(vec![Seq(99), Seq(0), Seq(0)]));
        assert_eq!(
            (seqs_on_node(3, 0), seqs_on_node(7, 1)),
            (None, None),
            "one holds nothing of it, the other is of elsewhere"
        );
        assert_eq!(seqs_on_node(3, 1), Some(vec![Seq(4), Seq(0), Seq(7)]));
    }
}
