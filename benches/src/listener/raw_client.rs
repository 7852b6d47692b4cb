//! A minimal Kafka client on plain sockets, for loads on which a real client would need too many threads or too much
//! CPU time. Each connection has one request in flight.

use std::io::ErrorKind;
use std::net::SocketAddr;

use bytes::{BufMut as _, Bytes, BytesMut};
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{
    ApiVersionsRequest, MetadataRequest, ProduceRequest, RequestHeader, ResponseHeader, TopicName,
};
use kafka_protocol::protocol::{Decodable as _, Encodable as _, HeaderVersion, Request, StrBytes};
use meridian_batch::{BatchBuilder, Codec, Event};
use meridian_types::Timestamp;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::DEFAULT_STEP_TIMEOUT;
use crate::error::{BenchError, wrap_io_error};
use crate::plan::{PARTITIONS_PER_STREAM, VALUE_BYTES};

const API_VERSIONS_VERSION: i16 = 3;
const METADATA_API_VERSION: i16 = 12;
const PRODUCE_API_VERSION: i16 = 9;
const MAX_RESPONSE_BYTES: u32 = 64 << 20;

/// Connects and sends ApiVersions and Metadata, as a real client does.
pub async fn connect(address: SocketAddr, topic: &TopicName) -> Result<TcpStream, BenchError> {
    let mut connection =
        TcpStream::connect(address).await.map_err(wrap_io_error("connect to the Kafka listener"))?;
    request_api_versions(&mut connection).await?;
    let requested_topic = MetadataRequestTopic::default().with_name(Some(topic.clone()));
    let request = MetadataRequest::default().with_topics(Some(vec![requested_topic]));
    let metadata = send_request(&mut connection, METADATA_API_VERSION, &request).await?;
    check_error_code("Metadata", metadata.topics.first().map(|topic| topic.error_code))?;
    Ok(connection)
}

pub async fn request_api_versions(connection: &mut TcpStream) -> Result<(), BenchError> {
    // Kafka rejects an empty software name or version.
    let request = ApiVersionsRequest::default()
        .with_client_software_name(StrBytes::from_static_str("meridian-benches"))
        .with_client_software_version(StrBytes::from_static_str("1"));
    let response = send_request(connection, API_VERSIONS_VERSION, &request).await?;
    check_error_code("ApiVersions", Some(response.error_code))
}

/// Builds an uncompressed batch. Its events have the current time, because Kafka expires events by their timestamps.
pub fn build_batch(event_count: u64) -> Result<Bytes, BenchError> {
    let event = Event {
        value: Some(std::iter::repeat_with(rand::random::<u8>).take(VALUE_BYTES).collect()),
        timestamp: Timestamp(jiff::Timestamp::now().as_millisecond().cast_unsigned()),
        ..Event::default()
    };
    let mut batch = BatchBuilder::new(Codec::None);
    for _ in 0..event_count {
        batch.push(&event).map_err(codec_error)?;
    }
    batch.build().map_err(codec_error)
}

/// Produces a batch with `acks=all`. Consecutive values of `producer_index` select consecutive partitions.
pub async fn produce(
    connection: &mut TcpStream,
    topic: &TopicName,
    producer_index: u64,
    batch: Bytes,
) -> Result<(), BenchError> {
    let partition = PartitionProduceData::default()
        .with_index((producer_index % u64::from(PARTITIONS_PER_STREAM)) as i32)
        .with_records(Some(batch));
    let events = TopicProduceData::default().with_name(topic.clone()).with_partition_data(vec![partition]);
    let request = ProduceRequest::default()
        .with_acks(-1)
        .with_timeout_ms(DEFAULT_STEP_TIMEOUT.as_millis() as i32)
        .with_topic_data(vec![events]);
    let response = send_request(connection, PRODUCE_API_VERSION, &request).await?;
    let partition = response.responses.first().and_then(|topic| topic.partition_responses.first());
    check_error_code("Produce", partition.map(|partition| partition.error_code))
}

/// Fails unless `error_code` is 0. `None` means that the response omits the requested topic or partition.
pub fn check_error_code(api: &str, error_code: Option<i16>) -> Result<(), BenchError> {
    match error_code {
        Some(0) => Ok(()),
        Some(code) => {
            Err(BenchError::other(format!("the {api} request failed with Kafka error code {code}")))
        }
        None => Err(BenchError::other(format!("the {api} response omits the requested topic or partition"))),
    }
}

pub async fn send_request<R: Request>(
    connection: &mut TcpStream,
    version: i16,
    request: &R,
) -> Result<R::Response, BenchError> {
    let mut message = BytesMut::new();
    let header = RequestHeader::default().with_request_api_key(R::KEY).with_request_api_version(version);
    header.encode(&mut message, R::header_version(version)).map_err(codec_error)?;
    request.encode(&mut message, version).map_err(codec_error)?;
    let mut framed = Vec::new();
    framed.put_u32(message.len() as u32);
    framed.put(message);
    let response = timeout(DEFAULT_STEP_TIMEOUT, exchange_frames(connection, &framed))
        .await
        .unwrap_or_else(|elapsed| Err(std::io::Error::from(elapsed)));
    let mut response = response.map_err(wrap_io_error("get an answer of the Kafka listener"))?;
    ResponseHeader::decode(&mut response, R::Response::header_version(version)).map_err(codec_error)?;
    R::Response::decode(&mut response, version).map_err(codec_error)
}

async fn exchange_frames(connection: &mut TcpStream, request: &[u8]) -> std::io::Result<Bytes> {
    connection.write_all(request).await?;
    let length = connection.read_u32().await?.min(MAX_RESPONSE_BYTES) as usize;
    // `read_exact` would need a zeroed buffer, which is costly for large Fetch responses.
    let mut response = BytesMut::with_capacity(length);
    while response.len() < length {
        if connection.read_buf(&mut response).await? == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(response.freeze())
}

pub fn codec_error(error: impl std::fmt::Display) -> BenchError {
    BenchError::other(format!("a message of Kafka's protocol cannot be made or read: {error}"))
}
