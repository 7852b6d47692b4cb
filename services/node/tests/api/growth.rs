//! Tests of adding partitions to a stream while clients publish and read.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use meridian_sdk::{
    ClientOptions, ConsumedEvent, ConsumerOptions, GroupConsumer, GroupOptions, Item, StartFrom,
};
use meridian_types::{Partition, partition_for_key};
use meridian_wire::{ApiError, Reason, v1};

use crate::support::*;

pub async fn grow(node: &TestNode, stream: &str, partitions: u32) {
    let request = v1::UpdateStreamRequest {
        stream: Some(named(stream)),
        settings: Some(v1::StreamSettings { partitions, ..v1::StreamSettings::default() }),
        expected_version: 0,
        has_region_retention: true,
        has_min_regions: true,
    };
    node.streams().update_stream(request).await.unwrap();
}

fn keyed(key: &str, value: &str) -> v1::Event {
    v1::Event { key: Some(Bytes::copy_from_slice(key.as_bytes())), ..value_event(value) }
}

/// Publishes with a fixed producer id and explicit sequence numbers, so that tests can simulate retries.
struct Client<'a> {
    node: &'a TestNode,
    id: i64,
}

impl Client<'_> {
    /// Returns the partition and offset of each event.
    async fn publish(&self, sequence: i32, events: &[v1::Event]) -> Result<Vec<(u32, u64)>, ApiError> {
        let producer = Some(v1::Producer { id: self.id, epoch: 0, sequence });
        let request = v1::PublishRequest { producer, ..publish_of("a", events.to_vec()) };
        let place = |result: &v1::EventResult| {
            let position = position(result).expect("a batch is never partly rejected").clone();
            (position.lane.unwrap().partition, position.offset)
        };
        Ok(self.node.publish(request).await?.iter().map(place).collect())
    }
}

async fn stored(node: &TestNode, partitions: u32) -> u64 {
    let mut all = 0;
    for partition in 0..partitions {
        all += node.end("a", partition).await;
    }
    all
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_is_found_wherever_its_key_was_and_its_producer_goes_on() {
    let mut node = TestNode::start().await;
    node.create("a", 2).await;
    let id = node.producer().await;
    let moves = |key: &String| {
        let of = |among| partition_for_key(key.as_bytes(), among);
        of(2) != of(5) && of(5) != of(12) && of(2) != of(12)
    };
    let key = (0..).map(|n| format!("key{n}")).find(moves).unwrap();
    let pay = [keyed(&key, "pay")];
    let client = Client { node: &node, id };
    let first = client.publish(0, &pay).await.unwrap();
    let second = client.publish(1, &pay).await.unwrap();
    grow(&node, "a", 5).await;
    assert_eq!(client.publish(1, &pay).await.unwrap(), second);
    let third = client.publish(2, &pay).await.unwrap();
    assert_eq!(third, [(partition_for_key(key.as_bytes(), 5).0, 0)]);
    grow(&node, "a", 12).await;
    node.tell_to_stop();
    node.stopped().await;
    node.again().await;
    let client = Client { node: &node, id };
    for (sequence, place) in [(0, &first), (1, &second), (2, &third)] {
        assert_eq!(client.publish(sequence, &pay).await.unwrap(), *place);
    }
    let fourth = client.publish(3, &pay).await.unwrap();
    assert_eq!(fourth, [(partition_for_key(key.as_bytes(), 12).0, 0)]);
    assert_eq!(client.publish(3, &pay).await.unwrap(), fourth);
    assert_eq!(stored(&node, 12).await, 4);
    assert_reason(client.publish(9, &pay).await, Reason::OutOfSequence, "a hole");
}

/// Simulates a client that computes partitions itself, and numbers each partition's events from 0.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_events_under_a_number_that_was_used_where_their_key_was_are_no_retry() {
    let node = TestNode::start().await;
    node.create("a", 1).await;
    let client = Client { node: &node, id: node.producer().await };
    let key =
        (0..).map(|n| format!("key{n}")).find(|key| partition_for_key(key.as_bytes(), 8).0 > 0).unwrap();
    let before = client.publish(0, &[keyed(&key, "one")]).await.unwrap();
    grow(&node, "a", 8).await;
    let after = client.publish(0, &[keyed(&key, "two")]).await.unwrap();
    assert_eq!(after, [(partition_for_key(key.as_bytes(), 8).0, 0)]);
    assert_eq!(client.publish(0, &[keyed(&key, "one")]).await.unwrap(), before);
    assert_eq!(client.publish(0, &[keyed(&key, "two")]).await.unwrap(), after);
    assert_eq!(stored(&node, 8).await, 2);
}

/// The keys shared the only partition before the increase, but are now spread over several.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_of_keys_that_parted_is_found_and_a_new_publish_of_them_is_refused() {
    let node = TestNode::start().await;
    node.create("a", 1).await;
    let events: Vec<v1::Event> = (0..20).map(|n| keyed(&format!("key{n}"), "x")).collect();
    let client = Client { node: &node, id: node.producer().await };
    let places = client.publish(0, &events).await.unwrap();
    grow(&node, "a", 8).await;
    assert_eq!(client.publish(0, &events).await.unwrap(), places);
    let error =
        assert_reason(client.publish(20, &events).await, Reason::InvalidArgument, "several partitions");
    assert!(error.message.contains("one partition"), "{error}");
    assert_eq!(stored(&node, 8).await, 20);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_without_a_key_stay_where_their_producer_is_known() {
    let node = TestNode::start().await;
    node.create("a", 4).await;
    let client = Client { node: &node, id: node.producer().await };
    let mut places = Vec::new();
    for sequence in 0..3 {
        places.push(client.publish(sequence, &[value_event("x")]).await.unwrap());
        assert_eq!(client.publish(sequence, &[value_event("x")]).await.unwrap(), places[sequence as usize]);
    }
    grow(&node, "a", 9).await;
    assert_eq!(client.publish(2, &[value_event("x")]).await.unwrap(), places[2]);
    client.publish(3, &[value_event("x")]).await.unwrap();
    assert_eq!(stored(&node, 9).await, 4);
}

/// A client that partitions by key sends the partition count that it used.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_for_where_its_keys_were_is_refused_unless_it_is_there() {
    let node = TestNode::start().await;
    node.create("a", 2).await;
    let id = node.producer().await;
    let batch = |sequence, partitions| v1::PublishBatchesRequest {
        partitions,
        ..batch_request("a", 1, batch_of(&["x"], Some((id, 0, sequence))))
    };
    let first = node.batch(batch(0, 2)).await.unwrap();
    grow(&node, "a", 8).await;
    let again = node.batch(batch(0, 2)).await.unwrap();
    assert_eq!((again.first.unwrap().offset, again.duplicate), (first.first.unwrap().offset, true));
    for sequence in [1, 2] {
        let error =
            assert_reason(node.batch(batch(sequence, 2)).await, Reason::PartitionsChanged, "an old number");
        assert_eq!(error.metadata["partitions"], "8");
    }
    assert_eq!(node.end("a", 1).await, 1);
    // Older clients send no partition count, and are not checked.
    assert!(node.batch(batch(1, 0)).await.is_ok() && node.batch(batch(2, 8)).await.is_ok());
}

const KEYS: usize = 24;
const ROUNDS_PER_COUNT: usize = 5;

/// Creates stream `a` and takes it through each partition count in `counts`. At each count, publishes several rounds of
/// one event per key, with the round number as its value. Returns a client and the number of events.
async fn backlog(node: &TestNode, counts: &[u32]) -> (meridian_sdk::Client, usize) {
    node.create("a", counts[0]).await;
    for (step, &count) in counts.iter().enumerate() {
        grow_and_publish(node, step, count).await;
    }
    let endpoints = vec![format!("http://{}", node.config.listen.client)];
    let client = meridian_sdk::Client::connect(endpoints, ClientOptions::default()).unwrap();
    (client, counts.len() * ROUNDS_PER_COUNT * KEYS)
}

async fn grow_and_publish(node: &TestNode, step: usize, count: u32) {
    grow(node, "a", count).await;
    // Between lanes, the order is only as exact as the clock.
    tokio::time::sleep(Duration::from_millis(5)).await;
    for round in step * ROUNDS_PER_COUNT..(step + 1) * ROUNDS_PER_COUNT {
        let events = (0..KEYS).map(|key| keyed(&format!("key{key}"), &round.to_string())).collect();
        node.publish(publish_of("a", events)).await.unwrap();
    }
}

/// Tracks the next expected round of each key.
#[derive(Default)]
struct Rounds(BTreeMap<Option<Bytes>, usize>);

impl Rounds {
    fn check(&mut self, event: &ConsumedEvent) {
        let next = self.0.entry(event.key.clone()).or_default();
        assert_eq!(event.value, Some(Bytes::from(next.to_string())), "{:?} in {}", event.key, event.lane);
        *next += 1;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subscription_keeps_each_keys_order_across_growths_also_from_a_cursor() {
    let node = TestNode::start().await;
    let (client, events) = backlog(&node, &[2, 3, 6]).await;
    // Read in one subscription, then in several that each resume in the middle of a batch.
    for per_subscription in [events, 45] {
        let (mut rounds, mut from) = (Rounds::default(), StartFrom::Start);
        for _ in 0..events / per_subscription {
            let options = ConsumerOptions { from, ..ConsumerOptions::default() };
            let mut consumer = client.consumer("a", options).unwrap();
            let mut read = 0;
            while read < per_subscription {
                match tokio::time::timeout(WITHIN, consumer.next()).await.unwrap().unwrap() {
                    Item::Event(event) => {
                        rounds.check(&event);
                        read += 1;
                    }
                    Item::Mark(mark) => assert!(!mark.caught_up, "events are still held back"),
                    Item::Gap(gap) => panic!("{gap:?}"),
                }
            }
            from = StartFrom::Cursor(consumer.cursor().unwrap().clone());
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subscription_to_an_added_partition_does_not_wait_for_the_others() {
    let node = TestNode::start().await;
    let (client, _) = backlog(&node, &[1, 2]).await;
    let options = ConsumerOptions { from: StartFrom::Start, ..ConsumerOptions::default() };
    let mut consumer = client.consumer("a", options).unwrap().only_partitions([Partition(1)]);
    let mut read = 0;
    loop {
        match tokio::time::timeout(WITHIN, consumer.next()).await.unwrap().unwrap() {
            Item::Mark(mark) if mark.caught_up => break,
            item => read += u64::from(matches!(item, Item::Event(_))),
        }
    }
    assert_eq!(read, node.end("a", 1).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_spreads_added_partitions_only_once_it_has_committed_past_the_growth() {
    let node = TestNode::start().await;
    let (client, events) = backlog(&node, &[1, 2]).await;
    let join =
        async || client.group_consumer("a", "g", GroupOptions::default().manual_commit()).await.unwrap();
    let (mut first, second) = (join().await, join().await);
    // Without the backlog, the coordinator would consider the partition increase complete by now.
    tokio::time::sleep(Duration::from_millis(3500)).await;
    let mut rounds = Rounds::default();
    for _ in 0..events {
        let event = tokio::time::timeout(WITHIN, first.next()).await.unwrap().unwrap().unwrap();
        rounds.check(&event);
    }
    assert!(second.partitions().is_empty());
    first.commit().await.unwrap();
    tokio::select! {
        event = first.next() => panic!("{event:?}"),
        () = until("the second member has a partition", async || second.partitions().len() == 1) => {}
    }
}

/// Checks a member's events until the group has handled `events` in total, and the member's partition count is one of
/// `shares`.
async fn handle(member: &mut GroupConsumer, rounds: &Mutex<Rounds>, events: usize, shares: &[usize]) {
    let handled = || rounds.lock().unwrap().0.values().sum::<usize>();
    while handled() < events || !shares.contains(&member.partitions().len()) {
        if let Ok(event) = tokio::time::timeout(Duration::from_millis(20), member.next()).await {
            rounds.lock().unwrap().check(&event.unwrap().unwrap());
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_group_keeps_each_keys_order_across_any_growths_and_is_balanced_again() {
    let node = TestNode::start().await;
    let (client, per_count) = backlog(&node, &[4]).await;
    let options = || GroupOptions::default().commit_every(Duration::from_millis(100));
    let join = async || client.group_consumer("a", "g", options()).await.unwrap();
    let (mut fast, mut slow) = (join().await, join().await);
    let rounds = Mutex::new(Rounds::default());
    let shared = async {
        tokio::join!(handle(&mut fast, &rounds, per_count, &[2]), handle(&mut slow, &rounds, per_count, &[2]))
    };
    tokio::time::timeout(WITHIN, shared).await.expect("both members have two partitions");

    // Only one member reads meanwhile. It must not get keys whose earlier events wait for the other.
    let publish = async {
        for (step, count) in [(1, 4), (2, 6), (3, 8), (4, 9)] {
            grow_and_publish(&node, step, count).await;
        }
    };
    tokio::select! {
        () = handle(&mut fast, &rounds, usize::MAX, &[]) => {}
        () = publish => {}
    }

    let all = 5 * per_count;
    let rest = async {
        tokio::join!(handle(&mut fast, &rounds, all, &[4, 5]), handle(&mut slow, &rounds, all, &[4, 5]))
    };
    tokio::time::timeout(WITHIN, rest).await.expect("all events are handled, and the partitions are spread");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subscription_for_an_assignment_from_before_a_growth_gets_no_events() {
    let node = TestNode::start().await;
    backlog(&node, &[2, 3]).await;
    let first_batch = async |assigned_stream_partitions| {
        let start = v1::SubscribeStart {
            stream: Some(named("a")),
            only_partitions: vec![0],
            assigned_stream_partitions,
            ..v1::SubscribeStart::default()
        };
        let mut answers = node.events().read(start).await.unwrap().into_inner();
        loop {
            match answers.message().await.unwrap().unwrap().response {
                Some(v1::subscribe_response::Response::Batch(_)) => break,
                Some(v1::subscribe_response::Response::Mark(mark)) => assert!(!mark.caught_up),
                _ => {}
            }
        }
    };
    tokio::time::timeout(WITHIN, first_batch(3)).await.unwrap();
    assert!(tokio::time::timeout(Duration::from_millis(300), first_batch(2)).await.is_err());
}
