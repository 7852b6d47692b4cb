//! Tests that the readers of a tenant that survives the loss of a region receive only confirmed events.

use std::time::Duration;

use meridian_wire::Reason;
use meridian_wire::v1::subscribe_response::Response;
use tokio::time::timeout;

use crate::kafka_client::{KafkaClient, add_kafka_listener};
use crate::link_controls::{pause, resume};
use crate::subscribe::{AMPLE_CREDIT_BYTES, SubscriptionReader, from_earliest, values_by_partition};
use crate::support::*;
use crate::survival::survive;
use crate::survival_publish::{move_home, wait_for_home};

const STREAM: &str = "orders";
const LATEST: i64 = -1;

/// Starts us, eu and ap. The home is us, and the stream has the event "first".
async fn start() -> Vec<TestNode> {
    let nodes = Box::pin(TestNode::start_regions(&["us", "eu", "ap"], add_kafka_listener)).await;
    survive(&nodes[0].config.listen.client.to_string(), "us").await;
    nodes[0].create_stream(STREAM, 1).await;
    wait_for_home(&nodes, "us").await;
    nodes[0].publish_values(STREAM, 0, &["first"]).await;
    nodes
}

/// Pauses both links from us, and stores the event "pending" there.
async fn store_unconfirmed_event(nodes: &[TestNode]) {
    pause(&nodes[1]).await;
    pause(&nodes[2]).await;
    let mut kafka = KafkaClient::connect(&nodes[0]).await;
    kafka.send_produce(STREAM, batch_of(&["pending"], None), -1, 30_000).await;
    wait_until("us stores the event", async || nodes[0].end_offset(STREAM, 0).await == 2).await;
}

async fn subscribe(node: &TestNode) -> SubscriptionReader {
    SubscriptionReader::open(node, STREAM, from_earliest(), AMPLE_CREDIT_BYTES).await
}

async fn next_value(reader: &mut SubscriptionReader) -> String {
    loop {
        match reader.next().await.unwrap() {
            Response::Batch(batch) => return values_by_partition(&[batch])[&0].concat(),
            Response::Mark(_) | Response::Skipped(_) => {}
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn event_is_read_once_a_second_region_stores_it() {
    simulate!();
    let nodes = Box::pin(start()).await;
    Box::pin(store_unconfirmed_event(&nodes)).await;
    assert_eq!(KafkaClient::connect(&nodes[0]).await.fetch(STREAM, 0).await, Ok(vec![0]));
    let mut reader = subscribe(&nodes[0]).await;
    assert_eq!(next_value(&mut reader).await, "first");
    let response = timeout(Duration::from_millis(300), reader.next()).await;
    assert!(response.is_err(), "the reader neither receives the event nor catches up: {response:?}");

    resume(&nodes[1]).await;
    assert_eq!(next_value(&mut reader).await, "pending");
    reader.read_until_caught_up().await;
    let latest = KafkaClient::connect(&nodes[2]).await.offset_at(STREAM, LATEST).await;
    assert_eq!(latest, 2, "ap reports the event before it has mirrored it");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_skip_the_unconfirmed_tail_of_a_replaced_home() {
    simulate!();
    let nodes = Box::pin(start()).await;
    let (us, eu) = (&nodes[0], &nodes[1]);
    let running_reader = subscribe(us).await;
    // The cut needs everything that ap has of us, so eu stops mirroring last.
    pause(&nodes[2]).await;
    let mut eu_reader = subscribe(eu).await;
    assert_eq!(next_value(&mut eu_reader).await, "first");
    Box::pin(store_unconfirmed_event(&nodes)).await;
    move_home(&nodes, "eu", true).await;
    eu.publish_values(STREAM, 0, &["second"]).await;
    resume(eu).await;
    resume(&nodes[2]).await;
    move_home(&nodes, "us", false).await;

    // Offset 2 is quarantined.
    let mut kafka = KafkaClient::connect(us).await;
    assert_eq!(kafka.offset_at(STREAM, LATEST).await, 2);
    assert_eq!(kafka.fetch(STREAM, 1).await, Ok(vec![1]), "the cut leaves no hole");
    for offset in [2, 3] {
        assert_eq!(kafka.fetch(STREAM, offset).await, Ok(vec![]));
    }
    us.publish_values(STREAM, 0, &["third"]).await;
    assert_eq!(kafka.offset_at(STREAM, LATEST).await, 4);
    assert_eq!(kafka.fetch(STREAM, 2).await, Ok(vec![3]));
    for mut reader in [running_reader, subscribe(eu).await] {
        for value in ["first", "second", "third"] {
            assert_eq!(next_value(&mut reader).await, value);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn isolated_region_ends_its_subscriptions() {
    simulate!();
    let mut nodes = Box::pin(start()).await;
    let mut reader = subscribe(&nodes[1]).await;
    assert_eq!(next_value(&mut reader).await, "first");
    for index in [0, 2] {
        nodes[index].request_stop();
    }
    for index in [0, 2] {
        nodes[index].wait_stopped().await;
    }
    wait_until("the subscription ends", async || {
        reader.next().await.is_err_and(|error| error.reason == Reason::NotReady)
    })
    .await;
}
