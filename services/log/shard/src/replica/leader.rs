//! Implements the leader role: publishes, majority commit, acknowledgements and linearizable reads.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use meridian_batch::{
    BatchView, IdempotentProducer, RESTORED_BATCH_EPOCH, epoch_for_home_revision, with_offset_and_epoch,
};
use meridian_storage::index::{ProducerState, RecentProducerBatch};
use meridian_storage::{ChainHash, Frame, FrameHeader, FrameKind, HeaderExtension};
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{
    Hlc, Lane, LeaderEpoch, NodeId, Offset, Origin, Partition, Seq, SetVersion, StreamId, TenantId, Timestamp,
};

use super::{Replica, ReplicaRole, ShardKind};
use crate::message::{LogPoint, ReplicaMessage};
use crate::producers::ProducerKey;
use crate::replica_set::QuorumTracker;
use crate::{
    AppendContext, KeyPartitioning, ProducerCache, PublishAck, PublishRejection, ReplicaEffect, RequestId,
    SequenceCheck, ShardElectionResult, ShardPublishRequest, StoreStateRowsRequest, invariants,
};

/// A publish whose frame is appended but not yet committed.
#[derive(Clone, Copy, Debug)]
struct PendingAck {
    request_id: RequestId,
    ack: PublishAck,
}

/// A request that waits for a majority to confirm that this replica still leads.
#[derive(Clone, Debug)]
struct PendingLeadershipConfirmation {
    request_id: RequestId,
    confirmation_round: u64,
    /// The effect to emit once this replica's leadership is confirmed.
    response: ReplicaEffect,
}

/// An unapplied batch that was already in the log when this replica became leader.
#[derive(Clone, Copy, Debug)]
struct PreviousLeaderBatch {
    producer: IdempotentProducer,
    event_count: u32,
    offset_seq_and_hlc: (Offset, Seq, Hlc),
}

#[derive(Debug)]
pub(super) struct Leader {
    pub epoch: LeaderEpoch,
    pub quorum: QuorumTracker,
    /// The lowest seq that this leader may commit. In the origin region, this is the first frame of the leader's epoch.
    /// In a mirror, it is the last frame that was applied when the replica became leader.
    pub first_committable_seq: Seq,
    /// Once a majority has flushed this seq, the current replica set has every frame that an earlier replica set may
    /// have committed.
    pub majority_catch_up_target_seq: Seq,
    /// Producer state that covers every appended frame. It comes from the index, from batches that earlier leaders
    /// appended, and from this leader's appends. The cache is rebuilt in each epoch, so a truncation never has to roll
    /// it back.
    pub producers: ProducerCache,
    previous_leader_batches: BTreeMap<ProducerKey, Vec<PreviousLeaderBatch>>,
    /// Publishes that wait for their frames to commit, sorted by seq.
    pending_acks: VecDeque<PendingAck>,
    /// Retries whose original batch is not committed yet. The list is short and unordered.
    pending_duplicate_acks: Vec<PendingAck>,
    pending_confirmations: VecDeque<PendingLeadershipConfirmation>,
    confirmation_round: u64,
    confirmed_round_by_node: BTreeMap<NodeId, u64>,
    /// The learners (non-voting replicas) that have applied more frames than this leader, each with its last applied
    /// seq. Used only in mirror shards. The leader notifies each learner once it has caught up with that learner.
    pub learners_ahead_of_leader: BTreeMap<NodeId, Seq>,
}

impl Leader {
    /// Caches a producer's state from the index, and adds the producer's batches that earlier leaders appended but that
    /// are not yet applied.
    pub fn load_producer(
        &mut self,
        key: ProducerKey,
        state: Option<ProducerState>,
        past_state: Option<(Origin, ProducerState)>,
        applied: Seq,
    ) {
        let (stream, partition, id) = key;
        self.producers.evict_if_due(applied);
        self.producers.load(stream, partition, id, state);
        if let Some(past_state) = past_state {
            self.producers.load_past_incarnation_state(stream, partition, id, past_state);
        }
        for batch in self.previous_leader_batches.get(&key).into_iter().flatten() {
            // Record only unapplied batches, because the producer state loaded from the index already includes the
            // applied ones.
            if batch.offset_seq_and_hlc.1 > applied {
                self.producers.record_append(
                    (stream, partition),
                    batch.producer,
                    batch.event_count,
                    batch.offset_seq_and_hlc,
                );
            }
        }
    }

    pub fn evict_applied_producer_state(&mut self, applied: Seq) {
        self.producers.evict(applied);
        if applied >= self.first_committable_seq {
            // Forget the batches inherited from earlier leaders once they are applied, because they can then be looked
            // up in the index.
            self.previous_leader_batches
                .retain(|_, batches| batches.iter().any(|batch| batch.offset_seq_and_hlc.1 > applied));
        }
    }

    /// Acknowledges a request once the log's last frame, which `ack` describes, is committed.
    pub fn await_commit(&mut self, request_id: RequestId, ack: PublishAck) {
        self.pending_acks.push_back(PendingAck { request_id, ack });
    }

    pub fn acknowledge_committed(&mut self, committed_seq: Seq, out: &mut Vec<ReplicaEffect>) {
        let to_ack_effect =
            |pending: &PendingAck| ReplicaEffect::Ack { request_id: pending.request_id, ack: pending.ack };
        while let Some(pending) = self.pending_acks.pop_front_if(|pending| pending.ack.seq <= committed_seq) {
            out.push(to_ack_effect(&pending));
        }
        out.extend(
            self.pending_duplicate_acks
                .extract_if(.., |pending| pending.ack.seq <= committed_seq)
                .map(|pending| to_ack_effect(&pending)),
        );
    }

    /// Returns the IDs of all requests that await a response.
    pub fn pending_requests(&self) -> impl Iterator<Item = RequestId> {
        let awaiting_confirmation =
            self.pending_confirmations.iter().map(|confirmation| confirmation.request_id);
        self.pending_acks
            .iter()
            .chain(&self.pending_duplicate_acks)
            .map(|pending| pending.request_id)
            .chain(awaiting_confirmation)
    }
}

impl Replica {
    pub(super) fn become_leader(
        &mut self,
        election: ShardElectionResult,
        now: Timestamp,
        out: &mut Vec<ReplicaEffect>,
    ) {
        self.step_down(out);
        let mut previous_leader_batches: BTreeMap<ProducerKey, Vec<PreviousLeaderBatch>> = BTreeMap::new();
        for frame in self.log.unapplied_frames() {
            if let (Some((stream, partition)), Some(producer)) = (frame.lane, frame.producer) {
                let offset_seq_and_hlc =
                    (frame.base_offset, frame.timestamped_point.point.seq, frame.timestamped_point.hlc);
                let batch =
                    PreviousLeaderBatch { producer, event_count: frame.event_count, offset_seq_and_hlc };
                previous_leader_batches.entry((stream, partition, producer.id)).or_default().push(batch);
            }
        }
        let log_end_seq = self.log_end().seq;
        let first_committable_seq = match self.kind {
            ShardKind::Origin => log_end_seq.next(),
            // A mirror's frames are already committed in the origin, whichever node leads here.
            ShardKind::Mirror => self.log_positions.applied_seq,
        };
        let mut followers: BTreeSet<NodeId> = election.replica_set.members.iter().copied().collect();
        followers.extend(
            std::mem::take(&mut self.probes_received_before_leading)
                .into_iter()
                .filter(|(_, epoch)| *epoch == election.epoch)
                .map(|(node, _)| node),
        );
        followers.remove(&self.local_node);
        for to in followers {
            out.push(ReplicaEffect::Send {
                to,
                message: ReplicaMessage::NewLeader { epoch: election.epoch },
            });
        }
        self.role = ReplicaRole::Leader(Box::new(Leader {
            epoch: election.epoch,
            quorum: QuorumTracker::new(self.local_node, election.replica_set, self.log_positions.flushed_seq),
            first_committable_seq,
            majority_catch_up_target_seq: first_committable_seq.max(log_end_seq),
            producers: ProducerCache::new(self.max_cached_producers),
            previous_leader_batches,
            pending_acks: VecDeque::new(),
            pending_duplicate_acks: Vec::new(),
            pending_confirmations: VecDeque::new(),
            confirmation_round: 0,
            confirmed_round_by_node: BTreeMap::new(),
            learners_ahead_of_leader: BTreeMap::new(),
        }));
        if self.kind == ShardKind::Origin {
            let header = FrameHeader {
                kind: FrameKind::EpochStart,
                log_epoch: election.epoch.in_origin(),
                ..self.frame_header_template(now)
            };
            self.append(Frame::build(header, self.log_end().chain_hash, bytes::Bytes::new()), out);
        }
        self.commit_and_apply(out);
    }

    /// Appends a batch, unless it is a duplicate or `may_append` is false.
    pub(super) fn publish(
        &mut self,
        publish: ShardPublishRequest,
        may_append: bool,
        context: AppendContext,
        now: Timestamp,
        out: &mut Vec<ReplicaEffect>,
    ) {
        let ShardPublishRequest {
            request_id,
            tenant,
            stream,
            partition,
            batch,
            event_count,
            producer,
            partitioning,
            position,
            keys: _,
        } = publish;
        let mut send_rejection =
            |rejection| out.push(ReplicaEffect::Reject { request_id, reason: rejection });
        if self.in_doubt_state.is_some() && matches!(self.role, ReplicaRole::Idle) {
            return send_rejection(PublishRejection::LogDamaged);
        }
        if !self.accepts_writes() || self.kind != ShardKind::Origin {
            return send_rejection(PublishRejection::NotLeader);
        }
        let committed_seq = self.log_positions.committed_seq;
        let ReplicaRole::Leader(leader) = &mut self.role else {
            return send_rejection(PublishRejection::NotLeader);
        };
        let epoch = leader.epoch;
        let lane = Lane { stream, partition: partition.logical(), origin: self.shard.origin };
        let lane_end = self.log.next_offset((stream, partition));
        if let Some(position) = position
            && position.offset.0.saturating_add(u64::from(event_count)) <= lane_end.0
        {
            let tip = self.log.tip();
            let ack = PublishAck {
                lane,
                base_offset: position.offset,
                seq: tip.point.seq,
                hlc: tip.hlc,
                is_duplicate: true,
            };
            leader.pending_duplicate_acks.push(PendingAck { request_id, ack });
            return leader.acknowledge_committed(committed_seq, out);
        }
        let mut is_next_in_sequence = false;
        if let Some(producer) = producer.filter(|_| position.is_none()) {
            match leader.producers.check_sequence(stream, partition, producer, event_count) {
                SequenceCheck::NextInSequence => is_next_in_sequence = true,
                SequenceCheck::ProducerExpired
                    if partitioning
                        .is_some_and(|partitioning| partitioning.may_continue_producer_sequence) => {}
                SequenceCheck::ProducerExpired | SequenceCheck::OutOfSequence(_)
                    if !may_append || partitioning.is_some_and(|c| c.is_outdated()) => {}
                SequenceCheck::Duplicate(original_batch) => {
                    let ack = PublishAck {
                        lane,
                        base_offset: original_batch.base_offset,
                        seq: original_batch.seq,
                        hlc: original_batch.hlc,
                        is_duplicate: true,
                    };
                    // Never acknowledge a retried batch before the original batch has committed.
                    if invariants::may_acknowledge_duplicate(original_batch.seq, committed_seq) {
                        out.push(ReplicaEffect::Ack { request_id, ack });
                    } else {
                        leader.pending_duplicate_acks.push(PendingAck { request_id, ack });
                    }
                    return;
                }
                // The batch duplicates one that an earlier incarnation of the region stored. All frames of an earlier
                // incarnation are committed, so acknowledge immediately.
                SequenceCheck::DuplicateFromPastIncarnation(
                    origin,
                    RecentProducerBatch { base_offset, seq, hlc, .. },
                ) => {
                    let lane = Lane { origin, ..lane };
                    let ack = PublishAck { lane, base_offset, seq, hlc, is_duplicate: true };
                    return out.push(ReplicaEffect::Ack { request_id, ack });
                }
                SequenceCheck::Fenced(current_epoch) => {
                    return send_rejection(PublishRejection::ProducerFenced {
                        received_epoch: producer.epoch,
                        current_epoch,
                    });
                }
                SequenceCheck::ProducerExpired => {
                    match leader
                        .producers
                        .accepts_sequence_gap((stream, partition, producer.id), producer.base_sequence.get())
                    {
                        Some(true) => {}
                        Some(false) => return send_rejection(PublishRejection::NotLeader),
                        None => {
                            return self.reject_after_confirming_leadership(
                                request_id,
                                PublishRejection::ProducerExpired,
                                out,
                            );
                        }
                    }
                }
                SequenceCheck::OutOfSequence(expected_sequence) => {
                    let rejection = PublishRejection::OutOfSequence {
                        received_sequence: producer.base_sequence.get(),
                        expected_sequence,
                    };
                    return self.reject_after_confirming_leadership(request_id, rejection, out);
                }
            }
        }
        if let Some(KeyPartitioning { assumed_partitions, current_partitions, .. }) =
            partitioning.filter(KeyPartitioning::is_outdated)
        {
            if let Some(producer) = producer {
                let next_sequence = producer.base_sequence.plus(event_count).get();
                let key = (stream, partition, producer.id);
                leader.producers.forget_gap_attempt(key, next_sequence);
                // The batch is being given up, so a delayed attempt must not count as its retry.
                if assumed_partitions == 0 {
                    leader.producers.forget_gap_attempt(key, producer.base_sequence.get());
                }
            }
            let rejection = PublishRejection::PartitionsChanged {
                partition_count: current_partitions,
                is_next_in_sequence,
            };
            return self.reject_after_confirming_leadership(request_id, rejection, out);
        }
        if !may_append {
            return self.reject_after_confirming_leadership(request_id, PublishRejection::RegionLeaving, out);
        }
        let template = self.frame_header_template(now);
        if let Some(position) = position
            && let Err(reason) = self.log.check_position((stream, partition), position, context, template.hlc)
        {
            return out.push(ReplicaEffect::Reject { request_id, reason });
        }
        let base_offset =
            position.map_or(lane_end.advanced_to_era(context.era.number), |position| position.offset);
        // An order record depends on the previous record, so its batch states the offset that it must get. Reject the
        // record if the offset differs, because its writer is then out of date.
        if lane.partition == ORDER_PARTITION
            && position.is_none()
            && !BatchView::new(&batch).is_ok_and(|view| view.base_offset() == base_offset)
        {
            return out.push(ReplicaEffect::Reject { request_id, reason: PublishRejection::NotLeader });
        }
        let log_epoch = epoch.in_origin();
        let header = FrameHeader {
            kind: FrameKind::Events,
            log_epoch,
            tenant,
            stream,
            partition,
            base_offset,
            event_count,
            extension: HeaderExtension {
                hole_len: base_offset.0 - lane_end.0,
                original_hlc: position.and_then(|position| position.original_hlc).unwrap_or(Hlc::ZERO),
                ..HeaderExtension::default()
            },
            ..template
        };
        let frame = Frame::build(
            header,
            self.log_end().chain_hash,
            with_offset_and_epoch(
                batch,
                base_offset,
                match position.and_then(|position| position.original_hlc) {
                    Some(_) => RESTORED_BATCH_EPOCH,
                    None => context.home_revision.map_or(log_epoch, epoch_for_home_revision),
                },
            ),
        );
        let FrameHeader { seq, hlc, .. } = frame.header;
        if let ReplicaRole::Leader(leader) = &mut self.role {
            let ack = PublishAck { lane, base_offset, seq, hlc, is_duplicate: false };
            leader.pending_acks.push_back(PendingAck { request_id, ack });
            if let Some(producer) = producer {
                leader.producers.record_append(
                    (stream, partition),
                    producer,
                    event_count,
                    (base_offset, seq, hlc),
                );
            }
        }
        self.append(frame, out);
    }

    /// Rejects a batch, but only after a majority confirms that this replica still leads. A deposed leader may be
    /// unaware that the batch is stored, and its rejection would make the client publish a duplicate.
    fn reject_after_confirming_leadership(
        &mut self,
        request_id: RequestId,
        rejection: PublishRejection,
        out: &mut Vec<ReplicaEffect>,
    ) {
        self.confirm_leadership(request_id, ReplicaEffect::Reject { request_id, reason: rejection }, out);
    }

    /// Appends a frame of state rows (such as consumer group state), which belongs to no lane. It is acknowledged like
    /// a batch.
    pub(super) fn store_state_rows(
        &mut self,
        rows: StoreStateRowsRequest,
        now: Timestamp,
        out: &mut Vec<ReplicaEffect>,
    ) {
        let StoreStateRowsRequest { request_id, tenant, payload } = rows;
        let is_ready = self.accepts_writes() && self.kind == ShardKind::Origin;
        let (header, chain) = (self.frame_header_template(now), self.log_end().chain_hash);
        let ReplicaRole::Leader(leader) = &mut self.role else {
            return out.push(ReplicaEffect::Reject { request_id, reason: PublishRejection::NotLeader });
        };
        if !is_ready {
            return out.push(ReplicaEffect::Reject { request_id, reason: PublishRejection::NotLeader });
        }
        let log_epoch = leader.epoch.in_origin();
        let header = FrameHeader { kind: FrameKind::CursorCommit, log_epoch, tenant, ..header };
        let frame = Frame::build(header, chain, payload);
        let FrameHeader { seq, hlc, base_offset, .. } = frame.header;
        let ack = PublishAck { lane: frame.header.lane(), base_offset, seq, hlc, is_duplicate: false };
        leader.pending_acks.push_back(PendingAck { request_id, ack });
        self.append(frame, out);
    }

    /// Appends a frame from a mirror link.
    ///
    /// A frame that was requested in an earlier epoch is ignored, and is not treated as a gap in the log. The link
    /// requests it again once it learns of the current epoch.
    pub(super) fn append_mirrored_frame(
        &mut self,
        epoch: LeaderEpoch,
        frame: Frame,
        out: &mut Vec<ReplicaEffect>,
    ) {
        let is_mirror_leader = self.leader_epoch() == Some(epoch) && self.kind == ShardKind::Mirror;
        if !is_mirror_leader || self.is_faulted || frame.header.seq <= self.log_end().seq {
            // Ignore the frame if this replica must not append it, or if it is a duplicate. A duplicate needs no
            // check, because the stored copy was verified on arrival.
            return;
        }
        if let Err(error) = self.log.check_next_frame(&frame) {
            self.is_faulted = true;
            return out.push(ReplicaEffect::Fault(error));
        }
        self.append(frame, out);
        self.prompt_learners_to_probe_again(out);
    }

    /// Asks each learner (non-voting replica) that was ahead of this leader to probe again, once the leader's log has
    /// caught up with the learner's.
    pub(super) fn prompt_learners_to_probe_again(&mut self, out: &mut Vec<ReplicaEffect>) {
        let log_end_seq = self.log_end().seq;
        if let ReplicaRole::Leader(leader) = &mut self.role {
            let epoch = leader.epoch;
            for (to, _) in leader.learners_ahead_of_leader.extract_if(.., |_, seq| *seq <= log_end_seq) {
                out.push(ReplicaEffect::Send { to, message: ReplicaMessage::NewLeader { epoch } });
            }
        }
    }

    /// Returns the header fields that are common to every frame that this leader writes.
    pub(super) fn frame_header_template(&self, now: Timestamp) -> FrameHeader {
        let hlc = self.log.tip().hlc;
        FrameHeader {
            kind: FrameKind::Tick,
            origin: self.shard.origin,
            shard: self.shard.no,
            seq: self.log_end().seq.next(),
            log_epoch: self.log_end().epoch,
            hlc: invariants::next_hlc(hlc, now),
            tenant: TenantId(0),
            stream: StreamId(0),
            partition: Partition(0),
            base_offset: Offset::ZERO,
            event_count: 0,
            payload_len: 0,
            payload_crc: 0,
            extension: Default::default(),
            chain_hash: ChainHash::GENESIS,
        }
    }

    /// Responds to a follower's probe, and starts to feed the follower if the logs match at `probed_point`.
    pub(super) fn on_log_match_probe(
        &mut self,
        node: NodeId,
        epoch: LeaderEpoch,
        (probe_attempt, probed_point, in_doubt): (u32, LogPoint, bool),
        applied_point: Option<LogPoint>,
        out: &mut Vec<ReplicaEffect>,
    ) {
        let log_end_seq = self.log_end().seq;
        // Find the newest frame that both logs may have in common. Because epochs never decrease within a log, neither
        // the seq nor the epoch of that frame can exceed those of the probed point.
        let candidate_match_point = match probed_point.seq {
            Seq::ZERO => Some(LogPoint::START),
            seq => self.log.newest_log_point_up_to(seq, probed_point.epoch).or(applied_point),
        };
        let leader = match &mut self.role {
            ReplicaRole::Leader(leader) if leader.epoch == epoch => leader,
            _ => {
                self.probes_received_before_leading.insert(node, epoch);
                return;
            }
        };
        if in_doubt {
            leader.quorum.forget_node(node);
        }
        // Do not respond if the frame to compare with the follower's probe was trimmed or is unreadable.
        let Some(candidate_match_point) = candidate_match_point else { return };
        if candidate_match_point != probed_point {
            let message =
                ReplicaMessage::LogMismatch { epoch, probe_attempt, leader_point: candidate_match_point };
            return out.push(ReplicaEffect::Send { to: node, message });
        }
        leader.quorum.mark_log_matched(node);
        let confirmation_round = leader.confirmation_round;
        let has_pending_reads = leader.pending_confirmations.back().is_some();
        out.push(ReplicaEffect::Send {
            to: node,
            message: ReplicaMessage::LogMatch {
                epoch,
                probe_attempt,
                last_common_point: probed_point,
                leader_end_seq: Some(log_end_seq),
            },
        });
        out.push(ReplicaEffect::StartFeeding { to: node, epoch, after_seq: probed_point.seq });
        if has_pending_reads {
            out.push(ReplicaEffect::Send {
                to: node,
                message: ReplicaMessage::ConfirmLeadership { epoch, confirmation_round },
            });
        }
        self.commit_and_apply(out);
    }

    pub(super) fn on_peer_flushed(
        &mut self,
        node: NodeId,
        epoch: LeaderEpoch,
        set: SetVersion,
        seq: Seq,
        out: &mut Vec<ReplicaEffect>,
    ) {
        let log_end_seq = self.log_end().seq;
        let ReplicaRole::Leader(leader) = &mut self.role else { return };
        let is_current_epoch_and_set = leader.epoch == epoch && leader.quorum.replica_set().version == set;
        if is_current_epoch_and_set
            && self.kind == ShardKind::Mirror
            && leader.quorum.flushed_seq_of(node).is_none()
        {
            // A node whose log is not yet matched with the leader's sends a flush report only if it has applied more
            // frames than the leader. If the node is still ahead, it may have the only copy of those frames, so step
            // down to let it lead. If the node is a learner, which cannot lead, only record its seq.
            if seq <= log_end_seq {
                return out
                    .push(ReplicaEffect::Send { to: node, message: ReplicaMessage::NewLeader { epoch } });
            }
            if leader.quorum.replica_set().members.contains(&node) {
                return self.step_down(out);
            }
            leader.learners_ahead_of_leader.insert(node, seq);
            return;
        }
        if is_current_epoch_and_set && node != self.local_node {
            leader.quorum.record_flush(node, seq.min(log_end_seq));
            self.commit_and_apply(out);
        }
    }

    /// Responds with the last committed seq, after a majority confirms that this replica still leads.
    pub(super) fn read_committed_seq(&mut self, request_id: RequestId, out: &mut Vec<ReplicaEffect>) {
        let committed_seq = self.log_positions.committed_seq;
        self.confirm_leadership(request_id, ReplicaEffect::ReadConfirmed { request_id, committed_seq }, out);
    }

    /// Starts a new round of leadership confirmation, and emits `response` once a majority has answered. That proves
    /// that no other replica had become leader before this call.
    fn confirm_leadership(
        &mut self,
        request_id: RequestId,
        response: ReplicaEffect,
        out: &mut Vec<ReplicaEffect>,
    ) {
        let (ready, local_node) = (self.accepts_writes(), self.local_node);
        let ReplicaRole::Leader(leader) = &mut self.role else {
            return out.push(ReplicaEffect::Reject { request_id, reason: PublishRejection::NotLeader });
        };
        if !ready {
            return out.push(ReplicaEffect::Reject { request_id, reason: PublishRejection::NotLeader });
        }
        leader.confirmation_round += 1;
        let (epoch, confirmation_round) = (leader.epoch, leader.confirmation_round);
        leader.pending_confirmations.push_back(PendingLeadershipConfirmation {
            request_id,
            confirmation_round,
            response,
        });
        for &to in leader.quorum.replica_set().members.iter().filter(|&&node| node != local_node) {
            out.push(ReplicaEffect::Send {
                to,
                message: ReplicaMessage::ConfirmLeadership { epoch, confirmation_round },
            });
        }
        self.on_leadership_confirmed(local_node, epoch, confirmation_round, out);
    }

    pub(super) fn on_leadership_confirmed(
        &mut self,
        node: NodeId,
        epoch: LeaderEpoch,
        confirmation_round: u64,
        out: &mut Vec<ReplicaEffect>,
    ) {
        let ReplicaRole::Leader(leader) = &mut self.role else { return };
        if leader.epoch != epoch {
            return;
        }
        let latest_confirmed_round = leader.confirmed_round_by_node.entry(node).or_default();
        *latest_confirmed_round = confirmation_round.max(*latest_confirmed_round);
        let rounds_by_node = &leader.confirmed_round_by_node;
        let majority_confirmed_round = leader
            .quorum
            .highest_value_reached_by_majority(|node| rounds_by_node.get(&node).copied().unwrap_or(0));
        while let Some(confirmation) = leader
            .pending_confirmations
            .pop_front_if(|confirmation| confirmation.confirmation_round <= majority_confirmed_round)
        {
            out.push(confirmation.response);
        }
    }
}
