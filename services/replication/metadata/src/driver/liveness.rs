//! Tracks which nodes are alive, from the heartbeats that one driver has received.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_types::{Boot, NodeId, ShardId, Timestamp};

use super::config::{Config, passed};
use super::input::{Heartbeat, Led};

/// The driver's view of each node. Only heartbeats prove liveness: a node that answers requests but whose heartbeats
/// are lost would otherwise be elected and replaced in a loop.
#[derive(Clone, Debug)]
pub struct Liveness {
    dead_after: Duration,
    first_wait: Duration,
    suspect_after: Duration,
    local_node: Option<NodeId>,
    started: Timestamp,
    nodes: BTreeMap<NodeId, Seen>,
}

#[derive(Clone, Debug, Default)]
struct Seen {
    boot: Boot,
    heard_at: Option<Timestamp>,
    suspected: Option<Timestamp>,
    full: bool,
    leads: BTreeMap<ShardId, Led>,
}

impl Liveness {
    pub(super) fn new(config: &Config, now: Timestamp) -> Self {
        Self {
            dead_after: config.dead_after,
            first_wait: config.first_wait,
            suspect_after: config.suspect_after,
            local_node: config.local_node,
            started: now,
            nodes: BTreeMap::new(),
        }
    }

    /// Records a heartbeat, ignoring those of an older boot. Returns whether the node was considered dead or has
    /// restarted.
    pub(super) fn heard(&mut self, heartbeat: Heartbeat, now: Timestamp) -> bool {
        let was_live = self.is_live(heartbeat.node, now);
        let seen = self.nodes.entry(heartbeat.node).or_default();
        if heartbeat.boot < seen.boot {
            return false;
        }
        let known = seen.boot != Boot(0);
        let back = !was_live || (known && seen.boot != heartbeat.boot);
        *seen = Seen {
            boot: heartbeat.boot,
            heard_at: Some(now),
            suspected: None,
            full: heartbeat.full,
            leads: heartbeat.leads.into_iter().map(|led| (led.shard, led)).collect(),
        };
        back
    }

    /// Records a boot seen in a message other than a heartbeat. Returns false if the message is from an older boot.
    pub(super) fn saw_boot(&mut self, node: NodeId, boot: Boot) -> bool {
        let seen = self.nodes.entry(node).or_default();
        if boot > seen.boot {
            seen.boot = boot;
            seen.leads.clear();
        }
        boot == seen.boot
    }

    pub(super) fn suspect(&mut self, node: NodeId, now: Timestamp) {
        self.nodes.entry(node).or_default().suspected.get_or_insert(now);
    }

    /// Whether the node sent a heartbeat recently. A node that has sent none counts as live during
    /// [`Config::startup_grace`].
    pub fn is_live(&self, node: NodeId, now: Timestamp) -> bool {
        if self.local_node == Some(node) {
            return true;
        }
        let seen = self.nodes.get(&node);
        let suspected = seen.and_then(|seen| seen.suspected);
        if suspected.is_some_and(|since| passed(since, now, self.suspect_after)) {
            return false;
        }
        match seen.and_then(|seen| seen.heard_at) {
            Some(at) => !passed(at, now, self.dead_after),
            None => !passed(self.started, now, self.first_wait),
        }
    }

    /// Whether this driver has received any heartbeat from the node.
    pub fn was_heard(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|seen| seen.heard_at.is_some())
    }

    /// Whether the node is dead and has sent no heartbeat for `wait`, counting from the driver's start if it never sent
    /// one.
    pub fn is_dead_for(&self, node: NodeId, wait: Duration, now: Timestamp) -> bool {
        !self.is_live(node, now) && passed(self.last_heard(node), now, wait)
    }

    /// Time of the node's last heartbeat, or the driver's start time if there was none.
    pub fn last_heard(&self, node: NodeId) -> Timestamp {
        self.nodes.get(&node).and_then(|seen| seen.heard_at).unwrap_or(self.started)
    }

    /// Whether the node's disk has reached its reserve.
    pub fn is_full(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|seen| seen.full)
    }

    /// The node's latest boot, or 0 if unknown.
    pub fn boot(&self, node: NodeId) -> Boot {
        self.nodes.get(&node).map_or(Boot(0), |seen| seen.boot)
    }

    /// Returns the report on `shard` from the node's last heartbeat, if the node leads it.
    pub fn led(&self, node: NodeId, shard: ShardId) -> Option<&Led> {
        self.nodes.get(&node)?.leads.get(&shard)
    }

    pub fn has_listened(&self, now: Timestamp) -> bool {
        self.has_listened_for(self.first_wait, now)
    }

    pub(super) fn has_listened_for(&self, wait: Duration, now: Timestamp) -> bool {
        passed(self.started, now, wait)
    }
}
