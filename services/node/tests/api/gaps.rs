//! Tests of a region that has missed events.

use std::time::Duration;

use meridian_node::config::ByteSize;
use meridian_types::{Cursor, Lane, Offset};
use meridian_wire::v1;
use meridian_wire::v1::group_service_client::GroupServiceClient;
use meridian_wire::v1::queue_service_client::QueueServiceClient;
use meridian_wire::v1::subscribe_response::Response;
use meridian_wire::v1::subscribe_start::From;

use crate::link_controls::{pause, resume};
use crate::mirror_retention::{enable_fast_retention, wait_for_offset_range};
use crate::subscribe::{AMPLE_CREDIT_BYTES, SubscriptionReader};
use crate::support::*;

/// The time between the oldest and the newest event of the gap.
const GAP_DURATION_MS: u64 = 100_000;

/// Returns the nodes of us, eu and ap, and a cursor at the start of eu's gap. Stream `a` has 11 events, and the gap has the
/// offsets 1 to 9. Only ap has those events, and it is stopped. `limited_regions` retain only the last event.
async fn start_with_gap(limited_regions: &[&str]) -> (Vec<TestNode>, Cursor) {
    let mut nodes = TestNode::start_regions(&["us", "eu", "ap"], |config| {
        enable_fast_retention(config);
        config.storage.held_for_regions = ByteSize(0);
    })
    .await;
    let [us, eu, ap] = &mut nodes[..] else { unreachable!() };
    let one_byte = v1::RegionRetention { retention_ms: None, retention_bytes: Some(1) };
    let region_retention = limited_regions.iter().map(|name| ((*name).to_owned(), one_byte)).collect();
    let settings = Some(v1::StreamSettings { partitions: 1, region_retention, ..Default::default() });
    let request = v1::CreateStreamRequest { stream: Some(stream_ref("a")), settings, timeout_ms: 0 };
    us.streams().create_stream(request).await.unwrap();
    us.publish_values("a", 0, &["x"]).await;
    wait_for_offset_range(eu, "a", 0, 1).await;
    pause(eu).await;
    us.publish_values("a", 0, &["y"]).await;
    tokio::time::sleep(Duration::from_millis(GAP_DURATION_MS)).await;
    us.publish_values("a", 0, &["y"; 9]).await;
    wait_for_offset_range(ap, "a", 0, 11).await;
    ap.request_stop();
    ap.wait_stopped().await;
    wait_for_offset_range(us, "a", 10, 11).await;
    // Mirrors can read an expired event until it has left the volume's files and the node's memory.
    tokio::time::sleep(Duration::from_secs(15)).await;
    us.request_stop();
    us.wait_stopped().await;
    us.restart().await;
    resume(eu).await;
    tokio::time::sleep(Duration::from_secs(30)).await;

    let gaps = eu.cluster().list_gaps(v1::ListGapsRequest::default()).await.unwrap().into_inner().gaps;
    assert_eq!(Vec::from_iter(gaps.iter().map(|gap| (gap.first, gap.next))), [(1, 10)]);
    let lane = Lane::try_from(gaps[0].lane.as_ref().unwrap()).unwrap();
    let mut cursor = Cursor::start(lane.stream);
    cursor.set(lane.origin, lane.partition, Offset(1));
    (nodes, cursor)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_gap_at_lane_start_is_reported_only_to_earlier_cursors() {
    simulate!();
    let (nodes, cursor) = Box::pin(start_with_gap(&["us", "eu"])).await;
    let eu = &nodes[1];
    let mut new_reader =
        SubscriptionReader::open(eu, "a", From::Earliest(v1::Earliest {}), AMPLE_CREDIT_BYTES).await;
    let (batches, _) = new_reader.read_until_caught_up().await;
    assert_eq!(Vec::from_iter(batches.iter().map(|batch| batch.base_offset)), [10]);

    let from = From::Cursor(cursor.to_bytes().into());
    let mut resumed_reader = SubscriptionReader::open(eu, "a", from, AMPLE_CREDIT_BYTES).await;
    let mut response = resumed_reader.next().await.unwrap();
    while matches!(response, Response::Mark(_)) {
        response = resumed_reader.next().await.unwrap();
    }
    assert!(matches!(response, Response::Gap(v1::Gap { first: 1, next: 10, .. })), "{response:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queue_inside_a_gap_has_the_age_of_the_missed_events() {
    simulate!();
    let (mut nodes, cursor) = Box::pin(start_with_gap(&["us"])).await;
    let [_, eu, ap] = &mut nodes[..] else { unreachable!() };
    let channel = eu.channel.clone();
    let request = v1::PutQueueRequest {
        stream: Some(stream_ref("a")),
        group: "jobs".into(),
        settings: Some(v1::QueueSettings::default()),
        start_cursor: Some(cursor.to_bytes().into()),
        ..Default::default()
    };
    QueueServiceClient::new(channel.clone()).put_queue(request).await.unwrap();
    let age_ms = async || {
        let request = v1::GetGroupRequest { stream: Some(stream_ref("a")), group: "jobs".into() };
        let response = GroupServiceClient::new(channel.clone()).get_group(request).await.unwrap();
        response.into_inner().group.unwrap().lag.unwrap().oldest_ms
    };
    // The gap's newest event is about 45 s old.
    let newest_event_age_ms = 40_000..40_000 + GAP_DURATION_MS;
    wait_until("the age is that of the gap's newest event", async || {
        newest_event_age_ms.contains(&age_ms().await)
    })
    .await;

    let oldest_event_age_ms = age_ms().await + GAP_DURATION_MS;
    ap.restart().await;
    // The wait is shorter than the gap's duration, so the newest event cannot reach this age.
    wait_until("ap supplies the time of the next event", async || age_ms().await >= oldest_event_age_ms)
        .await;
}
