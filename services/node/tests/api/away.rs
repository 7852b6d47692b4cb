//! Tests that events are kept past their retention until an unreachable region has mirrored them.

use meridian_node::config::{NodeConfig, Span};
use meridian_wire::v1;

use crate::support::*;

/// Makes expired events disappear promptly, so that other regions cannot read them either.
pub fn soon(config: &mut NodeConfig) {
    config.storage.retention_check_every = Span::millis(100);
    config.storage.dropped_leaves_within = Span::millis(0);
}

/// The node's retention state for the lane written in `us`.
async fn lane(node: &TestNode, stream: &str) -> v1::KeptLane {
    let request = v1::GetRetentionRequest { stream: Some(named(stream)), what_if: None };
    let Ok(answer) = node.cluster().get_retention(request).await else { return v1::KeptLane::default() };
    let lanes = answer.into_inner().lanes.into_iter();
    lanes.filter(|lane| lane.origin_region == "us").max_by_key(|lane| lane.next).unwrap_or_default()
}

pub async fn has(node: &TestNode, stream: &str, first: u64, next: u64) {
    until(&format!("{stream} is there from {first} to {next}"), async || {
        let lane = lane(node, stream).await;
        (lane.first, lane.next) == (first, next)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_region_has_not_read_is_kept_for_it() {
    let mut nodes = TestNode::start_regions(&["us", "eu"], soon).await;
    let (mut eu, us) = (nodes.pop().unwrap(), nodes.pop().unwrap());
    let settings =
        v1::StreamSettings { partitions: 1, retention_bytes: Some(1), ..v1::StreamSettings::default() };
    let request =
        v1::CreateStreamRequest { stream: Some(named("a")), settings: Some(settings), timeout_ms: 0 };
    us.streams().create_stream(request).await.unwrap();
    us.fill("a", 0, &["x", "y", "z"]).await;
    has(&eu, "a", 2, 3).await;
    has(&us, "a", 2, 3).await;
    eu.tell_to_stop();
    eu.stopped().await;
    us.fill("a", 0, &["x"; 10]).await;
    until("it is kept for eu", async || us.metric("meridian_held_bytes").await > 0).await;
    let held = lane(&us, "a").await;
    assert!(held.first <= 3 && held.kept_from == 12 && held.is_held, "{held:?}");
    assert_eq!(held.unread_by, ["eu"]);
}
