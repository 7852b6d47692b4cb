//! Implements the leader role: publishes, majority commit, acknowledgements and linearizable reads.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use meridian_batch::{Producer, stamped};
use meridian_storage::index::{ProducerState, RememberedBatch};
use meridian_storage::{Chain, Frame, FrameHeader, FrameKind};
use meridian_types::{
    Hlc, Lane, LeaderEpoch, NodeId, Offset, Origin, Partition, Seq, SetVersion, StreamId, TenantId, Timestamp,
};

use super::{Home, Replica, Role};
use crate::message::{LogPoint, Message};
use crate::producers::ProducerKey;
use crate::replicas::Majority;
use crate::{Ack, Choice, Effect, Election, Keep, Producers, Publish, Reject, RequestId, Verdict, rules};

/// A publish whose frame is appended but not yet committed.
#[derive(Clone, Copy, Debug)]
struct Waiting {
    request: RequestId,
    ack: Ack,
}

/// A request that waits for a majority to confirm that this replica still leads.
#[derive(Clone, Debug)]
struct Read {
    request: RequestId,
    round: u64,
    /// The effect to emit after the confirmation.
    answer: Effect,
}

/// An unapplied batch that was already in the log when this replica became leader.
#[derive(Clone, Copy, Debug)]
struct Inherited {
    producer: Producer,
    events: u32,
    at: (Offset, Seq, Hlc),
}

#[derive(Debug)]
pub(super) struct Leader {
    pub epoch: LeaderEpoch,
    pub majority: Majority,
    /// The lowest seq that this leader may commit: the epoch's first frame in the origin, or the applied mark in a
    /// mirror.
    pub first: Seq,
    /// Once a majority has flushed this seq, the current set has everything that an earlier set may have committed.
    pub settled_at: Seq,
    /// Producer state for every appended frame: from the index, from inherited batches, and from this leader's appends.
    /// It is rebuilt in each epoch, so a truncation never has to roll it back.
    pub producers: Producers,
    inherited: BTreeMap<ProducerKey, Vec<Inherited>>,
    /// Sorted by seq.
    waiting: VecDeque<Waiting>,
    /// Retries whose original batch is not committed yet. The list is short and unordered.
    duplicates: Vec<Waiting>,
    reads: VecDeque<Read>,
    round: u64,
    confirmed: BTreeMap<NodeId, u64>,
    /// For a mirror, the learners that have applied more than this leader has, with their applied marks. They are
    /// notified when the leader catches up.
    pub beyond: BTreeMap<NodeId, Seq>,
}

impl Leader {
    /// See [`Replica::load_producer`].
    pub fn load(
        &mut self,
        key: ProducerKey,
        state: Option<ProducerState>,
        past: Option<(Origin, ProducerState)>,
        applied: Seq,
    ) {
        let (stream, partition, id) = key;
        self.producers.make_room(applied);
        self.producers.load(stream, partition, id, state);
        if let Some(past) = past {
            self.producers.load_past(stream, partition, id, past);
        }
        for batch in self.inherited.get(&key).into_iter().flatten() {
            // Applied batches are already in the state from the index.
            if batch.at.1 > applied {
                self.producers.appended((stream, partition), batch.producer, batch.events, batch.at);
            }
        }
    }

    pub fn forget(&mut self, applied: Seq) {
        self.producers.forget(applied);
        if applied >= self.first {
            // Either `first_seq` is above all inherited batches, or they are all applied.
            self.inherited.retain(|_, batches| batches.iter().any(|batch| batch.at.1 > applied));
        }
    }

    pub fn acknowledge(&mut self, committed: Seq, out: &mut Vec<Effect>) {
        let ack = |waiting: &Waiting| Effect::Ack { request: waiting.request, ack: waiting.ack };
        while let Some(waiting) = self.waiting.pop_front_if(|waiting| waiting.ack.seq <= committed) {
            out.push(ack(&waiting));
        }
        out.extend(
            self.duplicates
                .extract_if(.., |waiting| waiting.ack.seq <= committed)
                .map(|waiting| ack(&waiting)),
        );
    }

    /// Returns the IDs of all requests that await a response.
    pub fn requests(&self) -> impl Iterator<Item = RequestId> {
        let reads = self.reads.iter().map(|read| read.request);
        self.waiting.iter().chain(&self.duplicates).map(|waiting| waiting.request).chain(reads)
    }
}

impl Replica {
    pub(super) fn lead(&mut self, election: Election, now: Timestamp, out: &mut Vec<Effect>) {
        self.step_down(out);
        let mut inherited: BTreeMap<ProducerKey, Vec<Inherited>> = BTreeMap::new();
        for frame in self.log.unapplied() {
            if let (Some((stream, partition)), Some(producer)) = (frame.lane, frame.producer) {
                let at = (frame.base_offset, frame.end.point.seq, frame.end.hlc);
                let batch = Inherited { producer, events: frame.events, at };
                inherited.entry((stream, partition, producer.id)).or_default().push(batch);
            }
        }
        let end = self.end().seq;
        let first = match self.home {
            Home::Origin => end.next(),
            // A mirror's frames are already committed in the origin, whichever node leads here.
            Home::Copy => self.marks.applied,
        };
        let mut followers: BTreeSet<NodeId> = election.set.members.iter().copied().collect();
        followers.extend(
            std::mem::take(&mut self.early)
                .into_iter()
                .filter(|(_, epoch)| *epoch == election.epoch)
                .map(|(node, _)| node),
        );
        followers.remove(&self.me);
        for to in followers {
            out.push(Effect::Send { to, message: Message::Leads { epoch: election.epoch } });
        }
        self.role = Role::Leader(Box::new(Leader {
            epoch: election.epoch,
            majority: Majority::new(self.me, election.set, self.marks.flushed),
            first,
            settled_at: first.max(end),
            producers: Producers::new(self.producers),
            inherited,
            waiting: VecDeque::new(),
            duplicates: Vec::new(),
            reads: VecDeque::new(),
            round: 0,
            confirmed: BTreeMap::new(),
            beyond: BTreeMap::new(),
        }));
        if self.home == Home::Origin {
            let fields = FrameHeader {
                kind: FrameKind::EpochStart,
                log_epoch: election.epoch.in_origin(),
                ..self.fields(now)
            };
            self.append(Frame::build(fields, self.end().chain, bytes::Bytes::new()), out);
        }
        self.advance(out);
    }

    pub(super) fn publish(&mut self, publish: Publish, now: Timestamp, out: &mut Vec<Effect>) {
        let Publish { request, tenant, stream, partition, batch, events, producer, choice } = publish;
        let mut refuse = |reject| out.push(Effect::Reject { request, reject });
        if self.doubt.is_some() && matches!(self.role, Role::Idle) {
            return refuse(Reject::Damaged);
        }
        if !self.is_ready() || self.home != Home::Origin {
            return refuse(Reject::NotLeader);
        }
        let committed = self.marks.committed;
        let Role::Leader(leader) = &mut self.role else { return refuse(Reject::NotLeader) };
        let epoch = leader.epoch;
        let lane = Lane { stream, partition, origin: self.shard.origin };
        let mut is_next = false;
        if let Some(producer) = producer {
            match leader.producers.judge(stream, partition, producer, events) {
                Verdict::New => is_next = true,
                Verdict::Expired if choice.is_some_and(|choice| choice.goes_on) => {}
                Verdict::Expired | Verdict::OutOfSequence(_) if choice.is_some_and(|c| c.is_outdated()) => {}
                Verdict::Duplicate(original) => {
                    let ack = Ack {
                        lane,
                        base_offset: original.base_offset,
                        seq: original.seq,
                        hlc: original.hlc,
                        duplicate: true,
                    };
                    // Never acknowledge a duplicate before its original has committed (fault 17).
                    if rules::may_acknowledge_duplicate(original.seq, committed) {
                        out.push(Effect::Ack { request, ack });
                    } else {
                        leader.duplicates.push(Waiting { request, ack });
                    }
                    return;
                }
                // An earlier incarnation no longer writes, so all its frames are committed.
                Verdict::DuplicateOf(origin, RememberedBatch { base_offset, seq, hlc, .. }) => {
                    let lane = Lane { origin, ..lane };
                    let ack = Ack { lane, base_offset, seq, hlc, duplicate: true };
                    return out.push(Effect::Ack { request, ack });
                }
                Verdict::Fenced(current) => {
                    return refuse(Reject::ProducerFenced { got: producer.epoch, current });
                }
                Verdict::Expired => return self.reject_if_leading(request, Reject::ProducerExpired, out),
                Verdict::OutOfSequence(expected) => {
                    let reject = Reject::OutOfSequence { got: producer.sequence.get(), expected };
                    return self.reject_if_leading(request, reject, out);
                }
            }
        }
        if let Some(Choice { of, .. }) = choice.filter(Choice::is_outdated) {
            let reject = Reject::PartitionsChanged { partitions: of, is_next };
            return self.reject_if_leading(request, reject, out);
        }
        let base_offset = self.log.next_offset((stream, partition));
        let log_epoch = epoch.in_origin();
        let fields = FrameHeader {
            kind: FrameKind::Events,
            log_epoch,
            tenant,
            stream,
            partition,
            base_offset,
            events,
            ..self.fields(now)
        };
        let frame = Frame::build(fields, self.end().chain, stamped(batch, base_offset, log_epoch));
        let FrameHeader { seq, hlc, .. } = frame.header;
        if let Role::Leader(leader) = &mut self.role {
            let ack = Ack { lane, base_offset, seq, hlc, duplicate: false };
            leader.waiting.push_back(Waiting { request, ack });
            if let Some(producer) = producer {
                leader.producers.appended((stream, partition), producer, events, (base_offset, seq, hlc));
            }
        }
        self.append(frame, out);
    }

    /// Rejects a batch, but only after a majority confirms that this replica still leads. A deposed leader may simply
    /// lack the batch, and the client would then publish it again with a new sequence or in another partition.
    fn reject_if_leading(&mut self, request: RequestId, reject: Reject, out: &mut Vec<Effect>) {
        self.confirm(request, Effect::Reject { request, reject }, out);
    }

    /// Appends a frame of rows that belongs to no lane. It is acknowledged like a batch.
    pub(super) fn keep(&mut self, keep: Keep, now: Timestamp, out: &mut Vec<Effect>) {
        let Keep { request, tenant, payload } = keep;
        let is_ready = self.is_ready() && self.home == Home::Origin;
        let (fields, chain) = (self.fields(now), self.end().chain);
        let Role::Leader(leader) = &mut self.role else {
            return out.push(Effect::Reject { request, reject: Reject::NotLeader });
        };
        if !is_ready {
            return out.push(Effect::Reject { request, reject: Reject::NotLeader });
        }
        let log_epoch = leader.epoch.in_origin();
        let fields = FrameHeader { kind: FrameKind::CursorCommit, log_epoch, tenant, ..fields };
        let frame = Frame::build(fields, chain, payload);
        let FrameHeader { seq, hlc, base_offset, .. } = frame.header;
        let ack = Ack { lane: frame.header.lane(), base_offset, seq, hlc, duplicate: false };
        leader.waiting.push_back(Waiting { request, ack });
        self.append(frame, out);
    }

    /// Appends a frame from a mirror link.
    ///
    /// Frames requested in an earlier epoch are ignored and do not count as a hole. The link requests them again once
    /// it learns of the current epoch.
    pub(super) fn copy(&mut self, epoch: LeaderEpoch, frame: Frame, out: &mut Vec<Effect>) {
        let leads = self.leads() == Some(epoch) && self.home == Home::Copy;
        if !leads || self.faulted || frame.header.seq <= self.end().seq {
            // Ignore the frame if this replica must not append it, or if it is a duplicate. The stored frame was
            // verified on arrival.
            return;
        }
        if let Err(fault) = self.log.check_next(&frame) {
            self.faulted = true;
            return out.push(Effect::Fault(fault));
        }
        self.append(frame, out);
        self.ask_those_beyond(out);
    }

    /// Prompts the learners that were ahead to probe again, once this leader has caught up with them.
    pub(super) fn ask_those_beyond(&mut self, out: &mut Vec<Effect>) {
        let end = self.end().seq;
        if let Role::Leader(leader) = &mut self.role {
            let epoch = leader.epoch;
            for (to, _) in leader.beyond.extract_if(.., |_, seq| *seq <= end) {
                out.push(Effect::Send { to, message: Message::Leads { epoch } });
            }
        }
    }

    /// Returns the header fields that are common to every frame that this leader writes.
    fn fields(&self, now: Timestamp) -> FrameHeader {
        let hlc = self.log.end().hlc;
        FrameHeader {
            kind: FrameKind::Tick,
            origin: self.shard.origin,
            shard: self.shard.no,
            seq: self.end().seq.next(),
            log_epoch: self.end().epoch,
            hlc: rules::next_hlc(hlc, now),
            tenant: TenantId(0),
            stream: StreamId(0),
            partition: Partition(0),
            base_offset: Offset::ZERO,
            events: 0,
            payload_len: 0,
            payload_crc: 0,
            chain: Chain::GENESIS,
        }
    }

    /// Responds to a follower's probe, and starts to feed the follower if the logs match at `point`.
    pub(super) fn on_probe(
        &mut self,
        node: NodeId,
        epoch: LeaderEpoch,
        (attempt, at, doubt): (u32, LogPoint, bool),
        held: Option<LogPoint>,
        out: &mut Vec<Effect>,
    ) {
        let end = self.end().seq;
        // Find the newest frame that both logs may have. Epochs never decrease in a log.
        let mine = match at.seq {
            Seq::ZERO => Some(LogPoint::START),
            seq => self.log.newest(seq, at.epoch).or(held),
        };
        let leader = match &mut self.role {
            Role::Leader(leader) if leader.epoch == epoch => leader,
            _ => {
                self.early.insert(node, epoch);
                return;
            }
        };
        if doubt {
            leader.majority.forget(node);
        }
        // Do not respond if the frame was trimmed or is unreadable.
        let Some(mine) = mine else { return };
        if mine != at {
            let message = Message::Mismatch { epoch, attempt, mine };
            return out.push(Effect::Send { to: node, message });
        }
        leader.majority.matched(node);
        let round = leader.round;
        let asks = leader.reads.back().is_some();
        out.push(Effect::Send { to: node, message: Message::Match { epoch, attempt, at, end: Some(end) } });
        out.push(Effect::Feed { to: node, epoch, after: at.seq });
        if asks {
            out.push(Effect::Send { to: node, message: Message::Confirm { epoch, round } });
        }
        self.advance(out);
    }

    pub(super) fn on_peer_flushed(
        &mut self,
        node: NodeId,
        epoch: LeaderEpoch,
        set: SetVersion,
        seq: Seq,
        out: &mut Vec<Effect>,
    ) {
        let end = self.end().seq;
        let Role::Leader(leader) = &mut self.role else { return };
        let current = leader.epoch == epoch && leader.majority.set().version == set;
        if current && self.home == Home::Copy && leader.majority.of(node).is_none() {
            // The node has applied more than this leader has. After placement is bootstrapped again, a majority may be
            // empty and that node may have the only copy, so it must lead. A learner first has to become a member.
            if seq <= end {
                return out.push(Effect::Send { to: node, message: Message::Leads { epoch } });
            }
            if leader.majority.set().members.contains(&node) {
                return self.step_down(out);
            }
            leader.beyond.insert(node, seq);
            return;
        }
        if current && node != self.me {
            leader.majority.flushed(node, seq.min(end));
            self.advance(out);
        }
    }

    /// Responds with the current committed mark, after a majority confirms that this replica still leads.
    pub(super) fn read(&mut self, request: RequestId, out: &mut Vec<Effect>) {
        let committed = self.marks.committed;
        self.confirm(request, Effect::Readable { request, committed }, out);
    }

    /// Emits `response` once a majority has confirmed, after this call, that no other replica can have become leader.
    fn confirm(&mut self, request: RequestId, answer: Effect, out: &mut Vec<Effect>) {
        let (ready, me) = (self.is_ready(), self.me);
        let Role::Leader(leader) = &mut self.role else {
            return out.push(Effect::Reject { request, reject: Reject::NotLeader });
        };
        if !ready {
            return out.push(Effect::Reject { request, reject: Reject::NotLeader });
        }
        leader.round += 1;
        let (epoch, round) = (leader.epoch, leader.round);
        leader.reads.push_back(Read { request, round, answer });
        for &to in leader.majority.set().members.iter().filter(|&&node| node != me) {
            out.push(Effect::Send { to, message: Message::Confirm { epoch, round } });
        }
        self.on_confirmed(me, epoch, round, out);
    }

    pub(super) fn on_confirmed(
        &mut self,
        node: NodeId,
        epoch: LeaderEpoch,
        round: u64,
        out: &mut Vec<Effect>,
    ) {
        let Role::Leader(leader) = &mut self.role else { return };
        if leader.epoch != epoch {
            return;
        }
        let known = leader.confirmed.entry(node).or_default();
        *known = round.max(*known);
        let confirmed = &leader.confirmed;
        let agreed = leader.majority.lowest_of_majority(|node| confirmed.get(&node).copied().unwrap_or(0));
        while let Some(read) = leader.reads.pop_front_if(|read| read.round <= agreed) {
            out.push(read.answer);
        }
    }
}
