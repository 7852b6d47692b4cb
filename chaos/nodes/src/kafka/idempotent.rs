//! The requests of clients without transactions: an idempotent producer, and a consumer that assigns its own partitions.

use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{
    DeleteGroupsRequest, GroupId, InitProducerIdRequest, OffsetCommitRequest, OffsetFetchRequest,
    ProduceRequest,
};
use kafka_protocol::records::Record;
use meridian_sdk::Event;

use super::producer::{PRODUCE_TIMEOUT_MS, encode_batches, transactional_record};
use super::{Client, Error, Target, TopicPartition, first_error};

/// Writes to one partition.
pub struct IdempotentProducer<'a> {
    client: Client<'a>,
    partition: TopicPartition,
    id: i64,
    epoch: i16,
    next_sequence: i32,
    acks: i16,
}

impl<'a> IdempotentProducer<'a> {
    pub async fn init(mut client: Client<'a>, partition: TopicPartition) -> Result<Self, Error> {
        let request = InitProducerIdRequest::default().with_transactional_id(None);
        let target = Target::Leader(partition.clone());
        let response = client.request(target, 4, &request, |response| response.error_code).await?;
        Ok(Self {
            client,
            partition,
            id: response.producer_id.0,
            epoch: response.producer_epoch,
            next_sequence: 0,
            acks: -1,
        })
    }

    /// Replaces the default of -1, which means `acks=all`.
    pub fn with_acks(self, acks: i16) -> Self {
        Self { acks, ..self }
    }

    /// Retries the same batch until it is acknowledged, or fails with an error that is not retriable.
    pub async fn send(&mut self, event: Event) -> Result<(), Error> {
        let batch = encode_batches(&[Record {
            transactional: false,
            producer_epoch: self.epoch,
            sequence: self.next_sequence,
            key: event.key,
            value: event.value,
            headers: event.headers.into_iter().map(|header| (header.key.into(), header.value)).collect(),
            ..transactional_record(self.id, 0, "")
        }]);
        self.next_sequence += 1;
        let data = PartitionProduceData::default().with_index(self.partition.index).with_records(Some(batch));
        let topic = TopicProduceData::default()
            .with_name(self.partition.topic_name())
            .with_partition_data(vec![data]);
        let request = ProduceRequest::default()
            .with_acks(self.acks)
            .with_timeout_ms(PRODUCE_TIMEOUT_MS)
            .with_topic_data(vec![topic]);
        loop {
            let response =
                self.client.request(Target::Leader(self.partition.clone()), 9, &request, |response| {
                    response.responses[0].partition_responses[0].error_code
                });
            match response.await {
                Err(error) if error.is_retriable() => {}
                result => return result.map(drop),
            }
        }
    }
}

impl Client<'_> {
    /// Commits for a group that has no members.
    pub async fn commit_offset(
        &mut self,
        group: &str,
        partition: &TopicPartition,
        offset: i64,
    ) -> Result<(), Error> {
        self.commit_with_metadata(group, partition, offset, "").await
    }

    pub async fn commit_with_metadata(
        &mut self,
        group: &str,
        partition: &TopicPartition,
        offset: i64,
        metadata: &str,
    ) -> Result<(), Error> {
        let commit = OffsetCommitRequestPartition::default()
            .with_committed_metadata(Some(metadata.to_owned().into()))
            .with_partition_index(partition.index)
            .with_committed_offset(offset);
        let topic = OffsetCommitRequestTopic::default()
            .with_name(partition.topic_name())
            .with_partitions(vec![commit]);
        let group = GroupId(group.to_owned().into());
        let request = OffsetCommitRequest::default().with_group_id(group.clone()).with_topics(vec![topic]);
        let response = self.request(Target::GroupCoordinator(group.0), 7, &request, |response| {
            response.topics[0].partitions[0].error_code
        });
        response.await.map(drop)
    }

    pub async fn delete_group(&mut self, group: &str) -> Result<(), Error> {
        let group = GroupId(group.to_owned().into());
        let request = DeleteGroupsRequest::default().with_groups_names(vec![group.clone()]);
        let response = self.request(Target::GroupCoordinator(group.0), 2, &request, |response| {
            response.results[0].error_code
        });
        response.await.map(drop)
    }

    /// Returns -1 if the group has not committed. Waits until no open transaction can change the offset.
    pub async fn committed_offset(&mut self, group: &str, partition: &TopicPartition) -> Result<i64, Error> {
        let topic = OffsetFetchRequestTopic::default()
            .with_name(partition.topic_name())
            .with_partition_indexes(vec![partition.index]);
        let group = GroupId(group.to_owned().into());
        let request = OffsetFetchRequest::default()
            .with_group_id(group.clone())
            .with_topics(Some(vec![topic]))
            .with_require_stable(true);
        let response = self.request(Target::GroupCoordinator(group.0), 7, &request, |response| {
            let partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
            first_error(partitions.map(|partition| partition.error_code).chain([response.error_code]))
        });
        Ok(response.await?.topics[0].partitions[0].committed_offset)
    }
}
