//! Tests of per-key ordering when a key's events are in several lanes.

use std::collections::BTreeMap;

use meridian_sdk::{Client, ClientOptions, ConsumerOptions, Item, StartFrom};
use meridian_types::shard_of;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn preserves_key_order_across_partition_increase() {
    simulate!();
    let node = TestNode::start().await;
    node.create_stream("jobs", 2).await;
    put_queue(&node, v1::QueueSettings { ordered_by_key: true, ..Default::default() }).await;
    // Publish more events than the queue reads ahead.
    let (key_count, steps) = (500, 12);
    for step in 0..steps {
        if step == steps / 2 {
            let settings = Some(v1::StreamSettings { partitions: 5, ..Default::default() });
            let update_request =
                v1::UpdateStreamRequest { stream: Some(stream_ref("jobs")), settings, ..Default::default() };
            node.streams().update_stream(update_request).await.unwrap();
        }
        let keyed_event = |key: usize| v1::Event {
            key: Some(key.to_string().into()),
            ..event_with_value(&format!("{step:02}"))
        };
        node.publish(publish_request("jobs", (0..key_count).map(keyed_event).collect())).await.unwrap();
    }
    let (mut values_by_key, mut count) = (BTreeMap::<_, Vec<Vec<u8>>>::new(), 0);
    while count < key_count * steps {
        let leased_events =
            receive(queue_client(&node), v1::ReceiveRequest { max_events: 1_000, ..receive_request("a") })
                .await
                .unwrap();
        assert!(!leased_events.is_empty(), "the queue stalled after {count} events");
        count += leased_events.len();
        let mut settlements = Vec::new();
        for leased in leased_events {
            values_by_key
                .entry(leased.event.as_ref().unwrap().key.clone())
                .or_default()
                .push(leased_value(&leased).to_vec());
            settlements.push(v1::Settlement { lease: leased.lease, outcome: Some(Outcome::Done(true)) });
        }
        let (stream, group) = (Some(stream_ref("jobs")), "billing".to_owned());
        queue_client(&node)
            .settle(v1::SettleRequest { stream, group, settlements, ..Default::default() })
            .await
            .unwrap();
    }
    assert_eq!(values_by_key.values().find(|steps| !steps.is_sorted()), None);
}

/// A mirror link fetches shards with a small backlog first. After a partition increase moves a key, its newer event can
/// therefore arrive long before its older one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn preserves_moved_key_order_during_mirror_catch_up() {
    simulate!();
    let mut nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let (mut eu, us) = (nodes.pop().unwrap(), nodes.pop().unwrap());
    let stream = StreamId(us.create_stream("jobs", 1).await.id);
    crate::add_partitions::increase_partitions(&us, "jobs", 16).await;
    put_queue(&eu, v1::QueueSettings { ordered_by_key: true, ..Default::default() }).await;
    let shard = |partition| shard_of(stream, Partition(partition), 4);
    let added_partition = (1..16).find(|partition| shard(*partition) != shard(0)).unwrap();
    let backlog_stream = StreamId(us.create_stream("ballast", 16).await.id);
    let same_shard_partition =
        (0..16).find(|partition| shard_of(backlog_stream, Partition(*partition), 4) == shard(0)).unwrap();
    eu.request_stop();
    eu.wait_stopped().await;
    let large_value = "x".repeat(512 * 1024);
    us.publish_values("ballast", same_shard_partition, &[large_value.as_str(); 64]).await;
    for (partition, value) in [(0, "older"), (added_partition, "newer")] {
        // Sleep so that timestamps differ, because events in different lanes are ordered only by the clock.
        tokio::time::sleep(Duration::from_millis(5)).await;
        let event =
            v1::Event { key: Some("k".into()), partition: Some(partition), ..event_with_value(value) };
        us.publish(publish_request("jobs", vec![event])).await.unwrap();
    }
    eu.restart().await;

    let subscription_values = async {
        let endpoints = vec![format!("http://{}", eu.config.listen.client)];
        let client = Client::connect(endpoints, ClientOptions::default()).unwrap();
        let options = ConsumerOptions { from: StartFrom::Start, ..ConsumerOptions::default() };
        let (mut consumer, mut values) = (client.consumer("jobs", options).unwrap(), Vec::new());
        while values.len() < 2 {
            let item = tokio::time::timeout(TEST_TIMEOUT, consumer.next()).await.unwrap().unwrap();
            if let Item::Event(event) = item {
                values.push(event.value.unwrap().to_vec());
            }
        }
        values
    };
    let receive_queue_values = async {
        let mut values = Vec::new();
        while values.len() < 2 {
            let leased_event = receive_one(&eu, receive_request("a")).await;
            values.push(leased_value(&leased_event).to_vec());
            settle_event(queue_client(&eu), &leased_event, Outcome::Done(true)).await.unwrap();
        }
        values
    };
    let (subscription_values, queue_values) =
        tokio::join!(Box::pin(subscription_values), Box::pin(receive_queue_values));
    let expected_values = ["older", "newer"].map(|value| value.as_bytes().to_vec());
    assert_eq!(subscription_values, expected_values);
    assert_eq!(queue_values, expected_values);
}
