//! Tests of the consumer, over real sockets to a fake region.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::support::{CutProxy, FakeServer, Faults, client};
use bytes::Bytes;
use meridian_batch::{BatchBuilder, BatchLimits, Codec, decode_batch};
use meridian_sdk::types::{Cursor, Origin, Partition, RegionId, StreamId, Timestamp};
use meridian_sdk::{ConsumeError, Consumer, ConsumerOptions, Item, Reason, SdkError, StartFrom, StoredItem};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

const PARTITIONS: u32 = 2;

/// Stores batches of 1 to 20 numbered events from three origins in each partition. Returns the numbers in each lane.
fn store_batches(server: &FakeServer, batches: u64, first_number: u64) -> BTreeMap<(u32, u16), Vec<u64>> {
    let mut lanes: BTreeMap<(u32, u16), Vec<u64>> = BTreeMap::new();
    let mut number = first_number;
    for batch in 0..batches {
        let (partition, region) = ((batch % 2) as u32, 1 + (batch % 3) as u16);
        let mut builder = BatchBuilder::new(Codec::Lz4);
        for _ in 0..=batch % 20 {
            let value = Some(Bytes::from(format!("{number:0100}")));
            let event = meridian_batch::Event { value, timestamp: Timestamp(1), ..Default::default() };
            builder.push(&event).unwrap();
            lanes.entry((partition, region)).or_default().push(number);
            number += 1;
        }
        server.append_mirrored_batch(region, partition, builder.build().unwrap());
    }
    server.wake_waiting_calls();
    lanes
}

/// Reads until caught up, and returns the event numbers of each lane.
async fn read_until_caught_up(consumer: &mut Consumer) -> BTreeMap<(u32, u16), Vec<u64>> {
    let mut lanes: BTreeMap<(u32, u16), Vec<u64>> = BTreeMap::new();
    let mut use_try_next = false;
    loop {
        // On every other iteration, try to take a buffered event without waiting.
        use_try_next = !use_try_next;
        let buffered_item = if use_try_next { consumer.try_next().map(Item::Event) } else { None };
        let item = match buffered_item {
            Some(item) => item,
            None => consumer.next().await.unwrap(),
        };
        match item {
            Item::Event(event) => {
                let value_text = String::from_utf8(event.value.unwrap().to_vec()).unwrap();
                let lane_key = (event.lane.partition.0, event.lane.origin.region.0);
                lanes.entry(lane_key).or_default().push(value_text.parse().unwrap());
            }
            Item::Gap(gap) => panic!("{gap:?}"),
            Item::Mark(mark) if mark.caught_up => return lanes,
            Item::Mark(_) => {}
        }
    }
}

fn options(from: StartFrom, credit_bytes: u64) -> ConsumerOptions {
    ConsumerOptions { from, credit_bytes, timeout: Duration::from_secs(10) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cut_connections_cause_no_gaps_or_duplicates() {
    let mut cut_count = 0;
    for seed in 0..12 {
        let server = FakeServer::start(seed, PARTITIONS);
        let expected = store_batches(&server, 600, 0);
        let proxy = CutProxy::start(server.address, seed, 30_000).await;
        // Even seeds use so little credit that it must be granted repeatedly.
        let credit_bytes = if seed % 2 == 0 { 4_000 } else { 8 << 20 };
        let client = client(std::slice::from_ref(&proxy.endpoint));
        let mut consumer = client.consumer("s", options(StartFrom::Start, credit_bytes)).unwrap();
        assert_eq!(read_until_caught_up(&mut consumer).await, expected, "seed {seed}");
        cut_count += proxy.cut_connection_count();
    }
    assert!(cut_count > 20, "{cut_count} cuts");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delivers_intact_batches_despite_cut_connections() {
    let server = FakeServer::start(3, PARTITIONS);
    let expected = store_batches(&server, 600, 0);
    let proxy = CutProxy::start(server.address, 3, 30_000).await;
    let client = client(std::slice::from_ref(&proxy.endpoint));
    let mut consumer = client.consumer("s", options(StartFrom::Start, 20_000)).unwrap();
    let (mut lanes, mut batches) = (BTreeMap::<(u32, u16), Vec<u64>>::new(), 0);
    loop {
        match consumer.next_batch().await.unwrap() {
            StoredItem::Batch(batch) => {
                batches += 1;
                let event_numbers =
                    lanes.entry((batch.lane.partition.0, batch.lane.origin.region.0)).or_default();
                assert_eq!(batch.base.0, event_numbers.len() as u64);
                for record in decode_batch(batch.bytes, &BatchLimits::DEFAULT).unwrap() {
                    let value_text = String::from_utf8(record.event.value.unwrap().to_vec()).unwrap();
                    event_numbers.push(value_text.parse().unwrap());
                }
                assert_eq!(batch.base.0 + u64::from(batch.events), event_numbers.len() as u64);
            }
            StoredItem::Gap(gap) => panic!("{gap:?}"),
            StoredItem::Mark(mark) if mark.caught_up => break,
            StoredItem::Mark(_) => {}
        }
    }
    assert_eq!((lanes, batches), (expected, 600));
    assert!(proxy.cut_connection_count() > 0);
}

#[tokio::test]
async fn filters_partitions_when_node_sends_all() {
    let server = FakeServer::start(7, PARTITIONS);
    server.bus.hooks(|hooks| hooks.ignores_filters = true);
    let mut expected = store_batches(&server, 60, 0);
    expected.retain(|(partition, _), _| *partition == 1);
    let client = client(&[server.endpoint()]);
    // The flow control credit is so small that the consumer stalls unless it also returns credit for batches that it
    // filters out.
    let consumer = client.consumer("s", options(StartFrom::Start, 4_000)).unwrap();
    let mut consumer = consumer.only_partitions([Partition(1)]);
    assert_eq!(read_until_caught_up(&mut consumer).await, expected);
}

/// Stores batches with unordered timestamps. Returns each lane's events at or after `not_before_ms`.
fn store_unordered_batches(
    server: &FakeServer,
    seed: u64,
    first_number: u64,
    not_before_ms: u64,
) -> BTreeMap<(u32, u16), Vec<u64>> {
    let mut rng = StdRng::seed_from_u64(seed ^ first_number);
    let mut lanes: BTreeMap<(u32, u16), Vec<u64>> = BTreeMap::new();
    let mut number = first_number;
    for batch in 0..400 {
        let (partition, region) = ((batch % 2) as u32, 1 + (batch % 3) as u16);
        let mut builder = BatchBuilder::new(Codec::Lz4);
        let base_time = rng.random_range(0..2 * not_before_ms);
        for _ in 0..rng.random_range(1..10) {
            let event_time = base_time + rng.random_range(0..not_before_ms / 10);
            let value = Some(Bytes::from(format!("{number:0100}")));
            let event =
                meridian_batch::Event { value, timestamp: Timestamp(event_time), ..Default::default() };
            builder.push(&event).unwrap();
            if event_time >= not_before_ms {
                lanes.entry((partition, region)).or_default().push(number);
            }
            number += 1;
        }
        server.append_mirrored_batch(region, partition, builder.build().unwrap());
    }
    server.wake_waiting_calls();
    lanes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn not_before_excludes_older_events_across_reconnects() {
    const NOT_BEFORE_MS: u64 = 1_000;
    let mut cut_count = 0;
    for seed in 0..8 {
        let server = FakeServer::start(seed, PARTITIONS);
        server.bus.hooks(|hooks| hooks.ignores_filters = seed % 4 == 3);
        let proxy = CutProxy::start(server.address, seed, 20_000).await;
        let client = client(std::slice::from_ref(&proxy.endpoint));
        let from = if seed % 2 == 0 { StartFrom::Time(Timestamp(NOT_BEFORE_MS)) } else { StartFrom::Start };
        let mut consumer =
            client.consumer("s", options(from, 4_000)).unwrap().not_before(Timestamp(NOT_BEFORE_MS));
        let first_expected_events = store_unordered_batches(&server, seed, 0, NOT_BEFORE_MS);
        assert_eq!(read_until_caught_up(&mut consumer).await, first_expected_events, "seed {seed}");
        let second_expected_events = store_unordered_batches(&server, seed, 100_000, NOT_BEFORE_MS);
        let mut received = BTreeMap::new();
        while received != second_expected_events {
            for (lane, numbers) in read_until_caught_up(&mut consumer).await {
                received.entry(lane).or_insert_with(Vec::new).extend(numbers);
            }
            assert!(
                received.iter().all(|(lane, numbers)| second_expected_events[lane].starts_with(numbers)),
                "seed {seed}"
            );
        }
        cut_count += proxy.cut_connection_count();
    }
    assert!(cut_count > 8, "{cut_count} cuts");
}

#[tokio::test]
async fn reaches_latest_position_after_all_earlier_events() {
    let server = FakeServer::start(1, PARTITIONS);
    let client = client(&[server.endpoint()]);
    let empty_position = client.latest("s").await.unwrap();
    assert!(
        Cursor::start(empty_position.cursor.stream).has_reached(&empty_position.cursor),
        "nothing is before it"
    );
    assert_eq!(empty_position.confirmed, Origin::first(RegionId(1)));
    let expected = store_batches(&server, 60, 0);
    let latest_position = client.latest("s").await.unwrap();
    store_batches(&server, 60, 100_000);
    let mut consumer = client.consumer("s", options(StartFrom::Start, 1 << 20)).unwrap();
    let mut received: BTreeMap<(u32, u16), u64> = BTreeMap::new();
    while !consumer.cursor().is_some_and(|cursor| cursor.has_reached(&latest_position.cursor)) {
        if let Item::Event(event) = consumer.next().await.unwrap() {
            *received.entry((event.lane.partition.0, event.lane.origin.region.0)).or_default() += 1;
        }
    }
    for (lane, values) in expected {
        assert!(received[&lane] >= values.len() as u64, "{lane:?}: {} of {}", received[&lane], values.len());
    }
    let missing_stream_error = client.latest("absent").await.unwrap_err();
    let SdkError::Refused(rejection) = &missing_stream_error else { panic!("{missing_stream_error}") };
    assert_eq!(rejection.reason, Reason::StreamNotFound);
}

#[tokio::test]
async fn latest_by_key_fails_on_node_without_support() {
    let server = FakeServer::start(1, PARTITIONS);
    store_batches(&server, 3, 0);
    let client = client(&[server.endpoint()]);
    let mut consumer = client.consumer("s", options(StartFrom::Start, 1 << 20)).unwrap().latest_by_key();
    let error = consumer.next().await.unwrap_err();
    let ConsumeError::Client(SdkError::Refused(rejection)) = &error else { panic!("{error}") };
    assert_eq!(rejection.reason, Reason::VersionUnsupported);
}

#[tokio::test]
async fn reconnect_sends_the_initial_purge_generation() {
    let server = FakeServer::start(1, PARTITIONS);
    let started = meridian_wire::v1::SubscribeStarted {
        stream_id: 1,
        cursor: Cursor::start(StreamId(1)).to_bytes().into(),
        latest_by_key: true,
        initial_purge_generation: 7,
        ..Default::default()
    };
    server.set_faults(Faults { break_after_start: Some(started), ..Faults::default() });
    let client = client(&[server.endpoint()]);
    let mut consumer = client.consumer("s", options(StartFrom::Start, 1 << 20)).unwrap().latest_by_key();
    while server.control.lock().broken_subscriptions.len() < 2 {
        tokio::time::timeout(Duration::from_millis(50), Box::pin(consumer.next()))
            .await
            .expect_err("no item");
    }
    let starts = server.control.lock().broken_subscriptions.clone();
    assert_eq!([0, 1].map(|index| starts[index].initial_purge_generation), [0, 7]);
}

#[tokio::test]
async fn retries_damaged_data_until_timeout() {
    let server = FakeServer::start(1, PARTITIONS);
    let expected = store_batches(&server, 60, 0);
    let client = client(&[server.endpoint()]);
    server.set_faults(Faults { subscriptions_to_damage: 2, ..Faults::default() });
    let mut consumer = client.consumer("s", options(StartFrom::Start, 1 << 20)).unwrap();
    assert_eq!(read_until_caught_up(&mut consumer).await, expected, "repaired meanwhile");

    server.set_faults(Faults { subscriptions_to_damage: u32::MAX, ..Faults::default() });
    let started_at = std::time::Instant::now();
    let timeout = Duration::from_secs(1);
    let mut consumer =
        client.consumer("s", ConsumerOptions { timeout, ..options(StartFrom::Start, 1 << 20) }).unwrap();
    let error = loop {
        if let Err(error) = consumer.next().await {
            break error;
        }
    };
    let ConsumeError::Client(SdkError::Refused(rejection)) = &error else { panic!("{error}") };
    assert_eq!(rejection.reason, Reason::Damaged);
    assert!(started_at.elapsed() >= timeout);
}

#[tokio::test]
async fn resumes_from_saved_cursor() {
    let server = FakeServer::start(1, PARTITIONS);
    let mut expected = store_batches(&server, 100, 0);
    let client = client(&[server.endpoint()]);
    let mut consumer = client.consumer("s", options(StartFrom::Start, 1 << 20)).unwrap();
    let mut received_by_lane: BTreeMap<(u32, u16), Vec<u64>> = BTreeMap::new();
    let mut add_received = |lanes: BTreeMap<(u32, u16), Vec<u64>>| {
        lanes
            .into_iter()
            .for_each(|(lane, numbers)| received_by_lane.entry(lane).or_default().extend(numbers));
    };
    for _ in 0..137 {
        let Item::Event(event) = consumer.next().await.unwrap() else { continue };
        let value_text = String::from_utf8(event.value.unwrap().to_vec()).unwrap();
        let lane_key = (event.lane.partition.0, event.lane.origin.region.0);
        add_received(BTreeMap::from([(lane_key, vec![value_text.parse().unwrap()])]));
    }
    // Take the cursor mid-batch, and pass it as text to a new consumer.
    let cursor: Cursor = consumer.cursor().unwrap().to_string().parse().unwrap();
    let mut consumer = client.consumer("s", options(StartFrom::Cursor(cursor), 1 << 20)).unwrap();
    add_received(read_until_caught_up(&mut consumer).await);
    for (lane, numbers) in store_batches(&server, 50, 10_000) {
        expected.entry(lane).or_default().extend(numbers);
    }
    add_received(read_until_caught_up(&mut consumer).await);
    assert_eq!(received_by_lane, expected);
}

/// A node of release 0.1.0 cannot read deleted streams, and serves the live stream with the same name instead. The
/// client must reject that subscription.
#[tokio::test]
async fn does_not_mistake_same_named_stream_for_deleted_one() {
    let server = FakeServer::start(1, PARTITIONS);
    server.bus.hooks(|hooks| hooks.ignores_filters = true);
    store_batches(&server, 10, 0);
    let client = client(&[server.endpoint()]);
    let mut consumer =
        client.consumer_of_deleted("s", StreamId(99), options(StartFrom::Start, 1 << 20)).unwrap();
    let error = consumer.next().await.unwrap_err();
    assert!(
        matches!(&error, ConsumeError::Protocol(message) if message.contains("deleted stream (id 99)")),
        "{error}"
    );
}

#[tokio::test]
async fn start_from_end_delivers_only_new_events() {
    let server = FakeServer::start(2, PARTITIONS);
    store_batches(&server, 30, 0);
    let client = client(&[server.endpoint()]);
    let mut consumer = client.consumer("s", options(StartFrom::End, 1 << 20)).unwrap();
    assert!(read_until_caught_up(&mut consumer).await.is_empty());
    let expected = store_batches(&server, 30, 500);
    assert_eq!(read_until_caught_up(&mut consumer).await, expected);
}

#[tokio::test]
async fn resumes_after_node_restart() {
    let mut server = FakeServer::start(3, PARTITIONS);
    let mut expected = store_batches(&server, 60, 0);
    let client = client(&[server.endpoint()]);
    let mut consumer = client.consumer("s", options(StartFrom::Start, 1 << 20)).unwrap();
    let mut received = read_until_caught_up(&mut consumer).await;
    server.kill();
    for (lane, numbers) in store_batches(&server, 60, 1000) {
        expected.entry(lane).or_default().extend(numbers);
    }
    server.restart();
    for (lane, numbers) in read_until_caught_up(&mut consumer).await {
        received.entry(lane).or_default().extend(numbers);
    }
    assert_eq!(received, expected);
}

#[tokio::test]
async fn distinguishes_rejection_from_unreachable_node() {
    let mut server = FakeServer::start(4, PARTITIONS);
    let client = client(&[server.endpoint()]);
    let mut consumer = client.consumer("nope", options(StartFrom::Start, 1 << 20)).unwrap();
    let rejection = consumer.next().await;
    assert!(
        matches!(&rejection, Err(ConsumeError::Client(SdkError::Refused(e))) if e.reason == Reason::StreamNotFound),
        "{rejection:?}"
    );
    server.kill();
    let short_timeout_options =
        ConsumerOptions { timeout: Duration::from_millis(200), ..ConsumerOptions::default() };
    let mut consumer = client.consumer("s", short_timeout_options).unwrap();
    let result = consumer.next().await;
    assert!(matches!(result, Err(ConsumeError::Client(SdkError::Unreachable { .. }))), "{result:?}");
}

#[tokio::test]
async fn node_that_never_accepts_is_unreachable() {
    // Connections complete in the listen backlog, but never get a response.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let client = client(&[listener.local_addr().unwrap().to_string()]);
    let short_timeout_options =
        ConsumerOptions { timeout: Duration::from_millis(300), ..ConsumerOptions::default() };
    let mut consumer = client.consumer("s", short_timeout_options).unwrap();
    let started_at = std::time::Instant::now();
    let result = consumer.next().await;
    assert!(matches!(result, Err(ConsumeError::Client(SdkError::Unreachable { .. }))), "{result:?}");
    assert!(started_at.elapsed() < Duration::from_secs(20), "{:?}", started_at.elapsed());
}

#[tokio::test]
async fn damaged_batch_fails_instead_of_being_skipped() {
    let server = FakeServer::start(5, PARTITIONS);
    store_batches(&server, 10, 0);
    server.bus.corrupt(|_, _| true);
    let client = client(&[server.endpoint()]);
    let mut consumer = client.consumer("s", options(StartFrom::Start, 1 << 20)).unwrap();
    assert!(matches!(consumer.next().await, Err(ConsumeError::Damaged { .. })));
}
