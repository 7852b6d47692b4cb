//! Handles DescribeLogDirs, which Kafka UIs use to show partition sizes.
//!
//! Each node reports one log directory with the partitions that Metadata places on it. Topics that the client may not
//! see are never listed.

use std::collections::HashSet;

use kafka_protocol::messages::describe_log_dirs_response::{
    DescribeLogDirsPartition, DescribeLogDirsResult, DescribeLogDirsTopic,
};
use kafka_protocol::messages::{DescribeLogDirsRequest, DescribeLogDirsResponse, TopicName};
use kafka_protocol::protocol::StrBytes;

use super::join_with_concurrency_limit;
use super::names::{self, Topic};
use super::offsets::index_offsets_by_lane;
use super::replicas::{PartitionReplicas, broker_id};
use crate::session::Session;
use crate::{Caller, ClusterInfo};

/// The reported directory name. A node has one volume, and its real path is hidden from tenants.
const LOG_DIR: &str = "/meridian";

/// Handles DescribeLogDirs.
pub(crate) async fn describe_log_dirs<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: DescribeLogDirsRequest,
) -> DescribeLogDirsResponse {
    build_log_dirs_response(session.caller(), request).await
}

async fn build_log_dirs_response<C: Caller>(
    caller: &C,
    request: DescribeLogDirsRequest,
) -> DescribeLogDirsResponse {
    let cluster = caller.cluster_info();
    let mut size_lookups = Vec::new();
    match request.topics {
        None => {
            for topic in names::topics_by_name(&caller.streams()).into_values() {
                let partitions = (0..topic.stream().partition_count.cast_signed()).collect();
                size_lookups.push(partition_sizes(caller, &cluster, topic, partitions));
            }
        }
        Some(requested_topics) => {
            let mut seen_topic_ids = HashSet::new();
            for entry in requested_topics {
                let topic = names::resolve_topic_name(&entry.topic, |stream| caller.cached_stream(stream));
                if let Some(topic) =
                    topic.filter(|topic| !topic.is_internal() && seen_topic_ids.insert(topic.id()))
                {
                    size_lookups.push(partition_sizes(caller, &cluster, topic, entry.partitions));
                }
            }
        }
    }
    let mut topics = join_with_concurrency_limit(size_lookups).await;
    topics.retain(|topic| !topic.partitions.is_empty());
    let dir = DescribeLogDirsResult::default().with_log_dir(StrBytes::from_static_str(LOG_DIR));
    DescribeLogDirsResponse::default().with_results(vec![dir.with_topics(topics)])
}

/// Returns the sizes of a topic's partitions on this node. Unavailable partitions are omitted, as offline ones are in
/// Kafka.
async fn partition_sizes<C: Caller>(
    caller: &C,
    cluster: &ClusterInfo,
    topic: Topic,
    partitions: Vec<i32>,
) -> DescribeLogDirsTopic {
    let extents = index_offsets_by_lane(caller.lane_offsets(topic.stream(), None).await.unwrap_or_default());
    let partitions = partitions.into_iter().filter_map(|index| {
        let extent = extents.get(&topic.lane(index)?)?;
        let is_local = PartitionReplicas::look_up(caller, &topic, extent.lane.partition.0, cluster)
            .all
            .contains(&broker_id(cluster.local_node));
        let partition = DescribeLogDirsPartition::default().with_partition_index(index);
        is_local.then(|| partition.with_partition_size(extent.retained_bytes.cast_signed()))
    });
    DescribeLogDirsTopic::default()
        .with_name(TopicName(StrBytes::from_string(topic.name())))
        .with_partitions(partitions.collect())
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use kafka_protocol::messages::describe_log_dirs_request::DescribableLogDirTopic;
    use kafka_protocol::protocol::Encodable as _;
    use meridian_types::{Lane, Partition};

    use super::*;
    use crate::fake::{FakeBackend, LOCAL_ORIGIN, build_batch};

    #[tokio::test]
    async fn sizes_are_reported_for_all_partitions_or_the_requested_ones() {
        let backend = FakeBackend::default();
        let lane = Lane {
            stream: backend.create_stream("orders", 2).id,
            partition: Partition(1),
            origin: LOCAL_ORIGIN,
        };
        backend.append(lane, build_batch(&["a"])).unwrap();
        let list_sizes = async |topics: Option<Vec<DescribableLogDirTopic>>| {
            let response = build_log_dirs_response(
                &backend.caller(),
                DescribeLogDirsRequest::default().with_topics(topics),
            )
            .await;
            (1..=4).for_each(|version| response.encode(&mut BytesMut::new(), version).unwrap());
            let mut size_lines = Vec::new();
            for topic in &response.results[0].topics {
                let format_size = |entry: &DescribeLogDirsPartition| {
                    format!("{}-{} {}", topic.name.as_str(), entry.partition_index, entry.partition_size)
                };
                size_lines.extend(topic.partitions.iter().map(format_size));
            }
            size_lines
        };
        let non_empty_line = format!("orders-1 {}", build_batch(&["a"]).len());
        assert_eq!(
            list_sizes(None).await,
            ["eu.orders-0 0", "eu.orders-1 0", "orders-0 0", non_empty_line.as_str()]
        );
        let requested_topics = ["orders", "none"].map(|name| {
            DescribableLogDirTopic::default()
                .with_topic(TopicName(StrBytes::from_static_str(name)))
                .with_partitions(vec![1, 2])
        });
        assert_eq!(list_sizes(Some(requested_topics.to_vec())).await, [non_empty_line]);
    }
}
