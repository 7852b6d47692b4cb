//! Tests of placement: the effects and rejections of each change, and snapshot round trips.

use meridian_types::{
    Boot, ClusterUuid, DiskUuid, LeaderEpoch, NodeId, Origin, RegionId, SetVersion, ShardId, ShardNo,
};
use meridian_wire::v1;
use proptest::prelude::*;
use prost::Message as _;
use uuid::Uuid;

use super::*;
use crate::machine::StateMachine;
use crate::tests_support::{TEST_CLUSTER_UUID, disk_uuid};

fn join_request(node: u32) -> JoinRequest {
    JoinRequest {
        node: NodeId(node),
        disk: disk_uuid(node),
        peer_address: format!("127.0.0.1:{}", 7000 + node),
        client_address: format!("http://127.0.0.1:{}", 8000 + node),
    }
}

fn bootstrap_change(nodes: &[u32], replication_factor: u8) -> PlacementChange {
    let nodes = nodes.iter().map(|node| join_request(*node)).collect();
    PlacementChange::Bootstrap(BootstrapPlacement {
        cluster: TEST_CLUSTER_UUID,
        region: RegionId(1),
        replication_factor,
        nodes,
    })
}

fn shard(no: u16) -> ShardId {
    ShardId { origin: Origin::first(RegionId(1)), no: ShardNo(no) }
}

fn node_ids(nodes: &[u32]) -> Vec<NodeId> {
    nodes.iter().copied().map(NodeId).collect()
}

fn create_shard(no: u16, members: &[u32]) -> PlacementChange {
    PlacementChange::CreateShard { shard: shard(no), members: node_ids(members) }
}

fn begin_epoch(epoch: u32) -> PlacementChange {
    PlacementChange::BeginEpoch { shard: shard(0), epoch: LeaderEpoch(epoch) }
}

fn election_change(epoch: u32, node: u32, boot: u64) -> PlacementChange {
    PlacementChange::Elect {
        shard: shard(0),
        epoch: LeaderEpoch(epoch),
        node: NodeId(node),
        boot_number: Boot(boot),
    }
}

fn set_learner(version: u32, node: Option<u32>) -> PlacementChange {
    PlacementChange::SetLearner {
        shard: shard(0),
        replica_set_version: SetVersion(version),
        node: node.map(NodeId),
    }
}

fn change_members(version: u32, members: &[u32]) -> PlacementChange {
    PlacementChange::ChangeReplicaSet {
        shard: shard(0),
        replica_set_version: SetVersion(version),
        members: node_ids(members),
    }
}

fn finish_set_change(epoch: u32) -> PlacementChange {
    PlacementChange::FinishReplicaSetChange { shard: shard(0), epoch: LeaderEpoch(epoch) }
}

fn move_replica(from: u32, to: u32) -> PlacementChange {
    PlacementChange::MoveReplica { shard: shard(0), from_node: NodeId(from), to_node: NodeId(to) }
}

fn drain_change(node: u32) -> PlacementChange {
    PlacementChange::DrainNode { node: NodeId(node) }
}

fn remove_node(node: u32) -> PlacementChange {
    PlacementChange::RemoveNode { node: NodeId(node) }
}

/// Returns nodes 1 to 4 with replication factor 3, and shard 0 on nodes 1 to 3.
fn placement_with_shard() -> Placement {
    let mut state = Placement::default();
    for change in [bootstrap_change(&[1, 2, 3, 4], 3), create_shard(0, &[3, 1, 2])] {
        state.apply_change(change).unwrap();
    }
    state
}

#[track_caller]
fn assert_rejected(state: &mut Placement, change: PlacementChange) -> PlacementErrorCode {
    let state_before = state.clone();
    let error = state.apply_change(change).expect_err("should be refused");
    assert_eq!(&state_before, state, "a refusal changes nothing");
    assert!(!error.message.is_empty());
    error.code
}

fn shard_row(state: &Placement) -> ShardRow {
    state.shard(shard(0)).unwrap().clone()
}

#[test]
fn recorded_boot_never_decreases() {
    let mut state = Placement::default();
    let record = |boot| PlacementChange::RecordBoot { node: NodeId(1), boot_number: Boot(boot) };
    for change in
        [bootstrap_change(&[1], 1), record(5), record(4), PlacementChange::JoinNode(join_request(1))]
    {
        state.apply_change(change).unwrap();
    }
    assert_eq!(state.node(NodeId(1)).unwrap().last_boot, Boot(5));
}

#[test]
fn only_the_restorer_leads_until_the_new_set_has_its_log() {
    let mut state = placement_with_shard();
    let restore = PlacementChange::RestoreShard {
        shard: shard(0),
        latest_epoch: LeaderEpoch(0),
        members: node_ids(&[4, 3]),
        restorer: NodeId(3),
    };
    let wire = meridian_wire::v1::PlacementChange::from(&restore);
    state.apply_change(wire.try_into().unwrap()).unwrap();
    assert_eq!(Placement::from_bytes(&state.to_bytes()).unwrap(), state);
    assert_eq!(assert_rejected(&mut state, restore), PlacementErrorCode::StaleEpoch);
    assert_eq!(assert_rejected(&mut state, change_members(2, &[1, 2, 3])), PlacementErrorCode::Busy);
    state.apply_change(election_change(1, 3, 1)).unwrap();
    state.apply_change(begin_epoch(2)).unwrap();
    assert_eq!(assert_rejected(&mut state, election_change(2, 4, 1)), PlacementErrorCode::Busy);
    for change in [election_change(2, 3, 2), finish_set_change(2), begin_epoch(3), election_change(3, 4, 1)] {
        state.apply_change(change).unwrap();
    }
}

#[test]
fn bootstrap_must_be_first_and_only_once() {
    let mut state = Placement::default();
    assert_eq!(
        assert_rejected(&mut state, PlacementChange::JoinNode(join_request(1))),
        PlacementErrorCode::NotFounded
    );
    assert_eq!(assert_rejected(&mut state, bootstrap_change(&[1, 1], 3)), PlacementErrorCode::Malformed);
    assert_eq!(assert_rejected(&mut state, bootstrap_change(&[1], 0)), PlacementErrorCode::Malformed);
    state.apply_change(bootstrap_change(&[1], 3)).unwrap();
    assert_eq!(assert_rejected(&mut state, bootstrap_change(&[1], 3)), PlacementErrorCode::AlreadyFounded);
    assert_eq!(StateMachine::cluster(&state), Some(TEST_CLUSTER_UUID));
    assert_eq!(state.disk_of(NodeId(1)), Some(disk_uuid(1)));
}

#[test]
fn node_id_is_permanently_bound_to_disk() {
    let mut state = placement_with_shard();
    let readdressed_join = JoinRequest { peer_address: "10.0.0.9:1".into(), ..join_request(4) };
    state.apply_change(PlacementChange::JoinNode(readdressed_join.clone())).unwrap();
    assert_eq!(state.node(NodeId(4)).unwrap().peer_address, readdressed_join.peer_address);
    assert_eq!(
        assert_rejected(
            &mut state,
            PlacementChange::JoinNode(JoinRequest { disk: disk_uuid(9), ..join_request(4) })
        ),
        PlacementErrorCode::UsedId
    );
    assert_eq!(
        assert_rejected(
            &mut state,
            PlacementChange::JoinNode(JoinRequest { disk: disk_uuid(1), ..join_request(5) })
        ),
        PlacementErrorCode::UsedDisk
    );
    state.apply_change(drain_change(4)).unwrap();
    state.apply_change(PlacementChange::JoinNode(join_request(4))).unwrap();
    assert!(!state.is_node_active(NodeId(4)), "a restart does not end a drain");
    state.apply_change(remove_node(4)).unwrap();
    state.apply_change(remove_node(4)).unwrap();
    assert_eq!(
        assert_rejected(
            &mut state,
            PlacementChange::JoinNode(JoinRequest { disk: disk_uuid(9), ..join_request(4) })
        ),
        PlacementErrorCode::UsedId
    );
    assert_eq!(
        assert_rejected(
            &mut state,
            PlacementChange::JoinNode(JoinRequest { disk: disk_uuid(4), ..join_request(5) })
        ),
        PlacementErrorCode::UsedDisk
    );
}

#[test]
fn drain_needs_enough_other_active_nodes() {
    let mut state = placement_with_shard();
    state.apply_change(drain_change(4)).unwrap();
    state.apply_change(drain_change(4)).unwrap();
    assert_eq!(assert_rejected(&mut state, drain_change(1)), PlacementErrorCode::NoRoom);
    state.apply_change(PlacementChange::UndrainNode { node: NodeId(4) }).unwrap();
    state.apply_change(drain_change(1)).unwrap();

    let mut single_node = Placement::default();
    single_node.apply_change(bootstrap_change(&[1], 3)).unwrap();
    single_node.apply_change(create_shard(0, &[1])).unwrap();
    assert_eq!(assert_rejected(&mut single_node, drain_change(1)), PlacementErrorCode::LastReplica);
    assert_eq!(assert_rejected(&mut single_node, remove_node(1)), PlacementErrorCode::OnlyCopy);
    assert_eq!(assert_rejected(&mut single_node, drain_change(7)), PlacementErrorCode::NodeNotFound);
}

#[test]
fn rejects_removing_assigned_node() {
    let mut state = placement_with_shard();
    assert_eq!(assert_rejected(&mut state, remove_node(4)), PlacementErrorCode::NotDraining);
    assert_eq!(assert_rejected(&mut state, remove_node(1)), PlacementErrorCode::InUse);
    state.apply_change(set_learner(1, Some(4))).unwrap();
    state.apply_change(drain_change(1)).unwrap();
    state.apply_change(change_members(1, &[1, 2, 3, 4])).unwrap();
    state.apply_change(election_change(1, 2, 1)).unwrap();
    state.apply_change(finish_set_change(1)).unwrap();
    state.apply_change(change_members(2, &[2, 3, 4])).unwrap();
    assert_eq!(
        assert_rejected(&mut state, remove_node(1)),
        PlacementErrorCode::InUse,
        "elections may still need it"
    );
    state.apply_change(election_change(2, 2, 1)).unwrap();
    state.apply_change(finish_set_change(2)).unwrap();
    state.apply_change(remove_node(1)).unwrap();
}

#[test]
fn creates_shard_once_with_known_members() {
    let mut state = placement_with_shard();
    assert_eq!(shard_row(&state).members, node_ids(&[1, 2, 3]));
    assert_eq!(assert_rejected(&mut state, create_shard(0, &[4])), PlacementErrorCode::AlreadyThere);
    assert_eq!(assert_rejected(&mut state, create_shard(1, &[9])), PlacementErrorCode::NodeNotFound);
    assert_eq!(assert_rejected(&mut state, create_shard(1, &[])), PlacementErrorCode::BadSet);
    assert_eq!(assert_rejected(&mut state, create_shard(1, &[1, 1])), PlacementErrorCode::BadSet);
    assert_eq!(assert_rejected(&mut state, create_shard(1, &[1, 2, 3, 4])), PlacementErrorCode::BadSet);
    assert_eq!(
        assert_rejected(&mut state, PlacementChange::BeginEpoch { shard: shard(5), epoch: LeaderEpoch(1) }),
        PlacementErrorCode::ShardNotFound
    );
}

#[test]
fn elects_one_leader_in_latest_epoch_only() {
    let mut state = placement_with_shard();
    assert_eq!(assert_rejected(&mut state, election_change(0, 1, 1)), PlacementErrorCode::StaleEpoch);
    state.apply_change(begin_epoch(3)).unwrap();
    assert_eq!(assert_rejected(&mut state, begin_epoch(3)), PlacementErrorCode::StaleEpoch);
    assert_eq!(assert_rejected(&mut state, election_change(2, 1, 1)), PlacementErrorCode::StaleEpoch);
    assert_eq!(assert_rejected(&mut state, election_change(4, 1, 1)), PlacementErrorCode::StaleEpoch);
    assert_eq!(assert_rejected(&mut state, election_change(3, 4, 1)), PlacementErrorCode::NotMember);
    state.apply_change(election_change(3, 1, 7)).unwrap();
    state.apply_change(election_change(3, 1, 7)).unwrap();
    assert_eq!(assert_rejected(&mut state, election_change(3, 1, 8)), PlacementErrorCode::AlreadyElected);
    assert_eq!(assert_rejected(&mut state, election_change(3, 2, 7)), PlacementErrorCode::AlreadyElected);
    assert_eq!(shard_row(&state).leader().unwrap().boot_number, Boot(7));
    state.apply_change(begin_epoch(4)).unwrap();
    assert_eq!(shard_row(&state).leader(), None, "superseded");
    assert_eq!(shard_row(&state).last_elected_leader.unwrap().epoch, LeaderEpoch(3), "but remembered");
}

#[test]
fn replica_set_changes_by_one_node_and_starts_new_epoch() {
    let mut state = placement_with_shard();
    state.apply_change(begin_epoch(5)).unwrap();
    assert_eq!(assert_rejected(&mut state, change_members(1, &[1, 2, 3, 4])), PlacementErrorCode::BadSet);
    assert_eq!(assert_rejected(&mut state, set_learner(2, Some(4))), PlacementErrorCode::VersionConflict);
    assert_eq!(assert_rejected(&mut state, set_learner(1, Some(3))), PlacementErrorCode::AlreadyMember);
    assert_eq!(assert_rejected(&mut state, set_learner(1, Some(9))), PlacementErrorCode::NodeNotFound);
    state.apply_change(set_learner(1, Some(4))).unwrap();
    assert_eq!(assert_rejected(&mut state, change_members(1, &[1, 2, 4])), PlacementErrorCode::BadSet);
    assert_eq!(assert_rejected(&mut state, change_members(1, &[1, 2, 3])), PlacementErrorCode::BadSet);
    assert_eq!(assert_rejected(&mut state, change_members(1, &[])), PlacementErrorCode::BadSet);
    assert_eq!(
        assert_rejected(&mut state, change_members(2, &[1, 2, 3, 4])),
        PlacementErrorCode::VersionConflict
    );
    state.apply_change(change_members(1, &[1, 2, 3, 4])).unwrap();
    let updated_row = shard_row(&state);
    assert_eq!(
        (updated_row.replica_set_version, updated_row.latest_epoch, updated_row.replica_set_change_epoch),
        (SetVersion(2), LeaderEpoch(6), LeaderEpoch(6))
    );
    assert_eq!((updated_row.learner, updated_row.previous_members), (None, Some(node_ids(&[1, 2, 3]))));
    assert_eq!(
        assert_rejected(&mut state, change_members(2, &[1, 2, 4])),
        PlacementErrorCode::Busy,
        "not settled"
    );
    assert_eq!(
        assert_rejected(&mut state, finish_set_change(6)),
        PlacementErrorCode::StaleEpoch,
        "nobody leads"
    );
    state.apply_change(election_change(6, 4, 1)).unwrap();
    assert_eq!(
        assert_rejected(&mut state, change_members(2, &[1, 2, 3])),
        PlacementErrorCode::Busy,
        "one leads, and will settle it"
    );
    assert_eq!(assert_rejected(&mut state, finish_set_change(5)), PlacementErrorCode::StaleEpoch);
    state.apply_change(finish_set_change(6)).unwrap();
    state.apply_change(finish_set_change(6)).unwrap();
    assert_eq!(shard_row(&state).previous_members, None);
}

#[test]
fn reverts_leaderless_change_and_keeps_both_sets() {
    let mut state = placement_with_shard();
    state.apply_change(begin_epoch(5)).unwrap();
    state.apply_change(change_members(1, &[1, 2])).unwrap();
    assert_eq!(assert_rejected(&mut state, change_members(2, &[1])), PlacementErrorCode::Busy);
    state.apply_change(change_members(2, &[1, 2, 3])).unwrap();
    let updated_row = shard_row(&state);
    assert_eq!(
        (updated_row.replica_set_version, updated_row.latest_epoch, updated_row.replica_set_change_epoch),
        (SetVersion(3), LeaderEpoch(7), LeaderEpoch(7))
    );
    assert_eq!(
        (updated_row.members, updated_row.previous_members),
        (node_ids(&[1, 2, 3]), Some(node_ids(&[1, 2])))
    );
    state.apply_change(election_change(7, 3, 1)).unwrap();
    state.apply_change(finish_set_change(7)).unwrap();
    assert_eq!(shard_row(&state).previous_members, None);
}

#[test]
fn rejects_draining_node_as_learner_or_member() {
    let mut state = placement_with_shard();
    state.apply_change(set_learner(1, Some(4))).unwrap();
    state.apply_change(drain_change(4)).unwrap();
    assert_eq!(assert_rejected(&mut state, change_members(1, &[1, 2, 3, 4])), PlacementErrorCode::Draining);
    state.apply_change(set_learner(1, None)).unwrap();
    assert_eq!(assert_rejected(&mut state, set_learner(1, Some(4))), PlacementErrorCode::Draining);
}

#[test]
fn rejects_concurrent_moves_of_shard() {
    let mut state = placement_with_shard();
    state.apply_change(PlacementChange::JoinNode(join_request(5))).unwrap();
    assert_eq!(assert_rejected(&mut state, move_replica(4, 5)), PlacementErrorCode::NotMember);
    assert_eq!(assert_rejected(&mut state, move_replica(1, 2)), PlacementErrorCode::AlreadyMember);
    assert_eq!(assert_rejected(&mut state, move_replica(1, 9)), PlacementErrorCode::NodeNotFound);
    state.apply_change(move_replica(1, 4)).unwrap();
    state.apply_change(move_replica(1, 4)).unwrap();
    assert_eq!(assert_rejected(&mut state, move_replica(2, 5)), PlacementErrorCode::Busy);
    state.apply_change(PlacementChange::CancelReplicaMove { shard: shard(0) }).unwrap();
    state.apply_change(move_replica(2, 5)).unwrap();
    state.apply_change(change_members(1, &[1, 3])).unwrap();
    assert_eq!(shard_row(&state).pending_move, None, "what it was to leave, it left");
    assert_eq!(assert_rejected(&mut state, move_replica(1, 4)), PlacementErrorCode::Busy, "not settled");
}

#[test]
fn rejects_epoch_overflow() {
    let mut state = placement_with_shard();
    state.apply_change(begin_epoch(u32::MAX)).unwrap();
    assert_eq!(assert_rejected(&mut state, change_members(1, &[1, 2])), PlacementErrorCode::Malformed);
}

#[test]
fn applies_batch_changes_independently() {
    let mut state = placement_with_shard();
    let reply = state.apply(Command {
        changes: vec![begin_epoch(1), begin_epoch(1), election_change(1, 9, 1), election_change(1, 2, 1)],
    });
    let error_codes: Vec<_> = reply.iter().map(|outcome| outcome.as_ref().err().map(|e| e.code)).collect();
    assert_eq!(
        error_codes,
        [None, Some(PlacementErrorCode::StaleEpoch), Some(PlacementErrorCode::NotMember), None]
    );
}

#[test]
fn unknown_changes_and_snapshots_are_unsupported() {
    let unknown_command = v1::PlacementCommand { changes: vec![v1::PlacementChange { change: None }] };
    let bytes = unknown_command.encode_to_vec();
    assert!(Placement::check_supported(&bytes).is_err());
    let mut state = placement_with_shard();
    assert!(StateMachine::apply(&mut state, &bytes).is_err());
    assert_eq!(state, placement_with_shard());
    let mut wire_state = v1::PlacementState::decode(state.snapshot()).unwrap();
    wire_state.nodes[0].state = 9;
    assert!(Placement::restore(&wire_state.encode_to_vec()).is_err());
    wire_state.nodes[0].state = 1;
    wire_state.version = 2;
    assert!(Placement::restore(&wire_state.encode_to_vec()).is_err());
}

fn any_change() -> impl Strategy<Value = PlacementChange> {
    let any_node = || (0u32..7).prop_map(NodeId);
    let any_shard = || (0u16..3).prop_map(shard);
    let any_epoch = || (0u32..9).prop_map(LeaderEpoch);
    let any_version = || (0u32..6).prop_map(SetVersion);
    let any_replica_set = || proptest::collection::vec((1u32..7).prop_map(NodeId), 0..5);
    prop_oneof![
        2 => (0u32..7, 0u32..7).prop_map(|(id, d)| PlacementChange::JoinNode(JoinRequest { disk: disk_uuid(d), ..join_request(id) })),
        1 => any_node().prop_map(|node| PlacementChange::DrainNode { node }),
        1 => any_node().prop_map(|node| PlacementChange::RecordBoot { node, boot_number: Boot(3) }),
        1 => any_node().prop_map(|node| PlacementChange::UndrainNode { node }),
        1 => any_node().prop_map(|node| PlacementChange::RemoveNode { node }),
        2 => (any_shard(), any_replica_set()).prop_map(|(shard, members)| PlacementChange::CreateShard { shard, members }),
        4 => (any_shard(), any_epoch()).prop_map(|(shard, epoch)| PlacementChange::BeginEpoch { shard, epoch }),
        6 => (any_shard(), any_epoch(), any_node(), 1u64..3)
            .prop_map(|(shard, epoch, node, boot)| PlacementChange::Elect { shard, epoch, node, boot_number: Boot(boot) }),
        6 => (any_shard(), any_version(), proptest::option::of(any_node()))
            .prop_map(|(shard, version, node)| PlacementChange::SetLearner { shard, replica_set_version: version, node }),
        8 => (any_shard(), any_version(), any_replica_set()).prop_map(|(shard, version, members)| PlacementChange::ChangeReplicaSet { shard, replica_set_version: version, members }),
        4 => (any_shard(), any_epoch()).prop_map(|(shard, epoch)| PlacementChange::FinishReplicaSetChange { shard, epoch }),
        2 => (any_shard(), any_node(), any_node()).prop_map(|(shard, from, to)| PlacementChange::MoveReplica { shard, from_node: from, to_node: to }),
        1 => any_shard().prop_map(|shard| PlacementChange::CancelReplicaMove { shard }),
        1 => (0u8..6).prop_map(|replicas| PlacementChange::SetReplicationFactor { replicas }),
        1 => Just(bootstrap_change(&[1, 2], 3)),
    ]
}

proptest! {
    #[test]
    fn apply_is_deterministic(
        batches in proptest::collection::vec(proptest::collection::vec(any_change(), 1..5), 0..60),
        snapshot_index in 0usize..60,
    ) {
        let mut directly_applied_state = Placement::default();
        directly_applied_state.apply_change(bootstrap_change(&[1, 2, 3, 4], 3)).unwrap();
        let mut encoded_state = directly_applied_state.clone();
        let mut snapshotted_state = directly_applied_state.clone();
        for (i, changes) in batches.into_iter().enumerate() {
            let command = Command { changes };
            let encoded_command = command.to_bytes();
            if i == snapshot_index {
                snapshotted_state = Placement::restore(&snapshotted_state.snapshot()).unwrap();
            }
            let reply = directly_applied_state.apply(command.clone());
            let encoded_reply = StateMachine::apply(&mut encoded_state, &encoded_command).unwrap();
            prop_assert_eq!(&reply_from_bytes(&encoded_reply).unwrap(), &reply, "survives the log and the wire");
            prop_assert_eq!(&snapshotted_state.apply(command), &reply);
        }
        prop_assert_eq!(directly_applied_state.snapshot(), encoded_state.snapshot());
        prop_assert_eq!(directly_applied_state.snapshot(), snapshotted_state.snapshot());
        let restored_state = Placement::restore(&directly_applied_state.snapshot()).unwrap();
        prop_assert_eq!(&restored_state, &directly_applied_state);
        prop_assert_eq!(restored_state.snapshot(), directly_applied_state.snapshot());
        for (_, row) in directly_applied_state.shards() {
            prop_assert!(!row.members.is_empty() && row.members.is_sorted_by(|a, b| a < b));
            prop_assert!(row.voters().iter().all(|node| directly_applied_state.node(*node).is_some()));
            prop_assert!(row.last_elected_leader.is_none_or(|elected| elected.epoch <= row.latest_epoch));
            prop_assert!(row.learner.is_none_or(|node| !row.members.contains(&node)));
        }
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let mut state = placement_with_shard();
        let _ = StateMachine::apply(&mut state, &bytes);
        let _ = Placement::restore(&bytes);
        let _ = reply_from_bytes(&bytes);
    }
}

#[test]
fn rejects_nil_uuid_and_node_zero() {
    let mut state = placement_with_shard();
    let nil_disk_request = JoinRequest { disk: DiskUuid(Uuid::nil()), ..join_request(5) };
    assert_eq!(
        assert_rejected(&mut state, PlacementChange::JoinNode(nil_disk_request)),
        PlacementErrorCode::Malformed
    );
    assert_eq!(
        assert_rejected(
            &mut state,
            PlacementChange::JoinNode(JoinRequest { node: NodeId(0), ..join_request(5) })
        ),
        PlacementErrorCode::Malformed
    );
    let nil_cluster = PlacementChange::Bootstrap(BootstrapPlacement {
        cluster: ClusterUuid(Uuid::nil()),
        region: RegionId(1),
        replication_factor: 3,
        nodes: vec![join_request(1)],
    });
    assert_eq!(assert_rejected(&mut Placement::default(), nil_cluster), PlacementErrorCode::Malformed);
}

#[test]
fn replication_factor_is_bounded_by_active_nodes() {
    let mut state = Placement::default();
    state.apply_change(bootstrap_change(&[1, 2, 3, 4, 5], 3)).unwrap();
    for replicas in [5, 5, 3, 1] {
        state.apply_change(PlacementChange::SetReplicationFactor { replicas }).unwrap();
        assert_eq!(state.replication_factor(), usize::from(replicas));
    }
    let state_before = state.clone();
    let error_code = |replicas| {
        state_before
            .clone()
            .apply_change(PlacementChange::SetReplicationFactor { replicas })
            .unwrap_err()
            .code
    };
    assert_eq!((error_code(0), error_code(6)), (PlacementErrorCode::Malformed, PlacementErrorCode::NoRoom));
    state.apply_change(PlacementChange::SetReplicationFactor { replicas: 6 }).unwrap_err();
    assert_eq!(state, state_before, "a refusal changes nothing");
}

#[test]
fn skipped_transaction_record_only_advances_and_survives_snapshot() {
    use meridian_types::{Lane, Offset, Partition, ProducerId, Timestamp};

    let lane = Lane { origin: Origin::first(RegionId(2)), ..Lane::default() };
    let skipped_transaction = SkippedTransaction {
        lane,
        producer: ProducerId(7),
        first_offset: Offset(3),
        lane_end_offset: Offset(9),
        skipped_at: Timestamp(1),
        commit_discovered_at: None,
    };
    let later_skip = SkippedTransaction {
        lane_end_offset: Offset(12),
        commit_discovered_at: Some(Timestamp(5)),
        ..skipped_transaction
    };
    let mut state = placement_with_shard();
    let changes = [skipped_transaction, later_skip, skipped_transaction]
        .map(PlacementChange::PutSkippedTransaction)
        .to_vec();
    StateMachine::apply(&mut state, &Command { changes }.to_bytes()).unwrap();
    let mut state = Placement::from_bytes(&state.to_bytes()).unwrap();
    assert_eq!(state.skipped_transactions().collect::<Vec<_>>(), [&later_skip]);
    assert_eq!(state.skipped_transactions_end_offset(lane), Offset(12));
    assert_eq!(state.skipped_transactions_end_offset(Lane { partition: Partition(1), ..lane }), Offset::ZERO);
    StateMachine::apply(
        &mut state,
        &Command { changes: vec![PlacementChange::RemoveSkippedTransaction(skipped_transaction)] }.to_bytes(),
    )
    .unwrap();
    let state = Placement::from_bytes(&state.to_bytes()).unwrap();
    assert_eq!(state, Placement { has_ever_skipped_transactions: true, ..placement_with_shard() });
}
