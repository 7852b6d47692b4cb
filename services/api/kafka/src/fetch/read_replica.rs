//! Sends a consumer that sets `client.rack` to a replica in that zone (KIP-392), and back to the leader if that replica
//! falls behind. Any node can serve any partition, so a client that ignores a redirect still gets its events.

use kafka_protocol::messages::BrokerId;
use meridian_types::{Lane, NodeId};

use crate::backend::{Caller, ClusterInfo};
use crate::redirects::RecentRedirects;
use crate::topic::names::Topic;
use crate::topics::replicas::{PartitionReplicas, broker_id, stored_lane};

/// Chooses the replicas for the partitions of one fetch.
pub(super) struct ReplicaSelector<'a> {
    cluster: ClusterInfo,
    /// The live brokers in the client's zone.
    zone_nodes: Vec<NodeId>,
    recent: &'a RecentRedirects,
}

impl<'a> ReplicaSelector<'a> {
    /// Returns `None` if the client names no rack.
    pub fn new(caller: &impl Caller, rack: &str, recent: &'a RecentRedirects) -> Option<Self> {
        if rack.is_empty() {
            return None;
        }
        recent.remove_expired();
        let cluster = caller.cluster_info();
        let in_zone = cluster
            .brokers
            .iter()
            .filter(|broker| broker.zone.as_ref().is_some_and(|zone| zone.as_str() == rack));
        let zone_nodes = in_zone.map(|broker| broker.node).collect();
        Some(Self { cluster, zone_nodes, recent })
    }

    /// Whether this node has a zone that differs from the client's.
    pub fn crosses_zones(&self) -> bool {
        let local_node = self.cluster.local_node;
        !self.zone_nodes.contains(&local_node)
            && self.cluster.brokers.iter().any(|broker| broker.node == local_node && broker.zone.is_some())
    }

    /// Returns `None` if this node should serve the partition.
    pub fn redirect(&self, caller: &impl Caller, topic: &Topic, lane: Lane) -> Option<BrokerId> {
        if !self.recent.may_redirect_fetch(lane) || self.zone_nodes.is_empty() || topic.is_internal() {
            return None;
        }
        let replicas = PartitionReplicas::look_up(caller, topic, lane.partition.0, &self.cluster);
        let is_read_replica = |node| caller.is_read_replica(node, stored_lane(topic, lane.partition.0));
        let redirect = choose(self.cluster.local_node, &self.zone_nodes, &replicas, is_read_replica)?;
        self.recent.record_redirect(lane);
        Some(redirect)
    }
}

fn choose(
    local_node: NodeId,
    zone_nodes: &[NodeId],
    replicas: &PartitionReplicas,
    is_read_replica: impl Fn(NodeId) -> bool,
) -> Option<BrokerId> {
    // The Java client ignores a preferred replica that Metadata does not list for the partition.
    let is_suitable = |node: NodeId| replicas.in_sync.contains(&broker_id(node)) && is_read_replica(node);
    let zone_replica = || zone_nodes.iter().copied().find(|node| is_suitable(*node)).map(broker_id);
    if !zone_nodes.contains(&local_node) {
        zone_replica()
    } else if is_suitable(local_node) {
        None
    } else if replicas.leader == broker_id(local_node) {
        // A node that reaches no other replica is probably cut off. If the others are down instead, the client returns.
        replicas.offline.first().copied().filter(|_| replicas.in_sync.len() == 1)
    } else {
        // Name the leader instead of returning an error, after which franz-go would stay on this node.
        Some(zone_replica().unwrap_or(replicas.leader))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefers_an_in_sync_replica_in_the_zone_and_otherwise_the_leader() {
        let to = |node| Some(BrokerId(node));
        // Nodes 1 to 3 are the replicas, and the first live one is the advertised leader.
        for (local, zone, live, lagging, expected, case) in [
            (1, [2, 5], vec![1, 2, 3], 0, to(2), "follower in the zone"),
            (1, [1, 2], vec![1, 2, 3], 0, None, "leader in the zone"),
            (1, [1, 5], vec![1, 2, 3], 1, None, "draining leader"),
            (1, [4, 5], vec![1, 2, 3], 0, None, "no replica in the zone"),
            (1, [2, 5], vec![1, 2, 3], 2, None, "lagging follower"),
            (1, [2, 5], vec![1, 3], 0, None, "dead follower"),
            (3, [2, 3], vec![1, 2, 3], 0, None, "a follower keeps its client"),
            (2, [2, 5], vec![1, 2, 3], 2, to(1), "a lagging follower returns its client"),
            (5, [2, 5], vec![1, 2, 3], 0, to(2), "the replica has moved"),
            (2, [2, 5], vec![2], 2, to(1), "isolated follower"),
        ] {
            let all = [1, 2, 3].map(BrokerId).to_vec();
            let (in_sync, offline): (Vec<_>, Vec<_>) =
                all.iter().copied().partition(|id| live.contains(&id.0));
            let replicas = PartitionReplicas { error_code: 0, leader: in_sync[0], all, in_sync, offline };
            assert_eq!(
                choose(NodeId(local), &zone.map(NodeId), &replicas, |node| node.0 != lagging),
                expected,
                "{case}"
            );
        }
    }
}
