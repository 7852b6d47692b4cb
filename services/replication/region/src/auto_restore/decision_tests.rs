//! Tests of when a region needs a restore and which nodes count as lost.

use meridian_metadata::catalog::{
    BootstrapCluster, CatalogChange, Command, MAX_FEATURE_LEVEL, NodeRow, RegionRow,
};
use meridian_metadata::placement::{self, BootstrapPlacement, JoinRequest};
use meridian_types::{ClusterUuid, Origin, RegionId, ShardId, ShardNo, Timestamp};

use super::*;

fn cluster_uuid() -> ClusterUuid {
    "00000000-0000-0000-0000-0000000000c1".parse().unwrap()
}

fn node_row(id: u32, region: u16) -> NodeRow {
    NodeRow {
        id: NodeId(id),
        region: RegionId(region),
        disk: format!("00000000-0000-0000-0000-{id:012}").parse().unwrap(),
        peer_address: format!("127.0.0.1:{}", 7000 + id),
        client_address: format!("http://127.0.0.1:{}", 8000 + id),
        max_feature_level: MAX_FEATURE_LEVEL,
        added_after_bootstrap: false,
        replaced_node: None,
    }
}

fn command_at(ms: u64, change: CatalogChange) -> Command {
    Command::new(Timestamp(ms), change)
}

fn bootstrapped_catalog() -> Catalog {
    let region_row = |id: u16| {
        RegionRow::at_first_incarnation(RegionId(id), RegionName::new(format!("r{id}")).unwrap(), 16)
    };
    let genesis = BootstrapCluster {
        cluster: cluster_uuid(),
        feature_level: MAX_FEATURE_LEVEL,
        regions: vec![region_row(1), region_row(2)],
        founders: vec![node_row(1, 1), node_row(2, 2)],
    };
    let mut catalog = Catalog::default();
    catalog.apply(command_at(1, CatalogChange::BootstrapCluster(genesis))).unwrap();
    catalog
}

/// Assigns `statuses` to the region's remaining nodes in id order, and returns the required restore.
fn required_restore_for_statuses(
    catalog: &Catalog,
    region: &RegionName,
    statuses: &[QuorumStatus],
) -> Option<RestoreRegion> {
    let reports =
        catalog.nodes_without_replacement(region).into_iter().zip(statuses.iter().cloned()).collect();
    plan_restore_for_lost_voters(catalog, region, &reports)
}

#[test]
fn leader_without_majority_does_not_block_restore() {
    let mut catalog = bootstrapped_catalog();
    let us_region = RegionName::new("r1").unwrap();
    for (id, replaces) in [(11, None), (12, None), (21, Some(1)), (22, Some(11))] {
        let node = NodeRow { replaced_node: replaces.map(NodeId), ..node_row(id, 1) };
        catalog.apply(command_at(9, CatalogChange::RegisterNode(node))).unwrap();
    }
    let voters = [1, 11, 12].map(NodeId);
    let status_with_leader =
        |leader: Option<u32>| QuorumStatus { voter_sets: vec![voters.into()], leader: leader.map(NodeId) };

    // Node 12 was the leader when the other voters died. Node 12 added node 21 as a learner, and still sends
    // heartbeats to node 21.
    let restore = required_restore_for_statuses(
        &catalog,
        &us_region,
        &[status_with_leader(None), status_with_leader(Some(12)), QuorumStatus::default()],
    )
    .unwrap();
    assert_eq!(restore.voters_without_quorum, voters);
    assert_eq!(restore.lost_nodes, [NodeId(1), NodeId(11)]);

    let statuses_with_leader =
        [status_with_leader(Some(12)), status_with_leader(Some(12)), QuorumStatus::default()];
    assert_eq!(
        required_restore_for_statuses(&catalog, &us_region, &statuses_with_leader),
        None,
        "a majority responds to node 12"
    );
    let replaced_leader_statuses =
        [status_with_leader(None), status_with_leader(Some(11)), QuorumStatus::default()];
    assert_eq!(
        required_restore_for_statuses(&catalog, &us_region, &replaced_leader_statuses),
        None,
        "node 11 is running and may have a majority"
    );
}

#[test]
fn restores_once_every_known_voter_set_lost_majority() {
    let mut catalog = bootstrapped_catalog();
    let us_region = RegionName::new("r1").unwrap();
    let to_node_set = |ids: &[u32]| ids.iter().map(|id| NodeId(*id)).collect::<BTreeSet<_>>();
    let status_with_voters = |ids: &[u32]| QuorumStatus { voter_sets: vec![to_node_set(ids)], leader: None };
    let empty_status = QuorumStatus::default();
    let add_node = |catalog: &mut Catalog, id: u32, replaces: Option<u32>| {
        let node = NodeRow { replaced_node: replaces.map(NodeId), ..node_row(id, 1) };
        catalog.apply(command_at(9, CatalogChange::RegisterNode(node))).unwrap();
    };
    for id in [11, 12] {
        add_node(&mut catalog, id, None);
    }
    assert_eq!(
        required_restore_for_statuses(&catalog, &us_region, &[status_with_voters(&[1, 11, 12])]),
        None
    );
    assert_eq!(required_restore_for_statuses(&catalog, &us_region, &[]), None);
    add_node(&mut catalog, 21, Some(1));
    assert_eq!(
        required_restore_for_statuses(&catalog, &us_region, &[status_with_voters(&[1, 11, 12])]),
        None,
        "two of three are left: placement sees to it"
    );
    assert_eq!(
        required_restore_for_statuses(&catalog, &us_region, std::slice::from_ref(&empty_status)),
        None,
        "11 and 12 took part, and are not lost"
    );
    add_node(&mut catalog, 22, Some(11));
    assert_eq!(catalog.nodes_without_replacement(&us_region), to_node_set(&[12, 21, 22]));
    let restore = required_restore_for_statuses(
        &catalog,
        &us_region,
        &[status_with_voters(&[1, 11, 12]), empty_status.clone(), empty_status.clone()],
    )
    .unwrap();
    assert_eq!(
        (&restore.lost_nodes[..], &restore.voters_without_quorum[..]),
        (&[NodeId(1), NodeId(11)][..], &[NodeId(1), NodeId(11), NodeId(12)][..])
    );
    // Node 12 was down while nodes 21 and 22 became voters, so its view is stale.
    let stale_statuses = [
        status_with_voters(&[1, 11, 12]),
        status_with_voters(&[12, 21, 22]),
        status_with_voters(&[12, 21, 22]),
    ];
    assert_eq!(required_restore_for_statuses(&catalog, &us_region, &stale_statuses), None);
    let status_with_live_leader =
        QuorumStatus { leader: Some(NodeId(11)), ..status_with_voters(&[1, 11, 12]) };
    assert_eq!(
        required_restore_for_statuses(&catalog, &us_region, &[status_with_live_leader]),
        None,
        "somebody leads: it is not lost"
    );
    let joint_consensus_status = QuorumStatus {
        voter_sets: vec![to_node_set(&[1, 11, 12]), to_node_set(&[1, 11, 12, 21, 22])],
        leader: None,
    };
    assert_eq!(
        required_restore_for_statuses(&catalog, &us_region, &[joint_consensus_status])
            .unwrap()
            .voters_without_quorum,
        [NodeId(1), NodeId(11), NodeId(12)]
    );

    let queried_node_ids = |new_nodes: &[u32]| -> Vec<u32> {
        catalog
            .nodes_to_query_for_restore(&restore, &to_node_set(new_nodes))
            .iter()
            .map(|node| node.id.0)
            .collect()
    };
    assert_eq!((queried_node_ids(&[21, 22]), queried_node_ids(&[22])), (vec![2, 12], vec![2, 12, 21]));
    catalog.apply(command_at(9, CatalogChange::RestoreRegion(restore.clone()))).unwrap();
    assert_eq!(
        required_restore_for_statuses(&catalog, &us_region, &[status_with_voters(&[1, 11, 12])]),
        None,
        "done"
    );

    // Two of the new incarnation's three founders are lost before the incarnation is bootstrapped.
    assert_eq!(catalog.region_by_name(&us_region).unwrap().founders, [NodeId(12), NodeId(21), NodeId(22)]);
    add_node(&mut catalog, 31, Some(21));
    let empty_statuses = [empty_status.clone(), empty_status.clone()];
    assert_eq!(
        required_restore_for_statuses(&catalog, &us_region, &empty_statuses),
        None,
        "two of three can found it"
    );
    add_node(&mut catalog, 32, Some(22));
    let second_restore = required_restore_for_statuses(&catalog, &us_region, &empty_statuses).unwrap();
    assert_eq!(second_restore.voters_without_quorum, [NodeId(12), NodeId(21), NodeId(22)]);
}

#[test]
fn restores_if_only_a_shard_lost_majority() {
    let mut catalog = bootstrapped_catalog();
    let us_region = RegionName::new("r1").unwrap();
    let to_node_set = |ids: &[u32]| ids.iter().map(|id| NodeId(*id)).collect::<BTreeSet<_>>();
    let add_node = |catalog: &mut Catalog, placement: &mut Placement, id: u32, replaces: Option<u32>| {
        let node = NodeRow { replaced_node: replaces.map(NodeId), ..node_row(id, 1) };
        let NodeRow { disk, peer_address, client_address, .. } = node.clone();
        catalog.apply(command_at(9, CatalogChange::RegisterNode(node))).unwrap();
        let join_request = JoinRequest { node: NodeId(id), disk, peer_address, client_address };
        match placement.region_info() {
            Some(_) => placement.apply_change(placement::PlacementChange::JoinNode(join_request)).unwrap(),
            None => {
                let bootstrap = BootstrapPlacement {
                    cluster: cluster_uuid(),
                    region: RegionId(1),
                    replication_factor: 3,
                    nodes: vec![join_request],
                };
                placement.apply_change(placement::PlacementChange::Bootstrap(bootstrap)).unwrap();
            }
        }
    };
    let mut placement = Placement::default();
    for id in 11..=15 {
        add_node(&mut catalog, &mut placement, id, None);
    }
    let shard = |no: u16| ShardId { origin: Origin::first(RegionId(1)), no: ShardNo(no) };
    // A mirrored shard never needs a restore, even if all its replicas are lost, because its frames can be fetched
    // again.
    let mirrored_shard = ShardId { origin: Origin::first(RegionId(2)), no: ShardNo(0) };
    let members = [13, 14, 15].map(NodeId).to_vec();
    placement
        .apply_change(placement::PlacementChange::CreateShard { shard: mirrored_shard, members })
        .unwrap();
    for (no, members) in [(0, [11, 12, 13]), (1, [12, 13, 14])] {
        let members = members.map(NodeId).to_vec();
        placement
            .apply_change(placement::PlacementChange::CreateShard { shard: shard(no), members })
            .unwrap();
    }
    add_node(&mut catalog, &mut placement, 21, Some(11));
    assert_eq!(
        plan_restore_for_lost_replicas(&catalog, &us_region, &placement, &to_node_set(&[11])),
        None,
        "placement empties it"
    );
    let placement_before = placement.clone();
    add_node(&mut catalog, &mut placement, 22, Some(12));
    assert_eq!(
        plan_restore_for_lost_replicas(&catalog, &us_region, &placement, &to_node_set(&[11])),
        None,
        "node 12 is reachable"
    );
    let unreachable = to_node_set(&[11, 12, 15]);
    assert_eq!(
        plan_restore_for_lost_replicas(&catalog, &us_region, &placement_before, &unreachable),
        None,
        "node 22 is not there yet"
    );
    let restore = plan_restore_for_lost_replicas(&catalog, &us_region, &placement, &unreachable).unwrap();
    assert_eq!(restore.voters_without_quorum, [NodeId(11), NodeId(12), NodeId(13)]);
    assert_eq!(restore.lost_nodes, [NodeId(11), NodeId(12)], "node 15 may come back");
    let (mut other_catalog, mut other_placement) = (catalog.clone(), placement_before);
    for id in [24, 25] {
        add_node(&mut other_catalog, &mut other_placement, id, Some(id - 10));
    }
    assert_eq!(
        plan_restore_for_lost_replicas(&other_catalog, &us_region, &other_placement, &to_node_set(&[14, 15])),
        None,
        "only a copy lost its majority"
    );
    catalog.apply(command_at(9, CatalogChange::RestoreRegion(restore))).unwrap();
    assert_eq!(catalog.region_by_name(&us_region).unwrap().founders.len(), 6);
}

#[test]
fn restores_if_all_original_nodes_are_lost() {
    let mut catalog = bootstrapped_catalog();
    let us_region = RegionName::new("r1").unwrap();
    let node = NodeRow { replaced_node: Some(NodeId(1)), ..node_row(21, 1) };
    catalog.apply(command_at(9, CatalogChange::RegisterNode(node))).unwrap();
    let restore = required_restore_for_statuses(&catalog, &us_region, &[QuorumStatus::default()]).unwrap();
    assert_eq!((restore.voters_without_quorum, restore.lost_nodes), (vec![NodeId(1)], vec![NodeId(1)]));
}
