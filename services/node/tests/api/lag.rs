//! Tests the report of events that would be lost if a region failed.

use std::time::{Duration, Instant};

use meridian_node::config::ConfigDuration;
use meridian_wire::v1;

use crate::support::*;

async fn get_lag(node: &TestNode) -> v1::GetLagResponse {
    node.cluster().get_lag(v1::GetLagRequest {}).await.unwrap().into_inner()
}

/// Whether the node reports that no events would be lost with its region.
async fn has_nothing_at_risk(node: &TestNode) -> bool {
    get_lag(node).await.at_risk
        == Some(v1::AtRisk { sole_copies: Some(v1::SoleCopies::default()), ..Default::default() })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn age_of_data_at_risk_starts_at_oldest_event_in_single_region() {
    let node = TestNode::start().await;
    node.create_stream("a", 1).await;
    wait_until("it has leaders and no events", async || has_nothing_at_risk(&node).await).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    let published_at = Instant::now();
    node.publish_values("a", 0, &["x"]).await;
    let data_at_risk = get_lag(&node).await.at_risk.unwrap();
    let max_age = published_at.elapsed() + Duration::from_millis(2);
    assert_eq!((data_at_risk.events, data_at_risk.unknown_shards, data_at_risk.age_unknown), (1, 0, false));
    assert!(
        Duration::from_millis(data_at_risk.oldest_ms) <= max_age,
        "{data_at_risk:?}, {max_age:?} at most"
    );
}

/// Waits until the region has no backlog and `events` sole copies. `None` stands for unknown.
async fn wait_for_sole_copies(node: &TestNode, events: Option<u64>, description: &str) {
    wait_until(description, async || {
        tokio::time::sleep(Duration::from_millis(200)).await;
        let Ok(lag) = node.cluster().get_lag(v1::GetLagRequest {}).await else { return false };
        let risk = lag.into_inner().at_risk.unwrap();
        let sole = risk.sole_copies.unwrap();
        (sole.unknown_shards == 0).then_some(sole.events) == events && (events.is_none() || risk.events == 0)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_that_only_one_region_stores_are_sole_copies() {
    simulate!();
    let mut nodes = TestNode::start_regions(&["us", "eu"], |config| {
        config.storage.retention_check_every = ConfigDuration::from_millis(1_000);
    })
    .await;
    let only_in_us = Some(v1::StreamRegions { names: vec!["us".into()] });
    let expiring_in = |region: &str| {
        let retention = v1::RegionRetention { retention_ms: Some(60_000), retention_bytes: None };
        v1::StreamSettings { region_retention: [(region.to_owned(), retention)].into(), ..Default::default() }
    };
    for (stream, settings, events) in [
        ("restricted", v1::StreamSettings { regions: only_in_us, ..Default::default() }, 1),
        ("brief-in-eu", expiring_in("eu"), 2),
        ("brief-in-us", expiring_in("us"), 4),
        ("everywhere", v1::StreamSettings::default(), 8_usize),
    ] {
        let settings = Some(v1::StreamSettings { partitions: 1, ..settings });
        let request =
            v1::CreateStreamRequest { stream: Some(stream_ref(stream)), settings, ..Default::default() };
        nodes[0].streams().create_stream(request).await.unwrap();
        wait_until("the stream's shard accepts events", async || {
            nodes[0]
                .publish_batch(batch_request(stream, 0, batch_of(&["x"; 8][..events], None)))
                .await
                .is_ok()
        })
        .await;
    }
    tokio::time::sleep(Duration::from_secs(60)).await;
    wait_for_sole_copies(&nodes[0], Some(3), "us counts what eu may not store or has deleted").await;
    wait_for_sole_copies(&nodes[1], Some(4), "eu counts what the origin has deleted").await;
    assert_eq!(nodes[0].read_metric(r#"meridian_sole_copy_events{region="us"}"#).await, 3);

    nodes[1].request_stop();
    nodes[1].wait_stopped().await;
    wait_for_sole_copies(&nodes[0], None, "us cannot tell what eu stores").await;
    nodes[1].restart().await;
    wait_for_sole_copies(&nodes[1], Some(4), "eu counts them again after its restart").await;
}
