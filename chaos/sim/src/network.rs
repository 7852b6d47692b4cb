//! The simulated network. Each pair of nodes has one connection, which can be reset or cut in either direction.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::NodeId;

/// The simulated network: which nodes can reach each other, and the connections between them.
#[derive(Debug, Default)]
pub struct Network {
    /// Number of overlapping faults that block each direction between two nodes.
    fault_counts_by_direction: BTreeMap<(NodeId, NodeId), u32>,
    /// Current connection ID of each pair, lower node first.
    connection_ids: BTreeMap<(NodeId, NodeId), u64>,
    last_connection_id: u64,
    /// The arrival time of the last message that must stay in order, keyed by sender, receiver and whether reordering
    /// was enabled.
    last_message_arrivals_us: BTreeMap<(NodeId, NodeId, bool), u64>,
    /// Pairs of nodes whose connection was reset and has not reopened.
    pub disconnected_pairs: BTreeSet<(NodeId, NodeId)>,
}

/// Orders a pair with the lower node first.
pub fn sorted_node_pair(a: NodeId, b: NodeId) -> (NodeId, NodeId) {
    (a.min(b), a.max(b))
}

impl Network {
    /// Returns whether messages from `from` reach `to`.
    pub fn can_deliver(&self, from: NodeId, to: NodeId) -> bool {
        from == to || !self.fault_counts_by_direction.contains_key(&(from, to))
    }

    /// Returns whether messages pass in both directions between `a` and `b`.
    pub fn is_connected(&self, a: NodeId, b: NodeId) -> bool {
        self.can_deliver(a, b) && self.can_deliver(b, a)
    }

    /// Returns the pair's current connection ID.
    pub fn connection_id(&self, a: NodeId, b: NodeId) -> u64 {
        self.connection_ids.get(&sorted_node_pair(a, b)).copied().unwrap_or(0)
    }

    /// Closes a pair's connection and returns the ID of its replacement.
    pub fn reset_connection(&mut self, a: NodeId, b: NodeId) -> u64 {
        self.last_connection_id += 1;
        self.connection_ids.insert(sorted_node_pair(a, b), self.last_connection_id);
        self.last_message_arrivals_us
            .retain(|&(from, to, _), _| sorted_node_pair(from, to) != sorted_node_pair(a, b));
        self.last_connection_id
    }

    pub fn cut(&mut self, from: NodeId, to: NodeId) {
        *self.fault_counts_by_direction.entry((from, to)).or_default() += 1;
    }

    pub fn heal(&mut self, from: NodeId, to: NodeId) {
        if let Some(count) = self.fault_counts_by_direction.get_mut(&(from, to)) {
            *count -= 1;
            if *count == 0 {
                self.fault_counts_by_direction.remove(&(from, to));
            }
        }
    }

    pub fn heal_all(&mut self) -> Vec<(NodeId, NodeId)> {
        std::mem::take(&mut self.fault_counts_by_direction).into_keys().collect()
    }

    /// Returns a message's arrival time: `earliest`, or later if needed to preserve the order of messages from `from`
    /// to `to`. If `reorder` is set, only replication messages keep their order.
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
        let last_arrival_us = self.last_message_arrivals_us.entry((from, to, reorder)).or_default();
        *last_arrival_us = (*last_arrival_us).max(earliest);
        *last_arrival_us
    }
}
