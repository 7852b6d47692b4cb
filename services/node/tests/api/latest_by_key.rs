//! Tests of latest-by-key reads, which return the latest event of each key and then follow new events.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use meridian_batch::{BatchBuilder, Codec, Event, Limits, decode};
use meridian_node::config::ByteSize;
use meridian_types::{Cursor, Lane, Offset};
use meridian_wire::v1::subscribe_response::Response;
use meridian_wire::v1::subscribe_start::{Format, From};
use meridian_wire::{ApiError, Reason, v1};
use tonic::Streaming;

use crate::support::*;

/// A key and its value. A `None` value is a tombstone.
type Given = (Option<Bytes>, Option<Bytes>);

fn given(key: &'static str, value: Option<&'static str>) -> Given {
    (Some(key.into()), value.map(Bytes::from))
}

async fn publish(node: &TestNode, events: &[Given]) {
    let events = events.iter().cloned().map(|(key, value)| v1::Event { key, value, ..v1::Event::default() });
    for result in node.publish(publish_of("a", events.collect())).await.unwrap() {
        assert!(position(&result).is_some(), "{result:?}");
    }
}

struct Reader(Streaming<v1::SubscribeResponse>);

impl Reader {
    async fn open(node: &TestNode, stream: &str, from: Option<From>, format: Format) -> Self {
        let start = v1::SubscribeStart {
            stream: Some(named(stream)),
            from,
            format: format.into(),
            latest_by_key: true,
            ..v1::SubscribeStart::default()
        };
        let mut reader = Self(node.events().read(start).await.unwrap().into_inner());
        let Ok(Response::Started(started)) = reader.next().await else { panic!("the first response must be `Started`") };
        assert!(started.latest_by_key, "it says that it does so");
        reader
    }

    async fn next(&mut self) -> Result<Response, ApiError> {
        let answer = tokio::time::timeout(WITHIN, self.0.message()).await.expect("a response in time");
        answer.map(|answer| answer.expect("the stream stays open").response.unwrap()).map_err(refusal)
    }

    /// Reads until caught up. Returns the entries sorted by key, and the cursor.
    async fn all(&mut self) -> (Vec<Given>, From) {
        let (mut all, mut read) = (Vec::new(), BTreeMap::new());
        let mut pass = |lane: Option<v1::Lane>, first, next| {
            let before = read.insert(lane.unwrap().origin.unwrap().region, next);
            assert!(before.is_none_or(|before| before == first), "nothing is passed in silence");
        };
        loop {
            match self.next().await.unwrap() {
                Response::Batch(batch) => {
                    pass(batch.lane, batch.first_wanted, batch.base_offset + u64::from(batch.events));
                    let records = decode(batch.batch, &Limits::DEFAULT).unwrap();
                    all.extend(records.map(|record| (record.event.key, record.event.value)));
                }
                Response::Skipped(skipped) => pass(skipped.lane, skipped.first, skipped.next),
                Response::Events(events) => {
                    all.extend(events.events.into_iter().map(|event| (event.key, event.value)));
                }
                Response::Mark(mark) if mark.caught_up => {
                    all.sort();
                    return (all, From::Cursor(mark.cursor));
                }
                Response::Mark(_) => {}
                other => panic!("{other:?}"),
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_gets_the_latest_event_of_each_key_and_then_what_comes() {
    let nodes =
        TestNode::start_regions(&["us", "eu"], |config| config.limits.latest_by_key_bytes = ByteSize::mib(1))
            .await;
    let [us, eu] = &nodes[..] else { panic!("two") };
    us.create("a", 1).await;
    let keyless = (None, Some(Bytes::from("keyless")));
    let (old, b, c, a) =
        (given("1", Some("old")), given("2", Some("b")), given("3", Some("c")), given("1", Some("a")));
    publish(us, &[old, b.clone(), keyless.clone(), c, a]).await;
    publish(us, &[given("3", None)]).await;
    // The regions share one clock here, with millisecond resolution.
    tokio::time::sleep(Duration::from_millis(5)).await;
    let newer = given("1", Some("from eu"));
    publish(eu, std::slice::from_ref(&newer)).await;
    until("us holds all", async || {
        let request = v1::ListLanesRequest { stream: Some(named("a")) };
        let lanes = us.cluster().list_lanes(request).await.unwrap().into_inner().lanes;
        lanes.iter().map(|lane| lane.end).sum::<u64>() == 7
    })
    .await;

    let mut reader = Reader::open(us, "a", None, Format::Unspecified).await;
    let (first, cursor) = reader.all().await;
    assert_eq!(first, [keyless.clone(), newer.clone(), b]);
    let (gone, d) = (given("2", None), given("4", Some("d")));
    publish(us, &[gone.clone(), d.clone()]).await;
    assert_eq!(reader.all().await.0, [gone.clone(), d.clone()]);
    // A resumed reader receives the tombstones written since its cursor.
    let mut back = Reader::open(us, "a", Some(cursor), Format::Unspecified).await;
    assert_eq!(back.all().await.0, [gone, d.clone()]);
    let mut events = Reader::open(us, "a", None, Format::Events).await;
    assert_eq!(events.all().await.0, [keyless, newer, d]);

    us.create("many", 1).await;
    let mut keys = BatchBuilder::new(Codec::Lz4);
    for number in 0..14_000_u32 {
        let key = Some(Bytes::copy_from_slice(&number.to_be_bytes()));
        keys.push(&Event { key, ..Event::default() }).unwrap();
    }
    us.batch(batch_request("many", 0, keys.build().unwrap())).await.unwrap();
    let mut reader = Reader::open(us, "many", None, Format::Unspecified).await;
    let error = reader.next().await.unwrap_err();
    assert_eq!(error.reason, Reason::InvalidArgument, "{error}");
    assert!(error.message.contains("limits.latest_by_key_bytes"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_is_told_when_a_trim_may_have_dropped_the_deletion_of_a_key() {
    let nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let [us, eu] = &nodes[..] else { panic!("two") };
    us.create("a", 1).await;
    let kept = given("2", Some("kept"));
    for (node, event) in [(us, given("1", Some("old"))), (eu, given("1", None)), (us, kept.clone())] {
        publish(node, &[event]).await;
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let lanes = async || {
        let request = v1::ListLanesRequest { stream: Some(named("a")) };
        us.cluster().list_lanes(request).await.unwrap().into_inner().lanes
    };
    until("us holds all", async || lanes().await.iter().map(|lane| lane.end).sum::<u64>() == 3).await;
    let trim_first_event = async |of_length: u64| {
        let extent = lanes().await.into_iter().find(|lane| lane.end == of_length).unwrap();
        let lane = Lane::try_from(&extent.lane.unwrap()).unwrap();
        let mut before = Cursor::start(lane.stream);
        before.set(lane.origin, lane.partition, Offset(1));
        let request = v1::TrimStreamRequest { stream: Some(named("a")), before: before.to_bytes().into() };
        us.streams().trim_stream(request).await.unwrap();
        let is_trimmed = async || lanes().await.iter().any(|lane| (lane.start, lane.end) == (1, of_length));
        until("the event is gone", is_trimmed).await;
        lane
    };

    let trimmed = trim_first_event(1).await;
    let mut reader = Reader::open(us, "a", None, Format::Events).await;
    let gap = loop {
        match reader.next().await.unwrap() {
            Response::Gap(gap) => break gap,
            Response::Mark(mark) => assert!(!mark.caught_up, "key 1 came back without a gap"),
            _ => {}
        }
    };
    assert_eq!((gap.lane, gap.first, gap.next), (Some(trimmed.into()), 0, 1));

    // Once no older event survives, the table is exact again.
    trim_first_event(2).await;
    assert_eq!(Reader::open(us, "a", None, Format::Events).await.all().await.0, [kept]);
}
