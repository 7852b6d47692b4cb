//! Chooses the leader and replicas to advertise for a partition.
//!
//! Any node in the region serves any partition, forwarding requests if necessary. Advertising the shard's leader saves
//! that hop. A node is advertised even while the shard has no leader, so reads continue and producers are told to
//! retry.

use kafka_protocol::ResponseError;
use kafka_protocol::messages::BrokerId;
use meridian_types::{Lane, NodeId, Partition};

use super::names::Topic;
use crate::{Caller, ClusterInfo};

/// A region's default replication factor.
const DEFAULT_REPLICA_COUNT: usize = 3;

/// Returns the number of replicas that configurations report. It is capped so that clients can write the
/// resulting `min.insync.replicas` back.
pub(super) fn replica_count(cluster: &ClusterInfo) -> usize {
    cluster.replication_factor.clamp(1, DEFAULT_REPLICA_COUNT)
}

/// Converts a node id to a Kafka broker id.
pub(crate) fn broker_id(node: NodeId) -> BrokerId {
    BrokerId(i32::try_from(node.0).unwrap_or(i32::MAX))
}

/// Returns the lane whose replicas are advertised for a partition.
pub(crate) fn stored_lane(topic: &Topic, partition: u32) -> Lane {
    let stream = topic.stream();
    let origin = stream
        .home
        .as_ref()
        .filter(|_| !topic.is_alias())
        .map_or(topic.writer_region().origin, |home| home.origin);
    Lane { stream: stream.id, partition: Partition(partition), origin }
}

/// A partition's leader and replicas. As in Kafka, a dead node remains a replica, although it is not listed as a broker.
pub(crate) struct PartitionReplicas {
    pub error_code: i16,
    /// -1 if there is no broker.
    pub leader: BrokerId,
    /// Starts with the leader, so that tools find no leader to move back to a preferred replica.
    pub all: Vec<BrokerId>,
    pub in_sync: Vec<BrokerId>,
    pub offline: Vec<BrokerId>,
}

impl PartitionReplicas {
    pub fn look_up(caller: &impl Caller, topic: &Topic, partition: u32, cluster: &ClusterInfo) -> Self {
        let stream = topic.stream();
        let members =
            if topic.is_internal() { Vec::new() } else { caller.replicas(stored_lane(topic, partition)) };
        let leader = stream.partition_leaders.get(partition as usize).copied().flatten();
        Self::choose(members, leader.filter(|_| topic.is_written_here()), partition, cluster)
    }

    /// `members` is the result of [`Caller::replicas`].
    fn choose(
        mut members: Vec<(NodeId, bool)>,
        shard_leader: Option<NodeId>,
        partition: u32,
        cluster: &ClusterInfo,
    ) -> Self {
        let brokers = || cluster.brokers.iter().map(|broker| broker.node);
        if members.is_empty() {
            // Nothing is stored, so no replica is missing.
            members.extend(brokers().take(replica_count(cluster)).map(|node| (node, true)));
        }
        let mut candidates: Vec<NodeId> = brokers().filter(|node| members.contains(&(*node, true))).collect();
        if candidates.is_empty() {
            candidates.extend(brokers());
        }
        // Without a leader, spread the partitions over the candidates to share the load.
        let fallback = candidates.get(partition as usize % candidates.len().max(1)).copied();
        let leader = shard_leader.filter(|leader| candidates.contains(leader)).or(fallback);
        let leader_index = members.iter().position(|(node, _)| Some(*node) == leader);
        members.rotate_left(leader_index.unwrap_or(0));
        let ids = |is_selected: fn(bool) -> bool| -> Vec<BrokerId> {
            members
                .iter()
                .filter(|(_, is_live)| is_selected(*is_live))
                .map(|(node, _)| broker_id(*node))
                .collect()
        };
        Self {
            error_code: if leader.is_some() { 0 } else { ResponseError::LeaderNotAvailable.code() },
            leader: leader.map_or(BrokerId(-1), broker_id),
            all: ids(|_| true),
            in_sync: ids(|is_live| is_live),
            offline: ids(|is_live| !is_live),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Broker;
    use crate::fake::FakeBackend;

    #[test]
    fn lists_the_leader_first_and_dead_replicas_as_offline() {
        // Each case has the live brokers, the shard's members and its leader.
        for (live, members, leader, expected) in [
            (vec![2, 3, 5, 7], vec![2, 5, 7], Some(7), "0: 7 [7, 2, 5] [7, 2, 5] []"),
            (vec![2, 3, 5, 7], vec![2, 5, 7], None, "0: 5 [5, 7, 2] [5, 7, 2] []"),
            (vec![2, 3, 7], vec![2, 5, 7], Some(5), "0: 7 [7, 2, 5] [7, 2] [5]"),
            (vec![3], vec![2, 5, 7], None, "0: 3 [2, 5, 7] [] [2, 5, 7]"),
            (vec![3], vec![], None, "0: 3 [3] [3] []"),
            (vec![], vec![], None, "5: -1 [] [] []"),
        ] {
            let brokers = live.iter().map(|node| Broker {
                node: NodeId(*node),
                host: "localhost".into(),
                port: 9092,
                zone: None,
            });
            let cluster =
                ClusterInfo { brokers: brokers.collect(), ..FakeBackend::default().caller().cluster_info() };
            let members = members.iter().map(|node| (NodeId(*node), live.contains(node))).collect();
            let PartitionReplicas { error_code, leader, all, in_sync, offline } =
                PartitionReplicas::choose(members, leader.map(NodeId), 1, &cluster);
            let [all, in_sync, offline] =
                [all, in_sync, offline].map(|ids| ids.iter().map(|id| id.0).collect::<Vec<_>>());
            assert_eq!(format!("{error_code}: {} {all:?} {in_sync:?} {offline:?}", leader.0), expected);
        }
    }
}
