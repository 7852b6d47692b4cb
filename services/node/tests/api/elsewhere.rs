//! Tests that readers get events from another region when their own no longer has them.

use meridian_types::{Cursor, StreamId};
use meridian_wire::v1;
use meridian_wire::v1::group_service_client::GroupServiceClient;
use meridian_wire::v1::subscribe_response::Response;
use meridian_wire::v1::subscribe_start::From;

use crate::away::{has, soon};
use crate::subscribe::{PLENTY, Reader, earliest, values};
use crate::support::*;

/// Creates a stream with three events, of which `eu` retains only the last.
async fn kept_by_us(us: &TestNode, eu: &TestNode) -> StreamId {
    let last = v1::RegionRetention { retention_ms: None, retention_bytes: Some(1) };
    let settings = v1::StreamSettings {
        partitions: 1,
        region_retention: [("eu".to_owned(), last)].into(),
        ..v1::StreamSettings::default()
    };
    let request =
        v1::CreateStreamRequest { stream: Some(named("a")), settings: Some(settings), timeout_ms: 0 };
    let stream = us.streams().create_stream(request).await.unwrap().into_inner().stream.unwrap();
    us.fill("a", 0, &["x", "y", "z"]).await;
    has(eu, "a", 2, 3).await;
    has(us, "a", 0, 3).await;
    StreamId(stream.id)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cursor_from_before_what_is_here_is_served_from_where_it_is() {
    let mut nodes = TestNode::start_regions(&["us", "eu"], soon).await;
    let (eu, mut us) = (nodes.pop().unwrap(), nodes.pop().unwrap());
    let stream = kept_by_us(&us, &eu).await;
    let begin = || From::Cursor(Cursor::start(stream).to_bytes().into());
    let (batches, cursor) = Reader::open(&eu, "a", begin(), PLENTY).await.all().await;
    assert_eq!(values(&batches)[&0], ["x", "y", "z"]);
    assert_eq!(Cursor::from_bytes(&cursor).unwrap().lanes().map(|(_, next)| next.0).max(), Some(3));
    let (kept, _) = Reader::open(&eu, "a", earliest(), PLENTY).await.all().await;
    assert_eq!(values(&kept)[&0], ["z"], "from the start is from what this region keeps");
    us.tell_to_stop();
    us.stopped().await;
    let mut reader = Reader::open(&eu, "a", begin(), PLENTY).await;
    let gap = loop {
        match reader.next().await.unwrap() {
            Response::Gap(gap) => break gap,
            Response::Mark(mark) => assert!(!mark.caught_up),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!((gap.first, gap.next), (0, 2), "nobody in reach has them");
    assert_eq!(values(&reader.all().await.0)[&0], ["z"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_lag_of_a_group_includes_what_it_will_read_from_another_region() {
    let mut nodes = TestNode::start_regions(&["us", "eu"], soon).await;
    let (eu, us) = (nodes.pop().unwrap(), nodes.pop().unwrap());
    kept_by_us(&us, &eu).await;
    let mut groups = GroupServiceClient::new(eu.channel.clone());
    let (stream, group) = (Some(named("a")), "billing".to_owned());
    let create =
        v1::CreateGroupRequest { stream: stream.clone(), group: group.clone(), ..Default::default() };
    groups.create_group(create).await.unwrap();
    let get = v1::GetGroupRequest { stream: stream.clone(), group: group.clone() };
    let lag = groups.get_group(get).await.unwrap().into_inner().group.unwrap().lag.unwrap();
    assert_eq!(lag.events, 3, "eu holds one of them");
    let to = Some(v1::GroupStart { from: Some(v1::group_start::From::Latest(v1::Latest {})) });
    let reset = v1::ResetGroupRequest { stream, group, to, dry_run: true };
    assert_eq!(groups.reset_group(reset).await.unwrap().into_inner().skipped, 3);
}
