//! Tests of publishing and consuming in a multi-node region, with leader changes and node crashes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::support::{FakeServer, client, small_batch_options};
use meridian_sdk::types::Partition;
use meridian_sdk::{Ack, Client, ConsumerOptions, Delivery, Event, Item, Publisher, StartFrom};

const PARTITIONS: u32 = 4;
/// Maximum time that a failover may take in these tests. It is well below the timeout after which the client replaces
/// an unresponsive connection.
const MAX_FAILOVER_TIME: Duration = Duration::from_secs(20);

/// Starts two nodes that lead alternate shards. The client is given only the first node's address.
async fn start_region(seed: u64) -> (Vec<FakeServer>, Client, Publisher) {
    let nodes = FakeServer::start_region(seed, PARTITIONS, 2);
    nodes[0].control.lock().placement.set_leaders(|shard| Some(1 + u32::from(shard) % 2));
    let client = client(&[nodes[0].endpoint()]);
    let publisher = client.publisher("s", small_batch_options()).await.unwrap();
    (nodes, client, publisher)
}

/// Sends numbered events to the partitions in turn.
async fn send(publisher: &Publisher, numbers: std::ops::Range<u32>) -> Vec<Delivery> {
    let mut deliveries = Vec::new();
    for number in numbers {
        let event = Event::new(number.to_string()).to_partition(Partition(number % PARTITIONS));
        deliveries.push(publisher.send(event).await.unwrap());
    }
    deliveries
}

async fn await_acks(deliveries: Vec<Delivery>) -> Vec<Ack> {
    let mut acks = Vec::new();
    for delivery in deliveries {
        acks.push(delivery.await.unwrap());
    }
    acks
}

/// Asserts that every event is stored exactly once, in partition order, at its acknowledged offset.
fn assert_stored(node: &FakeServer, acks: &[Ack]) {
    for partition in 0..PARTITIONS {
        let stored_events: Vec<(u64, u32)> = node
            .stored_records(partition)
            .into_iter()
            .map(|record| {
                let value = String::from_utf8(record.event.value.unwrap().to_vec()).unwrap();
                (record.offset.0, value.parse().unwrap())
            })
            .collect();
        let expected_events: Vec<(u64, u32)> = (0..acks.len() as u32)
            .filter(|number| number % PARTITIONS == partition)
            .map(|number| (acks[number as usize].offset.0, number))
            .collect();
        assert_eq!(stored_events, expected_events, "partition {partition}");
    }
}

#[tokio::test]
async fn sends_batches_directly_to_leaders() {
    let (nodes, _, publisher) = start_region(1).await;
    let acks = await_acks(send(&publisher, 0..2000).await).await;
    assert_stored(&nodes[0], &acks);
    let control = nodes[0].control.lock();
    assert_eq!(control.placement.forwarded_batches, 0);
    // Both nodes lead some of the four partitions.
    assert_eq!(control.placement.batches_received.len(), 2, "{:?}", control.placement.batches_received);
}

/// The leader advertises an address that the client cannot reach, as happens behind a port mapping or on a private
/// network.
#[tokio::test]
async fn unreachable_leader_address_does_not_delay_events() {
    let nodes = FakeServer::start_region(8, PARTITIONS, 2);
    let unresponsive_listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    // The first address never responds, and the second belongs to another node.
    for address in [format!("http://{}", unresponsive_listener.local_addr().unwrap()), nodes[0].endpoint()] {
        {
            let mut control = nodes[0].control.lock();
            control.placement.endpoints.insert(2, address);
            control.placement.set_leaders(|_| Some(2));
            control.placement.forwarded_batches = 0;
        }
        let started_at = Instant::now();
        let client = client(&[nodes[0].endpoint()]);
        let publisher = client.publisher("s", small_batch_options()).await.unwrap();
        await_acks(send(&publisher, 0..2000).await).await;
        assert!(started_at.elapsed() < MAX_FAILOVER_TIME, "{:?}", started_at.elapsed());
        assert!(nodes[0].control.lock().placement.forwarded_batches > 0);
        assert_eq!(client.trouble(), None);
    }
}

#[tokio::test]
async fn publishes_to_node_that_does_not_list_leaders() {
    let nodes = FakeServer::start_region(2, PARTITIONS, 2);
    nodes[0].control.lock().placement.is_old_version = true;
    let publisher = client(&[nodes[0].endpoint()]).publisher("s", small_batch_options()).await.unwrap();
    let acks = await_acks(send(&publisher, 0..500).await).await;
    assert_stored(&nodes[0], &acks);
    assert_eq!(nodes[0].control.lock().placement.batches_received.keys().copied().collect::<Vec<_>>(), [1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_changes_cause_only_retries() {
    let (nodes, _, publisher) = start_region(3).await;
    let mut deliveries = Vec::new();
    for round in 0..8 {
        deliveries.extend(send(&publisher, round * 500..round * 500 + 300).await);
        // Simulate an election, and wait until a batch is rejected for lack of a leader.
        let rejections_before_election = {
            let mut control = nodes[0].control.lock();
            control.placement.set_leaders(|_| None);
            control.placement.leaderless_rejections
        };
        deliveries.extend(send(&publisher, round * 500 + 300..round * 500 + 500).await);
        nodes[0]
            .wait_until(|control| control.placement.leaderless_rejections > rejections_before_election)
            .await;
        nodes[0].control.lock().placement.set_leaders(|shard| Some(1 + (u32::from(shard) + round) % 2));
    }
    let acks = await_acks(deliveries).await;
    assert_stored(&nodes[0], &acks);
    // Eventually the publisher sends directly to the new leaders.
    let earlier_forwarded_batches = nodes[0].control.lock().placement.forwarded_batches;
    publisher.flush().await.unwrap();
    publisher.send(Event::new("4000").to_partition(Partition(0))).await.unwrap().await.unwrap();
    let forwarded_count_after = nodes[0].control.lock().placement.forwarded_batches;
    assert!(
        forwarded_count_after <= earlier_forwarded_batches + 1,
        "{earlier_forwarded_batches} {forwarded_count_after}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deduplicates_unacked_batches_of_crashed_node() {
    for victim in 0..2usize {
        let (mut nodes, _, publisher) = start_region(4).await;
        let flushed_deliveries = send(&publisher, 0..400).await;
        publisher.flush().await.unwrap();
        nodes[0].control.lock().placement.unresponsive_nodes.insert(victim as u32 + 1);
        let pending_deliveries = send(&publisher, 400..2000).await;
        nodes[0].wait_until(|control| control.unanswered_batches >= 3).await;
        nodes[victim].kill();
        let surviving_node_id = 2 - victim as u32;
        nodes[0].control.lock().placement.set_leaders(|_| Some(surviving_node_id));
        let acks = await_acks(flushed_deliveries.into_iter().chain(pending_deliveries).collect()).await;
        assert_stored(&nodes[0], &acks);
        let control = nodes[0].control.lock();
        assert!(control.duplicate_batches >= 3, "{} were stored before", control.duplicate_batches);
        assert!(acks.iter().any(|ack| ack.duplicate));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn abandons_hung_node_after_leader_change() {
    let (nodes, _, publisher) = start_region(5).await;
    let started_at = Instant::now();
    nodes[0].control.lock().placement.unresponsive_nodes.insert(1);
    let deliveries = send(&publisher, 0..1000).await;
    nodes[0].wait_until(|control| control.unanswered_batches >= 3).await;
    nodes[0].control.lock().placement.set_leaders(|_| Some(2));
    let acks = await_acks(deliveries).await;
    assert_stored(&nodes[0], &acks);
    assert!(started_at.elapsed() < MAX_FAILOVER_TIME, "{:?}", started_at.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscription_resumes_on_another_node() {
    for victim in 0..2 {
        let (mut nodes, client, publisher) = start_region(6).await;
        let options = ConsumerOptions {
            from: StartFrom::Start,
            timeout: MAX_FAILOVER_TIME,
            ..ConsumerOptions::default()
        };
        let mut consumer = client.consumer("s", options).unwrap();
        let mut received: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
        let (mut received_count, mut published_count) = (0, 0);
        for round in 0..4u32 {
            let deliveries = send(&publisher, published_count..published_count + 500).await;
            published_count += 500;
            // In the second iteration, kill a node after half of the new events have been received.
            while received_count < published_count {
                if round == 1 && received_count == published_count - 250 {
                    let surviving_node_id = 2 - victim as u32;
                    nodes[0].control.lock().placement.set_leaders(|_| Some(surviving_node_id));
                    nodes[victim].kill();
                }
                let Item::Event(event) = consumer.next().await.unwrap() else { continue };
                let value = String::from_utf8(event.value.unwrap().to_vec()).unwrap();
                let lane = received.entry(event.lane.partition.0).or_default();
                assert_eq!(event.offset.0, lane.len() as u64);
                lane.push(value.parse().unwrap());
                received_count += 1;
            }
            await_acks(deliveries).await;
        }
        for (partition, numbers) in received {
            let expected: Vec<u32> = (0..published_count).filter(|n| n % PARTITIONS == partition).collect();
            assert_eq!(numbers, expected, "partition {partition}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unary_calls_fail_over_to_reachable_node() {
    let (mut nodes, client, _publisher) = start_region(7).await;
    let started_at = Instant::now();
    assert_eq!(client.admin().list_shards().await.unwrap().node, 1);
    nodes[0].kill();
    assert_eq!(client.admin().topology().await.unwrap().node, 2);
    nodes[0].restart();
    nodes[1].kill();
    assert_eq!(client.admin().topology().await.unwrap().node, 1);
    assert!(started_at.elapsed() < MAX_FAILOVER_TIME);
}
