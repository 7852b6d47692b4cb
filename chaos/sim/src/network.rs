//! The simulated network. Each pair of nodes has one connection, which can be reset or cut in either direction.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::NodeId;

/// Tracks the cuts and connections between nodes.
#[derive(Debug, Default)]
pub struct Network {
    /// Number of overlapping faults that block each direction between two nodes.
    cuts: BTreeMap<(NodeId, NodeId), u32>,
    /// Current connection ID of each pair, lower node first.
    connections: BTreeMap<(NodeId, NodeId), u64>,
    last_connection_id: u64,
    /// Arrival time of the last ordered message in each direction.
    arrivals: BTreeMap<(NodeId, NodeId, bool), u64>,
    /// Pairs of nodes whose connection was reset and has not reopened.
    pub down: BTreeSet<(NodeId, NodeId)>,
}

/// Orders a pair with the lower node first.
pub fn pair(a: NodeId, b: NodeId) -> (NodeId, NodeId) {
    (a.min(b), a.max(b))
}

impl Network {
    /// Returns whether messages from `from` reach `to`.
    pub fn is_open(&self, from: NodeId, to: NodeId) -> bool {
        from == to || !self.cuts.contains_key(&(from, to))
    }

    /// Returns whether messages pass in both directions between `a` and `b`.
    pub fn is_connected(&self, a: NodeId, b: NodeId) -> bool {
        self.is_open(a, b) && self.is_open(b, a)
    }

    /// Returns the pair's current connection ID.
    pub fn connection(&self, a: NodeId, b: NodeId) -> u64 {
        self.connections.get(&pair(a, b)).copied().unwrap_or(0)
    }

    /// Closes a pair's connection and returns the ID of its replacement.
    pub fn reset(&mut self, a: NodeId, b: NodeId) -> u64 {
        self.last_connection_id += 1;
        self.connections.insert(pair(a, b), self.last_connection_id);
        self.arrivals.retain(|&(from, to, _), _| pair(from, to) != pair(a, b));
        self.last_connection_id
    }

    pub fn cut(&mut self, from: NodeId, to: NodeId) {
        *self.cuts.entry((from, to)).or_default() += 1;
    }

    pub fn heal(&mut self, from: NodeId, to: NodeId) {
        if let Some(count) = self.cuts.get_mut(&(from, to)) {
            *count -= 1;
            if *count == 0 {
                self.cuts.remove(&(from, to));
            }
        }
    }

    pub fn heal_all(&mut self) -> Vec<(NodeId, NodeId)> {
        std::mem::take(&mut self.cuts).into_keys().collect()
    }

    /// Returns a message's arrival time: `earliest`, or later if needed to preserve order. With `reorder`, control
    /// messages may overtake each other, while replication uses its own ordered stream.
    pub fn arrival_time(
        &mut self,
        from: NodeId,
        to: NodeId,
        earliest: u64,
        reorder: bool,
        is_replication: bool,
    ) -> u64 {
        if reorder && !is_replication {
            return earliest;
        }
        let last = self.arrivals.entry((from, to, reorder)).or_default();
        *last = (*last).max(earliest);
        *last
    }
}
