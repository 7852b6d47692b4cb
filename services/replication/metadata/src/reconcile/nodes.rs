//! Reconciles the catalog's nodes with a region's placement. Decides which nodes join or leave the placement, which
//! nodes the catalog must remove, and which nodes cannot be removed yet.

use std::collections::BTreeMap;

use meridian_types::{NodeId, Seq, ShardId, counted};

use crate::catalog::Catalog;
use crate::members::{LeaderMembershipView, MemberState};
use crate::placement::{
    ChangeOutcome, JoinRequest, NodeState, Placement, PlacementChange, PlacementError, PlacementErrorCode,
};

/// The changes needed for the catalog and a placement to agree on nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequiredNodeChanges {
    /// Placement changes for nodes that join or whose addresses changed.
    pub join_changes: Vec<PlacementChange>,
    /// Placement changes that drain replaced nodes and remove them once they are empty.
    pub removal_steps: Vec<PlacementChange>,
    /// Nodes that placement has permanently removed but the catalog still lists.
    pub nodes_removed_from_placement: Vec<NodeId>,
}

/// Computes the node changes that make the placement agree with the catalog. A node joins the placement only once the
/// Raft leader's `view` shows that the node has caught up, so nothing relies on a node that was added but never
/// started.
pub fn required_node_changes(
    catalog: &Catalog,
    placement: &Placement,
    view: &LeaderMembershipView,
) -> RequiredNodeChanges {
    let Some(info) = placement.region_info() else { return RequiredNodeChanges::default() };
    let mut changes = RequiredNodeChanges::default();
    for node in catalog.nodes().filter(|node| node.region == info.region) {
        if placement.is_node_removed(node.id) {
            changes.nodes_removed_from_placement.push(node.id);
            continue;
        }
        let needs_join = match placement.node(node.id) {
            None => view.is_caught_up(node.id),
            Some(row) => {
                (&row.peer_address, &row.client_address) != (&node.peer_address, &node.client_address)
            }
        };
        if needs_join {
            changes.join_changes.push(PlacementChange::JoinNode(JoinRequest {
                node: node.id,
                disk: node.disk,
                peer_address: node.peer_address.clone(),
                client_address: node.client_address.clone(),
            }));
        }
    }
    changes.removal_steps =
        replaced_nodes(catalog, placement).filter_map(|node| next_removal_step(placement, node)).collect();
    // Removing a replaced node abandons the data of any shard that the node stores but that has no replica set yet. A
    // node with such data is therefore removed only while it is unreachable.
    let is_reachable = |node| view.members.get(&node).is_some_and(|state| *state != MemberState::Unreachable);
    let past_shard_holders =
        || catalog.region(info.region).map(|region| region.past_shard_seqs_by_node()).unwrap_or_default();
    changes.removal_steps.retain(|change| match *change {
        PlacementChange::RemoveNode { node } if is_reachable(node) => {
            check_node_removal_loses_no_data(&past_shard_holders(), placement, node).is_ok()
        }
        _ => true,
    });
    changes
}

/// Checks that removing a node loses no data of the region's earlier incarnations. Placement alone would accept such a
/// removal, because it does not know which nodes store an earlier incarnation's shard until that shard has a replica
/// set.
///
/// `holders` is [`crate::catalog::RegionRow::past_shard_seqs_by_node`]. A stale `placement` is safe, because a shard never
/// loses its replica set.
///
/// # Errors
/// [`PlacementError`] if removing the node could lose events.
pub fn check_node_removal_loses_no_data(
    holders: &BTreeMap<ShardId, BTreeMap<NodeId, Seq>>,
    placement: &Placement,
    node: NodeId,
) -> ChangeOutcome {
    let held_shards = holders.iter().filter(|(_, holder_nodes)| holder_nodes.contains_key(&node));
    let unplaced_count = held_shards.filter(|(shard, _)| placement.shard(**shard).is_none()).count();
    if unplaced_count == 0 || placement.is_node_removed(node) {
        return Ok(());
    }
    Err(PlacementError::new(
        PlacementErrorCode::InUse,
        format!(
            "node {node} still stores {} from before the region was restored. Drain the node, and keep \
             it running until this data has moved. If the node is lost, replace it, or wait for \
             placement.grace to pass and then remove it",
            counted(unplaced_count, "shard")
        ),
    ))
}

/// Iterates over the nodes whose replacements have joined the placement.
fn replaced_nodes(catalog: &Catalog, placement: &Placement) -> impl Iterator<Item = NodeId> {
    let joined_nodes = catalog.nodes().filter(|row| placement.node(row.id).is_some());
    joined_nodes.filter_map(|row| row.replaced_node).filter(|old_node| placement.node(*old_node).is_some())
}

/// Returns the next change that takes `node` out of the region. `None` while its replicas are still moving.
fn next_removal_step(placement: &Placement, node: NodeId) -> Option<PlacementChange> {
    if placement.node(node)?.state != NodeState::Draining {
        return Some(PlacementChange::DrainNode { node });
    }
    let has_replicas = placement.shards().any(|(_, row)| row.involves_node(node));
    (!has_replicas).then_some(PlacementChange::RemoveNode { node })
}

#[cfg(test)]
mod tests {
    use meridian_types::{Incarnation, Origin, RegionId, ShardNo, Timestamp};

    use super::*;
    use crate::catalog::{self, NodeRow, PastIncarnation, RestoreRegion};
    use crate::placement::BootstrapPlacement;
    use crate::tests_support::{TEST_CLUSTER_UUID, bootstrap_command, node_row};

    fn join_request(node: &NodeRow) -> JoinRequest {
        JoinRequest {
            node: node.id,
            disk: node.disk,
            peer_address: node.peer_address.clone(),
            client_address: node.client_address.clone(),
        }
    }

    #[test]
    fn syncs_joins_address_changes_and_removals() {
        let mut catalog = Catalog::default();
        let apply = |catalog: &mut Catalog, change| {
            catalog.apply(catalog::Command::new(Timestamp(1), change)).unwrap();
        };
        apply(&mut catalog, catalog::CatalogChange::BootstrapCluster(bootstrap_command(&[1, 2])));
        let mut placement = Placement::default();
        let mut view = LeaderMembershipView::default();
        assert_eq!(
            required_node_changes(&catalog, &placement, &view),
            RequiredNodeChanges::default(),
            "the region is not founded"
        );
        let bootstrap = BootstrapPlacement {
            cluster: TEST_CLUSTER_UUID,
            region: RegionId(1),
            replication_factor: 3,
            nodes: vec![join_request(&node_row(1, 1))],
        };
        placement.apply_change(PlacementChange::Bootstrap(bootstrap)).unwrap();
        assert_eq!(
            required_node_changes(&catalog, &placement, &view),
            RequiredNodeChanges::default(),
            "node 2 is another region's"
        );

        let mut third_node = node_row(3, 1);
        apply(&mut catalog, catalog::CatalogChange::RegisterNode(third_node.clone()));
        for state in [MemberState::Unreachable, MemberState::Lagging] {
            view.members = BTreeMap::from([(NodeId(3), state)]);
            assert_eq!(
                required_node_changes(&catalog, &placement, &view),
                RequiredNodeChanges::default(),
                "{state:?}"
            );
        }
        view.members = BTreeMap::from([(NodeId(3), MemberState::CaughtUp)]);
        let changes = required_node_changes(&catalog, &placement, &view);
        assert_eq!(
            changes,
            RequiredNodeChanges {
                join_changes: vec![PlacementChange::JoinNode(join_request(&third_node))],
                ..RequiredNodeChanges::default()
            }
        );
        placement.apply_change(changes.join_changes[0].clone()).unwrap();
        assert_eq!(required_node_changes(&catalog, &placement, &view), RequiredNodeChanges::default());

        placement.apply_change(PlacementChange::DrainNode { node: NodeId(3) }).unwrap();
        third_node.client_address = "http://127.0.0.1:1".to_owned();
        apply(&mut catalog, catalog::CatalogChange::RegisterNode(third_node.clone()));
        let changes = required_node_changes(&catalog, &placement, &LeaderMembershipView::default());
        assert_eq!(
            changes.join_changes,
            [PlacementChange::JoinNode(join_request(&third_node))],
            "where it is counts, also while it is silent"
        );
        placement.apply_change(changes.join_changes[0].clone()).unwrap();
        assert_eq!(placement.node(NodeId(3)).unwrap().state, NodeState::Draining, "it drains all the same");

        placement.apply_change(PlacementChange::RemoveNode { node: NodeId(3) }).unwrap();
        assert_eq!(
            required_node_changes(&catalog, &placement, &view),
            RequiredNodeChanges {
                nodes_removed_from_placement: vec![NodeId(3)],
                ..RequiredNodeChanges::default()
            }
        );
        apply(&mut catalog, catalog::CatalogChange::RemoveNode(NodeId(3)));
        assert_eq!(required_node_changes(&catalog, &placement, &view), RequiredNodeChanges::default());
    }

    #[test]
    fn drains_and_removes_node_after_replacement_joins() {
        let mut catalog = Catalog::default();
        let apply = |catalog: &mut Catalog, change| {
            catalog.apply(catalog::Command::new(Timestamp(1), change)).unwrap();
        };
        apply(&mut catalog, catalog::CatalogChange::BootstrapCluster(bootstrap_command(&[1, 2])));
        let old_node = NodeRow { region: RegionId(1), ..node_row(3, 1) };
        let new_node = NodeRow { replaced_node: Some(NodeId(3)), ..node_row(4, 1) };
        apply(&mut catalog, catalog::CatalogChange::RegisterNode(old_node.clone()));
        let mut placement = Placement::default();
        let nodes = [node_row(1, 1), old_node].iter().map(join_request).collect();
        let bootstrap = BootstrapPlacement {
            cluster: TEST_CLUSTER_UUID,
            region: RegionId(1),
            replication_factor: 1,
            nodes,
        };
        placement.apply_change(PlacementChange::Bootstrap(bootstrap)).unwrap();
        apply(&mut catalog, catalog::CatalogChange::RegisterNode(new_node.clone()));
        let view = LeaderMembershipView {
            members: BTreeMap::from([(NodeId(4), MemberState::Lagging)]),
            ..LeaderMembershipView::default()
        };
        assert_eq!(
            required_node_changes(&catalog, &placement, &view),
            RequiredNodeChanges::default(),
            "nothing is given up before the new node is there"
        );

        placement.apply_change(PlacementChange::JoinNode(join_request(&new_node))).unwrap();
        let changes = required_node_changes(&catalog, &placement, &view);
        assert_eq!(changes.removal_steps, [PlacementChange::DrainNode { node: NodeId(3) }]);
        placement.apply_change(changes.removal_steps[0].clone()).unwrap();
        let mut placement_with_replica = placement.clone();
        let origin = Origin { region: RegionId(1), incarnation: Incarnation(1) };
        let shard = ShardId { origin, no: ShardNo(0) };
        placement_with_replica.apply_change(PlacementChange::UndrainNode { node: NodeId(3) }).unwrap();
        placement_with_replica
            .apply_change(PlacementChange::CreateShard { shard, members: vec![NodeId(3)] })
            .unwrap();
        placement_with_replica.apply_change(PlacementChange::DrainNode { node: NodeId(3) }).unwrap();
        assert_eq!(
            required_node_changes(&catalog, &placement_with_replica, &view).removal_steps,
            [],
            "its replica is to move first"
        );
        let changes = required_node_changes(&catalog, &placement, &view);
        assert_eq!(
            changes.removal_steps,
            [PlacementChange::RemoveNode { node: NodeId(3) }],
            "it holds nothing"
        );
        placement.apply_change(changes.removal_steps[0].clone()).unwrap();
        let changes = required_node_changes(&catalog, &placement, &view);
        assert_eq!((changes.removal_steps, changes.nodes_removed_from_placement), (vec![], vec![NodeId(3)]));
        apply(&mut catalog, catalog::CatalogChange::RemoveNode(NodeId(3)));
        assert_eq!(required_node_changes(&catalog, &placement, &view), RequiredNodeChanges::default());
    }

    const PAST_INCARNATION_SHARD: ShardId = ShardId { origin: Origin::first(RegionId(1)), no: ShardNo(0) };

    /// Returns region 1 right after a restore, with no shard placed. Only node 3 stores [`PAST_INCARNATION_SHARD`], and node 4
    /// replaces node 3.
    fn restored_region() -> (Catalog, Placement) {
        let mut seq_by_shard = vec![Seq::ZERO; 16];
        seq_by_shard[0] = Seq(7);
        let past_incarnation = PastIncarnation {
            origin: PAST_INCARNATION_SHARD.origin,
            highest_seqs_in_other_regions: vec![Seq::ZERO; 16],
            shard_seqs_by_node: [(NodeId(3), seq_by_shard)].into(),
            shards_from_shard_sets: Vec::new(),
        };
        let restore = RestoreRegion {
            continues_offsets: false,
            region: RegionId(1),
            expected_incarnation: Incarnation(1),
            voters_without_quorum: vec![NodeId(1), NodeId(3)],
            lost_nodes: vec![NodeId(1)],
            past_incarnations: vec![past_incarnation],
        };
        let mut catalog = Catalog::default();
        for change in [
            catalog::CatalogChange::BootstrapCluster(bootstrap_command(&[1, 2])),
            catalog::CatalogChange::RegisterNode(node_row(3, 1)),
            catalog::CatalogChange::RestoreRegion(restore),
            catalog::CatalogChange::RegisterNode(NodeRow {
                replaced_node: Some(NodeId(3)),
                ..node_row(4, 1)
            }),
        ] {
            catalog.apply(catalog::Command::new(Timestamp(1), change)).unwrap();
        }
        let mut placement = Placement::default();
        let nodes = [node_row(3, 1), node_row(4, 1)].iter().map(join_request).collect();
        let bootstrap = BootstrapPlacement {
            cluster: TEST_CLUSTER_UUID,
            region: RegionId(1),
            replication_factor: 1,
            nodes,
        };
        placement.apply_change(PlacementChange::Bootstrap(bootstrap)).unwrap();
        placement.apply_change(PlacementChange::DrainNode { node: NodeId(3) }).unwrap();
        (catalog, placement)
    }

    #[test]
    fn rejects_removing_node_that_stores_unplaced_shards() {
        let (catalog, mut placement) = restored_region();
        let past_shard_holders = catalog.region(RegionId(1)).unwrap().past_shard_seqs_by_node();
        let error = check_node_removal_loses_no_data(&past_shard_holders, &placement, NodeId(3)).unwrap_err();
        assert!(error.message.contains("node 3 still stores 1 shard from before"), "{error}");
        assert_eq!(
            check_node_removal_loses_no_data(&past_shard_holders, &placement, NodeId(4)),
            Ok(()),
            "node 4 holds nothing"
        );

        let mut placement_after_removal = placement.clone();
        placement_after_removal.apply_change(PlacementChange::RemoveNode { node: NodeId(3) }).unwrap();
        assert_eq!(
            check_node_removal_loses_no_data(&past_shard_holders, &placement_after_removal, NodeId(3)),
            Ok(()),
            "a removal can be repeated"
        );

        placement
            .apply_change(PlacementChange::CreateShard {
                shard: PAST_INCARNATION_SHARD,
                members: vec![NodeId(3)],
            })
            .unwrap();
        assert_eq!(check_node_removal_loses_no_data(&past_shard_holders, &placement, NodeId(3)), Ok(()));
        assert!(
            placement.apply_change(PlacementChange::RemoveNode { node: NodeId(3) }).is_err(),
            "now placement refuses it"
        );
    }

    #[test]
    fn removes_replaced_node_with_data_only_while_unreachable() {
        let (catalog, placement) = restored_region();
        let removal_steps_for = |state| {
            let view = LeaderMembershipView {
                members: BTreeMap::from([(NodeId(3), state)]),
                ..LeaderMembershipView::default()
            };
            required_node_changes(&catalog, &placement, &view).removal_steps
        };
        assert_eq!(removal_steps_for(MemberState::CaughtUp), []);
        assert_eq!(removal_steps_for(MemberState::Lagging), []);
        assert_eq!(
            removal_steps_for(MemberState::Unreachable),
            [PlacementChange::RemoveNode { node: NodeId(3) }]
        );
    }
}
