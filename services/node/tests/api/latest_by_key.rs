//! Tests of latest-by-key reads, which return the latest event of each key and then follow new events.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use meridian_batch::{BatchBuilder, BatchLimits, Codec, Event, decode_batch};
use meridian_node::config::ByteSize;
use meridian_types::{Cursor, Lane, Offset};
use meridian_wire::v1::subscribe_response::Response;
use meridian_wire::v1::subscribe_start::{Format, From};
use meridian_wire::{ApiError, Reason, v1};
use tonic::Streaming;

use crate::mirror_retention::{enable_fast_retention, wait_for_offset_range};
use crate::support::*;

/// A key and its value. A `None` value is a tombstone.
type KeyValue = (Option<Bytes>, Option<Bytes>);

fn key_value(key: &'static str, value: Option<&'static str>) -> KeyValue {
    (Some(key.into()), value.map(Bytes::from))
}

async fn publish(node: &TestNode, events: &[KeyValue]) {
    let events = events.iter().cloned().map(|(key, value)| v1::Event { key, value, ..v1::Event::default() });
    for result in node.publish(publish_request("a", events.collect())).await.unwrap() {
        assert!(published_position(&result).is_some(), "{result:?}");
    }
}

struct LatestByKeyReader(Streaming<v1::SubscribeResponse>);

impl LatestByKeyReader {
    async fn open(node: &TestNode, stream: &str, from: Option<From>, format: Format) -> Self {
        let start = v1::SubscribeStart {
            stream: Some(stream_ref(stream)),
            from,
            format: format.into(),
            latest_by_key: true,
            ..v1::SubscribeStart::default()
        };
        let mut reader = Self(node.events().read(start).await.unwrap().into_inner());
        let Ok(Response::Started(started)) = reader.next().await else {
            panic!("the first response must be `Started`")
        };
        assert!(started.latest_by_key, "it says that it does so");
        reader
    }

    async fn next(&mut self) -> Result<Response, ApiError> {
        let response =
            tokio::time::timeout(TEST_TIMEOUT, self.0.message()).await.expect("a response in time");
        response.map(|response| response.expect("the stream stays open").response.unwrap()).map_err(api_error)
    }

    /// Reads until caught up. Returns the entries sorted by key, and the cursor.
    async fn read_until_caught_up(&mut self) -> (Vec<KeyValue>, From) {
        let (mut entries, mut next_offsets) = (Vec::new(), BTreeMap::new());
        let mut assert_contiguous = |lane: Option<v1::Lane>, first_offset, next_offset| {
            let previous_offset = next_offsets.insert(lane.unwrap().origin.unwrap().region, next_offset);
            assert!(
                previous_offset.is_none_or(|previous_offset| previous_offset == first_offset),
                "nothing is passed in silence"
            );
        };
        loop {
            match self.next().await.unwrap() {
                Response::Batch(batch) => {
                    assert_contiguous(
                        batch.lane,
                        batch.first_wanted,
                        batch.base_offset + u64::from(batch.events),
                    );
                    let records = decode_batch(batch.batch, &BatchLimits::DEFAULT).unwrap();
                    entries.extend(records.map(|record| (record.event.key, record.event.value)));
                }
                Response::Skipped(skipped) => assert_contiguous(skipped.lane, skipped.first, skipped.next),
                Response::Events(events) => {
                    entries.extend(events.events.into_iter().map(|event| (event.key, event.value)));
                }
                Response::Mark(mark) if mark.caught_up => {
                    entries.sort();
                    return (entries, From::Cursor(mark.cursor));
                }
                Response::Mark(_) => {}
                other => panic!("{other:?}"),
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_latest_per_key_then_new_events() {
    let nodes = TestNode::start_regions(&["us", "eu"], |config| {
        config.limits.latest_by_key_bytes = ByteSize::from_mib(1)
    })
    .await;
    let [us, eu] = &nodes[..] else { panic!("two") };
    us.create_stream("a", 1).await;
    let keyless_entry = (None, Some(Bytes::from("keyless")));
    let (old_entry, b, c, a) = (
        key_value("1", Some("old")),
        key_value("2", Some("b")),
        key_value("3", Some("c")),
        key_value("1", Some("a")),
    );
    publish(us, &[old_entry, b.clone(), keyless_entry.clone(), c, a]).await;
    publish(us, &[key_value("3", None)]).await;
    // Sleep so that the next event gets a later timestamp: both regions share one millisecond clock.
    tokio::time::sleep(Duration::from_millis(5)).await;
    let eu_entry = key_value("1", Some("from eu"));
    publish(eu, std::slice::from_ref(&eu_entry)).await;
    wait_until("us holds all", async || {
        let request = v1::ListLanesRequest { stream: Some(stream_ref("a")), this_node_only: false };
        let lanes = us.cluster().list_lanes(request).await.unwrap().into_inner().lanes;
        lanes.iter().map(|lane| lane.end).sum::<u64>() == 7
    })
    .await;

    let mut reader = LatestByKeyReader::open(us, "a", None, Format::Unspecified).await;
    let (initial_entries, cursor) = reader.read_until_caught_up().await;
    assert_eq!(initial_entries, [keyless_entry.clone(), eu_entry.clone(), b]);
    let (tombstone, d) = (key_value("2", None), key_value("4", Some("d")));
    publish(us, &[tombstone.clone(), d.clone()]).await;
    assert_eq!(reader.read_until_caught_up().await.0, [tombstone.clone(), d.clone()]);
    // A resumed reader receives the tombstones written since its cursor.
    let mut resumed_reader = LatestByKeyReader::open(us, "a", Some(cursor), Format::Unspecified).await;
    assert_eq!(resumed_reader.read_until_caught_up().await.0, [tombstone, d.clone()]);
    let mut events = LatestByKeyReader::open(us, "a", None, Format::Events).await;
    assert_eq!(events.read_until_caught_up().await.0, [keyless_entry, eu_entry, d]);

    us.create_stream("many", 1).await;
    let mut batch_builder = BatchBuilder::new(Codec::Lz4);
    for number in 0..14_000_u32 {
        let key = Some(Bytes::copy_from_slice(&number.to_be_bytes()));
        batch_builder.push(&Event { key, ..Event::default() }).unwrap();
    }
    us.publish_batch(batch_request("many", 0, batch_builder.build().unwrap())).await.unwrap();
    let mut reader = LatestByKeyReader::open(us, "many", None, Format::Unspecified).await;
    let error = reader.next().await.unwrap_err();
    assert_eq!(error.reason, Reason::InvalidArgument, "{error}");
    assert!(error.message.contains("limits.latest_by_key_bytes"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_gap_when_trim_may_drop_tombstone() {
    let nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let [us, eu] = &nodes[..] else { panic!("two") };
    us.create_stream("a", 1).await;
    let surviving_entry = key_value("2", Some("kept"));
    for (node, event) in
        [(us, key_value("1", Some("old"))), (eu, key_value("1", None)), (us, surviving_entry.clone())]
    {
        publish(node, &[event]).await;
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let lanes = async || {
        let request = v1::ListLanesRequest { stream: Some(stream_ref("a")), this_node_only: false };
        us.cluster().list_lanes(request).await.unwrap().into_inner().lanes
    };
    wait_until("us holds all", async || lanes().await.iter().map(|lane| lane.end).sum::<u64>() == 3).await;
    let trim_first_event = async |lane_end: u64| {
        let extent = lanes().await.into_iter().find(|lane| lane.end == lane_end).unwrap();
        let lane = Lane::try_from(&extent.lane.unwrap()).unwrap();
        let mut trim_cursor = Cursor::start(lane.stream);
        trim_cursor.set(lane.origin, lane.partition, Offset(1));
        let request =
            v1::TrimStreamRequest { stream: Some(stream_ref("a")), before: trim_cursor.to_bytes().into() };
        us.streams().trim_stream(request).await.unwrap();
        let is_trimmed = async || lanes().await.iter().any(|lane| (lane.start, lane.end) == (1, lane_end));
        wait_until("the event is gone", is_trimmed).await;
        lane
    };

    let trimmed_lane = trim_first_event(1).await;
    let mut reader = LatestByKeyReader::open(us, "a", None, Format::Events).await;
    let gap = loop {
        match reader.next().await.unwrap() {
            Response::Gap(gap) => break gap,
            Response::Mark(mark) => assert!(!mark.caught_up, "key 1 came back without a gap"),
            _ => {}
        }
    };
    assert_eq!((gap.lane, gap.first, gap.next), (Some(trimmed_lane.into()), 0, 1));

    // Once the key's older event is trimmed too, the latest-by-key read reports no gap.
    trim_first_event(2).await;
    assert_eq!(
        LatestByKeyReader::open(us, "a", None, Format::Events).await.read_until_caught_up().await.0,
        [surviving_entry]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_gap_when_region_missed_the_first_events() {
    const MISSED_VALUE: &str = "missed-in-eu";
    let mut nodes = TestNode::start_regions(&["us", "eu"], |config| {
        enable_fast_retention(config);
        config.storage.held_for_regions = ByteSize(0);
    })
    .await;
    let (mut eu, mut us) = (nodes.pop().unwrap(), nodes.pop().unwrap());
    // Region `us` retains only the last event, and `eu` should retain all.
    let large_retention = v1::RegionRetention { retention_ms: None, retention_bytes: Some(1 << 30) };
    let settings = Some(v1::StreamSettings {
        partitions: 1,
        retention_bytes: Some(1),
        region_retention: [("eu".to_owned(), large_retention)].into(),
        ..v1::StreamSettings::default()
    });
    let request = v1::CreateStreamRequest { stream: Some(stream_ref("a")), settings, timeout_ms: 0 };
    us.streams().create_stream(request).await.unwrap();
    eu.request_stop();
    eu.wait_stopped().await;
    publish(&us, &[key_value("1", Some(MISSED_VALUE))]).await;
    publish(&us, &[key_value("2", Some("kept"))]).await;
    wait_for_offset_range(&us, "a", 1, 2).await;
    // Mirrors can read an expired event until it has left the volume's files and the node's memory.
    let dir = us.config.file.parent().unwrap().to_owned();
    wait_until("us has removed the event from its disk", async || {
        let args = ["-rqsF", "--include=*.rounds", MISSED_VALUE];
        Command::new("grep").args(args).arg(&dir).status().unwrap().code() == Some(1)
    })
    .await;
    us.request_stop();
    us.wait_stopped().await;
    us.restart().await;
    eu.restart().await;
    wait_until("eu has the last event", async || {
        let request = v1::ListLanesRequest { stream: Some(stream_ref("a")), this_node_only: false };
        let response = eu.cluster().list_lanes(request).await;
        response.is_ok_and(|response| response.into_inner().lanes.iter().any(|lane| lane.end == 2))
    })
    .await;

    // The gap is recorded shortly after the mirror has passed it.
    wait_until("a reader in eu gets the gap", async || {
        let mut reader = LatestByKeyReader::open(&eu, "a", None, Format::Events).await;
        matches!(reader.next().await, Ok(Response::Gap(gap)) if (gap.first, gap.next) == (0, 1))
    })
    .await;
}
