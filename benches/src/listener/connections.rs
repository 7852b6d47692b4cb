//! Measures a node's memory use with many open Kafka connections.
//!
//! The benchmark sends Kafka requests over plain sockets, because librdkafka would need thousands of threads for this
//! many clients, and opens several connections per client. Afterwards, the benchmark checks that every connection is
//! still open.

use std::net::SocketAddr;

use futures::{StreamExt as _, TryStreamExt as _};
use kafka_protocol::messages::TopicName;
use kafka_protocol::protocol::StrBytes;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::net::TcpStream;

use super::raw_client;
use super::test_server::TestServer;
use crate::error::{BenchError, wrap_io_error};
use crate::figures::{BenchMeasurement, WorkloadScale};
use crate::plan::{PARTITIONS_PER_STREAM, TargetBound};
use crate::text::{format_count, format_mib};
use crate::usage::resident_bytes;

const CONNECTION_COUNT: u64 = 1_000;
const MAX_NODE_MEMORY_MIB: f64 = 100.0;
/// How many connections are opened concurrently. Kept below the listener's accept backlog.
const CONNECT_CONCURRENCY: usize = 64;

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
        raw_client::request_api_versions(connection).await?;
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

async fn connect_and_produce(
    address: SocketAddr,
    topic: &TopicName,
    connection_index: u64,
) -> Result<TcpStream, BenchError> {
    let mut connection = raw_client::connect(address, topic).await?;
    raw_client::produce(&mut connection, topic, connection_index, raw_client::build_batch(1)?).await?;
    Ok(connection)
}
