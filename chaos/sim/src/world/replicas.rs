//! Steps replicas and executes their effects, as the production shard task does.

use meridian_metadata::driver;
use meridian_metadata::placement::Elected;
use meridian_shard::{Effect, Election, FenceAnswer, Input, LogPoint, Message, ReplicaSet, frame_effects};
use meridian_storage::{Entry, FrameEffects, FrameKind, Place};
use meridian_types::mutant::{self, Mutant};
use meridian_types::{LogEnd, NodeId, Seq, SetVersion, ShardId};

use super::messages::epoch_of;
use super::{At, Event, Packet, World, damage, keeping, names, observe, sessions, skipping};
use crate::check::Law;
use crate::check::{marks, promises};
use crate::host::{Pump, Unapplied};

/// Delay before an applied mark is written, as in production.
const MARK_AFTER: u64 = 250_000;

impl World {
    pub(super) fn step(&mut self, id: NodeId, shard: ShardId, input: Input) {
        if self.is_over() {
            return;
        }
        let now = self.clock(id);
        let Some(at) = self.here(id) else { return };
        let Some(process) = self.nodes.get_mut(&id).and_then(|node| node.process.as_mut()) else { return };
        let Some(host) = process.hosts.get_mut(&shard) else { return };
        let before = host.replica.marks();
        self.met.met(format!("{} takes {}", names::role(host), names::replica_input(&input)));
        let mut effects = Vec::new();
        host.replica.step(input, now, &mut effects);
        // Mirror the replica's truncation in the model, whether or not it is also written to disk.
        let new = effects.iter().filter(|effect| matches!(effect, Effect::Append(_))).count() as u64;
        let kept = host.replica.end().seq.0 - new;
        host.view.truncate(usize::try_from(kept).unwrap_or(usize::MAX));
        for effect in effects {
            self.execute(at, shard, effect);
            if self.is_over() || self.process(at).is_none() {
                return;
            }
        }
        if let Some(process) = self.process(at) {
            process.submit(shard);
        }
        self.mark_later(at, shard);
        observe::counts(self, at, shard);
        observe::observe(self, at, shard);
        let (stored, Some(process)) = (self.stored_end(id, shard), self.process(at)) else { return };
        let after = process.hosts.get(&shard).map(|host| host.replica.marks()).unwrap_or(before);
        let indexed = if after.applied == before.applied {
            after.applied
        } else {
            process.index.applied(shard).ok().flatten().map_or(Seq::ZERO, |mark| mark.seq)
        };
        let verdict = marks::stepped(id, shard, before, after, stored, indexed);
        self.judge(Law::MarksInOrder, verdict);
        self.wake_disk(at);
        self.wake_pumps(at, shard);
        self.show_soon(at, shard);
        skipping::go_on_soon(self, at, shard);
    }

    fn execute(&mut self, at: At, shard: ShardId, effect: Effect) {
        let me = at.node;
        self.met.met(names::effect(&effect));
        match effect {
            Effect::Append(frame) => {
                observe::appends(self, at, shard, &frame);
                let Some(host) = self.process(at).and_then(|process| process.hosts.get_mut(&shard)) else {
                    return;
                };
                let effects = frame_effects(&frame, Place { file: 0, at: 0, len: 0 });
                host.unapplied.push_back(Unapplied { effects, flushed: false });
                host.view.push(frame.clone());
                host.to_submit.push(Entry::Frame(frame));
            }
            Effect::Truncate { .. }
                if mutant::is(Mutant::TruncationNotWritten) && !self.doubts(at, shard) => {}
            Effect::Truncate { after } => self.truncate_log(at, shard, after),
            Effect::Promise(promise) => {
                self.trace.line(self.now, format_args!("{me} promises {} of {shard}", promise.epoch));
                if let Some(process) = self.process(at) {
                    process.submit(shard);
                    process.queue.promise(promise);
                }
                if mutant::is(Mutant::PromiseNotSynced) {
                    self.step(me, shard, Input::Promised { epoch: promise.epoch });
                }
            }
            Effect::Doubt { from: Some(_) } if mutant::is(Mutant::DoubtNotWritten) => {}
            Effect::Doubt { from } => {
                self.trace.line(self.now, format_args!("{me} is in doubt of {shard} from {from:?}"));
                if let Some(process) = self.process(at) {
                    process.submit(shard);
                    process.queue.doubt(shard, from);
                }
            }
            Effect::Answer(answer) => self.answer_fence(at, shard, answer),
            Effect::Send { to, message } => {
                if let Some(epoch) = epoch_of(&message) {
                    self.acts(at, shard, "speaks", epoch);
                }
                self.send(me, to, Packet::Replica(shard, message));
            }
            Effect::Feed { to, epoch, after } => {
                let connection = self.network.connection(me, to);
                if let Some(host) = self.process(at).and_then(|process| process.hosts.get_mut(&shard)) {
                    let pump = Pump { epoch, next: after.next(), told: Seq::ZERO, connection, awake: false };
                    host.pumps.insert(to, pump);
                    self.wake_pump(at, shard, to);
                }
            }
            Effect::StopFeeding => {
                if let Some(host) = self.process(at).and_then(|process| process.hosts.get_mut(&shard)) {
                    host.pumps.clear();
                }
            }
            Effect::Apply { through } => self.apply(at, shard, through),
            Effect::Ack { request, ack } => {
                observe::observe(self, at, shard);
                observe::acks(self, at, shard, request, ack);
            }
            Effect::Reject { request, reject } => observe::rejects(self, at, shard, request, reject),
            Effect::Readable { request, committed } => observe::readable(self, at, shard, request, committed),
            Effect::Fault(fault) => {
                if let Some(host) = self.process(at).and_then(|process| process.hosts.get_mut(&shard)) {
                    host.fault = Some(fault.clone());
                }
                self.judge(Law::NoFault, Err(format!("node {me} faults shard {shard}: {fault}")));
            }
        }
    }

    /// Schedules a write of the applied mark, unless new frames carry it first.
    fn mark_later(&mut self, at: At, shard: ShardId) {
        let Some(host) = self.process(at).and_then(|process| process.hosts.get_mut(&shard)) else { return };
        if host.replica.marks().applied > host.marked && !host.marking {
            host.marking = true;
            self.after(MARK_AFTER, Event::Mark(at, shard));
        }
    }

    pub(super) fn mark(&mut self, at: At, shard: ShardId) {
        let Some(process) = self.process(at) else { return };
        let Some(host) = process.hosts.get_mut(&shard) else { return };
        host.marking = false;
        host.mark(shard);
        process.submit(shard);
        self.met.met("disk: an applied mark written");
        self.wake_disk(at);
    }

    fn truncate_log(&mut self, at: At, shard: ShardId, after: LogPoint) {
        self.trace.line(
            self.now,
            format_args!("{} truncates {shard} after {}:{}", at.node, after.epoch, after.seq),
        );
        self.report_beyond(at, shard);
        let Some(process) = self.process(at) else { return };
        process.submit(shard);
        if let Some(host) = process.hosts.get_mut(&shard) {
            while host.unapplied.pop_back_if(|frame| frame.effects.header.seq > after.seq).is_some() {}
        }
        process.queue.truncate(shard, after);
    }

    fn doubts(&mut self, at: At, shard: ShardId) -> bool {
        let host = self.process(at).and_then(|process| process.hosts.get(&shard));
        host.is_some_and(|host| host.replica.unsure_from().is_some())
    }

    /// Implements [`Mutant::BeyondMatched`]: reports frames that are about to be truncated as flushed.
    fn report_beyond(&mut self, at: At, shard: ShardId) {
        let group = self.group_of(at.node);
        let Some(host) = self.process(at).and_then(|process| process.hosts.get(&shard)) else { return };
        let flushed = host.unapplied.iter().rev().find(|frame| frame.flushed);
        let seq = flushed.map(|frame| frame.effects.header.seq);
        if let (true, Some(seq), Some((leader, epoch))) =
            (mutant::is(Mutant::BeyondMatched), seq, host.replica.follows())
            && let Some(set) = self.sets.get(&(group, shard, epoch)).map(|set| set.version)
        {
            self.send(at.node, leader, Packet::Replica(shard, Message::Flushed { epoch, set, seq }));
        }
    }

    fn answer_fence(&mut self, at: At, shard: ShardId, answer: FenceAnswer) {
        let stored = self.nodes.get(&at.node).and_then(|node| node.stored.get(&shard));
        let verdict = promises::answered(at.node, shard, &answer, stored);
        self.judge(Law::PromisesHold, verdict);
        self.trace.line(self.now, format_args!("{} answers a fence of {shard}: {answer:?}", at.node));
        let (asked, promised) = match answer {
            FenceAnswer::Promised { epoch, .. } => (epoch, epoch),
            FenceAnswer::Refused { epoch, promised } => (epoch, promised),
        };
        let Some(process) = self.process(at) else { return };
        let boot = process.boot;
        let Some(host) = process.hosts.get_mut(&shard) else { return };
        let mut out = Vec::new();
        for (epoch, asker) in std::mem::take(&mut host.fences) {
            let outcome = match answer {
                FenceAnswer::Promised { end, unsure_from, .. } if epoch == asked => {
                    let end = if mutant::is(Mutant::ShortestWins) { LogEnd::default() } else { end };
                    let unsure_from = unsure_from.filter(|_| !mutant::is(Mutant::DoubtCounts));
                    driver::FenceOutcome::Promised { end, unsure_from }
                }
                _ if epoch == asked || epoch < promised => driver::FenceOutcome::Refused { promised },
                _ => {
                    host.fences.push((epoch, asker));
                    continue;
                }
            };
            out.push((asker, driver::FenceAnswer { shard, epoch, outcome }));
        }
        for (asker, answer) in out {
            self.send(at.node, asker, Packet::Fenced(boot, vec![answer]));
        }
        if matches!(answer, FenceAnswer::Promised { .. }) {
            self.ambush(at.node);
        }
    }

    fn apply(&mut self, at: At, shard: ShardId, through: Seq) {
        let me = at.node;
        observe::observe(self, at, shard);
        let Some(process) = self.process(at) else { return };
        let index = process.index.clone();
        let Some(host) = process.hosts.get_mut(&shard) else { return };
        let applied = host.replica.marks().applied;
        let count = usize::try_from(through.0 - applied.0).unwrap_or(usize::MAX).min(host.unapplied.len());
        let run: Vec<Unapplied> = host.unapplied.drain(..count).collect();
        if run.iter().any(|frame| !frame.flushed) {
            let what = format!("node {me} applies frames of {shard} up to {through} before they are flushed");
            return self.judge(Law::MarksInOrder, Err(what));
        }
        for frame in &run {
            let header = frame.effects.header;
            if header.kind == FrameKind::Events {
                host.totals.events += u64::from(header.events);
                host.totals.bytes += u64::from(header.payload_len);
            }
            host.applied_hlc = header.hlc;
        }
        let effects: Vec<FrameEffects> = run.iter().map(|frame| frame.effects.clone()).collect();
        if let Err(error) = index.apply(shard, &effects) {
            return self.judge(Law::OwnChecks, Err(format!("node {me}: the index takes nothing: {error}")));
        }
        if run.is_empty() {
            return;
        }
        if effects.iter().any(|frame| frame.kept.is_some()) {
            keeping::look_at_rows(self, at, shard);
        }
        self.step(me, shard, Input::Applied(through));
        sessions::tell_sessions(self, at, shard);
    }

    /// Handles an election, received from a driver or read from the node's own placement state.
    pub(super) fn elected(
        &mut self,
        me: NodeId,
        shard: ShardId,
        elected: Elected,
        version: SetVersion,
        members: &[NodeId],
        learner: Option<NodeId>,
    ) {
        let Some(at) = self.here(me) else { return };
        let set = ReplicaSet { version, members: members.to_vec() };
        self.sets.insert((self.group_of(me), shard, elected.epoch), set.clone());
        if !members.contains(&me) && learner != Some(me) {
            return;
        }
        let home = self.home(me);
        let Some(process) = self.process(at) else { return };
        let boot = process.boot;
        let host = process.ensure(me, shard, home);
        if host.replica.awaits_begun() && elected.node != me {
            return damage::ask_placement(self, at, shard);
        }
        let led = host.replica.leads();
        let earlier = host.set.clone();
        let boot = if mutant::is(Mutant::RestartedLeads) { boot } else { elected.boot };
        let election = Election { epoch: elected.epoch, leader: elected.node, boot, set: set.clone() };
        if elected.node == me && led != Some(elected.epoch) {
            // Store the set before the step, because a single-member set commits during it.
            host.set = Some(set);
        }
        self.step(me, shard, Input::Elected(election));
        let host = self.process(at).and_then(|process| process.hosts.get_mut(&shard));
        let leads = host.and_then(|host| {
            if host.replica.leads() != Some(elected.epoch) {
                host.set = earlier;
            }
            host.replica.leads()
        });
        if leads.is_some() && leads != led {
            self.met.met("replica: begins to lead");
            self.trace.line(self.now, format_args!("{me} leads {shard} in {:?} over {members:?}", leads));
            self.ambush(me);
        }
    }

    pub(super) fn acts(&mut self, at: At, shard: ShardId, what: &str, epoch: meridian_types::LeaderEpoch) {
        let Some(host) = self.process(at).and_then(|process| process.hosts.get(&shard)) else { return };
        let mut promised = host.replica.promised();
        // A promise that was once synced still binds, even if damage has erased it.
        if let Some(log) = self.nodes.get(&at.node).and_then(|node| node.stored.get(&shard)) {
            promised = promised.max(log.ever_promised());
        }
        let verdict = promises::acts(at.node, shard, what, epoch, promised);
        self.judge(Law::PromisesHold, verdict);
    }
}
