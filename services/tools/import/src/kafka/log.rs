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

use super::{Kafka, check};
use crate::ImportError;
use crate::offset_map::KafkaOffset;
use crate::sift::Fetched;

const READ_COMMITTED: i8 = 1;
/// How long a broker waits for records before it returns an empty fetch.
const WAIT_MS: i32 = 300;
/// The size limit of a fetch response. A batch over this or the partition limit is still returned if it comes first.
const FETCH_BYTES: i32 = 16 * 1024 * 1024;
const PARTITION_BYTES: i32 = 4 * 1024 * 1024;
/// From this version on, a fetch names topics by id, so it never reads a recreated topic.
const BY_ID: i16 = 13;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Place {
    pub topic: String,
    pub partition: Partition,
}

impl Place {
    pub(super) fn of(topic: &str, partition: i32) -> Self {
        Self { topic: topic.to_owned(), partition: Partition(partition.cast_unsigned()) }
    }

    fn name(&self) -> TopicName {
        TopicName(self.topic.clone().into())
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "partition {} of topic {}", self.partition, self.topic)
    }
}

/// Selects which offset of a partition to look up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Edge {
    Start,
    /// The last stable offset, before the first open transaction.
    Stable,
    End,
}

/// The result of fetching one partition.
pub(crate) enum Read {
    Given(Fetched),
    /// The requested offset is before the partition's start or after its end.
    OutOfRange,
    Failed(ImportError),
}

impl Kafka {
    /// Looks up an offset of each partition at its leader.
    pub async fn edges(
        &self,
        places: &[(Place, Option<BrokerId>)],
        edge: Edge,
    ) -> Result<HashMap<Place, KafkaOffset>, ImportError> {
        let mut led: BTreeMap<BrokerId, Vec<&Place>> = BTreeMap::new();
        for (place, leader) in places {
            let leader = leader.ok_or_else(|| ImportError::Unreachable(format!("{place} has no leader")))?;
            led.entry(leader).or_default().push(place);
        }
        let timestamp = if edge == Edge::Start { -2 } else { -1 };
        let partition = |place: &&Place| {
            let index = place.partition.0.cast_signed();
            ListOffsetsPartition::default().with_partition_index(index).with_timestamp(timestamp)
        };
        let mut asked = Vec::new();
        for (leader, places) in led {
            let topics = places.chunk_by(|one, next| one.topic == next.topic).map(|of| {
                ListOffsetsTopic::default()
                    .with_name(of[0].name())
                    .with_partitions(of.iter().map(partition).collect())
            });
            let request = ListOffsetsRequest::default()
                .with_replica_id(BrokerId(-1))
                .with_isolation_level(if edge == Edge::Stable { READ_COMMITTED } else { 0 })
                .with_topics(topics.collect());
            asked.push(self.ask(leader, 2..=7, move |_| request.clone()));
        }
        let mut edges = HashMap::new();
        for answer in join_all(asked).await {
            for topic in answer?.topics {
                for partition in topic.partitions {
                    let place = Place::of(&topic.name, partition.partition_index);
                    check(partition.error_code, || place.to_string())?;
                    edges.extend(KafkaOffset::of(partition.offset).map(|offset| (place, offset)));
                }
            }
        }
        match places.iter().find(|(place, _)| !edges.contains_key(place)) {
            Some((place, _)) => {
                Err(ImportError::Unreachable(format!("Kafka did not return the end offset of {place}")))
            }
            None => Ok(edges),
        }
    }

    /// Fetches committed records from partitions of one leader, each given with its topic id and start offset. Results
    /// are in request order, and earlier partitions get more of the size limit.
    pub async fn fetch(
        &self,
        leader: BrokerId,
        wanted: &[(&Place, Uuid, KafkaOffset)],
    ) -> Result<Vec<Read>, ImportError> {
        let request = |version: i16| {
            let topics = wanted.chunk_by(|one, next| one.0.topic == next.0.topic).map(|of| {
                let partitions = of.iter().map(|(place, _, from)| {
                    FetchPartition::default()
                        .with_partition(place.partition.0.cast_signed())
                        .with_fetch_offset(from.0.cast_signed())
                        .with_partition_max_bytes(PARTITION_BYTES)
                });
                let topic = FetchTopic::default().with_partitions(partitions.collect());
                if version >= BY_ID { topic.with_topic_id(of[0].1) } else { topic.with_topic(of[0].0.name()) }
            });
            FetchRequest::default()
                .with_max_wait_ms(WAIT_MS)
                .with_min_bytes(1)
                .with_max_bytes(FETCH_BYTES)
                .with_isolation_level(READ_COMMITTED)
                .with_topics(topics.collect())
        };
        let highest = if wanted.iter().any(|(_, id, _)| id.is_nil()) { BY_ID - 1 } else { BY_ID };
        let answer = self.ask(leader, 4..=highest, request).await?;
        check(answer.error_code, || "events".to_owned())?;
        let names: HashMap<Uuid, &str> = wanted.iter().map(|(place, id, _)| (*id, &*place.topic)).collect();
        let mut given = HashMap::new();
        for topic in answer.responses {
            let by_id = names.get(&topic.topic_id).filter(|_| topic.topic.is_empty());
            let name = by_id.copied().unwrap_or(topic.topic.as_str());
            given.extend(topic.partitions.into_iter().map(|of| (Place::of(name, of.partition_index), of)));
        }
        // Honour the throttle time, because a broker returns empty responses to a client over its quota.
        tokio::time::sleep(std::time::Duration::from_millis(answer.throttle_time_ms.clamp(0, 30_000) as u64))
            .await;
        Ok(wanted.iter().map(|(place, ..)| read(place, given.remove(*place).unwrap_or_default())).collect())
    }
}

fn read(place: &Place, given: PartitionData) -> Read {
    if given.error_code == ResponseError::OffsetOutOfRange.code() {
        return Read::OutOfRange;
    }
    if let Err(error) = check(given.error_code, || place.to_string()) {
        return Read::Failed(error);
    }
    let aborted = given.aborted_transactions.into_iter().flatten();
    let aborted = aborted
        .map(|of| (ProducerId(of.producer_id.0), KafkaOffset::of(of.first_offset).unwrap_or_default()));
    Read::Given(Fetched { records: given.records.unwrap_or_default(), aborted: aborted.collect() })
}
