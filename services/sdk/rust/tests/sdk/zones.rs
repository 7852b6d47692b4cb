//! Tests that consumers read from a node in the client's zone.

use std::time::Duration;

use meridian_sdk::{Client, Consumer, ConsumerOptions, Event, Item};

use crate::support::{FakeServer, client, small_batch_options};

/// Starts node 1 in zone `a` and node 2 in zone `b`.
fn start_region() -> Vec<FakeServer> {
    let nodes = FakeServer::start_region(1, 1, 2);
    nodes[0].control.lock().placement.zones = [(1, "a".to_owned()), (2, "b".to_owned())].into();
    nodes
}

/// Publishes an event, and asserts that it is the consumer's next one. Returns the node of the latest subscription.
async fn round_trip(node: &FakeServer, client: &Client, consumer: &mut Consumer) -> u32 {
    let publisher = client.publisher("s", small_batch_options()).await.unwrap();
    let ack = publisher.send(Event::new("event".to_owned())).await.unwrap().await.unwrap();
    loop {
        if let Item::Event(event) = consumer.next().await.unwrap() {
            assert_eq!(event.offset, ack.offset);
            return *node.control.lock().placement.subscribed_nodes.last().unwrap();
        }
    }
}

#[tokio::test]
async fn leaves_the_zone_only_while_its_node_is_down() {
    let mut nodes = start_region();
    let client = client(&[nodes[0].endpoint()]).in_zone("b");
    let mut consumer = client.consumer("s", ConsumerOptions::default()).unwrap();
    while round_trip(&nodes[0], &client, &mut consumer).await != 2 {}
    nodes[1].kill();
    while round_trip(&nodes[0], &client, &mut consumer).await != 1 {}
    nodes[1].restart();
    // Skip the wait for the next lookup.
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(10)).await;
    tokio::time::resume();
    while round_trip(&nodes[0], &client, &mut consumer).await != 2 {}
}

#[tokio::test]
async fn reads_from_the_endpoint_if_the_zone_has_no_reachable_node() {
    let unresponsive_listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    for zone in ["b", "unknown"] {
        let nodes = start_region();
        let address = format!("http://{}", unresponsive_listener.local_addr().unwrap());
        nodes[0].control.lock().placement.endpoints.insert(2, address);
        let client = client(&[nodes[0].endpoint()]).in_zone(zone);
        let mut consumer = client.consumer("s", ConsumerOptions::default()).unwrap();
        assert_eq!(round_trip(&nodes[0], &client, &mut consumer).await, 1, "{zone}");
    }
}
