//! Reconciles the catalog's nodes with a region's placement: which nodes join or leave it, which the catalog must
//! remove, and which cannot be removed yet.

use std::collections::BTreeMap;

use meridian_types::{NodeId, Seq, ShardId, counted};

use crate::catalog::Catalog;
use crate::members::{Reach, Seen};
use crate::placement::{Change, Join, NodeState, Outcome, Placement, Refusal, RefusalCode};

/// The changes needed for the catalog and a placement to agree on nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Due {
    /// Placement changes for nodes that join or whose addresses changed.
    pub joins: Vec<Change>,
    /// Placement changes that drain replaced nodes and remove them once they are empty.
    pub leaves: Vec<Change>,
    /// Nodes that placement has permanently removed but the catalog still lists.
    pub gone: Vec<NodeId>,
}

/// Computes the required changes from the leader's view of the group. A node joins only once it has caught up, so
/// nothing relies on a node that was added but never started.
pub fn due_changes(catalog: &Catalog, placement: &Placement, seen: &Seen) -> Due {
    let Some(founded) = placement.founded() else { return Due::default() };
    let mut due = Due::default();
    for node in catalog.nodes().filter(|node| node.region == founded.region) {
        if placement.is_removed(node.id) {
            due.gone.push(node.id);
            continue;
        }
        let joins = match placement.node(node.id) {
            None => seen.is_there(node.id),
            Some(row) => {
                (&row.peer_address, &row.client_address) != (&node.peer_address, &node.client_address)
            }
        };
        if joins {
            due.joins.push(Change::Join(Join {
                node: node.id,
                disk: node.disk,
                peer_address: node.peer_address.clone(),
                client_address: node.client_address.clone(),
            }));
        }
    }
    due.leaves = replaced(catalog, placement).filter_map(|node| leave(placement, node)).collect();
    // Replacing a node gives up its data only while the node is unreachable.
    let is_reachable = |node| seen.members.get(&node).is_some_and(|reach| *reach != Reach::Silent);
    let holders = || catalog.region(founded.region).map(|region| region.holders()).unwrap_or_default();
    due.leaves.retain(|change| match *change {
        Change::Remove { node } if is_reachable(node) => check_removal(&holders(), placement, node).is_ok(),
        _ => true,
    });
    due
}

/// Checks that a node holds no shard from before a restore that is still unplaced. Placement does not know of such
/// data, so it would accept the removal. Once the shard is placed, its replica set protects the data.
///
/// `holders` is [`crate::catalog::RegionRow::holders`]. A stale `placement` is safe, because a placed shard stays
/// placed.
///
/// # Errors
/// [`PlacementError`] if removing the node could lose events.
pub fn check_removal(
    holders: &BTreeMap<ShardId, BTreeMap<NodeId, Seq>>,
    placement: &Placement,
    node: NodeId,
) -> Outcome {
    let held = holders.iter().filter(|(_, held)| held.contains_key(&node));
    let unplaced = held.filter(|(shard, _)| placement.shard(**shard).is_none()).count();
    if unplaced == 0 || placement.is_removed(node) {
        return Ok(());
    }
    Err(Refusal::new(
        RefusalCode::InUse,
        format!(
            "node {node} still stores {} from before the region was restored. Keep the node running, \
             drain it, and wait until this data is placed on other nodes. If the node is lost, replace \
             it, or remove it after it has been down for placement.grace",
            counted(unplaced, "shard")
        ),
    ))
}

/// Iterates over the nodes whose replacements have joined the placement.
fn replaced(catalog: &Catalog, placement: &Placement) -> impl Iterator<Item = NodeId> {
    let joined = catalog.nodes().filter(|row| placement.node(row.id).is_some());
    joined.filter_map(|row| row.replaces).filter(|old| placement.node(*old).is_some())
}

/// Returns the next change that takes `node` out of the region. `None` while its replicas are still moving.
fn leave(placement: &Placement, node: NodeId) -> Option<Change> {
    if placement.node(node)?.state != NodeState::Draining {
        return Some(Change::Drain { node });
    }
    let is_used = placement.shards().any(|(_, row)| row.involves(node));
    (!is_used).then_some(Change::Remove { node })
}

#[cfg(test)]
mod tests {
    use meridian_types::{Incarnation, Origin, RegionId, ShardNo, Timestamp};

    use super::*;
    use crate::catalog::{self, NodeRow, Past, RestoreRegion};
    use crate::placement::Found;
    use crate::testing::{CLUSTER, genesis, row};

    fn join(node: &NodeRow) -> Join {
        Join {
            node: node.id,
            disk: node.disk,
            peer_address: node.peer_address.clone(),
            client_address: node.client_address.clone(),
        }
    }

    #[test]
    fn nodes_join_once_they_are_there_move_and_are_told_of_once_they_are_gone() {
        let mut catalog = Catalog::default();
        let apply = |catalog: &mut Catalog, change| {
            catalog.apply(catalog::Command::new(Timestamp(1), change)).unwrap();
        };
        apply(&mut catalog, catalog::Change::Genesis(genesis(&[1, 2])));
        let mut placement = Placement::default();
        let mut seen = Seen::default();
        assert_eq!(due_changes(&catalog, &placement, &seen), Due::default(), "the region is not founded");
        let found =
            Found { cluster: CLUSTER, region: RegionId(1), replication: 3, nodes: vec![join(&row(1, 1))] };
        placement.change(Change::Found(found)).unwrap();
        assert_eq!(due_changes(&catalog, &placement, &seen), Due::default(), "node 2 is another region's");

        let mut third = row(3, 1);
        apply(&mut catalog, catalog::Change::RegisterNode(third.clone()));
        for reach in [Reach::Silent, Reach::Behind] {
            seen.members = BTreeMap::from([(NodeId(3), reach)]);
            assert_eq!(due_changes(&catalog, &placement, &seen), Due::default(), "{reach:?}");
        }
        seen.members = BTreeMap::from([(NodeId(3), Reach::There)]);
        let due = due_changes(&catalog, &placement, &seen);
        assert_eq!(due, Due { joins: vec![Change::Join(join(&third))], ..Due::default() });
        placement.change(due.joins[0].clone()).unwrap();
        assert_eq!(due_changes(&catalog, &placement, &seen), Due::default());

        placement.change(Change::Drain { node: NodeId(3) }).unwrap();
        third.client_address = "http://127.0.0.1:1".to_owned();
        apply(&mut catalog, catalog::Change::RegisterNode(third.clone()));
        let due = due_changes(&catalog, &placement, &Seen::default());
        assert_eq!(due.joins, [Change::Join(join(&third))], "where it is counts, also while it is silent");
        placement.change(due.joins[0].clone()).unwrap();
        assert_eq!(placement.node(NodeId(3)).unwrap().state, NodeState::Draining, "it drains all the same");

        placement.change(Change::Remove { node: NodeId(3) }).unwrap();
        assert_eq!(due_changes(&catalog, &placement, &seen), Due { gone: vec![NodeId(3)], ..Due::default() });
        apply(&mut catalog, catalog::Change::RemoveNode(NodeId(3)));
        assert_eq!(due_changes(&catalog, &placement, &seen), Due::default());
    }

    #[test]
    fn a_node_that_was_replaced_is_emptied_once_the_other_is_there_and_then_removed() {
        let mut catalog = Catalog::default();
        let apply = |catalog: &mut Catalog, change| {
            catalog.apply(catalog::Command::new(Timestamp(1), change)).unwrap();
        };
        apply(&mut catalog, catalog::Change::Genesis(genesis(&[1, 2])));
        let old = NodeRow { region: RegionId(1), ..row(3, 1) };
        let new = NodeRow { replaces: Some(NodeId(3)), ..row(4, 1) };
        apply(&mut catalog, catalog::Change::RegisterNode(old.clone()));
        let mut placement = Placement::default();
        let nodes = [row(1, 1), old].iter().map(join).collect();
        let found = Found { cluster: CLUSTER, region: RegionId(1), replication: 1, nodes };
        placement.change(Change::Found(found)).unwrap();
        apply(&mut catalog, catalog::Change::RegisterNode(new.clone()));
        let seen = Seen { members: BTreeMap::from([(NodeId(4), Reach::Behind)]), ..Seen::default() };
        assert_eq!(
            due_changes(&catalog, &placement, &seen),
            Due::default(),
            "nothing is given up before the new node is there"
        );

        placement.change(Change::Join(join(&new))).unwrap();
        let due = due_changes(&catalog, &placement, &seen);
        assert_eq!(due.leaves, [Change::Drain { node: NodeId(3) }]);
        placement.change(due.leaves[0].clone()).unwrap();
        let mut holding = placement.clone();
        let origin = Origin { region: RegionId(1), incarnation: Incarnation(1) };
        let shard = ShardId { origin, no: ShardNo(0) };
        holding.change(Change::Undrain { node: NodeId(3) }).unwrap();
        holding.change(Change::Create { shard, members: vec![NodeId(3)] }).unwrap();
        holding.change(Change::Drain { node: NodeId(3) }).unwrap();
        assert_eq!(due_changes(&catalog, &holding, &seen).leaves, [], "its replica is to move first");
        let due = due_changes(&catalog, &placement, &seen);
        assert_eq!(due.leaves, [Change::Remove { node: NodeId(3) }], "it holds nothing");
        placement.change(due.leaves[0].clone()).unwrap();
        let due = due_changes(&catalog, &placement, &seen);
        assert_eq!((due.leaves, due.gone), (vec![], vec![NodeId(3)]));
        apply(&mut catalog, catalog::Change::RemoveNode(NodeId(3)));
        assert_eq!(due_changes(&catalog, &placement, &seen), Due::default());
    }

    const OLD_SHARD: ShardId = ShardId { origin: Origin::first(RegionId(1)), no: ShardNo(0) };

    /// Region 1 right after a restore, with nothing placed. Only node 3 holds [`OLD_SHARD`]. Node 4 replaces it.
    fn restored() -> (Catalog, Placement) {
        let mut held = vec![Seq::ZERO; 16];
        held[0] = Seq(7);
        let past = Past {
            origin: OLD_SHARD.origin,
            elsewhere: vec![Seq::ZERO; 16],
            held: [(NodeId(3), held)].into(),
        };
        let restore = RestoreRegion {
            region: RegionId(1),
            incarnation: Incarnation(1),
            voters: vec![NodeId(1), NodeId(3)],
            lost: vec![NodeId(1)],
            past: vec![past],
        };
        let mut catalog = Catalog::default();
        for change in [
            catalog::Change::Genesis(genesis(&[1, 2])),
            catalog::Change::RegisterNode(row(3, 1)),
            catalog::Change::RestoreRegion(restore),
            catalog::Change::RegisterNode(NodeRow { replaces: Some(NodeId(3)), ..row(4, 1) }),
        ] {
            catalog.apply(catalog::Command::new(Timestamp(1), change)).unwrap();
        }
        let mut placement = Placement::default();
        let nodes = [row(3, 1), row(4, 1)].iter().map(join).collect();
        let found = Found { cluster: CLUSTER, region: RegionId(1), replication: 1, nodes };
        placement.change(Change::Found(found)).unwrap();
        placement.change(Change::Drain { node: NodeId(3) }).unwrap();
        (catalog, placement)
    }

    #[test]
    fn a_survivor_of_a_restore_cannot_be_removed_before_its_shards_are_placed() {
        let (catalog, mut placement) = restored();
        let holders = catalog.region(RegionId(1)).unwrap().holders();
        let refusal = check_removal(&holders, &placement, NodeId(3)).unwrap_err();
        assert!(refusal.message.contains("node 3 stores 1 shard from before"), "{refusal}");
        assert_eq!(check_removal(&holders, &placement, NodeId(4)), Ok(()), "node 4 holds nothing");

        let mut given_up = placement.clone();
        given_up.change(Change::Remove { node: NodeId(3) }).unwrap();
        assert_eq!(check_removal(&holders, &given_up, NodeId(3)), Ok(()), "a removal can be repeated");

        placement.change(Change::Create { shard: OLD_SHARD, members: vec![NodeId(3)] }).unwrap();
        assert_eq!(check_removal(&holders, &placement, NodeId(3)), Ok(()));
        assert!(placement.change(Change::Remove { node: NodeId(3) }).is_err(), "now placement refuses it");
    }

    #[test]
    fn a_replaced_survivor_with_unplaced_shards_is_removed_only_while_it_is_unreachable() {
        let (catalog, placement) = restored();
        let leaves = |reach| {
            let seen = Seen { members: BTreeMap::from([(NodeId(3), reach)]), ..Seen::default() };
            due_changes(&catalog, &placement, &seen).leaves
        };
        assert_eq!(leaves(Reach::There), []);
        assert_eq!(leaves(Reach::Behind), []);
        assert_eq!(leaves(Reach::Silent), [Change::Remove { node: NodeId(3) }]);
    }
}
