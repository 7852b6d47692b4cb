//! Manages the connections of one link between regions: opens and closes them, assigns shards to them, and splits the
//! credit among them. Does no I/O.
//!
//! The *main* connection always exists. If it breaks, it fails over to another node or to a relay, and later fails
//! back. Its source node may store only some of the shards, and names the nodes that store the others. The link fetches
//! those shards over extra connections. After any failure on an extra connection, the shard returns to the main
//! connection to be redirected again. A shard is on one connection at a time, and moves only once all its received
//! frames are durable.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_types::{NodeId, Seq, ShardId, Timestamp};

use crate::link::{LinkConfig, LinkCore, LinkEffect, LinkInput, MirrorState};
use crate::protocol::FetchRejectReason;
use crate::stall::StallTimeTracker;
use crate::status::{LinkRestriction, LinkState, LinkStatus};
use crate::throttle::Throttle;
use crate::window::FlowControlWindow;

#[path = "connections_controls.rs"]
mod controls;

pub use controls::LinkControls;

/// How long a connection stays open while no shards are fetched over it.
const IDLE_TIMEOUT_MS: u64 = 30_000;
/// Upper limit of the backoff before a node is dialled again. The backoff starts at `fetch_retry_delay_ms`.
const MAX_DIAL_BACKOFF_MS: u64 = 6_400;
/// The state of a closed connection is dropped once it has been unused for this long.
const EVICT_CLOSED_CONNECTION_AFTER_MS: u64 = 600_000;

/// Identifies one of a link's connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ConnectionId {
    /// The connection that is always open or being dialled.
    Main,
    /// An extra connection, to the given source node.
    Extra(NodeId),
}

/// An input to [`LinkConnections::step`].
#[derive(Clone, Debug)]
pub enum ConnectionsInput {
    /// A connection was established and its peer passed the handshake.
    Connected(ConnectionId),
    /// A connection was lost or could not be established.
    Disconnected(ConnectionId),
    /// Close the extra connection to the given node, because the main connection now goes to another region.
    CloseExtraConnection(NodeId),
    /// A mirrored shard is ready, has stored more frames, or has faulted.
    MirrorChanged(ShardId, MirrorState),
    /// Any message from a connection's source other than a rejection.
    Received(ConnectionId, LinkInput),
    /// A connection's source rejected the fetch of a shard.
    Rejected {
        connection: ConnectionId,
        shard: ShardId,
        reason: FetchRejectReason,
        /// The last seq that the source has.
        source_last_seq: Seq,
        /// Human-readable explanation.
        message: String,
        /// The nodes in the source's region that store the shard, according to the source. Nodes unknown to this node
        /// are left out.
        nodes_with_shard: Vec<NodeId>,
    },
    /// Timer tick, about ten times per second.
    Tick,
}

/// An action that [`LinkConnections`] returns for its caller to execute.
#[derive(Clone, Debug)]
pub enum ConnectionsEffect {
    /// An effect to execute on the given connection. [`LinkEffect::Reconnect`] occurs only for the link's main
    /// connection.
    ForConnection(ConnectionId, LinkEffect),
    /// Connect to the node after a random delay of at most the given duration.
    OpenExtraConnection(NodeId, Duration),
    /// Close the connection to a node, or abort the attempt to open it.
    CloseExtraConnection(NodeId),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ConnectionState {
    /// The connection is closed, and must not be dialled again before the given time.
    ClosedUntil(Timestamp),
    Opening,
    Open,
}

#[derive(Debug)]
struct Connection {
    core: LinkCore,
    state: ConnectionState,
    /// When frames last arrived on this connection, or one of its shards last stored frames.
    last_progress_at: Timestamp,
    /// When the connection last had a shard assigned.
    last_used_at: Timestamp,
    /// Number of consecutive failed attempts to connect.
    consecutive_failures: u32,
    window: FlowControlWindow,
    /// Whether the source had frames waiting at the last tick.
    has_backlog: bool,
}

#[derive(Debug)]
struct ShardAssignment {
    connection: ConnectionId,
    /// The connection that the shard is moving to, and the earliest time to fetch it there.
    pending_reassignment: Option<(ConnectionId, Timestamp)>,
    /// The last node that reported not storing the shard, and when the current run of consecutive rejections began.
    rejecting_node_and_first_rejection_time: Option<(NodeId, Timestamp)>,
}

/// The connections of one link, and the assignment of shards to them.
#[derive(Debug)]
pub struct LinkConnections {
    config: LinkConfig,
    /// Varies the choice of source node for a shard, so that the nodes of this region do not all pick the same source.
    source_node_selection_seed: u32,
    connections: BTreeMap<ConnectionId, Connection>,
    assignments: BTreeMap<ShardId, ShardAssignment>,
    stall_clock: StallTimeTracker,
    latest_seen_time: Timestamp,
    past_reconnect_and_stall_counts: (u64, u64),
    controls: LinkControls,
    /// Whether the link is paused, but fetches frames that this region needs after a restore.
    is_recovering_while_paused: bool,
    /// Whether any of the link's shards has high priority.
    has_high_priority_shards: bool,
    /// `None` if the link has no bandwidth limit.
    throttle: Option<Throttle>,
    transferred_wire_bytes: u64,
}

impl LinkConnections {
    /// Creates the state of a disconnected link of `local_node`.
    pub fn new(config: LinkConfig, local_node: NodeId) -> Self {
        let mut connections = BTreeMap::new();
        connections.insert(ConnectionId::Main, Connection::new(LinkCore::new(config)));
        Self {
            config,
            source_node_selection_seed: local_node.0,
            connections,
            assignments: BTreeMap::new(),
            stall_clock: StallTimeTracker::default(),
            latest_seen_time: Timestamp(0),
            past_reconnect_and_stall_counts: (0, 0),
            controls: LinkControls::default(),
            is_recovering_while_paused: false,
            has_high_priority_shards: false,
            throttle: None,
            transferred_wire_bytes: 0,
        }
    }

    /// Stops mirroring a shard over this link.
    pub fn remove_shard(&mut self, shard: ShardId, now: Timestamp, effects_out: &mut Vec<ConnectionsEffect>) {
        let Some(ShardAssignment { connection: id, .. }) = self.assignments.remove(&shard) else { return };
        self.stall_clock.record_progress(shard);
        if let Some(connection) = self.connections.get_mut(&id) {
            let mut effects = Vec::new();
            connection.core.remove_shard(shard, &mut effects);
            effects_out
                .extend(effects.into_iter().map(|effect| ConnectionsEffect::ForConnection(id, effect)));
        }
        self.split_credit_among_connections(now, effects_out);
    }

    /// Handles one input and appends the resulting effects to `effects_out`.
    pub fn step(
        &mut self,
        input: ConnectionsInput,
        now: Timestamp,
        effects_out: &mut Vec<ConnectionsEffect>,
    ) {
        self.handle_clock_regression(now);
        self.allow_recovery_while_paused(now, effects_out);
        self.update_latency_and_demand(&input, now);
        self.limit_credit(now);
        match input {
            ConnectionsInput::Connected(id) => self.on_connected(id, now, effects_out),
            ConnectionsInput::Disconnected(id) => self.on_disconnected(id, now, effects_out),
            ConnectionsInput::CloseExtraConnection(node) => {
                self.close_extra_connection(node, now, effects_out)
            }
            ConnectionsInput::MirrorChanged(shard, mirror) => {
                self.on_mirror_state(shard, mirror, now, effects_out)
            }
            ConnectionsInput::Received(id, input) => self.on_message(id, input, now, effects_out),
            ConnectionsInput::Rejected {
                connection,
                shard,
                reason,
                source_last_seq,
                message,
                nodes_with_shard,
            } => {
                if self.assignments.get(&shard).is_some_and(|assignment| {
                    assignment.connection == connection && assignment.pending_reassignment.is_none()
                }) {
                    let rejection = LinkInput::Rejected { shard, reason, source_last_seq, message };
                    if reason == FetchRejectReason::UnknownShard {
                        // Cancel the fetch explicitly. This rejection may be the response to an earlier fetch, in
                        // which case the source is still serving the latest fetch.
                        effects_out.push(ConnectionsEffect::ForConnection(
                            connection,
                            LinkEffect::CancelFetch(shard),
                        ));
                        self.on_unknown_shard(
                            connection,
                            shard,
                            &nodes_with_shard,
                            rejection,
                            now,
                            effects_out,
                        );
                    } else {
                        self.step_connection(connection, rejection, now, effects_out);
                    }
                }
            }
            ConnectionsInput::Tick => self.tick(now, effects_out),
        }
        self.split_credit_among_connections(now, effects_out);
    }

    fn handle_clock_regression(&mut self, now: Timestamp) {
        if now < self.latest_seen_time {
            for connection in self.connections.values_mut() {
                connection.last_progress_at = connection.last_progress_at.min(now);
                connection.last_used_at = connection.last_used_at.min(now);
                if let ConnectionState::ClosedUntil(closed_until) = &mut connection.state {
                    *closed_until = (*closed_until).min(now);
                }
            }
            for assignment in self.assignments.values_mut() {
                let rejection_times =
                    assignment.rejecting_node_and_first_rejection_time.iter_mut().map(|(_, since)| since);
                let pending_move_time =
                    assignment.pending_reassignment.iter_mut().map(|(_, fetch_at)| fetch_at);
                rejection_times.chain(pending_move_time).for_each(|time| *time = (*time).min(now));
            }
        }
        self.latest_seen_time = now;
    }

    fn on_connected(&mut self, id: ConnectionId, now: Timestamp, effects_out: &mut Vec<ConnectionsEffect>) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        connection.state = ConnectionState::Open;
        connection.last_used_at = now;
        if id == ConnectionId::Main {
            // Forget earlier rejections, because the main connection may now reach a node that knows better where the
            // shards are stored.
            self.assignments
                .values_mut()
                .for_each(|assignment| assignment.rejecting_node_and_first_rejection_time = None);
        }
        self.step_connection(id, LinkInput::Connected, now, effects_out);
    }

    fn on_disconnected(
        &mut self,
        id: ConnectionId,
        now: Timestamp,
        effects_out: &mut Vec<ConnectionsEffect>,
    ) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let was_open = connection.state == ConnectionState::Open;
        if id != ConnectionId::Main {
            let backoff_ms =
                self.config.fetch_retry_delay_ms.max(1) << connection.consecutive_failures.min(10);
            connection.consecutive_failures = connection.consecutive_failures.saturating_add(1);
            connection.state =
                ConnectionState::ClosedUntil(Timestamp(now.0 + backoff_ms.min(MAX_DIAL_BACKOFF_MS)));
        } else {
            connection.state = ConnectionState::ClosedUntil(now);
        }
        if was_open {
            self.step_connection(id, LinkInput::Disconnected, now, effects_out);
        }
        self.move_shards_to_main_connection(id, now, effects_out);
    }

    fn close_extra_connection(
        &mut self,
        node: NodeId,
        now: Timestamp,
        effects_out: &mut Vec<ConnectionsEffect>,
    ) {
        let id = ConnectionId::Extra(node);
        let Some(connection) = self.connections.get_mut(&id) else { return };
        if !matches!(connection.state, ConnectionState::ClosedUntil(_)) {
            connection.state = ConnectionState::ClosedUntil(now);
            connection.core.close(now);
            effects_out.push(ConnectionsEffect::CloseExtraConnection(node));
        }
        self.move_shards_to_main_connection(id, now, effects_out);
    }

    /// Moves the shards that are on connection `id`, or moving to it, to the main connection.
    fn move_shards_to_main_connection(
        &mut self,
        id: ConnectionId,
        now: Timestamp,
        effects_out: &mut Vec<ConnectionsEffect>,
    ) {
        if id == ConnectionId::Main {
            return;
        }
        let is_assigned = |assignment: &ShardAssignment| {
            assignment.pending_reassignment.map_or(assignment.connection, |(to, _)| to) == id
        };
        let shards: Vec<ShardId> = self
            .assignments
            .iter()
            .filter(|(_, assignment)| is_assigned(assignment))
            .map(|(shard, _)| *shard)
            .collect();
        for shard in shards {
            self.reassign_shard(shard, ConnectionId::Main, now, now, effects_out);
        }
    }

    fn on_mirror_state(
        &mut self,
        shard: ShardId,
        mirror: MirrorState,
        now: Timestamp,
        effects_out: &mut Vec<ConnectionsEffect>,
    ) {
        let assignment = self.assignments.entry(shard).or_insert(ShardAssignment {
            connection: ConnectionId::Main,
            pending_reassignment: None,
            rejecting_node_and_first_rejection_time: None,
        });
        let (current_connection, is_leader) = (assignment.connection, mirror.leader_epoch.is_some());
        let previous_durable_seq = self
            .connections
            .get(&current_connection)
            .and_then(|connection| connection.core.durable_seq(shard));
        if previous_durable_seq.is_some_and(|previous_durable_seq| mirror.durable_seq > previous_durable_seq)
        {
            self.record_progress(current_connection, shard, now);
        }
        self.step_connection(current_connection, LinkInput::MirrorChanged(shard, mirror), now, effects_out);
        if !is_leader && current_connection != ConnectionId::Main {
            // Another node of this region mirrors the shard now. Move the shard to the main connection, so that the
            // extra connection can close.
            self.reassign_shard(shard, ConnectionId::Main, now, now, effects_out);
        }
        self.try_finish_reassignment(shard, now, effects_out);
    }

    fn on_message(
        &mut self,
        id: ConnectionId,
        input: LinkInput,
        now: Timestamp,
        effects_out: &mut Vec<ConnectionsEffect>,
    ) {
        let Some(connection) =
            self.connections.get_mut(&id).filter(|connection| connection.state == ConnectionState::Open)
        else {
            return;
        };
        if let LinkInput::PositionReported(shard, _) | LinkInput::Frames { shard, .. } = &input {
            connection.consecutive_failures = 0;
            if let Some(assignment) =
                self.assignments.get_mut(shard).filter(|assignment| assignment.connection == id)
            {
                assignment.rejecting_node_and_first_rejection_time = None;
            }
        }
        self.step_connection(id, input, now, effects_out);
    }

    /// Handles a node's reply that it does not hold the requested shard.
    fn on_unknown_shard(
        &mut self,
        id: ConnectionId,
        shard: ShardId,
        holders: &[NodeId],
        rejection: LinkInput,
        now: Timestamp,
        effects_out: &mut Vec<ConnectionsEffect>,
    ) {
        let retry_at = Timestamp(now.0 + self.config.fetch_retry_delay_ms);
        let Some(assignment) = self.assignments.get_mut(&shard) else { return };
        if let ConnectionId::Extra(node) = id {
            let rejected_since = assignment
                .rejecting_node_and_first_rejection_time
                .map_or(now, |(_, rejected_since)| rejected_since);
            assignment.rejecting_node_and_first_rejection_time = Some((node, rejected_since));
            return self.reassign_shard(shard, ConnectionId::Main, retry_at, now, effects_out);
        }
        // If the nodes that the source names as holders of the shard also keep rejecting the shard, the source's
        // information is stale.
        let are_locations_stale = assignment
            .rejecting_node_and_first_rejection_time
            .is_some_and(|(_, rejected_since)| now.0 >= rejected_since.0 + self.config.stall_timeout_ms);
        self.step_connection(id, rejection, now, effects_out);
        if holders.is_empty() || are_locations_stale {
            // Do nothing: the main connection eventually fails over to a node that may know where the shard is stored.
            return;
        }
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.core.defer_fetch(shard, retry_at);
        }
        if let Some(node) = self.choose_source_node(shard, holders, now) {
            self.open_extra_connection(node, now, effects_out);
            self.reassign_shard(shard, ConnectionId::Extra(node), now, now, effects_out);
        }
    }

    /// Picks the node to fetch a shard from. Avoids the node that last rejected the shard, then prefers connected
    /// nodes, then the least loaded. Returns `None` while all `holders` are in backoff.
    fn choose_source_node(&self, shard: ShardId, holders: &[NodeId], now: Timestamp) -> Option<NodeId> {
        let rejected_by = self
            .assignments
            .get(&shard)
            .and_then(|assignment| assignment.rejecting_node_and_first_rejection_time)
            .map(|(node, _)| node);
        let rank_node = |node: NodeId| {
            let id = ConnectionId::Extra(node);
            let shard_count =
                self.assignments.values().filter(|assignment| assignment.connection == id).count();
            let is_closed = match self.connections.get(&id).map(|connection| connection.state) {
                Some(ConnectionState::ClosedUntil(closed_until)) if closed_until > now => return None,
                Some(ConnectionState::ClosedUntil(_)) | None => true,
                Some(ConnectionState::Opening | ConnectionState::Open) => false,
            };
            let distance_from_seed = node.0.wrapping_sub(self.source_node_selection_seed);
            Some((Some(node) == rejected_by, is_closed, shard_count, distance_from_seed, node))
        };
        holders.iter().filter_map(|node| rank_node(*node)).min().map(|(.., node)| node)
    }

    fn open_extra_connection(
        &mut self,
        node: NodeId,
        now: Timestamp,
        effects_out: &mut Vec<ConnectionsEffect>,
    ) {
        let config = LinkConfig { credit_bytes: 0, ..self.config };
        let connection = self
            .connections
            .entry(ConnectionId::Extra(node))
            .or_insert_with(|| Connection::new(LinkCore::new(config)));
        connection.last_used_at = now;
        if matches!(connection.state, ConnectionState::ClosedUntil(_)) {
            connection.state = ConnectionState::Opening;
            let max_jitter_ms =
                if connection.consecutive_failures == 0 { 0 } else { self.config.fetch_retry_delay_ms };
            effects_out
                .push(ConnectionsEffect::OpenExtraConnection(node, Duration::from_millis(max_jitter_ms)));
        }
    }

    /// Starts moving a shard to connection `to`, where it is fetched no earlier than `fetch_at`.
    fn reassign_shard(
        &mut self,
        shard: ShardId,
        to: ConnectionId,
        fetch_at: Timestamp,
        now: Timestamp,
        effects_out: &mut Vec<ConnectionsEffect>,
    ) {
        let Some(assignment) = self.assignments.get_mut(&shard) else { return };
        assignment.pending_reassignment = Some((to, fetch_at));
        let current_connection = assignment.connection;
        if let Some(connection) = self.connections.get_mut(&current_connection) {
            let mut effects = Vec::new();
            connection.core.begin_reassignment(shard, &mut effects);
            effects_out.extend(
                effects
                    .into_iter()
                    .map(|effect| ConnectionsEffect::ForConnection(current_connection, effect)),
            );
        }
        self.try_finish_reassignment(shard, now, effects_out);
    }

    /// Completes a shard's pending move once all its received frames are durable.
    fn try_finish_reassignment(
        &mut self,
        shard: ShardId,
        now: Timestamp,
        effects_out: &mut Vec<ConnectionsEffect>,
    ) {
        let Some(assignment) = self.assignments.get_mut(&shard) else { return };
        let Some((to, fetch_at)) = assignment.pending_reassignment else { return };
        let Some(detached_shard) = self
            .connections
            .get_mut(&assignment.connection)
            .and_then(|connection| connection.core.detach_shard(shard))
        else {
            return;
        };
        assignment.pending_reassignment = None;
        assignment.connection = to;
        if let Some(connection) = self.connections.get_mut(&to) {
            connection.last_used_at = now;
            let mut effects = Vec::new();
            connection.core.attach_shard(shard, detached_shard, fetch_at, now, &mut effects);
            effects_out
                .extend(effects.into_iter().map(|effect| ConnectionsEffect::ForConnection(to, effect)));
        }
    }

    fn tick(&mut self, now: Timestamp, effects_out: &mut Vec<ConnectionsEffect>) {
        let connection_ids: Vec<ConnectionId> = self.connections.keys().copied().collect();
        for id in connection_ids {
            self.step_connection(id, LinkInput::Tick, now, effects_out);
            self.close_if_idle(id, now, effects_out);
        }
        let is_reachable = self.is_open(ConnectionId::Main);
        for connection in self.connections.values() {
            for (shard, wait_state) in connection.core.wait_states(is_reachable) {
                self.stall_clock.observe(shard, wait_state, connection.last_progress_at, now);
            }
        }
        // Count waits longer than a fifth of `stall_timeout_ms` as stalled time. That is longer than the normal
        // scheduling delays on a busy link, but far shorter than the wait that causes a reconnect.
        self.stall_clock
            .accumulate_stalled_time(Duration::from_millis(self.config.stall_timeout_ms / 5), now);
    }

    fn close_if_idle(&mut self, id: ConnectionId, now: Timestamp, effects_out: &mut Vec<ConnectionsEffect>) {
        let (ConnectionId::Extra(node), Some(connection)) = (id, self.connections.get_mut(&id)) else {
            return;
        };
        let uses_connection = |assignment: &ShardAssignment| {
            assignment.connection == id || assignment.pending_reassignment.is_some_and(|(to, _)| to == id)
        };
        if self.assignments.values().any(uses_connection) {
            connection.last_used_at = now;
        } else if !matches!(connection.state, ConnectionState::ClosedUntil(_))
            && now.0 >= connection.last_used_at.0 + IDLE_TIMEOUT_MS
        {
            connection.state = ConnectionState::ClosedUntil(now);
            connection.core.close(now);
            effects_out.push(ConnectionsEffect::CloseExtraConnection(node));
        } else if matches!(connection.state, ConnectionState::ClosedUntil(_))
            && now.0 >= connection.last_used_at.0 + EVICT_CLOSED_CONNECTION_AFTER_MS
        {
            let status = connection.core.status(now);
            self.past_reconnect_and_stall_counts.0 += status.reconnect_count;
            self.past_reconnect_and_stall_counts.1 += status.stall_count;
            self.connections.remove(&id);
        }
    }

    fn is_open(&self, id: ConnectionId) -> bool {
        self.connections.get(&id).is_some_and(|connection| connection.state == ConnectionState::Open)
    }

    fn record_progress(&mut self, id: ConnectionId, shard: ShardId, now: Timestamp) {
        self.stall_clock.record_progress(shard);
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.last_progress_at = now;
        }
    }

    /// Passes `input` to one connection's state machine. If an extra (non-main) connection asks to reconnect, it is
    /// closed instead.
    fn step_connection(
        &mut self,
        id: ConnectionId,
        input: LinkInput,
        now: Timestamp,
        effects_out: &mut Vec<ConnectionsEffect>,
    ) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let mut effects = Vec::new();
        connection.core.step(input, now, &mut effects);
        for effect in effects {
            match (id, effect) {
                (ConnectionId::Extra(node), LinkEffect::Reconnect) => {
                    effects_out.push(ConnectionsEffect::CloseExtraConnection(node));
                    self.on_disconnected(id, now, effects_out);
                }
                (_, effect) => {
                    if let LinkEffect::Append(shard, ..) = &effect {
                        self.record_progress(id, *shard, now);
                    }
                    effects_out.push(ConnectionsEffect::ForConnection(id, effect));
                }
            }
        }
    }

    /// Gives each open or opening connection an equal share of the flow-control credit. Credit above a connection's
    /// share moves to another connection only once that credit is no longer in use, so the total never exceeds the
    /// link's budget.
    fn split_credit_among_connections(&mut self, now: Timestamp, effects_out: &mut Vec<ConnectionsEffect>) {
        let is_active = |id: ConnectionId, connection: &Connection| {
            id == ConnectionId::Main || !matches!(connection.state, ConnectionState::ClosedUntil(_))
        };
        let extra_connections =
            self.connections.iter().filter(|(id, connection)| is_active(**id, connection)).count() as u64 - 1;
        let budget_bytes = self.config.credit_bytes;
        let credit_share = budget_bytes / (extra_connections + 1);
        let target_credit_of = |id: ConnectionId, connection: &Connection| match id {
            _ if !is_active(id, connection) => 0,
            ConnectionId::Main => budget_bytes - credit_share * extra_connections,
            ConnectionId::Extra(_) => credit_share,
        };
        let mut credit_allotments = Vec::new();
        for (&id, connection) in &self.connections {
            let target_credit = target_credit_of(id, connection);
            if connection.core.target_credit_bytes() > target_credit {
                credit_allotments.push((id, target_credit));
            }
        }
        for (id, bytes) in credit_allotments.drain(..) {
            self.step_connection(id, LinkInput::SetCreditShare(bytes), now, effects_out);
        }
        let total_allotted: u64 =
            self.connections.values().map(|connection| connection.core.allotted_credit_bytes()).sum();
        let mut free_credit = budget_bytes.saturating_sub(total_allotted);
        for (&id, connection) in &self.connections {
            let (allotted, target_credit) =
                (connection.core.allotted_credit_bytes(), target_credit_of(id, connection));
            let extra_credit = target_credit.saturating_sub(allotted).min(free_credit);
            if extra_credit > 0
                || (connection.core.target_credit_bytes() < target_credit
                    && allotted > connection.core.target_credit_bytes())
            {
                free_credit -= extra_credit;
                credit_allotments.push((id, (allotted + extra_credit).min(target_credit)));
            }
        }
        for (id, bytes) in credit_allotments {
            self.step_connection(id, LinkInput::SetCreditShare(bytes), now, effects_out);
        }
    }

    /// Returns the bytes that the link has received, and that are not yet durable.
    pub(crate) fn buffered_bytes(&self) -> usize {
        self.connections.values().map(|connection| connection.core.buffered_credit_bytes()).sum()
    }

    /// Whether the main connection is up and its shards have caught up with its source.
    pub fn is_caught_up(&self) -> bool {
        self.connections.get(&ConnectionId::Main).is_some_and(|connection| connection.core.is_caught_up())
    }

    /// Returns the link's status, aggregated over all connections.
    pub fn status(&self, now: Timestamp) -> LinkStatus {
        let restriction = match &self.throttle {
            _ if self.controls.is_paused => LinkRestriction::Paused,
            Some(throttle) if throttle.is_throttled() => LinkRestriction::Throttled,
            _ => LinkRestriction::None,
        };
        let (received_wire_bytes, stalled_time) =
            (self.transferred_wire_bytes, self.stall_clock.stalled_time());
        let mut link_status =
            LinkStatus { restriction, received_wire_bytes, stalled_time, ..LinkStatus::default() };
        (link_status.reconnect_count, link_status.stall_count) = self.past_reconnect_and_stall_counts;
        (link_status.is_lag_known, link_status.oldest_missing_event_age) =
            (!self.assignments.is_empty(), Some(Duration::ZERO));
        let mut connection_states = Vec::new();
        for (&id, connection) in &self.connections {
            let status = connection.core.status(now);
            link_status.lag_events += status.lag_events;
            link_status.lag_bytes += status.lag_bytes;
            link_status.oldest_missing_event_age = link_status
                .oldest_missing_event_age
                .zip(status.oldest_missing_event_age)
                .map(|(one, other)| one.max(other));
            link_status.faults.extend(status.faults);
            link_status.reconnect_count += status.reconnect_count;
            link_status.stall_count += status.stall_count;
            if id == ConnectionId::Main {
                link_status.round_trip = status.round_trip;
            } else if connection.state == ConnectionState::Open {
                link_status.extra_connection_count += 1;
            }
            if id == ConnectionId::Main
                || self.assignments.values().any(|assignment| assignment.connection == id)
            {
                connection_states.push(status.state);
                link_status.is_lag_known &= status.is_lag_known;
            }
        }
        let states_by_severity = [LinkState::Faulted, LinkState::Stalled, LinkState::Connecting];
        link_status.state = states_by_severity
            .into_iter()
            .find(|state| connection_states.contains(state))
            .unwrap_or(LinkState::Live);
        link_status
    }
}

impl Connection {
    fn new(core: LinkCore) -> Self {
        let time_zero = Timestamp(0);
        Self {
            core,
            state: ConnectionState::ClosedUntil(time_zero),
            last_progress_at: time_zero,
            last_used_at: time_zero,
            consecutive_failures: 0,
            window: FlowControlWindow::new(time_zero),
            has_backlog: false,
        }
    }
}

#[cfg(test)]
#[path = "connections_tests.rs"]
mod tests;
