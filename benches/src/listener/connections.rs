//! Measures a node's memory use with many open Kafka connections.
//!
//! The benchmark sends Kafka requests over plain sockets, because librdkafka would need thousands of threads for this
//! many clients, and opens several connections per client. Afterwards, the benchmark checks that every connection is
//! still open.

use std::net::SocketAddr;

use bytes::{BufMut as _, Bytes, BytesMut};
use futures::{StreamExt as _, TryStreamExt as _};
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{
    ApiVersionsRequest, MetadataRequest, ProduceRequest, RequestHeader, ResponseHeader, TopicName,
};
use kafka_protocol::protocol::{Decodable as _, Encodable as _, HeaderVersion, Request, StrBytes};
use meridian_batch::{BatchBuilder, Codec, Event};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::test_server::TestServer;
use crate::DEFAULT_STEP_TIMEOUT;
use crate::error::{BenchError, wrap_io_error};
use crate::figures::{BenchMeasurement, WorkloadScale};
use crate::plan::{PARTITIONS_PER_STREAM, TargetBound, VALUE_BYTES};
use crate::text::{format_count, format_mib};
use crate::usage::resident_bytes;

const CONNECTION_COUNT: u64 = 1_000;
const MAX_NODE_MEMORY_MIB: f64 = 100.0;
/// How many connections are opened concurrently. Kept below the listener's accept backlog.
const CONNECT_CONCURRENCY: usize = 64;
const API_VERSIONS_VERSION: i16 = 3;
const METADATA_API_VERSION: i16 = 12;
const PRODUCE_API_VERSION: i16 = 9;
const MAX_RESPONSE_BYTES: u32 = 1 << 20;

/// Raises the open file limit of this process and its future children to the hard limit. The usual 1,024 is too low.
pub fn raise_open_file_limit() -> Result<(), BenchError> {
    let limit = getrlimit(Resource::Nofile);
    let setrlimit_result = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
    setrlimit_result.map_err(|error| wrap_io_error("raise the limit of open files")(error.into()))
}

/// Measures the extra memory used while the connections are open, after each has fetched metadata and produced once.
pub async fn measure(server: &TestServer<'_>, scale: WorkloadScale) -> Result<BenchMeasurement, BenchError> {
    let topic = server.new_topic().await?;
    let name = TopicName(StrBytes::from_string(topic.clone()));
    let open_connections = async |connections: u64| {
        let connect_futures = futures::stream::iter(0..connections)
            .map(|connection_index| connect_and_produce(server.broker.address, &name, connection_index));
        connect_futures.buffer_unordered(CONNECT_CONCURRENCY).try_collect::<Vec<_>>().await
    };
    let total_resident_bytes =
        || server.nodes.iter().map(|node| resident_bytes(node.pid)).sum::<Result<u64, _>>();
    // Write to each partition first, so that the memory that a partition allocates on first use is not attributed to
    // the connections.
    let (warm_up_connections, connections) =
        (u64::from(PARTITIONS_PER_STREAM), scale.scale_count(CONNECTION_COUNT));
    open_connections(warm_up_connections).await?;
    let rss_bytes_before = total_resident_bytes()? as f64;
    let mut sockets = open_connections(connections).await?;
    let rss_bytes_after = total_resident_bytes()? as f64;
    // A response proves that the connection stayed open.
    for connection in &mut sockets {
        send_request(connection, API_VERSIONS_VERSION, &ApiVersionsRequest::default()).await?;
    }
    drop(sockets);
    server.verify_and_sync(&topic, warm_up_connections + connections).await?;
    Ok(BenchMeasurement {
        label: format!(
            "MiB more with {} connections that have produced, compared with none",
            format_count(connections)
        ),
        measured_text: format!("{} MiB", format_mib(rss_bytes_after)),
        baseline_text: format!("{} MiB", format_mib(rss_bytes_before)),
        value_checked_against_target: (rss_bytes_after - rss_bytes_before) / f64::from(1 << 20),
        target_bound: Some(TargetBound::AtMost(MAX_NODE_MEMORY_MIB)),
    })
}

/// Connects and sends ApiVersions, Metadata and Produce, as a real client does.
async fn connect_and_produce(
    address: SocketAddr,
    topic: &TopicName,
    connection_index: u64,
) -> Result<TcpStream, BenchError> {
    let mut connection =
        TcpStream::connect(address).await.map_err(wrap_io_error("connect to the Kafka listener"))?;
    let api_versions_response =
        send_request(&mut connection, API_VERSIONS_VERSION, &ApiVersionsRequest::default()).await?;
    let requested_topic = MetadataRequestTopic::default().with_name(Some(topic.clone()));
    let metadata = send_request(
        &mut connection,
        METADATA_API_VERSION,
        &MetadataRequest::default().with_topics(Some(vec![requested_topic])),
    )
    .await?;

    let mut batch = BatchBuilder::new(Codec::None);
    batch
        .push(&Event { value: Some(vec![0; VALUE_BYTES].into()), ..Event::default() })
        .map_err(codec_error)?;
    let partition = PartitionProduceData::default()
        .with_index((connection_index % u64::from(PARTITIONS_PER_STREAM)) as i32)
        .with_records(Some(batch.build().map_err(codec_error)?));
    let events = TopicProduceData::default().with_name(topic.clone()).with_partition_data(vec![partition]);
    let request =
        ProduceRequest::default().with_acks(-1).with_timeout_ms(DEFAULT_STEP_TIMEOUT.as_millis() as i32);
    let produce_response =
        send_request(&mut connection, PRODUCE_API_VERSION, &request.with_topic_data(vec![events])).await?;

    let mut error_codes = vec![api_versions_response.error_code];
    error_codes.extend(metadata.topics.iter().map(|topic| topic.error_code));
    error_codes.extend(
        produce_response
            .responses
            .iter()
            .flat_map(|topic| &topic.partition_responses)
            .map(|response| response.error_code),
    );
    if error_codes != [0; 3] {
        return Err(BenchError::other(format!(
            "ApiVersions, Metadata and Produce are answered with the errors {error_codes:?}"
        )));
    }
    Ok(connection)
}

async fn send_request<R: Request>(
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
    let exchange = async {
        connection.write_all(&framed).await?;
        let mut response = vec![0; connection.read_u32().await?.min(MAX_RESPONSE_BYTES) as usize];
        connection.read_exact(&mut response).await?;
        Ok(Bytes::from(response))
    };
    let response = timeout(DEFAULT_STEP_TIMEOUT, exchange)
        .await
        .unwrap_or_else(|elapsed| Err(std::io::Error::from(elapsed)));
    let mut response = response.map_err(wrap_io_error("get an answer of the Kafka listener"))?;
    ResponseHeader::decode(&mut response, R::Response::header_version(version)).map_err(codec_error)?;
    R::Response::decode(&mut response, version).map_err(codec_error)
}

fn codec_error(error: impl std::fmt::Display) -> BenchError {
    BenchError::other(format!("a message of Kafka's protocol cannot be made or read: {error}"))
}
