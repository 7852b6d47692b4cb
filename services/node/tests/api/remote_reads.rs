//! Tests that readers get events from another region when their own no longer has them.

use meridian_types::{Cursor, StreamId};
use meridian_wire::v1;
use meridian_wire::v1::group_service_client::GroupServiceClient;
use meridian_wire::v1::subscribe_response::Response;
use meridian_wire::v1::subscribe_start::From;

use crate::mirror_retention::{enable_fast_retention, wait_for_offset_range};
use crate::subscribe::{AMPLE_CREDIT_BYTES, SubscriptionReader, from_earliest, values_by_partition};
use crate::support::*;

/// Creates a stream with three events, of which `eu` retains only the last.
async fn create_stream_retained_in_us(us: &TestNode, eu: &TestNode) -> StreamId {
    let last_event_retention = v1::RegionRetention { retention_ms: None, retention_bytes: Some(1) };
    let settings = v1::StreamSettings {
        partitions: 1,
        region_retention: [("eu".to_owned(), last_event_retention)].into(),
        ..v1::StreamSettings::default()
    };
    let request =
        v1::CreateStreamRequest { stream: Some(stream_ref("a")), settings: Some(settings), timeout_ms: 0 };
    let stream = us.streams().create_stream(request).await.unwrap().into_inner().stream.unwrap();
    us.publish_values("a", 0, &["x", "y", "z"]).await;
    wait_for_offset_range(eu, "a", 2, 3).await;
    wait_for_offset_range(us, "a", 0, 3).await;
    StreamId(stream.id)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_expired_events_from_another_region() {
    let mut nodes = TestNode::start_regions(&["us", "eu"], enable_fast_retention).await;
    let (eu, mut us) = (nodes.pop().unwrap(), nodes.pop().unwrap());
    let stream = create_stream_retained_in_us(&us, &eu).await;
    let make_start_position = || From::Cursor(Cursor::start(stream).to_bytes().into());
    let (batches, cursor) = SubscriptionReader::open(&eu, "a", make_start_position(), AMPLE_CREDIT_BYTES)
        .await
        .read_until_caught_up()
        .await;
    assert_eq!(values_by_partition(&batches)[&0], ["x", "y", "z"]);
    assert_eq!(Cursor::from_bytes(&cursor).unwrap().lanes().map(|(_, next)| next.0).max(), Some(3));
    let (retained_batches, _) = SubscriptionReader::open(&eu, "a", from_earliest(), AMPLE_CREDIT_BYTES)
        .await
        .read_until_caught_up()
        .await;
    assert_eq!(
        values_by_partition(&retained_batches)[&0],
        ["z"],
        "from the start is from what this region keeps"
    );
    us.request_stop();
    us.wait_stopped().await;
    let mut reader = SubscriptionReader::open(&eu, "a", make_start_position(), AMPLE_CREDIT_BYTES).await;
    let gap = loop {
        match reader.next().await.unwrap() {
            Response::Gap(gap) => break gap,
            Response::Mark(mark) => assert!(!mark.caught_up),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!((gap.first, gap.next), (0, 2), "nobody in reach has them");
    assert_eq!(values_by_partition(&reader.read_until_caught_up().await.0)[&0], ["z"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_lag_includes_remote_events() {
    let mut nodes = TestNode::start_regions(&["us", "eu"], enable_fast_retention).await;
    let (eu, us) = (nodes.pop().unwrap(), nodes.pop().unwrap());
    create_stream_retained_in_us(&us, &eu).await;
    let mut groups = GroupServiceClient::new(eu.channel.clone());
    let (stream, group) = (Some(stream_ref("a")), "billing".to_owned());
    let create_request =
        v1::CreateGroupRequest { stream: stream.clone(), group: group.clone(), ..Default::default() };
    groups.create_group(create_request).await.unwrap();
    let get_request = v1::GetGroupRequest { stream: stream.clone(), group: group.clone() };
    let lag = groups.get_group(get_request).await.unwrap().into_inner().group.unwrap().lag.unwrap();
    assert_eq!(lag.events, 3, "eu holds one of them");
    let reset_target = Some(v1::GroupStart { from: Some(v1::group_start::From::Latest(v1::Latest {})) });
    let reset_request = v1::ResetGroupRequest { stream, group, to: reset_target, dry_run: true };
    assert_eq!(groups.reset_group(reset_request).await.unwrap().into_inner().skipped, 3);
}
