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

pub async fn increase_partitions(node: &TestNode, stream: &str, partitions: u32) {
    let request = v1::UpdateStreamRequest {
        stream: Some(stream_ref(stream)),
        settings: Some(v1::StreamSettings { partitions, ..v1::StreamSettings::default() }),
        expected_version: 0,
        has_region_retention: true,
        has_min_regions: true,
    };
    node.streams().update_stream(request).await.unwrap();
}

pub fn keyed_event(key: &str, value: &str) -> v1::Event {
    v1::Event { key: Some(Bytes::copy_from_slice(key.as_bytes())), ..event_with_value(value) }
}

/// Publishes with a fixed producer id and explicit sequence numbers, so that tests can simulate retries.
pub struct IdempotentProducer<'a> {
    pub node: &'a TestNode,
    pub id: i64,
}

impl IdempotentProducer<'_> {
    /// Returns the partition and offset of each event.
    pub async fn publish(&self, sequence: i32, events: &[v1::Event]) -> Result<Vec<(u32, u64)>, ApiError> {
        let producer = Some(v1::Producer { id: self.id, epoch: 0, sequence });
        let request = v1::PublishRequest { producer, ..publish_request("a", events.to_vec()) };
        let partition_and_offset = |result: &v1::EventResult| {
            let position = published_position(result).expect("a batch is never partly rejected").clone();
            (position.lane.unwrap().partition, position.offset)
        };
        Ok(self.node.publish(request).await?.iter().map(partition_and_offset).collect())
    }
}

async fn total_events(node: &TestNode, partitions: u32) -> u64 {
    let mut event_count = 0;
    for partition in 0..partitions {
        event_count += node.end_offset("a", partition).await;
    }
    event_count
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deduplicates_retries_across_partition_increases() {
    let mut node = TestNode::start().await;
    node.create_stream("a", 2).await;
    let id = node.init_producer().await;
    let always_changes_partition = |key: &String| {
        let partition_for_count = |count| partition_for_key(key.as_bytes(), count);
        partition_for_count(2) != partition_for_count(5)
            && partition_for_count(5) != partition_for_count(12)
            && partition_for_count(2) != partition_for_count(12)
    };
    let key = (0..).map(|n| format!("key{n}")).find(always_changes_partition).unwrap();
    let payment_events = [keyed_event(&key, "pay")];
    let client = IdempotentProducer { node: &node, id };
    let first_result = client.publish(0, &payment_events).await.unwrap();
    let second_result = client.publish(1, &payment_events).await.unwrap();
    increase_partitions(&node, "a", 5).await;
    assert_eq!(client.publish(1, &payment_events).await.unwrap(), second_result);
    let third_result = client.publish(2, &payment_events).await.unwrap();
    assert_eq!(third_result, [(partition_for_key(key.as_bytes(), 5).0, 0)]);
    increase_partitions(&node, "a", 12).await;
    node.request_stop();
    node.wait_stopped().await;
    node.restart().await;
    let client = IdempotentProducer { node: &node, id };
    for (sequence, location) in [(0, &first_result), (1, &second_result), (2, &third_result)] {
        assert_eq!(client.publish(sequence, &payment_events).await.unwrap(), *location);
    }
    let fourth_batch_positions = client.publish(3, &payment_events).await.unwrap();
    assert_eq!(fourth_batch_positions, [(partition_for_key(key.as_bytes(), 12).0, 0)]);
    assert_eq!(client.publish(3, &payment_events).await.unwrap(), fourth_batch_positions);
    assert_eq!(total_events(&node, 12).await, 4);
    assert_reason(client.publish(9, &payment_events).await, Reason::OutOfSequence, "a hole");
}

/// Simulates a client that computes partitions itself, and numbers each partition's events from 0.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reused_sequence_with_new_events_is_not_a_retry() {
    let node = TestNode::start().await;
    node.create_stream("a", 1).await;
    let client = IdempotentProducer { node: &node, id: node.init_producer().await };
    let key =
        (0..).map(|n| format!("key{n}")).find(|key| partition_for_key(key.as_bytes(), 8).0 > 0).unwrap();
    let locations_before_increase = client.publish(0, &[keyed_event(&key, "one")]).await.unwrap();
    increase_partitions(&node, "a", 8).await;
    let locations_after_increase = client.publish(0, &[keyed_event(&key, "two")]).await.unwrap();
    assert_eq!(locations_after_increase, [(partition_for_key(key.as_bytes(), 8).0, 0)]);
    assert_eq!(client.publish(0, &[keyed_event(&key, "one")]).await.unwrap(), locations_before_increase);
    assert_eq!(client.publish(0, &[keyed_event(&key, "two")]).await.unwrap(), locations_after_increase);
    assert_eq!(total_events(&node, 8).await, 2);
}

/// A batch's keys share one partition before a partition increase, but map to several partitions afterwards. A retry of
/// the batch still succeeds, whereas a new batch with the same keys is rejected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_split_by_new_partitions_allow_retry_but_reject_new_publish() {
    let node = TestNode::start().await;
    node.create_stream("a", 1).await;
    let events: Vec<v1::Event> = (0..20).map(|n| keyed_event(&format!("key{n}"), "x")).collect();
    let client = IdempotentProducer { node: &node, id: node.init_producer().await };
    let locations = client.publish(0, &events).await.unwrap();
    increase_partitions(&node, "a", 8).await;
    assert_eq!(client.publish(0, &events).await.unwrap(), locations);
    let error =
        assert_reason(client.publish(20, &events).await, Reason::InvalidArgument, "several partitions");
    assert!(error.message.contains("one partition"), "{error}");
    assert_eq!(total_events(&node, 8).await, 20);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keyless_events_stay_on_producer_partition() {
    let node = TestNode::start().await;
    node.create_stream("a", 4).await;
    let client = IdempotentProducer { node: &node, id: node.init_producer().await };
    let mut locations = Vec::new();
    for sequence in 0..3 {
        locations.push(client.publish(sequence, &[event_with_value("x")]).await.unwrap());
        assert_eq!(
            client.publish(sequence, &[event_with_value("x")]).await.unwrap(),
            locations[sequence as usize]
        );
    }
    increase_partitions(&node, "a", 9).await;
    assert_eq!(client.publish(2, &[event_with_value("x")]).await.unwrap(), locations[2]);
    client.publish(3, &[event_with_value("x")]).await.unwrap();
    assert_eq!(total_events(&node, 9).await, 4);
}

/// A client that partitions by key sends the partition count that it used. If the count is stale, a new batch is
/// rejected, but a retry of a stored batch is still acknowledged as a duplicate.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_stale_partition_count_unless_duplicate() {
    let node = TestNode::start().await;
    node.create_stream("a", 2).await;
    let id = node.init_producer().await;
    let batch = |sequence, partitions| v1::PublishBatchesRequest {
        partitions,
        ..batch_request("a", 1, batch_of(&["x"], Some((id, 0, sequence))))
    };
    let first_result = node.publish_batch(batch(0, 2)).await.unwrap();
    increase_partitions(&node, "a", 8).await;
    let retry_result = node.publish_batch(batch(0, 2)).await.unwrap();
    assert_eq!(
        (retry_result.first.unwrap().offset, retry_result.duplicate),
        (first_result.first.unwrap().offset, true)
    );
    for sequence in [1, 2] {
        let error = assert_reason(
            node.publish_batch(batch(sequence, 2)).await,
            Reason::PartitionsChanged,
            "an old number",
        );
        assert_eq!(error.metadata["partitions"], "8");
    }
    assert_eq!(node.end_offset("a", 1).await, 1);
    // The partition count is checked only if the request has one. Older clients leave it at 0.
    assert!(node.publish_batch(batch(1, 0)).await.is_ok() && node.publish_batch(batch(2, 8)).await.is_ok());
}

const KEY_COUNT: usize = 24;
const ROUNDS_AT_EACH_SIZE: usize = 5;

/// Creates stream `a` and increases its partition count to each of `partition_counts` in turn. At each count, publishes
/// several events per key, with increasing numbers as values. Returns a client and the number of events.
async fn create_backlog(node: &TestNode, partition_counts: &[u32]) -> (meridian_sdk::Client, usize) {
    node.create_stream("a", partition_counts[0]).await;
    for (step, &count) in partition_counts.iter().enumerate() {
        increase_and_publish(node, step, count).await;
    }
    let endpoints = vec![format!("http://{}", node.config.listen.client)];
    let client = meridian_sdk::Client::connect(endpoints, ClientOptions::default()).unwrap();
    (client, partition_counts.len() * ROUNDS_AT_EACH_SIZE * KEY_COUNT)
}

async fn increase_and_publish(node: &TestNode, step: usize, partition_count: u32) {
    increase_partitions(node, "a", partition_count).await;
    for round in step * ROUNDS_AT_EACH_SIZE..(step + 1) * ROUNDS_AT_EACH_SIZE {
        let events =
            (0..KEY_COUNT).map(|key| keyed_event(&format!("key{key}"), &round.to_string())).collect();
        node.publish(publish_request("a", events)).await.unwrap();
    }
}

/// Tracks the next expected value of each event key.
#[derive(Default)]
struct KeyOrderChecker(BTreeMap<Option<Bytes>, usize>);

impl KeyOrderChecker {
    fn check(&mut self, event: &ConsumedEvent) {
        let next_expected_value = self.0.entry(event.key.clone()).or_default();
        assert_eq!(
            event.value,
            Some(Bytes::from(next_expected_value.to_string())),
            "{:?} in {}",
            event.key,
            event.lane
        );
        *next_expected_value += 1;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscription_preserves_key_order_across_increases() {
    let node = TestNode::start().await;
    let (client, events) = create_backlog(&node, &[2, 3, 6]).await;
    // Read in one subscription, then in several that each resume in the middle of a batch.
    for events_per_subscription in [events, 45] {
        let (mut order_checker, mut from) = (KeyOrderChecker::default(), StartFrom::Start);
        for _ in 0..events / events_per_subscription {
            let options = ConsumerOptions { from, ..ConsumerOptions::default() };
            let mut consumer = client.consumer("a", options).unwrap();
            let mut events_read = 0;
            while events_read < events_per_subscription {
                match tokio::time::timeout(TEST_TIMEOUT, consumer.next()).await.unwrap().unwrap() {
                    Item::Event(event) => {
                        order_checker.check(&event);
                        events_read += 1;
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
async fn added_partition_is_readable_on_its_own() {
    let node = TestNode::start().await;
    let (client, _) = create_backlog(&node, &[1, 2]).await;
    let options = ConsumerOptions { from: StartFrom::Start, ..ConsumerOptions::default() };
    let mut consumer = client.consumer("a", options).unwrap().only_partitions([Partition(1)]);
    let mut events_read = 0;
    loop {
        match tokio::time::timeout(TEST_TIMEOUT, consumer.next()).await.unwrap().unwrap() {
            Item::Mark(mark) if mark.caught_up => break,
            item => events_read += u64::from(matches!(item, Item::Event(_))),
        }
    }
    assert_eq!(events_read, node.end_offset("a", 1).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_spreads_new_partitions_after_committing_backlog() {
    simulate!();
    let node = TestNode::start().await;
    let (client, events) = create_backlog(&node, &[1, 2]).await;
    let join_group =
        async || client.group_consumer("a", "g", GroupOptions::default().manual_commit()).await.unwrap();
    let (mut first_member, second_member) = (join_group().await, join_group().await);
    // Wait long enough for the coordinator to assign the new partition, which it must not do while older events are
    // uncommitted.
    tokio::time::sleep(Duration::from_millis(3500)).await;
    let mut order_checker = KeyOrderChecker::default();
    for _ in 0..events {
        let event = tokio::time::timeout(TEST_TIMEOUT, first_member.next()).await.unwrap().unwrap().unwrap();
        order_checker.check(&event);
    }
    assert!(second_member.partitions().is_empty());
    first_member.commit().await.unwrap();
    tokio::select! {
        event = first_member.next() => panic!("{event:?}"),
        () = wait_until("the second member has a partition", async || second_member.partitions().len() == 1) => {}
    }
}

/// Consumes as `member` and checks the order of each key's events, until `is_done` returns true.
async fn consume_until(
    member: &mut GroupConsumer,
    order_checker: &Mutex<KeyOrderChecker>,
    is_done: impl Fn(&GroupConsumer) -> bool,
) {
    while !is_done(member) {
        if let Ok(event) = tokio::time::timeout(Duration::from_millis(20), member.next()).await {
            order_checker.lock().unwrap().check(&event.unwrap().unwrap());
        }
    }
}

/// Consumes as both members until the group has handled `events` events, and the number of partitions that each member
/// owns is in `allowed_partition_counts`.
///
/// Neither member stops before the other, because a member releases its revoked partitions only when it polls again.
async fn consume_until_rebalanced(
    [first, second]: [&mut GroupConsumer; 2],
    order_checker: &Mutex<KeyOrderChecker>,
    events: usize,
    allowed_partition_counts: &[usize],
) {
    let has_its_share = Mutex::new([false; 2]);
    let is_done = |index: usize, member: &GroupConsumer| {
        let mut has_its_share = has_its_share.lock().unwrap();
        has_its_share[index] = allowed_partition_counts.contains(&member.partitions().len());
        *has_its_share == [true; 2] && order_checker.lock().unwrap().0.values().sum::<usize>() >= events
    };
    tokio::join!(
        consume_until(first, order_checker, |member| is_done(0, member)),
        consume_until(second, order_checker, |member| is_done(1, member))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_group_preserves_key_order_and_rebalances() {
    simulate!();
    let node = TestNode::start().await;
    let (client, events_per_step) = create_backlog(&node, &[4]).await;
    let options = || GroupOptions::default().commit_every(Duration::from_millis(100));
    let join_group = async || client.group_consumer("a", "g", options()).await.unwrap();
    let (mut fast_member, mut slow_member) = (join_group().await, join_group().await);
    let order_checker = Mutex::new(KeyOrderChecker::default());
    let consume_initial_events =
        consume_until_rebalanced([&mut fast_member, &mut slow_member], &order_checker, events_per_step, &[2]);
    tokio::time::timeout(TEST_TIMEOUT, consume_initial_events)
        .await
        .expect("both members have two partitions");

    // Only the fast member reads while partitions are added. It must not get a key whose earlier events the slow
    // member has not read.
    let add_partitions_and_publish = async {
        for (step, count) in [(1, 4), (2, 6), (3, 8), (4, 9)] {
            increase_and_publish(&node, step, count).await;
        }
    };
    tokio::select! {
        () = consume_until(&mut fast_member, &order_checker, |_| false) => {}
        () = add_partitions_and_publish => {}
    }

    let expected_events = 5 * events_per_step;
    let consume_remaining_events = consume_until_rebalanced(
        [&mut fast_member, &mut slow_member],
        &order_checker,
        expected_events,
        &[4, 5],
    );
    tokio::time::timeout(TEST_TIMEOUT, consume_remaining_events)
        .await
        .expect("all events are handled, and the partitions are spread");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_assignment_gets_no_events() {
    let node = TestNode::start().await;
    create_backlog(&node, &[2, 3]).await;
    let wait_for_first_batch = async |assigned_stream_partitions| {
        let start = v1::SubscribeStart {
            stream: Some(stream_ref("a")),
            only_partitions: vec![0],
            assigned_stream_partitions,
            ..v1::SubscribeStart::default()
        };
        let mut responses = node.events().read(start).await.unwrap().into_inner();
        loop {
            match responses.message().await.unwrap().unwrap().response {
                Some(v1::subscribe_response::Response::Batch(_)) => break,
                Some(v1::subscribe_response::Response::Mark(mark)) => assert!(!mark.caught_up),
                _ => {}
            }
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, wait_for_first_batch(3)).await.unwrap();
    assert!(tokio::time::timeout(Duration::from_millis(300), wait_for_first_batch(2)).await.is_err());
}
