//! Tests that key order across added partitions does not depend on clocks, and that a lost origin blocks no reader for good.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use meridian_types::{Clock, Cursor, Partition, StreamId, SystemClock, Timestamp, shard_of};
use meridian_wire::v1;
use meridian_wire::v1::subscribe_response::Response;

use crate::add_partitions::increase_partitions;
use crate::link_controls::{pause, update};
use crate::peer_reads::{read_client, valid_read_call};
use crate::subscribe::{AMPLE_CREDIT_BYTES, SubscriptionReader, from_earliest};
use crate::support::*;

const KEY_COUNT: usize = 16;

/// A clock that is ahead by this number of milliseconds.
pub struct SkewedClock(pub AtomicU64);

impl Clock for SkewedClock {
    fn now(&self) -> Timestamp {
        Timestamp(SystemClock.now().0 + self.0.load(Ordering::Relaxed))
    }
}

async fn publish_to_each_key(node: &TestNode, stream: &str, value: &str) {
    let keyed = |key: usize| v1::Event { key: Some(key.to_string().into()), ..event_with_value(value) };
    let results = node.publish(publish_request(stream, (0..KEY_COUNT).map(keyed).collect())).await.unwrap();
    assert!(results.iter().all(|result| published_position(result).is_some()), "{results:?}");
}

async fn subscribe(node: &TestNode, stream: &str, latest_by_key: bool) -> SubscriptionReader {
    let start = v1::SubscribeStart {
        stream: Some(stream_ref(stream)),
        from: Some(from_earliest()),
        credit_bytes: AMPLE_CREDIT_BYTES,
        format: v1::subscribe_start::Format::Events.into(),
        latest_by_key,
        ..Default::default()
    };
    SubscriptionReader::start(node, start).await
}

async fn read_values(reader: &mut SubscriptionReader, count: usize) -> Vec<bytes::Bytes> {
    let mut values = Vec::new();
    while values.len() < count {
        let Response::Events(response) = reader.next().await.unwrap() else { continue };
        values.extend(response.events.into_iter().filter_map(|event| event.value));
    }
    values
}

async fn assert_values(node: &TestNode, stream: &str, latest_by_key: bool, expected: &[&str]) {
    let values = read_values(&mut subscribe(node, stream, latest_by_key).await, expected.len()).await;
    assert_eq!(values, expected, "{stream} in region {}", node.config.node.region);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn origin_reports_final_ends_only_once_it_knows_of_added_partitions() {
    let nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let (us, eu) = (&nodes[0], &nodes[1]);
    let stream_id = eu.create_stream("orders", 1).await.id;
    let request = v1::ReadOriginEndsRequest {
        call: Some(v1::ReadCall { to_node: 2, ..valid_read_call(us).await }),
        stream_id,
        origin: Some(meridian_types::Origin::first(meridian_types::RegionId(2)).into()),
        ..Default::default()
    };
    let answers = async |outdated_partitions: u32| {
        let request = v1::ReadOriginEndsRequest { outdated_partitions, ..request.clone() };
        read_client(eu).read_origin_ends(request).await.is_ok()
    };
    wait_until("eu reports its current ends", async || answers(0).await).await;
    assert!(!answers(1).await);
    increase_partitions(eu, "orders", 2).await;
    wait_until("eu seals the stream", async || answers(1).await).await;
    publish_to_each_key(eu, "orders", "new").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moved_keys_stay_in_order_when_the_clock_goes_back() {
    simulate!();
    let clock = Arc::new(SkewedClock(AtomicU64::new(0)));
    let nodes = TestNode::start_with_clock(&["us", "eu", "ap"], clock.clone(), |_| {}).await;
    let us = &nodes[0];
    for (name, global_order, skew_ms) in
        [("ordinary", None, 60_000), ("home", Some(false), 120_000), ("ordered", Some(true), 180_000)]
    {
        let home = global_order.map(|global_order| v1::HomeSettings {
            region: "us".into(),
            global_order,
            ..Default::default()
        });
        let settings = Some(v1::StreamSettings { partitions: 1, home, ..Default::default() });
        let request = v1::CreateStreamRequest { stream: Some(stream_ref(name)), settings, timeout_ms: 0 };
        us.streams().create_stream(request).await.unwrap();
        clock.0.store(skew_ms, Ordering::Relaxed);
        publish_to_each_key(us, name, "old").await;
        clock.0.store(0, Ordering::Relaxed);
        increase_partitions(us, name, 8).await;
        publish_to_each_key(us, name, "new").await;
        for node in &nodes {
            assert_values(node, name, false, &[["old"; KEY_COUNT], ["new"; KEY_COUNT]].concat()).await;
            assert_values(node, name, true, &["new"; KEY_COUNT]).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ordered_stream_waits_for_an_event_in_its_old_partition_after_the_barrier() {
    simulate!();
    let nodes = TestNode::start_regions(&["us", "eu", "ap"], |_| {}).await;
    let (us, eu, ap) = (&nodes[0], &nodes[1], &nodes[2]);
    let home = Some(v1::HomeSettings { region: "eu".into(), global_order: true, ..Default::default() });
    let settings = Some(v1::StreamSettings { partitions: 1, home, ..Default::default() });
    let request = v1::CreateStreamRequest { stream: Some(stream_ref("ordered")), settings, timeout_ms: 0 };
    let id = us.streams().create_stream(request).await.unwrap().into_inner().stream.unwrap().id;
    increase_partitions(us, "ordered", 32).await;
    let ballast = us.create_stream("ballast", 32).await.id;
    let shard = |stream: u64, partition: u32| shard_of(StreamId(stream), Partition(partition), 4);
    let slow_partition = (0..32).find(|no| shard(ballast, *no) == shard(id, 0)).unwrap();
    let fast_partition = (1..32).find(|no| shard(id, *no) != shard(id, 0)).unwrap();

    // The old event follows a backlog, so only the new event crosses the throttled link.
    pause(ap).await;
    pause(eu).await;
    let large_value = "x".repeat(64 * 1024);
    us.publish_values("ballast", slow_partition, &[large_value.as_str(); 64]).await;
    us.publish_values("ordered", 0, &["old"]).await;
    us.publish_values("ordered", fast_partition, &["new"]).await;
    let limited_to = |bytes_per_second| v1::LinkUpdate {
        paused: Some(false),
        compression: Some(false),
        max_bytes_per_second: Some(bytes_per_second),
        ..Default::default()
    };
    update(eu, limited_to(128 * 1024)).await;
    wait_until("eu has the new event", async || eu.end_offset("ordered", fast_partition).await == 1).await;
    pause(eu).await;
    assert_eq!(eu.end_offset("ordered", 0).await, 0, "eu must lack the old event");

    ap.publish_values("ordered", 0, &["from ap"]).await;
    assert_values(eu, "ordered", false, &["from ap"]).await;
    update(eu, limited_to(1 << 30)).await;
    assert_values(eu, "ordered", false, &["from ap", "old", "new"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forced_move_and_removal_release_the_events_after_a_lost_origins_barrier() {
    simulate!();
    let mut nodes = TestNode::start_regions(&["us", "eu", "ap"], |_| {}).await;
    let (ap, eu, mut us) = (nodes.pop().unwrap(), nodes.pop().unwrap(), nodes.pop().unwrap());
    let home = Some(v1::HomeSettings { region: "us".into(), ..Default::default() });
    let settings = Some(v1::StreamSettings { partitions: 1, home, ..Default::default() });
    let request = v1::CreateStreamRequest { stream: Some(stream_ref("home")), settings, timeout_ms: 0 };
    let home_id = us.streams().create_stream(request).await.unwrap().into_inner().stream.unwrap().id;
    let streams = [("home", home_id), ("ordinary", us.create_stream("ordinary", 1).await.id)];
    let ballast = us.create_stream("ballast", 32).await.id;
    let shard = |stream: u64, partition: u32| shard_of(StreamId(stream), Partition(partition), 4);
    let slow_shards = streams.map(|(_, id)| shard(id, 0));
    let fast_partition = |id: u64| (1..32).find(|no| !slow_shards.contains(&shard(id, *no))).unwrap();

    // Each old event follows a backlog, so only the new events cross the throttled link.
    pause(&ap).await;
    pause(&eu).await;
    let large_value = "x".repeat(64 * 1024);
    for (name, id) in streams {
        let partition = (0..32).find(|no| shard(ballast, *no) == shard(id, 0)).unwrap();
        us.publish_values("ballast", partition, &[large_value.as_str(); 64]).await;
        us.publish_values(name, 0, &["old"]).await;
        increase_partitions(&us, name, 32).await;
        us.publish_values(name, fast_partition(id), &["new"]).await;
    }
    let throttled = v1::LinkUpdate {
        paused: Some(false),
        compression: Some(false),
        max_bytes_per_second: Some(128 * 1024),
        ..Default::default()
    };
    update(&eu, throttled).await;
    for (name, id) in streams {
        wait_until("eu has the new event", async || eu.end_offset(name, fast_partition(id)).await == 1).await;
    }
    pause(&eu).await;
    us.request_stop();
    us.wait_stopped().await;
    for (name, _) in streams {
        assert_eq!(eu.end_offset(name, 0).await, 0, "eu must lack the old event of {name}");
    }

    let mut home = subscribe(&eu, "home", false).await;
    let mut ordinary = subscribe(&eu, "ordinary", false).await;
    // Outlast the 30 s for which readers ask an origin for its ends, so that only the barrier holds the events back.
    tokio::time::sleep(Duration::from_secs(35)).await;
    ap.publish_values("ordinary", 0, &["from ap"]).await;
    assert_eq!(read_values(&mut ordinary, 1).await, ["from ap"]);

    // Readers and backups finish, with cursors that stay before the withheld event.
    let caught_up = async {
        loop {
            match ordinary.next().await.unwrap() {
                Response::Mark(mark) if mark.caught_up => break mark.cursor,
                response => assert!(!matches!(response, Response::Events(_))),
            }
        }
    };
    let caught_up = tokio::time::timeout(TEST_TIMEOUT, caught_up).await.unwrap();
    let request = v1::LatestRequest { stream: Some(stream_ref("ordinary")) };
    let latest = eu.events().latest(request).await.unwrap().into_inner().cursor;
    for cursor in [caught_up, latest] {
        assert_eq!(Cursor::from_bytes(&cursor).unwrap().lanes().map(|(_, next)| next.0).sum::<u64>(), 1);
    }

    let stream = Some(stream_ref("home"));
    let request = v1::MoveHomeRequest { stream, region: "eu".into(), force: true, ..Default::default() };
    eu.topology().move_home(request).await.unwrap();
    eu.publish_values("home", 0, &["from eu"]).await;
    let values = tokio::time::timeout(TEST_TIMEOUT, read_values(&mut home, 2)).await.unwrap();
    assert_eq!(values, ["new", "from eu"]);

    let removal = v1::RemoveRegionRequest { name: "us".into(), force: true, ..Default::default() };
    wait_until("us is removed", async || eu.topology().remove_region(removal.clone()).await.is_ok()).await;
    let values = tokio::time::timeout(TEST_TIMEOUT, read_values(&mut ordinary, 1)).await.unwrap();
    assert_eq!(values, ["new"]);
}
