//! Tests of publishing and consuming in a multi-node region, with leader changes and node crashes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::support::{FakeServer, client, small_batches};
use meridian_sdk::types::Partition;
use meridian_sdk::{Ack, Client, ConsumerOptions, Delivery, Event, Item, Publisher, StartFrom};

const PARTITIONS: u32 = 4;
/// A time limit well below the timeout at which an unresponsive connection is replaced.
const SOON: Duration = Duration::from_secs(20);

/// Starts two nodes that lead alternate shards. The client is given only the first node's address.
async fn region(seed: u64) -> (Vec<FakeServer>, Client, Publisher) {
    let nodes = FakeServer::region(seed, PARTITIONS, 2);
    nodes[0].control.lock().placement.lead(|shard| Some(1 + u32::from(shard) % 2));
    let client = client(&[nodes[0].endpoint()]);
    let publisher = client.publisher("s", small_batches()).await.unwrap();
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

async fn acks(deliveries: Vec<Delivery>) -> Vec<Ack> {
    let mut acks = Vec::new();
    for delivery in deliveries {
        acks.push(delivery.await.unwrap());
    }
    acks
}

/// Asserts that every event is stored exactly once, in partition order, at its acknowledged offset.
fn assert_stored(node: &FakeServer, acks: &[Ack]) {
    for partition in 0..PARTITIONS {
        let stored: Vec<(u64, u32)> = node
            .read(partition)
            .into_iter()
            .map(|record| {
                let value = String::from_utf8(record.event.value.unwrap().to_vec()).unwrap();
                (record.offset.0, value.parse().unwrap())
            })
            .collect();
        let expected: Vec<(u64, u32)> = (0..acks.len() as u32)
            .filter(|number| number % PARTITIONS == partition)
            .map(|number| (acks[number as usize].offset.0, number))
            .collect();
        assert_eq!(stored, expected, "partition {partition}");
    }
}

#[tokio::test]
async fn every_batch_goes_straight_to_its_leader() {
    let (nodes, _, publisher) = region(1).await;
    let acks = acks(send(&publisher, 0..2000).await).await;
    assert_stored(&nodes[0], &acks);
    let control = nodes[0].control.lock();
    assert_eq!(control.placement.passed_on, 0);
    // Both nodes lead some of the four partitions.
    assert_eq!(control.placement.taken.len(), 2, "{:?}", control.placement.taken);
}

/// Simulates a port mapping, or advertised addresses in a network that the client cannot reach.
#[tokio::test]
async fn events_do_not_wait_for_an_address_that_leads_nowhere() {
    let nodes = FakeServer::region(8, PARTITIONS, 2);
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    // The first address never responds, and the second belongs to another node.
    for address in [format!("http://{}", silent.local_addr().unwrap()), nodes[0].endpoint()] {
        {
            let mut control = nodes[0].control.lock();
            control.placement.endpoints.insert(2, address);
            control.placement.lead(|_| Some(2));
            control.placement.passed_on = 0;
        }
        let begun = Instant::now();
        let client = client(&[nodes[0].endpoint()]);
        let publisher = client.publisher("s", small_batches()).await.unwrap();
        acks(send(&publisher, 0..2000).await).await;
        assert!(begun.elapsed() < SOON, "{:?}", begun.elapsed());
        assert!(nodes[0].control.lock().placement.passed_on > 0);
        assert_eq!(client.trouble(), None);
    }
}

#[tokio::test]
async fn a_node_that_does_not_say_who_leads_is_published_to_all_the_same() {
    let nodes = FakeServer::region(2, PARTITIONS, 2);
    nodes[0].control.lock().placement.is_old = true;
    let publisher = client(&[nodes[0].endpoint()]).publisher("s", small_batches()).await.unwrap();
    let acks = acks(send(&publisher, 0..500).await).await;
    assert_stored(&nodes[0], &acks);
    assert_eq!(nodes[0].control.lock().placement.taken.keys().copied().collect::<Vec<_>>(), [1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaders_that_move_in_the_middle_cost_a_retry_and_nothing_else() {
    let (nodes, _, publisher) = region(3).await;
    let mut deliveries = Vec::new();
    for round in 0..8 {
        deliveries.extend(send(&publisher, round * 500..round * 500 + 300).await);
        // Simulate an election, and wait until a batch is rejected for lack of a leader.
        let refused = {
            let mut control = nodes[0].control.lock();
            control.placement.lead(|_| None);
            control.placement.leaderless
        };
        deliveries.extend(send(&publisher, round * 500 + 300..round * 500 + 500).await);
        nodes[0].until(|control| control.placement.leaderless > refused).await;
        nodes[0].control.lock().placement.lead(|shard| Some(1 + (u32::from(shard) + round) % 2));
    }
    let acks = acks(deliveries).await;
    assert_stored(&nodes[0], &acks);
    // Eventually the publisher sends directly to the new leaders.
    let before = nodes[0].control.lock().placement.passed_on;
    publisher.flush().await.unwrap();
    publisher.send(Event::new("4000").to_partition(Partition(0))).await.unwrap().await.unwrap();
    let after = nodes[0].control.lock().placement.passed_on;
    assert!(after <= before + 1, "{before} {after}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_that_a_dying_node_stored_and_did_not_answer_are_there_once_and_in_order() {
    for dies in 0..2usize {
        let (mut nodes, _, publisher) = region(4).await;
        let first = send(&publisher, 0..400).await;
        publisher.flush().await.unwrap();
        nodes[0].control.lock().placement.silent.insert(dies as u32 + 1);
        let rest = send(&publisher, 400..2000).await;
        nodes[0].until(|control| control.unanswered >= 3).await;
        nodes[dies].kill();
        let lives = 2 - dies as u32;
        nodes[0].control.lock().placement.lead(|_| Some(lives));
        let acks = acks(first.into_iter().chain(rest).collect()).await;
        assert_stored(&nodes[0], &acks);
        let control = nodes[0].control.lock();
        assert!(control.duplicates >= 3, "{} were stored before", control.duplicates);
        assert!(acks.iter().any(|ack| ack.duplicate));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_hangs_is_left_once_another_leads() {
    let (nodes, _, publisher) = region(5).await;
    let begun = Instant::now();
    nodes[0].control.lock().placement.silent.insert(1);
    let deliveries = send(&publisher, 0..1000).await;
    nodes[0].until(|control| control.unanswered >= 3).await;
    nodes[0].control.lock().placement.lead(|_| Some(2));
    let acks = acks(deliveries).await;
    assert_stored(&nodes[0], &acks);
    assert!(begun.elapsed() < SOON, "{:?}", begun.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subscription_goes_on_at_another_node() {
    for dies in 0..2 {
        let (mut nodes, client, publisher) = region(6).await;
        let options = ConsumerOptions { from: StartFrom::Start, timeout: SOON, ..ConsumerOptions::default() };
        let mut consumer = client.consumer("s", options).unwrap();
        let mut seen: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
        let (mut count, mut published) = (0, 0);
        for round in 0..4u32 {
            let deliveries = send(&publisher, published..published + 500).await;
            published += 500;
            // In the second round, kill a node halfway through the events just sent.
            while count < published {
                if round == 1 && count == published - 250 {
                    let lives = 2 - dies as u32;
                    nodes[0].control.lock().placement.lead(|_| Some(lives));
                    nodes[dies].kill();
                }
                let Item::Event(event) = consumer.next().await.unwrap() else { continue };
                let value = String::from_utf8(event.value.unwrap().to_vec()).unwrap();
                let lane = seen.entry(event.lane.partition.0).or_default();
                assert_eq!(event.offset.0, lane.len() as u64);
                lane.push(value.parse().unwrap());
                count += 1;
            }
            acks(deliveries).await;
        }
        for (partition, numbers) in seen {
            let expected: Vec<u32> = (0..published).filter(|n| n % PARTITIONS == partition).collect();
            assert_eq!(numbers, expected, "partition {partition}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_calls_go_to_a_node_that_answers() {
    let (mut nodes, client, _publisher) = region(7).await;
    let begun = Instant::now();
    assert_eq!(client.admin().list_shards().await.unwrap().node, 1);
    nodes[0].kill();
    assert_eq!(client.admin().topology().await.unwrap().node, 2);
    nodes[0].restart();
    nodes[1].kill();
    assert_eq!(client.admin().topology().await.unwrap().node, 1);
    assert!(begun.elapsed() < SOON);
}
