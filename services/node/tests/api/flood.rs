//! Tests that abandoned or unfinished requests do not hold on to memory or starve other clients.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::Body as _;
use meridian_node::config::ByteSize;
use meridian_types::limits::{BATCH_BYTES, CURSOR_LANES, PARTITIONS};
use meridian_types::{Cursor, Incarnation, Offset, Origin, Partition, RegionId, StreamId};
use meridian_wire::Reason::*;
use meridian_wire::{encode_grpc_frame, v1};
use tokio::sync::mpsc;
use tonic::Status;
use tonic::client::GrpcService as _;
use v1::subscribe_request::Request as RequestKind;
use v1::subscribe_start::From;

use crate::support::*;

const STREAM: &str = "orders";
const REQUEST_BYTES_METRIC: &str = "meridian_request_bytes_in_hand";
const MIB: usize = 1 << 20;

/// A request body that sends its parts and then never ends.
struct UnendingBody(VecDeque<Bytes>);

impl http_body::Body for UnendingBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<Bytes>, Status>>> {
        match self.0.pop_front() {
            Some(part) => Poll::Ready(Some(Ok(http_body::Frame::data(part)))),
            None => Poll::Pending,
        }
    }
}

/// Makes a call without tonic's client, whose buffers would distort the memory measurements.
async fn call_without_tonic_client(
    node: &TestNode,
    method: &str,
    parts: impl IntoIterator<Item = Bytes>,
) -> http::Response<tonic::body::Body> {
    let mut channel = node.connect();
    let request = http::Request::post(format!("/meridian.v1.EventService/{method}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(tonic::body::Body::new(UnendingBody(parts.into_iter().collect())))
        .unwrap();
    std::future::poll_fn(|context| channel.poll_ready(context)).await.unwrap();
    channel.call(request).await.unwrap()
}

/// Reads and discards `bytes` bytes of a response.
async fn discard_bytes(response: &mut http::Response<tonic::body::Body>, bytes: usize) {
    let mut received_bytes = 0;
    while received_bytes < bytes {
        let frame = std::future::poll_fn(|context| Pin::new(response.body_mut()).poll_frame(context)).await;
        received_bytes += frame.expect("the response continues").unwrap().into_data().expect("no end").len();
    }
}

fn start_low_memory_node() -> impl Future<Output = TestNode> {
    TestNode::start_with(|config| {
        config.limits.publish_bytes_in_flight = ByteSize::from_mib(16);
        config.limits.delivery_bytes_in_flight = ByteSize::from_mib(16);
    })
}

fn start_request(from: From, credit_bytes: u64) -> v1::SubscribeRequest {
    let stream = Some(stream_ref(STREAM));
    let start = v1::SubscribeStart { stream, from: Some(from), credit_bytes, ..Default::default() };
    v1::SubscribeRequest { request: Some(RequestKind::Start(start)) }
}

/// A complete request whose HTTP/2 stream is never closed releases its memory budget after a timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unfinished_publish_releases_its_budget() {
    let node = start_low_memory_node().await;
    node.create_stream(STREAM, 1).await;
    let request_message = publish_request(STREAM, vec![event_with_value(&"x".repeat(MIB - 1000))]);
    let responses = futures::future::join_all(
        (0..8).map(|_| call_without_tonic_client(&node, "Publish", [encode_grpc_frame(&request_message)])),
    );
    let wait_for_all_bytes = wait_until("all have come", async || {
        node.read_metric(REQUEST_BYTES_METRIC).await > 8 * (MIB as u64 - 1000)
    });
    let (responses, ()) = tokio::join!(responses, wait_for_all_bytes);
    for response in responses {
        let status = Status::from_header_map(response.headers()).expect("a refusal");
        assert_eq!(api_error(status).reason, Overloaded);
    }
    wait_until("all room is given back", async || node.read_metric(REQUEST_BYTES_METRIC).await == 0).await;
    assert_eq!(node.end_offset(STREAM, 0).await, 0, "what was not ended was not taken");
    node.publish_values(STREAM, 0, &["after"]).await;
}

/// The node itself must return DEADLINE_EXCEEDED for a request that is still incomplete at its deadline. A client can
/// receive that response, because the deadline may expire at the node slightly before it does at the client.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn incomplete_request_reports_deadline_exceeded() {
    let node = start_low_memory_node().await;
    let request_message = encode_grpc_frame(&publish_request(STREAM, vec![event_with_value("x")]));
    for method in ["Publish", "Subscribe"] {
        // Use h2 directly, because tonic's client would enforce the deadline itself.
        let stream = tokio::net::TcpStream::connect(node.config.listen.client).await.unwrap();
        let (mut client, connection) = h2::client::handshake(stream).await.unwrap();
        tokio::spawn(connection);
        let request = http::Request::post(format!("http://node/meridian.v1.EventService/{method}"))
            .header("grpc-timeout", "50m")
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())
            .unwrap();
        let (response, mut body) = client.send_request(request, false).unwrap();
        body.send_data(request_message.slice(..3), false).unwrap();
        let status = Status::from_header_map(response.await.unwrap().headers()).expect("a refusal");
        assert_eq!(api_error(status).reason, DeadlineExceeded, "{method}");
    }
}

fn resident_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let resident_kib_text =
        status.lines().find_map(|resident_kib_text| resident_kib_text.strip_prefix("VmRSS:")).unwrap();
    resident_kib_text.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
}

/// An idle gRPC stream must not keep the memory of the largest message that it once carried.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_streams_release_large_buffers() {
    const STREAM_PAIR_COUNT: usize = 64;
    let node = start_low_memory_node().await;
    node.create_stream(STREAM, 1).await;
    let values = vec!["y".repeat(MIB - 1000); 7];
    let values: Vec<&str> = values.iter().map(String::as_str).collect();
    node.publish_batch(batch_request(STREAM, 0, batch_of(&values, None))).await.unwrap();
    let batch = encode_grpc_frame(&batch_request(STREAM, 0, Bytes::from(vec![7; BATCH_BYTES])));
    let subscribe_frame = encode_grpc_frame(&start_request(From::Earliest(v1::Earliest {}), 1 << 30));

    let resident_bytes_before = resident_bytes();
    let mut idle_streams = Vec::new();
    for _ in 0..STREAM_PAIR_COUNT {
        let mut publisher = call_without_tonic_client(&node, "PublishBatches", [batch.clone()]).await;
        discard_bytes(&mut publisher, 1).await;
        let mut reader = call_without_tonic_client(&node, "Subscribe", [subscribe_frame.clone()]).await;
        discard_bytes(&mut reader, 7 * (MIB - 1000)).await;
        idle_streams.push((publisher, reader));
    }
    let growth_bytes = resident_bytes().saturating_sub(resident_bytes_before) as usize;
    let peak_message_bytes = STREAM_PAIR_COUNT * (BATCH_BYTES + 7 * MIB);
    assert!(
        growth_bytes < peak_message_bytes / 3,
        "{} MiB more for {STREAM_PAIR_COUNT} idle pairs of streams",
        growth_bytes / MIB
    );
    wait_until("no room is theirs", async || node.read_metric(REQUEST_BYTES_METRIC).await == 0).await;
}

/// Simulates a client that sends each event as its own batch while the disk is slow, so that many small HTTP/2 frames
/// wait in the flow-control window.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn accepts_many_small_batches_on_one_connection() {
    const BATCH_COUNT: usize = 8000;
    let node = start_low_memory_node().await;
    node.create_stream(STREAM, 1).await;
    // The large write blocks the stalled writer thread, and small writes queue behind it.
    let large_value = "x".repeat(100_000);
    let batches =
        [batch_of(&[&large_value], None)].into_iter().chain(vec![batch_of(&["x"], None); BATCH_COUNT]);
    let stall_guard = node.disk_staller.stall();
    let grpc_frames = batches.map(|batch| encode_grpc_frame(&batch_request(STREAM, 0, batch)));
    let mut responses = call_without_tonic_client(&node, "PublishBatches", grpc_frames).await;
    // The node stops reading batches once the maximum number are awaiting their responses.
    wait_until("they wait", async || node.read_metric(REQUEST_BYTES_METRIC).await > 1000 * 2048).await;
    drop(stall_guard);
    let mut bytes = Vec::new();
    let mut response_count = 0;
    while response_count <= BATCH_COUNT {
        let frame = std::future::poll_fn(|context| Pin::new(responses.body_mut()).poll_frame(context)).await;
        bytes
            .extend_from_slice(&frame.expect("the response continues").unwrap().into_data().expect("no end"));
        while let Some((head, payload)) = bytes.split_first_chunk::<5>()
            && let len = u32::from_be_bytes([head[1], head[2], head[3], head[4]]) as usize
            && payload.len() >= len
        {
            bytes.drain(..5 + len);
            response_count += 1;
        }
    }
    assert_eq!(node.end_offset(STREAM, 0).await, BATCH_COUNT as u64 + 1, "each was stored");
}

/// Subscriptions and admin calls keep working while publishes use all of `publish_bytes_in_flight`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exhausted_publish_memory_blocks_only_publishers() {
    let node = start_low_memory_node().await;
    node.create_stream(STREAM, 1).await;
    node.publish_values(STREAM, 0, &["first"]).await;
    let (requests, outgoing) = mpsc::channel(4);
    requests.send(start_request(From::Earliest(v1::Earliest {}), 0)).await.unwrap();
    let outgoing = tokio_stream::wrappers::ReceiverStream::new(outgoing);
    let mut responses = node.events().subscribe(outgoing).await.unwrap().into_inner();
    // Send only the length prefixes of two messages that together use the whole publish memory budget.
    let mut length_prefix = vec![0];
    length_prefix.extend_from_slice(&(8 * MIB as u32 - 64 * 1024).to_be_bytes());
    let length_prefix = Bytes::from(length_prefix);
    let blocking_publishes = futures::future::join_all(
        (0..2).map(|_| call_without_tonic_client(&node, "Publish", [length_prefix.clone()])),
    );
    let other_calls = async {
        wait_until("all room is taken", async || node.read_metric(REQUEST_BYTES_METRIC).await == 16 << 20)
            .await;
        requests
            .send(v1::SubscribeRequest { request: Some(RequestKind::Credit(v1::Credit { bytes: 1 << 20 })) })
            .await
            .unwrap();
        loop {
            let response = responses
                .message()
                .await
                .expect("the subscription continues")
                .expect("the subscription stays open");
            if let Some(v1::subscribe_response::Response::Batch(_)) = response.response {
                break;
            }
        }
        node.cluster().get_lag(v1::GetLagRequest {}).await.unwrap();
        assert!(node.health().await.is_some());
        assert_eq!(node.read_metric(REQUEST_BYTES_METRIC).await, 16 << 20, "all of that while it was full");
        let publish_result = node.publish(publish_request(STREAM, vec![event_with_value("x")])).await;
        assert_reason(publish_result, Overloaded, "a publish");
    };
    tokio::select! {
        () = other_calls => {}
        _ = blocking_publishes => panic!("the publishes timed out before the other checks finished"),
    }
    // A rejected request ends the subscription with its reason.
    let oversized_start = v1::SubscribeStart {
        stream: Some(v1::StreamRef { tenant: "x".repeat(3 * MIB), stream: "x".into() }),
        ..Default::default()
    };
    requests.send(v1::SubscribeRequest { request: Some(RequestKind::Start(oversized_start)) }).await.unwrap();
    let error = loop {
        match responses.message().await {
            Ok(response) => assert!(response.is_some(), "it ended as if all had been read"),
            Err(status) => break api_error(status),
        }
    };
    assert_eq!(error.reason, InvalidArgument);
}

/// A publish request with the maximum number of events or partitions succeeds, and afterwards releases all the memory
/// that it reserved.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn largest_publishes_succeed_and_release_memory_budget() {
    let node = start_low_memory_node().await;
    node.create_stream(STREAM, PARTITIONS).await;
    let one_event_per_partition =
        (0..PARTITIONS).map(|partition| v1::Event { partition: Some(partition), ..event_with_value("x") });
    let publish_requests = [
        publish_request(STREAM, one_event_per_partition.collect()),
        publish_request(STREAM, vec![v1::Event { partition: Some(3), ..v1::Event::default() }; 10_000]),
    ];
    for request_message in publish_requests {
        let events = request_message.events.len();
        let results = node.publish(request_message).await.unwrap();
        assert_eq!(results.iter().filter_map(published_position).count(), events);
    }
    wait_until("all room is given back", async || node.read_metric(REQUEST_BYTES_METRIC).await == 0).await;
}

/// A cursor with the maximum number of lanes uses memory for as long as its subscription is open.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_cursors_count_against_budget() {
    let node = start_low_memory_node().await;
    let stream = node.create_stream(STREAM, 1).await.id;
    let mut cursor = Cursor::start(StreamId(stream));
    for lane in 0..CURSOR_LANES as u32 {
        let origin = Origin { region: RegionId(1 + (lane >> 10) as u16), incarnation: Incarnation(1) };
        cursor.set(origin, Partition(lane & 1023), Offset(5));
    }
    let cursor = Bytes::from(cursor.to_bytes());
    let open_subscription = async || {
        let (requests, outgoing) = mpsc::channel(1);
        requests.send(start_request(From::Cursor(cursor.clone()), 1 << 20)).await.unwrap();
        let outgoing = tokio_stream::wrappers::ReceiverStream::new(outgoing);
        let mut responses = node.events().subscribe(outgoing).await.map_err(api_error)?.into_inner();
        // Wait for the subscription's first two messages, which report that it has started and caught up.
        for _ in 0..2 {
            responses.message().await.unwrap().unwrap();
        }
        Ok::<_, meridian_wire::ApiError>((requests, responses))
    };
    let mut readers = Vec::new();
    // Each cursor uses slightly more than 6 MiB of the 48 MiB budget.
    for _ in 0..7 {
        readers.push(open_subscription().await.unwrap());
    }
    assert_reason(open_subscription().await.map(|_| ()), Overloaded, "one too many");
    readers.pop();
    wait_until("its room is another's", async || open_subscription().await.is_ok()).await;
}
