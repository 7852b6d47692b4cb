//! Tests the gauges that report late expiry after a clock error.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use meridian_types::{Cursor, Lane, Offset};
use meridian_wire::v1;

use crate::mirror_retention::enable_fast_retention;
use crate::partition_barriers::SkewedClock;
use crate::support::*;

const EVENTS_AHEAD_METRIC: &str = "meridian_retention_events_ahead_seconds";
const CLOCK_LAG_METRIC: &str = "meridian_retention_clock_lag_seconds";
const HOUR_SECONDS: u64 = 3_600;

/// Starts a node with the stream `limited`, which has a time limit of a week.
async fn start_node() -> (TestNode, Arc<SkewedClock>) {
    let clock = Arc::new(SkewedClock(AtomicU64::new(0)));
    let node = TestNode::start_with_clock(&["us"], clock.clone(), enable_fast_retention).await.remove(0);
    let retention_ms = Some(7 * 24 * HOUR_SECONDS * 1_000);
    let settings = Some(v1::StreamSettings { partitions: 1, retention_ms, ..Default::default() });
    let request = v1::CreateStreamRequest { stream: Some(stream_ref("limited")), settings, timeout_ms: 0 };
    node.streams().create_stream(request).await.unwrap();
    (node, clock)
}

async fn publish_with_clock_ahead(node: &TestNode, clock: &SkewedClock, stream: &str, skew_seconds: u64) {
    clock.0.store(skew_seconds * 1_000, Ordering::Relaxed);
    node.publish_values(stream, 0, &["x"]).await;
    clock.0.store(0, Ordering::Relaxed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_events_received_while_the_clock_was_ahead_until_they_are_trimmed() {
    let (mut node, clock) = start_node().await;
    publish_with_clock_ahead(&node, &clock, "limited", 30).await;
    assert_eq!(node.read_metric(EVENTS_AHEAD_METRIC).await, 0, "ordinary skew");

    node.create_stream("unlimited", 1).await;
    publish_with_clock_ahead(&node, &clock, "unlimited", 3 * HOUR_SECONDS).await;
    assert_eq!(node.read_metric(EVENTS_AHEAD_METRIC).await, 0, "these events never expire");

    publish_with_clock_ahead(&node, &clock, "limited", 3 * HOUR_SECONDS).await;
    let expected_seconds = 3 * HOUR_SECONDS - 600..=3 * HOUR_SECONDS;
    let is_reported =
        async |node: &TestNode| expected_seconds.contains(&node.read_metric(EVENTS_AHEAD_METRIC).await);
    wait_until("the events are reported", async || is_reported(&node).await).await;
    node.request_stop();
    node.wait_stopped().await;
    node.restart().await;
    wait_until("the events are reported after a restart", async || is_reported(&node).await).await;

    let request = v1::ListLanesRequest { stream: Some(stream_ref("limited")), this_node_only: false };
    let lanes = node.cluster().list_lanes(request).await.unwrap().into_inner().lanes;
    let lane = Lane::try_from(&lanes[0].lane.unwrap()).unwrap();
    let mut before = Cursor::start(lane.stream);
    before.set(lane.origin, lane.partition, Offset(2));
    let request =
        v1::TrimStreamRequest { stream: Some(stream_ref("limited")), before: before.to_bytes().into() };
    node.streams().trim_stream(request).await.unwrap();
    wait_until("the trim ends the report", async || node.read_metric(EVENTS_AHEAD_METRIC).await == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_an_ignored_clock_jump_until_the_clock_is_corrected() {
    let (node, clock) = start_node().await;
    // The first retention check detects a jump by comparing the clock with the newest event.
    node.publish_values("limited", 0, &["x"]).await;
    clock.0.store(26 * HOUR_SECONDS * 1_000, Ordering::Relaxed);
    let lag_seconds = async || node.read_metric(CLOCK_LAG_METRIC).await;
    wait_until("the jump is reported", async || lag_seconds().await > 25 * HOUR_SECONDS).await;
    clock.0.store(0, Ordering::Relaxed);
    wait_until("the correction ends the report", async || lag_seconds().await < 60).await;
}
