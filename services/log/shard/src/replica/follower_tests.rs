//! Tests of the follower role, with two or three replicas and manual message delivery.

mod checkpoints;

use meridian_types::{LogEpoch, SetVersion};

use super::*;
use crate::tests_support::{TEST_SHARD, build_publish};
use crate::{ReplicaSet, RequestId, ShardElectionResult};

const NOW: Timestamp = Timestamp(1_000_000);

/// A replica with its simulated volume and its undelivered messages.
struct TestNode {
    replica: Replica,
    volume: Vec<Frame>,
    outbox: Vec<(NodeId, ReplicaMessage)>,
    started_feeds: Vec<(NodeId, LeaderEpoch, Seq)>,
    acked_requests: Vec<RequestId>,
    confirmed_reads: Vec<Seq>,
    faults: Vec<ReplicationError>,
    truncations: Vec<Seq>,
    persisted_doubt_seqs: Vec<Option<Seq>>,
}

impl TestNode {
    fn new(id: u32, kind: ShardKind) -> Self {
        let replica =
            Replica::recover(TEST_SHARD, NodeId(id), Boot(1), kind, RecoveredReplicaState::default(), 16);
        let (volume, outbox, started_feeds, truncations) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        let (acked_requests, confirmed_reads, faults) = (Vec::new(), Vec::new(), Vec::new());
        Self {
            replica,
            volume,
            outbox,
            started_feeds,
            acked_requests,
            confirmed_reads,
            faults,
            truncations,
            persisted_doubt_seqs: Vec::new(),
        }
    }

    fn step(&mut self, input: ReplicaInput) {
        let mut out = Vec::new();
        self.replica.step(input, NOW, &mut out);
        for effect in out {
            match effect {
                ReplicaEffect::Append(frame) => self.volume.push(frame),
                ReplicaEffect::Truncate { last_kept_point } => {
                    self.truncations.push(last_kept_point.seq);
                    self.volume.retain(|frame| frame.header.seq <= last_kept_point.seq);
                }
                ReplicaEffect::WriteEpochPromise(promise) => {
                    self.step(ReplicaInput::PromiseSynced { epoch: promise.epoch })
                }
                ReplicaEffect::Apply { through_seq: expected_applied } => {
                    self.step(ReplicaInput::Applied(expected_applied))
                }
                ReplicaEffect::Send { to, message } => self.outbox.push((to, message)),
                ReplicaEffect::StartFeeding { to, epoch, after_seq } => {
                    self.started_feeds.push((to, epoch, after_seq))
                }
                ReplicaEffect::StopFeeding => self.started_feeds.clear(),
                ReplicaEffect::Ack { request_id, .. } => self.acked_requests.push(request_id),
                ReplicaEffect::ReadConfirmed { committed_seq, .. } => {
                    self.confirmed_reads.push(committed_seq)
                }
                ReplicaEffect::Fault(fault) => self.faults.push(fault),
                ReplicaEffect::WriteDoubtRecord { doubt_start_seq } => {
                    self.persisted_doubt_seqs.push(doubt_start_seq)
                }
                ReplicaEffect::RespondToFence(_) | ReplicaEffect::Reject { .. } => {}
            }
        }
    }

    fn receive(&mut self, node: NodeId, message: ReplicaMessage) {
        let applied_point = self.replica.index_lookup_bound(&message).map(|(seq, epoch)| {
            let is_candidate = |frame: &&Frame| frame.header.seq <= seq && frame.header.log_epoch <= epoch;
            self.volume.iter().rev().find(is_candidate).map_or(LogPoint::START, |frame| {
                let header = &frame.header;
                LogPoint { seq: header.seq, epoch: header.log_epoch, chain_hash: header.chain_hash }
            })
        });
        self.step(ReplicaInput::PeerMessage { node, message, applied_point });
    }

    fn mirror_frame(&mut self, frame: Frame) {
        let epoch = self.replica.leader_epoch().unwrap_or_default();
        self.step(ReplicaInput::AppendMirrored { epoch, frame });
    }

    fn flush_log(&mut self) {
        let LogPoint { seq, chain_hash, .. } = self.replica.log_end();
        self.step(ReplicaInput::Flushed { seq, chain_hash });
    }

    fn elect(&mut self, epoch: u32, leader: u32) {
        let replica_set =
            ReplicaSet { version: SetVersion(1), members: vec![NodeId(1), NodeId(2), NodeId(3)] };
        let election = ShardElectionResult {
            epoch: LeaderEpoch(epoch),
            leader: NodeId(leader),
            leader_boot_count: Boot(1),
            replica_set,
        };
        self.step(ReplicaInput::Elected(election));
    }

    fn fence(&mut self, epoch: u32) {
        self.step(ReplicaInput::Fence { epoch: LeaderEpoch(epoch) });
    }
}

/// Delivers messages until none are left. Messages to or from nodes that are not in `connected_nodes` are dropped.
fn deliver_all(nodes: &mut [TestNode; 3], connected_nodes: &[u32]) {
    for _ in 0..100 {
        let mut is_network_idle = true;
        for index in 0..3 {
            let from = NodeId(index as u32 + 1);
            let outbox = std::mem::take(&mut nodes[index].outbox);
            let feeds = std::mem::take(&mut nodes[index].started_feeds);
            let mut messages: Vec<(NodeId, ReplicaMessage)> = outbox;
            for (to, epoch, after) in feeds {
                let frames = nodes[index].volume.iter().filter(|f| f.header.seq > after).cloned().collect();
                let committed_seq = nodes[index].replica.log_positions().committed_seq;
                messages.push((to, ReplicaMessage::Frames { epoch, frames, committed_seq }));
            }
            for (to, message) in messages {
                if connected_nodes.contains(&from.0) && connected_nodes.contains(&to.0) {
                    is_network_idle = false;
                    nodes[to.0 as usize - 1].receive(from, message);
                    nodes[to.0 as usize - 1].flush_log();
                }
            }
        }
        if is_network_idle {
            return;
        }
    }
    panic!("message delivery did not terminate");
}

fn create_three_nodes(kind: ShardKind) -> [TestNode; 3] {
    [1, 2, 3].map(|id| TestNode::new(id, kind))
}

/// Returns three nodes with `batches` committed batches, where node 1 leads in epoch 1.
fn cluster_with_commits(batches: u64) -> [TestNode; 3] {
    let mut nodes = create_three_nodes(ShardKind::Origin);
    for node in &mut nodes {
        node.fence(1);
        node.elect(1, 1);
    }
    nodes[0].flush_log();
    deliver_all(&mut nodes, &[1, 2, 3]);
    for i in 0..batches {
        nodes[0].step(ReplicaInput::Publish(build_publish(i, 1, None)));
    }
    nodes[0].flush_log();
    replicate(&mut nodes, &[1, 2, 3]);
    nodes
}

/// Replicates all new frames to the followers in `connected_nodes`, by simulating a reconnection so that they probe the
/// leader again.
fn replicate(nodes: &mut [TestNode; 3], connected_nodes: &[u32]) {
    for _ in 0..2 {
        for node in nodes.iter_mut() {
            node.step(ReplicaInput::ReconnectedToLeader);
        }
        deliver_all(nodes, connected_nodes);
    }
}

#[test]
fn followers_replicate_frames_and_commit_position() {
    let nodes = cluster_with_commits(5);
    for node in &nodes {
        assert_eq!(node.volume, nodes[0].volume);
        let marks = node.replica.log_positions();
        assert_eq!((marks.committed_seq, marks.applied_seq), (Seq(6), Seq(6)));
    }
    assert_eq!(nodes[0].acked_requests.len(), 5);
}

#[test]
fn old_leader_truncates_uncommitted_frames() {
    let mut nodes = cluster_with_commits(2);
    // The partitioned leader appends frames that no other node receives.
    for i in 10..14 {
        nodes[0].step(ReplicaInput::Publish(build_publish(i, 1, None)));
    }
    nodes[0].flush_log();
    for node in &mut nodes[1..] {
        node.fence(2);
        node.elect(2, 2);
    }
    nodes[1].flush_log();
    deliver_all(&mut nodes, &[2, 3]);
    nodes[1].step(ReplicaInput::Publish(build_publish(20, 1, None)));
    nodes[1].flush_log();
    replicate(&mut nodes, &[2, 3]);
    assert_eq!(nodes[1].acked_requests, [RequestId(20)]);
    assert_eq!(nodes[0].replica.log_positions().appended_seq, Seq(7));
    // The old leader rejoins.
    nodes[0].elect(2, 2);
    deliver_all(&mut nodes, &[1, 2, 3]);
    assert_eq!(nodes[0].truncations, [Seq(3)]);
    assert_eq!(nodes[0].volume, nodes[1].volume);
    assert_eq!(nodes[0].acked_requests.len(), 2, "what was truncated was never acknowledged");
    assert_eq!(nodes[0].replica.log_positions().applied_seq, Seq(5));
}

#[test]
fn ignores_flush_of_truncated_frame() {
    let mut nodes = cluster_with_commits(1);
    nodes[0].step(ReplicaInput::Publish(build_publish(10, 1, None)));
    let truncated_point = nodes[0].replica.log_end();
    for node in &mut nodes[1..] {
        node.fence(2);
        node.elect(2, 2);
    }
    nodes[1].flush_log();
    nodes[0].elect(2, 2);
    // The leader's frames reach node 1 while its volume is still flushing the truncated frame.
    let (mut to_leader, mut to_follower) = (std::mem::take(&mut nodes[0].outbox), Vec::new());
    for _ in 0..4 {
        for (_, message) in to_leader.drain(..) {
            nodes[1].step(ReplicaInput::PeerMessage { node: NodeId(1), message, applied_point: None });
        }
        to_follower.append(&mut nodes[1].outbox);
        for (to, epoch, after) in std::mem::take(&mut nodes[1].started_feeds) {
            let frames = nodes[1].volume.iter().filter(|f| f.header.seq > after).cloned().collect();
            to_follower.push((to, ReplicaMessage::Frames { epoch, frames, committed_seq: Seq::ZERO }));
        }
        for (_, message) in to_follower.drain(..).filter(|(to, _)| *to == NodeId(1)) {
            nodes[0].step(ReplicaInput::PeerMessage { node: NodeId(2), message, applied_point: None });
        }
        to_leader = std::mem::take(&mut nodes[0].outbox);
    }
    assert_eq!(
        (nodes[0].replica.log_end().seq, nodes[0].replica.log_positions().flushed_seq),
        (truncated_point.seq, Seq(2))
    );
    nodes[0].step(ReplicaInput::Flushed { seq: truncated_point.seq, chain_hash: truncated_point.chain_hash });
    assert_eq!(nodes[0].replica.log_positions().flushed_seq, Seq(2), "it was another frame");
    nodes[0].flush_log();
    assert_eq!(nodes[0].replica.log_positions().flushed_seq, Seq(3));
}

#[test]
fn stale_probe_response_does_not_truncate() {
    let mut nodes = cluster_with_commits(1);
    let stale_match = ReplicaMessage::LogMatch {
        epoch: LeaderEpoch(1),
        probe_attempt: 1,
        last_common_point: LogPoint::START,
        leader_end_seq: None,
    };
    nodes[1].step(ReplicaInput::ReconnectedToLeader);
    nodes[1].step(ReplicaInput::PeerMessage { node: NodeId(1), message: stale_match, applied_point: None });
    assert_eq!(nodes[1].replica.log_positions().appended_seq, Seq(2));
    assert!(nodes[1].truncations.is_empty());
}

#[test]
fn read_needs_majority_and_fails_on_fenced_leader() {
    let mut nodes = cluster_with_commits(1);
    nodes[0].step(ReplicaInput::ReadCommittedSeq { request_id: RequestId(1) });
    assert!(nodes[0].confirmed_reads.is_empty());
    deliver_all(&mut nodes, &[1, 2]);
    assert_eq!(nodes[0].confirmed_reads, [Seq(2)]);
    for node in &mut nodes[1..] {
        node.fence(2);
    }
    nodes[0].step(ReplicaInput::ReadCommittedSeq { request_id: RequestId(2) });
    deliver_all(&mut nodes, &[1, 2, 3]);
    assert_eq!(nodes[0].confirmed_reads.len(), 1);
    assert_eq!(nodes[0].replica.leader_epoch(), None, "the old leader stepped down");
}

#[test]
fn fenced_follower_ignores_old_leader() {
    let mut nodes = cluster_with_commits(1);
    nodes[1].fence(2);
    nodes[2].fence(2);
    nodes[0].step(ReplicaInput::Publish(build_publish(9, 1, None)));
    nodes[0].flush_log();
    let (epoch, frame) = (LeaderEpoch(1), nodes[0].volume.last().unwrap().clone());
    for node in &mut nodes[1..] {
        let message = ReplicaMessage::Frames { epoch, frames: vec![frame.clone()], committed_seq: Seq(2) };
        node.step(ReplicaInput::PeerMessage { node: NodeId(1), message, applied_point: None });
        assert_eq!(node.replica.log_positions().appended_seq, Seq(2));
    }
    deliver_all(&mut nodes, &[1, 2, 3]);
    assert_eq!(nodes[0].acked_requests.len(), 1);
}

/// A late election (fence) request must be rejected if the replica has already led in that epoch, because the frames
/// that it appended as leader may not be synced.
#[test]
fn rejects_fence_for_epoch_already_led() {
    let mut nodes = cluster_with_commits(1);
    nodes[0].step(ReplicaInput::Publish(build_publish(9, 1, None)));
    nodes[0].step(ReplicaInput::PeerMessage {
        node: NodeId(2),
        message: ReplicaMessage::Fenced { promised_epoch: LeaderEpoch(2) },
        applied_point: None,
    });
    assert_eq!(nodes[0].replica.leader_epoch(), None);
    let mut out = Vec::new();
    nodes[0].replica.step(ReplicaInput::Fence { epoch: LeaderEpoch(1) }, NOW, &mut out);
    assert!(matches!(out[..], [ReplicaEffect::RespondToFence(FenceResponse::Rejected { .. })]), "{out:?}");
}

#[test]
fn ignores_election_of_earlier_boot() {
    let mut node = TestNode::new(1, ShardKind::Origin);
    node.fence(3);
    let replica_set = ReplicaSet { version: SetVersion(1), members: vec![NodeId(1)] };
    let election = ShardElectionResult {
        epoch: LeaderEpoch(3),
        leader: NodeId(1),
        leader_boot_count: Boot(0),
        replica_set,
    };
    node.step(ReplicaInput::Elected(election));
    assert_eq!(node.replica.leader_epoch(), None);
    node.elect(3, 1);
    assert_eq!(node.replica.leader_epoch(), Some(LeaderEpoch(3)));
}

#[test]
fn longer_mirror_follower_is_not_truncated() {
    let origin = cluster_with_commits(4);
    let mut nodes = create_three_nodes(ShardKind::Mirror);
    for node in &mut nodes {
        node.fence(7);
    }
    nodes[0].elect(7, 1);
    for frame in &origin[0].volume {
        nodes[0].mirror_frame(frame.clone());
    }
    nodes[0].flush_log();
    // Only node 1 has all frames. Node 2 becomes the next leader with a shorter log.
    for node in &mut nodes {
        node.fence(8);
    }
    for node in &mut nodes[1..] {
        node.elect(8, 2);
    }
    for frame in &origin[0].volume[..2] {
        nodes[1].mirror_frame(frame.clone());
    }
    nodes[1].flush_log();
    nodes[0].elect(8, 2);
    deliver_all(&mut nodes, &[1, 2]);
    assert_eq!(nodes[0].replica.log_positions().appended_seq, Seq(5));
    assert!(nodes[0].truncations.is_empty() && nodes[0].faults.is_empty());
    assert_eq!(nodes[1].replica.log_positions().committed_seq, Seq(2));
    for frame in &origin[0].volume[2..] {
        nodes[1].mirror_frame(frame.clone());
    }
    nodes[1].flush_log();
    replicate(&mut nodes, &[1, 2]);
    assert_eq!(nodes[1].replica.log_positions().committed_seq, Seq(5));
    assert_eq!(nodes[0].volume, nodes[1].volume);
}

/// A mirror's new replica set may elect a leader with an empty log. That leader must step down if another member has
/// already applied frames.
#[test]
fn mirror_leader_yields_to_member_with_more_applied() {
    let origin = cluster_with_commits(4);
    let mut nodes = create_three_nodes(ShardKind::Mirror);
    for node in &mut nodes {
        node.fence(7);
    }
    let single_node_set = ReplicaSet { version: SetVersion(1), members: vec![NodeId(1)] };
    let election = ShardElectionResult {
        epoch: LeaderEpoch(7),
        leader: NodeId(1),
        leader_boot_count: Boot(1),
        replica_set: single_node_set,
    };
    nodes[0].step(ReplicaInput::Elected(election));
    for frame in &origin[0].volume {
        nodes[0].mirror_frame(frame.clone());
    }
    nodes[0].flush_log();
    assert_eq!(
        (nodes[0].replica.log_positions().applied_seq, nodes[0].replica.durable_seq()),
        (Seq(5), Seq(5))
    );
    // Elect node 2 in a replica set that excludes node 1. Node 2 accepts node 1 as a learner, because node 1 has every
    // frame that node 2 has.
    for node in &mut nodes[1..] {
        node.fence(8);
    }
    let set_without_local_node = ReplicaSet { version: SetVersion(1), members: vec![NodeId(2), NodeId(3)] };
    let election = ShardElectionResult {
        epoch: LeaderEpoch(8),
        leader: NodeId(2),
        leader_boot_count: Boot(1),
        replica_set: set_without_local_node,
    };
    for node in [1, 0] {
        nodes[node].step(ReplicaInput::Elected(election.clone()));
    }
    deliver_all(&mut nodes, &[1, 2]);
    assert_eq!(
        (nodes[1].replica.leader_epoch(), nodes[1].replica.flushed_seq_of(NodeId(1))),
        (Some(LeaderEpoch(8)), Some(Seq(0)))
    );
    let count_sent_to_node_1 =
        |node: &TestNode| node.outbox.iter().filter(|(to, _)| *to == NodeId(1)).count();
    let initial_sent_count = count_sent_to_node_1(&nodes[1]);
    for frame in &origin[0].volume {
        nodes[1].mirror_frame(frame.clone());
    }
    assert_eq!(
        count_sent_to_node_1(&nodes[1]),
        initial_sent_count + 1,
        "the follower retries once the leader has caught up"
    );
    deliver_all(&mut nodes, &[1, 2]);
    assert_eq!(nodes[0].replica.followed_leader(), Some((NodeId(2), LeaderEpoch(8))));
    nodes[1] = TestNode::new(2, ShardKind::Mirror);
    // Node 1 is a member of the replica set and has applied more frames, so the elected node 2 must yield the
    // leadership to node 1.
    for node in &mut nodes {
        node.fence(9);
        node.elect(9, 2);
    }
    deliver_all(&mut nodes, &[1, 2, 3]);
    assert!(nodes[0].faults.is_empty());
    assert_eq!((nodes[1].replica.leader_epoch(), nodes[1].replica.followed_leader()), (None, None));
    for node in &mut nodes {
        node.fence(10);
        node.elect(10, 1);
    }
    assert_eq!(nodes[0].replica.durable_seq(), Seq(0), "of the set that it leads, nobody else has any");
    deliver_all(&mut nodes, &[1, 2, 3]);
    replicate(&mut nodes, &[1, 2, 3]);
    assert_eq!((nodes[0].replica.durable_seq(), nodes[1].volume.len()), (Seq(5), 5));
}

#[test]
fn leader_matches_lagging_follower_by_index_lookup() {
    let mut nodes = cluster_with_commits(3);
    let probe = ReplicaMessage::ProbeLogMatch {
        epoch: LeaderEpoch(1),
        probe_attempt: 9,
        probed_point: LogPoint {
            seq: Seq(2),
            epoch: LogEpoch(1),
            chain_hash: nodes[0].volume[1].header.chain_hash,
        },
        in_doubt: false,
        is_known_to_match: false,
    };
    assert_eq!(nodes[0].replica.index_lookup_bound(&probe), Some((Seq(2), LogEpoch(1))));
    nodes[0].outbox.clear();
    let applied_point =
        LogPoint { seq: Seq(2), epoch: LogEpoch(1), chain_hash: nodes[0].volume[1].header.chain_hash };
    nodes[0].step(ReplicaInput::PeerMessage { node: NodeId(3), message: probe.clone(), applied_point: None });
    assert!(nodes[0].outbox.is_empty(), "no reply if the applied frame is unreadable");
    nodes[0].step(ReplicaInput::PeerMessage {
        node: NodeId(3),
        message: probe,
        applied_point: Some(applied_point),
    });
    assert!(matches!(nodes[0].outbox[0].1, ReplicaMessage::LogMatch { probe_attempt: 9, .. }));
}

#[test]
fn follower_counts_again_after_its_outdated_doubt_reaches_the_leader() {
    let mut nodes = cluster_with_commits(1);
    let outdated_probe = ReplicaMessage::ProbeLogMatch {
        epoch: LeaderEpoch(1),
        probe_attempt: 0,
        probed_point: LogPoint { seq: Seq(9), ..nodes[1].replica.log_end() },
        in_doubt: true,
        is_known_to_match: false,
    };
    nodes[0].receive(NodeId(2), outdated_probe);
    assert_eq!(nodes[0].replica.flushed_seq_of(NodeId(2)), None);
    deliver_all(&mut nodes, &[1, 2]);
    assert_eq!(nodes[0].replica.flushed_seq_of(NodeId(2)), Some(Seq(2)));
}

#[test]
fn finds_log_match_when_follower_learns_of_election_first() {
    let mut nodes = create_three_nodes(ShardKind::Origin);
    for node in &mut nodes {
        node.fence(1);
    }
    nodes[1].elect(1, 1);
    nodes[2].elect(1, 1);
    deliver_all(&mut nodes, &[1, 2, 3]);
    nodes[0].elect(1, 1);
    nodes[0].flush_log();
    deliver_all(&mut nodes, &[1, 2, 3]);
    assert!(nodes[0].replica.accepts_writes(), "{:?}", nodes[0].replica.log_positions());
}

#[test]
fn probe_trusts_committed_frame_before_flush() {
    let mut nodes = cluster_with_commits(0);
    nodes[0].step(ReplicaInput::Publish(build_publish(1, 1, None)));
    nodes[0].flush_log();
    let frames = vec![nodes[0].volume[1].clone()];
    nodes[1]
        .receive(NodeId(1), ReplicaMessage::Frames { epoch: LeaderEpoch(1), frames, committed_seq: Seq(2) });
    assert_eq!(nodes[1].replica.log_positions().applied_seq, Seq(1), "its disk is slow");
    nodes[1].outbox.clear();
    nodes[1].step(ReplicaInput::ReconnectedToLeader);
    let (_, ReplicaMessage::ProbeLogMatch { probed_point, is_known_to_match, probe_attempt, .. }) =
        nodes[1].outbox.remove(0)
    else {
        panic!("no question")
    };
    assert_eq!((probed_point.seq, is_known_to_match), (Seq(2), true));
    // If the leader lacks the committed frame anyway, the follower faults.
    nodes[1].receive(
        NodeId(1),
        ReplicaMessage::LogMismatch { epoch: LeaderEpoch(1), probe_attempt, leader_point: LogPoint::START },
    );
    assert_eq!(nodes[1].faults, [ReplicationError::LeaderMissingFrame { seq: Seq(2) }]);
}

#[test]
fn keeps_frames_and_commits_received_before_probe_response() {
    let mut nodes = cluster_with_commits(0);
    nodes[0].step(ReplicaInput::Publish(build_publish(1, 1, None)));
    nodes[0].flush_log();
    let epoch = LeaderEpoch(1);
    let frame = nodes[0].volume[1].clone();
    nodes[1].step(ReplicaInput::ReconnectedToLeader);
    let committed_seq = ReplicaMessage::Committed { epoch, seq: Seq(2) };
    nodes[1].step(ReplicaInput::PeerMessage { node: NodeId(1), message: committed_seq, applied_point: None });
    let frames = ReplicaMessage::Frames { epoch, frames: vec![frame], committed_seq: Seq(1) };
    nodes[1].step(ReplicaInput::PeerMessage { node: NodeId(1), message: frames, applied_point: None });
    nodes[1].flush_log();
    let marks = nodes[1].replica.log_positions();
    assert_eq!((marks.appended_seq, marks.committed_seq, marks.applied_seq), (Seq(2), Seq(2), Seq(2)));
}

/// Restarts node 3 without its election promise, and with only the first `surviving_frames` frames.
fn damage_third_node(nodes: &mut [TestNode; 3], surviving_frames: usize) {
    let volume: Vec<Frame> = nodes[2].volume[..surviving_frames].to_vec();
    nodes[2] = TestNode::new(3, ShardKind::Origin);
    for frame in &volume {
        nodes[2].replica.replay(frame).unwrap();
    }
    nodes[2].volume = volume;
    nodes[2].replica.mark_in_doubt_from(Seq(surviving_frames as u64 + 1));
}

#[test]
fn unsure_replica_is_sure_once_it_catches_up_or_leads() {
    let mut nodes = cluster_with_commits(3);
    nodes[2] = TestNode::new(3, ShardKind::Origin);
    nodes[2].replica.mark_unsure();
    nodes[2].elect(1, 1);
    assert_eq!(nodes[2].replica.followed_leader(), None, "it may have promised more");
    nodes[2].step(ReplicaInput::LatestEpoch { epoch: LeaderEpoch(1), never_had_leader: false });
    nodes[2].elect(1, 1);
    assert!(nodes[2].replica.is_unsure() && nodes[2].replica.has_just_restarted());
    deliver_all(&mut nodes, &[1, 2, 3]);
    assert!(nodes.iter().all(|node| !node.replica.is_unsure() && !node.replica.has_just_restarted()));
    assert_eq!(nodes[2].volume, nodes[0].volume);

    nodes[2].replica.mark_unsure();
    let mut out = Vec::new();
    nodes[2].replica.step(ReplicaInput::Fence { epoch: LeaderEpoch(2) }, NOW, &mut out);
    nodes[2].replica.step(ReplicaInput::PromiseSynced { epoch: LeaderEpoch(2) }, NOW, &mut out);
    assert!(matches!(out[0], ReplicaEffect::WriteEpochPromise(EpochPromise { boot_count: Boot(0), .. })));
    assert!(matches!(out[1], ReplicaEffect::RespondToFence(FenceResponse::Promised { is_unsure: true, .. })));
    nodes[2].elect(2, 3);
    assert!(nodes[2].replica.leader_epoch().is_some() && !nodes[2].replica.is_unsure());
}

#[test]
fn damaged_replica_needs_latest_epoch_to_follow() {
    let mut nodes = cluster_with_commits(3);
    // Node 3 promises epoch 2, but never learns the result of that epoch's election.
    nodes[2].fence(2);
    damage_third_node(&mut nodes, 2);
    nodes[2].elect(1, 1);
    deliver_all(&mut nodes, &[1, 2, 3]);
    assert_eq!(nodes[2].replica.followed_leader(), None, "it may have promised more");
    nodes[2].step(ReplicaInput::LatestEpoch { epoch: LeaderEpoch(2), never_had_leader: false });
    assert_eq!(nodes[2].replica.promised_epoch(), LeaderEpoch(2), "and it had");
    nodes[2].elect(1, 1);
    assert_eq!(nodes[2].replica.followed_leader(), None);
    nodes[1].fence(2);
    nodes[1].elect(2, 2);
    nodes[1].flush_log();
    nodes[2].elect(2, 2);
    deliver_all(&mut nodes, &[2, 3]);
    assert_eq!(nodes[2].replica.followed_leader(), Some((NodeId(2), LeaderEpoch(2))));
    assert_eq!(nodes[2].volume, nodes[1].volume);
}

/// A replica that lost only the record of its election promise has an intact log. It takes part in elections again once
/// it knows the latest epoch.
#[test]
fn replica_with_lost_promise_defers_fence_until_latest_epoch() {
    let mut nodes = cluster_with_commits(3);
    let count_effects = |node: &mut TestNode, input: ReplicaInput| {
        let mut out = Vec::new();
        node.replica.step(input, NOW, &mut out);
        let is_promise = |effect: &ReplicaEffect| matches!(effect, ReplicaEffect::WriteEpochPromise(_));
        let is_response = |effect: &ReplicaEffect| matches!(effect, ReplicaEffect::RespondToFence(_));
        (out.iter().filter(|effect| is_promise(effect)).count(), out.iter().any(is_response))
    };
    for (latest_epoch, fence_epoch) in [(2, 2), (3, 2), (2, 4)] {
        damage_third_node(&mut nodes, 4);
        nodes[2].replica = Replica::recover(
            TEST_SHARD,
            NodeId(3),
            Boot(2),
            ShardKind::Origin,
            RecoveredReplicaState::default(),
            16,
        );
        for frame in &nodes[2].volume.clone() {
            nodes[2].replica.replay(frame).unwrap();
        }
        nodes[2].replica.set_epoch_promise_maybe_lost();
        assert_eq!(
            count_effects(&mut nodes[2], ReplicaInput::Fence { epoch: LeaderEpoch(fence_epoch) }),
            (0, false)
        );
        nodes[2].elect(fence_epoch, 1);
        assert!(nodes[2].replica.awaits_latest_epoch() && nodes[2].replica.followed_leader().is_none());
        let (promise_count, was_rejected) = count_effects(
            &mut nodes[2],
            ReplicaInput::LatestEpoch { epoch: LeaderEpoch(latest_epoch), never_had_leader: false },
        );
        assert_eq!(was_rejected, fence_epoch < latest_epoch, "{latest_epoch} {fence_epoch}");
        assert!(promise_count > 0 && !nodes[2].replica.awaits_latest_epoch());
        assert_eq!(nodes[2].replica.promised_epoch(), LeaderEpoch(latest_epoch.max(fence_epoch)));
        let epoch = LeaderEpoch(latest_epoch.max(fence_epoch));
        let mut out = Vec::new();
        nodes[2].replica.step(ReplicaInput::PromiseSynced { epoch }, NOW, &mut out);
        let is_intact_promise = |effect: &ReplicaEffect| {
            matches!(
                effect,
                ReplicaEffect::RespondToFence(FenceResponse::Promised { doubt_start_seq: None, .. })
            )
        };
        assert_eq!(out.iter().any(is_intact_promise), fence_epoch >= latest_epoch, "{out:?}");
    }
}

#[test]
fn reapplies_only_intact_frames_after_restart() {
    for (doubt_from, applied_mark, expected_applied) in
        [(None, 3, 3), (None, 9, 4), (Some(3), 4, 2), (None, 0, 0)]
    {
        let mut nodes = cluster_with_commits(3);
        damage_third_node(&mut nodes, 4);
        nodes[2].replica = Replica::recover(
            TEST_SHARD,
            NodeId(3),
            Boot(2),
            ShardKind::Origin,
            RecoveredReplicaState::default(),
            16,
        );
        for frame in &nodes[2].volume.clone() {
            nodes[2].replica.replay(frame).unwrap();
        }
        if let Some(from) = doubt_from {
            nodes[2].replica.mark_in_doubt_from(Seq(from));
        }
        nodes[2].step(ReplicaInput::RecoveredAppliedSeq(Seq(applied_mark)));
        assert_eq!(
            nodes[2].replica.log_positions().applied_seq,
            Seq(expected_applied),
            "{doubt_from:?} {applied_mark}"
        );
    }
}

#[test]
fn damaged_log_is_trusted_after_catch_up_is_synced() {
    let mut nodes = cluster_with_commits(3);
    damage_third_node(&mut nodes, 2);
    nodes[2].step(ReplicaInput::LatestEpoch { epoch: LeaderEpoch(1), never_had_leader: false });
    nodes[2].elect(1, 1);
    assert_eq!(nodes[2].persisted_doubt_seqs, [Some(Seq(3))]);
    assert_eq!(nodes[2].truncations, [Seq(2)], "whatever is beyond it in the volume goes");
    deliver_all(&mut nodes, &[1, 3]);
    assert_eq!(nodes[2].volume, nodes[0].volume);
    assert_eq!(nodes[2].persisted_doubt_seqs, [Some(Seq(3)), None]);
    assert_eq!(nodes[2].replica.doubt_start_seq(), Some(Seq(3)), "not before it is synced");
    nodes[2].step(ReplicaInput::DoubtCleared);
    assert_eq!(nodes[2].replica.doubt_start_seq(), None);
    // The leader counts only the flushes that node 3 reported after its disk was damaged.
    assert_eq!(nodes[0].replica.flushed_seq_of(NodeId(3)), Some(Seq(4)));
}

#[test]
fn leader_discards_flush_reports_of_damaged_replica() {
    let mut nodes = cluster_with_commits(3);
    assert_eq!(nodes[0].replica.flushed_seq_of(NodeId(3)), Some(Seq(4)));
    damage_third_node(&mut nodes, 2);
    nodes[2].step(ReplicaInput::LatestEpoch { epoch: LeaderEpoch(1), never_had_leader: false });
    nodes[2].elect(1, 1);
    let (_, probe) = nodes[2].outbox.remove(0);
    nodes[0].receive(NodeId(3), probe);
    assert_eq!(nodes[0].replica.flushed_seq_of(NodeId(3)), Some(Seq::ZERO));
}

#[test]
fn damaged_replica_probes_again_after_lost_response() {
    let mut nodes = cluster_with_commits(3);
    damage_third_node(&mut nodes, 2);
    nodes[2].step(ReplicaInput::LatestEpoch { epoch: LeaderEpoch(1), never_had_leader: false });
    nodes[2].elect(1, 1);
    // The probe gets no response, but frames still arrive.
    nodes[2].outbox.clear();
    let epoch = LeaderEpoch(1);
    let frames =
        ReplicaMessage::Frames { epoch, frames: nodes[0].volume[2..].to_vec(), committed_seq: Seq(4) };
    nodes[2].receive(NodeId(1), frames);
    nodes[2].flush_log();
    assert_eq!(nodes[2].volume, nodes[0].volume);
    assert_eq!(nodes[2].persisted_doubt_seqs, [Some(Seq(3))], "the end of the leader's log is still unknown");
    nodes[2].receive(NodeId(1), ReplicaMessage::NewLeader { epoch });
    deliver_all(&mut nodes, &[1, 3]);
    assert_eq!(nodes[2].persisted_doubt_seqs, [Some(Seq(3)), None]);
}

#[test]
fn rejoining_replica_is_caught_up_after_applying_missed_frames() {
    let mut nodes = cluster_with_commits(3);
    assert!(nodes.iter().all(|node| node.replica.is_caught_up()));
    nodes[2] = TestNode::new(3, ShardKind::Origin);
    nodes[2].elect(1, 1);
    assert!(
        nodes[2].replica.followed_leader().is_some() && !nodes[2].replica.is_caught_up(),
        "the follower is not caught up yet"
    );
    let (_, probe) = nodes[2].outbox.remove(0);
    nodes[0].outbox.clear();
    nodes[0].receive(NodeId(3), probe);
    let (_, response) = nodes[0].outbox.remove(0);
    nodes[2].receive(NodeId(1), response);
    assert!(!nodes[2].replica.is_caught_up(), "it knows what it lacks");
    deliver_all(&mut nodes, &[1, 3]);
    assert_eq!(nodes[2].replica.log_positions().applied_seq, nodes[0].replica.log_positions().applied_seq);
    assert!(nodes[2].replica.is_caught_up());
}

/// A follower's probe sets `is_known_to_match` for frames that the follower received from the current leader, because
/// the leader may have deleted its own copies and be unable to compare them.
#[test]
fn probe_after_reconnect_trusts_frames_from_leader() {
    let mut nodes = cluster_with_commits(1);
    nodes[0].step(ReplicaInput::Publish(build_publish(10, 1, None)));
    let (epoch, frames) = (LeaderEpoch(1), nodes[0].volume[2..].to_vec());
    nodes[2].receive(NodeId(1), ReplicaMessage::Frames { epoch, frames, committed_seq: Seq(2) });
    nodes[2].outbox.clear();
    nodes[2].step(ReplicaInput::ReconnectedToLeader);
    let outbox = &nodes[2].outbox;
    let [(_, ReplicaMessage::ProbeLogMatch { probed_point, is_known_to_match, .. })] = &outbox[..] else {
        panic!("{outbox:?}")
    };
    assert_eq!((probed_point.seq, *is_known_to_match), (Seq(3), true));
}
