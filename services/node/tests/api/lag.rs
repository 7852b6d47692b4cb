//! Tests the report of events that would be lost if a region failed.

use std::time::{Duration, Instant};

use meridian_wire::v1;

use crate::support::*;

async fn get_lag(node: &TestNode) -> v1::GetLagResponse {
    node.cluster().get_lag(v1::GetLagRequest {}).await.unwrap().into_inner()
}

/// Whether the node reports that no events would be lost with its region.
async fn has_nothing_at_risk(node: &TestNode) -> bool {
    get_lag(node).await.at_risk == Some(v1::AtRisk::default())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn age_of_data_at_risk_starts_at_oldest_event_in_single_region() {
    let node = TestNode::start().await;
    node.create_stream("a", 1).await;
    assert!(has_nothing_at_risk(&node).await, "it has no events");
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
