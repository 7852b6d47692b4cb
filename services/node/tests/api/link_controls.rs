//! Tests that links obey their settings: a pause on a relayed link, compression, and a bandwidth limit.

use meridian_wire::v1::link_service_client::LinkServiceClient;
use meridian_wire::v1::{self, LinkUpdate, link};

use crate::support::*;

const STREAM: &str = "orders";

/// Updates the link from us to the node's region. Retries while the catalog elects a leader.
pub async fn update(node: &TestNode, update: LinkUpdate) {
    let region = node.config.node.region.to_string();
    let request = v1::UpdateLinkRequest { origin: "us".into(), region, update: Some(update) };
    wait_until("the link is updated", async || {
        LinkServiceClient::new(node.channel.clone()).update_link(request.clone()).await.is_ok()
    })
    .await;
}

async fn link_from_us(node: &TestNode) -> v1::Link {
    let response = node.cluster().get_lag(v1::GetLagRequest::default()).await.unwrap().into_inner();
    response.inbound.into_iter().find(|link| link.origin == "us").unwrap_or_default()
}

/// Pauses the link from us to the node's region, and waits until the pause is in effect.
pub async fn pause(node: &TestNode) {
    update(node, LinkUpdate { paused: Some(true), ..LinkUpdate::default() }).await;
    wait_until("the link is paused", async || link_from_us(node).await.control() == link::Control::Paused)
        .await;
}

pub async fn resume(node: &TestNode) {
    update(node, LinkUpdate { paused: Some(false), ..LinkUpdate::default() }).await;
}

/// Returns `None` if the node does not know the stream yet.
async fn stored_events(node: &TestNode) -> Option<u64> {
    let request = v1::ListLanesRequest { stream: Some(stream_ref(STREAM)), this_node_only: true };
    let lanes = node.cluster().list_lanes(request).await.ok()?.into_inner().lanes;
    Some(lanes.iter().map(|lane| lane.end).sum())
}

async fn wait_for_events(node: &TestNode, count: u64) {
    wait_until(&format!("the node stores {count} events"), async || stored_events(node).await == Some(count))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relay_does_not_bypass_a_pause() {
    let mut nodes = TestNode::start_regions(&["us", "eu", "ap"], |_| {}).await;
    let (ap, eu, mut us) = (nodes.pop().unwrap(), nodes.pop().unwrap(), nodes.pop().unwrap());
    us.create_stream(STREAM, 1).await;
    pause(&eu).await;
    us.publish_values(STREAM, 0, &["x", "y", "z"]).await;
    wait_for_events(&ap, 3).await;
    us.request_stop();
    us.wait_stopped().await;
    wait_until("the relay has reported its positions", async || {
        let link = link_from_us(&eu).await;
        link.relay == "ap" && link.state() == link::State::Live
    })
    .await;
    assert_eq!(stored_events(&eu).await, Some(0));
    resume(&eu).await;
    wait_for_events(&eu, 3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compression_shrinks_the_link_and_a_limit_throttles_it() {
    let nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let (us, eu) = (&nodes[0], &nodes[1]);
    us.create_stream(STREAM, 1).await;
    update(eu, LinkUpdate { compression: Some(true), ..LinkUpdate::default() }).await;
    pause(eu).await;
    let value = "compressible ".repeat(10_000);
    us.publish_values(STREAM, 0, &[value.as_str(); 10]).await;
    resume(eu).await;
    wait_for_events(eu, 10).await;
    wait_until("the link has counted the events", async || {
        let link = link_from_us(eu).await;
        link.control() == link::Control::Unspecified
            && link.backlog.is_some_and(|backlog| backlog.events == 0)
    })
    .await;
    let wire_bytes = link_from_us(eu).await.wire_bytes;
    assert!(wire_bytes < 2 * value.len() as u64, "{wire_bytes} bytes");

    let limit = Some(1024);
    update(eu, LinkUpdate { compression: Some(false), max_bytes_per_second: limit, ..Default::default() })
        .await;
    let mut published = 10;
    wait_until("the link is throttled", async || {
        us.publish_values(STREAM, 0, &[value.as_str()]).await;
        published += 1;
        let link = link_from_us(eu).await;
        (link.state(), link.control()) == (link::State::Live, link::Control::Throttled)
    })
    .await;
    update(eu, LinkUpdate { remove_limit: true, ..LinkUpdate::default() }).await;
    wait_for_events(eu, published).await;
}
