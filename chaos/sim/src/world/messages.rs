//! Simulates messages within a region, which can be delayed, duplicated, or lost with their connection.

use meridian_metadata::driver::Input as DriverInput;
use meridian_shard::behind::Sender;
use meridian_shard::{Home, Input, LogPoint, Message};
use meridian_storage::Promise;
use meridian_types::mutant::{self, Mutant};
use meridian_types::{LeaderEpoch, NodeId, ShardId};

use super::{At, Event, Packet, World, damage, skipping};
use crate::network::pair;

impl World {
    pub(super) fn send(&mut self, from: NodeId, to: NodeId, packet: Packet) {
        // Address the running process. The connection closes if either process stops.
        let Some(at) = self.here(to) else { return };
        if self.home(from) != self.home(to) {
            // The production peer handshake rejects a process of another incarnation.
            return self.met.met("network: another incarnation's process is refused");
        }
        if !self.network.is_open(from, to) || self.network.down.contains(&pair(from, to)) {
            self.met.met("network: lost");
            return;
        }
        let delay = if from == to { 50 } else { 50 + self.some(self.swarm.way) };
        let reorder = self.swarm.reorder && from != to;
        let fed = matches!(packet, Packet::Replica(_, Message::Frames { .. } | Message::Committed { .. }));
        let time = self.network.arrival(from, to, self.now + delay, reorder, fed);
        let connection = self.network.connection(from, to);
        // A duplicate flush report may arrive several epochs later, and must then be ignored.
        let report = matches!(packet, Packet::Replica(_, Message::Flushed { .. }));
        if self.swarm.double && from != to && self.chance(if report { 6 } else { 2 }) {
            self.met.met("network: doubled");
            let longest = if report { 6_000_000 } else { 2 * self.swarm.way };
            let again = time + self.some(longest);
            let packet = Box::new(packet.clone());
            self.at(again, Event::Packet { from, to: at, connection, packet });
        }
        self.at(time, Event::Packet { from, to: at, connection, packet: Box::new(packet) });
    }

    pub(super) fn arrives(&mut self, from: NodeId, to: At, connection: u64, packet: Packet) {
        let stands =
            self.network.connection(from, to.node) == connection && self.network.is_open(from, to.node);
        if !stands || self.process(to).is_none() {
            return;
        }
        let me = to.node;
        match packet {
            Packet::Replica(shard, message) => self.replica_says(from, to, shard, message),
            Packet::Heartbeat(heartbeat) => {
                let now = self.steady();
                if let Some(process) = self.process(to) {
                    process.heard.insert(from, (heartbeat.clone(), now));
                }
                self.drive_all_at(me, &DriverInput::Heard(heartbeat));
            }
            Packet::Fence(epochs) => {
                for (shard, epoch) in epochs {
                    let home = self.home(me);
                    let Some(process) = self.process(to) else { return };
                    let host = process.ensure(me, shard, home);
                    host.fences.push((epoch, from));
                    if host.replica.awaits_begun() {
                        damage::ask_placement(self, to, shard);
                    }
                    if !self.heeds_no_fence(to, shard, epoch) {
                        self.step(me, shard, Input::Fence { epoch });
                    }
                }
            }
            Packet::Fenced(boot, answers) => {
                self.drive_all_at(me, &DriverInput::Fenced { node: from, boot, answers });
            }
            Packet::Tell(elections) => {
                for election in elections {
                    self.elected(
                        me,
                        election.shard,
                        election.elected,
                        election.version,
                        &election.members,
                        election.learner,
                    );
                }
            }
        }
    }

    /// Implements [`Mutant::FencedCounts`] and [`Mutant::FencedReports`]: writes the promise without telling the
    /// replica.
    fn heeds_no_fence(&mut self, at: At, shard: ShardId, epoch: LeaderEpoch) -> bool {
        let Some(process) = self.process(at) else { return false };
        let boot = process.boot;
        let Some(replica) = process.hosts.get(&shard).map(|host| &host.replica) else { return false };
        let is_deaf = (replica.leads().is_some() && mutant::is(Mutant::FencedCounts))
            || (replica.follows().is_some() && mutant::is(Mutant::FencedReports));
        if !is_deaf || epoch <= replica.promised() {
            return false;
        }
        process.queue.promise(Promise { shard, epoch, boot });
        self.wake_disk(at);
        true
    }

    pub(super) fn replica_says(&mut self, from: NodeId, to: At, shard: ShardId, message: Message) {
        let message = match message {
            Message::Match { epoch, attempt, at, .. } if mutant::is(Mutant::DoubtEndsEarly) => {
                Message::Match { epoch, attempt, at, end: Some(at.seq) }
            }
            message => message,
        };
        let home = self.home(to.node);
        let Some(process) = self.process(to) else { return };
        let host = process.ensure(to.node, shard, home);
        let (wanted, is_copy) = (host.replica.must_look_up(&message), host.home == Home::Copy);
        let held = wanted.and_then(|(seq, epoch)| match &message {
            // As in the shard task: the frame was deleted, so it can no longer be compared.
            Message::Probe { at, applied, .. } if process.reader.is_dropped(shard, seq).unwrap_or(false) => {
                Some(if *applied || is_copy { *at } else { LogPoint::START })
            }
            _ => process.newest(shard, seq, epoch),
        });
        if wanted.is_some() {
            self.met.met("replica: looked up below the applied mark");
        }
        if wanted.is_some() && held.is_none() {
            // As in the shard task: the frame is unreadable, so retry after a possible repair.
            self.met.met("replica: what it looked up is damaged");
            let message = Box::new(message);
            return self.after(1_000_000, Event::Said { from, to, shard, message });
        }
        self.trace.line(self.now, format_args!("{from} to {} {shard}: {}", to.node, describe(&message)));
        let message = match message {
            Message::Frames { epoch, frames, committed } => {
                let sender = Sender::Leader(from, committed);
                let Some(frames) = skipping::wait_behind(self, to, shard, epoch, sender, frames) else {
                    return;
                };
                Message::Frames { epoch, frames, committed }
            }
            message => message,
        };
        self.step(to.node, shard, Input::From { node: from, message, held });
    }

    /// Closes a pair's connection. A new one opens if both directions are open.
    pub(super) fn reset(&mut self, a: NodeId, b: NodeId) {
        let connection = self.network.reset(a, b);
        self.end_links_between(a, b);
        let delay = 1_000 + self.some(3 * self.swarm.way);
        self.network.down.insert(pair(a, b));
        for (node, peer) in [(a, b), (b, a)] {
            if Self::region_of(a) == Self::region_of(b) {
                self.drive_all_at(node, &DriverInput::Suspect { node: peer });
                if let Some(node) = self.here(node) {
                    self.after(delay, Event::Connected { node, peer, connection });
                }
            }
        }
    }

    pub(super) fn connected(&mut self, at: At, peer: NodeId, connection: u64) {
        let stands = self.network.connection(at.node, peer) == connection;
        if !stands || self.process(at).is_none() {
            return;
        }
        if !self.network.is_connected(at.node, peer) {
            return;
        }
        self.network.down.remove(&pair(at.node, peer));
        let Some(process) = self.process(at) else { return };
        let following: Vec<ShardId> = process
            .hosts
            .iter()
            .filter(|(_, host)| host.replica.follows().is_some_and(|(leader, _)| leader == peer))
            .map(|(shard, _)| *shard)
            .collect();
        for shard in following {
            self.step(at.node, shard, Input::Connected);
        }
    }

    /// Sends a follower the frames or committed mark that it has not been sent yet.
    pub(super) fn pump(&mut self, at: At, shard: ShardId, to: NodeId) {
        let batch = self.swarm.batch;
        let connection = self.network.connection(at.node, to);
        let Some(process) = self.process(at) else { return };
        let quarantine = process.reader.quarantine().clone();
        let Some(host) = process.hosts.get_mut(&shard) else { return };
        let (appended, committed) = (host.replica.end().seq, host.replica.marks().committed);
        let Some(pump) = host.pumps.get_mut(&to) else { return };
        pump.awake = false;
        if pump.connection != connection {
            host.pumps.remove(&to);
            return;
        }
        let (epoch, next, told) = (pump.epoch, pump.next, pump.told);
        if next <= appended {
            let mut frames = process.log_from(shard, next, batch);
            let damaged = quarantine.first_from(shard, next);
            frames.retain(|frame| damaged.is_none_or(|damaged| frame.header.seq < damaged));
            if frames.is_empty() {
                // As in production: retry later, when the frame may have been repaired.
                let host = process.hosts.get_mut(&shard);
                if let Some(pump) = host.and_then(|host| host.pumps.get_mut(&to)) {
                    pump.awake = true;
                }
                self.met.met("replica: a follower waits for a frame that is damaged");
                return self.after(1_000_000, Event::Pump { at, shard, to });
            }
            let next = frames.last().map_or(next, |last| last.header.last_seq().next());
            if let Some(pump) = process.hosts.get_mut(&shard).and_then(|host| host.pumps.get_mut(&to)) {
                (pump.next, pump.told) = (next, committed);
            }
            let message = Message::Frames { epoch, frames, committed };
            self.send(at.node, to, Packet::Replica(shard, message));
            self.wake_pump(at, shard, to);
        } else if committed > told {
            if let Some(pump) = host.pumps.get_mut(&to) {
                pump.told = committed;
            }
            self.send(at.node, to, Packet::Replica(shard, Message::Committed { epoch, seq: committed }));
        }
    }

    pub(super) fn wake_pump(&mut self, at: At, shard: ShardId, to: NodeId) {
        let delay = self.some(self.swarm.way / 4);
        let Some(host) = self.process(at).and_then(|process| process.hosts.get_mut(&shard)) else { return };
        if let Some(pump) = host.pumps.get_mut(&to).filter(|pump| !pump.awake) {
            pump.awake = true;
            self.after(delay, Event::Pump { at, shard, to });
        }
    }

    /// Schedules every follower feed that has something to send after a leader's step.
    pub(super) fn wake_pumps(&mut self, at: At, shard: ShardId) {
        let Some(host) = self.process(at).and_then(|process| process.hosts.get(&shard)) else { return };
        let (end, committed) = (host.replica.end().seq, host.replica.marks().committed);
        let due = |pump: &&crate::host::Pump| !pump.awake && (pump.next <= end || pump.told < committed);
        let due: Vec<NodeId> = host.pumps.iter().filter(|(_, pump)| due(pump)).map(|(to, _)| *to).collect();
        for to in due {
            self.wake_pump(at, shard, to);
        }
    }
}

/// Returns the leader epoch in which a message was sent.
pub(super) fn epoch_of(message: &Message) -> Option<LeaderEpoch> {
    match message {
        Message::Leads { epoch }
        | Message::Probe { epoch, .. }
        | Message::Mismatch { epoch, .. }
        | Message::Match { epoch, .. }
        | Message::Frames { epoch, .. }
        | Message::Committed { epoch, .. }
        | Message::Flushed { epoch, .. }
        | Message::Confirm { epoch, .. }
        | Message::Confirmed { epoch, .. } => Some(*epoch),
        Message::Fenced { .. } => None,
    }
}

fn describe(message: &Message) -> String {
    match message {
        Message::Frames { epoch, frames, committed } => {
            let ends = (frames.first(), frames.last());
            let seq = |frame: Option<&meridian_storage::Frame>| frame.map_or(0, |frame| frame.header.seq.0);
            format!("Frames {}..={} in {epoch}, committed {committed}", seq(ends.0), seq(ends.1))
        }
        Message::Probe { epoch, attempt, at, .. } => {
            format!("Probe {}:{} in {epoch}, {attempt}", at.epoch, at.seq)
        }
        Message::Mismatch { epoch, attempt, mine } => {
            format!("Mismatch {}:{} in {epoch}, {attempt}", mine.epoch, mine.seq)
        }
        Message::Match { epoch, attempt, at, .. } => {
            format!("Match {}:{} in {epoch}, {attempt}", at.epoch, at.seq)
        }
        other => format!("{other:?}"),
    }
}
