//! Tests that invalid requests fail with the right code, reason and retry delay, and have no side effects.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use meridian_batch::layout::{
    ATTRIBUTES_POSITION, CRC_POSITION, LAST_OFFSET_DELTA_POSITION, RECORDS_COUNT_POSITION,
};
use meridian_batch::{BatchBuilder, BatchLimits, Codec};
use meridian_types::limits::{BATCH_BYTES, EVENT_BYTES, MESSAGE_BYTES_LABEL, PARTITIONS};
use meridian_types::{Cursor, StreamId};
use meridian_wire::Reason::{self, *};
use meridian_wire::v1;
use tonic::Code;
use tonic::client::GrpcService as _;

use crate::support::*;

const STREAM: &str = "orders";

/// Starts a node with a two-partition stream that has one event in partition 0.
async fn start_node() -> TestNode {
    let node = TestNode::start().await;
    node.create_stream(STREAM, 2).await;
    node.publish_values(STREAM, 0, &["first"]).await;
    node
}

async fn assert_nothing_stored(node: &TestNode, case: &str) {
    assert_eq!(
        (node.end_offset(STREAM, 0).await, node.end_offset(STREAM, 1).await),
        (1, 0),
        "{case} left a trace"
    );
}

fn durability_in_regions(region_count: u32) -> v1::Durability {
    v1::Durability { level: v1::durability::Level::Regions.into(), regions: region_count }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_invalid_names() {
    let node = start_node().await;
    let stream_reference =
        |tenant: &str, stream: &str| Some(v1::StreamRef { tenant: tenant.into(), stream: stream.into() });
    let long_name = "x".repeat(250);
    let cases: &[(Option<v1::StreamRef>, Reason)] = &[
        (stream_reference("default", "nope"), StreamNotFound),
        (stream_reference("default", ""), BadName),
        (stream_reference("default", "a/b"), BadName),
        (stream_reference("default", "-x"), BadName),
        (stream_reference("default", ".."), BadName),
        (stream_reference("default", "é"), BadName),
        (stream_reference("default", &long_name), BadName),
        (stream_reference("a b", STREAM), BadName),
        (stream_reference("nobody", STREAM), TenantNotFound),
        (None, InvalidArgument),
    ];
    for (stream, reason) in cases {
        let case_label = format!("{stream:?}");
        let events = vec![event_with_value("x")];
        let publish_message =
            v1::PublishRequest { stream: stream.clone(), events, ..v1::PublishRequest::default() };
        assert_reason(node.publish(publish_message).await, *reason, &case_label);
        let batch = v1::PublishBatchesRequest {
            stream: stream.clone(),
            ..batch_request(STREAM, 0, batch_of(&["x"], None))
        };
        assert_reason(node.publish_batch(batch).await, *reason, &case_label);
        let start_request = v1::SubscribeStart { stream: stream.clone(), ..v1::SubscribeStart::default() };
        let start_request =
            v1::SubscribeRequest { request: Some(v1::subscribe_request::Request::Start(start_request)) };
        let subscribe_result = node.events().subscribe(tokio_stream::once(start_request)).await;
        assert_reason(subscribe_result.map(|_| ()).map_err(api_error), *reason, &case_label);
        let get_result = node.streams().get_stream(v1::GetStreamRequest { stream: stream.clone() }).await;
        assert_reason(get_result.map_err(api_error), *reason, &case_label);
        let lanes = node
            .cluster()
            .list_lanes(v1::ListLanesRequest { stream: stream.clone(), this_node_only: false })
            .await;
        assert_reason(lanes.map_err(api_error), *reason, &case_label);
        let delete_result = node
            .streams()
            .delete_stream(v1::DeleteStreamRequest { stream: stream.clone(), timeout_ms: 0, stream_id: 0 })
            .await;
        assert_reason(delete_result.map_err(api_error), *reason, &case_label);
        if *reason != StreamNotFound {
            let settings = Some(v1::StreamSettings { partitions: 1, ..v1::StreamSettings::default() });
            let create_request = v1::CreateStreamRequest { stream: stream.clone(), settings, timeout_ms: 0 };
            assert_reason(
                node.streams().create_stream(create_request).await.map_err(api_error),
                *reason,
                &case_label,
            );
        }
        assert_nothing_stored(&node, &case_label).await;
    }
    let error = node.publish(publish_request("nope", vec![event_with_value("x")])).await.unwrap_err();
    assert_eq!(error.metadata["stream"], "nope");
    assert!(error.message.contains("meridian stream create nope --tenant default"), "{error}");
    for (tenant, reason) in [("a/b", BadName), ("nobody", TenantNotFound)] {
        let request = v1::InitProducerRequest { tenant: tenant.into() };
        assert_reason(node.events().init_producer(request).await.map_err(api_error), reason, tenant);
        let request = v1::ListStreamsRequest { tenant: tenant.into(), ..v1::ListStreamsRequest::default() };
        assert_reason(node.streams().list_streams(request).await.map_err(api_error), reason, tenant);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_invalid_partitions() {
    let node = start_node().await;
    for partitions in [0, PARTITIONS + 1, u32::MAX] {
        let settings = Some(v1::StreamSettings { partitions, ..v1::StreamSettings::default() });
        let create_request = v1::CreateStreamRequest {
            stream: Some(stream_ref("new")),
            settings: settings.clone(),
            timeout_ms: 0,
        };
        let result = node.streams().create_stream(create_request).await.map_err(api_error);
        let error = assert_reason(result, BadPartitionCount, "create");
        assert_eq!(error.metadata["limit"], "1024");
        let update_request = v1::UpdateStreamRequest {
            stream: Some(stream_ref(STREAM)),
            settings,
            expected_version: 0,
            has_region_retention: true,
            has_min_regions: true,
        };
        assert_reason(
            node.streams().update_stream(update_request).await.map_err(api_error),
            BadPartitionCount,
            "update",
        );
    }
    let create_request =
        v1::CreateStreamRequest { stream: Some(stream_ref("new")), settings: None, timeout_ms: 0 };
    assert_reason(
        node.streams().create_stream(create_request).await.map_err(api_error),
        InvalidArgument,
        "no settings",
    );
    let get_request = v1::GetStreamRequest { stream: Some(stream_ref("new")) };
    assert_reason(
        node.streams().get_stream(get_request).await.map_err(api_error),
        StreamNotFound,
        "it was not created",
    );
    node.create_stream("widest", PARTITIONS).await;

    for partition in [2, u32::MAX] {
        let error = assert_reason(
            node.publish_batch(batch_request(STREAM, partition, batch_of(&["x"], None))).await,
            NoSuchPartition,
            "batch",
        );
        assert_eq!((error.reason.code(), error.metadata["partitions"].as_str()), (Code::OutOfRange, "2"));
        let event = v1::Event { partition: Some(partition), ..event_with_value("x") };
        assert_reason(node.publish(publish_request(STREAM, vec![event])).await, NoSuchPartition, "publish");
    }
    assert_nothing_stored(&node, "a partition that is not there").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn enforces_per_stream_event_limit() {
    const MAX_EVENT_BYTES: usize = 3 << 20;
    let node = TestNode::start().await;
    let labels = [(MESSAGE_BYTES_LABEL.to_owned(), MAX_EVENT_BYTES.to_string())].into();
    let settings = Some(v1::StreamSettings { partitions: 1, labels, ..v1::StreamSettings::default() });
    let create_request =
        v1::CreateStreamRequest { stream: Some(stream_ref(STREAM)), settings, timeout_ms: 0 };
    node.streams().create_stream(create_request).await.unwrap();
    let build_request_of_size =
        |bytes: usize| publish_request(STREAM, vec![event_with_value(&"x".repeat(bytes))]);
    node.publish(build_request_of_size(MAX_EVENT_BYTES)).await.unwrap();
    let error = assert_reason(
        node.publish(build_request_of_size(MAX_EVENT_BYTES + 1)).await,
        EventTooLarge,
        "publish",
    );
    assert!(error.message.contains("3145728"), "{error}");
    assert_eq!(node.end_offset(STREAM, 0).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_oversized_events_and_batches() {
    let node = start_node().await;
    let value_at_limit = "x".repeat(EVENT_BYTES);
    let value_over_limit = format!("{value_at_limit}x");
    let mut loose_limits = BatchLimits {
        max_event_bytes: 64 << 20,
        max_batch_bytes: 64 << 20,
        max_uncompressed_bytes: 64 << 20,
        ..BatchLimits::DEFAULT
    };
    let build_batch = |codec, limits: BatchLimits, values: &[usize]| {
        let mut builder = BatchBuilder::new(codec).with_limits(limits);
        for &size in values {
            builder.push(&event(vec![b'x'; size])).unwrap();
        }
        builder.build().unwrap()
    };
    let error = assert_reason(
        node.publish(publish_request(STREAM, vec![event_with_value(&value_over_limit)])).await,
        EventTooLarge,
        "publish",
    );
    assert!(error.message.contains("1048576"), "{error}");
    let event_with_header = v1::Event {
        headers: vec![v1::Header { key: "h".into(), value: None }],
        ..event_with_value(&value_at_limit)
    };
    assert_reason(
        node.publish(publish_request(STREAM, vec![event_with_header])).await,
        EventTooLarge,
        "headers count",
    );
    let batch = build_batch(Codec::None, loose_limits, &[EVENT_BYTES + 1]);
    assert_reason(node.publish_batch(batch_request(STREAM, 0, batch)).await, EventTooLarge, "in a batch");

    // Test a batch just over the size limit, which validation catches, and one far over it, which is rejected while
    // being received.
    for last_event_bytes in [1 << 10, EVENT_BYTES] {
        let mut event_sizes = vec![EVENT_BYTES; BATCH_BYTES / EVENT_BYTES];
        event_sizes.push(last_event_bytes);
        let batch = build_batch(Codec::None, loose_limits, &event_sizes);
        assert!(batch.len() > BATCH_BYTES);
        assert_reason(node.publish_batch(batch_request(STREAM, 0, batch)).await, BatchTooLarge, "a batch");
        let events = event_sizes
            .iter()
            .map(|&size| v1::Event { partition: Some(0), ..event_with_value(&"x".repeat(size)) });
        let result = node.publish(publish_request(STREAM, events.collect())).await;
        assert_reason(result, BatchTooLarge, "a publish");
    }
    loose_limits.max_uncompressed_bytes = 512 << 20;
    for codec in [Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd] {
        let compression_bomb = build_batch(codec, loose_limits, &[33 << 20]);
        assert!(compression_bomb.len() < 4 << 20, "{codec} packs it into {}", compression_bomb.len());
        assert_reason(
            node.publish_batch(batch_request(STREAM, 0, compression_bomb)).await,
            BatchTooLarge,
            "a bomb",
        );
    }
    // An empty event is only two bytes on the wire, so a small request could otherwise expand into a large allocation
    // when decoded.
    let oversized_request = publish_request(STREAM, vec![v1::Event::default(); 10_001]);
    assert_reason(node.publish(oversized_request).await, InvalidArgument, "too many events");
    let headers = vec![v1::Header::default(); 1_000_000];
    let oversized_request = publish_request(STREAM, vec![v1::Event { headers, ..v1::Event::default() }]);
    assert_reason(node.publish(oversized_request).await, InvalidArgument, "too many headers");
    let labels = (0..200_000).map(|n| (n.to_string(), String::new())).collect();
    let settings = Some(v1::StreamSettings { partitions: 1, labels, ..v1::StreamSettings::default() });
    let create_request =
        v1::CreateStreamRequest { stream: Some(stream_ref("labels")), settings, timeout_ms: 0 };
    node.streams().create_stream(create_request).await.expect_err("too many labels");
    assert_nothing_stored(&node, "something too large").await;

    let event = v1::Event { partition: Some(1), ..event_with_value(&value_at_limit) };
    assert!(node.publish(publish_request(STREAM, vec![event])).await.is_ok(), "at the limit");
    assert!(
        node.publish_batch(batch_request(
            STREAM,
            1,
            build_batch(Codec::Zstd, BatchLimits::DEFAULT, &[EVENT_BYTES; 7])
        ))
        .await
        .is_ok()
    );
    assert_eq!(node.end_offset(STREAM, 1).await, 8);
}

/// Recomputes the CRC after a batch has been tampered with.
fn recompute_crc(batch: &mut [u8]) {
    let crc = crc32c::crc32c(&batch[ATTRIBUTES_POSITION..]);
    batch[CRC_POSITION..CRC_POSITION + 4].copy_from_slice(&crc.to_be_bytes());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_truncated_and_malformed_batches() {
    let node = start_node().await;
    let valid_batch = batch_of(&["a", "b", "c"], None);
    let modify_batch = |change: &dyn Fn(&mut Vec<u8>)| {
        let mut batch = valid_batch.to_vec();
        change(&mut batch);
        Bytes::from(batch)
    };
    let cases = [
        ("nothing at all", Bytes::new()),
        ("cut in the header", valid_batch.slice(..40)),
        ("cut at the end", valid_batch.slice(..valid_batch.len() - 1)),
        ("one byte more", modify_batch(&|b| b.push(0))),
        ("two batches", modify_batch(&|b| b.extend_from_slice(&valid_batch))),
        ("a flipped bit", modify_batch(&|b| *b.last_mut().unwrap() ^= 1)),
        (
            "a wrong count",
            modify_batch(&|b| {
                b[RECORDS_COUNT_POSITION + 3] = 4;
                b[LAST_OFFSET_DELTA_POSITION + 3] = 3;
                recompute_crc(b);
            }),
        ),
        (
            "no events",
            modify_batch(&|b| {
                b[RECORDS_COUNT_POSITION + 3] = 0;
                recompute_crc(b);
            }),
        ),
        (
            "an unknown codec",
            modify_batch(&|b| {
                b[ATTRIBUTES_POSITION + 1] = 7;
                recompute_crc(b);
            }),
        ),
        (
            "a codec that it is not packed with",
            modify_batch(&|b| {
                b[ATTRIBUTES_POSITION + 1] = 4;
                recompute_crc(b);
            }),
        ),
        (
            "a transaction",
            modify_batch(&|b| {
                b[ATTRIBUTES_POSITION + 1] = 1 << 4;
                recompute_crc(b);
            }),
        ),
        (
            "a control batch",
            modify_batch(&|b| {
                b[ATTRIBUTES_POSITION + 1] = 1 << 5;
                recompute_crc(b);
            }),
        ),
        (
            "half a producer",
            modify_batch(&|b| {
                b[meridian_batch::layout::PRODUCER_ID_POSITION..][..8].copy_from_slice(&5i64.to_be_bytes());
                recompute_crc(b);
            }),
        ),
        ("no batch", Bytes::from(vec![0xff; 300])),
    ];
    for (case, batch) in cases {
        assert_reason(node.publish_batch(batch_request(STREAM, 0, batch)).await, BadBatch, case);
        assert_nothing_stored(&node, case).await;
    }
    // A bad batch does not end the call, and later batches are accepted.
    let requests =
        [valid_batch.slice(..20), valid_batch.clone(), valid_batch.slice(..70), valid_batch.clone()];
    let requests: Vec<_> = (0..)
        .zip(requests)
        .map(|(id, batch)| v1::PublishBatchesRequest { request_id: id, ..batch_request(STREAM, 0, batch) })
        .collect();
    let mut responses =
        node.events().publish_batches(tokio_stream::iter(requests)).await.unwrap().into_inner();
    let mut accepted_offsets = Vec::new();
    while let Some(response) = responses.message().await.unwrap() {
        if let Some(v1::publish_batches_response::Result::Published(published)) = response.result {
            accepted_offsets.push((response.request_id, published.first.unwrap().offset));
        }
    }
    accepted_offsets.sort_unstable();
    assert_eq!(accepted_offsets, [(1, 1), (3, 4)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_unsupported_durability() {
    let node = start_node().await;
    // The cluster has only one region.
    for durability in [durability_in_regions(2), durability_in_regions(5)] {
        let request = v1::PublishRequest {
            durability: Some(durability),
            ..publish_request(STREAM, vec![event_with_value("x")])
        };
        let error = assert_reason(node.publish(request).await, DurabilityUnavailable, "publish");
        assert_eq!(error.reason.code(), Code::Unimplemented);
        let batch = v1::PublishBatchesRequest {
            durability: Some(durability),
            ..batch_request(STREAM, 0, batch_of(&["x"], None))
        };
        assert_reason(node.publish_batch(batch).await, DurabilityUnavailable, "batch");
    }
    for durability in [
        v1::Durability { level: v1::durability::Level::Region.into(), regions: 2 },
        v1::Durability { level: 9, regions: 0 },
        v1::Durability { level: 0, regions: 3 },
        durability_in_regions(0),
    ] {
        let request = v1::PublishRequest {
            durability: Some(durability),
            ..publish_request(STREAM, vec![event_with_value("x")])
        };
        let error = node.publish(request).await.expect_err("the request cannot be honoured");
        assert!(matches!(error.reason, InvalidArgument | DurabilityUnavailable), "{error}");
    }
    assert_nothing_stored(&node, "a durability").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_invalid_and_foreign_cursors() {
    let node = start_node().await;
    let other_stream_id = node.create_stream("other", 1).await.id;
    let valid_cursor = Cursor::start(StreamId(other_stream_id - 1)).to_bytes();
    let mut corrupted_cursor = valid_cursor.clone();
    corrupted_cursor[3] ^= 1;
    let mut future_version_cursor = valid_cursor.clone();
    future_version_cursor[0] = 9;
    let cases = [
        ("of another stream", Cursor::start(StreamId(other_stream_id)).to_bytes()),
        ("cut", valid_cursor[..valid_cursor.len() - 1].to_vec()),
        ("flipped", corrupted_cursor),
        ("newer", future_version_cursor),
        ("none", Vec::new()),
        ("garbage", vec![1; 4000]),
    ];
    for (case, cursor) in cases {
        let start_request = v1::SubscribeStart {
            stream: Some(stream_ref(STREAM)),
            from: Some(v1::subscribe_start::From::Cursor(cursor.into())),
            credit_bytes: 1,
            ..v1::SubscribeStart::default()
        };
        let start_request =
            v1::SubscribeRequest { request: Some(v1::subscribe_request::Request::Start(start_request)) };
        let subscribe_result = node.events().subscribe(tokio_stream::once(start_request)).await;
        assert_reason(subscribe_result.map(|_| ()).map_err(api_error), BadCursor, case);
    }
    let bad_token_request =
        v1::ListStreamsRequest { page_token: "a/b".into(), ..v1::ListStreamsRequest::default() };
    assert_reason(
        node.streams().list_streams(bad_token_request).await.map_err(api_error),
        InvalidArgument,
        "page token",
    );
    let credit_message = v1::subscribe_request::Request::Credit(v1::Credit { bytes: 5 });
    let credit_request = v1::SubscribeRequest { request: Some(credit_message) };
    let subscribe_result = node.events().subscribe(tokio_stream::once(credit_request)).await;
    assert_reason(
        subscribe_result.map(|_| ()).map_err(api_error),
        InvalidArgument,
        "credit before the start",
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_out_of_sequence_and_fenced_producers() {
    let node = start_node().await;
    let id = node.init_producer().await;
    assert_ne!(id, node.init_producer().await, "each gets its own");
    let publish_as_producer = |values: &'static [&'static str], epoch, sequence| {
        node.publish_batch(batch_request(STREAM, 1, batch_of(values, Some((id, epoch, sequence)))))
    };
    assert_reason(publish_as_producer(&["x"], 0, 3).await, ProducerExpired, "nothing is known of it");
    assert_nothing_stored(&node, "an unknown producer").await;

    let first_batch = publish_as_producer(&["a", "b"], 0, 0).await.unwrap();
    assert_eq!(
        (first_batch.first.as_ref().unwrap().offset, first_batch.events, first_batch.duplicate),
        (0, 2, false)
    );
    let second_batch = publish_as_producer(&["c"], 0, 2).await.unwrap();
    assert_eq!(second_batch.first.as_ref().unwrap().offset, 2);
    for sequence in [0, 1, 4, i32::MAX] {
        let error = assert_reason(
            publish_as_producer(&["x", "y", "z"], 0, sequence).await,
            OutOfSequence,
            "a gap or an overlap",
        );
        assert_eq!(
            (error.reason.code(), error.metadata["expected"].as_str()),
            (Code::FailedPrecondition, "3")
        );
    }
    let retry_result = publish_as_producer(&["a", "b"], 0, 0).await.unwrap();
    assert!(retry_result.duplicate && retry_result.first == first_batch.first, "{retry_result:?}");
    assert_eq!(node.end_offset(STREAM, 1).await, 3);

    assert_reason(publish_as_producer(&["x"], 1, 3).await, OutOfSequence, "a new epoch begins at 0");
    assert_eq!(publish_as_producer(&["d"], 1, 0).await.unwrap().first.unwrap().offset, 3);
    let error = assert_reason(publish_as_producer(&["x"], 0, 3).await, ProducerFenced, "an older epoch");
    assert_eq!((error.reason.code(), error.metadata["epoch"].as_str()), (Code::FailedPrecondition, "1"));
    assert_eq!(node.end_offset(STREAM, 1).await, 4);

    // The same checks apply to unary `Publish`.
    let new_producer = |epoch, sequence| Some(v1::Producer { id, epoch, sequence });
    let publish = |producer, events: Vec<v1::Event>| {
        node.publish(v1::PublishRequest { producer, ..publish_request(STREAM, events) })
    };
    let event_for_partition =
        |partition: u32| v1::Event { partition: Some(partition), ..event_with_value("e") };
    assert_reason(publish(new_producer(0, 3), vec![event_for_partition(1)]).await, ProducerFenced, "publish");
    assert_reason(publish(new_producer(1, 9), vec![event_for_partition(1)]).await, OutOfSequence, "publish");
    assert_reason(
        publish(new_producer(1, 1), vec![event_for_partition(0), event_for_partition(1)]).await,
        InvalidArgument,
        "two partitions",
    );
    for invalid_producer in [(id, 40_000, 0), (id, -1, 0), (id, 1, -1), (-5, 0, 0)] {
        let producer = Some(v1::Producer {
            id: invalid_producer.0,
            epoch: invalid_producer.1,
            sequence: invalid_producer.2,
        });
        assert_reason(publish(producer, vec![event_for_partition(1)]).await, InvalidArgument, "no producer");
    }
    assert_eq!((node.end_offset(STREAM, 0).await, node.end_offset(STREAM, 1).await), (1, 4));
    let original_result = publish(new_producer(1, 1), vec![event_for_partition(1)]).await.unwrap();
    let retry_result = publish(new_producer(1, 1), vec![event_for_partition(1)]).await.unwrap();
    assert_eq!(published_position(&original_result[0]), published_position(&retry_result[0]));
    assert_eq!(node.end_offset(STREAM, 1).await, 5);
}

/// A publish that misses its deadline is neither lost nor duplicated. Only its response is abandoned.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timed_out_publish_is_stored_once() {
    let node = start_node().await;
    let id = node.init_producer().await;
    // Use a large value, because only large writes go through the writer thread that the test stalls.
    let value = "x".repeat(100_000);
    for sequence in 0..3 {
        let request = |deadline_ms| v1::PublishRequest {
            deadline_ms,
            producer: Some(v1::Producer { id, epoch: 0, sequence }),
            ..publish_request(STREAM, vec![v1::Event { partition: Some(1), ..event_with_value(&value) }])
        };
        let stall_guard = node.disk_staller.stall();
        for attempt in ["the first", "a retry of it"] {
            assert_reason(node.publish(request(20)).await, DeadlineExceeded, attempt);
        }
        let request_without_deadline = request(0);
        let (results, ()) = tokio::join!(node.publish(request_without_deadline), async { drop(stall_guard) });
        assert_eq!(published_position(&results.unwrap()[0]).unwrap().offset, sequence as u64);
    }
    assert_eq!(node.end_offset(STREAM, 1).await, 3, "each once");
}

/// Requests beyond the node's limits are rejected with a retry delay.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overload_error_includes_retry_delay() {
    let node = TestNode::start_with(|config| {
        config.limits.requests = 3;
        config.limits.subscribers = 1;
    })
    .await;
    node.create_stream(STREAM, 1).await;
    let open_subscription = || async {
        let (requests, outgoing) = tokio::sync::mpsc::channel(1);
        let start_request =
            v1::SubscribeStart { stream: Some(stream_ref(STREAM)), ..v1::SubscribeStart::default() };
        let start_request =
            v1::SubscribeRequest { request: Some(v1::subscribe_request::Request::Start(start_request)) };
        requests.send(start_request).await.unwrap();
        let outgoing = tokio_stream::wrappers::ReceiverStream::new(outgoing);
        node.events().subscribe(outgoing).await.map(|responses| (requests, responses)).map_err(api_error)
    };
    let first_subscription = open_subscription().await.unwrap();
    let error = assert_reason(open_subscription().await.map(|_| ()), Overloaded, "a second subscriber");
    assert_eq!(
        (error.reason.code(), error.retry_after),
        (Code::ResourceExhausted, Some(Duration::from_secs(5)))
    );
    // Open idle streaming calls to use up the remaining request slots.
    let mut idle_calls = Vec::new();
    wait_until("two more places", async || {
        let (requests, outgoing) = tokio::sync::mpsc::channel::<v1::PublishBatchesRequest>(1);
        let outgoing = tokio_stream::wrappers::ReceiverStream::new(outgoing);
        match node.events().publish_batches(outgoing).await {
            Ok(responses) => idle_calls.push((requests, responses)),
            // An earlier call may still hold a slot for a moment, so tolerate OVERLOADED and try again.
            Err(status) => assert_eq!(api_error(status).reason, Overloaded),
        }
        idle_calls.len() == 2
    })
    .await;
    let error = assert_reason(
        node.publish(publish_request(STREAM, vec![event_with_value("x")])).await,
        Overloaded,
        "a place",
    );
    assert!(error.retry_after.is_some_and(|wait| wait > Duration::ZERO), "{error:?}");
    idle_calls.pop();
    drop(first_subscription);
    let started_at = std::time::Instant::now();
    while let Err(error) = node.publish(publish_request(STREAM, vec![event_with_value("x")])).await {
        assert_eq!(error.reason, Overloaded);
        assert!(started_at.elapsed() < TEST_TIMEOUT, "places are never given back");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// A request body that announces an 8 MiB message but sends only its start.
struct TruncatedBody(Option<Bytes>);

impl http_body::Body for TruncatedBody {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<Bytes>, tonic::Status>>> {
        match self.0.take() {
            Some(message_start) => Poll::Ready(Some(Ok(http_body::Frame::data(message_start)))),
            None => Poll::Pending,
        }
    }
}

/// The node reserves publish memory for a message's declared length, and must release that memory if the rest of the
/// message never arrives.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn incomplete_message_releases_its_budget() {
    simulate!();
    let node = TestNode::start_with(|config| {
        config.limits.publish_bytes_in_flight = meridian_node::config::ByteSize::from_mib(16);
    })
    .await;
    node.create_stream(STREAM, 1).await;
    let mut message_start = vec![0];
    // Declare a message length that makes the call take exactly half of the publish memory budget. The node reserves
    // the declared length plus 64 KiB for building batches.
    message_start.extend_from_slice(&(8 * 1024 * 1024 - 64 * 1024u32).to_be_bytes());
    message_start.resize(1000, 7);
    let mut stalled_calls = Vec::new();
    for _ in 0..2 {
        let mut channel = node.connect();
        let request = http::Request::post("/meridian.v1.EventService/Publish")
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(tonic::body::Body::new(TruncatedBody(Some(Bytes::from(message_start.clone())))))
            .unwrap();
        stalled_calls.push(tokio::spawn(async move {
            std::future::poll_fn(|context| channel.poll_ready(context)).await.unwrap();
            let response = channel.call(request).await.unwrap();
            tonic::Status::from_header_map(response.headers()).expect("a refusal")
        }));
    }
    let publish_one_event = || node.publish(publish_request(STREAM, vec![event_with_value("x")]));
    wait_until("both have announced their messages", async || {
        node.read_metric("meridian_request_bytes_in_hand").await == 16 << 20
    })
    .await;
    let error = assert_reason(publish_one_event().await, Overloaded, "all room is taken");
    assert_eq!(error.retry_after, Some(Duration::from_millis(250)));
    assert_eq!(error.metadata["limit_bytes"], (16 << 20).to_string());
    for call in stalled_calls {
        let status =
            tokio::time::timeout(TEST_TIMEOUT, call).await.expect("the node times out the request").unwrap();
        assert_eq!(api_error(status).reason, Overloaded);
    }
    assert!(publish_one_event().await.is_ok());
}
