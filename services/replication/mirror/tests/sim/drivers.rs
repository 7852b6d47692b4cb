//! Simulates the drivers of `Connections` and `Feed`, and the network between them.

use std::collections::BTreeSet;
use std::time::Duration;

use meridian_mirror::{
    ConnectionId, ConnectionsEffect, ConnectionsInput, Feed, FeedEffect, FeedInput, LinkEffect, LinkInput,
    RejectReason,
};
use meridian_types::NodeId;
use rand::RngExt;

use super::invariants::MAX_FRAME_BYTES;
use super::{Conn, Event, Reply, SHARDS, Session, Side, Simulation, total_bytes};

const CHUNK_BYTES: u64 = 2_000;

impl Simulation {
    // Network.

    pub(super) fn connect(&mut self) {
        let generation = self.sink_generation;
        self.dial_cursor += 1;
        let node = NodeId(1 + self.dial_cursor % self.nodes);
        if !self.is_reachable(node) {
            let delay = 50 + self.random_up_to(300);
            return self.schedule(delay, Event::Connect(generation));
        }
        self.on_connected(ConnectionId::Main, node);
    }

    pub(super) fn is_reachable(&self, node: NodeId) -> bool {
        self.source_up && !(self.node_down_until.0 == node && self.now < self.node_down_until.1)
    }

    pub(super) fn on_connected(&mut self, connection_id: ConnectionId, node: NodeId) {
        self.next_conn += 1;
        let id = self.next_conn;
        let session = Session {
            feed: Feed::with_limits(CHUNK_BYTES, MAX_FRAME_BYTES),
            watched: BTreeSet::new(),
            granted: 0,
            pushed: 0,
        };
        let (open, is_black_hole, session) = (true, false, Some(session));
        self.conns.insert(
            id,
            Conn { id: connection_id, node, open, is_black_hole, session, granted: 0, received: 0 },
        );
        self.sink_conns.insert(connection_id, id);
        self.schedule(100, Event::SendMarks(id, 1));
        self.step_link(ConnectionsInput::Connected(connection_id));
    }

    pub(super) fn finish_dial(&mut self, node: NodeId, attempt: u64) {
        if self.opening.get(&node) != Some(&attempt) {
            return;
        }
        self.opening.remove(&node);
        if self.is_reachable(node) {
            self.coverage.extra_opened += 1;
            self.on_connected(ConnectionId::To(node), node);
        } else {
            self.step_link(ConnectionsInput::Lost(ConnectionId::To(node)));
        }
    }

    /// Cuts a connection. The sink (the mirroring side) notices soon, or never if the network drops the notification
    /// too.
    pub(super) fn cut_connection(&mut self, id: u64) {
        let is_noticed = self.rng.random_bool(0.7);
        let Some(conn) = self.conns.get_mut(&id) else { return };
        let is_noticed = is_noticed && conn.open && !conn.is_black_hole;
        conn.open = false;
        conn.session = None;
        if is_noticed {
            let delay = self.random_up_to(80);
            self.schedule(delay, Event::Lost(id));
        }
    }

    pub(super) fn on_lost(&mut self, id: u64) {
        let Some(conn) = self.conns.remove(&id) else { return };
        self.sink_conns.remove(&conn.id);
        self.coverage.extra_lost += u64::from(conn.id != ConnectionId::Main);
        if conn.id == ConnectionId::Main {
            let (delay, generation) = (50 + self.random_up_to(200), self.sink_generation);
            self.schedule(delay, Event::Connect(generation));
        }
        self.step_link(ConnectionsInput::Lost(conn.id));
    }

    pub(super) fn is_delivering(&self, conn: u64) -> bool {
        self.conns.get(&conn).is_some_and(|conn| conn.open && !conn.is_black_hole)
    }

    pub(super) fn has_session(&self, conn: u64) -> bool {
        self.conns.get(&conn).is_some_and(|conn| conn.session.is_some())
    }

    pub(super) fn session(&mut self, conn: u64) -> Option<&mut Session> {
        self.conns.get_mut(&conn).and_then(|conn| conn.session.as_mut())
    }

    pub(super) fn step_link(&mut self, input: ConnectionsInput) {
        let mut effects = Vec::new();
        self.link.step(input, self.time(Side::Sink), &mut effects);
        let mut to_reconnect = None;
        for effect in effects {
            match effect {
                ConnectionsEffect::On(_, LinkEffect::Append(shard, epoch, frames)) => {
                    let index = usize::from(shard.no.0);
                    self.invariants.record_buffered(index, &frames);
                    let (delay, generation) = (self.random_up_to(8), self.sink_generation);
                    self.schedule_in_order(
                        ("inbox", index as u64),
                        delay,
                        Event::Append(generation, index, epoch, frames),
                    );
                }
                ConnectionsEffect::On(connection_id, LinkEffect::Reconnect) => {
                    to_reconnect = self.sink_conns.get(&connection_id).copied()
                }
                ConnectionsEffect::On(connection_id, request) => {
                    let Some(id) = self.sink_conns.get(&connection_id).copied() else {
                        panic!("seed {}: {request:?} without a connection", self.seed)
                    };
                    if let (LinkEffect::Credit(bytes), Some(conn)) = (&request, self.conns.get_mut(&id)) {
                        conn.granted += bytes;
                    }
                    let delay = self.latency_ms / 2 + self.random_up_to(self.latency_ms);
                    self.schedule_in_order(("to source", id), delay, Event::Request(id, request));
                }
                ConnectionsEffect::Open(node, max_jitter) => {
                    self.next_conn += 1;
                    self.opening.insert(node, self.next_conn);
                    let delay = self.random_up_to(max_jitter.as_millis() as u64) + self.random_up_to(100);
                    self.schedule(delay, Event::Open(self.sink_generation, node, self.next_conn));
                }
                ConnectionsEffect::Close(node) => {
                    self.opening.remove(&node);
                    if let Some(id) = self.sink_conns.remove(&ConnectionId::To(node)) {
                        self.conns.remove(&id);
                    }
                }
            }
        }
        if let Some(id) = to_reconnect {
            self.on_lost(id);
        }
    }

    // Handling of requests at the source.

    pub(super) fn handle_request(&mut self, conn: u64, request: LinkEffect) {
        if !self.is_delivering(conn) {
            return;
        }
        match request {
            LinkEffect::Fetch { shard, from, chain_before } => {
                let index = usize::from(shard.no.0);
                let is_holder =
                    self.conns.get(&conn).is_some_and(|conn| self.holders[index].contains(&conn.node));
                let mark = is_holder.then(|| self.source[index].source_mark());
                if let Some(session) = self.session(conn).filter(|_| is_holder) {
                    session.watched.insert(index);
                }
                self.step_feed(conn, FeedInput::Fetch { shard, from, through: None, chain_before, mark });
                self.notify_watchers(index);
            }
            LinkEffect::Credit(bytes) => {
                if let Some(session) = self.session(conn) {
                    session.granted += bytes;
                }
                self.step_feed(conn, FeedInput::Credit(bytes));
            }
            LinkEffect::Withdraw(bytes) => self.step_feed(conn, FeedInput::Withdraw(bytes)),
            LinkEffect::Durable(shard, mark) => {
                let mirror = &self.sink[usize::from(shard.no.0)];
                assert!(
                    mark.seq.0 <= mirror.durable.len() as u64,
                    "seed {}: reported durable too early",
                    self.seed
                );
                self.durable_marks.insert(shard, mark.seq);
            }
            LinkEffect::Ping => {
                let delay = self.latency_ms / 2 + self.random_up_to(self.latency_ms);
                let round_trip = Duration::from_millis(delay);
                self.schedule_in_order(
                    ("to sink", conn),
                    delay,
                    Event::Response(conn, Reply::Pong(round_trip)),
                );
            }
            LinkEffect::Stop(shard) => self.step_feed(conn, FeedInput::Stop(shard)),
            LinkEffect::Append(..) | LinkEffect::Reconnect => {}
        }
    }

    /// Sends a shard's mark, after a delay, to every session that watches it.
    pub(super) fn notify_watchers(&mut self, index: usize) {
        let is_watching =
            |conn: &Conn| conn.session.as_ref().is_some_and(|session| session.watched.contains(&index));
        let conns: Vec<u64> =
            self.conns.iter().filter(|(_, conn)| is_watching(conn)).map(|(id, _)| *id).collect();
        for conn in conns {
            let mark = self.source[index].source_mark();
            let delay = self.random_up_to(5);
            self.schedule_in_order(
                ("followers", conn << 8 | index as u64),
                delay,
                Event::Advanced(conn, index, mark),
            );
        }
    }

    /// Rejects the fetches of shards whose replica has left the connection's node.
    pub(super) fn reject_moved_shards(&mut self, conn: u64) {
        let Some(node) = self.conns.get(&conn).map(|conn| conn.node) else { return };
        for index in 0..SHARDS {
            if self.holders[index].contains(&node) {
                continue;
            }
            let Some(session) = self.session(conn) else { return };
            if session.watched.remove(&index) {
                let shard = self.source[index].id;
                self.step_feed(conn, FeedInput::ReplicaRemoved(shard));
            }
        }
    }

    pub(super) fn step_feed(&mut self, conn: u64, input: FeedInput) {
        if !self.has_session(conn) {
            return;
        }
        let Some(session) = self.session(conn) else { return };
        let mut effects = Vec::new();
        session.feed.step(input, &mut effects);
        for effect in effects {
            match effect {
                FeedEffect::LookUp { .. } | FeedEffect::Read { .. } => {
                    let delay = if self.rng.random_bool(0.5) { 0 } else { self.random_up_to(15) };
                    self.schedule(delay, Event::DiskRead(conn, effect));
                }
                effect => {
                    match &effect {
                        FeedEffect::Push { shard, frames } => {
                            let seed = self.seed;
                            let Some(session) = self.session(conn) else { return };
                            assert!(session.granted > session.pushed, "seed {seed}: pushed without credit");
                            session.pushed += total_bytes(frames);
                            let overdrawn = session.pushed > session.granted;
                            self.coverage.overdrawn += u64::from(overdrawn);
                            self.invariants.check_pushed(usize::from(shard.no.0), frames);
                        }
                        FeedEffect::Withdrawn(bytes) => {
                            let Some(session) = self.session(conn) else { return };
                            session.granted -= bytes;
                            self.coverage.withdrawn += u64::from(*bytes > 0);
                        }
                        _ => {}
                    }
                    let delay = self.latency_ms / 2 + self.random_up_to(self.latency_ms);
                    self.schedule_in_order(
                        ("to sink", conn),
                        delay,
                        Event::Response(conn, Reply::Feed(effect)),
                    );
                }
            }
        }
    }

    pub(super) fn complete_read(&mut self, conn: u64, effect: FeedEffect) {
        if std::mem::take(&mut self.drop_next_read) {
            self.coverage.lost_reads += 1;
            return;
        }
        let input = match effect {
            FeedEffect::LookUp { shard, fetch_id, seq } => {
                let chain = Ok(self.source[usize::from(shard.no.0)].chain_at(seq));
                FeedInput::LookedUp { shard, fetch_id, chain }
            }
            FeedEffect::Read { shard, fetch_id, from, max_bytes } => {
                let frames = Ok(self.source[usize::from(shard.no.0)].read(from, max_bytes));
                FeedInput::Read { shard, fetch_id, frames }
            }
            _ => return,
        };
        self.step_feed(conn, input);
    }

    // Handling of responses at the sink (the mirroring side).

    pub(super) fn handle_response(&mut self, id: u64, reply: Reply) {
        if !self.is_delivering(id) {
            return;
        }
        let Some((connection_id, node)) = self.conns.get(&id).map(|conn| (conn.id, conn.node)) else {
            return;
        };
        let effect = match reply {
            Reply::Pong(round_trip) => {
                return self
                    .step_link(ConnectionsInput::Received(connection_id, LinkInput::Pong(round_trip)));
            }
            Reply::Feed(effect) => effect,
        };
        let input = match effect {
            FeedEffect::Mark(shard, mark) => LinkInput::Mark(shard, mark),
            FeedEffect::Push { shard, frames } => {
                if let Some(conn) = self.conns.get_mut(&id) {
                    conn.received += total_bytes(&frames);
                }
                LinkInput::Frames { shard, frames }
            }
            FeedEffect::Withdrawn(bytes) => {
                if let Some(conn) = self.conns.get_mut(&id) {
                    conn.granted -= bytes;
                }
                LinkInput::Withdrawn(bytes)
            }
            FeedEffect::Reject { shard, reason, last_seq, message } => {
                self.coverage.behind += u64::from(reason == RejectReason::Behind);
                let holders = &self.holders[usize::from(shard.no.0)];
                let holders = holders.iter().copied().filter(|holder| *holder != node).collect();
                return self.step_link(ConnectionsInput::Rejected {
                    connection: connection_id,
                    shard,
                    reason,
                    last_seq,
                    message,
                    holders,
                });
            }
            FeedEffect::LookUp { .. } | FeedEffect::Read { .. } => return,
        };
        self.step_link(ConnectionsInput::Received(connection_id, input));
    }
}
