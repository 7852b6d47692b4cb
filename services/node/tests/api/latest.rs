//! Tests that a stream's latest cursor is past every event acknowledged before the request.

use meridian_types::{Cursor, Offset, Origin, Partition, RegionId};
use meridian_wire::{Reason, v1};

use crate::support::*;

async fn fetch_latest_cursor(
    node: &TestNode,
    stream: &str,
) -> Result<(v1::LatestResponse, Cursor), meridian_wire::ApiError> {
    let request = v1::LatestRequest { stream: Some(stream_ref(stream)) };
    let response = node.events().latest(request).await.map_err(api_error)?.into_inner();
    let cursor = Cursor::from_bytes(&response.cursor).unwrap();
    Ok((response, cursor))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn latest_cursor_covers_acknowledged_events() {
    let node = TestNode::start().await;
    let stream = node.create_stream("a", 2).await;
    node.create_stream("other", 8).await;
    let us_origin = Origin::first(RegionId(1));
    let (empty_response, cursor) = fetch_latest_cursor(&node, "a").await.unwrap();
    assert_eq!(
        (empty_response.stream_id, empty_response.partitions, empty_response.confirmed),
        (stream.id, 2, Some(us_origin.into()))
    );
    assert_eq!(cursor, Cursor::start(meridian_types::StreamId(stream.id)));
    // Query immediately after each publish, without waiting.
    for end in 1..=50 {
        node.publish_values("a", (end % 2) as u32, &["x"]).await;
        node.publish_values("other", (end % 8) as u32, &["x"]).await;
        let (_, cursor) = fetch_latest_cursor(&node, "a").await.unwrap();
        let end_offsets = [0, 1].map(|partition| cursor.next(us_origin, Partition(partition)));
        assert_eq!(end_offsets, [Offset(end / 2), Offset(end.div_ceil(2))]);
        assert!(cursor.lanes().all(|(lane, _)| lane.stream.0 == stream.id), "no other stream's lanes");
    }
    assert_eq!(fetch_latest_cursor(&node, "absent").await.unwrap_err().reason, Reason::StreamNotFound);
    assert_eq!(fetch_latest_cursor(&node, "").await.unwrap_err().reason, Reason::BadName);
}
