//! The sans-IO replica of one shard.
//!
//! `step` consumes an [`Input`] and produces an ordered list of [`Effect`]s. The replica buffers no frames. It alone
//! decides what is appended, truncated, committed, applied and acknowledged.
//!
//! These invariants hold even if inputs are reordered, duplicated or lost:
//! - After a promise, it appends, reports, counts, confirms and acknowledges nothing in a lower epoch.
//! - It responds to a fence with its synced log end, and only after the promise is synced.
//! - It never truncates applied, and therefore committed, frames.

mod doubt;
mod follower;
mod leader;
mod log;
mod removed;

use std::collections::BTreeMap;

use meridian_batch::Producer;
use meridian_storage::index::{AppliedMark, ProducerState};
use meridian_storage::{Chain, Dropped, Frame, FrameKind, Promise};
use meridian_types::{
    Boot, Hlc, LeaderEpoch, LogEpoch, NodeId, Offset, Origin, Partition, ProducerId, Seq, ShardId, StreamId,
    Timestamp,
};

use crate::message::{LogPoint, Message};
use crate::{CopyFault, Effect, Election, FenceAnswer, Input, Marks, Reject, rules};
use doubt::Doubt;
use follower::Follower;
use leader::Leader;
use log::{End, Log};

/// Whether this region is the shard's origin or mirrors it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Home {
    /// This region is the origin. The leader accepts publishes and writes its epoch into the log.
    Origin,
    /// This region mirrors the shard. The leader appends only frames that the origin committed.
    Copy,
}

/// The persisted state from which a replica starts.
#[derive(Clone, Debug, Default)]
pub struct Recovery {
    /// The last applied frame. `None` if nothing is applied.
    pub applied: Option<AppliedMark>,
    /// The next offset of each lane, as of the applied mark.
    pub lanes: BTreeMap<(StreamId, Partition), Offset>,
    /// The highest promise found in the volume.
    pub promised: LeaderEpoch,
}

#[derive(Debug)]
enum Role {
    /// Neither leads nor follows, so it appends, counts and acknowledges nothing.
    Idle,
    Follower(Follower),
    Leader(Box<Leader>),
}

/// The replication state machine of one shard on one node.
#[derive(Debug)]
pub struct Replica {
    shard: ShardId,
    me: NodeId,
    boot: Boot,
    home: Home,
    role: Role,
    promised: LeaderEpoch,
    /// The highest promised epoch that is synced to the volume.
    synced: LeaderEpoch,
    /// Whether a fence for `promised` is waiting for its response.
    asked: bool,
    /// An election to act on once the promise for its epoch is synced.
    awaited: Option<Election>,
    /// The last epoch in which this replica led. It never leads twice in one epoch.
    led: LeaderEpoch,
    /// The last epoch in which this replica led or followed.
    acted: LeaderEpoch,
    /// Counter that numbers the probes.
    attempts: u32,
    /// Nodes that probed this replica for an epoch before it became that epoch's leader. Replicas learn of an election
    /// in any order.
    early: BTreeMap<NodeId, LeaderEpoch>,
    log: Log,
    marks: Marks,
    /// Number of producers that a leader caches in memory.
    producers: usize,
    /// Set while damage may have destroyed the end of the log.
    doubt: Option<Doubt>,
    /// Whether damage may hide a promise of this replica. See `doubt.rs`.
    promise_hidden: bool,
    /// The highest fence that is deferred until the lost promise is restored.
    fenced: Option<LeaderEpoch>,
    faulted: bool,
}

impl Replica {
    /// Creates a replica from the state in the index. [`Replica::replay`] then adds the later frames from the volume.
    pub fn recover(
        shard: ShardId,
        me: NodeId,
        boot: Boot,
        home: Home,
        from: Recovery,
        producers: usize,
    ) -> Self {
        let base = from.applied.map_or_else(End::default, |mark| End {
            point: LogPoint { seq: mark.seq, epoch: mark.log_epoch, chain: mark.chain },
            hlc: mark.hlc,
        });
        let seq = base.point.seq;
        let mut replica = Self {
            shard,
            me,
            boot,
            home,
            role: Role::Idle,
            promised: from.promised,
            synced: from.promised,
            asked: false,
            awaited: None,
            led: LeaderEpoch(0),
            acted: LeaderEpoch(0),
            // Derive the counter from the boot, because a response to a probe from an earlier boot may arrive late.
            attempts: (boot.0 as u32).wrapping_sub(1) << 16,
            early: BTreeMap::new(),
            log: Log::new(shard, base, from.lanes),
            // Applied frames are always committed and flushed.
            marks: Marks { appended: seq, flushed: seq, committed: seq, applied: seq },
            producers,
            doubt: None,
            promise_hidden: false,
            fenced: None,
            faulted: false,
        };
        replica.promise_what_is_written();
        replica
    }

    /// Adds the next flushed frame that the volume has above the applied mark.
    ///
    /// # Errors
    /// Fails if the frame does not follow the log. The volume is then damaged at that frame, and the replica is put in
    /// doubt.
    pub fn replay(&mut self, frame: &Frame) -> Result<(), CopyFault> {
        self.log.check_next(frame).inspect_err(|_| self.set_unsure(frame.header.seq))?;
        self.log.append(&frame.header, producer_of(frame));
        self.marks.appended = frame.header.seq;
        self.marks.flushed = frame.header.seq;
        self.promise_what_is_written();
        self.marks.check();
        Ok(())
    }

    /// Raises the promise to the log's last epoch. A frame is accepted only after its epoch was promised, but damage
    /// may hide the promise record.
    fn promise_what_is_written(&mut self) {
        if self.home == Home::Origin {
            let written = LeaderEpoch(self.log.end().point.epoch.0);
            self.promised = self.promised.max(written);
            self.synced = self.synced.max(written);
        }
    }

    /// Returns whether [`Replica::load_producer`] must be called before a batch from this producer is published.
    pub fn must_load_producer(&self, stream: StreamId, partition: Partition, id: ProducerId) -> bool {
        matches!(&self.role, Role::Leader(leader) if !leader.producers.knows(stream, partition, id))
    }

    /// Loads a producer's state from the index, as of the applied mark. `past` is its state in the same shard of an
    /// earlier incarnation, if any.
    pub fn load_producer(
        &mut self,
        stream: StreamId,
        partition: Partition,
        id: ProducerId,
        state: Option<ProducerState>,
        past: Option<(Origin, ProducerState)>,
    ) {
        if let Role::Leader(leader) = &mut self.role {
            leader.load((stream, partition, id), state, past, self.marks.applied);
        }
    }

    /// Returns the lookup that the caller must do before it passes `message` in [`Input::PeerMessage`]: find the newest
    /// applied frame whose seq and epoch do not exceed the returned ones.
    pub fn must_look_up(&self, message: &Message) -> Option<(Seq, LogEpoch)> {
        let Message::Probe { at, .. } = message else { return None };
        let leads = matches!(self.role, Role::Leader(_));
        let known = self.log.newest(at.seq, at.epoch).is_some();
        (leads && at.seq > Seq::ZERO && !known).then_some((at.seq, at.epoch))
    }

    pub fn marks(&self) -> Marks {
        self.marks
    }

    /// Returns the highest epoch that this replica has promised.
    pub fn promised(&self) -> LeaderEpoch {
        self.promised
    }

    /// Returns the last frame of the log.
    pub fn end(&self) -> LogPoint {
        self.log.end().point
    }

    /// Returns the HLC timestamp of the last frame.
    pub fn hlc(&self) -> Hlc {
        self.log.end().hlc
    }

    /// Returns the chain hash of the last frame.
    pub fn chain(&self) -> Chain {
        self.end().chain
    }

    /// Returns the epoch in which this replica leads, or `None` if it is not the leader.
    pub fn leads(&self) -> Option<LeaderEpoch> {
        match &self.role {
            Role::Leader(leader) => Some(leader.epoch),
            Role::Idle | Role::Follower(_) => None,
        }
    }

    /// Returns the leader that this replica follows, and its epoch.
    pub fn follows(&self) -> Option<(NodeId, LeaderEpoch)> {
        match &self.role {
            Role::Follower(follower) => Some((follower.leader, follower.epoch)),
            Role::Idle | Role::Leader(_) => None,
        }
    }

    /// Returns whether this replica leads and has applied the first frame of its epoch. Only then does it accept
    /// publishes, and is its committed mark authoritative.
    pub fn is_ready(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if self.marks.applied >= leader.first)
            && self.doubt.is_none()
    }

    /// Returns whether this replica has applied everything that was acknowledged before it began to lead or follow.
    pub fn is_level(&self) -> bool {
        match &self.role {
            Role::Leader(_) => self.is_ready(),
            Role::Follower(follower) => follower.goal.is_some_and(|goal| self.marks.applied >= goal),
            Role::Idle => false,
        }
    }

    /// Returns whether this replica leads, and a majority has everything that was in its log at the election. Elections
    /// then no longer need any earlier replica set.
    pub fn is_settled(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.majority.agreed() >= leader.settled_at)
    }

    /// Returns the last applied frame that the leader knows to be on a majority of the current set. This can be below
    /// the applied mark, which may have been reached under an earlier set.
    pub fn durable(&self) -> Seq {
        match &self.role {
            Role::Leader(leader) => self.marks.applied.min(leader.majority.agreed()),
            Role::Idle | Role::Follower(_) => self.marks.applied,
        }
    }

    /// Returns the flushed mark of a follower. `None` if `node` is not a follower, or this replica is not the leader.
    pub fn flushed_by(&self, node: NodeId) -> Option<Seq> {
        match &self.role {
            Role::Leader(leader) => {
                let all = leader.beyond.get(&node).map(|_| self.end().seq);
                leader.majority.of(node).max(all)
            }
            Role::Idle | Role::Follower(_) => None,
        }
    }

    /// Handles one input and appends the resulting effects to `out`.
    pub fn step(&mut self, input: Input, now: Timestamp, out: &mut Vec<Effect>) {
        match input {
            Input::Fence { epoch } => self.fence(epoch, out),
            Input::Promised { epoch } => self.on_promised(epoch, now, out),
            Input::Begun { epoch, untouched } => self.begun(epoch, untouched, out),
            Input::Sure => self.sure(),
            Input::WasApplied(seq) => self.was_applied(seq, out),
            Input::Removed { epoch } => self.removed(epoch, out),
            Input::Elected(election) => self.elected(election, now, out),
            Input::Connected => self.probe_again(out),
            Input::From { node, message, held } => self.on_message(node, message, held, out),
            Input::Publish(publish) => self.publish(publish, now, out),
            Input::Keep(keep) => self.keep(keep, now, out),
            Input::Read { request } => self.read(request, out),
            Input::Copy { epoch, frame } => self.copy(epoch, frame, out),
            Input::Flushed { seq, chain } => self.on_flushed(seq, chain, out),
            Input::Skipped(run) => self.skip(&run, out),
            Input::Applied(seq) => {
                self.marks.applied = self.marks.applied.max(seq);
                self.log.applied(self.marks.applied);
                if let Role::Leader(leader) = &mut self.role {
                    leader.forget(self.marks.applied);
                }
            }
        }
        self.marks.check();
    }

    fn fence(&mut self, epoch: LeaderEpoch, out: &mut Vec<Effect>) {
        if self.promise_hidden {
            self.fenced = self.fenced.max(Some(epoch));
        } else if epoch > self.promised {
            self.promise(epoch, out);
            self.asked = true;
        } else if epoch < self.promised || epoch <= self.acted || !matches!(self.role, Role::Idle) {
            // If the replica has led or followed in this epoch, its log end has changed since the promise and may not
            // be synced.
            let promised = self.promised;
            out.push(Effect::Answer(FenceAnswer::Refused { epoch, promised }));
        } else if self.synced == epoch {
            self.answer_fence(out);
        } else {
            self.asked = true;
        }
    }

    /// Promises not to act in any epoch below `epoch`, and steps down.
    fn promise(&mut self, epoch: LeaderEpoch, out: &mut Vec<Effect>) {
        self.promised = epoch;
        self.asked = false;
        self.awaited = None;
        self.write_promise(out);
        self.step_down(out);
    }

    fn write_promise(&self, out: &mut Vec<Effect>) {
        out.push(Effect::Promise(Promise { shard: self.shard, epoch: self.promised, boot: self.boot }));
    }

    /// Stops leading or following, and rejects pending requests. Appended frames may still commit under another leader,
    /// where a retry finds them.
    fn step_down(&mut self, out: &mut Vec<Effect>) {
        if let Role::Leader(leader) = std::mem::replace(&mut self.role, Role::Idle) {
            out.push(Effect::StopFeeding);
            for request in leader.requests() {
                out.push(Effect::Reject { request, reject: Reject::NotLeader });
            }
        }
    }

    fn on_promised(&mut self, epoch: LeaderEpoch, now: Timestamp, out: &mut Vec<Effect>) {
        self.synced = self.synced.max(epoch);
        if epoch != self.promised {
            return;
        }
        // Evaluate the fence again: a replica that was removed meanwhile has truncated its log, and must reject it.
        if std::mem::take(&mut self.asked) {
            self.fence(epoch, out);
        }
        if let Some(election) = self.awaited.take() {
            self.elected(election, now, out);
        }
    }

    /// Reports the log end. It is durable, because everything queued before the promise was synced with it, and nothing
    /// was queued since.
    fn answer_fence(&mut self, out: &mut Vec<Effect>) {
        self.asked = false;
        let unsure_from = self.unsure_from();
        let end = match unsure_from {
            Some(from) => self.log.point(from.prev()).unwrap_or_else(|| self.log.base()),
            None => self.end(),
        };
        let epoch = self.promised;
        out.push(Effect::Answer(FenceAnswer::Promised { epoch, end: end.end(), unsure_from }));
    }

    fn elected(&mut self, election: Election, now: Timestamp, out: &mut Vec<Effect>) {
        let Election { epoch, leader, boot, .. } = election;
        if epoch < self.promised || self.faulted || self.promise_hidden {
            return;
        }
        if leader == self.me {
            // A mirror in doubt may lead if placement elects it, because it can fetch lost frames from the origin
            // again.
            let may_lead = self.doubt.is_none() || self.home == Home::Copy;
            if epoch == self.synced && boot == self.boot && self.led < epoch && may_lead {
                (self.led, self.acted) = (epoch, epoch);
                self.go_on_without(out);
                self.lead(election, now, out);
            }
        } else if epoch > self.promised {
            self.promise(epoch, out);
            self.awaited = Some(election);
        } else if epoch > self.synced {
            self.awaited = Some(election);
        } else if self.may_follow() {
            self.doubt_in_writing(out);
            self.follow(&election, out);
        }
    }

    fn on_message(&mut self, node: NodeId, message: Message, held: Option<LogPoint>, out: &mut Vec<Effect>) {
        if let Some(epoch) = message.epoch()
            && epoch < self.promised
        {
            let promised = self.promised;
            return out.push(Effect::Send { to: node, message: Message::Fenced { promised } });
        }
        match message {
            Message::Leads { epoch } => self.on_leads(node, epoch, out),
            Message::Probe { epoch, attempt, at, doubt, .. } => {
                self.on_probe(node, epoch, (attempt, at, doubt), held, out);
            }
            Message::Flushed { epoch, set, seq } => self.on_peer_flushed(node, epoch, set, seq, out),
            Message::Confirmed { epoch, round } => self.on_confirmed(node, epoch, round, out),
            Message::Mismatch { epoch, attempt, mine } => self.on_mismatch(epoch, attempt, mine, out),
            Message::Match { epoch, attempt, at, end } => self.on_match(epoch, attempt, at, end, out),
            Message::Frames { epoch, frames, committed } => {
                self.on_frames(epoch, frames, out);
                self.on_committed(epoch, committed, out);
            }
            Message::Committed { epoch, seq } => self.on_committed(epoch, seq, out),
            Message::Confirm { epoch, round } => self.on_confirm(node, epoch, round, out),
            Message::Fenced { promised } => {
                // The current epoch is over. Placement announces the next leader.
                let current = self.leads().or(self.follows().map(|(_, epoch)| epoch));
                if current.is_some_and(|epoch| epoch < promised) {
                    self.step_down(out);
                }
            }
        }
    }

    fn on_flushed(&mut self, seq: Seq, chain: Chain, out: &mut Vec<Effect>) {
        // Ignore the flush of a frame that has since been truncated. The truncation's own sync reports the frames
        // before it.
        let stands = self.log.point(seq).is_some_and(|point| point.is(seq, chain));
        if !stands {
            return;
        }
        self.marks.flushed = self.marks.flushed.max(seq);
        self.report(false, out);
        self.mend(out);
        self.advance(out);
    }

    /// Returns whether the log may skip dropped frames in `epoch`. `None` means not yet: earlier frames are still
    /// unapplied, or the log is not matched with the leader's.
    pub fn may_skip(&self, epoch: LeaderEpoch) -> Option<bool> {
        let agrees = match &self.role {
            Role::Leader(leader) if leader.epoch == epoch && self.home == Home::Copy => true,
            Role::Follower(follower) if follower.epoch == epoch => follower.is_matched(),
            Role::Leader(_) | Role::Follower(_) | Role::Idle => return Some(false),
        };
        if self.faulted { Some(false) } else { (agrees && self.is_all_applied()).then_some(true) }
    }

    fn is_all_applied(&self) -> bool {
        self.marks.applied == self.marks.appended
    }

    /// Advances the log past a dropped run. The run was committed at its source, and its checkpoint is stored locally.
    fn skip(&mut self, run: &Dropped, out: &mut Vec<Effect>) {
        let mark = run.end();
        if !self.is_all_applied() || mark.seq <= self.marks.applied {
            return;
        }
        let ends = run.lanes().map(|(stream, partition, lane)| ((stream, partition), lane.end));
        let point = LogPoint { seq: mark.seq, epoch: mark.log_epoch, chain: mark.chain };
        self.log.skip(End { point, hlc: mark.hlc }, ends);
        let seq = mark.seq;
        self.marks =
            Marks { appended: seq, flushed: seq, committed: self.marks.committed.max(seq), applied: seq };
        if let Role::Follower(follower) = &mut self.role {
            follower.has_in_common(seq);
        }
        self.ask_those_beyond(out);
        self.report(false, out);
        self.mend(out);
        self.advance(out);
    }

    /// Restores the committed mark from the volume's applied mark, because applied frames were committed.
    fn was_applied(&mut self, seq: Seq, out: &mut Vec<Effect>) {
        let sound = self.unsure_from().map_or(self.marks.flushed, |from| self.marks.flushed.min(from.prev()));
        self.marks.committed = self.marks.committed.max(seq.min(sound));
        self.advance(out);
    }

    fn append(&mut self, frame: Frame, out: &mut Vec<Effect>) {
        self.log.append(&frame.header, producer_of(&frame));
        self.marks.appended = frame.header.seq;
        out.push(Effect::Append(frame));
    }

    /// Advances the committed mark, acknowledges the newly committed publishes, and requests that eligible frames be
    /// applied.
    fn advance(&mut self, out: &mut Vec<Effect>) {
        if let Role::Leader(leader) = &mut self.role {
            let Marks { appended, flushed, .. } = self.marks;
            leader.majority.flushed(self.me, rules::counted_here(appended, flushed));
            let agreed = leader.majority.agreed();
            if agreed > self.marks.committed && rules::may_commit(agreed, leader.first) {
                self.marks.committed = agreed;
                leader.acknowledge(agreed, out);
            }
        }
        let through = self.marks.applicable();
        if through > self.marks.applied {
            out.push(Effect::Apply { through });
        }
    }
}

impl Message {
    /// Returns the leader epoch in which the message was sent.
    fn epoch(&self) -> Option<LeaderEpoch> {
        match self {
            Self::Leads { epoch }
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

/// Returns the idempotent producer of a frame's batch. A frame that passed its CRC check contains a validated batch.
fn producer_of(frame: &Frame) -> Option<Producer> {
    if frame.header.kind != FrameKind::Events {
        return None;
    }
    let view = meridian_batch::BatchView::new(&frame.payload).ok()?;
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
