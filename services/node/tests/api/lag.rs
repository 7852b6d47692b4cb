//! Tests the report of events that would be lost if a region failed.

use std::time::{Duration, Instant};

use meridian_wire::v1;

use crate::support::*;

async fn lag(node: &TestNode) -> v1::GetLagResponse {
    node.cluster().get_lag(v1::GetLagRequest {}).await.unwrap().into_inner()
}

/// Whether the node reports that no events would be lost with its region.
async fn is_safe(node: &TestNode) -> bool {
    lag(node).await.at_risk == Some(v1::AtRisk::default())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_region_risk_age_starts_at_oldest_event() {
    let node = TestNode::start().await;
    node.create_stream("a", 1).await;
    assert!(is_safe(&node).await, "it has no events");
    tokio::time::sleep(Duration::from_millis(500)).await;
    let published = Instant::now();
    node.publish_values("a", 0, &["x"]).await;
    let at_risk = lag(&node).await.at_risk.unwrap();
    let max_age = published.elapsed() + Duration::from_millis(2);
    assert_eq!((at_risk.events, at_risk.unknown_shards, at_risk.age_unknown), (1, 0, false));
    assert!(Duration::from_millis(at_risk.oldest_ms) <= max_age, "{at_risk:?}, {max_age:?} at most");
}
