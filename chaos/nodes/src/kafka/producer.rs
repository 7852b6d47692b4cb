//! A transactional producer.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use bytes::{Bytes, BytesMut};
use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::txn_offset_commit_request::{
    TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use kafka_protocol::messages::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, EndTxnRequest, InitProducerIdRequest, ProduceRequest,
    ProducerId, TransactionalId, TxnOffsetCommitRequest,
};
use kafka_protocol::records::{Compression, Record, RecordBatchEncoder, RecordEncodeOptions, TimestampType};
use meridian_sdk::Event;
use tokio::time::Instant;

use super::consumer::INSTANCE_ID;
use super::{Client, Error, Member, Target, TopicPartition, first_error};

/// Shorter than the request timeout, so that the broker's own timeout errors arrive.
pub(super) const PRODUCE_TIMEOUT_MS: i32 = 3_000;
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(15);
/// Outlasts several failovers.
const SURVIVING_TRANSACTION_TIMEOUT: Duration = Duration::from_secs(60);

/// After an error, abort the transaction if the error allows it, and create a new producer.
pub struct Producer<'a> {
    /// The transactional id, without the workload's prefix.
    pub name: &'static str,
    pub created_at: Instant,
    /// Whether a delayed InitProducerId may still fence this producer.
    pub may_be_fenced: bool,
    client: Client<'a>,
    transactional_id: TransactionalId,
    id: ProducerId,
    epoch: i16,
    next_sequences: BTreeMap<TopicPartition, i32>,
}

impl<'a> Producer<'a> {
    /// Fences the previous producer with this id, and resolves its transaction. Without `--survive region`, each region
    /// has its own ids.
    pub async fn init(client: Client<'a>, name: &'static str) -> Result<Self, Error> {
        let transactional_id = TransactionalId(client.context.name(name).into());
        let mut producer = Self {
            name,
            created_at: Instant::now(),
            may_be_fenced: false,
            client,
            transactional_id,
            id: ProducerId(-1),
            epoch: -1,
            next_sequences: BTreeMap::new(),
        };
        producer.bump_epoch().await?;
        Ok(producer)
    }

    pub fn transaction_timeout(&self) -> Duration {
        if self.client.context.cluster.plan.survives_throughout() {
            SURVIVING_TRANSACTION_TIMEOUT
        } else {
            TRANSACTION_TIMEOUT
        }
    }

    pub fn region(&self) -> &'static str {
        self.client.region
    }

    fn coordinator(&self) -> Target {
        Target::TransactionCoordinator(self.transactional_id.0.clone())
    }

    async fn bump_epoch(&mut self) -> Result<(), Error> {
        let request = InitProducerIdRequest::default()
            .with_transactional_id(Some(self.transactional_id.clone()))
            .with_transaction_timeout_ms(self.transaction_timeout().as_millis() as i32)
            .with_producer_id(self.id)
            .with_producer_epoch(self.epoch);
        let target = self.coordinator();
        let response = self.client.request(target, 4, &request, |response| response.error_code).await?;
        self.may_be_fenced |= self.epoch < 0 && self.client.has_unanswered_request;
        (self.id, self.epoch) = (response.producer_id, response.producer_epoch);
        self.next_sequences.clear();
        self.client.has_unanswered_request = false;
        Ok(())
    }

    /// Starts a transaction that can write to `partitions`, which must be grouped by topic.
    pub async fn begin(&mut self, partitions: &[TopicPartition]) -> Result<(), Error> {
        // Without KIP-890, no broker can tell a delayed EndTxn or TxnOffsetCommit from one of the next transaction.
        // The Java client accepts that risk. This client fences such requests, so that every violation is the broker's.
        if self.client.has_unanswered_request {
            self.bump_epoch().await?;
        }
        let topics = partitions.chunk_by(|a, b| a.topic == b.topic).map(|partitions| {
            AddPartitionsToTxnTopic::default()
                .with_name(partitions[0].topic_name())
                .with_partitions(partitions.iter().map(|partition| partition.index).collect())
        });
        let request = AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(self.transactional_id.clone())
            .with_v3_and_below_producer_id(self.id)
            .with_v3_and_below_producer_epoch(self.epoch)
            .with_v3_and_below_topics(topics.collect());
        let target = self.coordinator();
        let response = self.client.request(target, 3, &request, |response| {
            let results =
                response.results_by_topic_v3_and_below.iter().flat_map(|topic| &topic.results_by_partition);
            first_error(results.map(|result| result.partition_error_code))
        });
        response.await.map(drop)
    }

    pub async fn send(&mut self, partition: &TopicPartition, values: &[String]) -> Result<(), Error> {
        self.send_events(partition, values.iter().cloned().map(Event::new).collect()).await
    }

    /// Sends one batch with `acks=all`. Retries keep its sequence numbers.
    pub async fn send_events(&mut self, partition: &TopicPartition, events: Vec<Event>) -> Result<(), Error> {
        let event_count = events.len() as i32;
        let next_sequence = self.next_sequences.entry(partition.clone()).or_default();
        let records = events.into_iter().zip(0_i32..).map(|(event, index)| Record {
            producer_epoch: self.epoch,
            sequence: *next_sequence + index,
            key: event.key,
            value: event.value,
            headers: event.headers.into_iter().map(|header| (header.key.into(), header.value)).collect(),
            ..transactional_record(self.id.0, index.into(), "")
        });
        let batch = encode_batches(&records.collect::<Vec<_>>());
        *next_sequence += event_count;
        let data = PartitionProduceData::default().with_index(partition.index).with_records(Some(batch));
        let topic =
            TopicProduceData::default().with_name(partition.topic_name()).with_partition_data(vec![data]);
        let request = ProduceRequest::default()
            .with_transactional_id(Some(self.transactional_id.clone()))
            .with_acks(-1)
            .with_timeout_ms(PRODUCE_TIMEOUT_MS)
            .with_topic_data(vec![topic]);
        let response = self.client.request(Target::Leader(partition.clone()), 9, &request, |response| {
            response.responses[0].partition_responses[0].error_code
        });
        response.await.map(drop)
    }

    /// Adds the member's position to the transaction.
    pub async fn send_offset(&mut self, member: &Member<'_>) -> Result<(), Error> {
        let request = AddOffsetsToTxnRequest::default()
            .with_transactional_id(self.transactional_id.clone())
            .with_producer_id(self.id)
            .with_producer_epoch(self.epoch)
            .with_group_id(member.group.clone());
        let target = self.coordinator();
        self.client.request(target, 3, &request, |response| response.error_code).await?;

        let partition = TxnOffsetCommitRequestPartition::default()
            .with_partition_index(member.partition.index)
            .with_committed_offset(member.position);
        let topic = TxnOffsetCommitRequestTopic::default()
            .with_name(member.partition.topic_name())
            .with_partitions(vec![partition]);
        let request = TxnOffsetCommitRequest::default()
            .with_transactional_id(self.transactional_id.clone())
            .with_producer_id(self.id)
            .with_producer_epoch(self.epoch)
            .with_group_id(member.group.clone())
            .with_generation_id_or_member_epoch(member.generation)
            .with_member_id(member.id.clone())
            .with_group_instance_id(Some(INSTANCE_ID.into()))
            .with_topics(vec![topic]);
        let response = self.client.request(member.coordinator(), 3, &request, |response| {
            response.topics[0].partitions[0].error_code
        });
        response.await.map(drop)
    }

    /// After an error, the transaction may or may not have committed.
    pub async fn commit(&mut self) -> Result<(), Error> {
        self.end(true).await
    }

    pub async fn abort(&mut self) -> Result<(), Error> {
        self.end(false).await
    }

    async fn end(&mut self, committed: bool) -> Result<(), Error> {
        let request = EndTxnRequest::default()
            .with_transactional_id(self.transactional_id.clone())
            .with_producer_id(self.id)
            .with_producer_epoch(self.epoch)
            .with_committed(committed);
        let target = self.coordinator();
        self.client.request(target, 3, &request, |response| response.error_code).await.map(drop)
    }
}

pub(super) fn transactional_record(producer_id: i64, offset: i64, value: &str) -> Record {
    Record {
        transactional: true,
        control: false,
        delete_horizon: false,
        partition_leader_epoch: -1,
        producer_id,
        producer_epoch: 0,
        timestamp_type: TimestampType::Creation,
        offset,
        sequence: 0,
        timestamp: UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as i64,
        key: None,
        value: Some(value.to_owned().into()),
        headers: Default::default(),
    }
}

pub(super) fn encode_batches(records: &[Record]) -> Bytes {
    let (mut batches, options) =
        (BytesMut::new(), RecordEncodeOptions { version: 2, compression: Compression::None });
    RecordBatchEncoder::encode(&mut batches, records, &options).expect("the records are small");
    batches.freeze()
}
