//! Tests that `FailOverRegion` moves global consumer groups and queues.

use meridian_types::{Cursor, Offset, Origin, Partition, RegionId, StreamId};
use meridian_wire::v1;
use meridian_wire::v1::group_service_client::GroupServiceClient;
use meridian_wire::v1::queue_service_client::QueueServiceClient;

use crate::support::*;

const STREAM: &str = "orders";

async fn fail_over(node: &TestNode, dry_run: bool) -> v1::FailOverRegionResponse {
    let request = v1::FailOverRegionRequest { from: "us".into(), to: "eu".into(), force: false, dry_run };
    node.topology().fail_over_region(request).await.unwrap().into_inner()
}

fn summary(response: &v1::FailOverRegionResponse) -> (u64, u64, bool) {
    (response.moved_group_count, response.failed_group_count, response.changed)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moves_global_groups_and_queues_that_have_no_members() {
    simulate!();
    let mut nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let (eu, us) = (nodes.pop().unwrap(), nodes.pop().unwrap());
    let mut cursor = Cursor::start(StreamId(us.create_stream(STREAM, 1).await.id));
    cursor.set(Origin::first(RegionId(1)), Partition(0), Offset(1));
    us.publish_values(STREAM, 0, &["first"]).await;
    let (mut groups, stream) = (GroupServiceClient::new(us.channel.clone()), Some(stream_ref(STREAM)));
    let global = v1::GroupScope::Global;
    for (group, scope) in [("busy", global), ("idle", global), ("regional", v1::GroupScope::Region)] {
        let (stream, group, scope) = (stream.clone(), group.into(), scope.into());
        groups
            .create_group(v1::CreateGroupRequest { stream, group, scope, ..Default::default() })
            .await
            .unwrap();
    }
    let queue = v1::PutQueueRequest { stream: stream.clone(), group: "jobs".into(), ..Default::default() };
    QueueServiceClient::new(us.channel.clone()).put_queue(queue).await.unwrap();
    let mut update =
        v1::UpdateGroupRequest { stream: stream.clone(), group: "jobs".into(), ..Default::default() };
    update.set_scope(global);
    groups.update_group(update).await.unwrap();
    let join = v1::HeartbeatRequest {
        stream: stream.clone(),
        group: "busy".into(),
        member: "m".into(),
        session_timeout_ms: 600_000,
        ..Default::default()
    };
    groups.heartbeat(join).await.unwrap();
    wait_until("a dry run lists the global groups", async || {
        let response = fail_over(&eu, true).await;
        (summary(&response), response.pending_group_count) == ((2, 0, false), 1)
    })
    .await;

    let response = fail_over(&us, true).await;
    assert_eq!((summary(&response), response.pending_group_count), ((2, 0, false), 1), "{response:?}");

    let commit = v1::CommitRequest {
        stream: stream.clone(),
        group: "idle".into(),
        holds: vec![v1::HeldPartition::default()],
        cursor: cursor.to_bytes().into(),
        ..Default::default()
    };
    groups.commit(commit).await.unwrap();
    // The old region forwards the moves.
    let response = fail_over(&us, false).await;
    assert_eq!((summary(&response), response.pending_group_count), ((2, 0, true), 1), "{response:?}");
    let names: Vec<&str> = response.group_moves.iter().map(|entry| entry.group.as_str()).collect();
    assert_eq!(names, ["busy", "idle", "jobs"]);
    assert!(response.group_moves[0].pending, "{response:?}");

    let request = v1::GetGroupRequest { stream, group: "idle".into() };
    let moved = GroupServiceClient::new(eu.channel.clone()).get_group(request).await.unwrap();
    let moved = moved.into_inner().group.unwrap();
    assert_eq!((moved.active_region.as_str(), Cursor::from_bytes(&moved.cursor).unwrap()), ("eu", cursor));
    assert_eq!(summary(&fail_over(&eu, false).await), (0, 0, false), "a repeat moves nothing");
}
