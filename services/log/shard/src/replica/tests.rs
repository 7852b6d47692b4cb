//! Unit tests of the replica's invariants.

use meridian_storage::FrameHeader;
use meridian_types::{Incarnation, LogEpoch, Origin, RegionId, SetVersion, ShardNo};

use super::*;
use crate::tests_support::{TEST_SHARD, build_publish};
use crate::{
    AppendContext, BatchPosition, KeyPartitioning, LaneEra, PublishAck, ReplicaSet, ShardPublishRequest,
};

const LOCAL_NODE: NodeId = NodeId(1);
const NOW: Timestamp = Timestamp(1_000_000);

/// A replica, with the frames and effects that it has produced.
struct Fixture {
    replica: Replica,
    frames: Vec<Frame>,
    effects: Vec<ReplicaEffect>,
}

impl Fixture {
    fn new(kind: ShardKind) -> Self {
        let replica =
            Replica::recover(TEST_SHARD, LOCAL_NODE, Boot(1), kind, RecoveredReplicaState::default(), 16);
        Self { replica, frames: Vec::new(), effects: Vec::new() }
    }

    fn new_leader(kind: ShardKind, members: &[u32]) -> Self {
        let mut fixture = Self::new(kind);
        fixture.make_leader(1, members);
        fixture
    }

    fn step(&mut self, input: ReplicaInput) -> Vec<ReplicaEffect> {
        if let ReplicaInput::Publish(publish) | ReplicaInput::AcknowledgeIfDuplicate(publish) = &input
            && let ShardPublishRequest { stream, partition, producer: Some(producer), .. } = publish
            && self.replica.must_load_producer(*stream, *partition, producer.id)
        {
            self.replica.load_producer(*stream, *partition, producer.id, None, None);
        }
        let mut out = Vec::new();
        self.replica.step(input, NOW, &mut out);
        for effect in &out {
            if let ReplicaEffect::Append(frame) = effect {
                self.frames.push(frame.clone());
            }
        }
        self.effects.extend(out.iter().cloned());
        out
    }

    /// Makes the replica the leader: fences it, syncs its promise and elects it.
    fn make_leader(&mut self, epoch: u32, members: &[u32]) -> Vec<ReplicaEffect> {
        let epoch = LeaderEpoch(epoch);
        let mut out = self.step(ReplicaInput::Fence { epoch });
        out.extend(self.step(ReplicaInput::PromiseSynced { epoch }));
        out.extend(self.step(elected_input(epoch.0, 1, members)));
        out
    }

    /// Reports that the volume has synced up to `seq`.
    fn flush_to(&mut self, seq: u64) -> Vec<ReplicaEffect> {
        let chain_hash =
            self.replica.log.point_at(Seq(seq)).map_or(ChainHash::GENESIS, |point| point.chain_hash);
        self.step(ReplicaInput::Flushed { seq: Seq(seq), chain_hash })
    }

    /// Delivers a frame from a link, requested in the current epoch.
    fn deliver_mirrored(&mut self, frame: Frame) -> Vec<ReplicaEffect> {
        let epoch = self.replica.leader_epoch().unwrap_or_default();
        self.step(ReplicaInput::AppendMirrored { epoch, frame })
    }

    fn receive(&mut self, node: u32, message: ReplicaMessage) -> Vec<ReplicaEffect> {
        self.step(ReplicaInput::PeerMessage { node: NodeId(node), message, applied_point: None })
    }

    /// Simulates a sync of all appended frames, then completes any `ReplicaEffect::Apply` that results. Returns the effects of
    /// both steps.
    fn flush_all(&mut self) -> Vec<ReplicaEffect> {
        let mut out = self.flush_to(self.replica.log_positions().appended_seq.0);
        if let Some(through) = applied_through(&out) {
            out.extend(self.step(ReplicaInput::Applied(through)));
        }
        out
    }
}

fn replica_set(members: &[u32]) -> ReplicaSet {
    ReplicaSet { version: SetVersion(1), members: members.iter().map(|&n| NodeId(n)).collect() }
}

fn elected_input(epoch: u32, leader: u32, members: &[u32]) -> ReplicaInput {
    let (epoch, leader) = (LeaderEpoch(epoch), NodeId(leader));
    ReplicaInput::Elected(ShardElectionResult {
        epoch,
        leader,
        leader_boot_count: Boot(1),
        replica_set: replica_set(members),
    })
}

fn applied_through(effects: &[ReplicaEffect]) -> Option<Seq> {
    effects
        .iter()
        .rev()
        .find_map(|e| if let ReplicaEffect::Apply { through_seq } = e { Some(*through_seq) } else { None })
}

fn acks_in(effects: &[ReplicaEffect]) -> Vec<(u64, PublishAck)> {
    effects
        .iter()
        .filter_map(|e| {
            if let ReplicaEffect::Ack { request_id, ack } = e { Some((request_id.0, *ack)) } else { None }
        })
        .collect()
}

fn rejections_in(effects: &[ReplicaEffect]) -> Vec<PublishRejection> {
    effects
        .iter()
        .filter_map(
            |e| if let ReplicaEffect::Reject { reason, .. } = e { Some(reason.clone()) } else { None },
        )
        .collect()
}

#[test]
fn new_leader_promises_and_starts_epoch_before_accepting_publishes() {
    let mut fixture = Fixture::new(ShardKind::Origin);
    assert_eq!(
        rejections_in(&fixture.step(ReplicaInput::Publish(build_publish(1, 1, None)))),
        [PublishRejection::NotLeader]
    );
    fixture.step(elected_input(1, 1, &[1]));
    assert!(fixture.frames.is_empty(), "nothing is led that was not promised");
    let effects = fixture.step(ReplicaInput::Fence { epoch: LeaderEpoch(1) });
    assert!(
        matches!(effects[..], [ReplicaEffect::WriteEpochPromise(p)] if p.epoch == LeaderEpoch(1) && p.boot_count == Boot(1))
    );
    fixture.step(elected_input(1, 1, &[1]));
    assert!(fixture.frames.is_empty(), "nor what is not synced");
    let effects = fixture.step(ReplicaInput::PromiseSynced { epoch: LeaderEpoch(1) });
    let [
        ReplicaEffect::RespondToFence(FenceResponse::Promised {
            epoch: LeaderEpoch(1),
            doubt_start_seq: None,
            ..
        }),
    ] = effects[..]
    else {
        panic!("{effects:?}")
    };
    fixture.step(elected_input(1, 1, &[1]));
    assert_eq!(fixture.frames[0].header.kind, FrameKind::EpochStart);
    assert_eq!(
        rejections_in(&fixture.step(ReplicaInput::Publish(build_publish(2, 1, None)))),
        [PublishRejection::NotLeader],
        "not applied yet"
    );
    fixture.flush_all();
    fixture.step(ReplicaInput::Publish(build_publish(3, 2, None)));
    assert_eq!(fixture.frames[1].header.seq, Seq(2));
}

#[test]
fn ack_waits_for_flush() {
    let mut fixture = Fixture::new_leader(ShardKind::Origin, &[1]);
    fixture.flush_all();
    assert!(acks_in(&fixture.step(ReplicaInput::Publish(build_publish(1, 3, None)))).is_empty());
    assert!(acks_in(&fixture.step(ReplicaInput::Publish(build_publish(2, 2, None)))).is_empty());
    let first_acks = acks_in(&fixture.flush_to(2));
    assert_eq!(first_acks.len(), 1);
    assert_eq!((first_acks[0].0, first_acks[0].1.base_offset), (1, Offset(0)));
    let second_acks = acks_in(&fixture.flush_to(3));
    assert_eq!((second_acks[0].0, second_acks[0].1.base_offset), (2, Offset(3)));
    assert!(second_acks[0].1.hlc > first_acks[0].1.hlc);
}

#[test]
fn commits_on_majority_and_applies_after_local_flush() {
    let mut fixture = Fixture::new_leader(ShardKind::Origin, &[1, 2, 3]);
    let epoch = LeaderEpoch(1);
    let build_flushed_message =
        |seq| ReplicaMessage::Flushed { epoch, replica_set_version: SetVersion(1), seq: Seq(seq) };
    fixture.receive(2, build_flushed_message(1));
    fixture.receive(3, build_flushed_message(1));
    assert_eq!(
        fixture.replica.log_positions().committed_seq,
        Seq(0),
        "unmatched logs are not counted (fault 32)"
    );
    for node in [2, 3] {
        let out = fixture.receive(
            node,
            ReplicaMessage::ProbeLogMatch {
                epoch,
                probe_attempt: 1,
                probed_point: LogPoint::START,
                in_doubt: false,
                is_known_to_match: false,
            },
        );
        assert!(matches!(out[1], ReplicaEffect::StartFeeding { after_seq: Seq::ZERO, .. }));
    }
    assert!(applied_through(&fixture.receive(2, build_flushed_message(1))).is_none());
    let out = fixture.receive(3, build_flushed_message(1));
    assert_eq!(fixture.replica.log_positions().committed_seq, Seq(1), "two of three");
    assert!(applied_through(&out).is_none(), "committed elsewhere, not flushed here: not applied (fault 31)");
    assert_eq!(applied_through(&fixture.flush_to(1)), Some(Seq(1)));
}

#[test]
fn ignores_flush_reports_from_other_epoch_or_set() {
    let mut fixture = Fixture::new_leader(ShardKind::Origin, &[1, 2, 3]);
    let epoch = LeaderEpoch(1);
    fixture.receive(
        2,
        ReplicaMessage::ProbeLogMatch {
            epoch,
            probe_attempt: 1,
            probed_point: LogPoint::START,
            in_doubt: false,
            is_known_to_match: false,
        },
    );
    fixture.flush_to(1);
    let flushed_message =
        |epoch, set| ReplicaMessage::Flushed { epoch, replica_set_version: SetVersion(set), seq: Seq(1) };
    fixture.receive(2, flushed_message(LeaderEpoch(0), 1));
    fixture.receive(2, flushed_message(epoch, 0));
    fixture.receive(9, flushed_message(epoch, 1));
    assert_eq!(fixture.replica.log_positions().committed_seq, Seq(0));
    fixture.receive(2, flushed_message(epoch, 1));
    assert_eq!(fixture.replica.log_positions().committed_seq, Seq(1));
}

#[test]
fn old_epoch_frames_commit_only_with_current_epoch_frame() {
    // Build a log with one flushed but uncommitted frame of epoch 1, then elect a replica with that log in epoch 2.
    let mut old_leader = Fixture::new_leader(ShardKind::Origin, &[1]);
    old_leader.flush_all();
    old_leader.step(ReplicaInput::Publish(build_publish(1, 1, None)));
    let mut fixture = Fixture::new(ShardKind::Origin);
    for frame in &old_leader.frames {
        fixture.replica.replay(frame).unwrap();
    }
    let out = fixture.make_leader(2, &[1]);
    assert!(applied_through(&out).is_none());
    fixture.flush_to(2);
    assert_eq!(
        fixture.replica.log_positions().committed_seq,
        Seq(0),
        "all of epoch 1 is flushed, none of epoch 2"
    );
    assert_eq!(applied_through(&fixture.flush_to(3)), Some(Seq(3)));
    assert_eq!(fixture.frames[0].header.log_epoch, LogEpoch(2));
    assert!(fixture.frames[0].directly_follows(old_leader.frames[1].header.chain_hash));
}

#[test]
fn acks_retry_with_original_offset_after_commit() {
    let mut fixture = Fixture::new_leader(ShardKind::Origin, &[1]);
    fixture.flush_all();
    fixture.step(ReplicaInput::Publish(build_publish(1, 4, Some((7, 0)))));
    fixture.step(ReplicaInput::Publish(build_publish(2, 2, Some((7, 4)))));
    let retry_effects = fixture.step(ReplicaInput::Publish(build_publish(3, 4, Some((7, 0)))));
    assert!(retry_effects.is_empty(), "the original is not committed (fault 17)");
    let all_acks = acks_in(&fixture.flush_all());
    assert_eq!(all_acks.len(), 3);
    let retry_ack = all_acks.iter().find(|(request, _)| *request == 3).unwrap().1;
    assert!(retry_ack.is_duplicate && retry_ack.base_offset == Offset(0));
    let late_retry_acks = acks_in(&fixture.step(ReplicaInput::Publish(build_publish(4, 2, Some((7, 4))))));
    assert!(late_retry_acks[0].1.is_duplicate && late_retry_acks[0].1.base_offset == Offset(4));
    assert_eq!(fixture.frames.len(), 3, "one epoch start, two batches, no duplicate");
}

#[test]
fn closed_shard_acks_duplicates_and_rejects_new_batches() {
    let mut fixture = Fixture::new_leader(ShardKind::Origin, &[1]);
    fixture.flush_all();
    fixture.step(ReplicaInput::Publish(build_publish(1, 4, Some((7, 0)))));
    fixture.flush_all();
    let retry_acks =
        acks_in(&fixture.step(ReplicaInput::AcknowledgeIfDuplicate(build_publish(2, 4, Some((7, 0))))));
    assert!(retry_acks[0].1.is_duplicate);
    for (request, producer) in [(3, Some((7, 4))), (4, Some((7, 5))), (5, Some((9, 1))), (6, None)] {
        let effects = fixture.step(ReplicaInput::AcknowledgeIfDuplicate(build_publish(request, 1, producer)));
        assert_eq!(rejections_in(&effects), [PublishRejection::RegionLeaving], "{producer:?}");
    }
    assert_eq!(fixture.frames.len(), 2, "one epoch start, one batch");
}

/// Returns a publish whose producer chose the partition by key, assuming `assumed_partitions` partitions. The stream
/// actually has eight partitions.
fn keyed_publish(
    request: u64,
    producer: Option<(i64, i32)>,
    assumed_partition_count: u32,
    may_continue_producer_sequence: bool,
) -> ReplicaInput {
    let partitioning = Some(KeyPartitioning {
        assumed_partitions: assumed_partition_count,
        current_partitions: 8,
        may_continue_producer_sequence,
        probed_home_term: 0,
    });
    ReplicaInput::Publish(ShardPublishRequest { partitioning, ..build_publish(request, 1, producer) })
}

#[test]
fn outdated_partitioning_acks_duplicates_and_rejects_new_batches() {
    let mut fixture = Fixture::new_leader(ShardKind::Origin, &[1]);
    fixture.flush_all();
    fixture.step(keyed_publish(1, Some((7, 0)), 8, false));
    fixture.flush_all();
    let retry_ack = acks_in(&fixture.step(keyed_publish(2, Some((7, 0)), 2, false)));
    assert!(retry_ack[0].1.is_duplicate);
    let partitions_changed_rejection = |is_next_in_sequence| {
        [PublishRejection::PartitionsChanged { partition_count: 8, is_next_in_sequence }]
    };
    assert_eq!(
        rejections_in(&fixture.step(keyed_publish(3, Some((7, 1)), 2, false))),
        partitions_changed_rejection(true)
    );
    assert_eq!(
        rejections_in(&fixture.step(keyed_publish(4, Some((7, 2)), 2, false))),
        partitions_changed_rejection(false),
        "out of sequence"
    );
    assert_eq!(
        rejections_in(&fixture.step(keyed_publish(5, Some((9, 2)), 2, false))),
        partitions_changed_rejection(false),
        "not known"
    );
    assert_eq!(
        rejections_in(&fixture.step(keyed_publish(6, None, 2, false))),
        partitions_changed_rejection(false)
    );
    assert_eq!(fixture.frames.len(), 2, "one epoch start, one batch");
}

#[test]
fn producer_continues_sequence_in_new_partition() {
    let mut fixture = Fixture::new_leader(ShardKind::Origin, &[1]);
    fixture.flush_all();
    assert_eq!(
        rejections_in(&fixture.step(keyed_publish(1, Some((7, 5)), 8, false))),
        [PublishRejection::ProducerExpired]
    );
    fixture.step(keyed_publish(2, Some((7, 5)), 8, true));
    fixture.step(keyed_publish(3, Some((7, 6)), 8, false));
    assert_eq!(acks_in(&fixture.flush_all()).len(), 2);
    let out_of_sequence_rejection =
        PublishRejection::OutOfSequence { received_sequence: 8, expected_sequence: 7 };
    assert_eq!(
        rejections_in(&fixture.step(keyed_publish(4, Some((7, 8)), 8, true))),
        [out_of_sequence_rejection]
    );
}

/// A deposed leader may not know that its successor has stored the batch. If the deposed leader rejected the batch, the
/// client would publish a duplicate to another partition.
#[test]
fn rejects_batch_only_after_majority_confirms_leader() {
    let mut fixture = Fixture::new_leader(ShardKind::Origin, &[1, 2, 3]);
    fixture.flush_all();
    let epoch = LeaderEpoch(1);
    fixture.receive(
        2,
        ReplicaMessage::ProbeLogMatch {
            epoch,
            probe_attempt: 1,
            probed_point: LogPoint::START,
            in_doubt: false,
            is_known_to_match: false,
        },
    );
    let out = fixture
        .receive(2, ReplicaMessage::Flushed { epoch, replica_set_version: SetVersion(1), seq: Seq(1) });
    fixture.step(ReplicaInput::Applied(
        applied_through(&out).expect("a majority should have flushed the frame"),
    ));
    let effects = fixture.step(keyed_publish(1, Some((7, 0)), 2, false));
    assert_eq!(rejections_in(&effects), []);
    let confirmation_round = effects.iter().find_map(|effect| match effect {
        ReplicaEffect::Send {
            message: ReplicaMessage::ConfirmLeadership { confirmation_round, .. }, ..
        } => Some(*confirmation_round),
        _ => None,
    });
    let confirmed_message = ReplicaMessage::LeadershipConfirmed {
        epoch: LeaderEpoch(1),
        confirmation_round: confirmation_round.expect("it asks"),
    };
    let partitions_changed_rejection =
        PublishRejection::PartitionsChanged { partition_count: 8, is_next_in_sequence: true };
    assert_eq!(rejections_in(&fixture.receive(2, confirmed_message)), [partitions_changed_rejection]);
    fixture.step(keyed_publish(2, Some((7, 0)), 2, false));
    assert_eq!(
        rejections_in(&fixture.step(keyed_publish(3, Some((7, 5)), 8, false))),
        [],
        "an unknown producer"
    );
    fixture.step(keyed_publish(4, Some((9, 0)), 8, false));
    assert_eq!(rejections_in(&fixture.step(keyed_publish(5, Some((9, 5)), 8, false))), [], "out of sequence");
    let fence_effects = fixture.step(ReplicaInput::Fence { epoch: LeaderEpoch(5) });
    assert_eq!(rejections_in(&fence_effects), vec![PublishRejection::NotLeader; 4]);
}

#[test]
fn detects_retry_in_replayed_frames() {
    let mut old_leader = Fixture::new_leader(ShardKind::Origin, &[1]);
    old_leader.flush_all();
    old_leader.step(ReplicaInput::Publish(build_publish(1, 4, Some((7, 0)))));
    let mut fixture = Fixture::new(ShardKind::Origin);
    for frame in &old_leader.frames {
        fixture.replica.replay(frame).unwrap();
    }
    fixture.make_leader(2, &[1]);
    fixture.replica.load_producer(StreamId(1), Partition(0), ProducerId(7), None, None);
    fixture.flush_all();
    let all_acks = acks_in(&fixture.step(ReplicaInput::Publish(build_publish(1, 4, Some((7, 0))))));
    assert!(all_acks[0].1.is_duplicate && all_acks[0].1.seq == Seq(2));
}

#[test]
fn fenced_leader_stops_committing_and_returns_not_leader() {
    let mut fixture = Fixture::new_leader(ShardKind::Origin, &[1]);
    fixture.flush_all();
    fixture.step(ReplicaInput::Publish(build_publish(1, 1, None)));
    let out = fixture.step(ReplicaInput::Fence { epoch: LeaderEpoch(5) });
    assert_eq!(rejections_in(&out), [PublishRejection::NotLeader]);
    assert!(acks_in(&fixture.flush_to(2)).is_empty(), "a fenced leader acknowledges nothing (fault 38)");
    assert_eq!(fixture.replica.log_positions().committed_seq, Seq(1));
    assert_eq!(
        rejections_in(&fixture.step(ReplicaInput::Publish(build_publish(2, 1, None)))),
        [PublishRejection::NotLeader]
    );
    let out = fixture.step(ReplicaInput::Fence { epoch: LeaderEpoch(4) });
    let rejected_response = FenceResponse::Rejected { epoch: LeaderEpoch(4), promised_epoch: LeaderEpoch(5) };
    assert!(
        matches!(out[..], [ReplicaEffect::RespondToFence(answer)] if answer == rejected_response),
        "a lower fence changes nothing"
    );
    fixture.step(elected_input(4, 1, &[1]));
    assert_eq!(fixture.replica.leader_epoch(), None);
}

/// Without the truncation, a removed replica's uncommitted frames would stay on its disk permanently.
#[test]
fn removed_replica_truncates_uncommitted_frames() {
    let make_removed_input = |epoch| ReplicaInput::RemovedFromReplicaSet { epoch: LeaderEpoch(epoch) };
    let mut fixture = Fixture::new_leader(ShardKind::Origin, &[1, 2, 3]);
    fixture.flush_all();
    assert!(fixture.step(make_removed_input(1)).is_empty(), "it leads in that epoch");
    let out = fixture.step(make_removed_input(2));
    assert!(
        out.iter()
            .any(|effect| matches!(effect, ReplicaEffect::Truncate { last_kept_point: LogPoint::START }))
    );
    assert_eq!(
        (fixture.replica.log_positions(), fixture.replica.promised_epoch()),
        (LogPositions::default(), LeaderEpoch(2))
    );
    assert!(fixture.step(make_removed_input(2)).is_empty(), "there is nothing more");

    // The replica has rejoined the set, or is a learner, but its node does not know that yet.
    let mut fixture = Fixture::new_leader(ShardKind::Origin, &[1, 2, 3]);
    fixture.flush_all();
    fixture.step(ReplicaInput::Fence { epoch: LeaderEpoch(4) });
    assert!(fixture.step(make_removed_input(3)).is_empty());
    fixture.step(elected_input(4, 2, &[2, 3]));
    fixture.step(ReplicaInput::PromiseSynced { epoch: LeaderEpoch(4) });
    assert!(fixture.step(make_removed_input(4)).is_empty());
    assert_eq!(fixture.replica.log_positions().flushed_seq, Seq(1));
}

#[test]
fn replica_removed_before_promise_sync_rejects_fence() {
    let epoch = LeaderEpoch(2);
    let mut fixture = Fixture::new_leader(ShardKind::Origin, &[1, 2, 3]);
    fixture.flush_all();
    fixture.step(ReplicaInput::Fence { epoch });
    fixture.step(ReplicaInput::RemovedFromReplicaSet { epoch });
    let out = fixture.step(ReplicaInput::PromiseSynced { epoch });
    assert!(matches!(out[..], [ReplicaEffect::RespondToFence(FenceResponse::Rejected { .. })]), "{out:?}");
}

#[test]
fn removed_mirror_replica_does_not_apply_uncommitted_frames() {
    let mut origin = Fixture::new_leader(ShardKind::Origin, &[1]);
    origin.flush_all();
    let mut mirror = Fixture::new_leader(ShardKind::Mirror, &[1, 2, 3]);
    mirror.deliver_mirrored(origin.frames[0].clone());
    assert_eq!(applied_through(&mirror.flush_all()), None);
    let out = mirror.step(ReplicaInput::RemovedFromReplicaSet { epoch: LeaderEpoch(2) });
    assert_eq!(applied_through(&out), None);
    assert!(
        out.iter()
            .any(|effect| matches!(effect, ReplicaEffect::Truncate { last_kept_point: LogPoint::START }))
    );
}

#[test]
fn mirror_appends_in_order_and_faults_on_divergence() {
    let mut origin = Fixture::new_leader(ShardKind::Origin, &[1]);
    origin.flush_all();
    for i in 0..4 {
        origin.step(ReplicaInput::Publish(build_publish(i, 2, Some((7, i as i32 * 2)))));
    }
    let mut mirror = Fixture::new_leader(ShardKind::Mirror, &[1]);
    for frame in &origin.frames[..3] {
        mirror.deliver_mirrored(frame.clone());
    }
    mirror.deliver_mirrored(origin.frames[1].clone());
    assert_eq!(mirror.frames, origin.frames[..3], "byte for byte, nothing of its own, nothing twice");
    assert_eq!(applied_through(&mirror.flush_all()), Some(Seq(3)));

    // The origin comes back with a different history from frame 4 on.
    let mut diverged_origin = Fixture::new_leader(ShardKind::Origin, &[1]);
    diverged_origin.flush_all();
    for i in 0..4 {
        diverged_origin.step(ReplicaInput::Publish(build_publish(i + 10, 1, None)));
    }
    let out = mirror.deliver_mirrored(diverged_origin.frames[3].clone());
    assert!(matches!(
        out[..],
        [ReplicaEffect::Fault(ReplicationError::ChainMismatch { seq: Seq(4), last_local_seq: Seq(3) })]
    ));
    assert!(mirror.deliver_mirrored(origin.frames[3].clone()).is_empty(), "a faulted copy takes nothing");
}

/// A mirror's leader drops frames that arrive while it is being re-elected. A link that is unaware of the new epoch
/// goes on to send later frames. The leader must ignore those frames, and not treat them as a gap in its log.
#[test]
fn mirror_ignores_frames_requested_in_earlier_epoch() {
    let mut origin = Fixture::new_leader(ShardKind::Origin, &[1]);
    origin.flush_all();
    for i in 0..3 {
        origin.step(ReplicaInput::Publish(build_publish(i, 1, None)));
    }
    let mut mirror = Fixture::new_leader(ShardKind::Mirror, &[1]);
    let old_epoch = mirror.replica.leader_epoch().expect("it leads");
    mirror.deliver_mirrored(origin.frames[0].clone());
    mirror.step(ReplicaInput::Fence { epoch: LeaderEpoch(9) });
    mirror.step(ReplicaInput::AppendMirrored { epoch: old_epoch, frame: origin.frames[1].clone() });
    mirror.step(ReplicaInput::PromiseSynced { epoch: LeaderEpoch(9) });
    mirror.step(elected_input(9, 1, &[1]));
    assert_eq!(mirror.replica.leader_epoch(), Some(LeaderEpoch(9)));
    assert!(
        mirror
            .step(ReplicaInput::AppendMirrored { epoch: old_epoch, frame: origin.frames[2].clone() })
            .is_empty()
    );
    for frame in &origin.frames[1..] {
        mirror.deliver_mirrored(frame.clone());
    }
    assert_eq!(mirror.frames, origin.frames, "the frames are fetched again");
}

#[test]
fn mirror_rejects_seq_gap() {
    let mut origin = Fixture::new_leader(ShardKind::Origin, &[1]);
    origin.flush_all();
    origin.step(ReplicaInput::Publish(build_publish(1, 1, None)));
    let mut mirror = Fixture::new_leader(ShardKind::Mirror, &[1]);
    let out = mirror.deliver_mirrored(origin.frames[1].clone());
    assert!(matches!(out[..], [ReplicaEffect::Fault(ReplicationError::OutOfOrder { .. })]));
    assert!(mirror.frames.is_empty());
}

#[test]
fn mirror_rejects_frame_without_events() {
    let mut origin = Fixture::new_leader(ShardKind::Origin, &[1]);
    origin.flush_all();
    origin.step(ReplicaInput::Publish(build_publish(1, 1, None)));
    for event_count in [0, 1] {
        let mut mirror = Fixture::new_leader(ShardKind::Mirror, &[1]);
        mirror.deliver_mirrored(origin.frames[0].clone());
        let header = FrameHeader { event_count, ..origin.frames[1].header };
        let frame =
            Frame::build(header, origin.frames[0].header.chain_hash, origin.frames[1].payload.clone());
        let out = mirror.deliver_mirrored(frame);
        let rejected_response =
            matches!(out[..], [ReplicaEffect::Fault(ReplicationError::OutOfOrder { seq: Seq(2), .. })]);
        assert_eq!(rejected_response, event_count == 0, "it would end the process at each start");
    }
}

#[test]
fn mirror_rejects_publishes_and_frames_of_other_shards() {
    let mut mirror = Fixture::new_leader(ShardKind::Mirror, &[1]);
    assert_eq!(
        rejections_in(&mirror.step(ReplicaInput::Publish(build_publish(1, 1, None)))),
        [PublishRejection::NotLeader]
    );
    let other_shard =
        ShardId { origin: Origin { region: RegionId(1), incarnation: Incarnation(2) }, no: ShardNo(3) };
    let mut origin = Replica::recover(
        other_shard,
        LOCAL_NODE,
        Boot(1),
        ShardKind::Origin,
        RecoveredReplicaState::default(),
        16,
    );
    let mut out = Vec::new();
    origin.step(ReplicaInput::Fence { epoch: LeaderEpoch(1) }, NOW, &mut out);
    origin.step(ReplicaInput::PromiseSynced { epoch: LeaderEpoch(1) }, NOW, &mut out);
    origin.step(elected_input(1, 1, &[1]), NOW, &mut out);
    let Some(ReplicaEffect::Append(frame)) = out.pop() else { panic!("expected an EpochStart frame") };
    assert!(matches!(
        mirror.deliver_mirrored(frame)[..],
        [ReplicaEffect::Fault(ReplicationError::OutOfOrder { .. })]
    ));
}

#[test]
fn damaged_replica_does_not_lead() {
    let mut fixture = Fixture::new(ShardKind::Origin);
    fixture.replica.mark_in_doubt_from(Seq(4));
    let out = fixture.make_leader(1, &[1]);
    let reports_possible_loss = out.iter().any(|effect| {
        matches!(
            effect,
            ReplicaEffect::RespondToFence(FenceResponse::Promised { doubt_start_seq: Some(Seq(4)), .. })
        )
    });
    assert!(reports_possible_loss, "it says so to whoever elects");
    assert!(fixture.frames.is_empty());
    assert_eq!(
        rejections_in(&fixture.step(ReplicaInput::Publish(build_publish(1, 1, None)))),
        [PublishRejection::LogDamaged]
    );
}

#[test]
fn trusts_damaged_shard_that_never_had_a_leader() {
    for (kind, stored_frames, never_had_leader, should_lead) in [
        (ShardKind::Origin, 0, true, true),
        (ShardKind::Origin, 0, false, false),
        (ShardKind::Origin, 1, true, false),
    ] {
        let mut fixture = Fixture::new(kind);
        if stored_frames > 0 {
            let mut old_leader = Fixture::new_leader(ShardKind::Origin, &[1]);
            old_leader.flush_all();
            fixture.replica.replay(&old_leader.frames[0]).unwrap();
        }
        fixture.replica.mark_in_doubt_from(Seq(stored_frames + 1));
        let out = fixture.step(ReplicaInput::LatestEpoch { epoch: LeaderEpoch(1), never_had_leader });
        let clears_doubt = |effect: &ReplicaEffect| {
            matches!(effect, ReplicaEffect::WriteDoubtRecord { doubt_start_seq: None })
        };
        assert_eq!(
            out.iter().any(clears_doubt),
            should_lead,
            "clearing the doubt is persisted, as the volume is still damaged"
        );
        fixture.make_leader(2, &[1]);
        assert_eq!(
            fixture.replica.leader_epoch().is_some(),
            should_lead,
            "{kind:?} {stored_frames} {never_had_leader}"
        );
    }
    let mut mirror = Fixture::new(ShardKind::Mirror);
    mirror.replica.mark_in_doubt_from(Seq(1));
    mirror.step(ReplicaInput::LatestEpoch { epoch: LeaderEpoch(1), never_had_leader: true });
    assert_eq!(mirror.replica.doubt_start_seq(), Some(Seq(1)), "another group may have had it written");
}

#[test]
fn hlc_increases_when_new_leader_clock_is_behind() {
    let mut old_leader = Fixture::new_leader(ShardKind::Origin, &[1]);
    old_leader.flush_all();
    old_leader.step(ReplicaInput::Publish(build_publish(1, 1, None)));
    let mut new_leader = Fixture::new(ShardKind::Origin);
    for frame in &old_leader.frames {
        new_leader.replica.replay(frame).unwrap();
    }
    let mut out = Vec::new();
    new_leader.replica.step(ReplicaInput::Fence { epoch: LeaderEpoch(2) }, Timestamp(5), &mut out);
    new_leader.replica.step(ReplicaInput::PromiseSynced { epoch: LeaderEpoch(2) }, Timestamp(5), &mut out);
    new_leader.replica.step(elected_input(2, 1, &[1]), Timestamp(5), &mut out);
    let Some(ReplicaEffect::Append(frame)) = out.pop() else { panic!("expected an EpochStart frame") };
    assert!(frame.header.hlc > old_leader.frames[1].header.hlc);
}

#[test]
fn order_record_is_appended_only_at_the_offset_that_it_states() {
    let mut fixture = Fixture::new_leader(ShardKind::Origin, &[1]);
    fixture.flush_all();
    for (request, offset, is_accepted) in [(1, 0, true), (2, 0, false), (3, 2, false), (4, 1, true)] {
        let mut record = build_publish(request, 1, None);
        record.partition = meridian_types::home::ORDER_PARTITION;
        record.batch = meridian_batch::with_offset_and_epoch(record.batch, Offset(offset), LogEpoch(0));
        let rejections = rejections_in(&fixture.step(ReplicaInput::Publish(record)));
        assert_eq!(rejections.is_empty(), is_accepted, "request {request}");
    }
    assert_eq!(fixture.frames.len(), 3, "one epoch start, two records");
}

#[test]
fn placed_batches_continue_their_lane_and_leave_the_clock_alone() {
    let mut origin = Fixture::new_leader(ShardKind::Origin, &[1]);
    origin.flush_all();
    let context = AppendContext { era: LaneEra { number: 1, is_restoring: true }, ..Default::default() };
    for (previous_end, offset, hlc, rejection) in [
        (0, 10, 5, None),
        (0, 10, 5, None),
        (13, 20, 6, Some(PublishRejection::LaneEndMismatch { lane_end: Offset(12) })),
        (12, 11, 6, Some(PublishRejection::InvalidPosition)),
        (12, u64::MAX, 6, Some(PublishRejection::InvalidPosition)),
        (12, 20, 5, Some(PublishRejection::InvalidPosition)),
        (12, 20, u64::MAX, Some(PublishRejection::HlcInFuture)),
        (12, 20, 6, None),
    ] {
        let position = Some(BatchPosition {
            previous_end: Offset(previous_end),
            offset: Offset(offset),
            original_hlc: Some(Hlc(hlc)),
        });
        let publish = ShardPublishRequest { position, ..build_publish(1, 2, None) };
        let effects = origin.step(ReplicaInput::PublishInContext(publish, context));
        assert_eq!(rejections_in(&effects).pop(), rejection);
        assert!(acks_in(&effects).is_empty(), "nothing is committed");
    }
    assert_eq!((acks_in(&origin.flush_all()).len(), origin.frames.len()), (3, 3));
    assert_eq!(origin.replica.last_hlc().time(), NOW);

    let mut mirror = Fixture::new_leader(ShardKind::Mirror, &[1]);
    for frame in &origin.frames {
        mirror.deliver_mirrored(frame.clone());
    }
    assert_eq!(mirror.frames, origin.frames);
    mirror.replica.log.truncate(Seq(2));
    assert_eq!(mirror.replica.next_offset(StreamId(1), Partition(0)), Offset(12));
}
