//! Measures a node's memory use with many open Kafka connections.
//!
//! The protocol is spoken directly, because as many librdkafka clients would need thousands of threads and several
//! connections each. Every connection is checked to be still open afterwards.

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

use super::side::Side;
use crate::PATIENCE;
use crate::error::{BenchError, io};
use crate::figures::{Figure, Part};
use crate::plan::{Bound, PARTITIONS, VALUE_BYTES};
use crate::text::{count, mib};
use crate::usage::resident;

const CONNECTIONS: u64 = 1_000;
const MOST_MIB: f64 = 100.0;
/// Kept below the listener's accept backlog.
const OPENED_AT_ONCE: usize = 64;
const API_VERSIONS: i16 = 3;
const METADATA: i16 = 12;
const PRODUCE: i16 = 9;
const MOST_ANSWERED: u32 = 1 << 20;

/// Raises the open file limit of this process and its future children to the hard limit. The usual 1,024 is too low.
pub fn allow_open_files() -> Result<(), BenchError> {
    let limit = getrlimit(Resource::Nofile);
    let raised = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
    raised.map_err(|error| io("raise the limit of open files")(error.into()))
}

/// Measures the extra memory used while the connections are open, after each has fetched metadata and produced once.
pub async fn measure(side: &Side<'_>, part: Part) -> Result<Figure, BenchError> {
    let topic = side.new_topic().await?;
    let name = TopicName(StrBytes::from_string(topic.clone()));
    let open = async |connections: u64| {
        let opening =
            futures::stream::iter(0..connections).map(|number| producer(side.broker.address, &name, number));
        opening.buffer_unordered(OPENED_AT_ONCE).try_collect::<Vec<_>>().await
    };
    let memory = || side.nodes.iter().map(|node| resident(node.pid)).sum::<Result<u64, _>>();
    // Write to each partition first, so that its one-off memory is not attributed to the connections.
    let (first, connections) = (u64::from(PARTITIONS), part.count(CONNECTIONS));
    open(first).await?;
    let before = memory()? as f64;
    let mut all = open(connections).await?;
    let with = memory()? as f64;
    // A response proves that the connection stayed open.
    for connection in &mut all {
        ask(connection, API_VERSIONS, &ApiVersionsRequest::default()).await?;
    }
    drop(all);
    side.end_load(&topic, first + connections).await?;
    Ok(Figure {
        what: format!("MiB more with {} connections that have produced, beside none", count(connections)),
        ours: format!("{} MiB", mib(with)),
        beside: format!("{} MiB", mib(before)),
        value: (with - before) / f64::from(1 << 20),
        bound: Some(Bound::AtMost(MOST_MIB)),
    })
}

/// Connects and sends ApiVersions, Metadata and Produce, as a real client does.
async fn producer(address: SocketAddr, topic: &TopicName, number: u64) -> Result<TcpStream, BenchError> {
    let mut connection = TcpStream::connect(address).await.map_err(io("connect to the Kafka listener"))?;
    let versions = ask(&mut connection, API_VERSIONS, &ApiVersionsRequest::default()).await?;
    let wanted = MetadataRequestTopic::default().with_name(Some(topic.clone()));
    let metadata =
        ask(&mut connection, METADATA, &MetadataRequest::default().with_topics(Some(vec![wanted]))).await?;

    let mut batch = BatchBuilder::new(Codec::None);
    batch.push(&Event { value: Some(vec![0; VALUE_BYTES].into()), ..Event::default() }).map_err(garbled)?;
    let partition = PartitionProduceData::default()
        .with_index((number % u64::from(PARTITIONS)) as i32)
        .with_records(Some(batch.build().map_err(garbled)?));
    let events = TopicProduceData::default().with_name(topic.clone()).with_partition_data(vec![partition]);
    let request = ProduceRequest::default().with_acks(-1).with_timeout_ms(PATIENCE.as_millis() as i32);
    let produced = ask(&mut connection, PRODUCE, &request.with_topic_data(vec![events])).await?;

    let mut codes = vec![versions.error_code];
    codes.extend(metadata.topics.iter().map(|topic| topic.error_code));
    codes.extend(
        produced.responses.iter().flat_map(|topic| &topic.partition_responses).map(|said| said.error_code),
    );
    if codes != [0; 3] {
        return Err(BenchError::wrong(format!(
            "ApiVersions, Metadata and Produce are answered with the errors {codes:?}"
        )));
    }
    Ok(connection)
}

async fn ask<R: Request>(
    connection: &mut TcpStream,
    version: i16,
    request: &R,
) -> Result<R::Response, BenchError> {
    let mut message = BytesMut::new();
    let header = RequestHeader::default().with_request_api_key(R::KEY).with_request_api_version(version);
    header.encode(&mut message, R::header_version(version)).map_err(garbled)?;
    request.encode(&mut message, version).map_err(garbled)?;
    let mut framed = Vec::new();
    framed.put_u32(message.len() as u32);
    framed.put(message);
    let exchange = async {
        connection.write_all(&framed).await?;
        let mut answer = vec![0; connection.read_u32().await?.min(MOST_ANSWERED) as usize];
        connection.read_exact(&mut answer).await?;
        Ok(Bytes::from(answer))
    };
    let answer = timeout(PATIENCE, exchange).await.unwrap_or_else(|late| Err(std::io::Error::from(late)));
    let mut answer = answer.map_err(io("get an answer of the Kafka listener"))?;
    ResponseHeader::decode(&mut answer, R::Response::header_version(version)).map_err(garbled)?;
    R::Response::decode(&mut answer, version).map_err(garbled)
}

fn garbled(why: impl std::fmt::Display) -> BenchError {
    BenchError::wrong(format!("a message of Kafka's protocol cannot be made or read: {why}"))
}
