//! Tests of creating replica sets and of replacing and moving replicas without removing one too early.

use super::*;

const DEAD_MEMBER_GRACE_MS: u64 = 300_000;

impl Harness {
    /// Finishes an election of shard 0 by having every live replica report the same log.
    fn promise_on_live_voters(&mut self, live_nodes: &[u32]) {
        for node in live_nodes {
            if self.leader().is_none() && self.shard_row().is_voter(NodeId(*node)) {
                self.promise_with_intact_log(*node, log_end(1, 9));
            }
        }
    }

    /// Runs until the replica set is stable, with learners that catch up immediately.
    fn run_until_stable(&mut self, live_nodes: &[u32]) {
        for _ in 0..50 {
            self.caught_up_learner = self.shard_row().learner.map(|node| node.0);
            self.run_for_ms(100, live_nodes);
            self.promise_on_live_voters(live_nodes);
        }
    }
}

#[test]
fn creates_desired_shards_on_live_nodes() {
    let mut harness = Harness::new(4);
    harness.disk_full_nodes = vec![4];
    harness.hold_proposals = true;
    harness.step(DriverInput::DesiredShards((0..20).map(shard).collect()));
    harness.run_for_ms(400, &[1, 2, 4]);
    assert_eq!(harness.proposed_changes, [], "node 3 may still report");
    harness.run_for_ms(200, &[1, 2, 4]);
    assert_eq!(harness.proposed_changes.len(), 20);
    for change in &harness.proposed_changes {
        let PlacementChange::CreateShard { members, .. } = change else { panic!("{change:?}") };
        assert_eq!(*members, node_ids(&[1, 2]), "as many as there are; not the full one");
    }
}

#[test]
fn places_shards_even_if_all_nodes_are_draining() {
    let mut harness = Harness::new(2);
    harness.hold_proposals = true;
    harness.apply(PlacementChange::DrainNode { node: NodeId(1) });
    harness.step(DriverInput::DesiredShards(vec![shard(0)]));
    harness.run_for_ms(600, &[1, 2]);
    assert_eq!(
        harness.proposed_changes,
        [PlacementChange::CreateShard { shard: shard(0), members: node_ids(&[2]) }],
        "not at the drained one"
    );

    let mut harness = Harness::new(2);
    harness.apply(PlacementChange::DrainNode { node: NodeId(1) });
    harness.apply(PlacementChange::DrainNode { node: NodeId(2) });
    harness.step(DriverInput::DesiredShards(vec![shard(0)]));
    harness.run_for_ms(600, &[1, 2]);
    assert_eq!(harness.placement.shard(shard(0)).unwrap().members, node_ids(&[1, 2]));
}

/// Returns a restored region of six nodes with replication factor 3. `seqs_by_holder` lists the nodes that hold shard 0
/// of the past incarnation, as pairs of node ID and last seq.
fn restored_region(seqs_by_holder: &[(u32, u64)]) -> Harness {
    let mut harness = Harness::new(6);
    let seqs_by_holder = seqs_by_holder.iter().map(|(node, seq)| (NodeId(*node), Seq(*seq))).collect();
    let local_origin = Some(Origin { incarnation: meridian_types::Incarnation(2), ..shard(0).origin });
    let config = DriverConfig {
        local_origin,
        past_shard_seqs_by_node: [(shard(0), seqs_by_holder)].into(),
        ..DriverConfig::default()
    };
    harness.driver = PlacementDriver::new(config, Timestamp(0));
    harness.hold_proposals = true;
    harness.step(DriverInput::DesiredShards(vec![shard(0), shard(1)]));
    harness
}

/// Returns the last proposed initial replica sets of shards 0 and 1.
fn initial_replica_sets(harness: &Harness) -> [Option<Vec<NodeId>>; 2] {
    [0, 1].map(|no| {
        harness.proposed_changes.iter().rev().find_map(|change| match change {
            PlacementChange::CreateShard { shard: target, members } if *target == shard(no) => {
                Some(members.clone())
            }
            _ => None,
        })
    })
}

#[test]
fn past_shard_is_placed_on_nodes_that_store_it() {
    let mut nodes: Vec<u32> = (1..=6).collect();
    nodes.sort_by_key(|node| {
        std::cmp::Reverse(rank::node_rank_for_shard(
            rank::NodeRankingPurpose::Replica,
            shard(0),
            NodeId(*node),
        ))
    });
    let (top_ranked, low_ranked) = (nodes[0], &nodes[3..]);
    let sorted_node_ids = |holders: &[u32]| {
        let mut replica_set = node_ids(holders);
        replica_set.sort_unstable();
        Some(replica_set)
    };
    // A node that stores part of the previous incarnation's shard joins the new replica set even if the node's disk is
    // full.
    let mut harness = restored_region(&[(low_ranked[0], 9), (low_ranked[1], 7)]);
    harness.disk_full_nodes = vec![low_ranked[0]];
    harness.run_for_ms(1_000, &[1, 2, 3, 4, 5, 6]);
    assert_eq!(
        initial_replica_sets(&harness)[0],
        sorted_node_ids(&[low_ranked[0], low_ranked[1], top_ranked])
    );
    // Four nodes store part of a past incarnation's shard, which is more than its replica set can hold.
    let mut harness =
        restored_region(&[(low_ranked[0], 9), (low_ranked[1], 7), (top_ranked, 1), (low_ranked[2], 8)]);
    harness.run_for_ms(1_000, &[1, 2, 3, 4, 5, 6]);
    assert_eq!(initial_replica_sets(&harness)[0], sorted_node_ids(low_ranked));
}

#[test]
fn mirror_of_another_region_is_placed_on_the_survivor_that_stores_it() {
    let mirror = ShardId { origin: Origin::first(RegionId(2)), ..shard(0) };
    let members = |harness: &Harness| {
        harness.proposed_changes.iter().find_map(|change| match change {
            PlacementChange::CreateShard { shard, members } if *shard == mirror => Some(members.clone()),
            _ => None,
        })
    };
    for survivor in 1..=6 {
        let others: Vec<u32> = (1..=6).filter(|node| *node != survivor).collect();
        let waiting_region = || {
            let mut harness = restored_region(&[(survivor, 9)]);
            harness.step(DriverInput::DesiredShards(vec![mirror]));
            harness.run_for_ms(1_000, &others);
            assert_eq!(members(&harness), None);
            harness
        };
        let mut harness = waiting_region();
        harness.step(DriverInput::Heartbeat(Heartbeat {
            node: NodeId(survivor),
            boot_number: Boot(1),
            is_disk_full: false,
            is_stopping: false,
            led_shards: Vec::new(),
            unplaced_shard_end_seqs: [(mirror, Seq(5))].into(),
        }));
        harness.run_for_ms(200, &others);
        assert!(members(&harness).unwrap().contains(&NodeId(survivor)));

        let mut harness = waiting_region();
        harness.run_for_ms(10_000, &others);
        assert!(members(&harness).is_some(), "the origin has the frames, so the wait is limited");
    }
}

#[test]
fn colocates_new_shard_with_past_shard() {
    let home_origin = Origin { incarnation: meridian_types::Incarnation(2), ..shard(0).origin };
    for (no, holder) in (0..4).flat_map(|no| (1..=6).map(move |holder| (no, holder))) {
        let (past, current) = (shard(no), ShardId { origin: home_origin, ..shard(no) });
        let mut harness = Harness::new(6);
        let past_shard_seqs_by_node = [(past, [(NodeId(holder), Seq(9))].into())].into();
        let config = DriverConfig {
            local_origin: Some(home_origin),
            past_shard_seqs_by_node,
            ..DriverConfig::default()
        };
        harness.driver = PlacementDriver::new(config, Timestamp(0));
        harness.step(DriverInput::DesiredShards(vec![past, current]));
        let other_nodes: Vec<u32> = (1..=6).filter(|node| *node != holder).collect();
        harness.run_for_ms(1_000, &other_nodes);
        assert!(
            harness.placement.shard(past).is_none() && harness.placement.shard(current).is_none(),
            "the holder is waited for"
        );
        harness.run_for_ms(200, &[1, 2, 3, 4, 5, 6]);
        let [past, current] =
            [past, current].map(|shard| harness.placement.shard(shard).unwrap().members.clone());
        assert!(past.contains(&NodeId(holder)) && past == current, "{past:?} {current:?}");
    }
}

#[test]
fn waits_for_node_with_longest_log_until_removed() {
    let mut harness = restored_region(&[(5, 9), (6, 7)]);
    harness.run_for_ms(60_000, &[1, 2, 3, 4, 6]);
    assert!(
        initial_replica_sets(&harness)[0].is_none() && initial_replica_sets(&harness)[1].is_some(),
        "other shards wait for nobody"
    );
    harness.apply(PlacementChange::DrainNode { node: NodeId(5) });
    harness.run_for_ms(1_000, &[1, 2, 3, 4, 6]);
    assert_eq!(initial_replica_sets(&harness)[0], None, "it may yet come");
    harness.run_for_ms(200, &[1, 2, 3, 4, 5, 6]);
    assert!(
        initial_replica_sets(&harness)[0].as_ref().unwrap().contains(&NodeId(5)),
        "and is welcome as it goes"
    );

    let mut harness = restored_region(&[(5, 9), (6, 7)]);
    harness.apply(PlacementChange::DrainNode { node: NodeId(5) });
    harness.apply(PlacementChange::RemoveNode { node: NodeId(5) });
    harness.run_for_ms(1_000, &[1, 2, 3, 4, 6]);
    assert!(initial_replica_sets(&harness)[0].as_ref().unwrap().contains(&NodeId(6)));
}

#[test]
fn waits_for_node_with_equal_log_until_timeout() {
    let mut harness = restored_region(&[(5, 9), (6, 9)]);
    harness.run_for_ms(9_000, &[1, 2, 3, 4, 6]);
    assert_eq!(initial_replica_sets(&harness)[0], None, "the node may have more than it reported");
    harness.run_for_ms(2_000, &[1, 2, 3, 4, 6]);
    let replica_set = initial_replica_sets(&harness)[0].clone().unwrap();
    assert!(replica_set.contains(&NodeId(6)) && !replica_set.contains(&NodeId(5)), "{replica_set:?}");
}

#[test]
fn replaces_dead_member_after_grace() {
    let mut harness = Harness::with_leader(4, &[1, 2, 3], 1);
    harness.run_for_ms(DEAD_MEMBER_GRACE_MS - 1_000, &[1, 2, 4]);
    assert_eq!(harness.shard_row().learner, None);
    harness.run_for_ms(2_000, &[1, 2, 4]);
    assert_eq!(harness.shard_row().learner, Some(NodeId(4)));
    harness.run_for_ms(2_000, &[1, 2, 4]);
    assert_eq!(harness.shard_row().members, node_ids(&[1, 2, 3]), "not before it has caught up");
    harness.run_until_stable(&[1, 2, 4]);
    assert_eq!(
        (harness.shard_row().members.clone(), harness.shard_row().previous_members.clone()),
        (node_ids(&[1, 2, 4]), None)
    );
    assert_eq!(harness.epochs_begun(), 0, "each change has begun its own epoch");
}

/// A past incarnation's shard moves to the nodes of the current incarnation's shard, because the current shard's leader
/// reads the past shard locally to deduplicate retries. An unreachable member is kept, because it may have the only
/// copy.
#[test]
fn past_shard_follows_current_shard() {
    for unreachable in [None, Some(1)] {
        let mut harness = Harness::with_leader(5, &[1, 2, 3], 2);
        let home_origin = Origin { incarnation: meridian_types::Incarnation(2), ..shard(0).origin };
        harness.driver = PlacementDriver::new(
            DriverConfig { local_origin: Some(home_origin), ..DriverConfig::default() },
            Timestamp(0),
        );
        let current_shard = ShardId { origin: home_origin, ..shard(0) };
        harness.apply(PlacementChange::CreateShard { shard: current_shard, members: node_ids(&[3, 4, 5]) });
        harness.heartbeat_all();
        let live_nodes: Vec<u32> = (1..=5).filter(|node| Some(*node) != unreachable).collect();
        harness.run_until_stable(&live_nodes);
        let expected_members: &[u32] = if unreachable.is_some() { &[1, 3, 4, 5] } else { &[3, 4, 5] };
        assert_eq!(harness.shard_row().members, node_ids(expected_members), "{unreachable:?}");
        for change in &harness.proposed_changes {
            if let PlacementChange::ChangeReplicaSet { shard: target, members, .. } = change {
                assert!(*target == shard(0) && members.len() >= 3, "nobody goes before another has come");
            }
        }
        harness.run_for_ms(DEAD_MEMBER_GRACE_MS, &live_nodes);
        harness.run_until_stable(&live_nodes);
        assert_eq!(harness.shard_row().members, node_ids(&[3, 4, 5]), "dead for long");
    }
}

/// Returns a harness with two shards. A past incarnation's shard is on nodes 1 to 3 and is led by node 2; node 1 stored
/// ten of that shard's frames when the region was restored. The current incarnation's shard is on `current_members`.
fn past_shard_harness(nodes: u32, current_members: &[u32]) -> Harness {
    harness_with_full_disks(nodes, current_members, vec![])
}

fn harness_with_full_disks(nodes: u32, current_members: &[u32], disk_full_nodes: Vec<u32>) -> Harness {
    let mut harness = Harness::with_leader(nodes, &[1, 2, 3], 2);
    harness.disk_full_nodes = disk_full_nodes;
    let home_origin = Origin { incarnation: meridian_types::Incarnation(2), ..shard(0).origin };
    let past_shard_seqs_by_node = [(shard(0), [(NodeId(1), Seq(10))].into())].into();
    let config =
        DriverConfig { local_origin: Some(home_origin), past_shard_seqs_by_node, ..DriverConfig::default() };
    harness.driver = PlacementDriver::new(config, Timestamp(0));
    harness.apply(PlacementChange::CreateShard {
        shard: ShardId { origin: home_origin, ..shard(0) },
        members: node_ids(current_members),
    });
    harness.heartbeat_all();
    harness
}

#[test]
fn keeps_replica_with_longest_log_until_majority_catches_up() {
    for (settled, durable, keeps_holder) in [(true, 9, true), (false, 10, true), (true, 10, false)] {
        let mut harness = past_shard_harness(3, &[2, 3]);
        harness.apply(PlacementChange::SetReplicationFactor { replicas: 2 });
        (harness.reports_commit_in_epoch, harness.reported_durable_seq) = (settled, durable);
        harness.run_for_ms(3_000, &[1, 2, 3]);
        let removed_member = harness
            .proposed_changes
            .iter()
            .any(|change| matches!(change, PlacementChange::ChangeReplicaSet { .. }));
        assert_eq!(removed_member, !keeps_holder, "settled: {settled}, durable up to {durable}");
    }
}

#[test]
fn returning_survivor_is_a_replica_until_its_frames_are_replicated() {
    let mut harness = past_shard_harness(4, &[1, 2, 3]);
    for (stored, durable, members) in
        [(10, 10, [1, 2, 3].as_slice()), (12, 10, &[1, 2, 3, 4]), (12, 12, &[1, 2, 3])]
    {
        (harness.reported_log, harness.reported_durable_seq) = (Some((4, stored)), durable);
        harness.run_until_stable(&[1, 2, 3, 4]);
        assert_eq!(harness.shard_row().members, node_ids(members), "{durable} of {stored} frames");
    }
}

#[test]
fn keeps_only_holder_of_another_regions_ended_shard() {
    for (durable, members) in [(9, [1, 2, 3].as_slice()), (10, &[2, 3])] {
        let mut harness = Harness::with_leader(3, &[1, 2, 3], 2);
        let local_origin = Some(Origin::first(meridian_types::RegionId(9)));
        let past_shard_seqs_by_node = [(shard(0), [(NodeId(1), Seq(10))].into())].into();
        let config = DriverConfig { local_origin, past_shard_seqs_by_node, ..DriverConfig::default() };
        harness.driver = PlacementDriver::new(config, Timestamp(0));
        harness.reported_durable_seq = durable;
        harness.heartbeat_all();
        harness.run_until_stable(&[2, 3]);
        harness.apply(PlacementChange::SetReplicationFactor { replicas: 2 });
        harness.run_until_stable(&[2, 3]);
        assert_eq!(harness.shard_row().members, node_ids(members), "durable up to {durable}");
    }
}

#[test]
fn removes_dead_replica_with_longest_log_only_if_drained() {
    let mut harness = past_shard_harness(4, &[2, 3, 4]);
    harness.reported_durable_seq = 9;
    harness.run_until_stable(&[2, 3, 4]);
    harness.run_for_ms(DEAD_MEMBER_GRACE_MS, &[2, 3, 4]);
    harness.run_until_stable(&[2, 3, 4]);
    assert_eq!(harness.shard_row().members, node_ids(&[1, 2, 3, 4]), "dead for long");
    // Node 1 returns, is drained, and restarts during the drain.
    harness.run_for_ms(1_000, &[1, 2, 3, 4]);
    harness.apply(PlacementChange::DrainNode { node: NodeId(1) });
    harness.run_until_stable(&[2, 3, 4]);
    assert_eq!(harness.shard_row().members, node_ids(&[1, 2, 3, 4]), "it may come back with what it holds");
    harness.run_for_ms(DEAD_MEMBER_GRACE_MS, &[2, 3, 4]);
    harness.run_until_stable(&[2, 3, 4]);
    assert_eq!(harness.shard_row().members, node_ids(&[2, 3, 4]), "it is drained, and dead for long");
}

#[test]
fn shard_of_past_incarnation_removes_draining_member_first() {
    let mut harness = past_shard_harness(4, &[2, 3, 4]);
    harness.run_until_stable(&[1, 2, 3, 4]);
    assert_eq!(harness.shard_row().members, node_ids(&[1, 2, 3, 4]));
    // Remove node 4 from the replica set of the current incarnation's shard.
    let home_origin = Origin { incarnation: meridian_types::Incarnation(2), ..shard(0).origin };
    let current_incarnation_shard = ShardId { origin: home_origin, ..shard(0) };
    let (replica_set_version, members) =
        (harness.placement.shard(current_incarnation_shard).unwrap().replica_set_version, node_ids(&[2, 3]));
    harness.apply(PlacementChange::ChangeReplicaSet {
        shard: current_incarnation_shard,
        replica_set_version,
        members,
    });
    harness.reported_durable_seq = 10;
    harness.apply(PlacementChange::DrainNode { node: NodeId(4) });
    harness.run_until_stable(&[1, 2, 3, 4]);
    assert_eq!(harness.shard_row().members, node_ids(&[1, 2, 3]));
}

#[test]
fn places_past_incarnation_shard_elsewhere_while_nodes_are_full() {
    let mut harness = harness_with_full_disks(5, &[2, 3, 4], vec![4]);
    harness.reported_durable_seq = 10;
    let all_nodes = [1, 2, 3, 4, 5];
    harness.run_until_stable(&all_nodes);
    assert_eq!(harness.shard_row().members, node_ids(&[1, 2, 3]), "it lacks nobody");
    harness.apply(PlacementChange::DrainNode { node: NodeId(1) });
    harness.run_until_stable(&all_nodes);
    assert_eq!(harness.shard_row().members, node_ids(&[2, 3, 5]));
    harness.disk_full_nodes = vec![];
    harness.run_until_stable(&all_nodes);
    assert_eq!(harness.shard_row().members, node_ids(&[2, 3, 4]));
}

/// The driver must not keep changing a replica set whose member cannot be removed. Node 1 is long dead but must stay,
/// because it has frames that a majority lacks. Node 4, which should get a replica, has a full disk.
#[test]
fn unremovable_member_causes_no_repeated_set_changes() {
    for is_drained in [false, true] {
        let mut harness = harness_with_full_disks(5, &[2, 3, 4], vec![4]);
        harness.reported_durable_seq = 9;
        if is_drained {
            harness.apply(PlacementChange::DrainNode { node: NodeId(1) });
            harness.run_for_ms(10_000, &[2, 3, 4, 5]);
        } else {
            harness.run_for_ms(DEAD_MEMBER_GRACE_MS, &[2, 3, 4, 5]);
        }
        harness.run_until_stable(&[2, 3, 4, 5]);
        assert_eq!(harness.shard_row().members, node_ids(&[1, 2, 3, 5]), "drained: {is_drained}");
        let proposal_count = harness.proposed_changes.len();
        harness.run_until_stable(&[2, 3, 4, 5]);
        assert_eq!(harness.proposed_changes.len(), proposal_count, "drained: {is_drained}");
    }
}

#[test]
fn cancels_move_of_past_shard() {
    let mut harness = past_shard_harness(4, &[1, 2, 3]);
    harness.apply(PlacementChange::MoveReplica { shard: shard(0), from_node: NodeId(1), to_node: NodeId(4) });
    harness.run_until_stable(&[1, 2, 3, 4]);
    assert_eq!(
        (harness.shard_row().members.clone(), harness.shard_row().pending_move),
        (node_ids(&[1, 2, 3]), None)
    );
}

#[test]
fn drain_moves_current_shard_before_past_incarnation_shard() {
    let mut harness = past_shard_harness(4, &[1, 2, 3]);
    harness.reported_durable_seq = 10;
    harness.apply(PlacementChange::DrainNode { node: NodeId(1) });
    harness.run_for_ms(5_000, &[1, 2, 3, 4]);
    let is_past_shard_change = |change: &&PlacementChange| matches!(change, PlacementChange::SetLearner { shard: target, .. } | PlacementChange::ChangeReplicaSet { shard: target, .. } if *target == shard(0));
    assert_eq!(
        harness.proposed_changes.iter().find(is_past_shard_change),
        None,
        "it would have to come back"
    );
}

#[test]
fn keeps_member_that_returns_in_time() {
    let mut harness = Harness::with_leader(4, &[1, 2, 3], 1);
    harness.run_for_ms(DEAD_MEMBER_GRACE_MS + 1_000, &[1, 2, 4]);
    assert_eq!(harness.shard_row().learner, Some(NodeId(4)));
    harness.run_for_ms(500, &[1, 2, 3, 4]);
    assert_eq!(
        (harness.shard_row().learner, harness.shard_row().members.clone()),
        (None, node_ids(&[1, 2, 3]))
    );
}

#[test]
fn no_learner_on_a_full_or_draining_node() {
    let mut harness = Harness::with_leader(5, &[1, 2, 3], 1);
    harness.disk_full_nodes = vec![4];
    harness.apply(PlacementChange::DrainNode { node: NodeId(5) });
    harness.run_for_ms(DEAD_MEMBER_GRACE_MS + 1_000, &[1, 2, 4, 5]);
    assert_eq!(harness.shard_row().learner, None);
}

#[test]
fn replaces_draining_member_immediately() {
    let mut harness = Harness::with_leader(4, &[1, 2, 3], 1);
    harness.apply(PlacementChange::DrainNode { node: NodeId(1) });
    harness.run_until_stable(&[1, 2, 3, 4]);
    assert_eq!(harness.shard_row().members, node_ids(&[2, 3, 4]));
    harness.apply(PlacementChange::RemoveNode { node: NodeId(1) });
}

#[test]
fn adds_replicas_to_undersized_replica_set() {
    let mut harness = Harness::with_leader(3, &[1], 1);
    harness.run_until_stable(&[1, 2, 3]);
    assert_eq!(harness.shard_row().members, node_ids(&[1, 2, 3]));
}

#[test]
fn executes_operator_move() {
    let mut harness = Harness::with_leader(5, &[1, 2, 3], 1);
    harness.apply(PlacementChange::MoveReplica { shard: shard(0), from_node: NodeId(1), to_node: NodeId(5) });
    harness.run_until_stable(&[1, 2, 3, 4, 5]);
    assert_eq!(
        (harness.shard_row().members.clone(), harness.shard_row().pending_move),
        (node_ids(&[2, 3, 5]), None)
    );
}

#[test]
fn cancels_move_to_draining_node() {
    let mut harness = Harness::with_leader(5, &[1, 2, 3], 1);
    harness.apply(PlacementChange::MoveReplica { shard: shard(0), from_node: NodeId(1), to_node: NodeId(5) });
    harness.apply(PlacementChange::DrainNode { node: NodeId(5) });
    harness.run_until_stable(&[1, 2, 3, 4, 5]);
    assert_eq!(
        (harness.shard_row().members.clone(), harness.shard_row().pending_move),
        (node_ids(&[1, 2, 3]), None)
    );
}

#[test]
fn new_set_needs_live_majority() {
    let mut harness = Harness::with_leader(4, &[1, 2, 3], 1);
    harness.apply(PlacementChange::DrainNode { node: NodeId(2) });
    harness.run_for_ms(3_000, &[1, 2, 4]);
    assert_eq!(harness.shard_row().learner, Some(NodeId(4)));
    // Node 4 joins and then dies. Without node 2, only node 1 of {1, 3, 4} would be live.
    (harness.caught_up_learner, harness.reports_commit_in_epoch) = (Some(4), false);
    harness.run_for_ms(100, &[1, 2, 4]);
    harness.promise_on_live_voters(&[1, 2, 4]);
    harness.run_for_ms(2_000, &[1, 2]);
    harness.reports_commit_in_epoch = true;
    harness.run_until_stable(&[1, 2]);
    assert_eq!(harness.shard_row().members, node_ids(&[1, 2, 3, 4]));
}

#[test]
fn limits_concurrent_replica_set_changes() {
    let mut harness = Harness::new(4);
    for no in 0..20 {
        harness.apply(PlacementChange::CreateShard { shard: shard(no), members: node_ids(&[1, 2, 3]) });
        harness.apply(PlacementChange::BeginEpoch { shard: shard(no), epoch: LeaderEpoch(1) });
        let (node, boot_number) = (NodeId(1), Boot(1));
        harness.apply(PlacementChange::Elect { shard: shard(no), epoch: LeaderEpoch(1), node, boot_number });
    }
    harness.apply(PlacementChange::DrainNode { node: NodeId(3) });
    harness.run_for_ms(3_000, &[1, 2, 3, 4]);
    let changing_shards =
        harness.placement.shards().filter(|(_, shard_row)| shard_row.learner.is_some()).count();
    assert_eq!(changing_shards, 8);
}

#[test]
fn replica_sets_follow_replication_factor() {
    let mut harness = Harness::with_leader(5, &[1, 2, 3], 1);
    let all_nodes = [1, 2, 3, 4, 5];
    for replicas in [5, 3, 1, 3] {
        harness.apply(PlacementChange::SetReplicationFactor { replicas });
        harness.run_until_stable(&all_nodes);
        let shard_row = harness.shard_row();
        assert_eq!(
            (shard_row.members.len(), shard_row.previous_members.clone(), shard_row.learner),
            (usize::from(replicas), None, None)
        );
    }
}
