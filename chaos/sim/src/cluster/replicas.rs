//! Steps replicas and executes their effects, as the production shard task does.

use meridian_metadata::driver;
use meridian_metadata::placement::ElectedLeader;
use meridian_shard::{Effect, Election, FenceResponse, Input, LogPoint, Message, ReplicaSet, frame_effects};
use meridian_storage::{Entry, FrameEffects, FrameKind, FrameLocation};
use meridian_types::mutant::{self, Mutant};
use meridian_types::{LogEnd, NodeId, Seq, SetVersion, ShardId};

use super::messages::epoch_of;
use super::{Event, Packet, ProcessId, SimCluster, damage, labels, observe, rows, sessions, skipping};
use crate::check::Invariant;
use crate::check::{marks, promises};
use crate::host::{FollowerFeed, UnappliedFrame};

/// Delay before a shard's applied seq is written to the volume, as in production.
const APPLIED_MARK_DELAY_US: u64 = 250_000;

impl SimCluster {
    pub(super) fn step_replica(&mut self, id: NodeId, shard: ShardId, input: Input) {
        if self.has_violation() {
            return;
        }
        let now = self.clock(id);
        let Some(pid) = self.running_process(id) else { return };
        let Some(process) = self.nodes.get_mut(&id).and_then(|node| node.process.as_mut()) else { return };
        let Some(host) = process.hosts.get_mut(&shard) else { return };
        let before = host.replica.marks();
        self.coverage.hit(format!("{} takes {}", labels::role(host), labels::replica_input(&input)));
        let mut effects = Vec::new();
        host.replica.step(input, now, &mut effects);
        // Truncate `host.log` to match the replica, whether or not the truncation is also written to disk.
        let appended = effects.iter().filter(|effect| matches!(effect, Effect::Append(_))).count() as u64;
        let retained = host.replica.end().seq.0 - appended;
        host.log.truncate(usize::try_from(retained).unwrap_or(usize::MAX));
        for effect in effects {
            self.execute(pid, shard, effect);
            if self.has_violation() || self.process(pid).is_none() {
                return;
            }
        }
        if let Some(process) = self.process(pid) {
            process.submit(shard);
        }
        self.schedule_applied_mark(pid, shard);
        observe::check_flush_counts(self, pid, shard);
        observe::check_committed(self, pid, shard);
        let (stored, Some(process)) = (self.stored_end(id, shard), self.process(pid)) else { return };
        let after = process.hosts.get(&shard).map(|host| host.replica.marks()).unwrap_or(before);
        let indexed = if after.applied == before.applied {
            after.applied
        } else {
            process.index.applied(shard).ok().flatten().map_or(Seq::ZERO, |mark| mark.seq)
        };
        let result = marks::check_step(id, shard, before, after, stored, indexed);
        self.record_result(Invariant::MarksInOrder, result);
        self.wake_writer(pid);
        self.schedule_feeds(pid, shard);
        self.schedule_report(pid, shard);
        skipping::schedule_skip(self, pid, shard);
    }

    fn execute(&mut self, pid: ProcessId, shard: ShardId, effect: Effect) {
        let local_node = pid.node;
        self.coverage.hit(labels::effect(&effect));
        match effect {
            Effect::Append(frame) => {
                observe::check_append(self, pid, shard, &frame);
                let Some(host) = self.process(pid).and_then(|process| process.hosts.get_mut(&shard)) else {
                    return;
                };
                let effects = frame_effects(&frame, FrameLocation { file: 0, offset: 0, len: 0 });
                host.unapplied.push_back(UnappliedFrame { effects, flushed: false });
                host.log.push(frame.clone());
                host.to_submit.push(Entry::Frame(frame));
            }
            Effect::Truncate { .. }
                if mutant::is(Mutant::TruncationNotWritten) && !self.is_in_doubt(pid, shard) => {}
            Effect::Truncate { after } => self.truncate_log(pid, shard, after),
            Effect::Promise(promise) => {
                self.trace.line(self.now, format_args!("{local_node} promises {} of {shard}", promise.epoch));
                if let Some(process) = self.process(pid) {
                    process.submit(shard);
                    process.queue.promise(promise);
                }
                if mutant::is(Mutant::PromiseNotSynced) {
                    self.step_replica(local_node, shard, Input::Promised { epoch: promise.epoch });
                }
            }
            Effect::WriteDoubt { from: Some(_) } if mutant::is(Mutant::DoubtNotWritten) => {}
            Effect::WriteDoubt { from } => {
                self.trace.line(self.now, format_args!("{local_node} is in doubt of {shard} from {from:?}"));
                if let Some(process) = self.process(pid) {
                    process.submit(shard);
                    process.queue.doubt(shard, from);
                }
            }
            Effect::RespondToFence(response) => self.respond_to_fence(pid, shard, response),
            Effect::Send { to, message } => {
                if let Some(epoch) = epoch_of(&message) {
                    self.check_promise(pid, shard, "speaks", epoch);
                }
                self.send(local_node, to, Packet::Replica(shard, message));
            }
            Effect::Feed { to, epoch, after } => {
                let connection = self.network.connection(local_node, to);
                if let Some(host) = self.process(pid).and_then(|process| process.hosts.get_mut(&shard)) {
                    let feed = FollowerFeed {
                        epoch,
                        next: after.next(),
                        sent_committed: Seq::ZERO,
                        connection,
                        scheduled: false,
                    };
                    host.feeds.insert(to, feed);
                    self.schedule_feed(pid, shard, to);
                }
            }
            Effect::StopFeeding => {
                if let Some(host) = self.process(pid).and_then(|process| process.hosts.get_mut(&shard)) {
                    host.feeds.clear();
                }
            }
            Effect::Apply { through } => self.apply(pid, shard, through),
            Effect::Ack { request, ack } => {
                observe::check_committed(self, pid, shard);
                observe::on_ack(self, pid, shard, request, ack);
            }
            Effect::Reject { request, reason } => observe::on_reject(self, pid, shard, request, reason),
            Effect::ReadConfirmed { request, committed } => {
                observe::on_readable(self, pid, shard, request, committed)
            }
            Effect::Fault(fault) => {
                if let Some(host) = self.process(pid).and_then(|process| process.hosts.get_mut(&shard)) {
                    host.fault = Some(fault.clone());
                }
                self.record_result(
                    Invariant::NoFault,
                    Err(format!("node {local_node} faults shard {shard}: {fault}")),
                );
            }
        }
    }

    /// Schedules a write of the shard's applied seq to the volume. A write of new frames may record the seq sooner.
    fn schedule_applied_mark(&mut self, pid: ProcessId, shard: ShardId) {
        let Some(host) = self.process(pid).and_then(|process| process.hosts.get_mut(&shard)) else { return };
        if host.replica.marks().applied > host.written_mark && !host.mark_scheduled {
            host.mark_scheduled = true;
            self.schedule_after(APPLIED_MARK_DELAY_US, Event::WriteAppliedMark(pid, shard));
        }
    }

    pub(super) fn write_applied_mark(&mut self, pid: ProcessId, shard: ShardId) {
        let Some(process) = self.process(pid) else { return };
        let Some(host) = process.hosts.get_mut(&shard) else { return };
        host.mark_scheduled = false;
        host.queue_applied_mark(shard);
        process.submit(shard);
        self.coverage.hit("disk: an applied mark written");
        self.wake_writer(pid);
    }

    fn truncate_log(&mut self, pid: ProcessId, shard: ShardId, after: LogPoint) {
        self.trace.line(
            self.now,
            format_args!("{} truncates {shard} after {}:{}", pid.node, after.epoch, after.seq),
        );
        self.mutant_report_truncated(pid, shard);
        let Some(process) = self.process(pid) else { return };
        process.submit(shard);
        if let Some(host) = process.hosts.get_mut(&shard) {
            while host.unapplied.pop_back_if(|frame| frame.effects.header.seq > after.seq).is_some() {}
        }
        process.queue.truncate(shard, after);
    }

    fn is_in_doubt(&mut self, pid: ProcessId, shard: ShardId) -> bool {
        let host = self.process(pid).and_then(|process| process.hosts.get(&shard));
        host.is_some_and(|host| host.replica.doubt_from().is_some())
    }

    /// Implements [`Mutant::BeyondMatched`]: reports frames that are about to be truncated as flushed.
    fn mutant_report_truncated(&mut self, pid: ProcessId, shard: ShardId) {
        let group = self.group_of(pid.node);
        let Some(host) = self.process(pid).and_then(|process| process.hosts.get(&shard)) else { return };
        let flushed = host.unapplied.iter().rev().find(|frame| frame.flushed);
        let seq = flushed.map(|frame| frame.effects.header.seq);
        if let (true, Some(seq), Some((leader, epoch))) =
            (mutant::is(Mutant::BeyondMatched), seq, host.replica.following())
            && let Some(set) = self.replica_sets.get(&(group, shard, epoch)).map(|set| set.version)
        {
            self.send(pid.node, leader, Packet::Replica(shard, Message::Flushed { epoch, set, seq }));
        }
    }

    fn respond_to_fence(&mut self, pid: ProcessId, shard: ShardId, response: FenceResponse) {
        let stored = self.nodes.get(&pid.node).and_then(|node| node.stored.get(&shard));
        let result = promises::check_fence_response(pid.node, shard, &response, stored);
        self.record_result(Invariant::PromisesHold, result);
        self.trace.line(self.now, format_args!("{} answers a fence of {shard}: {response:?}", pid.node));
        let (requested, promised) = match response {
            FenceResponse::Promised { epoch, .. } => (epoch, epoch),
            FenceResponse::Rejected { epoch, promised } => (epoch, promised),
        };
        let Some(process) = self.process(pid) else { return };
        let boot = process.boot;
        let Some(host) = process.hosts.get_mut(&shard) else { return };
        let mut responses = Vec::new();
        for (epoch, requester) in std::mem::take(&mut host.fences) {
            let outcome = match response {
                FenceResponse::Promised { end, doubt_from, .. } if epoch == requested => {
                    let end = if mutant::is(Mutant::ShortestWins) { LogEnd::default() } else { end };
                    let doubt_from = doubt_from.filter(|_| !mutant::is(Mutant::DoubtCounts));
                    driver::FenceOutcome::Promised { end, unsure_from: doubt_from }
                }
                _ if epoch == requested || epoch < promised => driver::FenceOutcome::Rejected { promised },
                _ => {
                    host.fences.push((epoch, requester));
                    continue;
                }
            };
            responses.push((requester, driver::FenceResponse { shard, epoch, outcome }));
        }
        for (requester, response) in responses {
            self.send(pid.node, requester, Packet::Fenced(boot, vec![response]));
        }
        if matches!(response, FenceResponse::Promised { .. }) {
            self.inject_targeted_fault(pid.node);
        }
    }

    fn apply(&mut self, pid: ProcessId, shard: ShardId, through: Seq) {
        let local_node = pid.node;
        observe::check_committed(self, pid, shard);
        let Some(process) = self.process(pid) else { return };
        let index = process.index.clone();
        let Some(host) = process.hosts.get_mut(&shard) else { return };
        let applied = host.replica.marks().applied;
        let count = usize::try_from(through.0 - applied.0).unwrap_or(usize::MAX).min(host.unapplied.len());
        let frames: Vec<UnappliedFrame> = host.unapplied.drain(..count).collect();
        if frames.iter().any(|frame| !frame.flushed) {
            let message = format!(
                "node {local_node} applies frames of {shard} up to {through} before they are flushed"
            );
            return self.record_result(Invariant::MarksInOrder, Err(message));
        }
        for frame in &frames {
            let header = frame.effects.header;
            if header.kind == FrameKind::Events {
                host.totals.events += u64::from(header.events);
                host.totals.bytes += u64::from(header.payload_len);
            }
            host.applied_hlc = header.hlc;
        }
        let effects: Vec<FrameEffects> = frames.iter().map(|frame| frame.effects.clone()).collect();
        if let Err(error) = index.apply(shard, &effects) {
            return self.record_result(
                Invariant::CoreAssertions,
                Err(format!("node {local_node}: the index takes nothing: {error}")),
            );
        }
        if frames.is_empty() {
            return;
        }
        if effects.iter().any(|frame| frame.state_rows.is_some()) {
            rows::check_rows(self, pid, shard);
        }
        self.step_replica(local_node, shard, Input::Applied(through));
        sessions::notify_sessions(self, pid, shard);
    }

    /// Handles an election, received from a driver or read from the node's own placement state.
    pub(super) fn on_elected(
        &mut self,
        local_node: NodeId,
        shard: ShardId,
        elected: ElectedLeader,
        version: SetVersion,
        members: &[NodeId],
        learner: Option<NodeId>,
    ) {
        let Some(pid) = self.running_process(local_node) else { return };
        let set = ReplicaSet { version, members: members.to_vec() };
        self.replica_sets.insert((self.group_of(local_node), shard, elected.epoch), set.clone());
        if !members.contains(&local_node) && learner != Some(local_node) {
            return;
        }
        let origin = self.node_origin(local_node);
        let Some(process) = self.process(pid) else { return };
        let boot = process.boot;
        let host = process.ensure_host(local_node, shard, origin);
        if host.replica.awaits_latest_epoch() && elected.node != local_node {
            return damage::query_placement(self, pid, shard);
        }
        let previous_epoch = host.replica.leader_epoch();
        let previous_set = host.replica_set.clone();
        let boot = if mutant::is(Mutant::RestartedLeads) { boot } else { elected.boot };
        let election = Election { epoch: elected.epoch, leader: elected.node, boot, set: set.clone() };
        if elected.node == local_node && previous_epoch != Some(elected.epoch) {
            // Store the replica set before stepping the replica, because a sole replica commits frames as soon as it
            // is elected.
            host.replica_set = Some(set);
        }
        self.step_replica(local_node, shard, Input::Elected(election));
        let host = self.process(pid).and_then(|process| process.hosts.get_mut(&shard));
        let leads = host.and_then(|host| {
            if host.replica.leader_epoch() != Some(elected.epoch) {
                host.replica_set = previous_set;
            }
            host.replica.leader_epoch()
        });
        if leads.is_some() && leads != previous_epoch {
            self.coverage.hit("replica: begins to lead");
            self.trace
                .line(self.now, format_args!("{local_node} leads {shard} in {:?} over {members:?}", leads));
            self.inject_targeted_fault(local_node);
        }
    }

    pub(super) fn check_promise(
        &mut self,
        pid: ProcessId,
        shard: ShardId,
        action: &str,
        epoch: meridian_types::LeaderEpoch,
    ) {
        let Some(host) = self.process(pid).and_then(|process| process.hosts.get(&shard)) else { return };
        let mut promised = host.replica.promised();
        // Use the highest epoch ever promised on disk, because a promise still binds after damage has erased it.
        if let Some(log) = self.nodes.get(&pid.node).and_then(|node| node.stored.get(&shard)) {
            promised = promised.max(log.ever_promised());
        }
        let result = promises::check_epoch(pid.node, shard, action, epoch, promised);
        self.record_result(Invariant::PromisesHold, result);
    }
}
