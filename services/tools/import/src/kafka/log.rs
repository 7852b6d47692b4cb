//! Where partitions begin and end, and what is in them.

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
/// How long a broker that has nothing waits for something.
const WAIT_MS: i32 = 300;
/// What it gives at once, and of one partition; a larger batch comes all the same if it is the first.
const FETCH_BYTES: i32 = 16 * 1024 * 1024;
const PARTITION_BYTES: i32 = 4 * 1024 * 1024;
/// From this version on a fetch names topics by id, and so never reads one that was made again.
const BY_ID: i16 = 13;

/// A partition of a topic.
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

/// An end of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Edge {
    Start,
    /// Before the first transaction that is open.
    Stable,
    End,
}

/// What came of reading a partition.
pub(crate) enum Read {
    Given(Fetched),
    /// It begins later, or ends sooner.
    OutOfRange,
    Failed(ImportError),
}

impl Kafka {
    /// That end of each of these partitions, from their leaders.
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

    /// What is committed in partitions of one leader, each with its topic's id and from an offset on. In their order: the first get most.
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
        // A broker that holds a client to a quota answers with nothing.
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
