//! Tests of home streams in three regions: catching up during a forced move, and the home's lease.

use std::time::Duration;

use meridian_wire::v1::home_segment::Kind;
use meridian_wire::v1::link_service_client::LinkServiceClient;
use meridian_wire::{Reason, v1};

use crate::link_controls::pause;
use crate::support::*;

async fn create_home_stream(us: &TestNode, name: &str, min_regions: u32, automatic_failover: bool) {
    let home = Some(v1::HomeSettings { region: "us".into(), automatic_failover, ..Default::default() });
    let settings = Some(v1::StreamSettings { partitions: 1, min_regions, home, ..Default::default() });
    let request = v1::CreateStreamRequest { stream: Some(stream_ref(name)), settings, timeout_ms: 0 };
    us.streams().create_stream(request).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forced_move_keeps_the_events_of_a_third_region_despite_pauses() {
    simulate!();
    let nodes = TestNode::start_regions(&["us", "eu", "ap"], |_| {}).await;
    let (us, eu) = (&nodes[0], &nodes[1]);
    create_home_stream(us, "orders", 2, false).await;
    let update = Some(v1::LinkUpdate { paused: Some(true), ..Default::default() });
    let request = v1::UpdateLinkRequest { origin: "ap".into(), region: "eu".into(), update };
    LinkServiceClient::new(eu.channel.clone()).update_link(request).await.unwrap();
    pause(eu).await;
    us.publish_values("orders", 0, &["a", "b"]).await;

    let stream = Some(stream_ref("orders"));
    let request = v1::MoveHomeRequest {
        stream: stream.clone(),
        region: "eu".into(),
        force: true,
        ..Default::default()
    };
    eu.topology().move_home(request).await.unwrap();
    let response = eu.streams().get_stream(v1::GetStreamRequest { stream }).await.unwrap().into_inner();
    let segments = response.stream.unwrap().home.unwrap().segments;
    assert_eq!((segments[0].kind(), segments[0].events), (Kind::Forced, 2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn home_needs_no_lease_before_the_upgrade_is_finalised() {
    simulate!();
    let mut others =
        TestNode::start_regions(&["us", "eu", "ap"], |config| config.raft.test_feature_level = Some(13))
            .await;
    let us = others.remove(0);
    create_home_stream(&us, "automatic", 1, true).await;
    for node in &mut others {
        node.request_stop();
        node.wait_stopped().await;
    }
    tokio::time::sleep(Duration::from_secs(3)).await;
    us.publish_values("automatic", 0, &["a"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_home_with_automatic_failover_needs_a_majority() {
    simulate!();
    let mut others = TestNode::start_regions(&["us", "eu", "ap"], |_| {}).await;
    let us = others.remove(0);
    create_home_stream(&us, "automatic", 1, true).await;
    create_home_stream(&us, "manual", 1, false).await;
    let publish =
        async |stream: &str| us.publish_batch(batch_request(stream, 0, batch_of(&["a"], None))).await;
    publish("automatic").await.unwrap();

    for node in &mut others {
        node.request_stop();
        node.wait_stopped().await;
    }
    tokio::time::sleep(Duration::from_secs(3)).await;
    let error = publish("automatic").await.unwrap_err();
    assert!(error.reason == Reason::NotLeader && error.message.contains("lease"), "{error}");
    publish("manual").await.unwrap();

    others[0].restart().await;
    wait_until("the home has its lease again", async || publish("automatic").await.is_ok()).await;
}
