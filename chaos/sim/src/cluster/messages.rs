//! Simulates messages within a region, which can be delayed, duplicated, or lost with their connection.

use meridian_driver::Input as DriverInput;
use meridian_shard::checkpoint_queue::FrameSource;
use meridian_shard::{Input, LogPoint, Message, ShardKind};
use meridian_storage::Promise;
use meridian_types::mutant::{self, Mutant};
use meridian_types::{LeaderEpoch, NodeId, ShardId};

use super::{Event, Packet, ProcessId, SimCluster, damage, skipping};
use crate::check::Invariant;
use crate::network::ordered_pair;

impl SimCluster {
    pub(super) fn send(&mut self, from: NodeId, to: NodeId, packet: Packet) {
        if let Packet::Replica(shard, _) = &packet {
            let result = self.checkers.residency.check_stored(to, Self::region_of(to), *shard);
            self.record_result(Invariant::Residency, result);
        }
        // Address the packet to the current process, so that a restarted node never receives it.
        let Some(pid) = self.running_process(to) else { return };
        if self.node_origin(from) != self.node_origin(to) {
            // The production peer handshake rejects a process of another incarnation.
            return self.coverage.record_hit("network: another incarnation's process is refused");
        }
        if !self.network.is_open(from, to)
            || self.network.disconnected_pairs.contains(&ordered_pair(from, to))
        {
            self.coverage.record_hit("network: lost");
            return;
        }
        let delay_us =
            if from == to { 50 } else { 50 + self.random_up_to(self.swarm_config.max_lan_delay_us) };
        let may_reorder = self.swarm_config.reorder_messages && from != to;
        let is_replication_packet =
            matches!(packet, Packet::Replica(_, Message::Frames { .. } | Message::Committed { .. }));
        let arrival_us =
            self.network.arrival_time(from, to, self.now_us + delay_us, may_reorder, is_replication_packet);
        let connection = self.network.connection_id(from, to);
        // A duplicate flush report may arrive several epochs later, and must then be ignored.
        let is_flush_report = matches!(packet, Packet::Replica(_, Message::Flushed { .. }));
        if self.swarm_config.duplicate_messages
            && from != to
            && self.percent_chance(if is_flush_report { 6 } else { 2 })
        {
            self.coverage.record_hit("network: doubled");
            let max_delay_us =
                if is_flush_report { 6_000_000 } else { 2 * self.swarm_config.max_lan_delay_us };
            let duplicate_arrival_us = arrival_us + self.random_up_to(max_delay_us);
            let packet = Box::new(packet.clone());
            self.schedule_at(duplicate_arrival_us, Event::Packet { from, to: pid, connection, packet });
        }
        self.schedule_at(arrival_us, Event::Packet { from, to: pid, connection, packet: Box::new(packet) });
    }

    pub(super) fn on_packet(&mut self, from: NodeId, to: ProcessId, connection: u64, packet: Packet) {
        let is_connection_current =
            self.network.connection_id(from, to.node) == connection && self.network.is_open(from, to.node);
        if !is_connection_current || self.process(to).is_none() {
            return;
        }
        let local_node = to.node;
        match packet {
            Packet::Replica(shard, message) => self.on_replica_message(from, to, shard, message),
            Packet::Heartbeat(heartbeat) => {
                let now = self.monotonic_time();
                if let Some(process) = self.process(to) {
                    process.heartbeats.insert(from, (heartbeat.clone(), now));
                }
                self.step_drivers_on(local_node, &DriverInput::Heartbeat(heartbeat));
            }
            Packet::Fence(epochs) => {
                for (shard, epoch) in epochs {
                    let origin = self.node_origin(local_node);
                    let Some(process) = self.process(to) else { return };
                    let shard_host = process.ensure_host(local_node, shard, origin);
                    shard_host.pending_fences.push((epoch, from));
                    if shard_host.replica.awaits_latest_epoch() {
                        damage::query_placement(self, to, shard);
                    }
                    if !self.mutant_ignores_fence(to, shard, epoch) {
                        self.step_replica(local_node, shard, Input::Fence { epoch });
                    }
                }
            }
            Packet::Fenced(boot, responses) => {
                self.step_drivers_on(local_node, &DriverInput::Fenced { node: from, boot, responses });
            }
            Packet::Elections(elections) => {
                for election in elections {
                    self.on_elected(
                        local_node,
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

    /// Injects the deliberate bugs [`Mutant::FencedCounts`] and [`Mutant::FencedReports`]: writes the promise of
    /// `epoch` to disk without passing the fence request to the replica. Returns whether a bug was injected.
    fn mutant_ignores_fence(&mut self, pid: ProcessId, shard: ShardId, epoch: LeaderEpoch) -> bool {
        let Some(process) = self.process(pid) else { return false };
        let boot = process.boot_number;
        let Some(replica) = process.hosts.get(&shard).map(|host| &host.replica) else { return false };
        let ignores_fence = (replica.leader_epoch().is_some() && mutant::is(Mutant::FencedCounts))
            || (replica.followed_leader().is_some() && mutant::is(Mutant::FencedReports));
        if !ignores_fence || epoch <= replica.promised_epoch() {
            return false;
        }
        process.write_queue.write_promise(Promise { shard, epoch, boot });
        self.wake_writer(pid);
        true
    }

    pub(super) fn on_replica_message(
        &mut self,
        from: NodeId,
        to: ProcessId,
        shard: ShardId,
        message: Message,
    ) {
        let message = match message {
            Message::Match { epoch, attempt, point, .. } if mutant::is(Mutant::DoubtEndsEarly) => {
                Message::Match { epoch, attempt, point, end: Some(point.seq) }
            }
            message => message,
        };
        let origin = self.node_origin(to.node);
        let Some(process) = self.process(to) else { return };
        let host = process.ensure_host(to.node, shard, origin);
        let (lookup, is_mirror) =
            (host.replica.required_index_lookup(&message), host.kind == ShardKind::Mirror);
        let applied_point = lookup.and_then(|(seq, epoch)| match &message {
            // The frame at the probed position was deleted, so it cannot be compared. As the shard task does, accept
            // the position only if the sender knows that the logs match, or if this replica is a mirror.
            Message::Probe { point, is_known_to_match, .. }
                if process.reader.is_dropped(shard, seq).unwrap_or(false) =>
            {
                Some(if *is_known_to_match || is_mirror { *point } else { LogPoint::START })
            }
            _ => process.newest_point(shard, seq, epoch),
        });
        if lookup.is_some() {
            self.coverage.record_hit("replica: looked up below the applied mark");
        }
        if lookup.is_some() && applied_point.is_none() {
            // The lookup read a corrupt frame. As the shard task does, retry the message later, when the frame may
            // have been repaired.
            self.coverage.record_hit("replica: what it looked up is damaged");
            let message = Box::new(message);
            return self.schedule_after(1_000_000, Event::ReplicaMessage { from, to, shard, message });
        }
        self.trace
            .write_line(self.now_us, format_args!("{from} to {} {shard}: {}", to.node, describe(&message)));
        let message = match message {
            Message::Frames { epoch, frames, committed } => {
                let sender = FrameSource::Leader(from, committed);
                let Some(frames) =
                    skipping::buffer_if_awaiting_checkpoint(self, to, shard, epoch, sender, frames)
                else {
                    return;
                };
                Message::Frames { epoch, frames, committed }
            }
            message => message,
        };
        self.step_replica(to.node, shard, Input::PeerMessage { node: from, message, applied_point });
    }

    /// Closes the connection between two nodes. They reconnect unless the network between them is cut.
    pub(super) fn reset_connection(&mut self, a: NodeId, b: NodeId) {
        let connection = self.network.reset_connection(a, b);
        self.close_links_between(a, b);
        let delay_us = 1_000 + self.random_up_to(3 * self.swarm_config.max_lan_delay_us);
        self.network.disconnected_pairs.insert(ordered_pair(a, b));
        for (node, peer) in [(a, b), (b, a)] {
            if Self::region_of(a) == Self::region_of(b) {
                self.step_drivers_on(node, &DriverInput::Suspect { node: peer });
                if let Some(node) = self.running_process(node) {
                    self.schedule_after(delay_us, Event::Connected { node, peer, connection });
                }
            }
        }
    }

    pub(super) fn on_connected(&mut self, pid: ProcessId, peer: NodeId, connection: u64) {
        let is_current_connection = self.network.connection_id(pid.node, peer) == connection;
        if !is_current_connection || self.process(pid).is_none() {
            return;
        }
        if !self.network.is_connected(pid.node, peer) {
            return;
        }
        self.network.disconnected_pairs.remove(&ordered_pair(pid.node, peer));
        let Some(process) = self.process(pid) else { return };
        let followed_shards: Vec<ShardId> = process
            .hosts
            .iter()
            .filter(|(_, host)| host.replica.followed_leader().is_some_and(|(leader, _)| leader == peer))
            .map(|(shard, _)| *shard)
            .collect();
        for shard in followed_shards {
            self.step_replica(pid.node, shard, Input::Connected);
        }
    }

    /// Sends a follower any new frames, or else the new committed seq.
    pub(super) fn feed_follower(&mut self, pid: ProcessId, shard: ShardId, to: NodeId) {
        let max_frames = self.swarm_config.max_batch_frames;
        let connection = self.network.connection_id(pid.node, to);
        let Some(process) = self.process(pid) else { return };
        let quarantine = process.reader.quarantine().clone();
        let Some(host) = process.hosts.get_mut(&shard) else { return };
        let (appended_seq, committed) = (host.replica.log_end().seq, host.replica.log_positions().committed);
        let Some(feed) = host.follower_feeds.get_mut(&to) else { return };
        feed.send_scheduled = false;
        if feed.connection_id != connection {
            host.follower_feeds.remove(&to);
            return;
        }
        let (epoch, next_seq, sent_committed) = (feed.epoch, feed.next_seq, feed.last_sent_committed_seq);
        if next_seq <= appended_seq {
            let mut frames = process.log_from(shard, next_seq, max_frames);
            let first_damaged_seq = quarantine.first_damaged_from(shard, next_seq);
            frames.retain(|frame| {
                first_damaged_seq.is_none_or(|first_damaged_seq| frame.header.seq < first_damaged_seq)
            });
            if frames.is_empty() {
                // Retry sending later, as a real node does, because the damaged frame may be repaired by then.
                let host = process.hosts.get_mut(&shard);
                if let Some(feed) = host.and_then(|host| host.follower_feeds.get_mut(&to)) {
                    feed.send_scheduled = true;
                }
                self.coverage.record_hit("replica: a follower waits for a frame that is damaged");
                return self.schedule_after(1_000_000, Event::FeedFollower { pid, shard, to });
            }
            let next_seq = frames.last().map_or(next_seq, |last| last.header.last_seq().next());
            if let Some(feed) =
                process.hosts.get_mut(&shard).and_then(|host| host.follower_feeds.get_mut(&to))
            {
                (feed.next_seq, feed.last_sent_committed_seq) = (next_seq, committed);
            }
            let message = Message::Frames { epoch, frames, committed };
            self.send(pid.node, to, Packet::Replica(shard, message));
            self.schedule_feed(pid, shard, to);
        } else if committed > sent_committed {
            if let Some(feed) = host.follower_feeds.get_mut(&to) {
                feed.last_sent_committed_seq = committed;
            }
            self.send(pid.node, to, Packet::Replica(shard, Message::Committed { epoch, seq: committed }));
        }
    }

    pub(super) fn schedule_feed(&mut self, pid: ProcessId, shard: ShardId, to: NodeId) {
        let delay_us = self.random_up_to(self.swarm_config.max_lan_delay_us / 4);
        let Some(host) = self.process(pid).and_then(|process| process.hosts.get_mut(&shard)) else { return };
        if let Some(feed) = host.follower_feeds.get_mut(&to).filter(|feed| !feed.send_scheduled) {
            feed.send_scheduled = true;
            self.schedule_after(delay_us, Event::FeedFollower { pid, shard, to });
        }
    }

    /// Schedules a send to every follower that lacks frames or the latest committed seq.
    pub(super) fn schedule_feeds(&mut self, pid: ProcessId, shard: ShardId) {
        let Some(host) = self.process(pid).and_then(|process| process.hosts.get(&shard)) else { return };
        let (appended_seq, committed) = (host.replica.log_end().seq, host.replica.log_positions().committed);
        let is_due = |feed: &&crate::host::FollowerFeed| {
            !feed.send_scheduled
                && (feed.next_seq <= appended_seq || feed.last_sent_committed_seq < committed)
        };
        let due_followers: Vec<NodeId> =
            host.follower_feeds.iter().filter(|(_, feed)| is_due(feed)).map(|(to, _)| *to).collect();
        for to in due_followers {
            self.schedule_feed(pid, shard, to);
        }
    }
}

/// Returns the leader epoch in which a message was sent.
pub(super) fn message_epoch(message: &Message) -> Option<LeaderEpoch> {
    match message {
        Message::NewLeader { epoch }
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
            let first_and_last = (frames.first(), frames.last());
            let seq = |frame: Option<&meridian_storage::Frame>| frame.map_or(0, |frame| frame.header.seq.0);
            format!(
                "Frames {}..={} in {epoch}, committed {committed}",
                seq(first_and_last.0),
                seq(first_and_last.1)
            )
        }
        Message::Probe { epoch, attempt, point, .. } => {
            format!("Probe {}:{} in {epoch}, {attempt}", point.epoch, point.seq)
        }
        Message::Mismatch { epoch, attempt, leader_point } => {
            format!("Mismatch {}:{} in {epoch}, {attempt}", leader_point.epoch, leader_point.seq)
        }
        Message::Match { epoch, attempt, point, .. } => {
            format!("Match {}:{} in {epoch}, {attempt}", point.epoch, point.seq)
        }
        other => format!("{other:?}"),
    }
}
