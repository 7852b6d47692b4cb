//! Classifies the region's other nodes as live, dead or joining. A node that has never sent a heartbeat is not
//! necessarily dead.

use std::time::Duration;

use meridian_metadata::placement::majority_size;
use meridian_types::{NodeId, ShardId};

use crate::region::Region;

/// Maximum time that two nodes are expected to need to connect to each other after one of them starts.
const PEER_DISCOVERY_TIMEOUT: Duration = Duration::from_secs(4);
/// Time without heartbeats after which a node no longer counts towards a quorum. It is much longer than an election.
const QUORUM_LOSS_TIMEOUT: Duration = Duration::from_secs(5);

/// The liveness of a node of the region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeLiveness {
    /// The node sent a heartbeat recently.
    Live,
    /// The node is a member and its heartbeats are overdue.
    Dead,
    /// The node runs but is not a member yet, or is a new member that has not sent a heartbeat.
    Joining,
    /// The node was admitted but has not connected.
    NeverConnected,
    /// The peer's state is unknown, because this node only recently started listening for heartbeats.
    Unknown,
}

/// The local observations from which a peer's [`NodeLiveness`] is derived.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerObservation {
    /// Whether the region's placement lists the peer as a member.
    pub is_placement_member: bool,
    /// Whether the peer joined the placement group after this node started listening for heartbeats.
    pub joined_after_listening_began: bool,
    /// Time since the peer's last heartbeat, or `None` if there has been none.
    pub heartbeat_age: Option<Duration>,
    /// How long this node has been listening for heartbeats.
    pub heartbeat_listening_duration: Duration,
}

impl PeerObservation {
    pub fn compute_liveness(self, dead_after: Duration) -> NodeLiveness {
        let is_recent = self.heartbeat_age.is_some_and(|heartbeat_age| heartbeat_age < dead_after);
        match (self.is_placement_member, self.heartbeat_age) {
            (true, _) if is_recent => NodeLiveness::Live,
            (true, Some(_)) => NodeLiveness::Dead,
            (true, None) if self.joined_after_listening_began => NodeLiveness::Joining,
            (true, None) if self.heartbeat_listening_duration < PEER_DISCOVERY_TIMEOUT.max(dead_after) => {
                NodeLiveness::Unknown
            }
            (true, None) => NodeLiveness::Dead,
            (false, _) if is_recent => NodeLiveness::Joining,
            (false, _) => NodeLiveness::NeverConnected,
        }
    }
}

impl Region {
    /// Whether this node has been out of contact with a majority of its region for several seconds. Use the result
    /// only to redirect clients, never for safety.
    pub fn has_lost_quorum(&self) -> bool {
        let nodes: Vec<NodeId> = self.placement().nodes().map(|(node, _)| node).collect();
        self.has_lost_majority_of(&nodes)
    }

    /// Whether both the region and the shard's replica set have lost their quorum. In a large region, some shards can
    /// keep working without the region's quorum.
    pub fn has_lost_quorum_for(&self, shard: ShardId) -> bool {
        self.placement().shard(shard).is_some_and(|row| self.has_lost_majority_of(&row.members))
            && self.has_lost_quorum()
    }

    /// Returns the last known Kafka addresses of the silent nodes in other zones, if this node has a zone but no quorum.
    pub fn kafka_addresses_of_lost_zones(&self) -> Vec<(NodeId, String)> {
        let (placement, local_node) = (self.placement(), self.0.identity.node);
        if placement.zones().of(local_node).is_none() || !self.has_lost_quorum() {
            return Vec::new();
        }
        let nodes = placement.nodes().map(|(node, _)| node);
        nodes
            .filter(|node| !self.is_live(*node) && !placement.zones().are_same(local_node, *node))
            .filter_map(|node| {
                Some((node, self.0.peer_status_by_node.read().get(&node)?.kafka_address.clone()?))
            })
            .collect()
    }

    fn has_lost_majority_of(&self, nodes: &[NodeId]) -> bool {
        let is_lost = |node: NodeId| {
            self.heartbeat_age(node).is_none_or(|age| age >= QUORUM_LOSS_TIMEOUT)
                && self.compute_liveness(node) == NodeLiveness::Dead
        };
        !nodes.is_empty() && nodes.iter().filter(|node| !is_lost(**node)).count() < majority_size(nodes)
    }

    /// Returns the liveness of a node of this region.
    pub fn compute_liveness(&self, node: NodeId) -> NodeLiveness {
        if node == self.0.identity.node {
            return NodeLiveness::Live;
        }
        let initial_members = self.0.members_at_startup.lock();
        let observation = PeerObservation {
            is_placement_member: self.placement().node(node).is_some(),
            joined_after_listening_began: initial_members.recorded_at.is_some()
                && !initial_members.nodes.contains(&node),
            heartbeat_age: self.heartbeat_age(node),
            heartbeat_listening_duration: initial_members
                .recorded_at
                .map_or(Duration::ZERO, |recorded_at| recorded_at.elapsed()),
        };
        observation.compute_liveness(self.0.config.dead_node_timeout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEAD_AFTER: Duration = Duration::from_secs(1);

    fn compute_presence(
        is_placement_member: bool,
        joined_after_listening_began: bool,
        heartbeat_age_ms: Option<u64>,
        listening_for: u64,
    ) -> NodeLiveness {
        let heartbeat_age = heartbeat_age_ms.map(Duration::from_millis);
        PeerObservation {
            is_placement_member,
            joined_after_listening_began,
            heartbeat_age,
            heartbeat_listening_duration: Duration::from_secs(listening_for),
        }
        .compute_liveness(DEAD_AFTER)
    }

    #[test]
    fn joining_node_is_not_dead() {
        let observations = [(false, None), (false, Some(50)), (true, Some(50))];
        let presences = observations
            .map(|(is_placed, heartbeat_age)| compute_presence(is_placed, is_placed, heartbeat_age, 900));
        assert_eq!(presences, [NodeLiveness::NeverConnected, NodeLiveness::Joining, NodeLiveness::Live]);
        assert_eq!(
            compute_presence(true, true, None, 900),
            NodeLiveness::Joining,
            "counted in before it speaks"
        );
        assert_eq!(compute_presence(true, true, Some(1_000), 900), NodeLiveness::Dead, "it was there once");
    }

    #[test]
    fn reports_unknown_instead_of_dead_just_after_start() {
        assert_eq!(compute_presence(true, false, None, 3), NodeLiveness::Unknown);
        assert_eq!(compute_presence(true, false, None, 4), NodeLiveness::Dead);
        assert_eq!(compute_presence(true, false, Some(10), 0), NodeLiveness::Live);
    }
}
