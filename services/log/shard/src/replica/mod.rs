//! The sans-IO replica of one shard.
//!
//! `step` consumes an [`Input`] and produces an ordered list of [`Effect`]s. The replica buffers no frames. It alone
//! decides what is appended, truncated, committed, applied and acknowledged.
//!
//! These invariants hold even if inputs are reordered, duplicated or lost:
//! - After promising an epoch in response to a fence, the replica appends, reports, counts, confirms and acknowledges
//!   nothing in a lower epoch.
//! - The replica responds to a fence with its synced log end, and only after the promise is synced.
//! - The replica never truncates applied frames, because they are committed.

mod doubt;
mod follower;
mod leader;
mod log;
mod removed;

use std::collections::BTreeMap;

use meridian_batch::Producer;
use meridian_storage::index::{AppliedMark, ProducerState};
use meridian_storage::{ChainHash, DroppedRun, Frame, FrameKind, Promise};
use meridian_types::{
    Boot, Hlc, LeaderEpoch, LogEpoch, NodeId, Offset, Origin, Partition, ProducerId, Seq, ShardId, StreamId,
    Timestamp,
};

use crate::effects::batch_of;
use crate::message::{LogPoint, Message};
use crate::{
    Effect, Election, FenceResponse, Input, LogPositions, PublishRejection, ReplicationError, invariants,
};
use doubt::LogDoubt;
use follower::Follower;
use leader::Leader;
use log::{Log, LogTip};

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
pub struct RecoveredState {
    /// The last applied frame. `None` if nothing is applied.
    pub applied_mark: Option<AppliedMark>,
    /// The next offset of each lane, as of the applied mark.
    pub next_offsets: BTreeMap<(StreamId, Partition), Offset>,
    /// The highest promised epoch in the volume. The replica ignores leaders of earlier epochs.
    pub promised_epoch: LeaderEpoch,
}

#[derive(Debug)]
enum Role {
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
    role: Role,
    promised_epoch: LeaderEpoch,
    /// The highest promised epoch that is synced to the volume.
    synced_promised_epoch: LeaderEpoch,
    /// Whether an election's fence request for `promised_epoch` still awaits its response.
    is_fence_response_pending: bool,
    /// An election result that is deferred until the promise for its epoch is synced to the volume.
    pending_election: Option<Election>,
    /// The last epoch in which this replica led. It never leads twice in one epoch.
    last_led_epoch: LeaderEpoch,
    /// The last epoch in which this replica led or followed.
    last_active_epoch: LeaderEpoch,
    /// The number of the last probe (a follower's query for where its log matches the leader's).
    probe_attempts: u32,
    /// Followers whose `Probe` arrived before this replica learnt that it is the leader in the probe's epoch. This
    /// replica sends each of them `NewLeader` once it starts to lead.
    early_probes: BTreeMap<NodeId, LeaderEpoch>,
    log: Log,
    log_positions: LogPositions,
    /// Number of producers that a leader caches in memory.
    producer_cache_size: usize,
    /// Set while damage may have destroyed the end of the log.
    log_doubt: Option<LogDoubt>,
    /// Whether corruption may have destroyed the record of this replica's promise to ignore earlier epochs. `doubt.rs`
    /// explains how the replica recovers.
    promise_maybe_lost: bool,
    /// The highest epoch of the fence requests that await an answer. A replica that may have lost an earlier promise
    /// defers its answer until the placement group reports the latest epoch.
    deferred_fence_epoch: Option<LeaderEpoch>,
    is_faulted: bool,
}

impl Replica {
    /// Creates a replica from the state in the index. [`Replica::replay`] then adds the later frames from the volume.
    pub fn recover(
        shard: ShardId,
        local_node: NodeId,
        boot_number: Boot,
        kind: ShardKind,
        recovery: RecoveredState,
        producer_cache_size: usize,
    ) -> Self {
        let applied_tip = recovery.applied_mark.map_or_else(LogTip::default, |mark| LogTip {
            point: LogPoint { seq: mark.seq, epoch: mark.log_epoch, chain_hash: mark.chain_hash },
            hlc: mark.hlc,
        });
        let seq = applied_tip.point.seq;
        let mut replica = Self {
            shard,
            local_node,
            boot_number,
            kind,
            role: Role::Idle,
            promised_epoch: recovery.promised_epoch,
            synced_promised_epoch: recovery.promised_epoch,
            is_fence_response_pending: false,
            pending_election: None,
            last_led_epoch: LeaderEpoch(0),
            last_active_epoch: LeaderEpoch(0),
            // Derive the first attempt number from the boot count, so that a late response to a probe from before a
            // restart cannot match a new probe.
            probe_attempts: (boot_number.0 as u32).wrapping_sub(1) << 16,
            early_probes: BTreeMap::new(),
            log: Log::new(shard, applied_tip, recovery.next_offsets),
            // Applied frames are always committed and flushed.
            log_positions: LogPositions { appended: seq, flushed: seq, committed: seq, applied: seq },
            producer_cache_size,
            log_doubt: None,
            promise_maybe_lost: false,
            deferred_fence_epoch: None,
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
        self.log.check_next(frame).inspect_err(|_| self.mark_in_doubt_from(frame.header.seq))?;
        self.log.append(&frame.header, idempotent_producer_of(frame));
        self.log_positions.appended = frame.header.seq;
        self.log_positions.flushed = frame.header.seq;
        self.restore_promise_from_log();
        self.log_positions.assert_ordered();
        Ok(())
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
        matches!(&self.role, Role::Leader(leader) if !leader.producers.contains(stream, partition, id))
    }

    /// Returns the producers' state, if this replica leads the shard.
    pub(crate) fn producers_mut(&mut self) -> Option<&mut crate::producers::ProducerCache> {
        match &mut self.role {
            Role::Leader(leader) => Some(&mut leader.producers),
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
        if let Role::Leader(leader) = &mut self.role {
            leader.load_producer((stream, partition, id), state, past_state, self.log_positions.applied);
        }
    }

    /// Returns the (seq, epoch) bound of the index lookup that `message` needs, if any. The caller must find the newest
    /// applied frame within that bound, and pass it in [`Input::PeerMessage`].
    pub fn required_index_lookup(&self, message: &Message) -> Option<(Seq, LogEpoch)> {
        let Message::Probe { point, .. } = message else { return None };
        let is_leader = matches!(self.role, Role::Leader(_));
        let is_in_memory = self.log.newest_point_up_to(point.seq, point.epoch).is_some();
        (is_leader && point.seq > Seq::ZERO && !is_in_memory).then_some((point.seq, point.epoch))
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
            Role::Leader(leader) => Some(leader.epoch),
            Role::Idle | Role::Follower(_) => None,
        }
    }

    /// Returns the leader that this replica follows, and its epoch.
    pub fn followed_leader(&self) -> Option<(NodeId, LeaderEpoch)> {
        match &self.role {
            Role::Follower(follower) => Some((follower.leader, follower.epoch)),
            Role::Idle | Role::Leader(_) => None,
        }
    }

    /// Returns whether this replica leads and has applied the first frame of its epoch. Until then, it rejects
    /// publishes and its commit position may be out of date.
    pub fn is_ready(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if self.log_positions.applied >= leader.first_committable_seq)
            && self.log_doubt.is_none()
    }

    /// Returns whether this replica has applied everything that was acknowledged before it began to lead or follow.
    pub fn is_caught_up(&self) -> bool {
        match &self.role {
            Role::Leader(_) => self.is_ready(),
            Role::Follower(follower) => {
                follower.catch_up_target.is_some_and(|target_seq| self.log_positions.applied >= target_seq)
            }
            Role::Idle => false,
        }
    }

    /// Whether this replica is the leader, and a majority has flushed every frame that the leader had when it was
    /// elected. Once this is true, elections need not consult any earlier replica set.
    pub fn is_replica_set_settled(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.quorum.majority_flushed_seq() >= leader.settled_seq)
    }

    /// Returns the highest applied seq that the leader knows is flushed on a majority of the current replica set. This
    /// can be lower than the last applied seq, whose frame may have been committed by an earlier replica set.
    pub fn durable_seq(&self) -> Seq {
        match &self.role {
            Role::Leader(leader) => self.log_positions.applied.min(leader.quorum.majority_flushed_seq()),
            Role::Idle | Role::Follower(_) => self.log_positions.applied,
        }
    }

    /// Returns the last seq that a follower has flushed. `None` if `node` is not a follower, or this replica is not the
    /// leader.
    pub fn flushed_seq_of(&self, node: NodeId) -> Option<Seq> {
        match &self.role {
            Role::Leader(leader) => {
                let log_end = leader.learners_ahead.get(&node).map(|_| self.log_end().seq);
                leader.quorum.flushed_seq_of(node).max(log_end)
            }
            Role::Idle | Role::Follower(_) => None,
        }
    }

    /// Handles one input and appends the resulting effects to `out`.
    pub fn step(&mut self, input: Input, now: Timestamp, out: &mut Vec<Effect>) {
        match input {
            Input::Fence { epoch } => self.on_fence(epoch, out),
            Input::Promised { epoch } => self.on_promised(epoch, now, out),
            Input::LatestEpoch { epoch, never_led } => self.on_latest_epoch(epoch, never_led, out),
            Input::DoubtCleared => self.on_doubt_cleared(),
            Input::RecoveredAppliedMark(seq) => self.on_recovered_applied_mark(seq, out),
            Input::Removed { epoch } => self.on_removed(epoch, out),
            Input::Elected(election) => self.on_elected(election, now, out),
            Input::Connected => self.probe_again(out),
            Input::PeerMessage { node, message, applied_point } => {
                self.on_message(node, message, applied_point, out)
            }
            Input::Publish(publish) => self.publish(publish, true, now, out),
            Input::PublishIfDuplicate(publish) => self.publish(publish, false, now, out),
            Input::StoreRows(rows) => self.store_rows(rows, now, out),
            Input::Read { request } => self.read_committed_mark(request, out),
            Input::Mirror { epoch, frame } => self.append_mirrored_frame(epoch, frame, out),
            Input::Flushed { seq, chain_hash } => self.on_flushed(seq, chain_hash, out),
            Input::SkippedDroppedRun(run) => self.skip_dropped_run(&run, out),
            Input::Applied(seq) => {
                self.log_positions.applied = self.log_positions.applied.max(seq);
                self.log.mark_applied(self.log_positions.applied);
                if let Role::Leader(leader) = &mut self.role {
                    leader.evict_applied(self.log_positions.applied);
                }
            }
        }
        self.log_positions.assert_ordered();
    }

    fn on_fence(&mut self, epoch: LeaderEpoch, out: &mut Vec<Effect>) {
        if self.promise_maybe_lost {
            self.deferred_fence_epoch = self.deferred_fence_epoch.max(Some(epoch));
        } else if epoch > self.promised_epoch {
            self.promise_epoch(epoch, out);
            self.is_fence_response_pending = true;
        } else if epoch < self.promised_epoch
            || epoch <= self.last_active_epoch
            || !matches!(self.role, Role::Idle)
        {
            // Reject a fence request for a stale epoch. Also reject it if this replica has already led or followed in
            // that epoch, because the log end that the replica would report may not be synced.
            let promised_epoch = self.promised_epoch;
            out.push(Effect::RespondToFence(FenceResponse::Rejected { epoch, promised: promised_epoch }));
        } else if self.synced_promised_epoch == epoch {
            self.respond_to_fence(out);
        } else {
            self.is_fence_response_pending = true;
        }
    }

    /// Promises not to act in any epoch below `epoch`, and steps down.
    fn promise_epoch(&mut self, epoch: LeaderEpoch, out: &mut Vec<Effect>) {
        self.promised_epoch = epoch;
        self.is_fence_response_pending = false;
        self.pending_election = None;
        self.write_promise(out);
        self.step_down(out);
    }

    fn write_promise(&self, out: &mut Vec<Effect>) {
        out.push(Effect::Promise(Promise {
            shard: self.shard,
            epoch: self.promised_epoch,
            boot: self.boot_number,
        }));
    }

    /// Stops leading or following, and rejects pending requests. Frames that are already appended may still commit
    /// under the next leader, which then detects a retried publish as a duplicate.
    fn step_down(&mut self, out: &mut Vec<Effect>) {
        if let Role::Leader(leader) = std::mem::replace(&mut self.role, Role::Idle) {
            out.push(Effect::StopFeeding);
            for request in leader.pending_requests() {
                out.push(Effect::Reject { request, reason: PublishRejection::NotLeader });
            }
        }
    }

    fn on_promised(&mut self, epoch: LeaderEpoch, now: Timestamp, out: &mut Vec<Effect>) {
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
    fn respond_to_fence(&mut self, out: &mut Vec<Effect>) {
        self.is_fence_response_pending = false;
        let doubt_from = self.doubt_from();
        let intact_log_end = match doubt_from {
            Some(from) => self.log.point_at(from.prev()).unwrap_or_else(|| self.log.applied_point()),
            None => self.log_end(),
        };
        let epoch = self.promised_epoch;
        out.push(Effect::RespondToFence(FenceResponse::Promised {
            epoch,
            end: intact_log_end.to_log_end(),
            doubt_from,
        }));
    }

    fn on_elected(&mut self, election: Election, now: Timestamp, out: &mut Vec<Effect>) {
        let Election { epoch, leader, boot, .. } = election;
        if epoch < self.promised_epoch || self.is_faulted || self.promise_maybe_lost {
            return;
        }
        if leader == self.local_node {
            // A mirror that may have lost frames can still lead, because it can fetch them from the origin again.
            let may_lead = self.log_doubt.is_none() || self.kind == ShardKind::Mirror;
            if epoch == self.synced_promised_epoch
                && boot == self.boot_number
                && self.last_led_epoch < epoch
                && may_lead
            {
                (self.last_led_epoch, self.last_active_epoch) = (epoch, epoch);
                self.discard_doubtful_frames(out);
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
        message: Message,
        applied_point: Option<LogPoint>,
        out: &mut Vec<Effect>,
    ) {
        if let Some(epoch) = message.epoch()
            && epoch < self.promised_epoch
        {
            let promised_epoch = self.promised_epoch;
            return out
                .push(Effect::Send { to: node, message: Message::Fenced { promised: promised_epoch } });
        }
        match message {
            Message::NewLeader { epoch } => self.on_new_leader(node, epoch, out),
            Message::Probe { epoch, attempt, point, in_doubt, .. } => {
                self.on_probe(node, epoch, (attempt, point, in_doubt), applied_point, out);
            }
            Message::Flushed { epoch, set, seq } => self.on_peer_flushed(node, epoch, set, seq, out),
            Message::Confirmed { epoch, round } => self.on_leadership_confirmed(node, epoch, round, out),
            Message::Mismatch { epoch, attempt, leader_point } => {
                self.on_mismatch(epoch, attempt, leader_point, out)
            }
            Message::Match { epoch, attempt, point, end } => {
                self.on_log_match(epoch, attempt, point, end, out)
            }
            Message::Frames { epoch, frames, committed } => {
                self.on_frames(epoch, frames, out);
                self.on_committed(epoch, committed, out);
            }
            Message::Committed { epoch, seq } => self.on_committed(epoch, seq, out),
            Message::Confirm { epoch, round } => self.on_confirm_leadership(node, epoch, round, out),
            Message::Fenced { promised: promised_epoch } => {
                // Step down if the sender has promised a higher epoch. Placement announces the next leader.
                let current_epoch = self.leader_epoch().or(self.followed_leader().map(|(_, epoch)| epoch));
                if current_epoch.is_some_and(|epoch| epoch < promised_epoch) {
                    self.step_down(out);
                }
            }
        }
    }

    fn on_flushed(&mut self, seq: Seq, chain: ChainHash, out: &mut Vec<Effect>) {
        // Ignore the flush report of a frame that has since been truncated. No progress is lost, because the frames
        // before the truncation point are reported as flushed when the truncation is synced.
        let is_in_log = self.log.point_at(seq).is_some_and(|point| point.matches(seq, chain));
        if !is_in_log {
            return;
        }
        self.log_positions.flushed = self.log_positions.flushed.max(seq);
        self.report_flushed(false, out);
        self.clear_doubt_if_caught_up(out);
        self.commit_and_apply(out);
    }

    /// Returns whether the log is known to contain the leader's frame `seq`. A follower's uncommitted frames do not
    /// count until the leader has confirmed where their logs match, because they may still be truncated.
    pub fn contains(&self, seq: Seq) -> bool {
        let is_probing = matches!(&self.role, Role::Follower(follower) if !follower.is_matched());
        seq <= if is_probing {
            self.log_positions.committed.min(self.log_end().seq)
        } else {
            self.log_end().seq
        }
    }

    /// Returns whether a checkpoint received in `epoch` may be installed, which skips the frames that the checkpoint
    /// replaces. Returns `None` if the caller must wait, because earlier frames are not yet applied or the log is not
    /// yet matched with the leader's.
    pub fn may_install_checkpoint(&self, epoch: LeaderEpoch) -> Option<bool> {
        let log_matches_leader = match &self.role {
            Role::Leader(leader) if leader.epoch == epoch && self.kind == ShardKind::Mirror => true,
            Role::Follower(follower) if follower.epoch == epoch => follower.is_matched(),
            Role::Leader(_) | Role::Follower(_) | Role::Idle => return Some(false),
        };
        if self.is_faulted {
            Some(false)
        } else {
            (log_matches_leader && self.is_all_applied()).then_some(true)
        }
    }

    /// Returns how many of `frames` continue the log, up to and including the last checkpoint that does.
    pub(crate) fn count_through_last_checkpoint<'a>(&self, frames: impl Iterator<Item = &'a Frame>) -> usize {
        self.log.count_through_last_checkpoint(frames)
    }

    fn is_all_applied(&self) -> bool {
        self.log_positions.applied == self.log_positions.appended
    }

    /// Advances the log past a run of committed frames that the sending node had already deleted. The checkpoint that
    /// replaces the run must already be stored on this node.
    fn skip_dropped_run(&mut self, run: &DroppedRun, out: &mut Vec<Effect>) {
        let run_end = run.end();
        if !self.is_all_applied() || run_end.seq <= self.log_positions.applied {
            return;
        }
        let lane_end_offsets = run.lanes().map(|(stream, partition, lane)| ((stream, partition), lane.end));
        let point = LogPoint { seq: run_end.seq, epoch: run_end.log_epoch, chain_hash: run_end.chain_hash };
        self.log.skip_to(LogTip { point, hlc: run_end.hlc }, lane_end_offsets);
        let seq = run_end.seq;
        self.log_positions = LogPositions {
            appended: seq,
            flushed: seq,
            committed: self.log_positions.committed.max(seq),
            applied: seq,
        };
        if let Role::Follower(follower) = &mut self.role {
            follower.advance_matched_seq(seq);
        }
        self.notify_learners_ahead(out);
        self.report_flushed(false, out);
        self.clear_doubt_if_caught_up(out);
        self.commit_and_apply(out);
    }

    /// Restores the commit position from the last applied seq recorded in the volume. This is safe because every
    /// applied frame was committed.
    fn on_recovered_applied_mark(&mut self, seq: Seq, out: &mut Vec<Effect>) {
        let intact_end = self
            .doubt_from()
            .map_or(self.log_positions.flushed, |from| self.log_positions.flushed.min(from.prev()));
        self.log_positions.committed = self.log_positions.committed.max(seq.min(intact_end));
        self.commit_and_apply(out);
    }

    fn append(&mut self, frame: Frame, out: &mut Vec<Effect>) {
        self.log.append(&frame.header, idempotent_producer_of(&frame));
        self.log_positions.appended = frame.header.seq;
        out.push(Effect::Append(frame));
    }

    /// On the leader, advances the committed seq and acknowledges the newly committed publishes. On any replica, then
    /// requests that the frames that are committed and flushed be applied.
    fn commit_and_apply(&mut self, out: &mut Vec<Effect>) {
        if let Role::Leader(leader) = &mut self.role {
            let LogPositions { appended, flushed, .. } = self.log_positions;
            leader.quorum.record_flush(self.local_node, invariants::local_quorum_seq(appended, flushed));
            let majority_flushed_seq = leader.quorum.majority_flushed_seq();
            if majority_flushed_seq > self.log_positions.committed
                && invariants::may_commit(majority_flushed_seq, leader.first_committable_seq)
            {
                self.log_positions.committed = majority_flushed_seq;
                leader.acknowledge_committed(majority_flushed_seq, out);
            }
        }
        let last_applicable_seq = self.log_positions.last_applicable_seq();
        if last_applicable_seq > self.log_positions.applied {
            out.push(Effect::Apply { through: last_applicable_seq });
        }
    }
}

impl Message {
    /// Returns the leader epoch in which the message was sent.
    fn epoch(&self) -> Option<LeaderEpoch> {
        match self {
            Self::NewLeader { epoch }
            | Self::Probe { epoch, .. }
            | Self::Mismatch { epoch, .. }
            | Self::Match { epoch, .. }
            | Self::Frames { epoch, .. }
            | Self::Committed { epoch, .. }
            | Self::Flushed { epoch, .. }
            | Self::Confirm { epoch, .. }
            | Self::Confirmed { epoch, .. } => Some(*epoch),
            Self::Fenced { .. } => None,
        }
    }
}

/// Returns the idempotent producer of a frame's batch, if any. The batch is not validated again, because a frame that
/// passed its CRC check contains a validated batch.
fn idempotent_producer_of(frame: &Frame) -> Option<Producer> {
    if frame.header.kind != FrameKind::Events {
        return None;
    }
    let view = batch_of(frame)?;
    let sequence = meridian_batch::Sequence::new(view.base_sequence())?;
    let (id, epoch) = (view.producer_id(), view.producer_epoch());
    id.is_some().then_some(Producer { id, epoch, sequence })
}

#[cfg(test)]
mod doubt_tests;
#[cfg(test)]
mod follower_tests;
#[cfg(test)]
mod tests;
