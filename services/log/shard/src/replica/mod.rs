//! The state machine that replicates one shard on one node. It does no I/O.
//!
//! `step` consumes a [`ReplicaInput`] and produces an ordered list of [`ReplicaEffect`]s. The replica buffers no
//! frames. It alone decides what is appended, truncated, committed, applied and acknowledged.
//!
//! These invariants hold even if inputs are reordered, duplicated or lost:
//! - After promising an epoch in response to a fence, the replica appends, reports, counts, confirms and acknowledges
//!   nothing in a lower epoch.
//! - The replica responds to a fence with its synced log end, and only after the promise is synced.
//! - The replica never truncates applied frames, because they are committed.

mod copy;
mod doubt;
mod follower;
mod leader;
mod log;
mod refill;
mod removed;
mod seal;

use std::collections::BTreeMap;

use meridian_batch::IdempotentProducer;
use meridian_storage::index::{LastAppliedFrame, ProducerState};
use meridian_storage::{ChainHash, DroppedFrameRun, EpochPromise, Frame, FrameKind};
use meridian_types::{
    Boot, Hlc, LeaderEpoch, LogEpoch, NodeId, Offset, Origin, Partition, ProducerId, Seq, ShardId, StreamId,
    Timestamp,
};

use crate::effects::batch_in_frame;
use crate::message::{LogPoint, ReplicaMessage};
use crate::{
    FenceResponse, LogPositions, PublishRejection, ReplicaEffect, ReplicaInput, ReplicationError,
    ShardElectionResult, invariants,
};
use doubt::{InDoubtState, UnsureState};
use follower::Follower;
use leader::Leader;
use log::{LogMetadata, TimestampedLogPoint};
pub use refill::{LaneMarker, LogCopy, RefillError, RefillStep};
pub use seal::LogOutline;

/// Whether this region is the shard's origin or mirrors it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShardKind {
    /// This region is the origin. The leader accepts publishes and writes its epoch into the log.
    Origin,
    /// This region mirrors the shard. The leader appends only frames that the origin committed.
    Mirror,
}

/// The persisted state from which a replica starts.
#[derive(Clone, Debug, Default)]
pub struct RecoveredReplicaState {
    /// The last applied frame. `None` if nothing is applied.
    pub last_applied_frame: Option<LastAppliedFrame>,
    /// The next offset of each lane, as of the last applied frame.
    pub next_offsets: BTreeMap<(StreamId, Partition), Offset>,
    /// The highest promised epoch in the volume. The replica ignores leaders of earlier epochs.
    pub promised_epoch: LeaderEpoch,
}

#[derive(Debug)]
enum ReplicaRole {
    /// The replica neither leads nor follows. It appends no frames, counts towards no majority and acknowledges
    /// nothing.
    Idle,
    Follower(Follower),
    Leader(Box<Leader>),
}

/// The replication state machine of one shard on one node.
#[derive(Debug)]
pub struct Replica {
    shard: ShardId,
    local_node: NodeId,
    boot_number: Boot,
    kind: ShardKind,
    role: ReplicaRole,
    promised_epoch: LeaderEpoch,
    /// The highest promised epoch that is synced to the volume.
    synced_promised_epoch: LeaderEpoch,
    /// Whether an election's fence request for `promised_epoch` still awaits its response.
    is_fence_response_pending: bool,
    /// An election result that is deferred until the promise for its epoch is synced to the volume.
    pending_election: Option<ShardElectionResult>,
    /// The last epoch in which this replica led. It never leads twice in one epoch.
    last_led_epoch: LeaderEpoch,
    /// The last epoch in which this replica led or followed.
    last_active_epoch: LeaderEpoch,
    /// The number of the last probe (a follower's query for where its log matches the leader's).
    log_match_probe_attempts: u32,
    /// Followers whose `ProbeLogMatch` arrived before this replica learnt that it is the leader in the probe's epoch. This
    /// replica sends each of them `NewLeader` once it starts to lead.
    probes_received_before_leading: BTreeMap<NodeId, LeaderEpoch>,
    log: LogMetadata,
    log_positions: LogPositions,
    /// Number of producers that a leader caches in memory.
    max_cached_producers: usize,
    /// Set while damage may have destroyed the end of the log.
    in_doubt_state: Option<InDoubtState>,
    unsure_state: Option<UnsureState>,
    has_just_restarted: bool,
    /// Whether corruption may have destroyed the record of this replica's promise to ignore earlier epochs. `doubt.rs`
    /// explains how the replica recovers.
    epoch_promise_maybe_lost: bool,
    /// The highest epoch of the fence requests that await an answer. A replica that may have lost an earlier promise
    /// defers its answer until the placement group reports the latest epoch.
    deferred_fence_epoch: Option<LeaderEpoch>,
    /// The last epoch in which a refill began.
    refill_epoch: Option<LeaderEpoch>,
    is_faulted: bool,
}

impl Replica {
    /// Creates a replica from the state in the index. [`Replica::replay`] then adds the later frames from the volume.
    pub fn recover(
        shard: ShardId,
        local_node: NodeId,
        boot_number: Boot,
        kind: ShardKind,
        recovery: RecoveredReplicaState,
        max_cached_producers: usize,
    ) -> Self {
        let applied_tip = recovery.last_applied_frame.map_or_else(TimestampedLogPoint::default, |mark| {
            TimestampedLogPoint {
                point: LogPoint { seq: mark.seq, epoch: mark.log_epoch, chain_hash: mark.chain_hash },
                hlc: mark.hlc,
            }
        });
        let seq = applied_tip.point.seq;
        let mut replica = Self {
            shard,
            local_node,
            boot_number,
            kind,
            role: ReplicaRole::Idle,
            promised_epoch: recovery.promised_epoch,
            synced_promised_epoch: recovery.promised_epoch,
            is_fence_response_pending: false,
            pending_election: None,
            last_led_epoch: LeaderEpoch(0),
            last_active_epoch: LeaderEpoch(0),
            // Derive the first attempt number from the boot count, so that a late response to a probe from before a
            // restart cannot match a new probe.
            log_match_probe_attempts: (boot_number.0 as u32).wrapping_sub(1) << 16,
            probes_received_before_leading: BTreeMap::new(),
            log: LogMetadata::new(shard, applied_tip, recovery.next_offsets),
            // Applied frames are always committed and flushed.
            log_positions: LogPositions {
                appended_seq: seq,
                flushed_seq: seq,
                committed_seq: seq,
                applied_seq: seq,
            },
            max_cached_producers,
            in_doubt_state: None,
            unsure_state: None,
            has_just_restarted: true,
            epoch_promise_maybe_lost: false,
            deferred_fence_epoch: None,
            refill_epoch: None,
            is_faulted: false,
        };
        replica.restore_promise_from_log();
        replica
    }

    /// Restores the next frame from the volume into the replica's log. The frame is one that was flushed but not yet
    /// applied.
    ///
    /// # Errors
    /// Fails if the frame does not continue the log. The volume is then damaged at that frame, and the replica is put
    /// in doubt.
    pub fn replay(&mut self, frame: &Frame) -> Result<(), ReplicationError> {
        self.log.check_next_frame(frame).inspect_err(|_| self.mark_in_doubt_from(frame.header.seq))?;
        self.log.append(&frame.header, idempotent_producer_of(frame));
        self.log_positions.appended_seq = frame.header.seq;
        self.log_positions.flushed_seq = frame.header.seq;
        self.restore_promise_from_log();
        self.log_positions.assert_ordered();
        Ok(())
    }

    /// Restores a checkpoint from the volume. The index must have applied it, and all earlier frames.
    pub(crate) fn replay_checkpoint(&mut self, run: &DroppedFrameRun) {
        self.log.mark_applied(self.log_positions.appended_seq);
        self.advance_log_past(run);
        self.restore_promise_from_log();
    }

    /// Raises the promised epoch to the epoch of the log's last frame, in case damage destroyed the record of the
    /// election promise. A replica accepts a frame only after promising its epoch, so this promise must have been made.
    fn restore_promise_from_log(&mut self) {
        if self.kind == ShardKind::Origin {
            let log_epoch = LeaderEpoch(self.log.tip().point.epoch.0);
            self.promised_epoch = self.promised_epoch.max(log_epoch);
            self.synced_promised_epoch = self.synced_promised_epoch.max(log_epoch);
        }
    }

    /// Returns whether [`Replica::load_producer`] must be called before a batch from this producer is published.
    pub fn must_load_producer(&self, stream: StreamId, partition: Partition, id: ProducerId) -> bool {
        matches!(&self.role, ReplicaRole::Leader(leader) if !leader.producers.contains(stream, partition, id))
    }

    /// Returns the producers' state, if this replica leads the shard.
    pub(crate) fn producers_mut(&mut self) -> Option<&mut crate::producers::ProducerCache> {
        match &mut self.role {
            ReplicaRole::Leader(leader) => Some(&mut leader.producers),
            _ => None,
        }
    }

    /// Gives the leader a producer's `state`, which the caller read from the index as of the last applied frame.
    /// `past_state` is the producer's state in the same shard of an earlier incarnation, if any.
    pub fn load_producer(
        &mut self,
        stream: StreamId,
        partition: Partition,
        id: ProducerId,
        state: Option<ProducerState>,
        past_state: Option<(Origin, ProducerState)>,
    ) {
        if let ReplicaRole::Leader(leader) = &mut self.role {
            leader.load_producer((stream, partition, id), state, past_state, self.log_positions.applied_seq);
        }
    }

    /// Returns the (seq, epoch) bound of the index lookup that `message` needs, if any. The caller must find the newest
    /// applied frame within that bound, and pass it in [`ReplicaInput::PeerMessage`].
    pub fn index_lookup_bound(&self, message: &ReplicaMessage) -> Option<(Seq, LogEpoch)> {
        let ReplicaMessage::ProbeLogMatch { probed_point, .. } = message else { return None };
        let is_leader = matches!(self.role, ReplicaRole::Leader(_));
        let is_in_memory = self.log.newest_log_point_up_to(probed_point.seq, probed_point.epoch).is_some();
        (is_leader && probed_point.seq > Seq::ZERO && !is_in_memory)
            .then_some((probed_point.seq, probed_point.epoch))
    }

    pub fn log_positions(&self) -> LogPositions {
        self.log_positions
    }

    /// Returns the highest epoch that this replica has promised.
    pub fn promised_epoch(&self) -> LeaderEpoch {
        self.promised_epoch
    }

    /// Returns the position and chain hash of the log's last frame.
    pub fn log_end(&self) -> LogPoint {
        self.log.tip().point
    }

    /// Returns the offset after a lane's last appended event.
    pub(crate) fn next_offset(&self, stream: StreamId, partition: Partition) -> Offset {
        self.log.next_offset((stream, partition))
    }

    /// Returns the HLC timestamp of the last frame.
    pub fn last_hlc(&self) -> Hlc {
        self.log.tip().hlc
    }

    /// Returns the chain hash of the last frame.
    pub fn chain_hash(&self) -> ChainHash {
        self.log_end().chain_hash
    }

    /// Returns the epoch in which this replica leads, or `None` if it is not the leader.
    pub fn leader_epoch(&self) -> Option<LeaderEpoch> {
        match &self.role {
            ReplicaRole::Leader(leader) => Some(leader.epoch),
            ReplicaRole::Idle | ReplicaRole::Follower(_) => None,
        }
    }

    /// Returns the leader that this replica follows, and its epoch.
    pub fn followed_leader(&self) -> Option<(NodeId, LeaderEpoch)> {
        match &self.role {
            ReplicaRole::Follower(follower) => Some((follower.leader, follower.epoch)),
            ReplicaRole::Idle | ReplicaRole::Leader(_) => None,
        }
    }

    /// Returns whether this replica leads and has applied the first frame of its epoch. Until then, it rejects
    /// publishes and its commit position may be out of date.
    pub fn accepts_writes(&self) -> bool {
        matches!(&self.role, ReplicaRole::Leader(leader) if self.log_positions.applied_seq >= leader.first_committable_seq)
            && self.in_doubt_state.is_none()
    }

    /// Returns whether this replica has applied everything that was acknowledged before it began to lead or follow.
    pub fn is_caught_up(&self) -> bool {
        match &self.role {
            ReplicaRole::Leader(_) => self.accepts_writes(),
            ReplicaRole::Follower(follower) => follower
                .catch_up_target_seq
                .is_some_and(|target_seq| self.log_positions.applied_seq >= target_seq),
            ReplicaRole::Idle => false,
        }
    }

    /// Whether this replica is the leader, and a majority has flushed every frame that the leader had when it was
    /// elected. Once this is true, elections need not consult any earlier replica set.
    pub fn has_majority_caught_up(&self) -> bool {
        matches!(&self.role, ReplicaRole::Leader(leader) if leader.quorum.majority_flushed_seq() >= leader.majority_catch_up_target_seq)
    }

    /// Returns the highest applied seq that the leader knows is flushed on a majority of the current replica set. This
    /// can be lower than the last applied seq, whose frame may have been committed by an earlier replica set.
    pub fn durable_seq(&self) -> Seq {
        match &self.role {
            ReplicaRole::Leader(leader) => {
                self.log_positions.applied_seq.min(leader.quorum.majority_flushed_seq())
            }
            ReplicaRole::Idle | ReplicaRole::Follower(_) => self.log_positions.applied_seq,
        }
    }

    /// Returns the last seq that a follower has flushed. `None` if `node` is not a follower, or this replica is not the
    /// leader.
    pub fn flushed_seq_of(&self, node: NodeId) -> Option<Seq> {
        match &self.role {
            ReplicaRole::Leader(leader) => {
                let log_end = leader.learners_ahead_of_leader.get(&node).map(|_| self.log_end().seq);
                leader.quorum.flushed_seq_of(node).max(log_end)
            }
            ReplicaRole::Idle | ReplicaRole::Follower(_) => None,
        }
    }

    /// Handles one input and appends the resulting effects to `out`.
    pub fn step(&mut self, input: ReplicaInput, now: Timestamp, out: &mut Vec<ReplicaEffect>) {
        match input {
            ReplicaInput::Fence { .. }
            | ReplicaInput::Elected(_)
            | ReplicaInput::LatestEpoch { .. }
            | ReplicaInput::RemovedFromReplicaSet { .. }
                if self.is_sealed() => {}
            ReplicaInput::Fence { epoch } => self.on_fence(epoch, out),
            ReplicaInput::PromiseSynced { epoch } => self.on_promise_synced(epoch, now, out),
            ReplicaInput::LatestEpoch { epoch, never_had_leader } => {
                self.on_latest_epoch(epoch, never_had_leader, out)
            }
            ReplicaInput::DoubtCleared => self.on_doubt_cleared(),
            ReplicaInput::RecoveredAppliedSeq(seq) => self.on_recovered_applied_seq(seq, out),
            ReplicaInput::RemovedFromReplicaSet { epoch } => self.on_removed(epoch, out),
            ReplicaInput::Elected(election) => self.on_elected(election, now, out),
            ReplicaInput::ReconnectedToLeader => self.restart_log_match_probe(out),
            ReplicaInput::PeerMessage { node, message, applied_point } => {
                self.on_message(node, message, applied_point, out)
            }
            ReplicaInput::Publish(publish) => self.publish(publish, true, Default::default(), now, out),
            ReplicaInput::PublishInContext(publish, context) => {
                self.publish(publish, true, context, now, out)
            }
            ReplicaInput::AcknowledgeIfDuplicate(publish) => {
                self.publish(publish, false, Default::default(), now, out)
            }
            ReplicaInput::StoreStateRows(rows) => self.store_state_rows(rows, now, out),
            ReplicaInput::ReadCommittedSeq { request_id } => self.read_committed_seq(request_id, out),
            ReplicaInput::AppendMirrored { epoch, frame } => self.append_mirrored_frame(epoch, frame, out),
            ReplicaInput::Flushed { seq, chain_hash } => self.on_flushed(seq, chain_hash, out),
            ReplicaInput::CheckpointInstalled(run) => self.skip_dropped_frames(&run, out),
            ReplicaInput::Applied(seq) => {
                self.log_positions.applied_seq = self.log_positions.applied_seq.max(seq);
                self.log.mark_applied(self.log_positions.applied_seq);
                if let ReplicaRole::Leader(leader) = &mut self.role {
                    leader.evict_applied_producer_state(self.log_positions.applied_seq);
                }
            }
        }
        self.log_positions.assert_ordered();
    }

    fn on_fence(&mut self, epoch: LeaderEpoch, out: &mut Vec<ReplicaEffect>) {
        if self.epoch_promise_maybe_lost {
            self.deferred_fence_epoch = self.deferred_fence_epoch.max(Some(epoch));
        } else if epoch > self.promised_epoch {
            self.promise_epoch(epoch, out);
            self.is_fence_response_pending = true;
        } else if epoch < self.promised_epoch
            || epoch <= self.last_active_epoch
            || !matches!(self.role, ReplicaRole::Idle)
        {
            // Reject a fence request for a stale epoch. Also reject it if this replica has already led or followed in
            // that epoch, because the log end that the replica would report may not be synced.
            let promised_epoch = self.promised_epoch;
            out.push(ReplicaEffect::RespondToFence(FenceResponse::Rejected { epoch, promised_epoch }));
        } else if self.synced_promised_epoch == epoch {
            self.respond_to_fence(out);
        } else {
            self.is_fence_response_pending = true;
        }
    }

    /// Promises not to act in any epoch below `epoch`, and steps down.
    fn promise_epoch(&mut self, epoch: LeaderEpoch, out: &mut Vec<ReplicaEffect>) {
        self.promised_epoch = epoch;
        self.is_fence_response_pending = false;
        self.pending_election = None;
        self.write_epoch_promise(out);
        self.step_down(out);
    }

    fn write_epoch_promise(&self, out: &mut Vec<ReplicaEffect>) {
        out.push(ReplicaEffect::WriteEpochPromise(EpochPromise {
            shard: self.shard,
            epoch: self.promised_epoch,
            boot_count: if self.is_unsure() { Boot(0) } else { self.boot_number },
        }));
    }

    /// Stops leading or following, and rejects pending requests. Frames that are already appended may still commit
    /// under the next leader, which then detects a retried publish as a duplicate.
    fn step_down(&mut self, out: &mut Vec<ReplicaEffect>) {
        if let ReplicaRole::Leader(leader) = std::mem::replace(&mut self.role, ReplicaRole::Idle) {
            out.push(ReplicaEffect::StopFeeding);
            for request_id in leader.pending_requests() {
                out.push(ReplicaEffect::Reject { request_id, reason: PublishRejection::NotLeader });
            }
        }
    }

    fn on_promise_synced(&mut self, epoch: LeaderEpoch, now: Timestamp, out: &mut Vec<ReplicaEffect>) {
        self.synced_promised_epoch = self.synced_promised_epoch.max(epoch);
        if epoch != self.promised_epoch {
            return;
        }
        // Evaluate the pending election (fence) request again. While the promise was syncing, the replica may have
        // been removed from the replica set and truncated its log.
        if std::mem::take(&mut self.is_fence_response_pending) {
            self.on_fence(epoch, out);
        }
        if let Some(election) = self.pending_election.take() {
            self.on_elected(election, now, out);
        }
    }

    /// Answers an election's fence request with the end of this replica's log. That end is durable, because syncing the
    /// epoch promise also synced all earlier writes, and nothing has been appended since.
    fn respond_to_fence(&mut self, out: &mut Vec<ReplicaEffect>) {
        self.is_fence_response_pending = false;
        let doubt_start_seq = self.doubt_start_seq();
        let intact_log_end = match doubt_start_seq {
            Some(from) => self.log.point_at(from.prev()).unwrap_or_else(|| self.log.applied_point()),
            None => self.log_end(),
        };
        let epoch = self.promised_epoch;
        out.push(ReplicaEffect::RespondToFence(FenceResponse::Promised {
            epoch,
            log_end: intact_log_end.to_log_end(),
            is_unsure: self.is_unsure(),
            doubt_start_seq,
        }));
    }

    fn on_elected(&mut self, election: ShardElectionResult, now: Timestamp, out: &mut Vec<ReplicaEffect>) {
        let ShardElectionResult { epoch, leader, leader_boot_count, .. } = election;
        if epoch < self.promised_epoch || self.is_faulted || self.epoch_promise_maybe_lost {
            return;
        }
        if leader == self.local_node {
            // A mirror that may have lost frames can still lead, because it can fetch them from the origin again.
            let may_lead = self.in_doubt_state.is_none() || self.kind == ShardKind::Mirror;
            if epoch == self.synced_promised_epoch
                && leader_boot_count == self.boot_number
                && self.last_led_epoch < epoch
                && may_lead
            {
                (self.last_led_epoch, self.last_active_epoch) = (epoch, epoch);
                self.discard_frames_in_doubt(out);
                self.clear_unsure_state(out);
                self.become_leader(election, now, out);
            }
        } else if epoch > self.promised_epoch {
            self.promise_epoch(epoch, out);
            self.pending_election = Some(election);
        } else if epoch > self.synced_promised_epoch {
            self.pending_election = Some(election);
        } else if self.may_follow_leader() {
            self.persist_doubt(out);
            self.follow(&election, out);
        }
    }

    fn on_message(
        &mut self,
        node: NodeId,
        message: ReplicaMessage,
        applied_point: Option<LogPoint>,
        out: &mut Vec<ReplicaEffect>,
    ) {
        if let Some(epoch) = message.epoch()
            && epoch < self.promised_epoch
        {
            let promised_epoch = self.promised_epoch;
            return out
                .push(ReplicaEffect::Send { to: node, message: ReplicaMessage::Fenced { promised_epoch } });
        }
        match message {
            ReplicaMessage::NewLeader { epoch } => self.on_new_leader(node, epoch, out),
            ReplicaMessage::ProbeLogMatch { epoch, probe_attempt, probed_point, in_doubt, .. } => {
                self.on_log_match_probe(
                    node,
                    epoch,
                    (probe_attempt, probed_point, in_doubt),
                    applied_point,
                    out,
                );
            }
            ReplicaMessage::Flushed { epoch, replica_set_version, seq } => {
                self.on_peer_flushed(node, epoch, replica_set_version, seq, out)
            }
            ReplicaMessage::LeadershipConfirmed { epoch, confirmation_round } => {
                self.on_leadership_confirmed(node, epoch, confirmation_round, out)
            }
            ReplicaMessage::LogMismatch { epoch, probe_attempt, leader_point } => {
                self.on_log_mismatch(epoch, probe_attempt, leader_point, out)
            }
            ReplicaMessage::LogMatch { epoch, probe_attempt, last_common_point, leader_end_seq } => {
                self.on_log_match(epoch, probe_attempt, last_common_point, leader_end_seq, out)
            }
            ReplicaMessage::Frames { epoch, frames, committed_seq } => {
                self.on_frames(epoch, frames, out);
                self.on_committed(epoch, committed_seq, out);
            }
            ReplicaMessage::Committed { epoch, seq } => self.on_committed(epoch, seq, out),
            ReplicaMessage::ConfirmLeadership { epoch, confirmation_round } => {
                self.on_confirm_leadership(node, epoch, confirmation_round, out)
            }
            ReplicaMessage::Fenced { promised_epoch } => {
                // Step down if the sender has promised a higher epoch. Placement announces the next leader.
                let current_epoch = self.leader_epoch().or(self.followed_leader().map(|(_, epoch)| epoch));
                if current_epoch.is_some_and(|epoch| epoch < promised_epoch) {
                    self.step_down(out);
                }
            }
        }
    }

    fn on_flushed(&mut self, seq: Seq, chain: ChainHash, out: &mut Vec<ReplicaEffect>) {
        // Ignore the flush report of a frame that has since been truncated. No progress is lost, because the frames
        // before the truncation point are reported as flushed when the truncation is synced.
        let is_in_log = self.log.point_at(seq).is_some_and(|point| point.matches(seq, chain));
        if !is_in_log {
            return;
        }
        self.log_positions.flushed_seq = self.log_positions.flushed_seq.max(seq);
        self.report_flushed_seq(false, out);
        self.clear_doubt_if_caught_up(out);
        self.commit_and_apply(out);
    }

    /// Returns whether the log is known to contain the leader's frame `seq`. A follower's uncommitted frames do not
    /// count until the leader has confirmed them, because until then they may be truncated and cannot be committed.
    pub fn contains_leader_frame(&self, seq: Seq) -> bool {
        let is_confirmed = match &self.role {
            ReplicaRole::Follower(follower) => {
                seq <= self.log_positions.committed_seq || follower.has_matched_through(seq)
            }
            ReplicaRole::Leader(_) | ReplicaRole::Idle => true,
        };
        is_confirmed && seq <= self.log_end().seq
    }

    /// Returns whether a checkpoint received in `epoch` may be installed, which skips the frames that the checkpoint
    /// replaces. Returns `None` if the caller must wait, because earlier frames are not yet applied or the log is not
    /// yet matched with the leader's. After `Some(false)`, the caller must restart the probe.
    pub fn may_install_checkpoint(&self, epoch: LeaderEpoch) -> Option<bool> {
        let log_matches_leader = match &self.role {
            ReplicaRole::Idle if self.is_refilling(epoch) => true,
            ReplicaRole::Leader(leader) if leader.epoch == epoch && self.kind == ShardKind::Mirror => true,
            ReplicaRole::Follower(follower) if follower.epoch == epoch => follower.has_matched_leader_log(),
            ReplicaRole::Leader(_) | ReplicaRole::Follower(_) | ReplicaRole::Idle => return Some(false),
        };
        // A mirror's follower keeps the frames that its new leader lacked, and commits them when the leader resends them.
        // If the leader sends a checkpoint instead, only a probe can confirm them.
        let has_unconfirmed_frames = log_matches_leader && !self.contains_leader_frame(self.log_end().seq);
        if self.is_faulted || has_unconfirmed_frames {
            Some(false)
        } else {
            (log_matches_leader && self.are_all_frames_applied()).then_some(true)
        }
    }

    /// Counts the leading `frames` that continue the log without a gap, up to and including the last checkpoint among
    /// them.
    pub(crate) fn count_frames_through_last_checkpoint<'a>(
        &self,
        frames: impl Iterator<Item = &'a Frame>,
    ) -> usize {
        self.log.count_frames_through_last_checkpoint(frames)
    }

    fn are_all_frames_applied(&self) -> bool {
        self.log_positions.applied_seq == self.log_positions.appended_seq
    }

    /// Advances the log past a run of committed frames that the sending node had already deleted. The checkpoint that
    /// replaces the run must already be stored on this node.
    fn skip_dropped_frames(&mut self, run: &DroppedFrameRun, out: &mut Vec<ReplicaEffect>) {
        let seq = run.last_seq();
        if !self.are_all_frames_applied() || seq <= self.log_positions.applied_seq {
            return;
        }
        self.advance_log_past(run);
        if let ReplicaRole::Follower(follower) = &mut self.role {
            follower.advance_matched_seq(seq);
        }
        self.prompt_learners_to_probe_again(out);
        self.report_flushed_seq(false, out);
        self.clear_doubt_if_caught_up(out);
        self.commit_and_apply(out);
    }

    fn advance_log_past(&mut self, run: &DroppedFrameRun) {
        let run_end = run.end();
        let lane_end_offsets =
            run.lanes().map(|(stream, partition, lane)| ((stream, partition), lane.end_offset));
        let point = LogPoint { seq: run_end.seq, epoch: run_end.log_epoch, chain_hash: run_end.chain_hash };
        self.log.skip_to(TimestampedLogPoint { point, hlc: run_end.hlc }, lane_end_offsets);
        let seq = run_end.seq;
        self.log_positions = LogPositions {
            appended_seq: seq,
            flushed_seq: seq,
            committed_seq: self.log_positions.committed_seq.max(seq),
            applied_seq: seq,
        };
    }

    /// Restores the commit position from the last applied seq recorded in the volume. This is safe because every
    /// applied frame was committed.
    fn on_recovered_applied_seq(&mut self, seq: Seq, out: &mut Vec<ReplicaEffect>) {
        let intact_end = self
            .doubt_start_seq()
            .map_or(self.log_positions.flushed_seq, |from| self.log_positions.flushed_seq.min(from.prev()));
        self.log_positions.committed_seq = self.log_positions.committed_seq.max(seq.min(intact_end));
        self.commit_and_apply(out);
    }

    fn append(&mut self, frame: Frame, out: &mut Vec<ReplicaEffect>) {
        self.log.append(&frame.header, idempotent_producer_of(&frame));
        self.log_positions.appended_seq = frame.header.seq;
        out.push(ReplicaEffect::Append(frame));
    }

    /// On the leader, advances the committed seq and acknowledges the newly committed publishes. On any replica, then
    /// requests that the frames that are committed and flushed be applied.
    fn commit_and_apply(&mut self, out: &mut Vec<ReplicaEffect>) {
        if let ReplicaRole::Leader(leader) = &mut self.role {
            let LogPositions { appended_seq, flushed_seq, .. } = self.log_positions;
            leader.quorum.record_flush(
                self.local_node,
                invariants::leader_seq_counted_in_quorum(appended_seq, flushed_seq),
            );
            let majority_flushed_seq = leader.quorum.majority_flushed_seq();
            if majority_flushed_seq > self.log_positions.committed_seq
                && invariants::leader_may_commit(majority_flushed_seq, leader.first_committable_seq)
            {
                self.log_positions.committed_seq = majority_flushed_seq;
                leader.acknowledge_committed(majority_flushed_seq, out);
            }
        }
        let last_applicable_seq = self.log_positions.last_applicable_seq();
        if last_applicable_seq > self.log_positions.applied_seq {
            out.push(ReplicaEffect::Apply { through_seq: last_applicable_seq });
        }
    }
}

impl ReplicaMessage {
    /// Returns the leader epoch in which the message was sent.
    fn epoch(&self) -> Option<LeaderEpoch> {
        match self {
            Self::NewLeader { epoch }
            | Self::ProbeLogMatch { epoch, .. }
            | Self::LogMismatch { epoch, .. }
            | Self::LogMatch { epoch, .. }
            | Self::Frames { epoch, .. }
            | Self::Committed { epoch, .. }
            | Self::Flushed { epoch, .. }
            | Self::ConfirmLeadership { epoch, .. }
            | Self::LeadershipConfirmed { epoch, .. } => Some(*epoch),
            Self::Fenced { .. } => None,
        }
    }
}

/// Returns the idempotent producer of a frame's batch, if any. The batch is not validated again, because a frame that
/// passed its CRC check contains a validated batch.
fn idempotent_producer_of(frame: &Frame) -> Option<IdempotentProducer> {
    if frame.header.kind != FrameKind::Events {
        return None;
    }
    let view = batch_in_frame(frame)?;
    let base_sequence = meridian_batch::ProducerSequence::new(view.base_sequence())?;
    let (id, epoch) = (view.producer_id(), view.producer_epoch());
    id.is_some().then_some(IdempotentProducer { id, epoch, base_sequence })
}

#[cfg(test)]
mod doubt_tests;
#[cfg(test)]
mod follower_tests;
#[cfg(test)]
mod tests;
