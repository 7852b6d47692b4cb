//! Tests that a stopped node closes everything it opened, so that it can restart immediately in the same process.

use std::path::PathBuf;
use std::time::Duration;

use futures::future::join_all;
use meridian_sdk::{Client, ClientOptions};
use meridian_wire::v1;
use meridian_wire::v1::group_service_client::GroupServiceClient;
use meridian_wire::v1::queue_service_client::QueueServiceClient;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::kafka_client::add_kafka_listener;
use crate::subscribe::{AMPLE_CREDIT_BYTES, SubscriptionReader, from_earliest};
use crate::support::*;

const STREAM: &str = "orders";
/// A timeout that never expires during these tests.
const NEVER_REACHED_TIMEOUT_MS: u64 = 600_000;

/// A batch that is acknowledged once both regions have it.
fn two_region_batch(deadline_ms: u64) -> v1::PublishBatchesRequest {
    v1::PublishBatchesRequest {
        durability: Some(v1::Durability { level: v1::durability::Level::Regions.into(), regions: 2 }),
        deadline_ms,
        ..batch_request(STREAM, 0, batch_of(&["x"], None))
    }
}

/// Stops the node and checks that this process has no open files in its data directory.
async fn stop_and_check_closed(node: &mut TestNode) {
    node.request_stop();
    node.wait_stopped().await;
    let data_dir = node.config.data_dir().canonicalize().unwrap();
    let open_fd_entries = std::fs::read_dir("/proc/self/fd").unwrap();
    let descriptor_targets = open_fd_entries.filter_map(|entry| std::fs::read_link(entry.ok()?.path()).ok());
    let open_files: Vec<PathBuf> = descriptor_targets.filter(|file| file.starts_with(&data_dir)).collect();
    assert!(open_files.is_empty(), "still open after the stop: {open_files:?}");
}

async fn join_group(node: &TestNode, group: &str) {
    let request = v1::HeartbeatRequest {
        stream: Some(stream_ref(STREAM)),
        group: group.into(),
        member: "member".into(),
        session_timeout_ms: 60_000,
        ..v1::HeartbeatRequest::default()
    };
    wait_until("the member has the partition", async || {
        let response = GroupServiceClient::new(node.channel.clone()).heartbeat(request.clone()).await;
        response.is_ok_and(|response| response.into_inner().partitions.len() == 1)
    })
    .await;
}

async fn lease_event(node: &TestNode, queue: &str) {
    let request = v1::ReceiveRequest {
        stream: Some(stream_ref(STREAM)),
        group: queue.into(),
        worker: "worker".into(),
        wait_ms: 1_000,
        lease_ms: NEVER_REACHED_TIMEOUT_MS,
        ..v1::ReceiveRequest::default()
    };
    wait_until("the worker has a lease", async || {
        let response = QueueServiceClient::new(node.channel.clone()).receive(request.clone()).await;
        response.is_ok_and(|response| !response.into_inner().events.is_empty())
    })
    .await;
}

/// Opens a Kafka connection and completes one request on it.
async fn kafka_connection(node: &TestNode) -> TcpStream {
    // Length, ApiVersions, version 0, correlation id 7, empty client id.
    const API_VERSIONS_REQUEST: [u8; 14] = [0, 0, 0, 10, 0, 18, 0, 0, 0, 0, 0, 7, 0, 0];
    let mut connection = TcpStream::connect(node.config.listen.kafka.unwrap()).await.unwrap();
    connection.write_all(&API_VERSIONS_REQUEST).await.unwrap();
    let _length = connection.read_u32().await.unwrap();
    assert_eq!(connection.read_u32().await.unwrap(), 7);
    connection
}

/// Waits until the node serves `count` batches, and returns the open subscription.
async fn read_batches(node: &TestNode, count: usize) -> SubscriptionReader {
    let mut reader = SubscriptionReader::open(node, STREAM, from_earliest(), AMPLE_CREDIT_BYTES).await;
    let mut batches_read = 0;
    while batches_read < count {
        if let v1::subscribe_response::Response::Batch(_) = reader.next().await.unwrap() {
            batches_read += 1;
        }
    }
    reader
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarts_with_connected_peers_and_clients() {
    let mut nodes = TestNode::start_regions(&["us", "eu"], add_kafka_listener).await;
    let endpoints = vec![format!("http://{}", nodes[0].config.listen.client)];
    let admin = Client::connect(endpoints, ClientOptions::default()).unwrap().admin();
    wait_until("metering starts", async || admin.start_metering(Duration::from_secs(1)).await.is_ok()).await;
    nodes[0].create_stream(STREAM, 1).await;

    let mut published_batches = 0;
    let mut connections = Vec::new();
    for node_index in [1, 0] {
        for node in &nodes {
            let response = node.publish_batch(two_region_batch(60_000)).await.unwrap();
            assert_eq!(response.first.unwrap().missing_regions, 0, "the other region mirrors it");
            published_batches += 1;
        }
        let node = &mut nodes[node_index];
        join_group(node, &format!("group-{node_index}")).await;
        lease_event(node, &format!("queue-{node_index}")).await;
        connections.push((read_batches(node, published_batches).await, kafka_connection(node).await));

        stop_and_check_closed(node).await;
        node.restart().await;
        read_batches(node, published_batches).await;
    }
    drop(connections);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarts_while_publish_awaits_another_region() {
    let mut nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    nodes[0].create_stream(STREAM, 1).await;
    stop_and_check_closed(&mut nodes[1]).await;
    let requests = tokio_stream::once(two_region_batch(NEVER_REACHED_TIMEOUT_MS));
    let pending_publish = nodes[0].events().publish_batches(requests).await.unwrap();
    read_batches(&nodes[0], 1).await;

    stop_and_check_closed(&mut nodes[0]).await;
    drop(pending_publish);
    join_all(nodes.iter_mut().map(TestNode::restart)).await;
    read_batches(&nodes[1], 1).await;
}
