//! Simulates the receiving (mirror) side of each link, by executing its state machine's effects with simulated I/O.

use std::time::Duration;

use meridian_mirror::{
    ConnectionId, ConnectionsEffect, ConnectionsInput, FeedEffect, FetchRejectReason, LinkConfig,
    LinkConnections, LinkEffect, LinkInput, mirror_state,
};
use meridian_shard::checkpoint_queue::FrameSource;
use meridian_shard::{ReplicaInput, ReplicaProgress, ShardKind};
use meridian_storage::Frame;
use meridian_types::mutant::{self, Mutant};
use meridian_types::{LeaderEpoch, NodeId, ShardId};

use super::{
    LinkSourceMessage, ProcessId, SimCluster, SimEvent, labels, link_controls, relays, restore, skipping,
};
use crate::catalog_rows::{region_id, region_index};
use crate::check::Invariant;
use crate::node::{FeedSession, MirrorLink, Node};

/// Bytes that the sending side of a link reads and sends at a time. This limit and `MAX_FRAME_BYTES` are kept small, so
/// that even a link with little flow-control credit reads two shards at once.
const FEED_CHUNK_BYTES: u64 = 4_000;
const MAX_FRAME_BYTES: u64 = 8_000;

/// One connection between a mirror's process and its source in another region.
pub struct LinkConnection {
    pub mirror_process: ProcessId,
    pub source_process: ProcessId,
    /// The origin region of the mirror's link, and the connection's ID within that link. A relay's source is in a third
    /// region. `None` for a connection outside any link, which tests the residency checks.
    pub region_and_connection_id: Option<(usize, ConnectionId)>,
    /// Arrival time of the last message in each direction, which keeps messages in order.
    pub last_arrival_us_by_direction: [u64; 2],
}

/// Returns whether `shard` has ended, or `None` if the node does not mirror it over its link from `region`.
fn has_shard_ended_if_mirrored(node: &Node, region: usize, shard: ShardId) -> Option<bool> {
    let mut mirrored_shards = node.catalog.shards_mirrorable_from(region_id(region)).into_iter();
    let (_, has_ended) = mirrored_shards.find(|(mirrored_shard, _)| *mirrored_shard == shard)?;
    node.catalog.may_store_shard(node.origin.region, shard.no).then_some(has_ended)
}

impl SimCluster {
    /// Gives a process one link for each other live region in its node's catalog. Returns the regions of the new links.
    pub(super) fn update_links(&mut self, pid: ProcessId) -> Vec<usize> {
        let Some(node) = self.nodes.get(&pid.node) else { return Vec::new() };
        let config = LinkConfig {
            credit_bytes: self.randomised_config.link_credit_bytes,
            stall_timeout_ms: 2_000,
            fetch_retry_delay_ms: 200,
            local_incarnation: u32::from(node.origin.incarnation.0),
        };
        let live_regions = node.catalog.event_storing_regions().map(|row| region_index(row.id));
        let mut regions: Vec<usize> = live_regions.filter(|region| *region != node.region).collect();
        let Some(process) = self.process(pid) else { return Vec::new() };
        let ended_links = process.links.extract_if(.., |region, _| !regions.contains(region));
        let ended_connections: Vec<u64> =
            ended_links.flat_map(|(_, link)| link.open_connections.into_values()).collect();
        regions.retain(|region| !process.links.contains_key(region));
        for &region in &regions {
            process.links.insert(region, MirrorLink::new(LinkConnections::new(config, pid.node)));
        }
        for connection in ended_connections {
            self.remove_connection(connection);
        }
        regions
    }

    /// Removes the shards from a process's links that the local or the source region may no longer store.
    pub(super) fn remove_forbidden_shards_from_links(&mut self, pid: ProcessId) {
        let Some(node) = self.nodes.get(&pid.node) else { return };
        let links = node.process.iter().flat_map(|process| &process.links);
        let shards = links.flat_map(|(region, link)| link.shards.iter().map(move |shard| (*region, *shard)));
        let forbidden_shards: Vec<(usize, ShardId)> = shards
            .filter(|(region, shard)| has_shard_ended_if_mirrored(node, *region, *shard).is_none())
            .collect();
        let now = self.wall_clock(pid.node);
        for (region, shard) in forbidden_shards {
            let Some(link) = self.process(pid).and_then(|process| process.links.get_mut(&region)) else {
                return;
            };
            let mut effects = Vec::new();
            link.shards.remove(&shard);
            link.state_machine.remove_shard(shard, now, &mut effects);
            self.coverage.record_hit("link: a shard is removed");
            self.execute_link_effects(pid, region, effects);
        }
    }

    pub(super) fn tick_links(&mut self, pid: ProcessId) {
        let Some(process) = self.process(pid) else { return };
        let regions: Vec<usize> = process.links.keys().copied().collect();
        for region in regions {
            self.step_link(pid, region, ConnectionsInput::Tick);
        }
        restore::copy_from_former_replicas(self, pid);
        self.schedule_after(100_000, SimEvent::LinkTick(pid));
    }

    pub(super) fn connect_link(&mut self, pid: ProcessId, region: usize) {
        let node_ids: Vec<NodeId> =
            self.nodes.values().filter(|node| node.region == region).map(|node| node.id).collect();
        let relay = relays::pick_relay(self, pid, region);
        let Some(link) = self.process(pid).and_then(|process| process.links.get_mut(&region)) else { return };
        if link.open_connections.contains_key(&ConnectionId::Main) {
            return;
        }
        let origin_node = node_ids.get(link.connect_attempts as usize % node_ids.len().max(1)).copied();
        let Some(source) = relay.or(origin_node) else {
            // Try to connect again later. The region has no nodes left, but new nodes may be added.
            return self.schedule_after(200_000, SimEvent::ConnectLink(pid, region));
        };
        link.connect_attempts = link.connect_attempts.wrapping_add(1);
        if !self.connect_to_source(pid, region, ConnectionId::Main, source) {
            let retry_delay_us = 50_000 + self.random_up_to(400_000);
            self.schedule_after(retry_delay_us, SimEvent::ConnectLink(pid, region));
        }
    }

    /// Completes an attempt to open an additional connection, unless a newer attempt has replaced it.
    pub(super) fn open_extra_connection(
        &mut self,
        pid: ProcessId,
        region: usize,
        node: NodeId,
        attempt: u64,
    ) {
        let Some(link) = self.process(pid).and_then(|process| process.links.get_mut(&region)) else { return };
        if link.pending_connection_attempts.get(&node) != Some(&attempt) {
            return;
        }
        link.pending_connection_attempts.remove(&node);
        if self.connect_to_source(pid, region, ConnectionId::Extra(node), node) {
            self.coverage.record_hit("link: one more connection");
        } else {
            self.step_link(pid, region, ConnectionsInput::Disconnected(ConnectionId::Extra(node)));
        }
    }

    /// Connects to `source`. Returns false if it is unreachable.
    fn connect_to_source(&mut self, pid: ProcessId, region: usize, id: ConnectionId, source: NodeId) -> bool {
        let Some(connection) = self.open_connection(pid, source, Some((region, id))) else { return false };
        if let Some(link) = self.process(pid).and_then(|process| process.links.get_mut(&region)) {
            link.open_connections.insert(id, connection);
        }
        self.coverage.record_hit("link: connected");
        let connect_delay_us = 500 + self.random_up_to(self.randomised_config.max_wan_delay_us);
        self.schedule_after(connect_delay_us, SimEvent::LinkConnected(connection));
        self.schedule_after(connect_delay_us, SimEvent::FeedSessionTick(connection, 1));
        true
    }

    /// Starts a session on `source`. Returns `None` if the source is unreachable, or does not know the mirror's region.
    pub(super) fn open_connection(
        &mut self,
        pid: ProcessId,
        source: NodeId,
        region_and_connection_id: Option<(usize, ConnectionId)>,
    ) -> Option<u64> {
        let mirror_region = Self::region_of(pid.node);
        let is_known = self
            .nodes
            .get(&source)?
            .catalog
            .event_storing_regions()
            .any(|row| row.id == region_id(mirror_region));
        let is_reachable = self.network.is_connected(pid.node, source);
        let source_pid = self.running_process(source).filter(|_| is_known && is_reachable)?;
        let connection = self.next_id();
        if let Some(process) = self.process(source_pid) {
            process.feed_sessions.insert(
                connection,
                FeedSession {
                    feed: meridian_mirror::Feed::with_limits(FEED_CHUNK_BYTES, MAX_FRAME_BYTES),
                    mirror_node: pid.node,
                    mirror_region,
                },
            );
        }
        self.connections.insert(
            connection,
            LinkConnection {
                mirror_process: pid,
                source_process: source_pid,
                region_and_connection_id,
                last_arrival_us_by_direction: [0, 0],
            },
        );
        Some(connection)
    }

    pub(super) fn on_link_connected(&mut self, connection: u64) {
        let Some(conn) = self.connections.get(&connection) else { return };
        let (sink, source, Some((region, id))) =
            (conn.mirror_process, conn.source_process.node, conn.region_and_connection_id)
        else {
            return;
        };
        let message = format_args!("a link of {} to region {region} is connected to {source}", sink.node);
        self.trace.write_line(self.now_us, message);
        if id == ConnectionId::Main {
            relays::on_main_connection_opened(self, sink, region, connection);
        }
        self.step_link(sink, region, ConnectionsInput::Connected(id));
    }

    /// Passes an input to a link's state machine and executes the resulting effects.
    pub(super) fn step_link(&mut self, pid: ProcessId, region: usize, input: ConnectionsInput) {
        match &input {
            ConnectionsInput::Tick | ConnectionsInput::Connected(_) => {
                link_controls::refresh_link_settings(self, pid, region);
            }
            ConnectionsInput::Received(_, LinkInput::Frames { frames, .. }) => {
                link_controls::refresh_link_settings(self, pid, region);
                link_controls::record_link_transfer(self, pid, region, frames);
            }
            _ => {}
        }
        let now = self.wall_clock(pid.node);
        let Some(link) = self.process(pid).and_then(|process| process.links.get_mut(&region)) else { return };
        if let ConnectionsInput::MirrorChanged(shard, _) = &input {
            link.shards.insert(*shard);
        }
        let mut effects = Vec::new();
        let coverage_label = labels::link_input_label(&input);
        link.state_machine.step(input, now, &mut effects);
        self.coverage.record_hit(coverage_label);
        self.execute_link_effects(pid, region, effects);
    }

    fn execute_link_effects(&mut self, pid: ProcessId, region: usize, effects: Vec<ConnectionsEffect>) {
        let mut connection_to_close = None;
        for effect in effects {
            let (id, effect) = match effect {
                ConnectionsEffect::ForConnection(id, effect) => (id, effect),
                ConnectionsEffect::OpenExtraConnection(node, max_delay) => {
                    let attempt = self.next_id();
                    if let Some(link) = self.process(pid).and_then(|process| process.links.get_mut(&region)) {
                        link.pending_connection_attempts.insert(node, attempt);
                    }
                    let delay_us =
                        self.random_up_to(max_delay.as_micros() as u64) + self.random_up_to(50_000);
                    self.schedule_after(
                        delay_us,
                        SimEvent::OpenExtraLinkConnection(pid, region, node, attempt),
                    );
                    continue;
                }
                ConnectionsEffect::CloseExtraConnection(node) => {
                    self.close_extra_connection(pid, region, node);
                    continue;
                }
            };
            let link = self.process(pid).and_then(|process| process.links.get(&region));
            let connection = link.and_then(|link| link.open_connections.get(&id)).copied();
            match effect {
                LinkEffect::Append(shard, epoch, frames) => {
                    self.coverage.record_hit("link: Append");
                    link_controls::check_link_not_paused(self, pid, region, shard);
                    let (first, last) = (frames.first(), frames.last());
                    let seq_range = first.zip(last).map(|(first, last)| (first.header.seq, last.header.seq));
                    self.trace.write_line(
                        self.now_us,
                        format_args!("the link of {} appends {seq_range:?} of {shard}", pid.node),
                    );
                    let skipped_frame_count = usize::from(mutant::is(Mutant::ResumeTooFar));
                    let frames: Vec<Frame> = frames.into_iter().skip(skipped_frame_count).collect();
                    self.append_mirrored(pid, shard, epoch, frames);
                }
                LinkEffect::Reconnect => {
                    self.coverage.record_hit("link: Reconnect");
                    connection_to_close = connection;
                }
                // As in production, durable seqs are reported only to the origin, never to a relay.
                LinkEffect::ReportDurable(..)
                    if connection.is_some_and(|id| relays::is_connection_relayed(self, id)) => {}
                request => {
                    self.coverage.record_hit(labels::link_request_label(&request));
                    if let LinkEffect::Fetch { shard, from_seq, .. } = &request {
                        self.trace.write_line(
                            self.now_us,
                            format_args!("the link of {} asks for {shard} from {from_seq}", pid.node),
                        );
                    }
                    if let Some(connection) = connection {
                        self.send_on_link(connection, 0, Err(request));
                    }
                }
            }
        }
        if let Some(connection) = connection_to_close {
            self.close_link(connection);
        }
    }

    pub(super) fn append_mirrored(
        &mut self,
        pid: ProcessId,
        shard: ShardId,
        epoch: LeaderEpoch,
        frames: Vec<Frame>,
    ) {
        let frames =
            skipping::buffer_if_awaiting_checkpoint(self, pid, shard, epoch, FrameSource::Link, frames);
        for frame in frames.into_iter().flatten() {
            self.step_replica(pid.node, shard, ReplicaInput::AppendMirrored { epoch, frame });
        }
    }

    /// Closes a link's extra connection to `node`, when the link's state machine asks for that.
    fn close_extra_connection(&mut self, pid: ProcessId, region: usize, node: NodeId) {
        let Some(link) = self.process(pid).and_then(|process| process.links.get_mut(&region)) else { return };
        link.pending_connection_attempts.remove(&node);
        let Some(connection) = link.open_connections.remove(&ConnectionId::Extra(node)) else { return };
        self.remove_connection(connection);
    }

    fn remove_connection(&mut self, connection: u64) -> Option<LinkConnection> {
        let conn = self.connections.remove(&connection)?;
        if let Some(process) = self.process(conn.source_process) {
            process.feed_sessions.remove(&connection);
        }
        Some(conn)
    }

    /// Sends a message on a link. `direction` is 0 towards the source and 1 towards the mirror.
    pub(super) fn send_on_link(
        &mut self,
        connection: u64,
        direction: usize,
        message: Result<LinkSourceMessage, LinkEffect>,
    ) {
        if let Ok(LinkSourceMessage::FeedEffect(
            FeedEffect::PushFrames { shard, .. } | FeedEffect::SendPosition(shard, _),
        )) = &message
            && let Some(conn) = self.connections.get(&connection)
        {
            self.check_residency(conn.source_process.node, *shard, conn.mirror_process.node);
        }
        let delay_us = 100 + self.random_up_to(self.randomised_config.max_wan_delay_us);
        let arrival_us = self.now_us + delay_us;
        let Some(conn) = self.connections.get_mut(&connection) else { return };
        let (from, to) = if direction == 0 {
            (conn.mirror_process, conn.source_process)
        } else {
            (conn.source_process, conn.mirror_process)
        };
        if !self.network.can_deliver(from.node, to.node) {
            // Drop the message silently, so that only the link's stall timeout can detect the broken connection.
            self.coverage.record_hit("link: swallowed");
            return;
        }
        conn.last_arrival_us_by_direction[direction] =
            conn.last_arrival_us_by_direction[direction].max(arrival_us);
        let arrival_us = conn.last_arrival_us_by_direction[direction];
        let event = match message {
            Ok(reply) => SimEvent::LinkReply(connection, Box::new(reply)),
            Err(request) => SimEvent::LinkRequest(connection, Box::new(request)),
        };
        self.schedule_at(arrival_us, event);
    }

    /// Checks that data residency allows `source` to send frames or a position of `shard` to `mirror`.
    fn check_residency(&mut self, source: NodeId, shard: ShardId, mirror: NodeId) {
        let catalog_entries = self.nodes.get(&source).map_or(0, |node| node.applied_catalog_entries);
        let result = self.checkers.residency.check_send_allowed(
            (source, catalog_entries),
            shard,
            Self::region_of(mirror),
        );
        self.record_result(Invariant::DataResidency, result);
    }

    pub(super) fn on_link_reply(&mut self, connection: u64, reply: LinkSourceMessage) {
        let Some(conn) = self.connections.get(&connection) else { return };
        let (pid, source, Some((region, id))) =
            (conn.mirror_process, conn.source_process.node, conn.region_and_connection_id)
        else {
            return;
        };
        let link = self.process(pid).and_then(|process| process.links.get(&region));
        if link.and_then(|link| link.open_connections.get(&id)) != Some(&connection) {
            return;
        }
        let input = match reply {
            LinkSourceMessage::Pong => LinkInput::Pong(Duration::from_millis(1)),
            LinkSourceMessage::FeedEffect(FeedEffect::PushFrames { shard, frames }) => {
                LinkInput::Frames { shard, frames }
            }
            LinkSourceMessage::FeedEffect(FeedEffect::ReturnCredit(bytes)) => {
                LinkInput::CreditReturned(bytes)
            }
            LinkSourceMessage::FeedEffect(FeedEffect::SendPosition(shard, mark)) => {
                LinkInput::PositionReported(shard, mark)
            }
            LinkSourceMessage::Rejected { shard, reason, last_seq, message, replica_nodes } => {
                let source_is_damaged = self.nodes.get(&source).is_some_and(|node| node.has_flipped_bits);
                let is_fault = match reason {
                    FetchRejectReason::ChainHashMismatch | FetchRejectReason::OriginLogShorter => true,
                    FetchRejectReason::SourceDamaged => !source_is_damaged,
                    FetchRejectReason::SourceBehindMirror | FetchRejectReason::UnknownShard => false,
                };
                if is_fault {
                    let violation = format!(
                        "the source {region} refuses {shard} to node {}: {reason:?}, {message}",
                        pid.node
                    );
                    self.record_result(Invariant::NoShardFaultWithoutDamage, Err(violation));
                }
                let rejection = ConnectionsInput::Rejected {
                    connection: id,
                    shard,
                    reason,
                    source_last_seq: last_seq,
                    message,
                    nodes_with_shard: replica_nodes,
                };
                return self.step_link(pid, region, rejection);
            }
            LinkSourceMessage::FeedEffect(_) => return,
        };
        self.step_link(pid, region, ConnectionsInput::Received(id, input));
    }

    /// Closes a link's connection and notifies the mirror, which reconnects.
    pub(super) fn close_link(&mut self, connection: u64) {
        let Some(conn) = self.remove_connection(connection) else { return };
        let Some((region, id)) = conn.region_and_connection_id else { return };
        if let Some(link) =
            self.process(conn.mirror_process).and_then(|process| process.links.get_mut(&region))
        {
            link.open_connections.remove(&id);
            self.step_link(conn.mirror_process, region, ConnectionsInput::Disconnected(id));
            if id == ConnectionId::Main {
                let reconnect_delay_us = 20_000 + self.random_up_to(300_000);
                self.schedule_after(reconnect_delay_us, SimEvent::ConnectLink(conn.mirror_process, region));
            }
        }
    }

    pub(super) fn close_links_of(&mut self, id: NodeId) {
        self.close_links(|a, b| a == id || b == id);
    }

    pub(super) fn close_links_between(&mut self, a: NodeId, b: NodeId) {
        self.close_links(|one, other| (one, other) == (a, b) || (one, other) == (b, a));
    }

    fn close_links(&mut self, predicate: impl Fn(NodeId, NodeId) -> bool) {
        let connections_to_close: Vec<u64> = self
            .connections
            .iter()
            .filter(|(_, conn)| predicate(conn.mirror_process.node, conn.source_process.node))
            .map(|(connection, _)| *connection)
            .collect();
        for connection in connections_to_close {
            self.close_link(connection);
        }
    }

    /// Schedules a report of a mirror's progress to the link that feeds it.
    pub(super) fn schedule_mirror_report(&mut self, pid: ProcessId, shard: ShardId) {
        let Some(host) = self.process(pid).and_then(|process| process.shard_hosts.get_mut(&shard)) else {
            return;
        };
        if host.kind == ShardKind::Mirror && !host.is_progress_report_scheduled {
            host.is_progress_report_scheduled = true;
            let report_delay_us = self.random_up_to(3_000);
            self.schedule_after(report_delay_us, SimEvent::ReportMirrorProgress(pid, shard));
        }
    }

    pub(super) fn report_mirror_progress(&mut self, pid: ProcessId, shard: ShardId) {
        let Some(node) = self.nodes.get(&pid.node) else { return };
        // Find the links that carry this shard, as a production node does.
        let remote_regions = node.process.iter().flat_map(|process| process.links.keys().copied());
        let link_for_shard =
            |region: usize| Some((region, has_shard_ended_if_mirrored(node, region, shard)?));
        let links: Vec<(usize, bool)> = remote_regions.filter_map(link_for_shard).collect();
        let Some(host) = self.process(pid).and_then(|process| process.shard_hosts.get_mut(&shard)) else {
            return;
        };
        host.is_progress_report_scheduled = false;
        let progress = ReplicaProgress::new(
            &host.replica,
            host.applied_hlc,
            host.totals,
            host.last_written_applied_seq,
            host.fault.clone(),
        );
        for (region, is_past) in links {
            if is_past {
                self.coverage.record_hit("link: carries a past incarnation's shard");
            }
            let state = mirror_state(shard, &progress, is_past);
            self.trace.write_line(
                self.now_us,
                format_args!(
                    "the link of {} hears that {shard} ends at {}, leads {:?}",
                    pid.node, state.appended_seq, state.leader_epoch
                ),
            );
            self.step_link(pid, region, ConnectionsInput::MirrorChanged(shard, state));
        }
    }
}
