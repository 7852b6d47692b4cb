//! Tests of elections: fencing, which promises count, and the choice of a winner.

use super::*;

/// Returns a harness with nodes 1 to 3, in which an election for shard 0 has just started.
fn harness_in_election() -> Harness {
    let mut harness = Harness::with_shard(3, &[1, 2, 3]);
    harness.heartbeat_all();
    assert_eq!((harness.epochs_begun(), harness.shard_row().latest_epoch), (1, LeaderEpoch(1)));
    harness
}

/// Sorts `nodes` by shard 0's leader ranking, best first.
fn sort_by_leader_rank(nodes: &[u32]) -> Vec<u32> {
    let mut nodes = nodes.to_vec();
    nodes.sort_by_key(|node| {
        std::cmp::Reverse(rank::node_rank_for_shard(
            rank::NodeRankingPurpose::Leader,
            shard(0),
            NodeId(*node),
        ))
    });
    nodes
}

#[test]
fn elects_first_leader() {
    let mut harness = harness_in_election();
    assert_eq!((1..=3).map(|node| harness.fence_request_count(node)).collect::<Vec<_>>(), [1, 1, 1]);
    for node in 1..=3 {
        harness.promise_with_intact_log(node, log_end(0, 0));
    }
    assert_eq!(harness.leader().unwrap().node, NodeId(sort_by_leader_rank(&[1, 2, 3])[0]));
    let notified_nodes: Vec<NodeId> = harness.announcements.iter().map(|(node, _)| *node).collect();
    assert_eq!(notified_nodes, node_ids(&[1, 2, 3]), "every member is notified immediately");
}

#[test]
fn unsure_replicas_count_only_if_corruption_of_a_minority_loses_nothing() {
    use crate::election::{ElectionRound, EpochPromise, LeaderEligibility, LeaderPreference};

    let mut harness = harness_in_election();
    for node in 1..=3 {
        harness.promise_with_intact_log(node, log_end(0, 0));
    }
    // Each response has a replica's last seq, and whether the replica is unsure.
    let winner = |replica_count: u32, responses: &[(u64, bool)]| {
        let mut row = harness.shard_row().clone();
        row.members = (1..=replica_count).map(NodeId).collect();
        let mut election = ElectionRound::new(LeaderEpoch(2));
        for (&(seq, is_unsure), node) in responses.iter().zip(1..) {
            let promise = EpochPromise {
                boot_number: Boot(1),
                log_end: log_end(1, seq),
                damaged_from_seq: None,
                is_unsure,
                has_just_restarted: false,
            };
            election.record_promise(NodeId(node), promise);
        }
        let eligibility = |node: NodeId| LeaderEligibility {
            preference: LeaderPreference::Neutral,
            is_live: node.0 as usize <= responses.len(),
            is_preferred: true,
            is_last_resort: false,
        };
        let winner =
            election.choose_winner(shard(0), &row, eligibility, &DriverConfig::default(), Timestamp(0));
        winner.map(|(node, _)| node.0).ok_or_else(|| election.awaited_nodes(&row))
    };
    assert_eq!(winner(3, &[(5, false), (4, false)]), Ok(1));
    assert_eq!(winner(3, &[(5, true), (4, false)]), Err(vec![NodeId(3)]));
    assert_eq!(winner(3, &[(5, true), (4, false), (6, false)]), Ok(3));
    assert_eq!(winner(3, &[(5, true), (7, true), (6, true)]), Ok(2));
    assert_eq!(winner(1, &[(5, true)]), Ok(1));
    assert_eq!(winner(2, &[(5, true)]), Err(vec![NodeId(2)]));
    assert_eq!(winner(5, &[(5, true), (4, false), (4, false), (4, false)]), Ok(1));
    assert_eq!(winner(5, &[(5, true), (4, true), (4, false), (4, false)]), Err(vec![NodeId(5)]));
}

#[test]
fn restarted_replica_does_not_outvote_a_live_one() {
    use crate::election::{ElectionRound, EpochPromise, LeaderEligibility, LeaderPreference};

    let mut harness = harness_in_election();
    for node in 1..=3 {
        harness.promise_with_intact_log(node, log_end(0, 0));
    }
    let row = harness.shard_row().clone();
    // Node 1 has lost its last frame without a trace, node 2 lags, and node 3 is draining.
    let winner = |last_seqs: &[u64], live_count: u32, waited_ms: u64| {
        let mut election = ElectionRound::new(LeaderEpoch(2));
        for (&seq, node) in last_seqs.iter().zip(1..) {
            let promise = EpochPromise {
                boot_number: Boot(1),
                log_end: log_end(1, seq),
                damaged_from_seq: None,
                is_unsure: false,
                has_just_restarted: node == 1,
            };
            election.record_promise(NodeId(node), promise);
        }
        let eligibility = |node: NodeId| LeaderEligibility {
            preference: LeaderPreference::Neutral,
            is_live: node.0 <= live_count,
            is_preferred: node.0 != 3,
            is_last_resort: false,
        };
        let mut choose_at =
            |ms| election.choose_winner(shard(0), &row, eligibility, &DriverConfig::default(), Timestamp(ms));
        choose_at(0).or_else(|| choose_at(waited_ms)).map(|(node, _)| node.0)
    };
    assert_eq!(winner(&[5, 4], 3, 9_000), None);
    assert_eq!(winner(&[5, 4, 6], 3, 0), Some(3));
    assert_eq!(winner(&[5, 4], 2, 0), Some(1), "a dead node is not awaited");
    assert_eq!(winner(&[5, 4], 3, 10_000), Some(1), "a hung disk does not block the shard");
}

#[test]
fn compares_logs_by_epoch_then_length() {
    let mut harness = harness_in_election();
    harness.promise_with_intact_log(1, log_end(1, 90));
    assert_eq!(harness.leader(), None, "one of three is no majority");
    harness.promise_with_intact_log(2, log_end(2, 5));
    harness.promise_with_intact_log(3, log_end(1, 99));
    assert_eq!(harness.leader().unwrap().node, NodeId(2));
}

#[test]
fn waits_briefly_for_preferred_node() {
    let mut harness = harness_in_election();
    let ranked_nodes = sort_by_leader_rank(&[1, 2, 3]);
    harness.promise_with_intact_log(ranked_nodes[1], log_end(1, 5));
    harness.promise_with_intact_log(ranked_nodes[2], log_end(1, 5));
    assert_eq!(harness.leader(), None);
    harness.run_for_ms(20, &[]);
    assert_eq!(harness.leader(), None);
    harness.promise_with_intact_log(ranked_nodes[0], log_end(1, 5));
    assert_eq!(harness.leader().unwrap().node, NodeId(ranked_nodes[0]));

    let mut harness = harness_in_election();
    harness.promise_with_intact_log(ranked_nodes[1], log_end(1, 5));
    harness.promise_with_intact_log(ranked_nodes[2], log_end(1, 5));
    harness.run_for_ms(60, &[]);
    assert_eq!(harness.leader().unwrap().node, NodeId(ranked_nodes[1]), "but no more than a moment");
}

#[test]
fn damaged_replica_supports_no_candidate() {
    let mut harness = harness_in_election();
    harness.promise(1, log_end(1, 9), Some(4));
    harness.promise_with_intact_log(2, log_end(1, 9));
    harness.run_for_ms(5_000, &[1, 2]);
    assert_eq!(harness.leader(), None);
    harness.promise_with_intact_log(3, log_end(1, 8));
    harness.run_for_ms(100, &[1, 2]);
    assert_eq!(harness.leader().unwrap().node, NodeId(2));
    assert_eq!(harness.epochs_begun(), 1);
}

#[test]
fn mirror_elects_longest_damaged_log_after_all_respond() {
    for (home, expects_leader) in [(RegionId(1), false), (RegionId(2), true)] {
        let mut harness = harness_in_election();
        let config = DriverConfig { local_origin: Some(Origin::first(home)), ..DriverConfig::default() };
        harness.driver = PlacementDriver::new(config, Timestamp(harness.now_ms));
        harness.heartbeat_all();
        harness.run_for_ms(1_000, &[1, 2, 3]);
        harness.promise(1, log_end(1, 9), Some(4));
        harness.promise(2, log_end(1, 7), Some(8));
        harness.run_for_ms(5_000, &[1, 2, 3]);
        assert_eq!(harness.leader(), None, "the third may have more");
        harness.promise_with_intact_log(3, log_end(1, 8));
        harness.run_for_ms(100, &[1, 2, 3]);
        assert_eq!(harness.leader().map(|leader| leader.node), expects_leader.then_some(NodeId(1)));
    }
}

/// Returns a harness in the first election of a mirrored shard, with heartbeats received from all nodes.
fn harness_in_mirror_election() -> Harness {
    let mut harness = harness_in_election();
    let config = DriverConfig { local_origin: Some(Origin::first(RegionId(2))), ..DriverConfig::default() };
    harness.driver = PlacementDriver::new(config, Timestamp(harness.now_ms));
    harness.heartbeat_all();
    harness.run_for_ms(1_000, &[1, 2, 3]);
    harness
}

#[test]
fn first_past_shard_election_waits_for_live_replicas() {
    for slow_node in 1..=3 {
        let mut harness = harness_in_mirror_election();
        for node in (1..=3).filter(|node| *node != slow_node) {
            harness.promise_with_intact_log(node, log_end(0, 0));
        }
        harness.run_for_ms(5_000, &[1, 2, 3]);
        assert_eq!(harness.leader(), None, "two that hold nothing, and one that lives");
        harness.promise_with_intact_log(slow_node, log_end(1, 9));
        assert_eq!(harness.leader().map(|leader| leader.node), Some(NodeId(slow_node)), "at once");

        let mut harness = harness_in_mirror_election();
        for node in (1..=3).filter(|node| *node != slow_node) {
            harness.promise_with_intact_log(node, log_end(0, 0));
        }
        let live_nodes: Vec<u32> = (1..=3).filter(|node| *node != slow_node).collect();
        harness.run_for_ms(1_500, &live_nodes);
        assert!(harness.leader().is_some(), "the election does not wait for an unreachable node");

        let mut harness = harness_in_mirror_election();
        for node in &live_nodes {
            harness.promise_with_intact_log(*node, log_end(0, 0));
        }
        harness.run_for_ms(12_000, &[1, 2, 3]);
        assert!(harness.leader().is_some(), "nor one that cannot open the shard, for ever");
    }
}

#[test]
fn draining_node_leads_past_shard_until_others_catch_up() {
    let mut harness = harness_in_mirror_election();
    harness.apply(PlacementChange::JoinNode(join_request(4)));
    harness.apply(PlacementChange::DrainNode { node: NodeId(3) });
    for epoch in 1..=2 {
        harness.promise_with_intact_log(1, log_end(0, 0));
        harness.promise_with_intact_log(2, log_end(0, 0));
        harness.promise_with_intact_log(3, log_end(1, 9));
        let elected_leader =
            ElectedLeader { epoch: LeaderEpoch(epoch), node: NodeId(3), boot_number: Boot(1) };
        assert_eq!(
            harness.shard_row().last_elected_leader,
            Some(elected_leader),
            "even when it is to give way"
        );
    }
    harness.run_for_ms(6_000, &[1, 2, 3]);
    assert_eq!(harness.epochs_begun(), 3, "the leadership transfer is retried");
    for node in 1..=3 {
        harness.promise_with_intact_log(node, log_end(1, 9));
    }
    assert!(harness.leader().is_some_and(|leader| leader.node != NodeId(3)), "others have as much by now");
}

/// If the winner of a mirror's election fails to start leading, the next election chooses another node, even if the
/// first winner has the longest log.
#[test]
fn mirror_skips_longest_log_that_failed_to_lead() {
    let mut harness = harness_in_mirror_election();
    harness.non_leading_nodes = vec![3];
    for node in 1..=2 {
        harness.promise_with_intact_log(node, log_end(1, 4));
    }
    harness.promise_with_intact_log(3, log_end(1, 9));
    assert_eq!(harness.leader().map(|leader| leader.node), Some(NodeId(3)));
    harness.run_for_ms(2_000, &[1, 2, 3]);
    for node in 1..=3 {
        harness.promise_with_intact_log(node, log_end(1, if node == 3 { 9 } else { 4 }));
    }
    harness.run_for_ms(2_000, &[1, 2, 3]);
    assert!(harness.leader().is_some_and(|leader| leader.node != NodeId(3)), "{:?}", harness.shard_row());
}

#[test]
fn longer_damaged_log_does_not_block_election() {
    let mut harness = Harness::with_shard(5, &[1, 2, 3]);
    harness.heartbeat_all();
    harness.promise(1, log_end(1, 12), Some(4));
    harness.promise_with_intact_log(2, log_end(1, 9));
    harness.promise_with_intact_log(3, log_end(1, 8));
    assert_eq!(harness.leader().map(|leader| leader.node), Some(NodeId(2)), "all have answered");
}

#[test]
fn discards_promise_after_restart() {
    let mut harness = harness_in_election();
    harness.promise_with_intact_log(1, log_end(1, 9));
    harness.boot_numbers.insert(1, 2);
    harness.send_heartbeat(1);
    assert_eq!(harness.fence_request_count(1), 2, "the fence is resent immediately");
    harness.promise_with_intact_log(2, log_end(1, 5));
    harness.run_for_ms(100, &[1, 2, 3]);
    assert_eq!(harness.leader(), None);
    harness.promise_with_intact_log(1, log_end(1, 9));
    harness.run_for_ms(100, &[1, 2, 3]);
    assert_eq!(
        harness.leader(),
        Some(ElectedLeader { epoch: LeaderEpoch(1), node: NodeId(1), boot_number: Boot(2) })
    );
}

#[test]
fn does_not_elect_dead_candidate() {
    let mut harness = harness_in_election();
    harness.promise_with_intact_log(1, log_end(1, 9));
    harness.run_for_ms(1_500, &[2, 3]);
    harness.promise_with_intact_log(2, log_end(1, 7));
    harness.run_for_ms(2_000, &[2, 3]);
    assert_eq!(harness.leader(), None, "node 2 may lack what node 1 has committed");
    harness.promise_with_intact_log(3, log_end(1, 7));
    harness.run_for_ms(100, &[2, 3]);
    assert!(harness.leader().is_some());
    assert_ne!(harness.leader().unwrap().node, NodeId(1));
}

#[test]
fn backs_off_fencing_without_new_epoch() {
    let mut harness = harness_in_election();
    harness.run_for_ms(10_000, &[1, 2, 3]);
    assert_eq!(harness.epochs_begun(), 1, "no storm of epochs");
    assert!((10..25).contains(&harness.fence_request_count(1)), "{}", harness.fence_request_count(1));
}

#[test]
fn starts_epoch_above_higher_promise() {
    let mut harness = harness_in_election();
    harness.respond_to_fence(2, FenceOutcome::Rejected { promised_epoch: LeaderEpoch(7) });
    assert_eq!(harness.shard_row().latest_epoch, LeaderEpoch(8));
    assert_eq!(harness.epochs_begun(), 2);
}

#[test]
fn ignores_response_for_older_epoch() {
    let mut harness = harness_in_election();
    let promised_outcome = FenceOutcome::Promised {
        log_end: log_end(0, 0),
        damaged_from_seq: None,
        is_unsure: false,
        has_just_restarted: false,
    };
    let responses = vec![FenceResponse { shard: shard(0), epoch: LeaderEpoch(1), outcome: promised_outcome }];
    harness.apply(PlacementChange::BeginEpoch { shard: shard(0), epoch: LeaderEpoch(2) });
    harness.step(DriverInput::PlacementChanged);
    for node in [1, 2, 3] {
        harness.step(DriverInput::FenceResponses {
            node: NodeId(node),
            boot_number: Boot(1),
            responses: responses.clone(),
        });
    }
    harness.run_for_ms(200, &[1, 2, 3]);
    assert_eq!(harness.leader(), None);
}

#[test]
fn new_driver_continues_started_epoch() {
    let mut harness = harness_in_election();
    harness.driver = PlacementDriver::new(DriverConfig::default(), Timestamp(harness.now_ms));
    harness.step(DriverInput::Tick);
    assert_eq!(harness.fence_request_count(1), 2);
    for node in 1..=3 {
        harness.promise_with_intact_log(node, log_end(0, 0));
    }
    assert!(harness.leader().is_some());
    assert_eq!(harness.epochs_begun(), 1);
}

#[test]
fn retries_proposal_only_after_timeout() {
    let mut harness = Harness::with_shard(3, &[1, 2, 3]);
    harness.hold_proposals = true;
    harness.heartbeat_all();
    harness.run_for_ms(900, &[1, 2, 3]);
    assert_eq!(harness.epochs_begun(), 1);
    harness.run_for_ms(200, &[1, 2, 3]);
    assert_eq!(harness.epochs_begun(), 2, "the proposal is retried after the timeout");
    harness.step(DriverInput::ProposalFailed);
    assert_eq!(harness.epochs_begun(), 2, "a failing group is not hammered");
    harness.run_for_ms(60, &[]);
    assert_eq!(harness.epochs_begun(), 3);
}

#[test]
fn election_during_set_change_needs_old_and_new_sets() {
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
    harness.step(DriverInput::PlacementChanged);
    assert_eq!((1..=4).map(|node| harness.fence_request_count(node)).collect::<Vec<_>>(), [1, 1, 1, 1]);
    harness.promise_with_intact_log(4, log_end(1, 9));
    harness.promise_with_intact_log(3, log_end(1, 9));
    harness.run_for_ms(200, &[1, 2, 3, 4]);
    assert_eq!(harness.leader(), None);
    harness.promise_with_intact_log(2, log_end(1, 9));
    harness.run_for_ms(60, &[]);
    assert!(harness.leader().is_some(), "three of four, and two of the three before");
}

#[test]
fn removed_member_is_fenced_and_cannot_win() {
    let mut harness = Harness::with_leader(4, &[1, 2, 3], 1);
    let replica_set_version = harness.shard_row().replica_set_version;
    harness.apply(PlacementChange::ChangeReplicaSet {
        shard: shard(0),
        replica_set_version,
        members: node_ids(&[2, 3]),
    });
    harness.step(DriverInput::PlacementChanged);
    assert_eq!(harness.fence_request_count(1), 1);
    harness.promise_with_intact_log(1, log_end(1, 20));
    harness.promise_with_intact_log(2, log_end(1, 9));
    harness.run_for_ms(3_000, &[1, 2, 3]);
    assert_eq!(harness.leader(), None, "node 2 may lack what 1 and 3 have");
    harness.promise_with_intact_log(3, log_end(1, 11));
    harness.run_for_ms(100, &[1, 2, 3]);
    assert_eq!(harness.leader().unwrap().node, NodeId(3), "what node 1 alone has was never committed");
}

/// Regression test for a bug that the simulation found. The only complete replica is removed from the replica set,
/// leaving one short log and one damaged log. Only a leader could repair the damage, so no election can finish unless
/// the removal is reverted.
#[test]
fn reverts_change_if_only_removed_member_can_lead() {
    let mut harness = Harness::with_leader(3, &[1, 2, 3], 1);
    let replica_set_version = harness.shard_row().replica_set_version;
    harness.apply(PlacementChange::ChangeReplicaSet {
        shard: shard(0),
        replica_set_version,
        members: node_ids(&[2, 3]),
    });
    harness.step(DriverInput::PlacementChanged);
    harness.promise_with_intact_log(1, log_end(1, 20));
    harness.promise_with_intact_log(2, log_end(1, 9));
    harness.run_for_ms(1_000, &[1, 2, 3]);
    assert_eq!(harness.shard_row().members, node_ids(&[2, 3]), "the third lives and may have as much");
    harness.promise(3, log_end(1, 8), Some(9));
    let shard_row = harness.shard_row();
    assert_eq!(
        (&shard_row.members, &shard_row.previous_members),
        (&node_ids(&[1, 2, 3]), &Some(node_ids(&[2, 3])))
    );
    harness.promise_with_intact_log(1, log_end(1, 20));
    harness.promise_with_intact_log(2, log_end(1, 9));
    harness.promise(3, log_end(1, 8), Some(9));
    harness.run_for_ms(100, &[1, 2, 3]);
    assert_eq!(harness.leader().unwrap().node, NodeId(1));
}

#[test]
fn quorum_of_new_replica_set_alone_elects_no_leader() {
    let mut harness = Harness::with_leader(4, &[1, 2, 3], 1);
    harness.apply(PlacementChange::SetLearner {
        shard: shard(0),
        replica_set_version: harness.shard_row().replica_set_version,
        node: Some(NodeId(4)),
    });
    let (replica_set_version, members) = (harness.shard_row().replica_set_version, node_ids(&[1, 2, 3, 4]));
    harness.apply(PlacementChange::ChangeReplicaSet { shard: shard(0), replica_set_version, members });
    harness.step(DriverInput::PlacementChanged);
    harness.promise_with_intact_log(3, log_end(1, 9));
    harness.promise_with_intact_log(4, log_end(1, 9));
    harness.run_for_ms(3_000, &[1, 2, 3, 4]);
    assert_eq!(
        harness.leader(),
        None,
        "two of four, but one of the three before: 1 and 2 may have committed more"
    );
    harness.promise_with_intact_log(2, log_end(1, 9));
    harness.run_for_ms(60, &[]);
    assert!(harness.leader().is_some());
}

#[test]
fn half_of_even_replica_set_can_elect_leader() {
    let mut harness = Harness::with_leader(2, &[1, 2], 1);
    let (replica_set_version, members) = (harness.shard_row().replica_set_version, node_ids(&[2]));
    harness.apply(PlacementChange::ChangeReplicaSet { shard: shard(0), replica_set_version, members });
    harness.step(DriverInput::PlacementChanged);
    harness.promise_with_intact_log(1, log_end(1, 20));
    harness.promise_with_intact_log(2, log_end(1, 9));
    harness.run_for_ms(3_000, &[1, 2]);
    assert_eq!(harness.leader().unwrap().node, NodeId(2), "what one of two alone has was never committed");
}
