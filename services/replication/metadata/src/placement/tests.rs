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
use crate::testing::{CLUSTER, disk};

fn join(node: u32) -> Join {
    Join {
        node: NodeId(node),
        disk: disk(node),
        peer_address: format!("127.0.0.1:{}", 7000 + node),
        client_address: format!("http://127.0.0.1:{}", 8000 + node),
    }
}

fn bootstrap(nodes: &[u32], replication: u8) -> ChangeMembers {
    let nodes = nodes.iter().map(|node| join(*node)).collect();
    ChangeMembers::Bootstrap(Bootstrap { cluster: CLUSTER, region: RegionId(1), replication, nodes })
}

fn shard(no: u16) -> ShardId {
    ShardId { origin: Origin::first(RegionId(1)), no: ShardNo(no) }
}

fn ids(nodes: &[u32]) -> Vec<NodeId> {
    nodes.iter().copied().map(NodeId).collect()
}

fn create(no: u16, members: &[u32]) -> ChangeMembers {
    ChangeMembers::CreateShard { shard: shard(no), members: ids(members) }
}

fn begin(epoch: u32) -> ChangeMembers {
    ChangeMembers::BeginEpoch { shard: shard(0), epoch: LeaderEpoch(epoch) }
}

fn elect(epoch: u32, node: u32, boot: u64) -> ChangeMembers {
    ChangeMembers::Elect { shard: shard(0), epoch: LeaderEpoch(epoch), node: NodeId(node), boot: Boot(boot) }
}

fn set_learner(version: u32, node: Option<u32>) -> ChangeMembers {
    ChangeMembers::SetLearner { shard: shard(0), version: SetVersion(version), node: node.map(NodeId) }
}

fn change_members(version: u32, members: &[u32]) -> ChangeMembers {
    ChangeMembers::ChangeMembers { shard: shard(0), version: SetVersion(version), members: ids(members) }
}

fn settle(epoch: u32) -> ChangeMembers {
    ChangeMembers::Settle { shard: shard(0), epoch: LeaderEpoch(epoch) }
}

fn move_replica(from: u32, to: u32) -> ChangeMembers {
    ChangeMembers::Move { shard: shard(0), from: NodeId(from), to: NodeId(to) }
}

fn drain(node: u32) -> ChangeMembers {
    ChangeMembers::Drain { node: NodeId(node) }
}

fn remove(node: u32) -> ChangeMembers {
    ChangeMembers::Remove { node: NodeId(node) }
}

/// Returns nodes 1 to 4 with replication factor 3, and shard 0 on nodes 1 to 3.
fn placement_with_shard() -> Placement {
    let mut state = Placement::default();
    for change in [bootstrap(&[1, 2, 3, 4], 3), create(0, &[3, 1, 2])] {
        state.apply_change(change).unwrap();
    }
    state
}

#[track_caller]
fn assert_rejected(state: &mut Placement, change: ChangeMembers) -> PlacementErrorCode {
    let before = state.clone();
    let error = state.apply_change(change).expect_err("should be refused");
    assert_eq!(&before, state, "a refusal changes nothing");
    assert!(!error.message.is_empty());
    error.code
}

fn row(state: &Placement) -> ShardRow {
    state.shard(shard(0)).unwrap().clone()
}

#[test]
fn bootstrap_must_be_first_and_only_once() {
    let mut state = Placement::default();
    assert_eq!(assert_rejected(&mut state, ChangeMembers::Join(join(1))), PlacementErrorCode::NotFounded);
    assert_eq!(assert_rejected(&mut state, bootstrap(&[1, 1], 3)), PlacementErrorCode::Malformed);
    assert_eq!(assert_rejected(&mut state, bootstrap(&[1], 0)), PlacementErrorCode::Malformed);
    state.apply_change(bootstrap(&[1], 3)).unwrap();
    assert_eq!(assert_rejected(&mut state, bootstrap(&[1], 3)), PlacementErrorCode::AlreadyFounded);
    assert_eq!(StateMachine::cluster(&state), Some(CLUSTER));
    assert_eq!(state.disk_of(NodeId(1)), Some(disk(1)));
}

#[test]
fn node_id_is_permanently_bound_to_disk() {
    let mut state = placement_with_shard();
    let moved = Join { peer_address: "10.0.0.9:1".into(), ..join(4) };
    state.apply_change(ChangeMembers::Join(moved.clone())).unwrap();
    assert_eq!(state.node(NodeId(4)).unwrap().peer_address, moved.peer_address);
    assert_eq!(
        assert_rejected(&mut state, ChangeMembers::Join(Join { disk: disk(9), ..join(4) })),
        PlacementErrorCode::UsedId
    );
    assert_eq!(
        assert_rejected(&mut state, ChangeMembers::Join(Join { disk: disk(1), ..join(5) })),
        PlacementErrorCode::UsedDisk
    );
    state.apply_change(drain(4)).unwrap();
    state.apply_change(ChangeMembers::Join(join(4))).unwrap();
    assert!(!state.is_active(NodeId(4)), "a restart does not end a drain");
    state.apply_change(remove(4)).unwrap();
    state.apply_change(remove(4)).unwrap();
    assert_eq!(
        assert_rejected(&mut state, ChangeMembers::Join(Join { disk: disk(9), ..join(4) })),
        PlacementErrorCode::UsedId
    );
    assert_eq!(
        assert_rejected(&mut state, ChangeMembers::Join(Join { disk: disk(4), ..join(5) })),
        PlacementErrorCode::UsedDisk
    );
}

#[test]
fn drain_needs_enough_other_active_nodes() {
    let mut state = placement_with_shard();
    state.apply_change(drain(4)).unwrap();
    state.apply_change(drain(4)).unwrap();
    assert_eq!(assert_rejected(&mut state, drain(1)), PlacementErrorCode::NoRoom);
    state.apply_change(ChangeMembers::Undrain { node: NodeId(4) }).unwrap();
    state.apply_change(drain(1)).unwrap();

    let mut single_node = Placement::default();
    single_node.apply_change(bootstrap(&[1], 3)).unwrap();
    single_node.apply_change(create(0, &[1])).unwrap();
    assert_eq!(assert_rejected(&mut single_node, drain(1)), PlacementErrorCode::LastReplica);
    assert_eq!(assert_rejected(&mut single_node, remove(1)), PlacementErrorCode::OnlyCopy);
    assert_eq!(assert_rejected(&mut single_node, drain(7)), PlacementErrorCode::NodeNotFound);
}

#[test]
fn rejects_removing_assigned_node() {
    let mut state = placement_with_shard();
    assert_eq!(assert_rejected(&mut state, remove(4)), PlacementErrorCode::NotDraining);
    assert_eq!(assert_rejected(&mut state, remove(1)), PlacementErrorCode::InUse);
    state.apply_change(set_learner(1, Some(4))).unwrap();
    state.apply_change(drain(1)).unwrap();
    state.apply_change(change_members(1, &[1, 2, 3, 4])).unwrap();
    state.apply_change(elect(1, 2, 1)).unwrap();
    state.apply_change(settle(1)).unwrap();
    state.apply_change(change_members(2, &[2, 3, 4])).unwrap();
    assert_eq!(
        assert_rejected(&mut state, remove(1)),
        PlacementErrorCode::InUse,
        "elections may still need it"
    );
    state.apply_change(elect(2, 2, 1)).unwrap();
    state.apply_change(settle(2)).unwrap();
    state.apply_change(remove(1)).unwrap();
}

#[test]
fn creates_shard_once_with_known_members() {
    let mut state = placement_with_shard();
    assert_eq!(row(&state).members, ids(&[1, 2, 3]));
    assert_eq!(assert_rejected(&mut state, create(0, &[4])), PlacementErrorCode::AlreadyThere);
    assert_eq!(assert_rejected(&mut state, create(1, &[9])), PlacementErrorCode::NodeNotFound);
    assert_eq!(assert_rejected(&mut state, create(1, &[])), PlacementErrorCode::BadSet);
    assert_eq!(assert_rejected(&mut state, create(1, &[1, 1])), PlacementErrorCode::BadSet);
    assert_eq!(assert_rejected(&mut state, create(1, &[1, 2, 3, 4])), PlacementErrorCode::BadSet);
    assert_eq!(
        assert_rejected(&mut state, ChangeMembers::BeginEpoch { shard: shard(5), epoch: LeaderEpoch(1) }),
        PlacementErrorCode::ShardNotFound
    );
}

#[test]
fn elects_one_leader_in_latest_epoch_only() {
    let mut state = placement_with_shard();
    assert_eq!(assert_rejected(&mut state, elect(0, 1, 1)), PlacementErrorCode::StaleEpoch);
    state.apply_change(begin(3)).unwrap();
    assert_eq!(assert_rejected(&mut state, begin(3)), PlacementErrorCode::StaleEpoch);
    assert_eq!(assert_rejected(&mut state, elect(2, 1, 1)), PlacementErrorCode::StaleEpoch);
    assert_eq!(assert_rejected(&mut state, elect(4, 1, 1)), PlacementErrorCode::StaleEpoch);
    assert_eq!(assert_rejected(&mut state, elect(3, 4, 1)), PlacementErrorCode::NotMember);
    state.apply_change(elect(3, 1, 7)).unwrap();
    state.apply_change(elect(3, 1, 7)).unwrap();
    assert_eq!(assert_rejected(&mut state, elect(3, 1, 8)), PlacementErrorCode::AlreadyElected);
    assert_eq!(assert_rejected(&mut state, elect(3, 2, 7)), PlacementErrorCode::AlreadyElected);
    assert_eq!(row(&state).leader().unwrap().boot, Boot(7));
    state.apply_change(begin(4)).unwrap();
    assert_eq!(row(&state).leader(), None, "superseded");
    assert_eq!(row(&state).elected.unwrap().epoch, LeaderEpoch(3), "but remembered");
}

#[test]
fn set_changes_by_one_node_and_starts_new_epoch() {
    let mut state = placement_with_shard();
    state.apply_change(begin(5)).unwrap();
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
    let updated = row(&state);
    assert_eq!(
        (updated.version, updated.latest_epoch, updated.change_epoch),
        (SetVersion(2), LeaderEpoch(6), LeaderEpoch(6))
    );
    assert_eq!((updated.learner, updated.previous_members), (None, Some(ids(&[1, 2, 3]))));
    assert_eq!(
        assert_rejected(&mut state, change_members(2, &[1, 2, 4])),
        PlacementErrorCode::Busy,
        "not settled"
    );
    assert_eq!(assert_rejected(&mut state, settle(6)), PlacementErrorCode::StaleEpoch, "nobody leads");
    state.apply_change(elect(6, 4, 1)).unwrap();
    assert_eq!(
        assert_rejected(&mut state, change_members(2, &[1, 2, 3])),
        PlacementErrorCode::Busy,
        "one leads, and will settle it"
    );
    assert_eq!(assert_rejected(&mut state, settle(5)), PlacementErrorCode::StaleEpoch);
    state.apply_change(settle(6)).unwrap();
    state.apply_change(settle(6)).unwrap();
    assert_eq!(row(&state).previous_members, None);
}

#[test]
fn reverts_leaderless_change_and_keeps_both_sets() {
    let mut state = placement_with_shard();
    state.apply_change(begin(5)).unwrap();
    state.apply_change(change_members(1, &[1, 2])).unwrap();
    assert_eq!(assert_rejected(&mut state, change_members(2, &[1])), PlacementErrorCode::Busy);
    state.apply_change(change_members(2, &[1, 2, 3])).unwrap();
    let updated = row(&state);
    assert_eq!(
        (updated.version, updated.latest_epoch, updated.change_epoch),
        (SetVersion(3), LeaderEpoch(7), LeaderEpoch(7))
    );
    assert_eq!((updated.members, updated.previous_members), (ids(&[1, 2, 3]), Some(ids(&[1, 2]))));
    state.apply_change(elect(7, 3, 1)).unwrap();
    state.apply_change(settle(7)).unwrap();
    assert_eq!(row(&state).previous_members, None);
}

#[test]
fn rejects_draining_node_as_learner_or_member() {
    let mut state = placement_with_shard();
    state.apply_change(set_learner(1, Some(4))).unwrap();
    state.apply_change(drain(4)).unwrap();
    assert_eq!(assert_rejected(&mut state, change_members(1, &[1, 2, 3, 4])), PlacementErrorCode::Draining);
    state.apply_change(set_learner(1, None)).unwrap();
    assert_eq!(assert_rejected(&mut state, set_learner(1, Some(4))), PlacementErrorCode::Draining);
}

#[test]
fn rejects_concurrent_moves_of_shard() {
    let mut state = placement_with_shard();
    state.apply_change(ChangeMembers::Join(join(5))).unwrap();
    assert_eq!(assert_rejected(&mut state, move_replica(4, 5)), PlacementErrorCode::NotMember);
    assert_eq!(assert_rejected(&mut state, move_replica(1, 2)), PlacementErrorCode::AlreadyMember);
    assert_eq!(assert_rejected(&mut state, move_replica(1, 9)), PlacementErrorCode::NodeNotFound);
    state.apply_change(move_replica(1, 4)).unwrap();
    state.apply_change(move_replica(1, 4)).unwrap();
    assert_eq!(assert_rejected(&mut state, move_replica(2, 5)), PlacementErrorCode::Busy);
    state.apply_change(ChangeMembers::CancelMove { shard: shard(0) }).unwrap();
    state.apply_change(move_replica(2, 5)).unwrap();
    state.apply_change(change_members(1, &[1, 3])).unwrap();
    assert_eq!(row(&state).pending_move, None, "what it was to leave, it left");
    assert_eq!(assert_rejected(&mut state, move_replica(1, 4)), PlacementErrorCode::Busy, "not settled");
}

#[test]
fn rejects_epoch_overflow() {
    let mut state = placement_with_shard();
    state.apply_change(begin(u32::MAX)).unwrap();
    assert_eq!(assert_rejected(&mut state, change_members(1, &[1, 2])), PlacementErrorCode::Malformed);
}

#[test]
fn applies_batch_changes_independently() {
    let mut state = placement_with_shard();
    let reply = state.apply(Command { changes: vec![begin(1), begin(1), elect(1, 9, 1), elect(1, 2, 1)] });
    let codes: Vec<_> = reply.iter().map(|outcome| outcome.as_ref().err().map(|e| e.code)).collect();
    assert_eq!(
        codes,
        [None, Some(PlacementErrorCode::StaleEpoch), Some(PlacementErrorCode::NotMember), None]
    );
}

#[test]
fn unknown_changes_and_snapshots_are_unsupported() {
    let newer = v1::PlacementCommand { changes: vec![v1::PlacementChange { change: None }] };
    let bytes = newer.encode_to_vec();
    assert!(Placement::check(&bytes).is_err());
    let mut state = placement_with_shard();
    assert!(StateMachine::apply(&mut state, &bytes).is_err());
    assert_eq!(state, placement_with_shard());
    let mut stored = v1::PlacementState::decode(state.snapshot()).unwrap();
    stored.nodes[0].state = 9;
    assert!(Placement::restore(&stored.encode_to_vec()).is_err());
    stored.nodes[0].state = 1;
    stored.version = 2;
    assert!(Placement::restore(&stored.encode_to_vec()).is_err());
}

fn any_change() -> impl Strategy<Value = ChangeMembers> {
    let node = || (0u32..7).prop_map(NodeId);
    let id = || (0u16..3).prop_map(shard);
    let epoch = || (0u32..9).prop_map(LeaderEpoch);
    let version = || (0u32..6).prop_map(SetVersion);
    let set = || proptest::collection::vec((1u32..7).prop_map(NodeId), 0..5);
    prop_oneof![
        2 => (0u32..7, 0u32..7).prop_map(|(id, d)| ChangeMembers::Join(Join { disk: disk(d), ..join(id) })),
        1 => node().prop_map(|node| ChangeMembers::Drain { node }),
        1 => node().prop_map(|node| ChangeMembers::Undrain { node }),
        1 => node().prop_map(|node| ChangeMembers::Remove { node }),
        2 => (id(), set()).prop_map(|(shard, members)| ChangeMembers::CreateShard { shard, members }),
        4 => (id(), epoch()).prop_map(|(shard, epoch)| ChangeMembers::BeginEpoch { shard, epoch }),
        6 => (id(), epoch(), node(), 1u64..3)
            .prop_map(|(shard, epoch, node, boot)| ChangeMembers::Elect { shard, epoch, node, boot: Boot(boot) }),
        6 => (id(), version(), proptest::option::of(node()))
            .prop_map(|(shard, version, node)| ChangeMembers::SetLearner { shard, version, node }),
        8 => (id(), version(), set()).prop_map(|(shard, version, members)| ChangeMembers::ChangeMembers { shard, version, members }),
        4 => (id(), epoch()).prop_map(|(shard, epoch)| ChangeMembers::Settle { shard, epoch }),
        2 => (id(), node(), node()).prop_map(|(shard, from, to)| ChangeMembers::Move { shard, from, to }),
        1 => id().prop_map(|shard| ChangeMembers::CancelMove { shard }),
        1 => (0u8..6).prop_map(|replicas| ChangeMembers::SetReplication { replicas }),
        1 => Just(bootstrap(&[1, 2], 3)),
    ]
}

proptest! {
    #[test]
    fn apply_is_deterministic(
        batches in proptest::collection::vec(proptest::collection::vec(any_change(), 1..5), 0..60),
        cut in 0usize..60,
    ) {
        let mut straight = Placement::default();
        straight.apply_change(bootstrap(&[1, 2, 3, 4], 3)).unwrap();
        let mut bytes_in = straight.clone();
        let mut over_snapshots = straight.clone();
        for (i, changes) in batches.into_iter().enumerate() {
            let command = Command { changes };
            let logged = command.to_bytes();
            if i == cut {
                over_snapshots = Placement::restore(&over_snapshots.snapshot()).unwrap();
            }
            let reply = straight.apply(command.clone());
            let encoded_reply = StateMachine::apply(&mut bytes_in, &logged).unwrap();
            prop_assert_eq!(&reply_from_bytes(&encoded_reply).unwrap(), &reply, "survives the log and the wire");
            prop_assert_eq!(&over_snapshots.apply(command), &reply);
        }
        prop_assert_eq!(straight.snapshot(), bytes_in.snapshot());
        prop_assert_eq!(straight.snapshot(), over_snapshots.snapshot());
        let restored = Placement::restore(&straight.snapshot()).unwrap();
        prop_assert_eq!(&restored, &straight);
        prop_assert_eq!(restored.snapshot(), straight.snapshot());
        for (_, row) in straight.shards() {
            prop_assert!(!row.members.is_empty() && row.members.is_sorted_by(|a, b| a < b));
            prop_assert!(row.voters().iter().all(|node| straight.node(*node).is_some()));
            prop_assert!(row.elected.is_none_or(|elected| elected.epoch <= row.latest_epoch));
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
    let nil_disk = Join { disk: DiskUuid(Uuid::nil()), ..join(5) };
    assert_eq!(assert_rejected(&mut state, ChangeMembers::Join(nil_disk)), PlacementErrorCode::Malformed);
    assert_eq!(
        assert_rejected(&mut state, ChangeMembers::Join(Join { node: NodeId(0), ..join(5) })),
        PlacementErrorCode::Malformed
    );
    let nil_cluster = ChangeMembers::Bootstrap(Bootstrap {
        cluster: ClusterUuid(Uuid::nil()),
        region: RegionId(1),
        replication: 3,
        nodes: vec![join(1)],
    });
    assert_eq!(assert_rejected(&mut Placement::default(), nil_cluster), PlacementErrorCode::Malformed);
}

#[test]
fn replication_factor_is_bounded_by_active_nodes() {
    let mut state = Placement::default();
    state.apply_change(bootstrap(&[1, 2, 3, 4, 5], 3)).unwrap();
    for replicas in [5, 5, 3, 1] {
        state.apply_change(ChangeMembers::SetReplication { replicas }).unwrap();
        assert_eq!(state.replication(), usize::from(replicas));
    }
    let before = state.clone();
    let error_code =
        |replicas| before.clone().apply_change(ChangeMembers::SetReplication { replicas }).unwrap_err().code;
    assert_eq!((error_code(0), error_code(6)), (PlacementErrorCode::Malformed, PlacementErrorCode::NoRoom));
    state.apply_change(ChangeMembers::SetReplication { replicas: 6 }).unwrap_err();
    assert_eq!(state, before, "a refusal changes nothing");
}

#[test]
fn skip_only_advances_and_survives_snapshot() {
    use meridian_types::{Lane, Offset, Partition, ProducerId, Timestamp};

    let lane = Lane { origin: Origin::first(RegionId(2)), ..Lane::default() };
    let skip = Skip {
        lane,
        producer: ProducerId(7),
        first: Offset(3),
        next: Offset(9),
        skipped_at: Timestamp(1),
        committed_at: None,
    };
    let later = Skip { next: Offset(12), committed_at: Some(Timestamp(5)), ..skip };
    let mut state = placement_with_shard();
    let changes = [skip, later, skip].map(ChangeMembers::PutSkip).to_vec();
    StateMachine::apply(&mut state, &Command { changes }.to_bytes()).unwrap();
    let mut state = Placement::from_bytes(&state.to_bytes()).unwrap();
    assert_eq!(state.skips().collect::<Vec<_>>(), [&later]);
    assert_eq!(state.skipped_before(lane), Offset(12));
    assert_eq!(state.skipped_before(Lane { partition: Partition(1), ..lane }), Offset::ZERO);
    StateMachine::apply(&mut state, &Command { changes: vec![ChangeMembers::RemoveSkip(skip)] }.to_bytes())
        .unwrap();
    let state = Placement::from_bytes(&state.to_bytes()).unwrap();
    assert_eq!(state, Placement { has_skipped: true, ..placement_with_shard() });
}
