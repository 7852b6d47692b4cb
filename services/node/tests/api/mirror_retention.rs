//! Tests that events are kept past their retention until an unreachable region has mirrored them.

use meridian_node::config::{ConfigDuration, NodeConfig};
use meridian_types::{Cursor, Lane, Offset};
use meridian_wire::v1;

use crate::link_controls::pause;
use crate::support::*;

/// Configures a node to delete expired events promptly, so that they are also unavailable to other regions.
pub fn enable_fast_retention(config: &mut NodeConfig) {
    config.storage.retention_check_every = ConfigDuration::from_millis(100);
    config.storage.dropped_leaves_within = ConfigDuration::from_millis(0);
}

/// The node's retention state for the lane written in `us`.
async fn us_lane_retention(node: &TestNode, stream: &str) -> v1::KeptLane {
    let request = v1::GetRetentionRequest { stream: Some(stream_ref(stream)), what_if: None };
    let Ok(response) = node.cluster().get_retention(request).await else { return v1::KeptLane::default() };
    let lanes = response.into_inner().lanes.into_iter();
    lanes.filter(|lane| lane.origin_region == "us").max_by_key(|lane| lane.next).unwrap_or_default()
}

pub async fn wait_for_offset_range(node: &TestNode, stream: &str, first_offset: u64, end_offset: u64) {
    wait_until(&format!("{stream} is there from {first_offset} to {end_offset}"), async || {
        let lane = us_lane_retention(node, stream).await;
        (lane.first, lane.next) == (first_offset, end_offset)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retains_events_until_mirrored() {
    let mut nodes = TestNode::start_regions(&["us", "eu"], enable_fast_retention).await;
    let (mut eu, us) = (nodes.pop().unwrap(), nodes.pop().unwrap());
    let settings =
        v1::StreamSettings { partitions: 1, retention_bytes: Some(1), ..v1::StreamSettings::default() };
    let request =
        v1::CreateStreamRequest { stream: Some(stream_ref("a")), settings: Some(settings), timeout_ms: 0 };
    us.streams().create_stream(request).await.unwrap();
    us.publish_values("a", 0, &["x", "y", "z"]).await;
    wait_for_offset_range(&eu, "a", 2, 3).await;
    wait_for_offset_range(&us, "a", 2, 3).await;
    eu.request_stop();
    eu.wait_stopped().await;
    us.publish_values("a", 0, &["x"; 10]).await;
    wait_until("it is kept for eu", async || us.read_metric("meridian_held_bytes").await > 0).await;
    let retained_lane = us_lane_retention(&us, "a").await;
    assert!(
        retained_lane.first <= 3 && retained_lane.kept_from == 12 && retained_lane.is_held,
        "{retained_lane:?}"
    );
    assert_eq!(retained_lane.unread_by, ["eu"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_mirror_erases_trimmed_events() {
    let nodes = TestNode::start_regions(&["us", "eu"], enable_fast_retention).await;
    let (us, eu) = (&nodes[0], &nodes[1]);
    let settings = Some(v1::StreamSettings { partitions: 1, ..v1::StreamSettings::default() });
    let request = v1::CreateStreamRequest { stream: Some(stream_ref("a")), settings, timeout_ms: 0 };
    us.streams().create_stream(request).await.unwrap();
    us.publish_values("a", 0, &["x"; 3]).await;
    wait_for_offset_range(eu, "a", 0, 3).await;
    pause(eu).await;
    us.publish_values("a", 0, &["y"; 2]).await;
    let lane = Lane::try_from(&us_lane_retention(us, "a").await.lane.unwrap()).unwrap();
    let mut before = Cursor::start(lane.stream);
    before.set(lane.origin, lane.partition, Offset(5));
    let request = v1::TrimStreamRequest { stream: Some(stream_ref("a")), before: before.to_bytes().into() };
    us.streams().trim_stream(request).await.unwrap();
    // Reads hide trimmed events in any case, but the metric counts only deleted ones.
    let has_deleted = async || eu.read_metric("meridian_dropped_events_total").await == 3;
    wait_until("eu deletes its events", has_deleted).await;
}
