//! Applies a link's pause, bandwidth limit and priorities by restricting the credit of its connections.

use std::collections::BTreeMap;

use meridian_storage::Frame;
use meridian_types::{Priority, Seq, ShardId, ShardNo, Timestamp};

use super::{Connection, ConnectionId, ConnectionsEffect, ConnectionsInput, LinkConnections};
use crate::credit::CreditLimit;
use crate::link::LinkInput;
use crate::throttle::{BandwidthDemand, Throttle};
use crate::window::FlowControlWindow;

/// A link's pause, bandwidth limit and shard priorities. The default neither throttles the link nor reorders its
/// frames.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LinkControls {
    pub is_paused: bool,
    /// The shards of this region's past incarnations, each with the seq that it must reach before the region accepts
    /// publishes, and the shards for which a forced move waits. Pausing the link does not stop their recovery.
    pub recovery_targets: BTreeMap<ShardId, Seq>,
    /// The bandwidth limit for all nodes of this region together.
    pub max_bytes_per_second: Option<u64>,
    /// The priority of each of the link's shards whose priority is not normal.
    pub priorities: BTreeMap<ShardNo, Priority>,
    /// The [`LinkConnections::bandwidth_demand`] of each other live node of this region.
    pub peer_bandwidth_demands: Vec<BandwidthDemand>,
}

impl LinkConnections {
    /// Replaces the link's controls. They apply from the next input on.
    pub fn set_controls(&mut self, controls: LinkControls) {
        self.has_high_priority_shards =
            controls.priorities.values().any(|priority| *priority == Priority::High);
        self.controls = controls;
    }

    /// Counts a message of `wire_bytes`, with `frame_bytes` of frames in it, against the bandwidth limit. Call this
    /// before passing the frames to [`Self::step`].
    pub fn record_transfer(&mut self, wire_bytes: u64, frame_bytes: u64, now: Timestamp) {
        self.transferred_wire_bytes += wire_bytes;
        if let Some(throttle) = &mut self.throttle {
            throttle.refill(now);
            throttle.charge(wire_bytes, frame_bytes);
        }
    }

    /// Whether the link has received more than its bandwidth limit allows so far.
    pub(crate) fn is_over_bandwidth_limit(&self) -> bool {
        self.throttle.as_ref().is_some_and(Throttle::is_bucket_empty)
    }

    /// Whether the link is paused, but fetches frames for its [`LinkControls::recovery_targets`].
    pub(crate) fn is_recovering_while_paused(&self) -> bool {
        self.is_recovering_while_paused
    }

    /// Returns this node's demand for the link's bandwidth.
    pub fn bandwidth_demand(&self) -> BandwidthDemand {
        self.throttle.as_ref().map(Throttle::demand).unwrap_or_default()
    }

    /// Returns the value for [`Feed::set_max_message_bytes`](crate::Feed::set_max_message_bytes) at a connection's
    /// source.
    pub fn max_message_bytes(&self, id: ConnectionId) -> Option<u64> {
        let connection = self.connections.get(&id).filter(|_| self.has_high_priority_shards)?;
        Some(connection.window.max_message_bytes())
    }

    /// Decides whether a paused link gets credit. It does while its sources have frames that this region must recover
    /// after a restore or for a forced move. All shards share the credit, so the others are not fetched meanwhile.
    pub(super) fn allow_recovery_while_paused(
        &mut self,
        now: Timestamp,
        effects_out: &mut Vec<ConnectionsEffect>,
    ) {
        let targets = &self.controls.recovery_targets;
        let has_needed_frames = |connection: &Connection| {
            targets.iter().any(|(shard, seq)| connection.core.can_advance_towards_seq(*shard, *seq))
        };
        let is_recovering = self.controls.is_paused && self.connections.values().any(has_needed_frames);
        if is_recovering || self.is_recovering_while_paused {
            let is_held = |shard: ShardId| is_recovering && !targets.contains_key(&shard);
            for (&id, connection) in &mut self.connections {
                let mut effects = Vec::new();
                connection.core.suspend_fetches(is_held, now, &mut effects);
                effects_out
                    .extend(effects.into_iter().map(|effect| ConnectionsEffect::ForConnection(id, effect)));
            }
        }
        self.is_recovering_while_paused = is_recovering;
    }

    /// Updates the measurements that determine each connection's flow-control window and this node's demand for
    /// bandwidth.
    pub(super) fn update_latency_and_demand(&mut self, input: &ConnectionsInput, now: Timestamp) {
        match input {
            ConnectionsInput::Connected(id) => {
                if let Some(connection) = self.connections.get_mut(id) {
                    connection.window = FlowControlWindow::new(now);
                }
            }
            ConnectionsInput::Received(id, input) => match (self.connections.get_mut(id), input) {
                (Some(connection), LinkInput::Pong(round_trip)) => {
                    connection.window.on_pong(round_trip.as_millis() as u64);
                }
                (Some(connection), LinkInput::Frames { shard, frames }) => {
                    let last_seq = frames.last().map_or(Seq::ZERO, |frame| frame.header.last_seq());
                    let bytes: usize = frames.iter().map(Frame::encoded_len).sum();
                    connection.window.on_received(*shard, last_seq, bytes as u64, now);
                }
                _ => {}
            },
            ConnectionsInput::MirrorChanged(shard, mirror) => {
                for connection in self.connections.values_mut() {
                    connection.window.on_durable(*shard, mirror.durable_seq, now);
                }
            }
            ConnectionsInput::Tick => {
                for connection in self.connections.values_mut() {
                    let priority_of =
                        |shard: ShardId| self.controls.priorities.get(&shard.no).copied().unwrap_or_default();
                    let backlog = connection.core.backlogged_shards().map(priority_of).max();
                    let backlog =
                        backlog.filter(|_| !self.controls.is_paused || self.is_recovering_while_paused);
                    connection.has_backlog = backlog.is_some();
                    connection.window.tick(connection.has_backlog, now);
                    if let (Some(throttle), Some(priority)) = (&mut self.throttle, backlog) {
                        throttle.record_backlog(priority, now);
                    }
                }
            }
            _ => {}
        }
    }

    /// Restricts each connection's credit according to the link's pause and bandwidth limit.
    pub(super) fn limit_credit(&mut self, now: Timestamp) {
        let is_paused = self.controls.is_paused && !self.is_recovering_while_paused;
        let mut limit = CreditLimit { is_paused, ..CreditLimit::UNLIMITED };
        if let Some(max_bytes_per_second) = self.controls.max_bytes_per_second {
            let connections = self.connections.values();
            let round_trip_ms =
                connections.clone().map(|connection| connection.window.lowest_round_trip_ms()).max();
            let busy_connections = connections.filter(|connection| connection.has_backlog).count();
            let throttle = self.throttle.get_or_insert_with(|| Throttle::new(now));
            throttle.refill(now);
            throttle.update_bandwidth_share(
                max_bytes_per_second,
                &self.controls.peer_bandwidth_demands,
                round_trip_ms.unwrap_or(0),
            );
            limit.allowed_unused_credit_bytes = throttle.allowed_credit_bytes(busy_connections);
            limit.burst_bytes = throttle.max_credit_bytes();
        } else {
            self.throttle = None;
        }
        for Connection { core, window, .. } in self.connections.values_mut() {
            if self.has_high_priority_shards {
                (limit.window_bytes, limit.max_buffered_bytes_in_window) =
                    (window.window_bytes(), window.recently_received_bytes());
            }
            core.limit_credit(limit);
        }
    }
}
