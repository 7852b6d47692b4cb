//! Tests of subscriptions: start positions, credit-based flow control and caught-up marks.

use std::collections::BTreeMap;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::time::Duration;

use meridian_types::{Cursor, Offset, Origin, Partition, RegionId, StreamId};
use meridian_wire::Reason::*;
use meridian_wire::v1::subscribe_response::Response;
use meridian_wire::v1::subscribe_start::From;
use meridian_wire::{ApiError, v1};
use tokio::sync::mpsc;
use tonic::Streaming;

use crate::support::*;

pub const AMPLE_CREDIT_BYTES: u64 = 1 << 30;
const NO_RESPONSE_WAIT: Duration = Duration::from_millis(400);

pub struct SubscriptionReader {
    requests: mpsc::Sender<v1::SubscribeRequest>,
    responses: Streaming<v1::SubscribeResponse>,
    pub started_response: v1::SubscribeStarted,
}

impl SubscriptionReader {
    pub async fn open(node: &TestNode, stream: &str, from: From, credit_bytes: u64) -> Self {
        let stream = Some(stream_ref(stream));
        let start =
            v1::SubscribeStart { stream, from: Some(from), credit_bytes, ..v1::SubscribeStart::default() };
        Self::start(node, start).await
    }

    pub async fn start(node: &TestNode, start: v1::SubscribeStart) -> Self {
        let (requests, outgoing) = mpsc::channel(16);
        requests
            .send(v1::SubscribeRequest { request: Some(v1::subscribe_request::Request::Start(start)) })
            .await
            .unwrap();
        let outgoing = tokio_stream::wrappers::ReceiverStream::new(outgoing);
        let responses = node.events().subscribe(outgoing).await.unwrap().into_inner();
        let mut reader = Self { requests, responses, started_response: v1::SubscribeStarted::default() };
        let Ok(Response::Started(started)) = reader.next().await else {
            panic!("the first response must be `Started`")
        };
        reader.started_response = started;
        reader
    }

    pub async fn next(&mut self) -> Result<Response, ApiError> {
        let response =
            tokio::time::timeout(TEST_TIMEOUT, self.responses.message()).await.expect("a response in time");
        response.map(|response| response.expect("the stream stays open").response.unwrap()).map_err(api_error)
    }

    async fn next_batch(&mut self) -> v1::Batch {
        loop {
            match self.next().await.unwrap() {
                Response::Batch(batch) => return batch,
                Response::Mark(_) => {}
                other => panic!("{other:?}"),
            }
        }
    }

    /// Reads until the node reports that the subscription has caught up. Returns the batches and the final cursor.
    pub async fn read_until_caught_up(&mut self) -> (Vec<v1::Batch>, Vec<u8>) {
        let mut batches = Vec::new();
        loop {
            match self.next().await.unwrap() {
                Response::Batch(batch) => batches.push(batch),
                Response::Mark(mark) if mark.caught_up => return (batches, mark.cursor.to_vec()),
                Response::Mark(_) => {}
                other => panic!("{other:?}"),
            }
        }
    }

    async fn receives_nothing(&mut self) -> bool {
        tokio::time::timeout(NO_RESPONSE_WAIT, self.responses.message()).await.is_err()
    }

    async fn grant_credit(&self, bytes: u64) {
        let credit_request = v1::subscribe_request::Request::Credit(v1::Credit { bytes });
        self.requests.send(v1::SubscribeRequest { request: Some(credit_request) }).await.unwrap();
    }
}

pub fn from_earliest() -> From {
    From::Earliest(v1::Earliest {})
}

pub fn values_by_partition(batches: &[v1::Batch]) -> BTreeMap<u32, Vec<String>> {
    let mut values: BTreeMap<u32, Vec<String>> = BTreeMap::new();
    for batch in batches {
        let records =
            meridian_batch::decode_batch(batch.batch.clone(), &meridian_batch::BatchLimits::DEFAULT).unwrap();
        for record in records.filter(|record| record.offset.0 >= batch.first_wanted) {
            let value_text = String::from_utf8(record.event.value.unwrap().to_vec()).unwrap();
            values.entry(batch.lane.unwrap().partition).or_default().push(value_text);
        }
    }
    values
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn trim_applies_to_whole_batches_as_soon_as_it_returns() {
    let node = TestNode::start().await;
    let stream = StreamId(node.create_stream("a", 1).await.id);
    for _ in 0..3 {
        node.publish_batch(batch_request("a", 0, batch_of(&["x", "y"], None))).await.unwrap();
    }
    for (trim_offset, first_retained) in [(3, 2), (4, 4), (6, 6)] {
        let mut cursor = Cursor::start(stream);
        cursor.set(Origin::first(RegionId(1)), Partition(0), Offset(1));
        let old_cursor = From::Cursor(cursor.to_bytes().into());
        cursor.set(Origin::first(RegionId(1)), Partition(0), Offset(trim_offset));
        let request =
            v1::TrimStreamRequest { stream: Some(stream_ref("a")), before: cursor.to_bytes().into() };
        node.streams().trim_stream(request).await.unwrap();

        let mut behind = SubscriptionReader::open(&node, "a", old_cursor, AMPLE_CREDIT_BYTES).await;
        let mut earliest = SubscriptionReader::open(&node, "a", from_earliest(), AMPLE_CREDIT_BYTES).await;
        let gap = loop {
            match behind.next().await.unwrap() {
                Response::Gap(gap) => break gap,
                Response::Mark(mark) => assert!(!mark.caught_up),
                other => panic!("{other:?}"),
            }
        };
        assert_eq!((gap.first, gap.next), (1, first_retained));
        for reader in [&mut behind, &mut earliest] {
            let values = values_by_partition(&reader.read_until_caught_up().await.0);
            assert_eq!(values.values().flatten().count() as u64, 6 - first_retained);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn starts_from_earliest_latest_time_or_cursor() {
    let node = TestNode::start().await;
    let stream = node.create_stream("a", 2).await;
    for (time, value) in [(1000, "one"), (2000, "two"), (3000, "three"), (2500, "late")] {
        let event = v1::Event { partition: Some(0), timestamp_ms: Some(time), ..event_with_value(value) };
        node.publish(publish_request("a", vec![event])).await.unwrap();
    }
    node.publish_values("a", 1, &["other"]).await;

    let mut reader = SubscriptionReader::open(&node, "a", from_earliest(), AMPLE_CREDIT_BYTES).await;
    assert_eq!((reader.started_response.stream_id, reader.started_response.partitions), (stream.id, 2));
    let (batches, end_cursor) = reader.read_until_caught_up().await;
    let expected_values = BTreeMap::from([
        (0, vec!["one".to_owned(), "two".into(), "three".into(), "late".into()]),
        (1, vec!["other".to_owned()]),
    ]);
    assert_eq!(values_by_partition(&batches), expected_values);
    for batch in &batches {
        assert!(batch.hlc > 0 && batch.events == 1 && batch.first_wanted == batch.base_offset, "{batch:?}");
    }

    // A subscription resumes from the cursor at which the previous one caught up, and reports that cursor in
    // `started_response`.
    let mut reader =
        SubscriptionReader::open(&node, "a", From::Cursor(end_cursor.clone().into()), AMPLE_CREDIT_BYTES)
            .await;
    assert_eq!(reader.read_until_caught_up().await.0.len(), 0);
    let cursor = Cursor::from_bytes(&end_cursor).unwrap();
    let us = Origin::first(RegionId(1));
    assert_eq!((cursor.next(us, Partition(0)), cursor.next(us, Partition(1))), (Offset(4), Offset(1)));
    assert_eq!(Cursor::from_bytes(&reader.started_response.cursor).unwrap(), cursor);

    let mut latest_reader =
        SubscriptionReader::open(&node, "a", From::Latest(v1::Latest {}), AMPLE_CREDIT_BYTES).await;
    assert_eq!(latest_reader.read_until_caught_up().await.0.len(), 0);
    node.publish_values("a", 0, &["five"]).await;
    let batch = latest_reader.next_batch().await;
    assert_eq!(
        (batch.base_offset, values_by_partition(&[batch])),
        (4, BTreeMap::from([(0, vec!["five".to_owned()])]))
    );

    // A subscription from a timestamp starts at the first batch with an event at or after it.
    let mut reader = SubscriptionReader::open(&node, "a", From::TimeMs(2001), AMPLE_CREDIT_BYTES).await;
    let (batches, _) = reader.read_until_caught_up().await;
    assert_eq!(values_by_partition(&batches)[&0], ["three", "late", "five"]);
    let mut reader =
        SubscriptionReader::open(&node, "a", From::TimeMs(u64::MAX >> 16), AMPLE_CREDIT_BYTES).await;
    assert_eq!(reader.read_until_caught_up().await.0.len(), 0, "nothing is so late");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_batches_skipped_by_not_before() {
    let node = TestNode::start().await;
    node.create_stream("a", 1).await;
    let publish_at_times = async |times: &[u64]| {
        for time in times {
            let event = v1::Event { timestamp_ms: Some(*time), ..event_with_value(&time.to_string()) };
            node.publish(publish_request("a", vec![event])).await.unwrap();
        }
    };
    // A batch that straddles `not_before_ms` is delivered whole, and the client filters its events.
    let straddling_events =
        [1500, 3000].map(|time| v1::Event { timestamp_ms: Some(time), ..event_with_value("both") });
    publish_at_times(&[1000, 2000]).await;
    node.publish(publish_request("a", straddling_events.to_vec())).await.unwrap();
    publish_at_times(&[1600, 1700, 3001]).await;

    let build_subscribe_start = |from, not_before_ms| v1::SubscribeStart {
        stream: Some(stream_ref("a")),
        from: Some(from),
        credit_bytes: AMPLE_CREDIT_BYTES,
        not_before_ms: Some(not_before_ms),
        ..v1::SubscribeStart::default()
    };
    let read_summary = async |reader: &mut SubscriptionReader| {
        let mut summary = Vec::new();
        loop {
            match reader.next().await.unwrap() {
                Response::Batch(batch) => summary.push((batch.first_wanted, "batch")),
                Response::Skipped(skipped) => {
                    assert!(skipped.first < skipped.next && skipped.lane.is_some());
                    summary.push((skipped.next, "skipped"));
                }
                Response::Mark(mark) if mark.caught_up => return (summary, mark.cursor),
                other => panic!("{other:?}"),
            }
        }
    };
    let mut reader = SubscriptionReader::start(&node, build_subscribe_start(From::TimeMs(2500), 2500)).await;
    let (received, end_cursor) = read_summary(&mut reader).await;
    assert_eq!(received, [(2, "batch"), (6, "skipped"), (6, "batch")]);

    // The `not_before_ms` filter also applies to later events, and when resuming from a cursor.
    publish_at_times(&[2499]).await;
    assert_eq!(read_summary(&mut reader).await.0, [(8, "skipped")]);
    let mut reader =
        SubscriptionReader::start(&node, build_subscribe_start(From::Cursor(end_cursor), 2500)).await;
    assert_eq!(read_summary(&mut reader).await.0, [(8, "skipped")]);
    let mut reader = SubscriptionReader::start(&node, build_subscribe_start(from_earliest(), 3001)).await;
    assert_eq!(read_summary(&mut reader).await.0, [(6, "skipped"), (6, "batch"), (8, "skipped")]);

    // Start at a timestamp after all existing events.
    let mut reader = SubscriptionReader::start(&node, build_subscribe_start(From::TimeMs(9000), 9000)).await;
    assert_eq!(read_summary(&mut reader).await.0, []);
    publish_at_times(&[8999, 9000]).await;
    let mut received = read_summary(&mut reader).await.0;
    while received.last() != Some(&(9, "batch")) {
        received.extend(read_summary(&mut reader).await.0);
    }
    assert_eq!(received, [(9, "skipped"), (9, "batch")]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn half_closed_client_receives_remaining_credit() {
    let node = TestNode::start().await;
    node.create_stream("a", 1).await;
    node.publish_values("a", 0, &["before"]).await;
    let SubscriptionReader { requests, mut responses, .. } =
        SubscriptionReader::open(&node, "a", from_earliest(), 100).await;
    drop(requests);
    let mut received_batches = Vec::new();
    for value in ["one", "two", "three", "four"] {
        node.publish_values("a", 0, &[value]).await;
    }
    while let Some(response) =
        tokio::time::timeout(TEST_TIMEOUT, responses.message()).await.expect("it ends").unwrap()
    {
        if let Some(Response::Batch(batch)) = response.response {
            received_batches.push(batch);
        }
    }
    assert!(
        values_by_partition(&received_batches)[&0].starts_with(&["before".to_owned()]),
        "{received_batches:?}"
    );
    let received_bytes: usize = received_batches.iter().map(|batch| batch.batch.len()).sum();
    assert!(received_bytes >= 100, "all of its credit was used: {received_bytes}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mid_batch_start_returns_whole_batch() {
    let node = TestNode::start().await;
    let stream = node.create_stream("a", 1).await;
    node.publish_batch(batch_request("a", 0, batch_of(&["0", "1", "2", "3", "4"], None))).await.unwrap();
    node.publish_batch(batch_request("a", 0, batch_of(&["5", "6"], None))).await.unwrap();
    for offset in 0..7u64 {
        let mut cursor = Cursor::start(StreamId(stream.id));
        cursor.set(Origin::first(RegionId(1)), Partition(0), Offset(offset));
        let mut reader =
            SubscriptionReader::open(&node, "a", From::Cursor(cursor.to_bytes().into()), AMPLE_CREDIT_BYTES)
                .await;
        let (batches, _) = reader.read_until_caught_up().await;
        assert_eq!(batches[0].first_wanted, offset);
        assert!(
            batches[0].base_offset <= offset
                && offset < batches[0].base_offset + u64::from(batches[0].events)
        );
        let expected_values: Vec<String> = (offset..7).map(|n| n.to_string()).collect();
        assert_eq!(values_by_partition(&batches)[&0], expected_values);
    }
    // A subscription whose cursor is beyond the lane's end waits, and then starts at the cursor's offset.
    let mut cursor = Cursor::start(StreamId(stream.id));
    cursor.set(Origin::first(RegionId(1)), Partition(0), Offset(8));
    let mut reader =
        SubscriptionReader::open(&node, "a", From::Cursor(cursor.to_bytes().into()), AMPLE_CREDIT_BYTES)
            .await;
    assert_eq!(reader.read_until_caught_up().await.0.len(), 0);
    node.publish_batch(batch_request("a", 0, batch_of(&["7", "8"], None))).await.unwrap();
    assert_eq!(values_by_partition(&[reader.next_batch().await])[&0], ["8"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exceeds_credit_by_at_most_one_batch() {
    simulate!();
    let node = TestNode::start().await;
    node.create_stream("a", 3).await;
    let value = "x".repeat(10_000);
    for n in 0..30 {
        node.publish_batch(batch_request("a", n % 3, batch_of(&[&value], None))).await.unwrap();
    }
    let batch_bytes = batch_of(&[&value], None).len() as u64;
    for credit in [1, batch_bytes - 1, batch_bytes, batch_bytes + 1, 7 * batch_bytes] {
        let mut reader = SubscriptionReader::open(&node, "a", from_earliest(), credit).await;
        for _ in 0..3 {
            let mut received_bytes = 0;
            while received_bytes < credit {
                received_bytes += reader.next_batch().await.batch.len() as u64;
            }
            assert!(received_bytes < credit + batch_bytes, "{received_bytes} bytes for a credit of {credit}");
            assert!(
                reader.receives_nothing().await,
                "without credit nothing comes, nor a mark that all has been sent"
            );
            reader.grant_credit(received_bytes).await;
        }
    }
    // A batch that exceeds the reader's credit leaves a debt, which later credit must repay before the next batch is
    // sent.
    let mut reader = SubscriptionReader::open(&node, "a", from_earliest(), 1).await;
    assert_eq!(reader.next_batch().await.batch.len() as u64, batch_bytes);
    reader.grant_credit(batch_bytes - 1).await;
    assert!(reader.receives_nothing().await);
    reader.grant_credit(1).await;
    reader.next_batch().await;
    // A subscription opened without credit receives nothing, and then receives all events once credit is granted.
    let mut reader = SubscriptionReader::open(&node, "a", from_earliest(), 0).await;
    assert!(reader.receives_nothing().await);
    reader.grant_credit(AMPLE_CREDIT_BYTES).await;
    assert_eq!(reader.read_until_caught_up().await.0.len(), 30);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delivers_batch_larger_than_read_buffer() {
    let node = TestNode::start_with(|config| {
        config.limits.delivery_bytes_in_flight = meridian_node::config::ByteSize::from_mib(16);
    })
    .await;
    node.create_stream("a", 2).await;
    let value = "y".repeat(1 << 20);
    let values: Vec<&str> = vec![&value; 7];
    for n in 0..8 {
        node.publish_batch(batch_request("a", n % 2, batch_of(&values, None))).await.unwrap();
        node.publish_values("a", n % 2, &["small"]).await;
    }
    // The readers together exceed the delivery budget, but each eventually gets everything.
    let mut readers = Vec::new();
    for _ in 0..6 {
        let mut reader = SubscriptionReader::open(&node, "a", from_earliest(), AMPLE_CREDIT_BYTES).await;
        readers.push(tokio::spawn(async move {
            let (batches, _) = reader.read_until_caught_up().await;
            batches.iter().map(|batch| u64::from(batch.events)).sum::<u64>()
        }));
    }
    for reader in readers {
        assert_eq!(tokio::time::timeout(TEST_TIMEOUT, reader).await.expect("in time").unwrap(), 8 * 8);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sees_catalog_changes_and_rejects_second_start_message() {
    let node = TestNode::start().await;
    node.create_stream("a", 1).await;
    let mut reader =
        SubscriptionReader::open(&node, "a", From::Latest(v1::Latest {}), AMPLE_CREDIT_BYTES).await;
    reader.read_until_caught_up().await;
    let settings = Some(v1::StreamSettings { partitions: 2, ..v1::StreamSettings::default() });
    let update_request = v1::UpdateStreamRequest {
        stream: Some(stream_ref("a")),
        settings,
        expected_version: 0,
        has_region_retention: true,
        has_min_regions: true,
    };
    node.streams().update_stream(update_request).await.unwrap();
    node.publish_values("a", 1, &["new"]).await;
    assert_eq!(
        values_by_partition(&[reader.next_batch().await])[&1],
        ["new"],
        "a partition that came later is read from its start"
    );

    let mut double_start_reader =
        SubscriptionReader::open(&node, "a", from_earliest(), AMPLE_CREDIT_BYTES).await;
    let start = v1::SubscribeStart { stream: Some(stream_ref("a")), ..v1::SubscribeStart::default() };
    let start = v1::SubscribeRequest { request: Some(v1::subscribe_request::Request::Start(start)) };
    double_start_reader.requests.send(start).await.unwrap();
    let error = loop {
        if let Err(error) = double_start_reader.next().await {
            break error;
        }
    };
    assert_eq!(error.reason, InvalidArgument);

    node.streams()
        .delete_stream(v1::DeleteStreamRequest { stream: Some(stream_ref("a")), timeout_ms: 0, stream_id: 0 })
        .await
        .unwrap();
    let error = loop {
        if let Err(error) = reader.next().await {
            break error;
        }
    };
    assert_eq!(error.reason, StreamNotFound);
}

const SLOW_READER_TIMEOUT: Duration = Duration::from_secs(3);

async fn wait_for_disconnected_readers(node: &TestNode, readers: u64) {
    let slow_reader_metric = r#"meridian_refused_requests_total{reason="SLOW_READER"}"#;
    wait_until("slow readers are cut off", async || node.read_metric(slow_reader_metric).await == readers)
        .await;
}

/// A stalled reader is disconnected, and gets the reason if it reads again. Its batches remain available to others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disconnects_stalled_reader() {
    simulate!();
    let node = TestNode::start_with(|config| {
        config.limits.slow_reader =
            meridian_node::config::ConfigDuration::from_millis(SLOW_READER_TIMEOUT.as_millis() as u64);
        config.limits.subscribers = 1;
    })
    .await;
    node.create_stream("a", 1).await;
    let value = "z".repeat(1 << 20);
    for _ in 0..8 {
        node.publish_batch(batch_request("a", 0, batch_of(&[&value], None))).await.unwrap();
    }
    let mut slow_reader = SubscriptionReader::open(&node, "a", from_earliest(), AMPLE_CREDIT_BYTES).await;
    wait_for_disconnected_readers(&node, 1).await;
    let error = loop {
        if let Err(error) = slow_reader.next().await {
            break error;
        }
    };
    assert_eq!(error.reason, SlowReader, "{error}");
    // The disconnected reader's subscriber slot is free again.
    let mut reader = SubscriptionReader::open(&node, "a", from_earliest(), AMPLE_CREDIT_BYTES).await;
    assert_eq!(reader.read_until_caught_up().await.0.len(), 8);
    // Next, test a stalled reader that does not even read the error. Only that reader's call is reset, and the other
    // calls on the connection continue.
    drop(reader);
    let stalled_channel = node.connect();
    let mut opened_subscription = None;
    wait_until("a place", async || {
        let outgoing = tokio_stream::StreamExt::chain(
            tokio_stream::once(start_request(AMPLE_CREDIT_BYTES)),
            tokio_stream::pending::<v1::SubscribeRequest>(),
        );
        match events(stalled_channel.clone()).subscribe(outgoing).await {
            Ok(responses) => opened_subscription = Some(responses.into_inner()),
            // Retry, because the previous reader may not have released its subscription slot yet.
            Err(status) => assert_eq!(api_error(status).reason, Overloaded),
        }
        opened_subscription.is_some()
    })
    .await;
    let mut responses = opened_subscription.expect("a place");
    let mut publish_call = OpenPublishCall::open(&stalled_channel).await;
    wait_for_disconnected_readers(&node, 2).await;
    // Wait until the node resets the call. The node allows one `slow_reader` timeout for reading events, and a second
    // one for reading the error.
    tokio::time::sleep(2 * SLOW_READER_TIMEOUT).await;
    let status = loop {
        match responses.message().await {
            Ok(Some(_)) => {}
            Ok(None) => panic!("the subscription ended without an error"),
            Err(status) => break status,
        }
    };
    assert!(ApiError::from_status(&status).is_none(), "there was no place for a reason: {status:?}");
    assert_eq!(status.code(), tonic::Code::ResourceExhausted, "{status:?}");
    publish_call.send(batch_request("a", 0, batch_of(&["after"], None))).await;
}

/// A `PublishBatches` call that stays open.
struct OpenPublishCall {
    requests: mpsc::Sender<v1::PublishBatchesRequest>,
    responses: Streaming<v1::PublishBatchesResponse>,
}

impl OpenPublishCall {
    async fn open(channel: &tonic::transport::Channel) -> Self {
        let (requests, outgoing) = mpsc::channel(1);
        let outgoing = tokio_stream::wrappers::ReceiverStream::new(outgoing);
        let responses = events(channel.clone()).publish_batches(outgoing).await.unwrap().into_inner();
        Self { requests, responses }
    }

    async fn send(&mut self, request: v1::PublishBatchesRequest) {
        self.requests.send(request).await.unwrap();
        let response =
            tokio::time::timeout(TEST_TIMEOUT, self.responses.message()).await.expect("a response in time");
        let result = response.expect("the connection stays open").expect("the call stays open").result;
        assert!(matches!(result, Some(v1::publish_batches_response::Result::Published(_))), "{result:?}");
    }
}

fn start_request(credit_bytes: u64) -> v1::SubscribeRequest {
    let start = v1::SubscribeStart {
        stream: Some(stream_ref("a")),
        from: Some(from_earliest()),
        credit_bytes,
        ..v1::SubscribeStart::default()
    };
    v1::SubscribeRequest { request: Some(v1::subscribe_request::Request::Start(start)) }
}

/// Returns the file and byte offset of the only occurrence of `bytes` in the node's volume.
fn find_in_volume(node: &TestNode, bytes: &[u8]) -> (PathBuf, u64) {
    let volume = node.config.file.parent().unwrap().join("volume");
    let files = std::fs::read_dir(volume).unwrap().map(|file| file.unwrap().path());
    let locations = files.flat_map(|path| {
        let content = std::fs::read(&path).unwrap();
        let locations = content.windows(bytes.len()).enumerate().filter(|(_, window)| *window == bytes);
        locations.map(|(offset, _)| (path.clone(), offset as u64)).collect::<Vec<_>>()
    });
    let locations: Vec<_> = locations.collect();
    let [location] = &locations[..] else { panic!("expected one occurrence, found {locations:?}") };
    location.clone()
}

fn flip_bit((path, offset): &(PathBuf, u64)) {
    let file = std::fs::OpenOptions::new().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, *offset).unwrap();
    file.write_all_at(&[byte[0] ^ 0x20], *offset).unwrap();
    file.sync_all().unwrap();
}

/// Returns a stopped node, which has no frames cached, and the location of its second event.
async fn stopped_node_with_three_events() -> (TestNode, (PathBuf, u64)) {
    let mut node = TestNode::start().await;
    node.create_stream("a", 2).await;
    node.publish_values("a", 0, &["one", "two-is-to-be-damaged", "three"]).await;
    node.request_stop();
    node.wait_stopped().await;
    let location = find_in_volume(&node, b"two-is-to-be-damaged");
    (node, location)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waits_for_repair() {
    let (mut node, location) = stopped_node_with_three_events().await;
    flip_bit(&location);
    node.restart().await;

    let mut reader = SubscriptionReader::open(&node, "a", from_earliest(), AMPLE_CREDIT_BYTES).await;
    assert_eq!(values_by_partition(&[reader.next_batch().await])[&0], ["one"]);
    assert!(reader.receives_nothing().await, "neither an error nor that this is all");
    // Other lanes are unaffected.
    node.publish_values("a", 1, &["other"]).await;
    assert_eq!(values_by_partition(&[reader.next_batch().await])[&1], ["other"]);
    assert!(reader.receives_nothing().await);
    flip_bit(&location);
    let (batches, cursor) = reader.read_until_caught_up().await;
    assert_eq!(values_by_partition(&batches)[&0], ["two-is-to-be-damaged", "three"]);
    assert_eq!(
        Cursor::from_bytes(&cursor).unwrap().next(Origin::first(RegionId(1)), Partition(0)),
        Offset(3)
    );
}

/// Needs its own node, because a node moves the frames out of a file that was once damaged.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_damage_that_is_not_repaired() {
    let (mut node, location) = stopped_node_with_three_events().await;
    node.restart().await;
    flip_bit(&location);
    let mut reader = SubscriptionReader::open(&node, "a", from_earliest(), AMPLE_CREDIT_BYTES).await;
    let start = std::time::Instant::now();
    let error = loop {
        match reader.next().await {
            Ok(Response::Batch(_)) => {}
            Ok(other) => panic!("{other:?}"),
            Err(error) => break error,
        }
    };
    assert_eq!(error.reason, Damaged, "{error}");
    assert!(start.elapsed() > Duration::from_secs(5), "after {:?}", start.elapsed());
}
