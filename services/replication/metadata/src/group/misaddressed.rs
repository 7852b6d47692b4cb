//! Helps to detect a cluster that was bootstrapped twice, from Raft messages addressed to a disk UUID other than this
//! node's. Such a message proves that a cluster already exists and expects another node at this address.

use meridian_types::{ClusterUuid, NodeId, Timestamp};

/// The sender and addressee of a Raft message that was rejected because it was addressed to another disk UUID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MisaddressedMessage {
    /// The sender's cluster.
    pub cluster: ClusterUuid,
    /// When the sender's cluster was bootstrapped. `None` if the sender runs release 0.2.0 or earlier.
    pub bootstrapped_at: Option<Timestamp>,
    pub from_node: NodeId,
    pub to_node: NodeId,
}

impl MisaddressedMessage {
    /// Returns whether the sender belongs to an earlier bootstrap of `cluster` than the local node does.
    /// `bootstrapped_at` is the time of the local node's bootstrap.
    pub fn is_from_earlier_bootstrap(
        &self,
        cluster: ClusterUuid,
        bootstrapped_at: Timestamp,
        local_node: NodeId,
    ) -> bool {
        // If the sender sent no bootstrap time, check whether it addressed this node's ID. A node keeps the same disk
        // for the life of a bootstrapped cluster, so a sender that expects this node to have another disk belongs to a
        // different bootstrap.
        self.cluster == cluster
            && self
                .bootstrapped_at
                .map_or(self.to_node == local_node, |sender_time| sender_time < bootstrapped_at)
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    #[test]
    fn detects_only_earlier_bootstrap_of_same_cluster() {
        let is_earlier_bootstrap = |cluster: u128, bootstrapped_at: Option<u64>, to: u32| {
            let message = MisaddressedMessage {
                cluster: ClusterUuid(Uuid::from_u128(cluster)),
                bootstrapped_at: bootstrapped_at.map(Timestamp),
                from_node: NodeId(2),
                to_node: NodeId(to),
            };
            message.is_from_earlier_bootstrap(ClusterUuid(Uuid::from_u128(1)), Timestamp(100), NodeId(1))
        };
        assert!(is_earlier_bootstrap(1, Some(99), 1) && is_earlier_bootstrap(1, Some(99), 3));
        assert!(is_earlier_bootstrap(1, None, 1), "an older release knows this node by another disk");
        assert!(!is_earlier_bootstrap(1, Some(101), 1), "the later founding is the one that stops");
        assert!(
            !is_earlier_bootstrap(1, Some(100), 3) && !is_earlier_bootstrap(1, None, 3),
            "stale DNS within one founding"
        );
        assert!(!is_earlier_bootstrap(2, Some(99), 1), "another cluster");
    }
}
