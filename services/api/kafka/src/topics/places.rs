//! Chooses the leader and replicas to advertise for a partition.
//!
//! Any node in the region serves any partition, forwarding requests if necessary. Advertising the shard's leader saves
//! that hop. A node is advertised even while the shard has no leader, so reads continue and producers are told to
//! retry.

use kafka_protocol::messages::BrokerId;
use meridian_types::NodeId;

use super::names::Topic;
use crate::World;

/// A region's default replication factor.
const COPIES: usize = 3;

/// Returns the number of replicas to advertise for each partition.
pub(super) fn copies(world: &World) -> usize {
    world.brokers.len().min(COPIES)
}

/// Converts a node id to a Kafka broker id.
pub(super) fn broker_id(node: NodeId) -> BrokerId {
    BrokerId(i32::try_from(node.0).unwrap_or(i32::MAX))
}

/// Returns the replicas to advertise for a partition, leader first.
pub(super) fn nodes_of(topic: &Topic, partition: u32, world: &World) -> Vec<BrokerId> {
    let brokers = &world.brokers;
    let leader = topic.stream().leaders.get(partition as usize).copied().flatten();
    let leader = leader.filter(|_| topic.is_own());
    let leads = brokers.iter().position(|broker| Some(broker.node) == leader);
    // Without a leader, spread the partitions over the brokers to share the load.
    let first = leads.unwrap_or_else(|| partition as usize % brokers.len().max(1));
    let nodes = brokers.iter().cycle().skip(first).take(copies(world));
    nodes.map(|broker| broker_id(broker.node)).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::fake::{ELSEWHERE, FakeBus};
    use crate::{Broker, Caller as _, StreamView};

    #[test]
    fn a_partition_is_asked_for_where_it_is_led_and_has_a_node_without_that() {
        let bus = FakeBus::default();
        let broker = |node| Broker { node: NodeId(node), host: "localhost".into(), port: 9092 };
        let world = World { brokers: [2, 3, 5, 7].map(broker).into(), ..bus.caller().world() };
        let leaders = vec![Some(NodeId(5)), None, Some(NodeId(4))];
        let orders = Arc::new(StreamView { leaders, ..StreamView::clone(&bus.stream("orders", 3)) });
        let nodes = |topic: &Topic| [0, 1, 2].map(|partition| nodes_of(topic, partition, &world));
        let ids = |ids: [i32; 3]| ids.map(BrokerId).to_vec();
        let own = Topic::own(orders.clone()).unwrap();
        assert_eq!(nodes(&own), [ids([5, 7, 2]), ids([3, 5, 7]), ids([5, 7, 2])]);
        let other = Topic::of(orders, ELSEWHERE).unwrap();
        assert_eq!(nodes(&other), [ids([2, 3, 5]), ids([3, 5, 7]), ids([5, 7, 2])]);
        assert!(nodes_of(&own, 0, &World { brokers: Vec::new(), ..world.clone() }).is_empty());
    }
}
