//! Tests how replicas treat a checkpoint, which replaces frames that its sender has deleted.

use super::*;

/// While a follower probes, an uncommitted frame must not count as matching the leader's log. Otherwise a checkpoint
/// that arrives before the probe response would be discarded, and the follower would stay behind after truncating its
/// log.
#[test]
fn uncommitted_frame_is_not_known_to_match_while_probing() {
    let mut nodes = cluster_with_commits(0);
    nodes[0].step(ReplicaInput::Publish(build_publish(1, 1, None)));
    nodes[0].flush_log();
    let frames = vec![nodes[0].volume[1].clone()];
    nodes[1]
        .receive(NodeId(1), ReplicaMessage::Frames { epoch: LeaderEpoch(1), frames, committed_seq: Seq(1) });
    assert!(nodes[1].replica.contains_leader_frame(Seq(2)));
    nodes[1].step(ReplicaInput::ReconnectedToLeader);
    assert!(
        nodes[1].replica.contains_leader_frame(Seq(1)) && !nodes[1].replica.contains_leader_frame(Seq(2))
    );
}

#[test]
fn leader_notifies_learner_ahead_after_checkpoint() {
    let mut leader = TestNode::new(1, ShardKind::Mirror);
    leader.fence(1);
    leader.elect(1, 1);
    leader.outbox.clear();
    let (epoch, replica_set_version) = (LeaderEpoch(1), SetVersion(1));
    leader.receive(NodeId(4), ReplicaMessage::Flushed { epoch, replica_set_version, seq: Seq(3) });
    assert_eq!(leader.outbox, []);
    leader.step(ReplicaInput::CheckpointInstalled(DroppedFrameRun::new(
        &crate::tests_support::tick_frame(5).header,
        NOW,
    )));
    assert_eq!(leader.outbox, [(NodeId(4), ReplicaMessage::NewLeader { epoch })]);
    assert_eq!(leader.replica.flushed_seq_of(NodeId(4)), None, "nothing is known to be the same");
}

#[test]
fn mirror_follower_probes_again_if_a_checkpoint_covers_its_unconfirmed_frames() {
    let (frames, epoch) = (cluster_with_commits(4)[0].volume.clone(), LeaderEpoch(8));
    let mut nodes = create_three_nodes(ShardKind::Mirror);
    // Node 1 has five uncommitted frames, and the next leader has two.
    for (index, leader_epoch, frame_count) in [(0, 7, 5), (1, epoch.0, 2)] {
        nodes[index].fence(leader_epoch);
        nodes[index].elect(leader_epoch, index as u32 + 1);
        frames[..frame_count].iter().for_each(|frame| nodes[index].mirror_frame(frame.clone()));
        nodes[index].flush_log();
    }
    nodes[0].fence(epoch.0);
    nodes[0].elect(epoch.0, 2);
    deliver_all(&mut nodes, &[1, 2]);
    assert!(nodes[0].replica.contains_leader_frame(Seq(2)));
    assert!(!nodes[0].replica.contains_leader_frame(Seq(3)), "the checkpoint must not be ignored");
    assert_eq!(nodes[0].replica.may_install_checkpoint(epoch), Some(false), "waiting would never end");

    frames[2..].iter().for_each(|frame| nodes[1].mirror_frame(frame.clone()));
    nodes[1].flush_log();
    replicate(&mut nodes, &[1, 2]);
    assert_eq!(nodes[0].replica.log_positions().applied_seq, Seq(5));
    assert_eq!(nodes[0].replica.may_install_checkpoint(epoch), Some(true));
}
