//! Chooses the leader and replicas to advertise for a partition.
//!
//! Any node in the region serves any partition, forwarding requests if necessary. Advertising the shard's leader saves
//! that hop. A node is advertised even while the shard has no leader, so reads continue and producers are told to
//! retry.

use kafka_protocol::messages::BrokerId;
use meridian_types::NodeId;

use super::names::Topic;
use crate::ClusterInfo;

/// A region's default replication factor.
const DEFAULT_REPLICA_COUNT: usize = 3;

/// Returns the number of replicas to advertise for each partition.
pub(super) fn replica_count(cluster: &ClusterInfo) -> usize {
    cluster.brokers.len().min(DEFAULT_REPLICA_COUNT)
}

/// Converts a node id to a Kafka broker id.
pub(super) fn broker_id(node: NodeId) -> BrokerId {
    BrokerId(i32::try_from(node.0).unwrap_or(i32::MAX))
}

/// Returns the replicas to advertise for a partition, leader first.
pub(super) fn replica_nodes(topic: &Topic, partition: u32, cluster: &ClusterInfo) -> Vec<BrokerId> {
    let brokers = &cluster.brokers;
    let leader = topic.stream().partition_leaders.get(partition as usize).copied().flatten();
    let leader = leader.filter(|_| topic.is_written_here());
    let leader_index = brokers.iter().position(|broker| Some(broker.node) == leader);
    // Without a leader, spread the partitions over the brokers to share the load.
    let first_broker_index = leader_index.unwrap_or_else(|| partition as usize % brokers.len().max(1));
    let nodes = brokers.iter().cycle().skip(first_broker_index).take(replica_count(cluster));
    nodes.map(|broker| broker_id(broker.node)).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::fake::{FakeBackend, REMOTE_ORIGIN};
    use crate::{Broker, Caller as _, StreamView};

    #[test]
    fn lists_leader_first_or_falls_back_to_any_broker() {
        let backend = FakeBackend::default();
        let build_broker = |node| Broker { node: NodeId(node), host: "localhost".into(), port: 9092 };
        let cluster =
            ClusterInfo { brokers: [2, 3, 5, 7].map(build_broker).into(), ..backend.caller().cluster_info() };
        let partition_leaders = vec![Some(NodeId(5)), None, Some(NodeId(4))];
        let orders_stream = Arc::new(StreamView {
            partition_leaders,
            ..StreamView::clone(&backend.create_stream("orders", 3))
        });
        let nodes = |topic: &Topic| [0, 1, 2].map(|partition| replica_nodes(topic, partition, &cluster));
        let broker_ids = |ids: [i32; 3]| ids.map(BrokerId).to_vec();
        let local_topic = Topic::for_local_region(orders_stream.clone()).unwrap();
        assert_eq!(
            nodes(&local_topic),
            [broker_ids([5, 7, 2]), broker_ids([3, 5, 7]), broker_ids([5, 7, 2])]
        );
        let remote_topic = Topic::for_origin(orders_stream, REMOTE_ORIGIN).unwrap();
        assert_eq!(
            nodes(&remote_topic),
            [broker_ids([2, 3, 5]), broker_ids([3, 5, 7]), broker_ids([5, 7, 2])]
        );
        assert!(
            replica_nodes(&local_topic, 0, &ClusterInfo { brokers: Vec::new(), ..cluster.clone() })
                .is_empty()
        );
    }
}
