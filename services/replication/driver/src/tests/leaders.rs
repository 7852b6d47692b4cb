//! Tests of leaders that die, restart, become unreachable or are drained.

use super::*;

#[test]
fn replaces_dead_leader_once() {
    let mut harness = Harness::with_leader(3, &[1, 2, 3], 1);
    harness.run_for_ms(900, &[2, 3]);
    assert_eq!(harness.epochs_begun(), 0);
    harness.run_for_ms(10_000, &[2, 3]);
    assert_eq!(harness.epochs_begun(), 1, "an election that cannot end begins no other");
    harness.promise_with_intact_log(2, log_end(1, 4));
    harness.promise_with_intact_log(3, log_end(1, 4));
    harness.run_for_ms(100, &[2, 3]);
    assert!(harness.leader().is_some_and(|leader| leader.node != NodeId(1)));
    assert_eq!(harness.epochs_begun(), 1);
}

#[test]
fn new_driver_waits_for_startup_grace() {
    let mut harness = Harness::with_leader(3, &[1, 2, 3], 1);
    harness.now_ms += 10_000;
    harness.driver = PlacementDriver::new(DriverConfig::default(), Timestamp(harness.now_ms));
    harness.run_for_ms(400, &[2, 3]);
    assert_eq!(harness.epochs_begun(), 0);
    harness.run_for_ms(200, &[2, 3]);
    assert_eq!(harness.epochs_begun(), 1);
}

#[test]
fn new_driver_uses_seeded_heartbeats() {
    let mut harness = Harness::with_leader(3, &[1, 2, 3], 1);
    harness.now_ms += 10_000;
    harness.driver = PlacementDriver::new(DriverConfig::default(), Timestamp(harness.now_ms));
    for (node, heartbeat_age_ms) in [(1, 1200), (2, 90), (3, 10)] {
        let heartbeat = Heartbeat {
            node: NodeId(node),
            boot_number: Boot(1),
            is_disk_full: false,
            is_stopping: false,
            led_shards: Vec::new(),
            unplaced_shard_end_seqs: Default::default(),
        };
        harness.driver.record_heartbeat_before_start(heartbeat, Timestamp(harness.now_ms - heartbeat_age_ms));
    }
    harness.step(DriverInput::Tick);
    assert_eq!(harness.epochs_begun(), 1, "it has been silent for long enough");

    // A new driver measures a node's timeout from the heartbeat that the driver was seeded with.
    let mut harness = Harness::with_leader(3, &[1, 2, 3], 1);
    harness.now_ms += 10_000;
    harness.driver = PlacementDriver::new(DriverConfig::default(), Timestamp(harness.now_ms));
    let heartbeat = Heartbeat {
        node: NodeId(1),
        boot_number: Boot(1),
        is_disk_full: false,
        is_stopping: false,
        led_shards: Vec::new(),
        unplaced_shard_end_seqs: Default::default(),
    };
    harness.driver.record_heartbeat_before_start(heartbeat, Timestamp(harness.now_ms - 300));
    harness.run_for_ms(600, &[2, 3]);
    assert_eq!(harness.epochs_begun(), 0);
    harness.run_for_ms(200, &[2, 3]);
    assert_eq!(harness.epochs_begun(), 1);
}

#[test]
fn heartbeat_clears_suspicion_after_broken_connection() {
    let mut harness = Harness::with_leader(3, &[1, 2, 3], 1);
    harness.now_ms = 50;
    harness.step(DriverInput::ConnectionBroken { node: NodeId(1) });
    harness.run_for_ms(50, &[1, 2, 3]);
    harness.run_for_ms(300, &[1, 2, 3]);
    assert_eq!(harness.epochs_begun(), 0);
    harness.step(DriverInput::ConnectionBroken { node: NodeId(1) });
    harness.run_for_ms(150, &[2, 3]);
    assert_eq!(harness.epochs_begun(), 0);
    harness.run_for_ms(60, &[2, 3]);
    assert_eq!(harness.epochs_begun(), 1, "well before dead_after");
}

#[test]
fn restarted_leader_needs_new_election() {
    let mut harness = Harness::with_leader(1, &[1], 1);
    harness.boot_numbers.insert(1, 2);
    harness.send_heartbeat(1);
    assert_eq!((harness.epochs_begun(), harness.shard_row().latest_epoch), (1, LeaderEpoch(2)));
    harness.promise_with_intact_log(1, log_end(1, 4));
    assert_eq!(harness.leader().unwrap().boot_number, Boot(2), "in a region of one node too");
}

#[test]
fn ignores_heartbeat_of_older_boot() {
    let mut harness = Harness::with_leader(3, &[1, 2, 3], 1);
    harness.boot_numbers.insert(2, 5);
    harness.send_heartbeat(2);
    harness.boot_numbers.insert(2, 4);
    harness.now_ms = 950;
    harness.send_heartbeat(2);
    harness.now_ms = 1_100;
    assert!(!harness.driver.liveness().is_live(NodeId(2), Timestamp(1_100)));
}

#[test]
fn resends_announcement_until_elected_node_leads() {
    let mut harness = Harness::with_leader(3, &[1, 2, 3], 1);
    harness.announcements.clear();
    harness.non_leading_nodes = vec![1];
    harness.run_for_ms(900, &[1, 2, 3]);
    assert!((3..=5).contains(&harness.announcements.len()), "{}", harness.announcements.len());
    assert!(
        harness
            .announcements
            .iter()
            .all(|(node, election)| *node == NodeId(1) && election.elected_leader.node == NodeId(1))
    );
    harness.non_leading_nodes.clear();
    harness.run_for_ms(200, &[1, 2, 3]);
    harness.announcements.clear();
    harness.run_for_ms(1_000, &[1, 2, 3]);
    assert_eq!(harness.announcements.len(), 0);
}

#[test]
fn announces_election_to_node_that_is_reachable_again() {
    let mut harness = Harness::with_leader(3, &[1, 2, 3], 1);
    harness.run_for_ms(2_000, &[1, 2]);
    harness.announcements.clear();
    harness.send_heartbeat(3);
    assert_eq!(harness.announcements.len(), 1);
    assert_eq!(harness.announcements[0].0, NodeId(3));
}

#[test]
fn skips_elected_node_that_fails_to_lead() {
    let mut harness = Harness::with_leader(3, &[1, 2, 3], 1);
    harness.non_leading_nodes = vec![1];
    harness.run_for_ms(1_300, &[1, 2, 3]);
    assert_eq!(harness.epochs_begun(), 1);
    harness.promise_with_intact_log(1, log_end(1, 9));
    harness.promise_with_intact_log(2, log_end(1, 9));
    harness.promise_with_intact_log(3, log_end(1, 9));
    assert_ne!(harness.leader().unwrap().node, NodeId(1));
}

#[test]
fn backs_off_elections_if_no_node_can_lead() {
    let mut harness = Harness::with_leader(3, &[1, 2, 3], 1);
    harness.non_leading_nodes = vec![1, 2, 3];
    for _ in 0..600 {
        harness.run_for_ms(100, &[1, 2, 3]);
        if harness.leader().is_none() {
            for node in [1, 2, 3] {
                harness.promise_with_intact_log(node, log_end(1, 9));
            }
        }
    }
    assert!((4..9).contains(&harness.epochs_begun()), "{} in a minute", harness.epochs_begun());
}

#[test]
fn never_replaces_leader_that_is_the_only_replica() {
    let mut harness = Harness::with_leader(3, &[1, 2, 3], 1);
    harness.non_leading_nodes = vec![1];
    harness.run_for_ms(1_000, &[1, 2, 3]);
    let epochs_begun = harness.epochs_begun();
    harness.run_for_ms(300, &[1]);
    let mut single_node = Harness::with_leader(1, &[1], 1);
    single_node.non_leading_nodes = vec![1];
    single_node.run_for_ms(10_000, &[1]);
    assert_eq!((epochs_begun, single_node.epochs_begun()), (0, 0));
}

#[test]
fn draining_leader_steps_down() {
    let mut harness = Harness::with_leader(4, &[1, 2, 3], 1);
    harness.apply(PlacementChange::DrainNode { node: NodeId(1) });
    harness.step(DriverInput::PlacementChanged);
    assert_eq!(harness.epochs_begun(), 1);
    harness.promise_with_intact_log(1, log_end(1, 12));
    harness.promise_with_intact_log(2, log_end(1, 9));
    harness.promise_with_intact_log(3, log_end(1, 9));
    assert_ne!(harness.leader().unwrap().node, NodeId(1), "what only node 1 has was not committed");
}

#[test]
fn draining_leader_stays_without_live_successor() {
    let mut harness = Harness::with_leader(4, &[1, 2, 3], 1);
    harness.run_for_ms(2_000, &[1, 4]);
    harness.apply(PlacementChange::DrainNode { node: NodeId(1) });
    harness.run_for_ms(2_000, &[1, 4]);
    assert_eq!(harness.epochs_begun(), 0);
}

/// A full disk accepts no writes, so the shard continues on the nodes that have space.
#[test]
fn leader_with_full_disk_steps_down() {
    let all_nodes = [1, 2, 3, 4];
    let mut harness = Harness::with_leader(4, &[1, 2, 3], 1);
    harness.disk_full_nodes = vec![1];
    harness.run_for_ms(100, &all_nodes);
    assert_eq!(harness.epochs_begun(), 1);
    harness.promise_with_intact_log(1, log_end(1, 12));
    harness.promise_with_intact_log(2, log_end(1, 9));
    harness.promise_with_intact_log(3, log_end(1, 9));
    assert_ne!(harness.leader().unwrap().node, NodeId(1), "what only node 1 has was not committed");
    // With all disks full, no node is a better leader.
    harness.disk_full_nodes = vec![1, 2, 3, 4];
    harness.run_for_ms(20_000, &all_nodes);
    assert_eq!(harness.epochs_begun(), 1);
}

/// The leader must not step down, because a completely full disk cannot record an election promise and the shard would
/// stay leaderless.
#[test]
fn leader_with_full_disk_stays_unless_majority_has_space() {
    for (disk_full_nodes, live_nodes) in [(vec![2], vec![1, 2, 3, 4]), (vec![], vec![1, 2, 4])] {
        let mut harness = Harness::with_leader(4, &[1, 2, 3], 1);
        harness.disk_full_nodes = disk_full_nodes;
        harness.run_for_ms(2_000, &live_nodes);
        harness.disk_full_nodes.push(1);
        harness.run_for_ms(20_000, &live_nodes);
        assert_eq!(harness.epochs_begun(), 0, "{live_nodes:?}");
    }
}

#[test]
fn replica_set_change_completes_after_leader_commits() {
    let mut harness = Harness::with_leader(4, &[1, 2, 3], 1);
    harness.apply(PlacementChange::SetLearner {
        shard: shard(0),
        replica_set_version: harness.shard_row().replica_set_version,
        node: Some(NodeId(4)),
    });
    let replica_set_version = harness.shard_row().replica_set_version;
    harness.apply(PlacementChange::ChangeReplicaSet {
        shard: shard(0),
        replica_set_version,
        members: node_ids(&[1, 2, 3, 4]),
    });
    harness.reports_commit_in_epoch = false;
    harness.step(DriverInput::PlacementChanged);
    for node in 1..=4 {
        harness.promise_with_intact_log(node, log_end(1, 9));
    }
    assert!(harness.leader().is_some());
    harness.hold_proposals = true;
    harness.run_for_ms(500, &[1, 2, 3, 4]);
    assert!(harness.shard_row().previous_members.is_some());
    harness.reports_commit_in_epoch = true;
    harness.run_for_ms(100, &[1, 2, 3, 4]);
    assert_eq!(
        harness.proposed_changes,
        [
            PlacementChange::Elect {
                shard: shard(0),
                epoch: LeaderEpoch(2),
                node: harness.leader().unwrap().node,
                boot_number: Boot(1)
            },
            PlacementChange::FinishReplicaSetChange { shard: shard(0), epoch: LeaderEpoch(2) }
        ]
    );
}

#[test]
fn local_node_is_always_live() {
    let mut harness = Harness::with_leader(1, &[1], 1);
    let config = DriverConfig { local_node: Some(NodeId(1)), ..DriverConfig::default() };
    harness.driver = PlacementDriver::new(config, Timestamp(harness.now_ms));
    harness.run_for_ms(5_000, &[]);
    harness.send_heartbeat(1);
    harness.run_for_ms(5_000, &[]);
    assert_eq!(harness.epochs_begun(), 0, "its heartbeats are late, but it runs the driver");

    harness.hold_proposals = true;
    harness.boot_numbers.insert(1, 2);
    harness.send_heartbeat(1);
    assert_eq!(harness.epochs_begun(), 1);
    let reason = harness.driver.election_reason(
        &harness.placement,
        harness.leader().unwrap(),
        Timestamp(harness.now_ms),
    );
    assert_eq!(reason, "the leader restarted");
}
