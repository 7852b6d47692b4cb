//! Lists partition offsets and fetches records from Kafka.

use std::collections::{BTreeMap, HashMap};
use std::fmt;

use futures::future::join_all;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::{BrokerId, FetchRequest, ListOffsetsRequest, TopicName};
use meridian_types::{Partition, ProducerId};
use uuid::Uuid;

use super::{KafkaClient, check_error_code};
use crate::ImportError;
use crate::convert::FetchedRecords;
use crate::offset_map::KafkaOffset;

const READ_COMMITTED: i8 = 1;
/// How long a broker waits for records before it returns an empty fetch.
const FETCH_MAX_WAIT_MS: i32 = 300;
/// Size limit of a fetch response. Kafka still returns a larger batch if it is the first in the response.
const FETCH_MAX_BYTES: i32 = 16 * 1024 * 1024;
const FETCH_PARTITION_MAX_BYTES: i32 = 4 * 1024 * 1024;
/// The first Fetch API version that names topics by id, and therefore never reads a recreated topic.
const MIN_FETCH_VERSION_WITH_TOPIC_IDS: i16 = 13;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct TopicPartition {
    pub topic: String,
    pub partition: Partition,
}

impl TopicPartition {
    pub(super) fn new(topic: &str, partition: i32) -> Self {
        Self { topic: topic.to_owned(), partition: Partition(partition.cast_unsigned()) }
    }

    fn topic_name(&self) -> TopicName {
        TopicName(self.topic.clone().into())
    }
}

impl fmt::Display for TopicPartition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "partition {} of topic {}", self.partition, self.topic)
    }
}

/// Selects which offset of a partition to look up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ListOffsetsTarget {
    Start,
    /// The last stable offset, before the first open transaction.
    LastStable,
    End,
}

/// The result of fetching one partition.
pub(crate) enum FetchResult {
    Records(FetchedRecords),
    /// The requested offset is before the partition's start or after its end.
    OutOfRange,
    Failed(ImportError),
}

impl KafkaClient {
    /// Asks each partition's leader for the partition's start or end offset, as selected by `spec`.
    pub async fn list_offsets(
        &self,
        topic_partitions: &[(TopicPartition, Option<BrokerId>)],
        spec: ListOffsetsTarget,
    ) -> Result<HashMap<TopicPartition, KafkaOffset>, ImportError> {
        let mut partitions_by_leader: BTreeMap<BrokerId, Vec<&TopicPartition>> = BTreeMap::new();
        for (topic_partition, leader) in topic_partitions {
            let leader =
                leader.ok_or_else(|| ImportError::Unreachable(format!("{topic_partition} has no leader")))?;
            partitions_by_leader.entry(leader).or_default().push(topic_partition);
        }
        let sentinel_timestamp = if spec == ListOffsetsTarget::Start { -2 } else { -1 };
        let to_request_partition = |topic_partition: &&TopicPartition| {
            let partition_index = topic_partition.partition.0.cast_signed();
            ListOffsetsPartition::default()
                .with_partition_index(partition_index)
                .with_timestamp(sentinel_timestamp)
        };
        let mut requests = Vec::new();
        for (leader, partitions) in partitions_by_leader {
            let topics = partitions.chunk_by(|previous, next| previous.topic == next.topic).map(|item| {
                ListOffsetsTopic::default()
                    .with_name(item[0].topic_name())
                    .with_partitions(item.iter().map(to_request_partition).collect())
            });
            let request = ListOffsetsRequest::default()
                .with_replica_id(BrokerId(-1))
                .with_isolation_level(if spec == ListOffsetsTarget::LastStable { READ_COMMITTED } else { 0 })
                .with_topics(topics.collect());
            requests.push(self.call(leader, 2..=7, move |_| request.clone()));
        }
        let mut offsets = HashMap::new();
        for response in join_all(requests).await {
            for topic in response?.topics {
                for partition in topic.partitions {
                    let topic_partition = TopicPartition::new(&topic.name, partition.partition_index);
                    check_error_code(partition.error_code, || topic_partition.to_string())?;
                    offsets.extend(
                        KafkaOffset::from_wire(partition.offset).map(|offset| (topic_partition, offset)),
                    );
                }
            }
        }
        match topic_partitions.iter().find(|(topic_partition, _)| !offsets.contains_key(topic_partition)) {
            Some((topic_partition, _)) => Err(ImportError::Unreachable(format!(
                "Kafka did not return the end offset of {topic_partition}"
            ))),
            None => Ok(offsets),
        }
    }

    /// Fetches committed records from partitions of one leader, each given with its topic id and start offset. Results
    /// are in request order, and earlier partitions get more of the size limit.
    pub async fn fetch(
        &self,
        leader: BrokerId,
        targets: &[(&TopicPartition, Uuid, KafkaOffset)],
    ) -> Result<Vec<FetchResult>, ImportError> {
        let request = |version: i16| {
            let topics = targets.chunk_by(|previous, next| previous.0.topic == next.0.topic).map(|item| {
                let partitions = item.iter().map(|(topic_partition, _, fetch_offset)| {
                    FetchPartition::default()
                        .with_partition(topic_partition.partition.0.cast_signed())
                        .with_fetch_offset(fetch_offset.0.cast_signed())
                        .with_partition_max_bytes(FETCH_PARTITION_MAX_BYTES)
                });
                let topic = FetchTopic::default().with_partitions(partitions.collect());
                if version >= MIN_FETCH_VERSION_WITH_TOPIC_IDS {
                    topic.with_topic_id(item[0].1)
                } else {
                    topic.with_topic(item[0].0.topic_name())
                }
            });
            FetchRequest::default()
                .with_max_wait_ms(FETCH_MAX_WAIT_MS)
                .with_min_bytes(1)
                .with_max_bytes(FETCH_MAX_BYTES)
                .with_isolation_level(READ_COMMITTED)
                .with_topics(topics.collect())
        };
        let max_fetch_version = if targets.iter().any(|(_, id, _)| id.is_nil()) {
            MIN_FETCH_VERSION_WITH_TOPIC_IDS - 1
        } else {
            MIN_FETCH_VERSION_WITH_TOPIC_IDS
        };
        let response = self.call(leader, 4..=max_fetch_version, request).await?;
        check_error_code(response.error_code, || "events".to_owned())?;
        let topic_names: HashMap<Uuid, &str> =
            targets.iter().map(|(topic_partition, id, _)| (*id, &*topic_partition.topic)).collect();
        let mut data_by_partition = HashMap::new();
        for topic in response.responses {
            let resolved_topic_name = topic_names.get(&topic.topic_id).filter(|_| topic.topic.is_empty());
            let name = resolved_topic_name.copied().unwrap_or(topic.topic.as_str());
            data_by_partition.extend(
                topic
                    .partitions
                    .into_iter()
                    .map(|item| (TopicPartition::new(name, item.partition_index), item)),
            );
        }
        // Honour the throttle time, because a broker returns empty responses to a client over its quota.
        tokio::time::sleep(std::time::Duration::from_millis(
            response.throttle_time_ms.clamp(0, 30_000) as u64
        ))
        .await;
        Ok(targets
            .iter()
            .map(|(topic_partition, ..)| {
                to_fetch_result(
                    topic_partition,
                    data_by_partition.remove(*topic_partition).unwrap_or_default(),
                )
            })
            .collect())
    }
}

fn to_fetch_result(topic_partition: &TopicPartition, data: PartitionData) -> FetchResult {
    if data.error_code == ResponseError::OffsetOutOfRange.code() {
        return FetchResult::OutOfRange;
    }
    if let Err(error) = check_error_code(data.error_code, || topic_partition.to_string()) {
        return FetchResult::Failed(error);
    }
    let aborted_transactions = data.aborted_transactions.into_iter().flatten();
    let aborted_transactions = aborted_transactions.map(|item| {
        (ProducerId(item.producer_id.0), KafkaOffset::from_wire(item.first_offset).unwrap_or_default())
    });
    FetchResult::Records(FetchedRecords {
        records: data.records.unwrap_or_default(),
        aborted_transactions: aborted_transactions.collect(),
    })
}
