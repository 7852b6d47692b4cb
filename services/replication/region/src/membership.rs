//! Adds, drains and removes a region's nodes, to keep its placement consistent with the catalog. Acts only while this
//! node leads the placement Raft group.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use meridian_metadata::catalog::{self, Catalog, NodeRow};
use meridian_metadata::members::{
    DesiredMember, VoterPolicy, desired_voters, next_step_towards_voters, spread_voters_over_zones,
};
use meridian_metadata::placement::{Command, JoinRequest, Placement, PlacementChange, reply_from_bytes};
use meridian_metadata::reconcile::required_node_changes;
use meridian_metadata::{CatalogHandle, DesiredMembersFn, PlacementHandle};
use meridian_types::{Clock, NodeId, RegionName};

const MEMBERSHIP_POLL_INTERVAL: Duration = Duration::from_millis(200);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
const NODE_TOO_OLD_MESSAGE: &str = "this node cannot join the region: a transaction was skipped in the region, and only release 0.3.0 or \
 later supports skipped transactions; upgrade the node";

/// Continuously aligns the region's placement and its Raft members with the catalog.
pub async fn reconcile_nodes(
    region: RegionName,
    placement: PlacementHandle,
    catalog: CatalogHandle,
    clock: Arc<dyn Clock>,
) {
    let members = desired_members_lookup(region, placement.clone(), catalog.clone());
    let (group, local_node) = (placement.clone(), placement.status().node);
    let reconcile_members = placement.clone().reconcile_members_with(members, move |members, view| {
        let voters = desired_voters(VoterPolicy::Placement, members, view);
        let voters = spread_voters_over_zones(voters, group.state().zones(), members, local_node, view);
        next_step_towards_voters(voters, members, view)
    });
    tokio::join!(reconcile_members, apply_due_membership_changes(placement, catalog, clock));
}

/// Returns a function that computes the desired members of the placement Raft group. A node that placement already
/// records stays a member even if the local catalog does not list it yet.
fn desired_members_lookup(
    region: RegionName,
    placement: PlacementHandle,
    catalog: CatalogHandle,
) -> DesiredMembersFn {
    Arc::new(move || compute_desired_members(&region, &placement.state(), &catalog.state()))
}

fn compute_desired_members(
    region: &RegionName,
    placement: &Placement,
    catalog: &Catalog,
) -> BTreeMap<NodeId, DesiredMember> {
    let Some(region) = catalog.region_by_name(region).map(|row| row.id) else { return BTreeMap::new() };
    let joined_nodes = placement.nodes().map(|(node, row)| (node, &row.peer_address));
    let admitted_nodes =
        catalog.nodes().filter(|node| node.region == region && !is_node_too_old_to_join(placement, node));
    let admitted_nodes = admitted_nodes.map(|node| (node.id, &node.peer_address));
    joined_nodes
        .chain(admitted_nodes)
        .filter(|(node, _)| !placement.is_node_removed(*node))
        .map(|(node, address)| (node, DesiredMember { region, peer_address: address.clone() }))
        .collect()
}

/// Whether a new node must be kept out of the region, because its feature level is too low to apply the placement log.
/// Until the node reports its own feature level, the catalog lists the node with the cluster's feature level.
fn is_node_too_old_to_join(placement: &Placement, node: &NodeRow) -> bool {
    placement.region_info().is_some_and(|region_info| region_info.region == node.region)
        && placement.node(node.id).is_none()
        && !placement.is_readable_at_feature_level(node.max_feature_level)
}

async fn apply_due_membership_changes(
    placement: PlacementHandle,
    catalog: CatalogHandle,
    clock: Arc<dyn Clock>,
) {
    let mut ticks = tokio::time::interval(MEMBERSHIP_POLL_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut logged_warnings = BTreeSet::new();
    loop {
        ticks.tick().await;
        let Some(group_view) = placement.leader_membership_view() else { continue };
        for node in catalog.state().nodes().filter(|node| is_node_too_old_to_join(&placement.state(), node)) {
            if logged_warnings.insert((node.id, NODE_TOO_OLD_MESSAGE.to_owned())) {
                tracing::warn!(node = %node.id, why = NODE_TOO_OLD_MESSAGE, "the node cannot join this region yet");
            }
        }
        let required_changes = required_node_changes(&catalog.state(), &placement.state(), &group_view);
        for change in required_changes.join_changes {
            let PlacementChange::JoinNode(JoinRequest { node, .. }) = change else { continue };
            match propose_placement_change(&placement, change).await {
                Ok(()) => {
                    tracing::info!(%node, "the node joined this region, using the addresses registered in the catalog")
                }
                Err(reason) if logged_warnings.insert((node, reason.clone())) => {
                    tracing::warn!(%node, reason, "the node failed to join this region; retrying");
                }
                Err(_) => {}
            }
        }
        for change in required_changes.removal_steps {
            let (node, step) = match change {
                PlacementChange::DrainNode { node } => (node, "drained"),
                PlacementChange::RemoveNode { node } => (node, "removed"),
                _ => continue,
            };
            match propose_placement_change(&placement, change).await {
                Ok(()) => tracing::info!(%node, step, "retiring a node that was replaced"),
                Err(reason) if logged_warnings.insert((node, reason.clone())) => {
                    tracing::warn!(%node, step, reason, "failed to retire a node that was replaced; retrying");
                }
                Err(_) => {}
            }
        }
        for node in required_changes.nodes_removed_from_placement {
            let command = catalog::Command::new(clock.now(), catalog::CatalogChange::RemoveNode(node));
            let reason = match catalog.propose(command, PROPOSE_TIMEOUT).await {
                Ok(Ok(_)) => continue,
                Ok(Err(rejection)) => rejection.to_string(),
                Err(error) => error.to_string(),
            };
            if logged_warnings.insert((node, reason.clone())) {
                tracing::warn!(%node, reason, "failed to record the node's removal in the catalog; retrying");
            }
        }
    }
}

async fn propose_placement_change(
    placement: &PlacementHandle,
    change: PlacementChange,
) -> Result<(), String> {
    let command = Command { changes: vec![change] }.to_bytes();
    let reply = placement.propose_bytes(command, PROPOSE_TIMEOUT).await.map_err(|error| error.to_string())?;
    let outcomes = reply_from_bytes(&reply).map_err(|error| error.to_string())?;
    match outcomes.into_iter().next() {
        Some(Err(rejection)) => Err(rejection.to_string()),
        Some(Ok(())) | None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use meridian_metadata::catalog::FeatureLevel;
    use meridian_metadata::catalog::{BootstrapCluster, RegionRow};
    use meridian_metadata::placement::{BootstrapPlacement, SkippedTransaction};
    use meridian_types::{Lane, Offset, ProducerId, RegionId, Timestamp};

    use super::*;
    use crate::tests_support::{self, region_name};

    #[test]
    fn excludes_old_release_nodes_after_transaction_skip() {
        let (region, old_level) = (RegionId(1), FeatureLevel::V0_3.number() - 1);
        let base_catalog = tests_support::build_catalog(&["eu", "us"]);
        let node_with_level = |id, max_feature_level| NodeRow {
            region,
            max_feature_level,
            ..NodeRow::clone(base_catalog.node(NodeId(id)).unwrap())
        };
        let apply = |state: &mut Catalog, change| {
            state.apply(catalog::Command::new(Timestamp(1), change)).unwrap();
        };
        let (mut state, mut placement) = (Catalog::default(), Placement::default());
        let founder = node_with_level(1, old_level);
        let cluster = meridian_types::ClusterUuid(founder.disk.0);
        let (regions, nodes) =
            (vec![RegionRow::at_first_incarnation(region, region_name("eu"), 4)], vec![founder.clone()]);
        let genesis = BootstrapCluster { cluster, feature_level: old_level, regions, founders: nodes };
        apply(&mut state, catalog::CatalogChange::BootstrapCluster(genesis));
        apply(&mut state, catalog::CatalogChange::RegisterNode(node_with_level(2, old_level)));
        let NodeRow { id: node, disk, peer_address, client_address, .. } = founder;
        let nodes = vec![JoinRequest { node, disk, peer_address, client_address }];
        placement
            .apply_change(PlacementChange::Bootstrap(BootstrapPlacement {
                cluster,
                region,
                replication_factor: 1,
                nodes,
            }))
            .unwrap();
        let member_ids = |placement: &Placement, state: &Catalog| -> Vec<u32> {
            compute_desired_members(&region_name("eu"), placement, state)
                .into_keys()
                .map(|node| node.0)
                .collect()
        };
        assert_eq!(member_ids(&placement, &state), [1, 2]);

        let skip = SkippedTransaction {
            lane: Lane::default(),
            producer: ProducerId(7),
            first_offset: Offset(3),
            lane_end_offset: Offset(9),
            skipped_at: Timestamp(1),
            commit_discovered_at: None,
        };
        for change in
            [PlacementChange::PutSkippedTransaction(skip), PlacementChange::RemoveSkippedTransaction(skip)]
        {
            placement.apply_change(change).unwrap();
            assert_eq!(member_ids(&placement, &state), [1]);
        }
        apply(
            &mut state,
            catalog::CatalogChange::RegisterNode(node_with_level(2, FeatureLevel::V0_3.number())),
        );
        assert_eq!(member_ids(&placement, &state), [1, 2], "it was upgraded");
    }
}
