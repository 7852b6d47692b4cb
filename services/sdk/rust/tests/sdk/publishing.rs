//! Tests of the publisher, over real sockets to a fake region.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use crate::support::{CutProxy, FakeServer, Faults, client, small_batch_options};
use meridian_sdk::types::{Partition, partition_for_key};
use meridian_sdk::v1::StreamSettings;
use meridian_sdk::{
    Codec, Event, PublishError, Publisher, PublisherOptions, Reason, SdkError, Stored, TrySendError,
};

const PARTITIONS: u32 = 3;

/// Returns numbered events spread over 17 keys.
fn keyed_events(count: u32) -> impl Iterator<Item = Event> {
    (0..count).map(|n| Event::new(format!("{{\"n\":{n}}}")).with_key(format!("key-{}", n % 17)))
}

async fn publish(publisher: &Publisher, count: u32) -> Vec<meridian_sdk::Ack> {
    let mut deliveries = Vec::new();
    for event in keyed_events(count) {
        deliveries.push(publisher.send(event).await.unwrap());
    }
    publisher.flush().await.unwrap();
    let mut acks = Vec::new();
    for delivery in deliveries {
        acks.push(delivery.await.unwrap());
    }
    acks
}

/// Asserts that every event is stored exactly once, at its acknowledged offset, and in order per key.
fn assert_stored(server: &FakeServer, acks: &[meridian_sdk::Ack]) {
    let mut stored: HashMap<(u32, u64), meridian_batch::Event> = HashMap::new();
    for partition in 0..PARTITIONS {
        for record in server.stored_records(partition) {
            stored.insert((partition, record.offset.0), record.event);
        }
    }
    assert_eq!(stored.len(), acks.len(), "one place for each event");
    let mut last_offset_by_key: HashMap<Vec<u8>, u64> = HashMap::new();
    for (sent_event, ack) in keyed_events(acks.len() as u32).zip(acks) {
        let event = &stored[&(ack.lane.partition.0, ack.offset.0)];
        assert_eq!((&event.key, &event.value), (&sent_event.key, &sent_event.value));
        let key = sent_event.key.unwrap();
        assert_eq!(ack.lane.partition, partition_for_key(&key, PARTITIONS));
        assert_eq!(ack.regions.to_vec(), ["us"]);
        if let Some(previous_offset) = last_offset_by_key.insert(key.to_vec(), ack.offset.0) {
            assert!(previous_offset < ack.offset.0, "a key keeps its order");
        }
    }
}

#[tokio::test]
async fn publishes_with_every_codec() {
    for codec in Codec::ALL {
        let server = FakeServer::start(1, PARTITIONS);
        let options = PublisherOptions { codec, ..small_batch_options() };
        let publisher = client(&[server.endpoint()]).publisher("s", options).await.unwrap();
        let acks = publish(&publisher, 500).await;
        assert_stored(&server, &acks);
        assert!(acks.iter().all(|ack| !ack.duplicate));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cut_connections_cause_no_loss_or_duplicates() {
    let (mut cut_connections, mut duplicates) = (0, 0);
    // Run at least 12 seeds, and continue until enough connections were cut and batches duplicated, because both
    // counts depend on the machine.
    for seed in 0..60 {
        if seed >= 12 && cut_connections > 30 && duplicates > 5 {
            break;
        }
        let server = FakeServer::start(seed, PARTITIONS);
        server.set_faults(Faults {
            overload_probability: 0.03,
            reorder_probability: 0.2,
            ..Faults::default()
        });
        let proxy = CutProxy::start(server.address, seed, 40_000).await;
        let publisher =
            client(std::slice::from_ref(&proxy.endpoint)).publisher("s", small_batch_options()).await;
        let publisher = publisher.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        let acks = publish(&publisher, 4000).await;
        assert_stored(&server, &acks);
        cut_connections += proxy.cut_connection_count();
        duplicates += server.control.lock().duplicate_batches;
    }
    // Without enough cuts and duplicates, the test would prove nothing.
    assert!(cut_connections > 30, "{cut_connections} cuts");
    assert!(duplicates > 5, "{duplicates} batches were stored before their connection was cut");
}

#[tokio::test]
async fn events_with_and_without_idempotency_keys_keep_their_order_across_cuts() {
    let server = FakeServer::start(1, PARTITIONS);
    let proxy = CutProxy::start(server.address, 1, 40_000).await;
    let publisher =
        client(std::slice::from_ref(&proxy.endpoint)).publisher("s", small_batch_options()).await.unwrap();
    let mut deliveries = Vec::new();
    for (index, event) in keyed_events(4000).enumerate() {
        let event = if index % 100 < 80 { event.with_idempotency_key(index.to_string()) } else { event };
        deliveries.push(publisher.send(event).await.unwrap());
    }
    publisher.flush().await.unwrap();
    assert_eq!(publisher.unacknowledged(), 0);
    assert_stored(&server, &futures::future::try_join_all(deliveries).await.unwrap());
    assert!(proxy.cut_connection_count() > 3, "{} cuts", proxy.cut_connection_count());
}

#[tokio::test]
async fn follows_partition_increase() {
    let server = FakeServer::start(5, 1);
    let client = client(&[server.endpoint()]);
    let publisher = client.publisher("s", small_batch_options()).await.unwrap();
    let acks_before_increase = publish(&publisher, 100).await;
    let add_partitions = async |partitions| {
        let settings = StreamSettings { partitions, ..StreamSettings::default() };
        client.admin().update_stream("s", settings, 0).await.unwrap();
    };
    add_partitions(PARTITIONS).await;
    let acks_after_increase = publish(&publisher, 100).await;
    assert!(acks_before_increase.iter().all(|ack| ack.lane.partition == Partition(0)));
    for (event, ack) in keyed_events(100).zip(&acks_after_increase) {
        assert_eq!(ack.lane.partition, partition_for_key(&event.key.unwrap(), PARTITIONS));
    }
    let stored_event_counts = (0..PARTITIONS).map(|partition| server.stored_records(partition).len());
    assert_eq!((stored_event_counts.sum::<usize>(), publisher.partitions()), (200, PARTITIONS));
    // The publisher sends nothing between this increase and the next event, so its partition count is stale.
    add_partitions(9).await;
    let ack = publisher.send(Event::new("new").to_partition(Partition(8))).await.unwrap().await.unwrap();
    assert_eq!((ack.lane.partition, publisher.partitions()), (Partition(8), 9));
    let missing_partition_result =
        publisher.send(Event::new("none").to_partition(Partition(9))).await.map(drop);
    assert_eq!(
        missing_partition_result,
        Err(PublishError::NoSuchPartition { partition: Partition(9), partitions: 9 })
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resumes_after_node_restart() {
    let mut server = FakeServer::start(3, PARTITIONS);
    server.set_faults(Faults { response_delay: Duration::from_millis(1), ..Faults::default() });
    let publisher = client(&[server.endpoint()]).publisher("s", small_batch_options()).await.unwrap();
    let mut deliveries = Vec::new();
    for (n, event) in keyed_events(3000).enumerate() {
        deliveries.push(publisher.send(event).await.unwrap());
        if n % 1000 == 500 {
            server.kill();
            tokio::time::sleep(Duration::from_millis(50)).await;
            server.restart();
        }
    }
    publisher.flush().await.unwrap();
    let mut acks = Vec::new();
    for delivery in deliveries {
        acks.push(delivery.await.unwrap());
    }
    assert_stored(&server, &acks);
}

#[tokio::test]
async fn skips_dead_endpoint() {
    let server = FakeServer::start(4, PARTITIONS);
    let dead_endpoint = "http://127.0.0.1:9".to_owned();
    let publisher =
        client(&[dead_endpoint, server.endpoint()]).publisher("s", small_batch_options()).await.unwrap();
    let acks = publish(&publisher, 50).await;
    assert_stored(&server, &acks);
}

#[tokio::test]
async fn rejects_unknown_stream_immediately() {
    let server = FakeServer::start(5, PARTITIONS);
    let rejection = client(&[server.endpoint()]).publisher("nope", small_batch_options()).await.err();
    let Some(PublishError::Client(SdkError::Refused(error))) = rejection else { panic!("{rejection:?}") };
    assert_eq!(error.reason, Reason::StreamNotFound);
    let invalid_name = client(&[server.endpoint()]).publisher("a/b", small_batch_options()).await.err();
    assert!(matches!(invalid_name, Some(PublishError::Client(SdkError::Name(_)))), "{invalid_name:?}");
}

#[tokio::test]
async fn reports_expired_session_and_recovers() {
    let server = FakeServer::start(6, 1);
    let publisher = client(&[server.endpoint()]).publisher("s", small_batch_options()).await.unwrap();
    publisher.send(Event::new("1")).await.unwrap().await.unwrap();
    server.bus.expire_producers();
    let expired_result = publisher.send(Event::new("2")).await.unwrap().await;
    assert!(
        matches!(expired_result, Err(PublishError::ProducerExpired { stored: Stored::No, .. })),
        "{expired_result:?}"
    );
    assert_eq!(publisher.flush().await, expired_result.map(|_| ()));
    // The event is known not to be stored, so it can be resent under a new session.
    publisher.send(Event::new("2")).await.unwrap().await.unwrap();
    publisher.flush().await.unwrap();
    let values: Vec<_> =
        server.stored_records(0).into_iter().map(|record| record.event.value.unwrap()).collect();
    assert_eq!(values, ["1", "2"]);
    let missing_partition_result = publisher.send(Event::new("3").to_partition(Partition(1))).await;
    assert!(matches!(missing_partition_result, Err(PublishError::NoSuchPartition { .. })));
}

#[tokio::test]
async fn try_send_returns_event_when_memory_is_full() {
    let server = FakeServer::start(7, PARTITIONS);
    server.set_faults(Faults { drop_requests: true, ..Faults::default() });
    let memory_limit_bytes = 4 * 1024 * 1024;
    let answer_timeout = Duration::from_millis(500);
    let options =
        PublisherOptions { memory_bytes: memory_limit_bytes, answer_timeout, ..PublisherOptions::default() };
    let publisher = client(&[server.endpoint()]).publisher("s", options).await.unwrap();
    let new_event = |n: usize| Event::new(vec![n as u8; 10_000]).with_key(n.to_string());
    let mut deliveries = Vec::new();
    let returned_event = loop {
        match publisher.try_send(new_event(deliveries.len())) {
            Ok(delivery) => deliveries.push(delivery),
            Err(TrySendError::Full(event)) => break *event,
            Err(TrySendError::Failed(error)) => panic!("{error}"),
        }
    };
    assert_eq!(returned_event, new_event(deliveries.len()), "nothing of it is lost");
    assert!((350..=memory_limit_bytes / 10_000).contains(&deliveries.len()), "{}", deliveries.len());
    server.set_faults(Faults::default());
    drop(deliveries.split_off(300));
    for delivery in deliveries {
        delivery.await.unwrap();
    }
    publisher.flush().await.unwrap();
    publisher.try_send(returned_event).unwrap().await.unwrap();
    let missing_partition_result = publisher.try_send(new_event(0).to_partition(Partition(PARTITIONS)));
    assert!(matches!(
        missing_partition_result,
        Err(TrySendError::Failed(PublishError::NoSuchPartition { .. }))
    ));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bounds_memory_and_stops_after_progress_timeout() {
    let server = FakeServer::start(7, PARTITIONS);
    server.set_faults(Faults { drop_requests: true, ..Faults::default() });
    let memory_limit_bytes = 4 * 1024 * 1024;
    let options = PublisherOptions {
        memory_bytes: memory_limit_bytes,
        progress_timeout: Duration::from_secs(5),
        ..PublisherOptions::default()
    };
    let publisher = client(&[server.endpoint()]).publisher("s", options).await.unwrap();
    let value = vec![b'x'; 10_000];
    let mut deliveries = Vec::new();
    let started = Instant::now();
    let error = loop {
        match publisher.send(Event::new(value.clone())).await {
            Ok(delivery) => deliveries.push(delivery),
            Err(error) => break error,
        }
        assert!(deliveries.len() * value.len() <= memory_limit_bytes, "send must wait");
    };
    assert!(started.elapsed() >= Duration::from_secs(5));
    let event_count = deliveries.len() as u64;
    assert!(event_count > 350, "{event_count}: almost all of the memory is of use");
    let PublishError::Stalled { events, sent, .. } = &error else { panic!("{error:?}") };
    assert!(*events == event_count && *sent > 0 && *sent < event_count, "{error:?} of {event_count}");
    for delivery in deliveries {
        assert!(matches!(delivery.await, Err(PublishError::Stalled { .. })));
    }
}

#[tokio::test]
async fn unreachable_error_names_endpoints() {
    let options = meridian_sdk::ClientOptions {
        retry_for: Duration::from_millis(300),
        ..meridian_sdk::ClientOptions::default()
    };
    let client = meridian_sdk::Client::connect(vec!["http://127.0.0.1:9".into()], options).unwrap();
    let started = Instant::now();
    let error = client.publisher("s", small_batch_options()).await.err();
    assert!(started.elapsed() < Duration::from_secs(20), "{:?}", started.elapsed());
    let Some(PublishError::Client(SdkError::Unreachable { endpoints, last: last_error, .. })) = error else {
        panic!("{error:?}")
    };
    assert_eq!(endpoints, "http://127.0.0.1:9");
    assert!(last_error.contains("refused"), "{last_error}");
}

#[tokio::test]
async fn dropping_publisher_fails_pending_deliveries() {
    let server = FakeServer::start(8, PARTITIONS);
    server.set_faults(Faults { drop_requests: true, ..Faults::default() });
    let publisher = client(&[server.endpoint()]).publisher("s", small_batch_options()).await.unwrap();
    let delivery = publisher.send(Event::new("1")).await.unwrap();
    drop(publisher);
    assert_eq!(delivery.await, Err(PublishError::Closed));
}
