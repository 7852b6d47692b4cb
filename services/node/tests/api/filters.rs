//! Tests of subscriptions that have a filter.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use meridian_batch::{BatchBuilder, Codec, Event, Header, decode_selected_records};
use meridian_types::{Cursor, Lane, Timestamp};
use meridian_wire::v1::schema_service_client::SchemaServiceClient;
use meridian_wire::v1::subscribe_request::Request;
use meridian_wire::v1::subscribe_response::Response;
use meridian_wire::v1::subscribe_start::{Format, From};
use meridian_wire::{Reason, v1};
use tonic::Streaming;

use crate::support::*;

const STREAM: &str = "orders";
const REFUNDS: &str = "headers.type == 'refund' && value.amount > 100";
const FORMATS: [Format; 2] = [Format::Unspecified, Format::Events];

fn typed_event(kind: &'static str, value: &str) -> Event {
    Event {
        headers: vec![Header { key: "type".into(), value: Some(kind.into()) }],
        ..event(value.to_owned())
    }
}

fn amount(amount: u64) -> String {
    format!(r#"{{"amount": {amount}}}"#)
}

async fn publish(node: &TestNode, codec: Codec, events: impl IntoIterator<Item = Event>) {
    let mut builder = BatchBuilder::new(codec);
    events.into_iter().for_each(|event| builder.push(&event).unwrap());
    node.publish_batch(batch_request(STREAM, 0, builder.build().unwrap())).await.unwrap();
}

fn start(filter: &str, format: Format) -> v1::SubscribeStart {
    let stream = Some(stream_ref(STREAM));
    v1::SubscribeStart { stream, filter: filter.into(), format: format.into(), ..Default::default() }
}

/// The responses that a reader received before it caught up.
#[derive(Debug, Default)]
struct Received {
    offsets: Vec<u64>,
    values: Vec<Option<Bytes>>,
    stream_offsets: Vec<u64>,
    failures: Vec<(u64, String)>,
    batch_sizes: Vec<usize>,
    cursor: Bytes,
}

struct Reader {
    responses: Streaming<v1::SubscribeResponse>,
    /// The next offset of each lane.
    positions: BTreeMap<Lane, u64>,
}

impl Reader {
    async fn open(node: &TestNode, start: v1::SubscribeStart) -> Self {
        let is_filtered = !start.filter.is_empty();
        Self::new(node.events().read(start).await.unwrap().into_inner(), is_filtered).await
    }

    async fn new(responses: Streaming<v1::SubscribeResponse>, is_filtered: bool) -> Self {
        let mut reader = Self { responses, positions: BTreeMap::new() };
        let Response::Started(started) = reader.next().await else { panic!("`Started` comes first") };
        assert_eq!(started.filtered, is_filtered);
        reader.move_to(&started.cursor);
        reader
    }

    async fn next(&mut self) -> Response {
        let message = tokio::time::timeout(TEST_TIMEOUT, self.responses.message()).await;
        message.expect("a response in time").unwrap().unwrap().response.unwrap()
    }

    fn move_to(&mut self, cursor: &[u8]) {
        for (lane, next) in Cursor::from_bytes(cursor).unwrap().lanes() {
            assert!(self.positions.insert(lane, next.0) <= Some(next.0), "a mark never moves back");
        }
    }

    fn position(&mut self, lane: Option<v1::Lane>) -> &mut u64 {
        self.positions.entry(Lane::try_from(&lane.unwrap()).unwrap()).or_default()
    }

    /// Reads until the reader has caught up with `total` offsets, and checks that its position is never ahead.
    async fn read(&mut self, total: u64) -> Received {
        let mut received = Received::default();
        loop {
            match self.next().await {
                Response::Batch(batch) => {
                    received.batch_sizes.push(batch.batch.len());
                    let next = batch.base_offset + u64::from(batch.events);
                    assert_eq!(std::mem::replace(self.position(batch.lane), next), batch.first_wanted);
                    for record in decode_selected_records(batch.batch).unwrap() {
                        received.offsets.push(record.offset.0);
                        received.values.push(record.event.value);
                        received
                            .stream_offsets
                            .extend(batch.stream_offset_delta.map(|d| record.offset.0 + d));
                    }
                }
                Response::Skipped(skipped) => {
                    assert_eq!(std::mem::replace(self.position(skipped.lane), skipped.next), skipped.first);
                }
                Response::Events(events) => {
                    for event in events.events {
                        assert!(
                            std::mem::replace(self.position(events.lane), event.offset + 1) <= event.offset
                        );
                        received.offsets.push(event.offset);
                        received.values.push(event.value);
                        received.stream_offsets.extend(events.stream_offset_delta.map(|d| event.offset + d));
                    }
                }
                Response::FilterFailure(failure) => {
                    assert!(*self.position(failure.lane) <= failure.offsets[0], "the report comes first");
                    received.failures.extend(failure.offsets.iter().map(|at| (*at, failure.reason.clone())));
                }
                Response::Mark(mark) => {
                    self.move_to(&mark.cursor);
                    if mark.caught_up && self.positions.values().sum::<u64>() == total {
                        return Received { cursor: mark.cursor, ..received };
                    }
                }
                other => panic!("{other:?}"),
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delivers_matches_reports_failures_and_advances_past_the_rest() {
    let node = TestNode::start().await;
    node.create_stream(STREAM, 1).await;
    let large = " ".repeat(100_000);
    for codec in [Codec::None, Codec::Zstd] {
        let events = [
            typed_event("order", &large),
            typed_event("refund", &amount(101)),
            typed_event("refund", "not JSON"),
            typed_event("refund", "{}"),
            event(amount(500)),
        ];
        publish(&node, codec, events).await;
    }
    publish(&node, Codec::Lz4, [typed_event("refund", &amount(200))]).await;
    for format in FORMATS {
        let received = Reader::open(&node, start(REFUNDS, format)).await.read(11).await;
        assert_eq!(received.offsets, [1, 6, 10], "{format:?}");
        assert_eq!(received.values, [101, 101, 200].map(|value| Some(Bytes::from(amount(value)))));
        let reason = "cannot select a field of text that is not a JSON object".to_owned();
        assert_eq!(received.failures, [(2, reason.clone()), (7, reason)]);
    }
    assert_eq!(node.read_metric("meridian_delivered_events_total").await, 6);
    assert_eq!(node.read_metric("meridian_filtered_out_events_total").await, 12);
    assert_eq!(node.read_metric("meridian_filter_failed_events_total").await, 4);
    let bytes = node.read_metric("meridian_delivered_bytes_total").await;
    assert!((100..1000).contains(&bytes), "only the matches count: {bytes}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn matches_of_a_batch_share_a_message_up_to_the_size_limit() {
    const MAX_MESSAGE_BYTES: usize = 2 << 20;
    let node = TestNode::start().await;
    node.create_stream(STREAM, 1).await;
    publish(&node, Codec::None, vec![event("small"); 100]).await;
    publish(&node, Codec::Lz4, vec![event(" ".repeat(600_000)); 10]).await;
    for (format, batch_count) in FORMATS.into_iter().zip([3, 0]) {
        let start = v1::SubscribeStart {
            max_message_bytes: MAX_MESSAGE_BYTES as u64,
            ..start("offset % 2 == 0", format)
        };
        let received = Reader::open(&node, start).await.read(110).await;
        assert_eq!(received.offsets, (0..110).step_by(2).collect::<Vec<_>>());
        assert_eq!(received.batch_sizes.len(), batch_count);
        assert!(received.batch_sizes.iter().all(|bytes| *bytes < MAX_MESSAGE_BYTES));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn skipped_events_need_no_credit_and_a_cursor_resumes_after_them() {
    let node = TestNode::start().await;
    node.create_stream(STREAM, 1).await;
    for _ in 0..5 {
        publish(&node, Codec::None, vec![typed_event("order", &amount(500)); 100]).await;
    }
    let first = v1::SubscribeStart { credit_bytes: 1, ..start(REFUNDS, Format::Unspecified) };
    let first = v1::SubscribeRequest { request: Some(Request::FilteredStart(first)) };
    let requests = futures::stream::iter([first]).chain(futures::stream::pending());
    let responses = node.events().subscribe(requests).await.unwrap().into_inner();
    let received = Reader::new(responses, true).await.read(500).await;
    assert!(received.offsets.is_empty());

    let at = |time_ms, value| Event { timestamp: Timestamp(time_ms), ..typed_event("refund", value) };
    publish(&node, Codec::None, [at(1000, "old"), at(1000, &amount(300)), at(2000, &amount(300))]).await;
    for format in FORMATS {
        let from = Some(From::Cursor(received.cursor.clone()));
        let resumed = v1::SubscribeStart { from, not_before_ms: Some(2000), ..start(REFUNDS, format) };
        let resumed = Reader::open(&node, resumed).await.read(503).await;
        assert_eq!((resumed.offsets, resumed.failures), (vec![502], vec![]));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_of_one_stream_never_share_filtered_responses() {
    let node = TestNode::start().await;
    node.create_stream(STREAM, 1).await;
    let mut readers = Vec::new();
    for format in FORMATS {
        for _ in 0..4 {
            for (filter, expected) in [("", vec![0, 1]), ("offset == 0", vec![0]), ("offset == 1", vec![1])] {
                readers.push((Reader::open(&node, start(filter, format)).await, expected));
            }
        }
    }
    publish(&node, Codec::None, [event("a"), event("b")]).await;
    for (mut reader, expected) in readers {
        assert_eq!(reader.read(2).await.offsets, expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn latest_by_key_never_falls_back_to_an_older_match() {
    let node = TestNode::start().await;
    node.create_stream(STREAM, 1).await;
    let keyed = |key: &'static str, value: Option<&'static str>| Event {
        key: Some(key.into()),
        value: value.map(Bytes::from),
        ..event("")
    };
    let (open, closed) = (Some(r#"{"open": true}"#), Some(r#"{"open": false}"#));
    publish(
        &node,
        Codec::None,
        [keyed("a", open), keyed("b", Some("?")), keyed("a", closed), keyed("b", open)],
    )
    .await;
    let mut readers = Vec::new();
    for format in FORMATS {
        let start = v1::SubscribeStart { latest_by_key: true, ..start("key != 'c' && value.open", format) };
        let mut reader = Reader::open(&node, start).await;
        let received = reader.read(4).await;
        assert_eq!((received.offsets, received.failures), (vec![3], vec![]));
        readers.push(reader);
    }
    publish(&node, Codec::None, [keyed("c", None), keyed("b", None)]).await;
    for mut reader in readers {
        assert_eq!(reader.read(6).await.offsets, [5], "the deletion of a delivered key arrives");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn decodes_values_with_their_registered_schemas() {
    let node = TestNode::start().await;
    node.create_stream(STREAM, 1).await;
    let avro = r#"{"type": "record", "name": "O", "fields": [{"name": "id", "type": "long"}]}"#;
    for (subject, format, text) in [
        ("avro", v1::SchemaFormat::Avro, avro),
        ("protobuf", v1::SchemaFormat::Protobuf, r#"syntax = "proto3"; message O { int64 id = 1; }"#),
    ] {
        let schema =
            Some(v1::SchemaDefinition { format: format.into(), text: text.into(), ..Default::default() });
        let register = v1::RegisterSchemaRequest { subject: subject.into(), schema, ..Default::default() };
        SchemaServiceClient::new(node.channel.clone()).register_schema(register).await.unwrap();
    }
    // JSON and Avro with the id 21, an unknown schema, Avro with 2, a truncated value, and Protobuf with 21.
    let values = [
        r#"{"id": 21}"#,
        "\0\0\0\0\x01\x2a",
        "\0\0\0\0\x63\x2a",
        "\0\0\0\0\x01\x04",
        "\0\0\0\0\x01",
        "\0\0\0\0\x02\0\x08\x15",
    ];
    publish(&node, Codec::None, values.map(event)).await;
    for format in FORMATS {
        let received = Reader::open(&node, start("value.id > 20", format)).await.read(6).await;
        assert_eq!(received.offsets, [0, 1, 5]);
        let failures = [
            (2, "the value names schema 99, which is not registered".to_owned()),
            (4, "the value cannot be decoded with schema 1".to_owned()),
        ];
        assert_eq!(received.failures, failures);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn matches_of_an_ordered_stream_keep_their_stream_offsets() {
    let nodes = TestNode::start_regions(&["us", "eu", "ap"], |_| {}).await;
    let home = Some(v1::HomeSettings { region: "us".into(), global_order: true, ..Default::default() });
    let settings = Some(v1::StreamSettings { partitions: 1, home, ..Default::default() });
    let request = v1::CreateStreamRequest { stream: Some(stream_ref(STREAM)), settings, timeout_ms: 0 };
    nodes[0].streams().create_stream(request).await.unwrap();
    for node in [&nodes[0], &nodes[1], &nodes[0]] {
        node.publish_values(STREAM, 0, &["1", "2"]).await;
    }
    for format in FORMATS {
        let all = Reader::open(&nodes[1], start("", format)).await.read(6).await;
        let expected =
            all.stream_offsets.iter().zip(&all.values).filter(|(_, value)| **value == Some("2".into()));
        let expected: Vec<u64> = expected.map(|(offset, _)| *offset).collect();
        let received = Reader::open(&nodes[1], start("value == 2", format)).await.read(6).await;
        assert_eq!((received.stream_offsets, expected.len()), (expected, 3));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expensive_filter_fails_only_its_large_events_and_blocks_no_other_reader() {
    const CUBIC: &str = "value.all(a, value.all(b, value.all(c, true)))";
    let node = TestNode::start().await;
    node.create_stream(STREAM, 1).await;
    let list = |length: usize| event(format!("[{}0]", "0,".repeat(length - 1)));
    publish(&node, Codec::Lz4, [list(1), list(200), list(40), list(200), list(2)]).await;
    for format in FORMATS {
        let received = Reader::open(&node, start(CUBIC, format)).await.read(5).await;
        assert_eq!(received.offsets, [0, 2, 4]);
        assert!(matches!(&received.failures[..], [(1, reason), (3, _)] if reason.contains("cost limit")));
    }

    // Each of these readers has minutes of work.
    publish(&node, Codec::Lz4, vec![list(200); 2000]).await;
    let mut busy_readers = Vec::new();
    for _ in 0..4 {
        busy_readers.push(Reader::open(&node, start(CUBIC, Format::Events)).await);
    }
    let other_reader =
        async { Reader::open(&node, start("offset == 7", Format::Events)).await.read(2005).await };
    let received = tokio::time::timeout(Duration::from_secs(20), other_reader).await.unwrap();
    assert_eq!(received.offsets, [7]);
    let reader = &mut busy_readers[0];
    let cursor = loop {
        if let Response::Mark(mark) = reader.next().await {
            break Cursor::from_bytes(&mark.cursor).unwrap();
        }
    };
    assert!(cursor.lanes().all(|(_, next)| next.0 < 2005), "a mark covers only the evaluated events");
    drop(busy_readers);
    wait_until("the scans stop", async || node.read_metric("meridian_subscribers").await == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refuses_invalid_filters() {
    let node = TestNode::start().await;
    node.create_stream(STREAM, 1).await;
    for (filter, expected) in [
        ("amount > 1", "invalid filter at line 1, column 1: unknown variable `amount`"),
        (&"(".repeat(4000), "nested more than 32 levels"),
        (&"true || ".repeat(1000), "the limit is 4096"),
    ] {
        let error = api_error(node.events().read(start(filter, Format::Events)).await.unwrap_err());
        assert!(error.reason == Reason::InvalidArgument && error.message.contains(expected), "{error}");
    }
}
