//! Simulates the code that executes the effects of `LinkConnections` and `Feed`, and the network between those two
//! cores.

use std::collections::BTreeSet;
use std::time::Duration;

use meridian_mirror::{
    ConnectionId, ConnectionsEffect, ConnectionsInput, Feed, FeedEffect, FeedInput, FetchRejectReason,
    LinkEffect, LinkInput,
};
use meridian_types::NodeId;
use rand::RngExt;

use super::invariants::MAX_FRAME_BYTES;
use super::{
    LinkSide, SHARD_COUNT, SimConnection, SimEvent, Simulation, SourceReply, SourceSession, total_bytes,
};

const FEED_READ_BYTES: u64 = 2_000;

impl Simulation {
    // Network.

    pub(super) fn connect(&mut self) {
        let restart_count = self.mirror_restart_count;
        self.dial_cursor += 1;
        let node = NodeId(1 + self.dial_cursor % self.source_node_count);
        if !self.is_reachable(node) {
            let delay_ms = 50 + self.random_up_to(300);
            return self.schedule(delay_ms, SimEvent::Connect(restart_count));
        }
        self.on_connected(ConnectionId::Main, node);
    }

    pub(super) fn is_reachable(&self, node: NodeId) -> bool {
        self.is_source_up && !(self.node_down_until.0 == node && self.now_ms < self.node_down_until.1)
    }

    pub(super) fn on_connected(&mut self, connection_id: ConnectionId, node: NodeId) {
        self.last_connection_id += 1;
        let id = self.last_connection_id;
        let session = SourceSession {
            feed: Feed::with_limits(FEED_READ_BYTES, MAX_FRAME_BYTES),
            watched_shards: BTreeSet::new(),
            granted_bytes: 0,
            pushed_bytes: 0,
        };
        let (is_open, is_black_hole, session) = (true, false, Some(session));
        self.connections.insert(
            id,
            SimConnection {
                id: connection_id,
                node,
                is_open,
                is_black_hole,
                session,
                granted_bytes: 0,
                received_bytes: 0,
            },
        );
        self.mirror_conns.insert(connection_id, id);
        self.schedule(100, SimEvent::SendMarks(id, 1));
        self.step_link(ConnectionsInput::Connected(connection_id));
    }

    pub(super) fn finish_dial(&mut self, node: NodeId, attempt: u64) {
        if self.pending_dials.get(&node) != Some(&attempt) {
            return;
        }
        self.pending_dials.remove(&node);
        if self.is_reachable(node) {
            self.coverage.extra_connections_opened += 1;
            self.on_connected(ConnectionId::Extra(node), node);
        } else {
            self.step_link(ConnectionsInput::Disconnected(ConnectionId::Extra(node)));
        }
    }

    /// Cuts a connection. The sink (the mirroring side) notices soon, or never if the network drops the notification
    /// too.
    pub(super) fn cut_connection(&mut self, id: u64) {
        let is_cut_noticed = self.rng.random_bool(0.7);
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let is_cut_noticed = is_cut_noticed && connection.is_open && !connection.is_black_hole;
        connection.is_open = false;
        connection.session = None;
        if is_cut_noticed {
            let delay_ms = self.random_up_to(80);
            self.schedule(delay_ms, SimEvent::ConnectionLost(id));
        }
    }

    pub(super) fn on_connection_lost(&mut self, id: u64) {
        let Some(connection) = self.connections.remove(&id) else { return };
        self.mirror_conns.remove(&connection.id);
        self.coverage.extra_connections_lost += u64::from(connection.id != ConnectionId::Main);
        if connection.id == ConnectionId::Main {
            let (delay_ms, generation) = (50 + self.random_up_to(200), self.mirror_restart_count);
            self.schedule(delay_ms, SimEvent::Connect(generation));
        }
        self.step_link(ConnectionsInput::Disconnected(connection.id));
    }

    pub(super) fn is_connection_working(&self, connection: u64) -> bool {
        self.connections
            .get(&connection)
            .is_some_and(|connection| connection.is_open && !connection.is_black_hole)
    }

    pub(super) fn has_session(&self, connection: u64) -> bool {
        self.connections.get(&connection).is_some_and(|connection| connection.session.is_some())
    }

    pub(super) fn session(&mut self, connection: u64) -> Option<&mut SourceSession> {
        self.connections.get_mut(&connection).and_then(|connection| connection.session.as_mut())
    }

    pub(super) fn step_link(&mut self, input: ConnectionsInput) {
        let mut effects = Vec::new();
        self.link.step(input, self.skewed_time(LinkSide::Sink), &mut effects);
        let mut stalled_connection_id = None;
        for effect in effects {
            match effect {
                ConnectionsEffect::ForConnection(_, LinkEffect::Append(shard, epoch, frames)) => {
                    let shard_index = usize::from(shard.no.0);
                    self.invariants.record_buffered(shard_index, &frames);
                    let (delay_ms, generation) = (self.random_up_to(8), self.mirror_restart_count);
                    self.schedule_in_order(
                        ("inbox", shard_index as u64),
                        delay_ms,
                        SimEvent::Append(generation, shard_index, epoch, frames),
                    );
                }
                ConnectionsEffect::ForConnection(connection_id, LinkEffect::Reconnect) => {
                    stalled_connection_id = self.mirror_conns.get(&connection_id).copied()
                }
                ConnectionsEffect::ForConnection(connection_id, request) => {
                    let Some(id) = self.mirror_conns.get(&connection_id).copied() else {
                        panic!("seed {}: {request:?} without a connection", self.seed)
                    };
                    if let (LinkEffect::GrantCredit(bytes), Some(connection)) =
                        (&request, self.connections.get_mut(&id))
                    {
                        connection.granted_bytes += bytes;
                    }
                    let delay_ms = self.latency_ms / 2 + self.random_up_to(self.latency_ms);
                    self.schedule_in_order(("to source", id), delay_ms, SimEvent::Request(id, request));
                }
                ConnectionsEffect::OpenExtraConnection(node, max_jitter) => {
                    self.last_connection_id += 1;
                    self.pending_dials.insert(node, self.last_connection_id);
                    let delay_ms = self.random_up_to(max_jitter.as_millis() as u64) + self.random_up_to(100);
                    self.schedule(
                        delay_ms,
                        SimEvent::Open(self.mirror_restart_count, node, self.last_connection_id),
                    );
                }
                ConnectionsEffect::CloseExtraConnection(node) => {
                    self.pending_dials.remove(&node);
                    if let Some(id) = self.mirror_conns.remove(&ConnectionId::Extra(node)) {
                        self.connections.remove(&id);
                    }
                }
            }
        }
        if let Some(id) = stalled_connection_id {
            self.on_connection_lost(id);
        }
    }

    // Handling of requests at the source.

    pub(super) fn handle_request(&mut self, connection: u64, request: LinkEffect) {
        if !self.is_connection_working(connection) {
            return;
        }
        match request {
            LinkEffect::Fetch { shard, from_seq, prev_chain_hash } => {
                let shard_index = usize::from(shard.no.0);
                let has_replica = self
                    .connections
                    .get(&connection)
                    .is_some_and(|connection| self.replica_nodes[shard_index].contains(&connection.node));
                let mark = has_replica.then(|| self.source_shards[shard_index].source_mark());
                if let Some(session) = self.session(connection).filter(|_| has_replica) {
                    session.watched_shards.insert(shard_index);
                }
                self.step_feed(
                    connection,
                    FeedInput::Fetch {
                        shard,
                        from_seq,
                        through_seq: None,
                        prev_chain_hash,
                        source_position: mark,
                    },
                );
                self.notify_watchers(shard_index);
            }
            LinkEffect::GrantCredit(bytes) => {
                if let Some(session) = self.session(connection) {
                    session.granted_bytes += bytes;
                }
                self.step_feed(connection, FeedInput::CreditGranted(bytes));
            }
            LinkEffect::WithdrawCredit(bytes) => self.step_feed(connection, FeedInput::WithdrawCredit(bytes)),
            LinkEffect::ReportDurable(shard, mark) => {
                let mirror = &self.mirror_shards[usize::from(shard.no.0)];
                assert!(
                    mark.seq.0 <= mirror.durable_frames.len() as u64,
                    "seed {}: reported durable too early",
                    self.seed
                );
                self.durable_marks.insert(shard, mark.seq);
            }
            LinkEffect::Ping => {
                let delay_ms = self.latency_ms / 2 + self.random_up_to(self.latency_ms);
                let round_trip = Duration::from_millis(delay_ms);
                self.schedule_in_order(
                    ("to sink", connection),
                    delay_ms,
                    SimEvent::Response(connection, SourceReply::Pong(round_trip)),
                );
            }
            LinkEffect::CancelFetch(shard) => self.step_feed(connection, FeedInput::CancelFetch(shard)),
            LinkEffect::Append(..) | LinkEffect::Reconnect => {}
        }
    }

    /// Schedules a `SourceAdvanced` event with the shard's current source mark for every session that watches the
    /// shard, after a random delay.
    pub(super) fn notify_watchers(&mut self, shard_index: usize) {
        let is_watching = |connection: &SimConnection| {
            connection.session.as_ref().is_some_and(|session| session.watched_shards.contains(&shard_index))
        };
        let watching_conn_ids: Vec<u64> = self
            .connections
            .iter()
            .filter(|(_, connection)| is_watching(connection))
            .map(|(id, _)| *id)
            .collect();
        for connection in watching_conn_ids {
            let mark = self.source_shards[shard_index].source_mark();
            let delay_ms = self.random_up_to(5);
            self.schedule_in_order(
                ("followers", connection << 8 | shard_index as u64),
                delay_ms,
                SimEvent::SourceAdvanced(connection, shard_index, mark),
            );
        }
    }

    /// Rejects the fetches of shards whose replica has left the connection's node.
    pub(super) fn reject_moved_shards(&mut self, connection: u64) {
        let Some(node) = self.connections.get(&connection).map(|connection| connection.node) else { return };
        for shard_index in 0..SHARD_COUNT {
            if self.replica_nodes[shard_index].contains(&node) {
                continue;
            }
            let Some(session) = self.session(connection) else { return };
            if session.watched_shards.remove(&shard_index) {
                let shard = self.source_shards[shard_index].id;
                self.step_feed(connection, FeedInput::ReplicaRemoved(shard));
            }
        }
    }

    pub(super) fn step_feed(&mut self, connection: u64, input: FeedInput) {
        if !self.has_session(connection) {
            return;
        }
        let Some(session) = self.session(connection) else { return };
        let mut effects = Vec::new();
        session.feed.step(input, &|_| true, &mut effects);
        for effect in effects {
            match effect {
                FeedEffect::LookUpChainHash { .. } | FeedEffect::ReadFrames { .. } => {
                    let delay_ms = if self.rng.random_bool(0.5) { 0 } else { self.random_up_to(15) };
                    self.schedule(delay_ms, SimEvent::DiskRead(connection, effect));
                }
                effect => {
                    match &effect {
                        FeedEffect::PushFrames { shard, frames } => {
                            let seed = self.seed;
                            let Some(session) = self.session(connection) else { return };
                            assert!(
                                session.granted_bytes > session.pushed_bytes,
                                "seed {seed}: pushed without credit"
                            );
                            session.pushed_bytes += total_bytes(frames);
                            let is_credit_overdrawn = session.pushed_bytes > session.granted_bytes;
                            self.coverage.credit_overdrafts += u64::from(is_credit_overdrawn);
                            self.invariants.check_pushed_are_committed(usize::from(shard.no.0), frames);
                        }
                        FeedEffect::ReturnCredit(bytes) => {
                            let Some(session) = self.session(connection) else { return };
                            session.granted_bytes -= bytes;
                            self.coverage.credit_withdrawals += u64::from(*bytes > 0);
                        }
                        _ => {}
                    }
                    let delay_ms = self.latency_ms / 2 + self.random_up_to(self.latency_ms);
                    self.schedule_in_order(
                        ("to sink", connection),
                        delay_ms,
                        SimEvent::Response(connection, SourceReply::Feed(effect)),
                    );
                }
            }
        }
    }

    pub(super) fn complete_read(&mut self, connection: u64, effect: FeedEffect) {
        if std::mem::take(&mut self.drop_next_read) {
            self.coverage.lost_reads += 1;
            return;
        }
        let input = match effect {
            FeedEffect::LookUpChainHash { shard, fetch_id, seq } => {
                let chain_hash = Ok(self.source_shards[usize::from(shard.no.0)].chain_hash_at(seq));
                FeedInput::ChainHashLookedUp { shard, fetch_id, chain_hash }
            }
            FeedEffect::ReadFrames { shard, fetch_id, from_seq, max_bytes } => {
                let frames = Ok(self.source_shards[usize::from(shard.no.0)].read(from_seq, max_bytes));
                FeedInput::ReadCompleted { shard, fetch_id, frames }
            }
            _ => return,
        };
        self.step_feed(connection, input);
    }

    // Handling of responses at the sink (the mirroring side).

    pub(super) fn handle_response(&mut self, id: u64, reply: SourceReply) {
        if !self.is_connection_working(id) {
            return;
        }
        let Some((connection_id, node)) =
            self.connections.get(&id).map(|connection| (connection.id, connection.node))
        else {
            return;
        };
        let feed_effect = match reply {
            SourceReply::Pong(round_trip) => {
                return self
                    .step_link(ConnectionsInput::Received(connection_id, LinkInput::Pong(round_trip)));
            }
            SourceReply::Feed(feed_effect) => feed_effect,
        };
        let input = match feed_effect {
            FeedEffect::SendPosition(shard, mark) => LinkInput::PositionReported(shard, mark),
            FeedEffect::PushFrames { shard, frames } => {
                if let Some(connection) = self.connections.get_mut(&id) {
                    connection.received_bytes += total_bytes(&frames);
                }
                LinkInput::Frames { shard, frames }
            }
            FeedEffect::ReturnCredit(bytes) => {
                if let Some(connection) = self.connections.get_mut(&id) {
                    connection.granted_bytes -= bytes;
                }
                LinkInput::CreditReturned(bytes)
            }
            FeedEffect::RejectFetch { shard, reason, source_last_seq, message } => {
                self.coverage.behind_rejections += u64::from(reason == FetchRejectReason::SourceBehindMirror);
                let replica_nodes = &self.replica_nodes[usize::from(shard.no.0)];
                let other_replica_nodes =
                    replica_nodes.iter().copied().filter(|holder| *holder != node).collect();
                return self.step_link(ConnectionsInput::Rejected {
                    connection: connection_id,
                    shard,
                    reason,
                    source_last_seq,
                    message,
                    nodes_with_shard: other_replica_nodes,
                });
            }
            FeedEffect::LookUpChainHash { .. } | FeedEffect::ReadFrames { .. } => return,
        };
        self.step_link(ConnectionsInput::Received(connection_id, input));
    }
}
