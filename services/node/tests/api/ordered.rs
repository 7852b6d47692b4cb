//! Tests of ordered streams: all regions publish, and all readers receive one order.

mod conversion;

use std::collections::BTreeMap;

use meridian_sdk::{Client, ClientOptions};
use meridian_types::{Cursor, Lane, Offset, Origin, Partition, RegionId, StreamId};
use meridian_wire::v1::subscribe_response::Response;
use meridian_wire::v1::subscribe_start::From;
use meridian_wire::{ApiError, Reason, v1};

use crate::kafka_client::{KafkaClient, add_kafka_listener};
use crate::link_controls::{pause, resume};
use crate::subscribe::{AMPLE_CREDIT_BYTES, SubscriptionReader, from_earliest, values_by_partition};
use crate::support::*;

const STREAM: &str = "orders";
const PARTITIONS: u32 = 2;

/// The stream offset and the value of each event, by partition.
type Sequences = BTreeMap<u32, Vec<(u64, String)>>;

async fn create_stream(node: &TestNode, home: &str) -> Result<(), ApiError> {
    let home = Some(v1::HomeSettings { region: home.into(), global_order: true, ..Default::default() });
    let settings = Some(v1::StreamSettings { partitions: PARTITIONS, home, ..Default::default() });
    let request = v1::CreateStreamRequest { stream: Some(stream_ref(STREAM)), settings, timeout_ms: 0 };
    node.streams().create_stream(request).await.map(drop).map_err(api_error)
}

/// Starts us, eu and ap, and creates the stream.
async fn start_regions(home: &str) -> Vec<TestNode> {
    let nodes = TestNode::start_regions(&["us", "eu", "ap"], add_kafka_listener).await;
    create_stream(&nodes[0], home).await.unwrap();
    wait_for_home(&nodes, |region| region == home).await;
    nodes
}

/// Waits until every node knows of a home that `is_expected`, and of no move in progress.
async fn wait_for_home(nodes: &[TestNode], is_expected: impl Fn(&str) -> bool) {
    for node in nodes {
        wait_until("the stream has the expected home", async || {
            let request = v1::GetStreamRequest { stream: Some(stream_ref(STREAM)) };
            let Ok(response) = node.streams().get_stream(request).await else { return false };
            let stream = response.into_inner().stream.unwrap();
            is_expected(&stream.settings.unwrap().home.unwrap().region)
                && stream.home.unwrap().moving_to.is_empty()
        })
        .await;
    }
}

/// Publishes three events per partition in all regions at once. Returns their values.
async fn publish_everywhere(nodes: &[TestNode], label: &str) -> Vec<String> {
    let publish = async |node: &TestNode| {
        let mut values = Vec::new();
        for number in 0..3 * PARTITIONS {
            let value = format!("{label} {} {number}", node.config.node.region);
            node.publish_values(STREAM, number % PARTITIONS, &[&value]).await;
            values.push(value);
        }
        values
    };
    futures::future::join_all(nodes.iter().map(publish)).await.concat()
}

async fn subscribe(node: &TestNode, from: From) -> SubscriptionReader {
    SubscriptionReader::open(node, STREAM, from, AMPLE_CREDIT_BYTES).await
}

/// Reads `count` batches of one event each.
async fn read(reader: &mut SubscriptionReader, count: usize) -> Sequences {
    let mut sequences = Sequences::new();
    while sequences.values().map(Vec::len).sum::<usize>() < count {
        match reader.next().await.unwrap() {
            Response::Batch(batch) => {
                let stream_offset = batch.base_offset + batch.stream_offset_delta.unwrap();
                let (partition, values) = values_by_partition(&[batch]).pop_first().unwrap();
                sequences.entry(partition).or_default().extend((stream_offset..).zip(values));
            }
            Response::Mark(_) => {}
            other => panic!("{other:?}"),
        }
    }
    sequences
}

/// Checks that every reader receives exactly `published` next, in one order, and appends that order to `history`.
async fn read_one_order(readers: &mut [SubscriptionReader], published: &[String], history: &mut Sequences) {
    let sequences = read(&mut readers[0], published.len()).await;
    for reader in &mut readers[1..] {
        assert_eq!(read(reader, published.len()).await, sequences);
    }
    for value in published {
        assert!(sequences.values().flatten().any(|(_, received)| received == value), "{value} is missing");
    }
    for (partition, events) in sequences {
        let sequence = history.entry(partition).or_default();
        sequence.extend(events);
        assert!(sequence.iter().map(|(offset, _)| *offset).eq(0..sequence.len() as u64), "{sequence:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_cuts_order_the_events_and_can_be_exported() {
    let nodes = start_regions("us").await;
    let address = format!("http://{}", nodes[0].config.listen.client);
    let admin = Client::connect(vec![address], ClientOptions::default()).unwrap().admin();
    let stream = StreamId(admin.get_stream(STREAM).await.unwrap().id);
    let [us, eu] = [1, 2].map(|region| Origin::first(RegionId(region)));
    let cursor = |lanes: &[(Origin, u64)]| {
        let mut cursor = Cursor::start(stream);
        lanes.iter().for_each(|&(origin, end)| cursor.set(origin, Partition(0), Offset(end)));
        cursor
    };
    let source = v1::StreamSource {
        cluster_uuid: "00000000-0000-0000-0000-000000000007".to_owned(),
        stream_id: stream.0 + 500,
        origins: [us, eu]
            .map(|origin| v1::OriginMapping { source: Some(origin.into()), target: Some(origin.into()) })
            .to_vec(),
        era: 1,
        ..Default::default()
    };
    admin.begin_stream_restore(STREAM, source).await.unwrap();
    let cuts = [cursor(&[(eu, 1)]), cursor(&[(us, 2)]), cursor(&[(eu, 2)])];
    admin.restore_cuts(STREAM, &cuts[..1]).await.unwrap();
    admin.restore_cuts(STREAM, &cuts).await.unwrap();
    for (origin, previous_end, offset, value) in [(us, 0, 1, "b"), (eu, 0, 0, "a"), (eu, 1, 1, "c")] {
        let lane = Lane { stream, partition: Partition(0), origin };
        let batch =
            v1::PlacedBatch { offset, hlc: 10 + offset, ends_gap: false, batch: batch_of(&[value], None) };
        admin.place_batches(STREAM, lane, Offset(previous_end), vec![batch]).await.unwrap();
    }
    admin.end_stream_restore(STREAM, &cursor(&[(us, 2), (eu, 2)]), Default::default()).await.unwrap();
    nodes[0].publish_values(STREAM, 0, &["new"]).await;
    let (mut reader, mut offsets) = (subscribe(&nodes[0], from_earliest()).await, Vec::new());
    while offsets.len() < 4 {
        if let Response::Batch(batch) = reader.next().await.unwrap() {
            offsets.push(batch.base_offset + batch.stream_offset_delta.unwrap());
        }
    }
    assert_eq!(offsets, [0, 2, 3, Offset::ERA_LENGTH + 4]);

    let mut request =
        v1::GetStreamOrderRequest { ends: cursor(&[(eu, 2)]).to_bytes().into(), ..Default::default() };
    let order = admin.stream_order(STREAM, request.clone()).await.unwrap().order.unwrap();
    assert_eq!(order.segments.iter().map(|segment| segment.ends[0]).collect::<Vec<_>>(), [2, 2]);
    request.cuts_after = cuts[0].to_bytes().into();
    let page = admin.stream_order(STREAM, request).await.unwrap().cuts.unwrap();
    assert_eq!(Cursor::from_bytes(&page.cuts[0]).unwrap(), cuts[1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn regions_read_one_order_across_a_move_and_a_failover() {
    let mut nodes = start_regions("us").await;
    let (mut readers, mut history) = (Vec::new(), Sequences::new());
    for node in &nodes {
        readers.push(subscribe(node, from_earliest()).await);
    }
    let published = publish_everywhere(&nodes, "first").await;
    read_one_order(&mut readers, &published, &mut history).await;
    let mut event_count = published.len();

    let request =
        v1::MoveHomeRequest { stream: Some(stream_ref(STREAM)), region: "ap".into(), ..Default::default() };
    let mut topology = nodes[0].topology();
    let (moved, published) =
        tokio::join!(Box::pin(topology.move_home(request)), Box::pin(publish_everywhere(&nodes, "moving")));
    assert!(moved.unwrap().into_inner().changed);
    wait_for_home(&nodes, |region| region == "ap").await;
    read_one_order(&mut readers, &published, &mut history).await;
    event_count += published.len();

    // The reader of the home resumes in us after the home has stopped.
    let (batches, cursor) = subscribe(&nodes[2], from_earliest()).await.read_until_caught_up().await;
    assert_eq!(batches.len(), event_count);
    readers.pop();
    let mut ap = nodes.pop().unwrap();
    ap.request_stop();
    ap.wait_stopped().await;
    let published = publish_everywhere(&nodes, "failing over").await;
    wait_for_home(&nodes, |region| region != "ap").await;
    readers.push(subscribe(&nodes[0], From::Cursor(cursor.into())).await);
    read_one_order(&mut readers, &published, &mut history).await;
    event_count += published.len();

    ap.restart().await;
    nodes.push(ap);
    for node in &nodes {
        let sequences = read(&mut subscribe(node, from_earliest()).await, event_count).await;
        assert_eq!(sequences, history, "in region {}", node.config.node.region);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn latest_by_key_follows_the_order_instead_of_the_clock() {
    let nodes = start_regions("eu").await;
    let [us, eu, ap] = &nodes[..] else { panic!("three regions") };
    let publish = async |node: &TestNode, value: &str| {
        let event = v1::Event { key: Some("key".into()), ..event_with_value(value) };
        let results = node.publish(publish_request(STREAM, vec![event])).await.unwrap();
        assert!(published_position(&results[0]).is_some(), "{results:?}");
    };
    let values_of = |sequences: Sequences| -> Vec<String> {
        sequences.into_values().flatten().map(|(_, value)| value).collect()
    };

    // The older event is ordered last, because only its origin stores it at first.
    pause(eu).await;
    pause(ap).await;
    publish(us, "older").await;
    let mut reader = subscribe(eu, from_earliest()).await;
    publish(eu, "newer").await;
    assert_eq!(values_of(read(&mut reader, 1).await), ["newer"]);
    resume(eu).await;
    resume(ap).await;

    for node in &nodes {
        assert_eq!(values_of(read(&mut subscribe(node, from_earliest()).await, 2).await), ["newer", "older"]);
        let start = v1::SubscribeStart {
            stream: Some(stream_ref(STREAM)),
            latest_by_key: true,
            credit_bytes: AMPLE_CREDIT_BYTES,
            ..Default::default()
        };
        let (mut reader, mut batches) = (SubscriptionReader::start(node, start).await, Vec::new());
        loop {
            match reader.next().await.unwrap() {
                Response::Batch(batch) => batches.push(batch),
                Response::Mark(mark) if mark.caught_up => break,
                Response::Mark(_) | Response::Skipped(_) => {}
                other => panic!("{other:?}"),
            }
        }
        let values: Vec<String> = values_by_partition(&batches).into_values().flatten().collect();
        assert_eq!(values, ["older"], "in region {}", node.config.node.region);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn trim_of_one_lane_hides_no_events_of_another() {
    let nodes = start_regions("us").await;
    let mut reader = subscribe(&nodes[0], from_earliest()).await;
    for (node, value) in [(0, "trimmed"), (1, "kept"), (0, "trimmed later")] {
        nodes[node].publish_values(STREAM, 0, &[value]).await;
        read(&mut reader, 1).await;
    }
    let (_, end) = subscribe(&nodes[0], from_earliest()).await.read_until_caught_up().await;
    let end = Cursor::from_bytes(&end).unwrap();
    let (lane, _) = end.lanes().find(|(_, offset)| *offset == Offset(2)).unwrap();
    let mut before = Cursor::start(lane.stream);
    before.set(lane.origin, Partition(0), Offset(2));
    let request =
        v1::TrimStreamRequest { stream: Some(stream_ref(STREAM)), before: before.to_bytes().into() };
    nodes[0].streams().trim_stream(request).await.unwrap();

    for node in &nodes {
        let mut kafka = KafkaClient::connect(node).await;
        wait_until("the first event is trimmed", async || kafka.offset_at(STREAM, -2).await > 0).await;
        assert_eq!(kafka.offset_at(STREAM, -2).await, 1);
        assert_eq!(kafka.fetch(STREAM, 1).await.unwrap()[0], 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_order_is_reported_until_it_continues() {
    let nodes = start_regions("us").await;
    let [us, eu, ap] = &nodes[..] else { panic!("three regions") };
    let stalled_count = async || us.read_metric("meridian_stalled_ordered_streams").await;
    pause(eu).await;
    pause(ap).await;
    us.publish_values(STREAM, 0, &["waiting"]).await;
    wait_until("the stall is reported", async || stalled_count().await == 1).await;
    resume(eu).await;
    assert_eq!(read(&mut subscribe(us, from_earliest()).await, 1).await[&0], [(0, "waiting".to_owned())]);
    wait_until("the stall has ended", async || stalled_count().await == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_regions_without_a_witness_are_rejected() {
    let nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let result = create_stream(&nodes[0], "us").await;
    let error = assert_reason(result, Reason::CatalogRefused, "an ordered stream in two regions");
    assert!(error.message.contains("needs a witness"), "{error}");
    let request = v1::GetStreamRequest { stream: Some(stream_ref(STREAM)) };
    let status = nodes[0].streams().get_stream(request).await.unwrap_err();
    assert_eq!(api_error(status).reason, Reason::StreamNotFound);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_region_stops_voting_while_it_is_down() {
    simulate!();
    let us = TestNode::start().await;
    let mut eu = us.add_region("eu").await;
    let request = v1::AddRegionRequest { name: "tiebreak".into(), witness: true, ..Default::default() };
    let witness = us.add_region_with(request).await;
    crate::witness::wait_for_voters(&us, &[&us, &eu, &witness]).await;
    wait_until("the stream is created", async || create_stream(&us, "us").await.is_ok()).await;
    let voters = async || {
        let request = v1::GetStreamRequest { stream: Some(stream_ref(STREAM)) };
        us.streams().get_stream(request).await.unwrap().into_inner().stream.unwrap().home.unwrap().voters
    };
    wait_until("both regions vote", async || voters().await.len() == 2).await;

    eu.request_stop();
    eu.wait_stopped().await;
    us.publish_values(STREAM, 0, &["alone"]).await;
    wait_until("only the home votes", async || voters().await == ["us"]).await;
    let expected = [(0, "alone".to_owned()), (1, "together".to_owned())];
    assert_eq!(read(&mut subscribe(&us, from_earliest()).await, 1).await[&0], expected[..1]);

    eu.restart().await;
    wait_until("both regions vote again", async || voters().await.len() == 2).await;
    eu.publish_values(STREAM, 0, &["together"]).await;
    for node in [&us, &eu] {
        assert_eq!(read(&mut subscribe(node, from_earliest()).await, 2).await[&0], expected);
    }
}
