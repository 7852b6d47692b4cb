//! Defines a shard's replica set, and tracks how far a majority of it has flushed.

use std::collections::BTreeMap;

use meridian_types::{NodeId, Seq, SetVersion};

/// The nodes that replicate a shard in its hosting region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaSet {
    /// The set's version, which increases with each membership change. Flush reports carry it, so that reports for
    /// another set are ignored.
    pub version: SetVersion,
    /// The members, including the leader.
    pub members: Vec<NodeId>,
}

/// A leader's record of how far each follower has flushed the log in the current epoch.
#[derive(Clone, Debug)]
pub(crate) struct QuorumTracker {
    replica_set: ReplicaSet,
    /// The last flushed frame that matches the leader's log, for each member and learner. A node whose log was not
    /// matched in this epoch has no entry.
    flushed_by_node: BTreeMap<NodeId, Seq>,
}

impl QuorumTracker {
    /// Creates a tracker that counts only the leader's own log, because no follower's log is yet known to match it.
    pub fn new(local_node: NodeId, replica_set: ReplicaSet, flushed: Seq) -> Self {
        assert!(replica_set.members.contains(&local_node), "a leader is a member of its replica set");
        Self { replica_set, flushed_by_node: [(local_node, flushed)].into() }
    }

    pub fn replica_set(&self) -> &ReplicaSet {
        &self.replica_set
    }

    /// Records that a node's log matches the leader's, so that its flush reports count.
    pub fn mark_log_matched(&mut self, node: NodeId) {
        self.flushed_by_node.entry(node).or_insert(Seq::ZERO);
    }

    /// Discards the flush position of a node that lost data. The node does not count towards the majority until its log
    /// is matched with the leader's again.
    pub fn forget_node(&mut self, node: NodeId) {
        self.flushed_by_node.remove(&node);
    }

    /// Records that `node` has flushed its log up to `seq`. Does nothing if the node's log has not yet been matched
    /// with the leader's.
    pub fn record_flush(&mut self, node: NodeId, seq: Seq) {
        if let Some(flushed) = self.flushed_by_node.get_mut(&node) {
            *flushed = (*flushed).max(seq);
        }
    }

    /// Returns the last seq that a node has flushed, or `None` if its log is not yet matched with the leader's.
    pub fn flushed_seq_of(&self, node: NodeId) -> Option<Seq> {
        self.flushed_by_node.get(&node).copied()
    }

    /// The highest seq that a majority of the members has flushed.
    pub fn majority_flushed_seq(&self) -> Seq {
        self.highest_value_reached_by_majority(|node| self.flushed_seq_of(node).unwrap_or(Seq::ZERO))
    }

    /// The highest value that a majority of the members has reached.
    pub fn highest_value_reached_by_majority<T: Ord + Copy>(&self, value_of_node: impl Fn(NodeId) -> T) -> T {
        let mut member_values: Vec<T> =
            self.replica_set.members.iter().map(|&node| value_of_node(node)).collect();
        member_values.sort_unstable();
        // The lower median is the highest value that more than half of the members have reached.
        member_values[(member_values.len() - 1) / 2]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tracker_for(nodes: &[u32]) -> QuorumTracker {
        let members = nodes.iter().map(|&n| NodeId(n)).collect();
        QuorumTracker::new(NodeId(nodes[0]), ReplicaSet { version: SetVersion(1), members }, Seq(0))
    }

    #[test]
    fn majority_is_more_than_half() {
        for (nodes, majority_size) in [(1u32, 1u32), (2, 2), (3, 2), (4, 3), (5, 3)] {
            let node_ids: Vec<u32> = (1..=nodes).collect();
            let mut tracker = tracker_for(&node_ids);
            for node in 1..=nodes {
                let expected_majority_seq = if node > majority_size { Seq(5) } else { Seq(0) };
                assert_eq!(tracker.majority_flushed_seq(), expected_majority_seq, "{nodes} nodes, {node}");
                tracker.mark_log_matched(NodeId(node));
                tracker.record_flush(NodeId(node), Seq(5));
            }
            assert_eq!(tracker.majority_flushed_seq(), Seq(5));
        }
    }

    #[test]
    fn ignores_unmatched_nodes_and_learners() {
        let mut tracker = tracker_for(&[1, 2, 3]);
        tracker.record_flush(NodeId(1), Seq(9));
        tracker.record_flush(NodeId(2), Seq(9));
        tracker.mark_log_matched(NodeId(4));
        tracker.record_flush(NodeId(4), Seq(9));
        assert_eq!(tracker.majority_flushed_seq(), Seq(0));
        tracker.mark_log_matched(NodeId(2));
        assert_eq!(
            tracker.majority_flushed_seq(),
            Seq(0),
            "what was reported before the match stays uncounted"
        );
        tracker.record_flush(NodeId(2), Seq(2));
        assert_eq!(tracker.majority_flushed_seq(), Seq(2));
        assert_eq!(
            tracker.flushed_seq_of(NodeId(4)),
            Some(Seq(9)),
            "a learner's progress is known all the same"
        );
    }
}
