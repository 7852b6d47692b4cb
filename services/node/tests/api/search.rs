//! Tests of `SearchService`.

use bytes::Bytes;
use meridian_batch::{BatchBuilder, Codec};
use meridian_types::{Cursor, Offset, Origin, Partition, RegionId, StreamId};
use meridian_wire::v1::schema_service_client::SchemaServiceClient;
use meridian_wire::v1::search_condition::{Comparison, Target};
use meridian_wire::v1::search_events_response::Response;
use meridian_wire::v1::search_progress::End;
use meridian_wire::v1::search_service_client::SearchServiceClient;
use meridian_wire::{ApiError, Reason, v1};
use tonic::{IntoRequest, Streaming};

use crate::access::{create_service_account, owner_admin, start_with_auth, stream_settings, with_api_key};
use crate::quotas::{client, egress_quota, set_quota};
use crate::support::*;

const STREAM: &str = "orders";

/// Everything that one search has sent.
#[derive(Debug, Default)]
struct SearchResult {
    matches: Vec<v1::Events>,
    gaps: Vec<v1::Gap>,
    /// The last progress message.
    progress: v1::SearchProgress,
}

impl SearchResult {
    /// Returns the values of the matches, sorted.
    fn values(&self) -> Vec<String> {
        let events = self.matches.iter().flat_map(|matches| &matches.events);
        let mut values: Vec<String> = events
            .map(|event| String::from_utf8_lossy(event.value.as_deref().unwrap_or_default()).into_owned())
            .collect();
        values.sort();
        values
    }

    /// Checks that the search has scanned `total` events, and reached the end.
    #[track_caller]
    fn assert_complete(&self, total: u64) {
        let progress = &self.progress;
        assert_eq!(
            (progress.end(), progress.scanned_events, progress.total_events),
            (End::Complete, total, total)
        );
    }
}

fn all_events() -> v1::SearchEventsRequest {
    v1::SearchEventsRequest { stream: Some(stream_ref(STREAM)), ..Default::default() }
}

fn request(
    target: Target,
    name: &str,
    comparison: Comparison,
    text: &'static str,
) -> v1::SearchEventsRequest {
    let condition = v1::SearchCondition {
        target: target.into(),
        name: name.into(),
        comparison: comparison.into(),
        text: text.into(),
    };
    v1::SearchEventsRequest { conditions: vec![condition], ..all_events() }
}

async fn start_search(
    node: &TestNode,
    request: impl IntoRequest<v1::SearchEventsRequest>,
) -> Result<Streaming<v1::SearchEventsResponse>, ApiError> {
    let response = SearchServiceClient::new(node.channel.clone()).search_events(request).await;
    response.map(tonic::Response::into_inner).map_err(api_error)
}

async fn read_to_end(mut responses: Streaming<v1::SearchEventsResponse>) -> SearchResult {
    let first = responses.message().await.unwrap().and_then(|message| message.response);
    let Some(Response::Progress(progress)) = first else { panic!("progress comes first: {first:?}") };
    let mut result = SearchResult { progress, ..SearchResult::default() };
    while let Some(message) = responses.message().await.unwrap() {
        assert_eq!(result.progress.end(), End::Unspecified, "nothing follows the end");
        match message.response.unwrap() {
            Response::Matches(matches) => result.matches.push(matches),
            Response::Gap(gap) => result.gaps.push(gap),
            Response::Progress(progress) => {
                assert_eq!(progress.total_events, result.progress.total_events);
                result.progress = progress;
            }
        }
    }
    assert_eq!(result.progress.matches, result.values().len() as u64);
    result
}

async fn search(node: &TestNode, request: impl IntoRequest<v1::SearchEventsRequest>) -> SearchResult {
    read_to_end(start_search(node, request).await.unwrap()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finds_events_by_each_target_time_and_partition() {
    const FIRST: &str = r#"{"items": [{"sku": "a"}], "total": 1.0}"#;
    const SECOND: &str = r#"{"items": [{"sku": "a"}, {"sku": "b"}]}"#;
    const THIRD: &str = "Plain text";
    let node = TestNode::start().await;
    let stream_id = node.create_stream(STREAM, 2).await.id;
    let empty = search(&node, all_events()).await;
    empty.assert_complete(0);
    assert_eq!(empty.progress.stream_id, stream_id);

    for (partition, time_ms, key, value) in
        [(0, 1000, "k1", FIRST), (0, 2000, "k2", SECOND), (1, 3000, "k3", THIRD)]
    {
        let event = v1::Event {
            key: Some(key.into()),
            headers: vec![v1::Header { key: "trace".into(), value: Some(format!("t{time_ms}").into()) }],
            timestamp_ms: Some(time_ms),
            partition: Some(partition),
            ..event_with_value(value)
        };
        let results = node.publish(publish_request(STREAM, vec![event])).await.unwrap();
        assert!(published_position(&results[0]).is_some(), "{results:?}");
    }
    let equals = Comparison::Unspecified;
    for (request, total, expected) in [
        (request(Target::Key, "", equals, "k2"), 3, vec![SECOND]),
        (request(Target::Value, "", Comparison::Contains, "PLAIN"), 3, vec![THIRD]),
        (request(Target::Header, "trace", equals, "t1000"), 3, vec![FIRST]),
        (request(Target::Field, "items[*].sku", equals, "b"), 3, vec![SECOND]),
        (request(Target::Field, "total", equals, "1"), 3, vec![FIRST]),
        (request(Target::Any, "", Comparison::Contains, "t3"), 3, vec![THIRD]),
        (request(Target::Header, "other", Comparison::Exists, ""), 3, vec![]),
        (v1::SearchEventsRequest { from_ms: Some(2000), to_ms: Some(3000), ..all_events() }, 2, vec![SECOND]),
        (v1::SearchEventsRequest { from_ms: Some(4000), ..all_events() }, 0, vec![]),
        (
            v1::SearchEventsRequest { from_ms: Some(3000), cursor: empty.progress.cursor, ..all_events() },
            3,
            vec![THIRD],
        ),
        (v1::SearchEventsRequest { partitions: vec![1], ..all_events() }, 1, vec![THIRD]),
    ] {
        let result = search(&node, request.clone()).await;
        assert_eq!(result.values(), expected, "{request:?}");
        result.assert_complete(total);
    }
    assert_eq!(node.read_metric("meridian_delivered_events_total").await, 9, "only matches count as reads");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn continues_inside_compressed_batches_and_stops_at_the_end() {
    let node = TestNode::start().await;
    node.create_stream(STREAM, 2).await;
    let mut expected = Vec::new();
    for (partition, codec) in [(0, Codec::None), (1, Codec::Gzip), (0, Codec::Lz4), (1, Codec::Zstd)] {
        let mut batch = BatchBuilder::new(codec);
        for index in 0..5 {
            expected.push(format!("hit {codec:?} {index}"));
            batch.push(&event(format!("hit {codec:?} {index}"))).unwrap();
            batch.push(&event("miss")).unwrap();
        }
        node.publish_batch(batch_request(STREAM, partition, batch.build().unwrap())).await.unwrap();
    }
    let hits = request(Target::Value, "", Comparison::Contains, "hit");
    let (mut values, mut cursor, mut scanned) = (Vec::new(), Bytes::new(), 0);
    for end in [End::Limit, End::Limit, End::Complete] {
        let result = search(&node, v1::SearchEventsRequest { limit: 7, cursor, ..hits.clone() }).await;
        assert_eq!((result.progress.end(), result.progress.total_events), (end, 40 - scanned));
        values.extend(result.values());
        scanned += result.progress.scanned_events;
        cursor = result.progress.cursor;
    }
    values.sort();
    expected.sort();
    assert_eq!(values, expected);

    let responses = start_search(&node, hits.clone()).await.unwrap();
    node.publish_values(STREAM, 0, &["later hit"]).await;
    let result = read_to_end(responses).await;
    result.assert_complete(40);
    assert_eq!(result.values(), expected);
    let continued = search(&node, v1::SearchEventsRequest { cursor: result.progress.cursor, ..hits }).await;
    assert_eq!(continued.values(), ["later hit"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finds_events_of_two_regions_with_their_stream_offsets() {
    let nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let home = Some(v1::HomeSettings { region: "us".into(), ..Default::default() });
    let settings = Some(v1::StreamSettings { partitions: 1, home, ..Default::default() });
    let create = v1::CreateStreamRequest { stream: Some(stream_ref("homed")), settings, timeout_ms: 0 };
    nodes[0].streams().create_stream(create).await.unwrap();
    nodes[0].create_stream(STREAM, 1).await;
    nodes[0].publish_values("homed", 0, &["a"]).await;
    let homed =
        search(&nodes[0], v1::SearchEventsRequest { stream: Some(stream_ref("homed")), ..all_events() })
            .await;
    assert_eq!(homed.matches[0].stream_offset_delta, Some(0));

    wait_until("eu knows the stream", async || start_search(&nodes[1], all_events()).await.is_ok()).await;
    nodes[0].publish_values(STREAM, 0, &["hit us", "miss"]).await;
    nodes[1].publish_values(STREAM, 0, &["miss", "hit eu"]).await;
    for node in &nodes {
        wait_until("the events are mirrored", async || {
            let result = search(node, request(Target::Value, "", Comparison::Contains, "hit")).await;
            (result.progress.end(), result.progress.total_events) == (End::Complete, 4)
                && result.values() == ["hit eu", "hit us"]
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn starts_after_trimmed_events_or_reports_them_as_a_gap() {
    let node = TestNode::start().await;
    let mut before = Cursor::start(StreamId(node.create_stream(STREAM, 1).await.id));
    node.publish_values(STREAM, 0, &["a", "b", "c"]).await;
    let cursor = search(&node, v1::SearchEventsRequest { limit: 1, ..all_events() }).await.progress.cursor;
    before.set(Origin::first(RegionId(1)), Partition(0), Offset(2));
    let trim = v1::TrimStreamRequest { stream: Some(stream_ref(STREAM)), before: before.to_bytes().into() };
    node.streams().trim_stream(trim).await.unwrap();
    wait_until("the events are trimmed", async || {
        search(&node, all_events()).await.progress.total_events == 1
    })
    .await;

    let result = search(&node, all_events()).await;
    assert!(result.values() == ["c"] && result.gaps.is_empty(), "{result:?}");
    let continued = search(&node, v1::SearchEventsRequest { cursor, ..all_events() }).await;
    continued.assert_complete(2);
    assert_eq!(continued.values(), ["c"]);
    assert_eq!(continued.gaps.iter().map(|gap| (gap.first, gap.next)).collect::<Vec<_>>(), [(1, 2)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn decodes_values_with_their_registered_schemas() {
    let node = TestNode::start().await;
    node.create_stream(STREAM, 1).await;
    for (subject, format, text) in [
        (
            "avro",
            v1::SchemaFormat::Avro,
            r#"{"type": "record", "name": "O", "fields": [{"name": "id", "type": "long"}]}"#,
        ),
        ("protobuf", v1::SchemaFormat::Protobuf, r#"syntax = "proto3"; message O { int64 id = 1; }"#),
        ("json", v1::SchemaFormat::Json, r#"{"type": "object"}"#),
    ] {
        let schema =
            Some(v1::SchemaDefinition { format: format.into(), text: text.into(), ..Default::default() });
        let register = v1::RegisterSchemaRequest { subject: subject.into(), schema, ..Default::default() };
        SchemaServiceClient::new(node.channel.clone()).register_schema(register).await.unwrap();
    }
    // Each of the three schemas with the id 21, then another id, a truncated value and an unknown schema.
    let hits = ["\0\0\0\0\x01\x2a", "\0\0\0\0\x02\0\x08\x15", "\0\0\0\0\x03{\"id\": 21}"];
    let misses = ["\0\0\0\0\x01\x2c", "\0\0\0\0\x01", "\0\0\0\0\x63\x2a"];
    node.publish_batch(batch_request(STREAM, 0, batch_of(&[hits, misses].concat(), None))).await.unwrap();
    for (target, comparison) in
        [(Target::Field, Comparison::Unspecified), (Target::Any, Comparison::Contains)]
    {
        let result = search(&node, request(target, "id", comparison, "21")).await;
        assert_eq!(result.values(), hits, "{target:?}");
        assert_eq!(
            (result.progress.undecodable_events, result.progress.first_decode_error.as_str()),
            (Some(2), "offset 4 of partition 0: the value cannot be decoded with schema 1")
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn filter_applies_with_the_conditions_and_the_decoders() {
    let node = TestNode::start().await;
    node.create_stream(STREAM, 1).await;
    let long_list = format!("[{}0]", "0,".repeat(200));
    let values = ["[1]", &long_list, "[2]", &long_list, "[1, 2]", "\0\0\0\x07"];
    node.publish_batch(batch_request(STREAM, 0, batch_of(&values, None))).await.unwrap();
    let with_filter = |filter: &str, request| v1::SearchEventsRequest { filter: filter.into(), ..request };

    // Each long list ends a turn of the search.
    let cubic = "offset < 5 && value.all(a, value.all(b, value.all(c, a == c)))";
    let result = search(&node, with_filter(cubic, all_events())).await;
    result.assert_complete(6);
    assert_eq!(result.values(), ["[1]", "[2]"]);
    assert_eq!((result.progress.filtered, result.progress.undecodable_events), (true, Some(2)));
    assert!(result.progress.first_decode_error.starts_with("offset 1 of partition 0: the filter exceeds"));

    let has_two = request(Target::Value, "", Comparison::Contains, "2");
    assert_eq!(search(&node, with_filter("1 in value", has_two)).await.values(), ["[1, 2]"]);
    let integers = v1::SearchEventsRequest { value_decoder: v1::PayloadDecoder::Int.into(), ..all_events() };
    assert_eq!(search(&node, with_filter("value == 7", integers)).await.values(), [values[5]]);
    let invalid = start_search(&node, with_filter("value >", all_events())).await;
    assert_reason(invalid.map(drop), Reason::InvalidArgument, "an invalid filter");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_callers_without_permission_and_invalid_requests() {
    let node = start_with_auth().await;
    let owner = owner_admin(&node);
    owner.create_stream(STREAM, stream_settings(1)).await.unwrap();
    let viewer_key = create_service_account(&owner, "viewer", &[("viewer", "default/*")]).await;
    let key = create_service_account(&owner, "consumer", &[("consumer", "default/*")]).await;
    let denied = start_search(&node, with_api_key(all_events(), &viewer_key)).await;
    assert_reason(denied.map(drop), Reason::PermissionDenied, "a viewer");

    let foreign_cursor: Bytes = Cursor::start(StreamId(999)).to_bytes().into();
    for (request, reason) in [
        (request(Target::Field, "a[", Comparison::Exists, ""), Reason::InvalidArgument),
        (v1::SearchEventsRequest { limit: 10_001, ..all_events() }, Reason::InvalidArgument),
        (v1::SearchEventsRequest { partitions: vec![1], ..all_events() }, Reason::InvalidArgument),
        (v1::SearchEventsRequest { cursor: "nonsense".into(), ..all_events() }, Reason::BadCursor),
        (v1::SearchEventsRequest { cursor: foreign_cursor, ..all_events() }, Reason::BadCursor),
        (
            v1::SearchEventsRequest { stream: Some(stream_ref("other")), ..all_events() },
            Reason::StreamNotFound,
        ),
    ] {
        let description = format!("{request:?}");
        assert_reason(start_search(&node, with_api_key(request, &key)).await.map(drop), reason, &description);
    }
    search(&node, with_api_key(all_events(), &key)).await.assert_complete(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn throttled_search_reports_progress_until_it_is_cancelled() {
    let node = TestNode::start().await;
    node.create_stream(STREAM, 1).await;
    let value = "x".repeat(500_000);
    node.publish_values(STREAM, 0, &[value.as_str(); 4]).await;
    set_quota(&client(&node).admin(), egress_quota(1024)).await;
    let mut responses = start_search(&node, request(Target::Key, "", Comparison::Exists, "")).await.unwrap();
    for _ in 0..3 {
        let response = responses.message().await.unwrap().and_then(|message| message.response);
        let Some(Response::Progress(progress)) = response else { panic!("{response:?}") };
        assert_eq!((progress.end(), progress.total_events), (End::Unspecified, 4));
    }
    assert_eq!(node.read_metric("meridian_subscribers").await, 1);
    drop(responses);
    wait_until("the search has stopped", async || node.read_metric("meridian_subscribers").await == 0).await;
}
