//! Simulates messages within a region, which can be delayed, duplicated, or lost with their connection.

use meridian_driver::DriverInput;
use meridian_shard::checkpoint_queue::FrameSource;
use meridian_shard::{LogPoint, ReplicaInput, ReplicaMessage, ShardKind};
use meridian_storage::EpochPromise;
use meridian_types::mutant::{self, Mutant};
use meridian_types::{LeaderEpoch, NodeId, ShardId};

use super::{Packet, ProcessId, SimCluster, SimEvent, damage, skipping};
use crate::check::Invariant;
use crate::network::sorted_node_pair;

impl SimCluster {
    pub(super) fn send_packet(&mut self, from: NodeId, to: NodeId, packet: Packet) {
        if let Packet::ReplicaMessage(shard, _) = &packet {
            let result = self.checkers.residency.check_storage_allowed(to, Self::region_of(to), *shard);
            self.record_result(Invariant::DataResidency, result);
        }
        // Address the packet to the current process, so that a restarted node never receives it.
        let Some(pid) = self.running_process(to) else { return };
        if self.node_origin(from) != self.node_origin(to) {
            // The production peer handshake rejects a process of another incarnation.
            return self.coverage.record_hit("network: another incarnation's process is refused");
        }
        if !self.network.can_deliver(from, to)
            || self.network.disconnected_pairs.contains(&sorted_node_pair(from, to))
        {
            self.coverage.record_hit("network: lost");
            return;
        }
        let delay_us =
            if from == to { 50 } else { 50 + self.random_up_to(self.randomised_config.max_lan_delay_us) };
        let may_reorder = self.randomised_config.reorder_messages && from != to;
        let is_replication_packet = matches!(
            packet,
            Packet::ReplicaMessage(_, ReplicaMessage::Frames { .. } | ReplicaMessage::Committed { .. })
        );
        let arrival_us =
            self.network.arrival_time(from, to, self.now_us + delay_us, may_reorder, is_replication_packet);
        let connection_id = self.network.connection_id(from, to);
        // A duplicate flush report may arrive several epochs later, and must then be ignored.
        let is_flush_report = matches!(packet, Packet::ReplicaMessage(_, ReplicaMessage::Flushed { .. }));
        if self.randomised_config.duplicate_messages
            && from != to
            && self.percent_chance(if is_flush_report { 6 } else { 2 })
        {
            self.coverage.record_hit("network: doubled");
            let max_delay_us =
                if is_flush_report { 6_000_000 } else { 2 * self.randomised_config.max_lan_delay_us };
            let duplicate_arrival_us = arrival_us + self.random_up_to(max_delay_us);
            let packet = Box::new(packet.clone());
            self.schedule_at(duplicate_arrival_us, SimEvent::Packet { from, to: pid, connection_id, packet });
        }
        self.schedule_at(
            arrival_us,
            SimEvent::Packet { from, to: pid, connection_id, packet: Box::new(packet) },
        );
    }

    pub(super) fn on_packet(&mut self, from: NodeId, to: ProcessId, connection: u64, packet: Packet) {
        let is_connection_current = self.network.connection_id(from, to.node) == connection
            && self.network.can_deliver(from, to.node);
        if !is_connection_current || self.process(to).is_none() {
            return;
        }
        let local_node = to.node;
        match packet {
            Packet::ReplicaMessage(shard, message) => self.on_replica_message(from, to, shard, message),
            Packet::Heartbeat(heartbeat) => {
                let now = self.monotonic_time();
                if let Some(process) = self.process(to) {
                    process.received_heartbeats.insert(from, (heartbeat.clone(), now));
                }
                super::balancing::report_load(self, local_node, &heartbeat);
                self.step_drivers_on(local_node, &DriverInput::Heartbeat(heartbeat));
            }
            Packet::FenceRequests(epochs) => {
                for (shard, epoch) in epochs {
                    let origin = self.node_origin(local_node);
                    let Some(process) = self.process(to) else { return };
                    let shard_host = process.ensure_shard_host(local_node, shard, origin);
                    shard_host.pending_fences.push((epoch, from));
                    if shard_host.replica.awaits_latest_epoch() {
                        damage::query_latest_epoch(self, to, shard);
                    }
                    if !self.inject_ignored_fence_bug(to, shard, epoch) {
                        self.step_replica(local_node, shard, ReplicaInput::Fence { epoch });
                    }
                }
            }
            Packet::FenceResponses(boot_number, responses) => {
                self.step_drivers_on(
                    local_node,
                    &DriverInput::FenceResponses { node: from, boot_number, responses },
                );
            }
            Packet::ElectionResults(elections) => {
                for election in elections {
                    self.on_elected(
                        local_node,
                        election.shard,
                        election.elected_leader,
                        election.replica_set_version,
                        &election.members,
                        election.learner,
                    );
                }
            }
        }
    }

    /// Injects the deliberate bugs [`Mutant::FencedCounts`] and [`Mutant::FencedReports`]: writes the promise of
    /// `epoch` to disk without passing the fence request to the replica. Returns whether a bug was injected.
    fn inject_ignored_fence_bug(&mut self, pid: ProcessId, shard: ShardId, epoch: LeaderEpoch) -> bool {
        let Some(process) = self.process(pid) else { return false };
        let boot_count = process.boot_number;
        let Some(replica) = process.shard_hosts.get(&shard).map(|host| &host.replica) else { return false };
        let ignores_fence = (replica.leader_epoch().is_some() && mutant::is(Mutant::FencedCounts))
            || (replica.followed_leader().is_some() && mutant::is(Mutant::FencedReports));
        if !ignores_fence || epoch <= replica.promised_epoch() {
            return false;
        }
        process.write_queue.write_epoch_promise(EpochPromise { shard, epoch, boot_count });
        self.wake_writer(pid);
        true
    }

    pub(super) fn on_replica_message(
        &mut self,
        from: NodeId,
        to: ProcessId,
        shard: ShardId,
        message: ReplicaMessage,
    ) {
        let message = match message {
            ReplicaMessage::LogMatch { epoch, probe_attempt, last_common_point, .. }
                if mutant::is(Mutant::DoubtEndsEarly) =>
            {
                ReplicaMessage::LogMatch {
                    epoch,
                    probe_attempt,
                    last_common_point,
                    leader_end_seq: Some(last_common_point.seq),
                }
            }
            message => message,
        };
        let origin = self.node_origin(to.node);
        let Some(process) = self.process(to) else { return };
        let host = process.ensure_shard_host(to.node, shard, origin);
        let (lookup, is_mirror) = (host.replica.index_lookup_bound(&message), host.kind == ShardKind::Mirror);
        let applied_point = lookup.and_then(|(seq, epoch)| match &message {
            // The frame at the probed position was deleted, so it cannot be compared. As the shard task does, accept
            // the position only if the sender knows that the logs match, or if this replica is a mirror.
            ReplicaMessage::ProbeLogMatch { probed_point, is_known_to_match, .. }
                if process.frame_reader.is_frame_dropped(shard, seq).unwrap_or(false) =>
            {
                Some(if *is_known_to_match || is_mirror { *probed_point } else { LogPoint::START })
            }
            _ => process.newest_log_point_up_to(shard, seq, epoch),
        });
        if lookup.is_some() {
            self.coverage.record_hit("replica: looked up below the applied mark");
        }
        if lookup.is_some() && applied_point.is_none() {
            // The lookup read a corrupt frame. As the shard task does, retry the message later, when the frame may
            // have been repaired.
            self.coverage.record_hit("replica: what it looked up is damaged");
            let message = Box::new(message);
            return self.schedule_after(1_000_000, SimEvent::ReplicaMessage { from, to, shard, message });
        }
        self.trace.write_line(
            self.now_us,
            format_args!("{from} to {} {shard}: {}", to.node, describe_replica_message(&message)),
        );
        let message = match message {
            ReplicaMessage::Frames { epoch, frames, committed_seq } => {
                let sender = FrameSource::Leader(from, committed_seq);
                let Some(frames) =
                    skipping::buffer_if_awaiting_checkpoint(self, to, shard, epoch, sender, frames)
                else {
                    return;
                };
                ReplicaMessage::Frames { epoch, frames, committed_seq }
            }
            message => message,
        };
        self.step_replica(to.node, shard, ReplicaInput::PeerMessage { node: from, message, applied_point });
    }

    /// Closes the connection between two nodes. They reconnect unless the network between them is cut.
    pub(super) fn reset_connection(&mut self, a: NodeId, b: NodeId) {
        let connection_id = self.network.reset_connection(a, b);
        self.close_links_between(a, b);
        let delay_us = 1_000 + self.random_up_to(3 * self.randomised_config.max_lan_delay_us);
        self.network.disconnected_pairs.insert(sorted_node_pair(a, b));
        for (node, peer) in [(a, b), (b, a)] {
            if Self::region_of(a) == Self::region_of(b) {
                self.step_drivers_on(node, &DriverInput::ConnectionBroken { node: peer });
                if let Some(node) = self.running_process(node) {
                    self.schedule_after(delay_us, SimEvent::Connected { node, peer, connection_id });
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
        self.network.disconnected_pairs.remove(&sorted_node_pair(pid.node, peer));
        let Some(process) = self.process(pid) else { return };
        let followed_shards: Vec<ShardId> = process
            .shard_hosts
            .iter()
            .filter(|(_, host)| host.replica.followed_leader().is_some_and(|(leader, _)| leader == peer))
            .map(|(shard, _)| *shard)
            .collect();
        for shard in followed_shards {
            self.step_replica(pid.node, shard, ReplicaInput::ReconnectedToLeader);
        }
    }

    /// Sends a follower any new frames, or else the new committed seq.
    pub(super) fn send_frames_to_follower(&mut self, pid: ProcessId, shard: ShardId, to: NodeId) {
        let max_frames = self.randomised_config.max_frames_per_message;
        let connection = self.network.connection_id(pid.node, to);
        let Some(process) = self.process(pid) else { return };
        let quarantine = process.frame_reader.quarantine().clone();
        let Some(host) = process.shard_hosts.get_mut(&shard) else { return };
        let (appended_seq, committed_seq) =
            (host.replica.log_end().seq, host.replica.log_positions().committed_seq);
        let Some(feed) = host.follower_progress.get_mut(&to) else { return };
        feed.is_send_scheduled = false;
        if feed.connection_id != connection {
            host.follower_progress.remove(&to);
            return;
        }
        let (epoch, next_seq, sent_committed) = (feed.epoch, feed.next_seq, feed.last_sent_committed_seq);
        if next_seq <= appended_seq {
            let mut frames = process.log_from(shard, next_seq, max_frames);
            let first_damaged_seq = quarantine.first_damaged_seq_from(shard, next_seq);
            frames.retain(|frame| {
                first_damaged_seq.is_none_or(|first_damaged_seq| frame.header.seq < first_damaged_seq)
            });
            if frames.is_empty() {
                // Retry sending later, as a real node does, because the damaged frame may be repaired by then.
                let host = process.shard_hosts.get_mut(&shard);
                if let Some(feed) = host.and_then(|host| host.follower_progress.get_mut(&to)) {
                    feed.is_send_scheduled = true;
                }
                self.coverage.record_hit("replica: a follower waits for a frame that is damaged");
                return self.schedule_after(1_000_000, SimEvent::SendFramesToFollower { pid, shard, to });
            }
            let next_seq = frames.last().map_or(next_seq, |last| last.header.last_seq().next());
            if let Some(feed) =
                process.shard_hosts.get_mut(&shard).and_then(|host| host.follower_progress.get_mut(&to))
            {
                (feed.next_seq, feed.last_sent_committed_seq) = (next_seq, committed_seq);
            }
            let message = ReplicaMessage::Frames { epoch, frames, committed_seq };
            self.send_packet(pid.node, to, Packet::ReplicaMessage(shard, message));
            self.schedule_follower_send(pid, shard, to);
        } else if committed_seq > sent_committed {
            if let Some(feed) = host.follower_progress.get_mut(&to) {
                feed.last_sent_committed_seq = committed_seq;
            }
            self.send_packet(
                pid.node,
                to,
                Packet::ReplicaMessage(shard, ReplicaMessage::Committed { epoch, seq: committed_seq }),
            );
        }
    }

    pub(super) fn schedule_follower_send(&mut self, pid: ProcessId, shard: ShardId, to: NodeId) {
        let delay_us = self.random_up_to(self.randomised_config.max_lan_delay_us / 4);
        let Some(host) = self.process(pid).and_then(|process| process.shard_hosts.get_mut(&shard)) else {
            return;
        };
        if let Some(feed) = host.follower_progress.get_mut(&to).filter(|feed| !feed.is_send_scheduled) {
            feed.is_send_scheduled = true;
            self.schedule_after(delay_us, SimEvent::SendFramesToFollower { pid, shard, to });
        }
    }

    /// Schedules a send to every follower that lacks frames or the latest committed seq.
    pub(super) fn schedule_all_follower_sends(&mut self, pid: ProcessId, shard: ShardId) {
        let Some(host) = self.process(pid).and_then(|process| process.shard_hosts.get(&shard)) else {
            return;
        };
        let (appended_seq, committed) =
            (host.replica.log_end().seq, host.replica.log_positions().committed_seq);
        let is_due = |feed: &&crate::host::FollowerProgress| {
            !feed.is_send_scheduled
                && (feed.next_seq <= appended_seq || feed.last_sent_committed_seq < committed)
        };
        let due_followers: Vec<NodeId> =
            host.follower_progress.iter().filter(|(_, feed)| is_due(feed)).map(|(to, _)| *to).collect();
        for to in due_followers {
            self.schedule_follower_send(pid, shard, to);
        }
    }
}

/// Returns the leader epoch in which a message was sent.
pub(super) fn message_epoch(message: &ReplicaMessage) -> Option<LeaderEpoch> {
    match message {
        ReplicaMessage::NewLeader { epoch }
        | ReplicaMessage::ProbeLogMatch { epoch, .. }
        | ReplicaMessage::LogMismatch { epoch, .. }
        | ReplicaMessage::LogMatch { epoch, .. }
        | ReplicaMessage::Frames { epoch, .. }
        | ReplicaMessage::Committed { epoch, .. }
        | ReplicaMessage::Flushed { epoch, .. }
        | ReplicaMessage::ConfirmLeadership { epoch, .. }
        | ReplicaMessage::LeadershipConfirmed { epoch, .. } => Some(*epoch),
        ReplicaMessage::Fenced { .. } => None,
    }
}

fn describe_replica_message(message: &ReplicaMessage) -> String {
    match message {
        ReplicaMessage::Frames { epoch, frames, committed_seq } => {
            let first_and_last = (frames.first(), frames.last());
            let seq = |frame: Option<&meridian_storage::Frame>| frame.map_or(0, |frame| frame.header.seq.0);
            format!(
                "Frames {}..={} in {epoch}, committed {committed_seq}",
                seq(first_and_last.0),
                seq(first_and_last.1)
            )
        }
        ReplicaMessage::ProbeLogMatch { epoch, probe_attempt, probed_point, .. } => {
            format!("Probe {}:{} in {epoch}, {probe_attempt}", probed_point.epoch, probed_point.seq)
        }
        ReplicaMessage::LogMismatch { epoch, probe_attempt, leader_point } => {
            format!("Mismatch {}:{} in {epoch}, {probe_attempt}", leader_point.epoch, leader_point.seq)
        }
        ReplicaMessage::LogMatch { epoch, probe_attempt, last_common_point, .. } => {
            format!("Match {}:{} in {epoch}, {probe_attempt}", last_common_point.epoch, last_common_point.seq)
        }
        other => format!("{other:?}"),
    }
}
