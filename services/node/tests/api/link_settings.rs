//! Tests LinkService: partial updates, invalid requests, previews, and the state that a paused link reports.

use meridian_node::config::ByteSize;
use meridian_wire::Reason;
use meridian_wire::v1::link_service_client::LinkServiceClient;
use meridian_wire::v1::{self, LinkUpdate, link};
use tonic::{Response, Status};

use crate::support::*;

async fn update(
    node: &TestNode,
    region: &str,
    update: LinkUpdate,
) -> Result<Response<v1::UpdateLinkResponse>, Status> {
    let request = v1::UpdateLinkRequest { origin: "us".into(), region: region.into(), update: Some(update) };
    LinkServiceClient::new(node.channel.clone()).update_link(request).await
}

fn set_paused(paused: bool) -> LinkUpdate {
    LinkUpdate { paused: Some(paused), ..LinkUpdate::default() }
}

fn limit(bytes_per_second: u64) -> LinkUpdate {
    LinkUpdate { max_bytes_per_second: Some(bytes_per_second), ..LinkUpdate::default() }
}

async fn inbound_link(node: &TestNode) -> v1::Link {
    let response = node.cluster().get_lag(v1::GetLagRequest::default()).await.unwrap().into_inner();
    response.inbound.into_iter().next().unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_link_is_live_and_catches_up_after_resume() {
    let nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let (us, eu) = (&nodes[0], &nodes[1]);
    us.create_stream("orders", 1).await;
    for (region, invalid) in [("eu", limit(0)), ("us", limit(4096)), ("mars", limit(4096))] {
        assert_eq!(api_error(update(us, region, invalid).await.unwrap_err()).reason, Reason::InvalidArgument);
    }
    assert!(update(us, "eu", limit(1 << 20)).await.unwrap().into_inner().changed);
    assert!(!update(eu, "eu", limit(1 << 20)).await.unwrap().into_inner().changed);
    let link = update(eu, "eu", set_paused(true)).await.unwrap().into_inner().link.unwrap();
    assert_eq!((link.paused, link.max_bytes_per_second), (true, Some(1 << 20)));
    let listed = LinkServiceClient::new(eu.channel.clone()).list_links(v1::ListLinksRequest {}).await;
    let reverse = v1::LinkSettings { origin: "eu".into(), region: "us".into(), ..Default::default() };
    assert_eq!(listed.unwrap().into_inner().links, [link, reverse]);

    wait_until("the link is paused, and eu knows its lag", async || {
        us.publish_values("orders", 0, &["x"]).await;
        let link = inbound_link(eu).await;
        (link.state(), link.control()) == (link::State::Live, link::Control::Paused)
            && link.backlog.is_some_and(|backlog| backlog.events > 0)
    })
    .await;
    assert_eq!(eu.read_metric("meridian_link_paused{source=\"us\"}").await, 1);
    update(us, "eu", set_paused(false)).await.unwrap();
    wait_until("eu has caught up", async || {
        let link = inbound_link(eu).await;
        link.control() == link::Control::Unspecified
            && link.backlog.is_some_and(|backlog| backlog.events == 0)
            && link.wire_bytes > 0
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn preview_predicts_gaps_and_blocked_publishes() {
    let nodes =
        TestNode::start_regions(&["us", "eu"], |config| config.storage.held_for_regions = ByteSize(0)).await;
    let settings = v1::StreamSettings {
        partitions: 1,
        retention_ms: Some(3_600_000),
        min_regions: 2,
        ..v1::StreamSettings::default()
    };
    let request =
        v1::CreateStreamRequest { stream: Some(stream_ref("a")), settings: Some(settings), timeout_ms: 0 };
    nodes[1].streams().create_stream(request).await.unwrap();
    let preview = async |update| {
        let request =
            v1::PreviewLinkUpdateRequest { origin: "us".into(), region: "eu".into(), update: Some(update) };
        let mut client = LinkServiceClient::new(nodes[1].channel.clone());
        client.preview_link_update(request).await.unwrap().into_inner()
    };
    wait_until("eu forecasts a gap", async || {
        let pause = preview(set_paused(true)).await;
        let stream_names = pause.gap_stream.iter().chain(&pause.blocked_streams).map(|name| &name.stream);
        pause.gap_at_ms.is_some() && stream_names.eq(["a", "a"])
    })
    .await;
    let generous = preview(limit(1 << 30)).await;
    assert_eq!((generous.gap_at_ms, generous.blocked_streams.len()), (None, 0));
    assert!(!generous.link.unwrap().paused, "a preview changes nothing");
}
