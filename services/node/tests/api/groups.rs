//! Tests of the consumer group API: late and invalid requests, failover, and streams that change under a group.

use std::time::{Duration, SystemTime};

use meridian_sdk::{Client, ClientOptions, Event, GroupOptions, StartFrom, WorkerOptions};
use meridian_types::{Cursor, Offset, Origin, Partition, RegionId, StreamId};
use meridian_wire::Reason::*;
use meridian_wire::v1::group_service_client::GroupServiceClient;
use meridian_wire::v1::group_start::From;
use meridian_wire::v1::queue_service_client::QueueServiceClient;
use meridian_wire::{ApiError, v1};
use tonic::Response;
use tonic::transport::Channel;

use crate::access;
use crate::add_partitions::increase_partitions;
use crate::support::*;

const GROUP: &str = "billing";

fn group_client(node: &TestNode) -> GroupServiceClient<Channel> {
    GroupServiceClient::new(node.channel.clone())
}

/// A member's first heartbeat.
fn join_request(member: &str) -> v1::HeartbeatRequest {
    v1::HeartbeatRequest {
        stream: Some(stream_ref("a")),
        group: GROUP.into(),
        member: member.into(),
        // The session timeout must be longer than a failover to another region takes.
        session_timeout_ms: 60_000,
        ..v1::HeartbeatRequest::default()
    }
}

/// The heartbeat that a member sends after `response`.
fn next_heartbeat(member: &str, response: &v1::HeartbeatResponse) -> v1::HeartbeatRequest {
    v1::HeartbeatRequest {
        generation: response.generation,
        holds: held_partitions(response),
        ..join_request(member)
    }
}

fn held_partitions(response: &v1::HeartbeatResponse) -> Vec<v1::HeldPartition> {
    let to_held_partition =
        |row: &v1::AssignedPartition| v1::HeldPartition { partition: row.partition, epoch: row.epoch };
    response.partitions.iter().map(to_held_partition).collect()
}

async fn heartbeat(
    node: &TestNode,
    request: v1::HeartbeatRequest,
) -> Result<v1::HeartbeatResponse, ApiError> {
    group_client(node).heartbeat(request).await.map(Response::into_inner).map_err(api_error)
}

/// Commits `cursor`, and returns the partitions that the member has lost.
async fn commit(
    node: &TestNode,
    member: &str,
    held_partition_list: &[v1::HeldPartition],
    cursor: &Cursor,
) -> Result<Vec<u32>, ApiError> {
    let request = v1::CommitRequest {
        stream: Some(stream_ref("a")),
        group: GROUP.into(),
        member: member.into(),
        holds: held_partition_list.to_vec(),
        cursor: cursor.to_bytes().into(),
        ..v1::CommitRequest::default()
    };
    group_client(node).commit(request).await.map(|response| response.into_inner().lost).map_err(api_error)
}

/// A cursor just after the first event that `region` wrote to partition 0.
fn cursor_after_first_event(stream: u64, region: u16) -> Cursor {
    let mut cursor = Cursor::start(StreamId(stream));
    cursor.set(Origin::first(RegionId(region)), Partition(0), Offset(1));
    cursor
}

async fn reset_group(node: &TestNode, group: &str, to: From) -> Result<(), ApiError> {
    let request = v1::ResetGroupRequest {
        stream: Some(stream_ref("a")),
        group: group.into(),
        to: Some(v1::GroupStart { from: Some(to) }),
        dry_run: false,
    };
    group_client(node).reset_group(request).await.map(|_| ()).map_err(api_error)
}

async fn delete_group(node: &TestNode) -> Result<(), ApiError> {
    let request = v1::DeleteGroupRequest { stream: Some(stream_ref("a")), group: GROUP.into() };
    group_client(node).delete_group(request).await.map(|_| ()).map_err(api_error)
}

/// Waits until the stream's groups match `rows`, each formatted as "name active-region member-count".
async fn wait_for_groups(node: &TestNode, rows: &[&str]) {
    wait_until(&format!("the groups are {rows:?}"), async || {
        let request =
            v1::ListGroupsRequest { stream: Some(stream_ref("a")), ..v1::ListGroupsRequest::default() };
        let listed_groups = group_client(node).list_groups(request).await.unwrap().into_inner().groups;
        let format_row =
            |row: &v1::GroupSummary| format!("{} {} {}", row.group, row.active_region, row.members);
        listed_groups.iter().map(format_row).collect::<Vec<_>>() == rows
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_misses_only_events_deleted_after_its_start() {
    let node = TestNode::start().await;
    let stream = node.create_stream("a", 1).await.id;
    let visit = async |group: &str, member: &str| {
        let join = v1::HeartbeatRequest { group: group.into(), ..join_request(member) };
        let response = heartbeat(&node, join.clone()).await.unwrap();
        let leave = v1::HeartbeatRequest { leaves: true, generation: response.generation, ..join };
        heartbeat(&node, leave).await.unwrap();
        Cursor::from_bytes(&response.cursor).unwrap()
    };
    let (start, after_trim) = (Cursor::start(StreamId(stream)), cursor_after_first_event(stream, 1));
    assert_eq!(visit("old", "1").await, start);
    node.publish_values("a", 0, &["deleted"]).await;
    node.publish_values("a", 0, &["kept"]).await;
    let trim = v1::TrimStreamRequest { stream: Some(stream_ref("a")), before: after_trim.to_bytes().into() };
    node.streams().trim_stream(trim).await.unwrap();

    assert_eq!(visit("old", "2").await, start);
    assert_eq!(visit("new", "3").await, after_trim);
    assert_eq!(visit("new", "4").await, after_trim);
    reset_group(&node, "old", From::Earliest(v1::Earliest {})).await.unwrap();
    assert_eq!(visit("old", "5").await, after_trim);
    reset_group(&node, "old", From::Cursor(start.to_bytes().into())).await.unwrap();
    assert_eq!(visit("old", "6").await, start, "an empty cursor is a position");

    // Kafka consumers and Terraform's deletion protection would treat a cursor as committed positions.
    let get = v1::GetGroupRequest { stream: Some(stream_ref("a")), group: "new".into() };
    let group = group_client(&node).get_group(get).await.unwrap().into_inner().group.unwrap();
    assert_eq!(Cursor::from_bytes(&group.cursor).unwrap(), start);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redelivery_flag_covers_events_from_a_faster_clock() {
    let node = TestNode::start().await;
    node.create_stream("a", 2).await;
    let joined = heartbeat(&node, join_request("failing")).await.unwrap();
    let received_hlc = u64::MAX / 2;
    let leave = v1::HeartbeatRequest {
        leaves: true,
        uncommitted_partitions: vec![1],
        received_hlc,
        ..next_heartbeat("failing", &joined)
    };
    heartbeat(&node, leave).await.unwrap();
    let assigned = heartbeat(&node, join_request("successor")).await.unwrap().partitions;
    let bounds: Vec<u64> = assigned.iter().map(|partition| partition.repeated_before_hlc).collect();
    assert_eq!(bounds, [0, received_hlc + 1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_heartbeat_does_not_rejoin_member() {
    let node = TestNode::start().await;
    let stream = node.create_stream("a", 2).await.id;
    let join_response = heartbeat(&node, join_request("m")).await.unwrap();
    assert_eq!(join_response.partitions.len(), 2);
    assert_eq!(
        commit(&node, "m", &held_partitions(&join_response), &cursor_after_first_event(stream, 1))
            .await
            .unwrap(),
        [0; 0]
    );
    assert_reason(delete_group(&node).await, GroupInUse, "it has a member");

    let late_heartbeat = next_heartbeat("m", &join_response);
    let leave_request = v1::HeartbeatRequest { leaves: true, ..late_heartbeat.clone() };
    heartbeat(&node, leave_request.clone()).await.unwrap();
    let error = assert_reason(heartbeat(&node, late_heartbeat.clone()).await, InvalidArgument, "it has left");
    assert!(error.message.contains("random UUID"), "{error}");
    heartbeat(&node, leave_request).await.unwrap();
    delete_group(&node).await.unwrap();
    assert_reason(delete_group(&node).await, GroupNotFound, "it is gone");
    assert_reason(
        heartbeat(&node, late_heartbeat).await,
        InvalidArgument,
        "nor does it make the group again",
    );
    wait_for_groups(&node, &[]).await;

    let recreated_response = heartbeat(&node, join_request("n")).await.unwrap();
    let start = Cursor::start(StreamId(stream));
    assert_eq!(
        Cursor::from_bytes(&recreated_response.cursor).unwrap(),
        start,
        "a recreated group starts over"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_invalid_foreign_and_stale_requests() {
    let node = TestNode::start().await;
    let (stream, other_stream) = (node.create_stream("a", 2).await.id, node.create_stream("b", 2).await.id);
    let join_response = heartbeat(&node, join_request("m")).await.unwrap();
    let make_foreign_cursor = || From::Cursor(Cursor::start(StreamId(other_stream)).to_bytes().into());
    let join_request_starting_at =
        |from| v1::HeartbeatRequest { start: Some(v1::GroupStart { from: Some(from) }), ..join_request("n") };
    let global_scope = v1::GroupScope::Global.into();
    for (case, reason, invalid_request) in [
        (
            "no stream",
            StreamNotFound,
            v1::HeartbeatRequest { stream: Some(stream_ref("c")), ..join_request("n") },
        ),
        ("no name", BadName, v1::HeartbeatRequest { group: "a/b".into(), ..join_request("n") }),
        ("no member", InvalidArgument, join_request("")),
        ("a long host", InvalidArgument, v1::HeartbeatRequest { host: "x".repeat(256), ..join_request("n") }),
        (
            "a short session",
            InvalidArgument,
            v1::HeartbeatRequest { session_timeout_ms: 999, ..join_request("n") },
        ),
        ("another scope", InvalidArgument, v1::HeartbeatRequest { scope: global_scope, ..join_request("n") }),
        ("another stream's cursor", BadCursor, join_request_starting_at(make_foreign_cursor())),
        ("no cursor", BadCursor, join_request_starting_at(From::Cursor(vec![1, 2, 3].into()))),
    ] {
        assert_reason(heartbeat(&node, invalid_request).await, reason, case);
    }
    wait_for_groups(&node, &["billing us 1"]).await;

    let (holds, handled_cursor) = (held_partitions(&join_response), cursor_after_first_event(stream, 1));
    let other_stream_commit = commit(&node, "m", &holds, &cursor_after_first_event(other_stream, 1)).await;
    assert_reason(other_stream_commit, BadCursor, "another stream's cursor");
    assert_reason(
        commit(&node, "m", &holds, &cursor_after_first_event(stream, 9)).await,
        NotReady,
        "of no region",
    );
    assert_eq!(commit(&node, "n", &holds, &handled_cursor).await.unwrap(), [0, 1], "another member's");
    let unassigned_partitions = [
        v1::HeldPartition { partition: 0, epoch: holds[0].epoch + 1 },
        v1::HeldPartition { partition: 7, epoch: 1 },
    ];
    assert_eq!(commit(&node, "m", &unassigned_partitions, &handled_cursor).await.unwrap(), [0, 7]);
    assert_eq!(commit(&node, "m", &holds, &handled_cursor).await.unwrap(), [0; 0]);

    let from_earliest = || From::Earliest(v1::Earliest {});
    assert_reason(reset_group(&node, GROUP, from_earliest()).await, GroupInUse, "it has a member");
    assert_reason(
        reset_group(&node, GROUP, make_foreign_cursor()).await,
        BadCursor,
        "another stream's cursor",
    );
    assert_reason(reset_group(&node, "mails", from_earliest()).await, GroupNotFound, "no such group");
    let stream = Some(stream_ref("a"));
    let request =
        v1::ListGroupsRequest { stream, page_token: "x".to_owned(), ..v1::ListGroupsRequest::default() };
    let page = group_client(&node).list_groups(request).await.map_err(api_error);
    assert_reason(page, InvalidArgument, "a page that nobody named");
    for (group, count) in [(GROUP, 1), (&GROUP[1..], 0)] {
        let request = v1::ListGroupsRequest { group: group.into(), ..v1::ListGroupsRequest::default() };
        let listed_groups = group_client(&node).list_groups(request).await.unwrap().into_inner().groups;
        assert_eq!(listed_groups.len(), count, "{group}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commit_stores_metadata_and_may_rewind() {
    let node = TestNode::start().await;
    let stream = node.create_stream("a", 2).await.id;
    let join_response = heartbeat(&node, join_request("m")).await.unwrap();
    let (lane, _) = cursor_after_first_event(stream, 1).lanes().next().unwrap();
    let commit_with_note = |next_offset, note: &str| {
        let mut cursor = Cursor::start(StreamId(stream));
        cursor.set(lane.origin, lane.partition, Offset(next_offset));
        v1::CommitRequest {
            stream: Some(stream_ref("a")),
            group: GROUP.into(),
            member: "m".into(),
            holds: held_partitions(&join_response),
            cursor: cursor.to_bytes().into(),
            may_go_back: true,
            by_topic: false,
            notes: vec![v1::LaneNote { lane: Some(lane.into()), note: note.into() }],
        }
    };
    let send_commit =
        async |request: v1::CommitRequest| group_client(&node).commit(request).await.map_err(api_error);
    let fetch_committed_lanes = async || {
        let request = v1::GetGroupRequest { stream: Some(stream_ref("a")), group: GROUP.into() };
        let group = group_client(&node).get_group(request).await.unwrap().into_inner().group.unwrap();
        let to_tuple = |row: v1::CommittedLane| (row.lane.unwrap(), row.next, row.note, row.committed_ms > 0);
        group.committed.into_iter().map(to_tuple).collect::<Vec<_>>()
    };
    assert!(fetch_committed_lanes().await.is_empty());
    let expected_commit =
        |next_offset: u64, note: &str| [(v1::Lane::from(lane), next_offset, note.to_owned(), true)];
    send_commit(commit_with_note(7, "seven")).await.unwrap();
    assert_eq!(fetch_committed_lanes().await, expected_commit(7, "seven"));
    send_commit(commit_with_note(0, "again")).await.unwrap();
    assert_eq!(
        fetch_committed_lanes().await,
        expected_commit(0, "again"),
        "at the start, and that was committed"
    );
    assert_reason(send_commit(commit_with_note(1, &"x".repeat(4097))).await, InvalidArgument, "a long note");
    let memberless_commit = || v1::CommitRequest { member: String::new(), ..commit_with_note(3, "") };
    assert_eq!(
        send_commit(memberless_commit()).await.unwrap().into_inner().lost,
        [0, 1],
        "the group has a member"
    );
    assert_eq!(fetch_committed_lanes().await, expected_commit(0, "again"));
    heartbeat(&node, v1::HeartbeatRequest { leaves: true, ..next_heartbeat("m", &join_response) })
        .await
        .unwrap();
    assert_eq!(send_commit(memberless_commit()).await.unwrap().into_inner().lost, [0; 0]);
    assert_eq!(fetch_committed_lanes().await, expected_commit(3, ""));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_survives_partition_increase_and_resets_on_recreation() {
    let node = TestNode::start().await;
    let old_stream_id = node.create_stream("a", 2).await.id;
    let join_response = heartbeat(&node, join_request("m")).await.unwrap();
    assert_eq!(
        commit(&node, "m", &held_partitions(&join_response), &cursor_after_first_event(old_stream_id, 1))
            .await
            .unwrap(),
        [0; 0]
    );
    increase_partitions(&node, "a", 5).await;
    let response_after_increase = heartbeat(&node, next_heartbeat("m", &join_response)).await.unwrap();
    assert_eq!((response_after_increase.partitions.len(), response_after_increase.stream_partitions), (5, 5));
    assert_eq!((join_response.assignment_units, response_after_increase.assignment_units), (2, 1));
    assert_eq!(response_after_increase.partitions[..2], join_response.partitions, "what it had it keeps");
    assert_eq!(
        Cursor::from_bytes(&response_after_increase.cursor).unwrap(),
        cursor_after_first_event(old_stream_id, 1)
    );

    let request = v1::DeleteStreamRequest { stream: Some(stream_ref("a")), timeout_ms: 0, stream_id: 0 };
    node.streams().delete_stream(request).await.unwrap();
    assert_reason(
        heartbeat(&node, next_heartbeat("m", &response_after_increase)).await,
        StreamNotFound,
        "deleted, and not made again",
    );
    let new_stream_id = node.create_stream("a", 1).await.id;
    let lost_partitions = commit(
        &node,
        "m",
        &held_partitions(&response_after_increase),
        &cursor_after_first_event(old_stream_id, 1),
    )
    .await
    .unwrap();
    assert_eq!(lost_partitions, [0, 1, 2, 3, 4], "the member has not been notified yet");
    let response_after_recreation =
        heartbeat(&node, next_heartbeat("m", &response_after_increase)).await.unwrap();
    assert_eq!(
        (response_after_recreation.stream_id, response_after_recreation.partitions.len()),
        (new_stream_id, 1)
    );
    assert_eq!(
        Cursor::from_bytes(&response_after_recreation.cursor).unwrap(),
        Cursor::start(StreamId(new_stream_id))
    );
    wait_for_groups(&node, &["billing us 1"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn global_group_created_by_member_spans_regions() {
    simulate!();
    let mut nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let (mut eu, us) = (nodes.pop().unwrap(), nodes.pop().unwrap());
    us.create_stream("a", 2).await;
    wait_until("eu has a group for itself", async || heartbeat(&eu, join_request("m")).await.is_ok()).await;
    let global_join_request = |group: &str, member| v1::HeartbeatRequest {
        group: group.into(),
        scope: v1::GroupScope::Global.into(),
        ..join_request(member)
    };
    assert_reason(
        heartbeat(&us, global_join_request(GROUP, "m")).await,
        GroupExists,
        "both would handle all events",
    );

    let join_response = heartbeat(&us, global_join_request("mails", "m")).await.unwrap();
    assert_eq!(join_response.partitions.len(), 2);
    // Joining from `eu` must work even if the global group has not yet been mirrored from `us`.
    let standby_response = heartbeat(&eu, global_join_request("mails", "n")).await.unwrap();
    assert_eq!((standby_response.active_region.as_str(), standby_response.partitions.len()), ("us", 0));

    let build_next_heartbeat = || v1::HeartbeatRequest {
        generation: join_response.generation,
        holds: held_partitions(&join_response),
        ..global_join_request("mails", "m")
    };
    let all_repeated_from_region = async |region: u32| {
        let response = heartbeat(&us, build_next_heartbeat()).await.unwrap();
        response.partitions.len() == 2 && response.partitions.iter().all(|row| row.repeated_region == region)
    };
    eu.request_stop();
    eu.wait_stopped().await;
    wait_until("what eu may handle now is marked", async || all_repeated_from_region(2).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn same_name_groups_are_separate_unless_global() {
    simulate!();
    let mut nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let (eu, mut us) = (nodes.pop().unwrap(), nodes.pop().unwrap());
    us.create_stream("a", 2).await;
    for (node, row) in [(&us, "billing us 1"), (&eu, "billing eu 1")] {
        wait_until("the region has the stream, and gives all of it to its own member", async || {
            heartbeat(node, join_request("m")).await.is_ok_and(|response| response.partitions.len() == 2)
        })
        .await;
        wait_for_groups(node, &[row]).await;
    }
    let create_global_group_request = |group: &str| v1::CreateGroupRequest {
        stream: Some(stream_ref("a")),
        group: group.into(),

        scope: v1::GroupScope::Global.into(),
        ..Default::default()
    };
    let result = group_client(&us).create_group(create_global_group_request(GROUP)).await.map_err(api_error);
    assert_reason(result, GroupExists, "regions have it for themselves");

    group_client(&us).create_group(create_global_group_request("mails")).await.unwrap();
    let make_join_request = |member| v1::HeartbeatRequest {
        group: "mails".into(),
        scope: v1::GroupScope::Global.into(),
        ..join_request(member)
    };
    assert_eq!(heartbeat(&us, make_join_request("m")).await.unwrap().partitions.len(), 2);
    for member in ["stays", "leaves"] {
        wait_until("eu stands by", async || {
            heartbeat(&eu, make_join_request(member))
                .await
                .is_ok_and(|response| response.active_region == "us")
        })
        .await;
    }
    heartbeat(&eu, v1::HeartbeatRequest { leaves: true, ..make_join_request("leaves") }).await.unwrap();
    us.request_stop();
    us.wait_stopped().await;
    wait_until("eu continues", async || {
        heartbeat(&eu, make_join_request("stays")).await.is_ok_and(|response| !response.partitions.is_empty())
    })
    .await;
    let late_heartbeat_result =
        heartbeat(&eu, v1::HeartbeatRequest { generation: 1, ..make_join_request("leaves") }).await;
    assert_reason(late_heartbeat_result, InvalidArgument, "it left while the other region had the group");
}

async fn describe_group(node: &TestNode, group: &str) -> v1::Group {
    let request = v1::GetGroupRequest { stream: Some(stream_ref("a")), group: group.into() };
    group_client(node).get_group(request).await.unwrap().into_inner().group.unwrap()
}

/// Sets the group's scope, and returns whether it changed.
async fn set_scope(node: &TestNode, scope: v1::GroupScope) -> Result<bool, ApiError> {
    let mut request =
        v1::UpdateGroupRequest { stream: Some(stream_ref("a")), group: GROUP.into(), ..Default::default() };
    request.set_scope(scope);
    group_client(node)
        .update_group(request)
        .await
        .map(|response| response.into_inner().changed)
        .map_err(api_error)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn promoted_group_fails_over_without_skipping() {
    simulate!();
    let mut nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let (eu, mut us) = (nodes.pop().unwrap(), nodes.pop().unwrap());
    let stream = us.create_stream("a", 2).await.id;
    assert_reason(set_scope(&us, v1::GroupScope::Global).await, GroupNotFound, "no such group");
    let join_response = heartbeat(&us, join_request("m")).await.unwrap();
    assert_eq!(
        commit(&us, "m", &held_partitions(&join_response), &cursor_after_first_event(stream, 1))
            .await
            .unwrap(),
        [0; 0]
    );

    // Create and reset a group of the same name in `eu`. This gives it a higher term (the counter that decides which
    // region owns a group) than the group in `us`.
    let create_request =
        v1::CreateGroupRequest { stream: Some(stream_ref("a")), group: GROUP.into(), ..Default::default() };
    wait_until("eu has its own group", async || {
        group_client(&eu).create_group(create_request.clone()).await.is_ok()
    })
    .await;
    reset_group(&eu, GROUP, From::Earliest(v1::Earliest {})).await.unwrap();
    assert_reason(set_scope(&us, v1::GroupScope::Global).await, GroupExists, "both would handle all events");
    delete_group(&eu).await.unwrap();

    assert!(set_scope(&us, v1::GroupScope::Global).await.unwrap());
    assert!(!set_scope(&us, v1::GroupScope::Global).await.unwrap());
    assert_reason(set_scope(&us, v1::GroupScope::Region).await, InvalidArgument, "there is no way back");
    let promoted_response = heartbeat(&us, next_heartbeat("m", &join_response)).await.unwrap();
    assert_eq!(
        held_partitions(&promoted_response),
        held_partitions(&join_response),
        "the member keeps its partitions"
    );
    let request_from_latest = || v1::HeartbeatRequest {
        start: Some(v1::GroupStart { from: Some(From::Latest(v1::Latest {})) }),
        ..join_request("n")
    };
    assert_eq!(heartbeat(&eu, request_from_latest()).await.unwrap().active_region, "us");

    us.request_stop();
    us.wait_stopped().await;
    let standby_group = describe_group(&eu, GROUP).await;
    assert_eq!(
        Cursor::from_bytes(&standby_group.cursor).unwrap(),
        cursor_after_first_event(stream, 1),
        "as replicated"
    );
    assert!(standby_group.committed_ms > 0, "{standby_group:?}");
    eu.publish_values("a", 1, &["on a lane without a commit"]).await;
    wait_until("eu takes over", async || {
        heartbeat(&eu, request_from_latest()).await.is_ok_and(|response| response.partitions.len() == 2)
    })
    .await;
    let failover_response = heartbeat(&eu, request_from_latest()).await.unwrap();
    assert_eq!(Cursor::from_bytes(&failover_response.cursor).unwrap(), cursor_after_first_event(stream, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_members_of_global_groups_fail_over_to_another_region() {
    simulate!();
    let mut nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let endpoints: Vec<String> =
        nodes.iter().map(|node| format!("http://{}", node.config.listen.client)).collect();
    let connect = |retry_for| {
        Client::connect(endpoints.clone(), ClientOptions { retry_for, ..ClientOptions::default() }).unwrap()
    };
    let (eu, mut us) = (nodes.pop().unwrap(), nodes.pop().unwrap());
    us.create_stream("a", 1).await;
    for (group, scope) in [(GROUP, v1::GroupScope::Region), ("mails", v1::GroupScope::Global)] {
        let request = v1::CreateGroupRequest {
            stream: Some(stream_ref("a")),
            group: group.into(),

            scope: scope.into(),
            ..Default::default()
        };
        group_client(&us).create_group(request).await.unwrap();
    }
    let list_us_request = v1::ListGroupsRequest { region: "us".into(), ..Default::default() };
    wait_until("eu has mirrored both groups", async || {
        group_client(&eu)
            .list_groups(list_us_request.clone())
            .await
            .is_ok_and(|response| response.into_inner().groups.len() == 2)
    })
    .await;
    let _global = connect(TEST_TIMEOUT).group_consumer("a", "mails", GroupOptions::default()).await.unwrap();
    // Use a static member, because on close it sends an ordinary heartbeat instead of leaving. If the member wrongly
    // failed over, that heartbeat would create the group in `eu`.
    let options = || GroupOptions::default().instance("pod").session_timeout(Duration::from_secs(2));
    let regional_member = connect(TEST_TIMEOUT).group_consumer("a", GROUP, options()).await.unwrap();

    us.request_stop();
    us.wait_stopped().await;
    // Ignore the result, because the group's region is down.
    let _ = regional_member.close().await;
    let restarted_member = connect(Duration::from_secs(1)).group_consumer("a", GROUP, options()).await;
    assert!(restarted_member.is_err(), "a restarted member must not create the group in eu");
    wait_for_groups(&eu, &["mails eu 1"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn groups_and_queues_keep_their_settings_when_their_stream_is_recreated() {
    let node = TestNode::start().await;
    node.create_stream("a", 1).await;
    let request_from_latest = |base_request: v1::HeartbeatRequest| v1::HeartbeatRequest {
        start: Some(v1::GroupStart { from: Some(From::Latest(v1::Latest {})) }),
        ..base_request
    };
    let join_response = heartbeat(&node, request_from_latest(join_request("m"))).await.unwrap();
    set_scope(&node, v1::GroupScope::Global).await.unwrap();
    let mut queues = QueueServiceClient::new(node.channel.clone());
    let put_request = v1::PutQueueRequest {
        stream: Some(stream_ref("a")),
        group: "mails".into(),
        settings: Some(v1::QueueSettings { max_tries: 9, ordered_by_key: true, ..Default::default() }),
        ..Default::default()
    };
    let settings = queues.put_queue(put_request).await.unwrap().into_inner().settings;

    let request = v1::DeleteStreamRequest { stream: Some(stream_ref("a")), ..Default::default() };
    node.streams().delete_stream(request).await.unwrap();
    let new_stream_id = node.create_stream("a", 1).await.id;
    node.publish_values("a", 0, &["before the member is back"]).await;

    let rejoin_response =
        heartbeat(&node, request_from_latest(next_heartbeat("m", &join_response))).await.unwrap();
    assert_eq!(
        Cursor::from_bytes(&rejoin_response.cursor).unwrap(),
        Cursor::start(StreamId(new_stream_id)),
        "nothing is skipped"
    );
    assert_eq!(describe_group(&node, GROUP).await.scope(), v1::GroupScope::Global);
    let receive_request =
        v1::ReceiveRequest { stream: Some(stream_ref("a")), group: "mails".into(), ..Default::default() };
    queues.receive(receive_request).await.unwrap();
    assert_eq!(describe_group(&node, "mails").await.queue, settings);

    heartbeat(&node, v1::HeartbeatRequest { leaves: true, ..next_heartbeat("m", &rejoin_response) })
        .await
        .unwrap();
    delete_group(&node).await.unwrap();
    heartbeat(&node, join_request("n")).await.unwrap();
    assert_eq!(
        describe_group(&node, GROUP).await.scope(),
        v1::GroupScope::Region,
        "it was deleted on purpose"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resets_to_time_or_cursor_and_reports_lag() {
    let node = TestNode::start().await;
    let stream = node.create_stream("a", 1).await.id;
    node.publish_values("a", 0, &["one", "two"]).await;
    tokio::time::sleep(Duration::from_millis(20)).await;
    let between_publishes_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    node.publish_values("a", 0, &["three"]).await;
    let create_request =
        v1::CreateGroupRequest { stream: Some(stream_ref("a")), group: GROUP.into(), ..Default::default() };
    group_client(&node).create_group(create_request).await.unwrap();
    let get_group_lag = async || {
        let request = v1::GetGroupRequest { stream: Some(stream_ref("a")), group: GROUP.into() };
        group_client(&node).get_group(request).await.unwrap().into_inner().group.unwrap().lag.unwrap()
    };
    let whole_stream_lag = get_group_lag().await;
    assert!(
        whole_stream_lag.events == 3 && whole_stream_lag.bytes > 0 && whole_stream_lag.oldest_ms >= 20,
        "{whole_stream_lag:?}"
    );
    reset_group(&node, GROUP, From::TimeMs(between_publishes_ms)).await.unwrap();
    let last_event_lag = get_group_lag().await;
    assert!(
        last_event_lag.events == 1 && (1..whole_stream_lag.bytes).contains(&last_event_lag.bytes),
        "{last_event_lag:?}"
    );
    reset_group(&node, GROUP, From::Cursor(cursor_after_first_event(stream, 1).to_bytes().into()))
        .await
        .unwrap();
    assert_eq!(get_group_lag().await.events, 2);
    reset_group(&node, GROUP, From::Latest(v1::Latest {})).await.unwrap();
    let caught_up_lag = get_group_lag().await;
    assert_eq!((caught_up_lag.events, caught_up_lag.bytes, caught_up_lag.oldest_ms), (0, 0, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn same_instance_id_fences_previous_member() {
    let node = TestNode::start().await;
    let stream = node.create_stream("a", 2).await.id;
    let with_instance = |request| v1::HeartbeatRequest { instance: "pod-0".into(), ..request };
    let old_member_response = heartbeat(&node, with_instance(join_request("old"))).await.unwrap();
    let new_member_response = heartbeat(&node, with_instance(join_request("new"))).await.unwrap();
    assert_eq!(new_member_response.partitions.len(), 2, "at once");
    assert_eq!(
        commit(&node, "old", &held_partitions(&old_member_response), &cursor_after_first_event(stream, 1))
            .await
            .unwrap(),
        [0, 1]
    );
    assert_reason(
        heartbeat(&node, with_instance(next_heartbeat("old", &old_member_response))).await,
        GroupMemberFenced,
        "it was replaced",
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_grant_allows_only_that_group() {
    simulate!();
    let node = access::start_with_auth().await;
    let owner_client = access::owner_admin(&node);
    owner_client.create_stream("a", access::stream_settings(1)).await.unwrap();
    let publisher = access::client_with_key(&node, &access::read_owner_key(&node))
        .publisher("a", Default::default())
        .await;
    publisher.unwrap().send(Event::new("x")).await.unwrap().await.unwrap();
    let roles = [("consumer", "default/a@billing"), ("consumer", "default/a@mails")];
    let client = access::client_with_key(
        &node,
        &access::create_service_account(&owner_client, "billing", &roles).await,
    );

    let mut member = client.group_consumer("a", GROUP, GroupOptions::default()).await.unwrap();
    assert_eq!(member.next().await.unwrap().unwrap().offset, Offset(0));
    member.commit().await.unwrap();
    member.close().await.unwrap();
    let worker = client.queue_worker("a", "mails", WorkerOptions::default());
    let stopper = worker.stopper();
    let handle_job = move |_| {
        stopper.stop();
        async { Ok(()) }
    };
    worker.run(handle_job).await.unwrap();
    for group in [GROUP, "mails"] {
        assert_eq!(owner_client.get_group("a", group).await.unwrap().lag.unwrap().events, 0, "{group}");
    }

    let error = client.group_consumer("a", "other", GroupOptions::default()).await.map(drop).unwrap_err();
    assert!(error.to_string().contains("a@other"), "{error}");
    let settings = v1::QueueSettings { dead_letters: "secrets".into(), ..v1::QueueSettings::default() };
    let error = client.admin().put_queue("a", "mails", settings, StartFrom::Start).await.unwrap_err();
    assert!(error.to_string().contains("as the dead-letter stream"), "{error}");
}
