//! Tests with plain gRPC clients that use default settings and cannot decode batches.

use std::time::Duration;

use meridian_batch::{BatchBuilder, Codec, Event, Header};
use meridian_types::Timestamp;
use meridian_wire::Reason::*;
use meridian_wire::v1;
use meridian_wire::v1::event_service_client::EventServiceClient;
use meridian_wire::v1::subscribe_response::Response;
use tokio::sync::mpsc;
use tonic::{Code, Status, Streaming};
use v1::subscribe_request::Request as RequestKind;
use v1::subscribe_start::{Format, From};

use crate::support::*;

struct PlainReader {
    requests: mpsc::Sender<v1::SubscribeRequest>,
    responses: Streaming<v1::SubscribeResponse>,
}

impl PlainReader {
    async fn open(node: &TestNode, start: v1::SubscribeStart) -> Result<Self, Status> {
        let start = v1::SubscribeStart { stream: Some(stream_ref("a")), ..start };
        let (requests, request_stream) = mpsc::channel(1024);
        requests.send(v1::SubscribeRequest { request: Some(RequestKind::Start(start)) }).await.unwrap();
        let request_stream = tokio_stream::wrappers::ReceiverStream::new(request_stream);
        // Use tonic's default limit of 4 MiB per message.
        let responses = EventServiceClient::new(node.connect()).subscribe(request_stream).await?;
        Ok(Self { requests, responses: responses.into_inner() })
    }

    async fn next(&mut self) -> Response {
        let response =
            tokio::time::timeout(TEST_TIMEOUT, self.responses.message()).await.expect("a response in time");
        response.unwrap().expect("the stream stays open").response.unwrap()
    }

    /// Reads until caught up. Returns the events with their partitions, the final cursor, and the number of cursor
    /// messages (marks) before it.
    async fn read_events(&mut self) -> (Vec<(u32, v1::StoredEvent)>, From, usize) {
        let (mut events, mut marks) = (Vec::new(), 0);
        loop {
            match self.next().await {
                Response::Events(chunk) => {
                    let partition = chunk.lane.unwrap().partition;
                    events.extend(chunk.events.into_iter().map(|event| (partition, event)));
                    let credit = v1::Credit { bytes: chunk.credit_bytes };
                    self.requests
                        .send(v1::SubscribeRequest { request: Some(RequestKind::Credit(credit)) })
                        .await
                        .unwrap();
                }
                Response::Mark(mark) if mark.caught_up => return (events, From::Cursor(mark.cursor), marks),
                Response::Mark(_) => marks += 1,
                Response::Started(_) => {}
                other => panic!("{other:?}"),
            }
        }
    }
}

fn events_format_start(credit_bytes: u64) -> v1::SubscribeStart {
    v1::SubscribeStart { format: Format::Events.into(), credit_bytes, ..v1::SubscribeStart::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn splits_batch_larger_than_message_limit() {
    let node = TestNode::start().await;
    node.create_stream("a", 1).await;
    let event = event_with_value(&"x".repeat(700));
    node.publish(publish_request("a", vec![event; 10_000])).await.unwrap();
    node.publish_values("a", 0, &["after"]).await;
    let min_bytes: usize = 7_000_000;
    for (max_message_bytes, expected_batches) in [(0, 3), (16 << 20, 2)] {
        let subscribe_start =
            v1::SubscribeStart { credit_bytes: 1 << 30, max_message_bytes, ..v1::SubscribeStart::default() };
        let mut reader = PlainReader::open(&node, subscribe_start).await.unwrap();
        let (mut batch_sizes, mut next_offset) = (Vec::new(), 0);
        loop {
            match reader.responses.message().await {
                Ok(response) => match response.unwrap().response.unwrap() {
                    Response::Batch(batch) => {
                        assert_eq!((batch.base_offset, batch.first_wanted), (next_offset, next_offset));
                        next_offset += u64::from(batch.events);
                        batch_sizes.push(batch.batch.len());
                    }
                    Response::Mark(mark) if mark.caught_up => break,
                    _ => {}
                },
                // The client declared a message size limit above the one that it enforces, and so rejects the
                // oversized message that it receives.
                Err(status) => {
                    assert_eq!(
                        (max_message_bytes > 0, status.code()),
                        (true, Code::OutOfRange),
                        "{status:?}"
                    );
                    break;
                }
            }
        }
        if max_message_bytes == 0 {
            assert_eq!((next_offset, batch_sizes.len()), (10_001, expected_batches), "{batch_sizes:?}");
            assert!(
                batch_sizes.iter().sum::<usize>() > min_bytes
                    && batch_sizes.iter().all(|size| *size < 4 << 20),
                "{batch_sizes:?}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_events_without_batch_decoder() {
    let node = TestNode::start().await;
    node.create_stream("a", 2).await;
    let header = v1::Header { key: "trace".into(), value: None };
    let event = v1::Event {
        key: Some("ada".into()),
        headers: vec![header.clone()],
        timestamp_ms: Some(7),
        partition: Some(1),
        ..event_with_value("one")
    };
    node.publish(publish_request("a", vec![event])).await.unwrap();
    // Compress the batch, as a Kafka client would.
    let mut builder = BatchBuilder::new(Codec::Zstd);
    for number in 0..5000u64 {
        let headers = vec![Header { key: "n".into(), value: Some(number.to_string().into()) }];
        let event =
            Event { value: Some("y".repeat(300).into()), headers, timestamp: Timestamp(number), key: None };
        builder.push(&event).unwrap();
    }
    node.publish_batch(batch_request("a", 0, builder.build().unwrap())).await.unwrap();

    let mut reader = PlainReader::open(&node, events_format_start(1)).await.unwrap();
    let (mut events, end_cursor, _) = reader.read_events().await;
    events.sort_by_key(|(partition, event)| (*partition, event.offset));
    assert_eq!(events.len(), 5001);
    let expected_event = v1::StoredEvent {
        offset: 0,
        timestamp_ms: 7,
        key: Some("ada".into()),
        value: Some("one".into()),
        headers: vec![header],
    };
    assert_eq!(events.pop(), Some((1, expected_event)));
    for (number, (partition, event)) in events.iter().enumerate() {
        assert_eq!((*partition, event.offset, event.timestamp_ms), (0, number as u64, number as u64));
        assert_eq!(
            (event.headers[0].value.as_deref(), &event.key),
            (Some(number.to_string().as_bytes()), &None)
        );
    }
    // Resume from the final cursor.
    let start = v1::SubscribeStart { from: Some(end_cursor), ..events_format_start(1 << 20) };
    let mut reader = PlainReader::open(&node, start).await.unwrap();
    assert_eq!(reader.read_events().await.0, []);
    node.publish_values("a", 0, &["later"]).await;
    let (events, _, _) = reader.read_events().await;
    assert_eq!(events.iter().map(|(_, event)| event.offset).collect::<Vec<_>>(), [5000]);
}

/// A plain gRPC client, without the SDK, cannot compute cursors from the events, so the node must send cursors during a
/// long read.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sends_cursors_while_events_flow() {
    let node = TestNode::start().await;
    node.create_stream("a", 1).await;
    for _ in 0..10 {
        node.publish_values("a", 0, &["x"; 20]).await;
    }
    let mut reader = PlainReader::open(&node, events_format_start(0)).await.unwrap();
    let Response::Started(_) = reader.next().await else { panic!("the first response must be `Started`") };
    // Grant credit slowly, so that reading all events takes more than a second.
    let (mut event_count, mut marks) = (0, Vec::new());
    while marks.is_empty() {
        let credit =
            v1::SubscribeRequest { request: Some(RequestKind::Credit(v1::Credit { bytes: 1 << 10 })) };
        reader.requests.send(credit).await.unwrap();
        tokio::time::sleep(Duration::from_millis(200)).await;
        while let Ok(response) =
            tokio::time::timeout(Duration::from_millis(50), reader.responses.message()).await
        {
            match response.unwrap().unwrap().response.unwrap() {
                Response::Events(events) => event_count += events.events.len(),
                Response::Mark(mark) => marks.push((event_count, mark)),
                other => panic!("{other:?}"),
            }
        }
    }
    let (events_read, mark) = marks.remove(0);
    let start = v1::SubscribeStart { from: Some(From::Cursor(mark.cursor)), ..events_format_start(1 << 20) };
    let (remaining_events, _, _) = PlainReader::open(&node, start).await.unwrap().read_events().await;
    assert_eq!(remaining_events.len(), 200 - events_read, "delivery resumes where it stopped");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_subscription_sends_cursor_as_keepalive() {
    simulate!();
    let node = TestNode::start().await;
    node.create_stream("a", 1).await;
    // One reader is caught up, and the other has no credit.
    node.publish_values("a", 0, &["x"]).await;
    let mut readers = Vec::new();
    for credit in [1 << 20, 0] {
        readers.push(PlainReader::open(&node, events_format_start(credit)).await.unwrap());
    }
    readers[0].read_events().await;
    let Response::Started(_) = readers[1].next().await else {
        panic!("the first response must be `Started`")
    };
    let start = std::time::Instant::now();
    for (reader, caught_up) in readers.iter_mut().zip([true, false]) {
        let Response::Mark(mark) = reader.next().await else { panic!("only a mark is expected") };
        assert_eq!(mark.caught_up, caught_up);
        assert!(start.elapsed() > Duration::from_secs(15), "no more often than it takes");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_message_limit_below_event_size() {
    let node = TestNode::start().await;
    node.create_stream("a", 1).await;
    let start = v1::SubscribeStart { max_message_bytes: 1 << 20, ..events_format_start(1) };
    let result = PlainReader::open(&node, start).await.map(|_| ()).map_err(api_error);
    assert_reason(result, InvalidArgument, "a message of one mebibyte");
}
