//! A minimal Kafka client for partition 0 of a topic. It does not retry, so tests see every response.

use bytes::{BufMut as _, Bytes, BytesMut};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{
    FetchRequest, ListOffsetsRequest, ProduceRequest, RequestHeader, ResponseHeader, TopicName,
};
use kafka_protocol::protocol::{Decodable, Encodable as _, HeaderVersion, Request, StrBytes};
use meridian_batch::{BatchView, layout};
use meridian_node::config::NodeConfig;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::support::{TEST_TIMEOUT, TestNode};

const PRODUCE_VERSION: i16 = 9;

/// Gives a node a Kafka listener.
pub fn add_kafka_listener(config: &mut NodeConfig) {
    let used_addresses = [config.listen.client, config.listen.peer, config.listen.admin];
    let ports = meridian_node::ports::reserve_free_ports(used_addresses.len() + 1).unwrap();
    let mut addresses = ports.into_iter().map(|port| std::net::SocketAddr::from(([127, 0, 0, 1], port)));
    config.listen.kafka = addresses.find(|address| !used_addresses.contains(address));
}

pub fn to_topic_name(topic_name: &'static str) -> TopicName {
    TopicName(StrBytes::from_static_str(topic_name))
}

/// A single connection to a node's Kafka listener.
pub struct KafkaClient(TcpStream);

impl KafkaClient {
    pub async fn connect(node: &TestNode) -> Self {
        Self::connect_to(node.config.listen.kafka.unwrap()).await
    }

    pub async fn connect_to(address: std::net::SocketAddr) -> Self {
        Self(TcpStream::connect(address).await.unwrap())
    }

    async fn send<R: Request>(&mut self, version: i16, request: R) {
        let header = RequestHeader::default().with_request_api_key(R::KEY).with_request_api_version(version);
        let mut body = BytesMut::new();
        header.encode(&mut body, R::header_version(version)).unwrap();
        request.encode(&mut body, version).unwrap();
        let mut frame = BytesMut::new();
        frame.put_u32(u32::try_from(body.len()).unwrap());
        frame.put(body);
        self.0.write_all(&frame).await.unwrap();
    }

    async fn receive<A: Decodable + HeaderVersion>(&mut self, version: i16) -> A {
        let response_len =
            timeout(TEST_TIMEOUT, self.0.read_u32()).await.expect("a response in time").unwrap();
        let mut frame = vec![0; response_len as usize];
        self.0.read_exact(&mut frame).await.unwrap();
        let mut frame = Bytes::from(frame);
        ResponseHeader::decode(&mut frame, A::header_version(version)).unwrap();
        A::decode(&mut frame, version).unwrap()
    }

    pub async fn call<R: Request>(&mut self, version: i16, request: R) -> R::Response {
        self.send(version, request).await;
        self.receive(version).await
    }

    /// Waits until the node closes the connection or sends something. Returns whether it closed it.
    pub async fn is_closed(&mut self) -> bool {
        timeout(TEST_TIMEOUT, self.0.read_u8()).await.expect("a response in time").is_err()
    }

    /// Sends a batch without waiting for the response.
    pub async fn send_produce(&mut self, topic_name: &'static str, batch: Bytes, acks: i16, timeout_ms: i32) {
        let partition = PartitionProduceData::default().with_records(Some(batch));
        let topic_data = TopicProduceData::default()
            .with_name(to_topic_name(topic_name))
            .with_partition_data(vec![partition]);
        let request = ProduceRequest::default().with_acks(acks).with_timeout_ms(timeout_ms);
        self.send(PRODUCE_VERSION, request.with_topic_data(vec![topic_data])).await;
    }

    /// Receives the next produce response and returns its base offset.
    pub async fn receive_produce_response(&mut self) -> Result<i64, ResponseError> {
        let response: <ProduceRequest as Request>::Response = self.receive(PRODUCE_VERSION).await;
        let partition = &response.responses[0].partition_responses[0];
        ResponseError::try_from_code(partition.error_code).map_or(Ok(partition.base_offset), Err)
    }

    /// Produces with `acks=all`.
    pub async fn produce(
        &mut self,
        topic_name: &'static str,
        batch: Bytes,
        timeout_ms: i32,
    ) -> Result<i64, ResponseError> {
        self.send_produce(topic_name, batch, -1, timeout_ms).await;
        self.receive_produce_response().await
    }

    /// The base offsets of the batches that one fetch returns.
    pub async fn fetch(&mut self, topic_name: &'static str, offset: i64) -> Result<Vec<u64>, ResponseError> {
        let partition = FetchPartition::default().with_fetch_offset(offset).with_partition_max_bytes(1 << 20);
        let topic_request =
            FetchTopic::default().with_topic(to_topic_name(topic_name)).with_partitions(vec![partition]);
        let request =
            FetchRequest::default().with_max_wait_ms(5000).with_min_bytes(1).with_topics(vec![topic_request]);
        let partition = self.call(12, request).await.responses.remove(0).partitions.remove(0);
        let (mut records, mut base_offsets) = (partition.records.unwrap_or_default(), Vec::new());
        while !records.is_empty() {
            let batch_length = u32::from_be_bytes(
                records[layout::BATCH_LENGTH_POSITION..layout::LEADER_EPOCH_POSITION].try_into().unwrap(),
            );
            let batch = records.split_to(layout::LEADER_EPOCH_POSITION + batch_length as usize);
            base_offsets.push(BatchView::new(&batch).unwrap().base_offset().0);
        }
        ResponseError::try_from_code(partition.error_code).map_or(Ok(base_offsets), Err)
    }

    /// The offset at a timestamp, or at one of ListOffsets' special values.
    pub async fn offset_at(&mut self, topic_name: &'static str, timestamp: i64) -> i64 {
        let partition = ListOffsetsPartition::default().with_timestamp(timestamp);
        let topic_request =
            ListOffsetsTopic::default().with_name(to_topic_name(topic_name)).with_partitions(vec![partition]);
        let response = self.call(7, ListOffsetsRequest::default().with_topics(vec![topic_request])).await;
        let partition = &response.topics[0].partitions[0];
        assert_eq!(partition.error_code, 0);
        partition.offset
    }
}
