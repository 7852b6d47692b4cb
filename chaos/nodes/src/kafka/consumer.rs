//! Fetching with `isolation.level=read_committed`, and membership of a classic consumer group.

use std::collections::BTreeSet;

use bytes::{Buf as _, Bytes, BytesMut};
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::{
    ConsumerProtocolAssignment, ConsumerProtocolSubscription, FetchRequest, GroupId, HeartbeatRequest,
    JoinGroupRequest, ListOffsetsRequest, SyncGroupRequest, consumer_protocol_assignment,
};
use kafka_protocol::protocol::{Encodable, StrBytes};
use kafka_protocol::records::{Record, RecordBatchDecoder};

use super::{Client, Error, Target, TopicPartition, first_error};
use crate::node::KAFKA_PORT;

pub const EARLIEST_TIMESTAMP: i64 = -2;
pub(super) const INSTANCE_ID: &str = "instance";
const SESSION_TIMEOUT_MS: i32 = 6_000;
const FETCH_WAIT_MS: i32 = 2_000;
const READ_COMMITTED: i8 = 1;
const ABORT_MARKER_KEY: &[u8] = &[0; 4];
/// Size of a batch's base offset and length, which the length does not include.
const BATCH_PREFIX_BYTES: usize = 12;
const LAST_OFFSET_DELTA_POSITION: usize = 23;

impl Client<'_> {
    /// Returns the offset of the first event with at least this timestamp.
    pub async fn list_offset(&mut self, partition: &TopicPartition, timestamp: i64) -> Result<i64, Error> {
        let query =
            ListOffsetsPartition::default().with_partition_index(partition.index).with_timestamp(timestamp);
        let topic =
            ListOffsetsTopic::default().with_name(partition.topic_name()).with_partitions(vec![query]);
        let request = ListOffsetsRequest::default().with_replica_id((-1).into()).with_topics(vec![topic]);
        let response = self.request(Target::Leader(partition.clone()), 6, &request, |response| {
            response.topics[0].partitions[0].error_code
        });
        Ok(response.await?.topics[0].partitions[0].offset)
    }

    /// Returns the offsets and values of the next committed events, and advances `position`.
    pub async fn fetch(
        &mut self,
        partition: &TopicPartition,
        position: &mut i64,
    ) -> Result<Vec<(i64, String)>, Error> {
        Ok(offsets_and_values(self.fetch_records(partition, position, FETCH_WAIT_MS).await?.0))
    }

    /// Returns the next committed events and the partition's end offset, and advances `position`.
    pub async fn fetch_records(
        &mut self,
        partition: &TopicPartition,
        position: &mut i64,
        max_wait_ms: i32,
    ) -> Result<(Vec<Record>, i64), Error> {
        let range = FetchPartition::default()
            .with_partition(partition.index)
            .with_fetch_offset(*position)
            .with_partition_max_bytes(1 << 20);
        let topic = FetchTopic::default().with_topic(partition.topic_name()).with_partitions(vec![range]);
        let request = FetchRequest::default()
            .with_isolation_level(READ_COMMITTED)
            .with_max_wait_ms(max_wait_ms)
            .with_min_bytes(1)
            .with_rack_id(self.rack.map(String::from).unwrap_or_default().into())
            .with_topics(vec![topic]);
        let target = match self.rack {
            Some(_) => Target::ReadReplica(partition.clone()),
            None => Target::Leader(partition.clone()),
        };
        let data = loop {
            let response = self.request(target.clone(), 12, &request, |response| {
                let partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
                first_error(partitions.map(|partition| partition.error_code).chain([response.error_code]))
            });
            let data = response.await?.responses.pop().and_then(|mut topic| topic.partitions.pop());
            let data = data.unwrap_or_default();
            let mut nodes = self.context.cluster.nodes.iter();
            let Some(replica) =
                nodes.find(|node| i32::try_from(node.id) == Ok(data.preferred_read_replica.0))
            else {
                break data;
            };
            self.context.count("kafka: fetch redirected");
            self.routes.insert(target.clone(), (replica.host, KAFKA_PORT).into());
        };
        let end = data.high_watermark;
        Ok((committed_events(data, position)?, end))
    }
}

fn offsets_and_values(records: Vec<Record>) -> Vec<(i64, String)> {
    let text = |value: Option<Bytes>| String::from_utf8_lossy(&value.unwrap_or_default()).into_owned();
    records.into_iter().map(|record| (record.offset, text(record.value))).collect()
}

fn committed_events(data: PartitionData, position: &mut i64) -> Result<Vec<Record>, Error> {
    let (mut batches, mut aborted) =
        (data.records.unwrap_or_default(), data.aborted_transactions.unwrap_or_default());
    let (mut events, mut aborted_producers, mut next_offset) = (Vec::new(), BTreeSet::new(), *position);
    while let Some(mut prefix) = batches.get(..BATCH_PREFIX_BYTES) {
        let (base_offset, size) = (prefix.get_i64(), BATCH_PREFIX_BYTES + prefix.get_u32() as usize);
        // A response can end with a partial batch.
        if size > batches.len() {
            break;
        }
        let batch = batches.split_to(size);
        let records = RecordBatchDecoder::decode(&mut batch.clone()).map_err(Error::malformed)?.records;
        let last_offset = base_offset + i64::from(batch.slice(LAST_OFFSET_DELTA_POSITION..).get_i32());
        let started = aborted.extract_if(.., |transaction| transaction.first_offset <= last_offset);
        aborted_producers.extend(started.map(|transaction| transaction.producer_id.0));
        for record in records {
            let is_aborted = record.transactional && aborted_producers.contains(&record.producer_id);
            if record.control && record.key.as_deref() == Some(ABORT_MARKER_KEY) {
                aborted_producers.remove(&record.producer_id);
            } else if !record.control && !is_aborted && record.offset >= next_offset {
                events.push(record);
            }
        }
        next_offset = next_offset.max(last_offset + 1);
    }
    *position = next_offset;
    Ok(events)
}

/// The only member of a group that reads one partition. It is a static member, so it replaces its predecessor at once.
/// After an error, join again.
pub struct Member<'a> {
    client: Client<'a>,
    pub(super) group: GroupId,
    pub(super) id: StrBytes,
    pub(super) generation: i32,
    pub(super) partition: TopicPartition,
    pub position: i64,
}

impl<'a> Member<'a> {
    pub async fn join(mut client: Client<'a>, group: &str, partition: TopicPartition) -> Result<Self, Error> {
        let group = GroupId(group.to_owned().into());
        let coordinator = Target::GroupCoordinator(group.0.clone());
        let subscription =
            ConsumerProtocolSubscription::default().with_topics(vec![partition.topic_name().0]);
        let protocol = JoinGroupRequestProtocol::default()
            .with_name("range".into())
            .with_metadata(encode_version_0(&subscription));
        let request = JoinGroupRequest::default()
            .with_group_id(group.clone())
            .with_group_instance_id(Some(INSTANCE_ID.into()))
            .with_session_timeout_ms(SESSION_TIMEOUT_MS)
            .with_rebalance_timeout_ms(SESSION_TIMEOUT_MS)
            .with_protocol_type("consumer".into())
            .with_protocols(vec![protocol]);
        let joined = client.request(coordinator.clone(), 5, &request, |response| response.error_code).await?;
        let (id, generation) = (joined.member_id, joined.generation_id);

        let topic = consumer_protocol_assignment::TopicPartition::default()
            .with_topic(partition.topic_name())
            .with_partitions(vec![partition.index]);
        let assignment =
            encode_version_0(&ConsumerProtocolAssignment::default().with_assigned_partitions(vec![topic]));
        let own_assignment = SyncGroupRequestAssignment::default()
            .with_member_id(id.clone())
            .with_assignment(assignment.clone());
        let request = SyncGroupRequest::default()
            .with_group_id(group.clone())
            .with_group_instance_id(Some(INSTANCE_ID.into()))
            .with_generation_id(generation)
            .with_member_id(id.clone())
            .with_assignments(if joined.leader == id { vec![own_assignment] } else { Vec::new() });
        if client.request(coordinator, 3, &request, |response| response.error_code).await?.assignment
            != assignment
        {
            return Err(Error::malformed("the assignment differs from that of the group's leader"));
        }
        let mut member = Self { client, group, id, generation, partition, position: 0 };
        member.rewind().await?;
        Ok(member)
    }

    pub(super) fn coordinator(&self) -> Target {
        Target::GroupCoordinator(self.group.0.clone())
    }

    /// Returns to the committed offset, once no open transaction can change it.
    pub async fn rewind(&mut self) -> Result<(), Error> {
        self.position = self.client.committed_offset(self.group.0.as_str(), &self.partition).await?.max(0);
        Ok(())
    }

    /// Sends a heartbeat, and returns the next values.
    pub async fn poll(&mut self, max_events: usize) -> Result<Vec<String>, Error> {
        let request = HeartbeatRequest::default()
            .with_group_id(self.group.clone())
            .with_group_instance_id(Some(INSTANCE_ID.into()))
            .with_generation_id(self.generation)
            .with_member_id(self.id.clone());
        let target = self.coordinator();
        self.client.request(target, 3, &request, |response| response.error_code).await?;
        let events = self.client.fetch(&self.partition, &mut self.position).await?;
        if let Some((offset, _)) = events.get(max_events) {
            self.position = *offset;
        }
        Ok(events.into_iter().take(max_events).map(|(_, value)| value).collect())
    }
}

/// Encodes a message of the consumer protocol, which starts with its version.
fn encode_version_0(message: &impl Encodable) -> Bytes {
    let mut bytes = BytesMut::zeroed(2);
    message.encode(&mut bytes, 0).expect("version 0 has every field that is set");
    bytes.freeze()
}

#[cfg(test)]
mod tests {
    use kafka_protocol::messages::ProducerId;
    use kafka_protocol::messages::fetch_response::AbortedTransaction;

    use super::*;
    use crate::kafka::producer::{encode_batches, transactional_record as record};

    #[test]
    fn skips_markers_aborted_events_and_a_partial_batch() {
        let marker = |offset, kind: u8| Record {
            control: true,
            key: Some(vec![0, 0, 0, kind].into()),
            ..record(7, offset, "")
        };
        let batches = encode_batches(&[
            record(7, 0, "already read"),
            record(7, 1, "before"),
            marker(2, 1),
            record(7, 3, "aborted"),
            record(8, 4, "other"),
            marker(5, 0),
            record(7, 6, "after"),
            record(7, 7, "partial"),
        ]);
        let aborted = AbortedTransaction::default().with_producer_id(ProducerId(7)).with_first_offset(3);
        let data = PartitionData::default()
            .with_records(Some(batches.slice(..batches.len() - 1)))
            .with_aborted_transactions(Some(vec![aborted]));
        let mut position = 1;
        let events = offsets_and_values(committed_events(data, &mut position).unwrap());
        assert_eq!(events, [(1, "before".to_owned()), (4, "other".to_owned()), (6, "after".to_owned())]);
        assert_eq!(position, 7);
    }
}
