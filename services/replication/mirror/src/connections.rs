//! Sans-IO state of a link that uses several connections: assigns shards to connections, splits the credit, and opens
//! and closes connections.
//!
//! The *main* connection always exists. When it breaks it fails over to another node or to a relay, and later back. Its
//! node may hold only some of the shards and names the holders of the rest, which are fetched over extra connections.
//! Any failure there returns the shard to the main connection, whose node names the holders again. A shard is on one
//! connection at a time, and moves only once all its received frames are durable.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_types::{NodeId, Seq, ShardId, Timestamp};

use crate::link::{CopyState, LinkConfig, LinkCore, LinkEffect, LinkInput};
use crate::protocol::RefusedReason;
use crate::stall::StallClock;
use crate::status::{LinkState, LinkStatus};

/// A connection without shards is closed after this time.
const IDLE_MS: u64 = 30_000;
/// Upper limit of the backoff before a node is dialled again. The backoff starts at `retry_ms`.
const BACKOFF_MAX_MS: u64 = 6_400;
/// The state of a closed connection is dropped once it has been unused for this long.
const FORGET_MS: u64 = 600_000;

/// Identifies one of a link's connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ConnectionId {
    /// The connection that is always open or being dialled.
    Main,
    /// An extra connection to this node.
    To(NodeId),
}

/// An input to [`Connections::step`].
#[derive(Clone, Debug)]
pub enum ConnectionsInput {
    /// A connection's peer was accepted.
    Connected(ConnectionId),
    /// A connection was lost or could not be established.
    Lost(ConnectionId),
    /// Closes the connection to this node, because the main connection has left the node's region.
    Retire(NodeId),
    /// A mirrored shard is ready, has stored more frames, or has faulted.
    Copy(ShardId, CopyState),
    /// Any message from a connection's source other than a rejection.
    Heard(ConnectionId, LinkInput),
    /// A connection's source rejected the fetch of a shard.
    Refused {
        on: ConnectionId,
        shard: ShardId,
        reason: RefusedReason,
        /// The last seq that the source has.
        last: Seq,
        /// Human-readable explanation.
        message: String,
        /// Nodes in the source's region that hold the shard according to the source. Contains only nodes known locally.
        holders: Vec<NodeId>,
    },
    /// Timer tick, about ten times per second.
    Tick,
}

/// An action that [`Connections`] asks its driver to perform.
#[derive(Clone, Debug)]
pub enum ConnectionsEffect {
    /// An effect for one connection. [`LinkEffect::Reconnect`] occurs only for the main connection.
    On(ConnectionId, LinkEffect),
    /// Connect to a node after a random delay of at most this duration.
    Open(NodeId, Duration),
    /// Close the connection to a node, or abort the attempt to open it.
    Close(NodeId),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Closed, and not to be dialled again before this time.
    Closed(Timestamp),
    Opening,
    Open,
}

#[derive(Debug)]
struct Connection {
    core: LinkCore,
    state: State,
    /// When frames last arrived on this connection, or one of its shards last stored frames.
    progressed: Timestamp,
    /// When the connection last had a shard assigned.
    used: Timestamp,
    /// Number of consecutive failed attempts.
    failures: u32,
}

#[derive(Debug)]
struct Place {
    at: ConnectionId,
    /// The connection that the shard is moving to, and the earliest time to fetch it there.
    bound_for: Option<(ConnectionId, Timestamp)>,
    /// The last holder that rejected the shard as unknown, and since when every holder has done so.
    turned_away: Option<(NodeId, Timestamp)>,
}

/// The connections of one link, and the assignment of shards to them.
#[derive(Debug)]
pub struct Connections {
    config: LinkConfig,
    /// Offsets the choice of holder, so that the nodes of this region do not all pick the same one.
    seed: u32,
    connections: BTreeMap<ConnectionId, Connection>,
    places: BTreeMap<ShardId, Place>,
    stall: StallClock,
    latest: Timestamp,
    /// Reconnect and stall counts of evicted connections.
    forgotten: (u64, u64),
}

impl Connections {
    /// Creates the state of a disconnected link of `local_node`.
    pub fn new(config: LinkConfig, me: NodeId) -> Self {
        let mut connections = BTreeMap::new();
        connections.insert(ConnectionId::Main, Connection::new(LinkCore::new(config)));
        Self {
            config,
            seed: me.0,
            connections,
            places: BTreeMap::new(),
            stall: StallClock::default(),
            latest: Timestamp(0),
            forgotten: (0, 0),
        }
    }

    /// Handles one input and appends the resulting effects to `out`.
    pub fn step(&mut self, input: ConnectionsInput, now: Timestamp, out: &mut Vec<ConnectionsEffect>) {
        self.notice_a_jump_back(now);
        match input {
            ConnectionsInput::Connected(id) => self.connected(id, now, out),
            ConnectionsInput::Lost(id) => self.lost(id, now, out),
            ConnectionsInput::Retire(node) => self.retire(node, now, out),
            ConnectionsInput::Copy(shard, copy) => self.copy(shard, copy, now, out),
            ConnectionsInput::Heard(id, input) => self.heard(id, input, now, out),
            ConnectionsInput::Refused { on, shard, reason, last, message, holders } => {
                if self.places.get(&shard).is_some_and(|place| place.at == on && place.bound_for.is_none()) {
                    let refused = LinkInput::Refused { shard, reason, last, message };
                    if reason == RefusedReason::UnknownShard {
                        // The rejection may answer an earlier fetch, and the source may be serving the latest one.
                        out.push(ConnectionsEffect::On(on, LinkEffect::Stop(shard)));
                        self.elsewhere(on, shard, &holders, refused, now, out);
                    } else {
                        self.on(on, refused, now, out);
                    }
                }
            }
            ConnectionsInput::Tick => self.tick(now, out),
        }
        self.split_credit(now, out);
    }

    fn notice_a_jump_back(&mut self, now: Timestamp) {
        if now < self.latest {
            for connection in self.connections.values_mut() {
                connection.progressed = connection.progressed.min(now);
                connection.used = connection.used.min(now);
                if let State::Closed(until) = &mut connection.state {
                    *until = (*until).min(now);
                }
            }
            for place in self.places.values_mut() {
                let turned_away = place.turned_away.iter_mut().map(|(_, since)| since);
                let bound_for = place.bound_for.iter_mut().map(|(_, from)| from);
                turned_away.chain(bound_for).for_each(|time| *time = (*time).min(now));
            }
        }
        self.latest = now;
    }

    fn connected(&mut self, id: ConnectionId, now: Timestamp, out: &mut Vec<ConnectionsEffect>) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        connection.state = State::Open;
        connection.used = now;
        if id == ConnectionId::Main {
            // This may be a different node, with fresher information about the holders.
            self.places.values_mut().for_each(|place| place.turned_away = None);
        }
        self.on(id, LinkInput::Connected, now, out);
    }

    fn lost(&mut self, id: ConnectionId, now: Timestamp, out: &mut Vec<ConnectionsEffect>) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let was_open = connection.state == State::Open;
        if id != ConnectionId::Main {
            let wait = self.config.retry_ms.max(1) << connection.failures.min(10);
            connection.failures = connection.failures.saturating_add(1);
            connection.state = State::Closed(Timestamp(now.0 + wait.min(BACKOFF_MAX_MS)));
        } else {
            connection.state = State::Closed(now);
        }
        if was_open {
            self.on(id, LinkInput::Disconnected, now, out);
        }
        self.give_back(id, now, out);
    }

    fn retire(&mut self, node: NodeId, now: Timestamp, out: &mut Vec<ConnectionsEffect>) {
        let id = ConnectionId::To(node);
        let Some(connection) = self.connections.get_mut(&id) else { return };
        if !matches!(connection.state, State::Closed(_)) {
            connection.state = State::Closed(now);
            connection.core.close(now);
            out.push(ConnectionsEffect::Close(node));
        }
        self.give_back(id, now, out);
    }

    /// Moves the shards that are on this connection, or moving to it, to the main connection.
    fn give_back(&mut self, id: ConnectionId, now: Timestamp, out: &mut Vec<ConnectionsEffect>) {
        if id == ConnectionId::Main {
            return;
        }
        let of_connection = |place: &Place| place.bound_for.map_or(place.at, |(to, _)| to) == id;
        let shards: Vec<ShardId> =
            self.places.iter().filter(|(_, place)| of_connection(place)).map(|(shard, _)| *shard).collect();
        for shard in shards {
            self.send(shard, ConnectionId::Main, now, now, out);
        }
    }

    fn copy(&mut self, shard: ShardId, copy: CopyState, now: Timestamp, out: &mut Vec<ConnectionsEffect>) {
        let place = self.places.entry(shard).or_insert(Place {
            at: ConnectionId::Main,
            bound_for: None,
            turned_away: None,
        });
        let (at, leads) = (place.at, copy.leads.is_some());
        let before = self.connections.get(&at).and_then(|connection| connection.core.durable_of(shard));
        if before.is_some_and(|before| copy.durable > before) {
            self.progressed(at, shard, now);
        }
        self.on(at, LinkInput::Copy(shard, copy), now, out);
        if !leads && at != ConnectionId::Main {
            // Another node of this region mirrors the shard now, so it must not keep a connection open.
            self.send(shard, ConnectionId::Main, now, now, out);
        }
        self.move_on(shard, now, out);
    }

    fn heard(
        &mut self,
        id: ConnectionId,
        input: LinkInput,
        now: Timestamp,
        out: &mut Vec<ConnectionsEffect>,
    ) {
        let Some(connection) =
            self.connections.get_mut(&id).filter(|connection| connection.state == State::Open)
        else {
            return;
        };
        if let LinkInput::Mark(shard, _) | LinkInput::Frames { shard, .. } = &input {
            connection.failures = 0;
            if let Some(place) = self.places.get_mut(shard).filter(|place| place.at == id) {
                place.turned_away = None;
            }
        }
        self.on(id, input, now, out);
    }

    /// Handles a node's reply that it does not hold the requested shard.
    fn elsewhere(
        &mut self,
        id: ConnectionId,
        shard: ShardId,
        holders: &[NodeId],
        refused: LinkInput,
        now: Timestamp,
        out: &mut Vec<ConnectionsEffect>,
    ) {
        let retry = Timestamp(now.0 + self.config.retry_ms);
        let Some(place) = self.places.get_mut(&shard) else { return };
        if let ConnectionId::To(node) = id {
            let since = place.turned_away.map_or(now, |(_, since)| since);
            place.turned_away = Some((node, since));
            return self.send(shard, ConnectionId::Main, retry, now, out);
        }
        // If the named holders lack the shard too, this source's information is stale.
        let is_old = place.turned_away.is_some_and(|(_, since)| now.0 >= since.0 + self.config.stall_ms);
        self.on(id, refused, now, out);
        if holders.is_empty() || is_old {
            // The main connection eventually fails over to a node that may have fresher information.
            return;
        }
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.core.ask_later(shard, retry);
        }
        if let Some(node) = self.choose(shard, holders, now) {
            self.open(node, now, out);
            self.send(shard, ConnectionId::To(node), now, now, out);
        }
    }

    /// Picks the holder to fetch a shard from. Avoids the one that last rejected it, then prefers connected holders,
    /// then the least loaded. Returns `None` while all are in backoff.
    fn choose(&self, shard: ShardId, holders: &[NodeId], now: Timestamp) -> Option<NodeId> {
        let turned_away = self.places.get(&shard).and_then(|place| place.turned_away).map(|(node, _)| node);
        let rank = |node: NodeId| {
            let id = ConnectionId::To(node);
            let carried = self.places.values().filter(|place| place.at == id).count();
            let is_closed = match self.connections.get(&id).map(|connection| connection.state) {
                Some(State::Closed(until)) if until > now => return None,
                Some(State::Closed(_)) | None => true,
                Some(State::Opening | State::Open) => false,
            };
            let from_seed = node.0.wrapping_sub(self.seed);
            Some((Some(node) == turned_away, is_closed, carried, from_seed, node))
        };
        holders.iter().filter_map(|node| rank(*node)).min().map(|(.., node)| node)
    }

    fn open(&mut self, node: NodeId, now: Timestamp, out: &mut Vec<ConnectionsEffect>) {
        let config = LinkConfig { credit_bytes: 0, ..self.config };
        let connection = self
            .connections
            .entry(ConnectionId::To(node))
            .or_insert_with(|| Connection::new(LinkCore::new(config)));
        connection.used = now;
        if matches!(connection.state, State::Closed(_)) {
            connection.state = State::Opening;
            let within = if connection.failures == 0 { 0 } else { self.config.retry_ms };
            out.push(ConnectionsEffect::Open(node, Duration::from_millis(within)));
        }
    }

    /// Starts moving a shard to connection `to`, where it is fetched no earlier than `fetch_at`.
    fn send(
        &mut self,
        shard: ShardId,
        to: ConnectionId,
        from: Timestamp,
        now: Timestamp,
        out: &mut Vec<ConnectionsEffect>,
    ) {
        let Some(place) = self.places.get_mut(&shard) else { return };
        place.bound_for = Some((to, from));
        let at = place.at;
        if let Some(connection) = self.connections.get_mut(&at) {
            let mut effects = Vec::new();
            connection.core.part(shard, &mut effects);
            out.extend(effects.into_iter().map(|effect| ConnectionsEffect::On(at, effect)));
        }
        self.move_on(shard, now, out);
    }

    /// Completes a shard's pending move once all its received frames are durable.
    fn move_on(&mut self, shard: ShardId, now: Timestamp, out: &mut Vec<ConnectionsEffect>) {
        let Some(place) = self.places.get_mut(&shard) else { return };
        let Some((to, from)) = place.bound_for else { return };
        let Some(carried) =
            self.connections.get_mut(&place.at).and_then(|connection| connection.core.take_out(shard))
        else {
            return;
        };
        place.bound_for = None;
        place.at = to;
        if let Some(connection) = self.connections.get_mut(&to) {
            connection.used = now;
            let mut effects = Vec::new();
            connection.core.take_in(shard, carried, from, now, &mut effects);
            out.extend(effects.into_iter().map(|effect| ConnectionsEffect::On(to, effect)));
        }
    }

    fn tick(&mut self, now: Timestamp, out: &mut Vec<ConnectionsEffect>) {
        let ids: Vec<ConnectionId> = self.connections.keys().copied().collect();
        for id in ids {
            self.on(id, LinkInput::Tick, now, out);
            self.end_if_idle(id, now, out);
        }
        let in_reach = self.is_open(ConnectionId::Main);
        for connection in self.connections.values() {
            for (shard, waits) in connection.core.waits(in_reach) {
                self.stall.look(shard, waits, connection.progressed, now);
            }
        }
        // The threshold is above a busy link's scheduling delays and far below the watchdog's timeout.
        self.stall.count(Duration::from_millis(self.config.stall_ms / 5), now);
    }

    fn end_if_idle(&mut self, id: ConnectionId, now: Timestamp, out: &mut Vec<ConnectionsEffect>) {
        let (ConnectionId::To(node), Some(connection)) = (id, self.connections.get_mut(&id)) else { return };
        let is_used = |place: &Place| place.at == id || place.bound_for.is_some_and(|(to, _)| to == id);
        if self.places.values().any(is_used) {
            connection.used = now;
        } else if !matches!(connection.state, State::Closed(_)) && now.0 >= connection.used.0 + IDLE_MS {
            connection.state = State::Closed(now);
            connection.core.close(now);
            out.push(ConnectionsEffect::Close(node));
        } else if matches!(connection.state, State::Closed(_)) && now.0 >= connection.used.0 + FORGET_MS {
            let status = connection.core.status(now);
            self.forgotten.0 += status.reconnects;
            self.forgotten.1 += status.stalls;
            self.connections.remove(&id);
        }
    }

    fn is_open(&self, id: ConnectionId) -> bool {
        self.connections.get(&id).is_some_and(|connection| connection.state == State::Open)
    }

    fn progressed(&mut self, id: ConnectionId, shard: ShardId, now: Timestamp) {
        self.stall.progressed(shard);
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.progressed = now;
        }
    }

    /// Steps one connection's core, and closes an extra connection if its core asks to reconnect.
    fn on(&mut self, id: ConnectionId, input: LinkInput, now: Timestamp, out: &mut Vec<ConnectionsEffect>) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let mut effects = Vec::new();
        connection.core.step(input, now, &mut effects);
        for effect in effects {
            match (id, effect) {
                (ConnectionId::To(node), LinkEffect::Reconnect) => {
                    out.push(ConnectionsEffect::Close(node));
                    self.lost(id, now, out);
                }
                (_, effect) => {
                    if let LinkEffect::Append(shard, ..) = &effect {
                        self.progressed(id, *shard, now);
                    }
                    out.push(ConnectionsEffect::On(id, effect));
                }
            }
        }
    }

    /// Gives each open or opening connection an equal share of the credit. A surplus moves to the others only as it
    /// becomes free, so the sum never exceeds the link's budget.
    fn split_credit(&mut self, now: Timestamp, out: &mut Vec<ConnectionsEffect>) {
        let takes_part = |id: ConnectionId, connection: &Connection| {
            id == ConnectionId::Main || !matches!(connection.state, State::Closed(_))
        };
        let others = self.connections.iter().filter(|(id, connection)| takes_part(**id, connection)).count()
            as u64
            - 1;
        let budget = self.config.credit_bytes;
        let share = budget / (others + 1);
        let target = |id: ConnectionId, connection: &Connection| match id {
            _ if !takes_part(id, connection) => 0,
            ConnectionId::Main => budget - share * others,
            ConnectionId::To(_) => share,
        };
        let mut allot = Vec::new();
        for (&id, connection) in &self.connections {
            let target = target(id, connection);
            if connection.core.wanted() > target {
                allot.push((id, target));
            }
        }
        for (id, bytes) in allot.drain(..) {
            self.on(id, LinkInput::Allot(bytes), now, out);
        }
        let given: u64 = self.connections.values().map(|connection| connection.core.allotted()).sum();
        let mut free = budget.saturating_sub(given);
        for (&id, connection) in &self.connections {
            let (has, target) = (connection.core.allotted(), target(id, connection));
            let more = target.saturating_sub(has).min(free);
            if more > 0 || (connection.core.wanted() < target && has > connection.core.wanted()) {
                free -= more;
                allot.push((id, (has + more).min(target)));
            }
        }
        for (id, bytes) in allot {
            self.on(id, LinkInput::Allot(bytes), now, out);
        }
    }

    /// Whether the main connection is up and its shards have caught up with its source.
    pub fn is_level(&self) -> bool {
        self.connections.get(&ConnectionId::Main).is_some_and(|connection| connection.core.is_level())
    }

    /// Returns the link's status, aggregated over all connections.
    pub fn status(&self, now: Timestamp) -> LinkStatus {
        let mut all = LinkStatus { stalled: self.stall.total(), ..LinkStatus::default() };
        (all.reconnects, all.stalls) = self.forgotten;
        (all.is_known, all.oldest) = (!self.places.is_empty(), Some(Duration::ZERO));
        let mut states = Vec::new();
        for (&id, connection) in &self.connections {
            let status = connection.core.status(now);
            all.events += status.events;
            all.bytes += status.bytes;
            all.oldest = all.oldest.zip(status.oldest).map(|(one, other)| one.max(other));
            all.faults.extend(status.faults);
            all.reconnects += status.reconnects;
            all.stalls += status.stalls;
            if id == ConnectionId::Main {
                all.round_trip = status.round_trip;
            } else if connection.state == State::Open {
                all.extra_connections += 1;
            }
            if id == ConnectionId::Main || self.places.values().any(|place| place.at == id) {
                states.push(status.state);
                all.is_known &= status.is_known;
            }
        }
        let worst = [LinkState::Faulted, LinkState::Stalled, LinkState::Connecting];
        all.state = worst.into_iter().find(|state| states.contains(state)).unwrap_or(LinkState::Live);
        all
    }
}

impl Connection {
    fn new(core: LinkCore) -> Self {
        let zero = Timestamp(0);
        Self { core, state: State::Closed(zero), progressed: zero, used: zero, failures: 0 }
    }
}

#[cfg(test)]
#[path = "connections_tests.rs"]
mod tests;
