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
use crate::growth::grow;
use crate::support::*;

const GROUP: &str = "billing";

fn groups(node: &TestNode) -> GroupServiceClient<Channel> {
    GroupServiceClient::new(node.channel.clone())
}

/// A member's first heartbeat.
fn joins(member: &str) -> v1::HeartbeatRequest {
    v1::HeartbeatRequest {
        stream: Some(named("a")),
        group: GROUP.into(),
        member: member.into(),
        // Longer than a failover to another region takes.
        session_timeout_ms: 60_000,
        ..v1::HeartbeatRequest::default()
    }
}

/// The heartbeat that a member sends after `response`.
fn goes_on(member: &str, answer: &v1::HeartbeatResponse) -> v1::HeartbeatRequest {
    v1::HeartbeatRequest { generation: answer.generation, holds: held(answer), ..joins(member) }
}

fn held(answer: &v1::HeartbeatResponse) -> Vec<v1::HeldPartition> {
    let held = |row: &v1::AssignedPartition| v1::HeldPartition { partition: row.partition, epoch: row.epoch };
    answer.partitions.iter().map(held).collect()
}

async fn hear(node: &TestNode, beat: v1::HeartbeatRequest) -> Result<v1::HeartbeatResponse, ApiError> {
    groups(node).heartbeat(beat).await.map(Response::into_inner).map_err(refusal)
}

/// Commits `cursor`, and returns the partitions that the member has lost.
async fn commit(
    node: &TestNode,
    member: &str,
    holds: &[v1::HeldPartition],
    cursor: &Cursor,
) -> Result<Vec<u32>, ApiError> {
    let request = v1::CommitRequest {
        stream: Some(named("a")),
        group: GROUP.into(),
        member: member.into(),
        holds: holds.to_vec(),
        cursor: cursor.to_bytes().into(),
        ..v1::CommitRequest::default()
    };
    groups(node).commit(request).await.map(|answer| answer.into_inner().lost).map_err(refusal)
}

/// A cursor just after the first event that `region` wrote to partition 0.
fn one_handled(stream: u64, region: u16) -> Cursor {
    let mut cursor = Cursor::start(StreamId(stream));
    cursor.set(Origin::first(RegionId(region)), Partition(0), Offset(1));
    cursor
}

async fn reset(node: &TestNode, group: &str, to: From) -> Result<(), ApiError> {
    let request = v1::ResetGroupRequest {
        stream: Some(named("a")),
        group: group.into(),
        to: Some(v1::GroupStart { from: Some(to) }),
        dry_run: false,
    };
    groups(node).reset_group(request).await.map(|_| ()).map_err(refusal)
}

async fn delete(node: &TestNode) -> Result<(), ApiError> {
    let request = v1::DeleteGroupRequest { stream: Some(named("a")), group: GROUP.into() };
    groups(node).delete_group(request).await.map(|_| ()).map_err(refusal)
}

/// Waits until the stream's groups match `rows`, each formatted as "name active-region member-count".
async fn until_listed(node: &TestNode, rows: &[&str]) {
    until(&format!("the groups are {rows:?}"), async || {
        let request = v1::ListGroupsRequest { stream: Some(named("a")), ..v1::ListGroupsRequest::default() };
        let listed = groups(node).list_groups(request).await.unwrap().into_inner().groups;
        let row = |row: &v1::GroupSummary| format!("{} {} {}", row.group, row.active_region, row.members);
        listed.iter().map(row).collect::<Vec<_>>() == rows
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_has_left_is_not_back_by_what_it_said_before() {
    let node = TestNode::start().await;
    let stream = node.create("a", 2).await.id;
    let joined = hear(&node, joins("m")).await.unwrap();
    assert_eq!(joined.partitions.len(), 2);
    assert_eq!(commit(&node, "m", &held(&joined), &one_handled(stream, 1)).await.unwrap(), [0; 0]);
    assert_reason(delete(&node).await, GroupInUse, "it has a member");

    let late = goes_on("m", &joined);
    let leaves = v1::HeartbeatRequest { leaves: true, ..late.clone() };
    hear(&node, leaves.clone()).await.unwrap();
    let error = assert_reason(hear(&node, late.clone()).await, InvalidArgument, "it has left");
    assert!(error.message.contains("random UUID"), "{error}");
    hear(&node, leaves).await.unwrap();
    delete(&node).await.unwrap();
    assert_reason(delete(&node).await, GroupNotFound, "it is gone");
    assert_reason(hear(&node, late).await, InvalidArgument, "nor does it make the group again");
    until_listed(&node, &[]).await;

    let anew = hear(&node, joins("n")).await.unwrap();
    let start = Cursor::start(StreamId(stream));
    assert_eq!(Cursor::from_bytes(&anew.cursor).unwrap(), start, "a group of that name begins anew");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_wrong_foreign_or_stale_has_its_reason() {
    let node = TestNode::start().await;
    let (stream, other) = (node.create("a", 2).await.id, node.create("b", 2).await.id);
    let joined = hear(&node, joins("m")).await.unwrap();
    let foreign = || From::Cursor(Cursor::start(StreamId(other)).to_bytes().into());
    let begins =
        |from| v1::HeartbeatRequest { start: Some(v1::GroupStart { from: Some(from) }), ..joins("n") };
    let global = v1::GroupScope::Global.into();
    for (what, reason, bad) in [
        ("no stream", StreamNotFound, v1::HeartbeatRequest { stream: Some(named("c")), ..joins("n") }),
        ("no name", BadName, v1::HeartbeatRequest { group: "a/b".into(), ..joins("n") }),
        ("no member", InvalidArgument, joins("")),
        ("a long host", InvalidArgument, v1::HeartbeatRequest { host: "x".repeat(256), ..joins("n") }),
        ("a short session", InvalidArgument, v1::HeartbeatRequest { session_timeout_ms: 999, ..joins("n") }),
        ("another scope", InvalidArgument, v1::HeartbeatRequest { scope: global, ..joins("n") }),
        ("another stream's cursor", BadCursor, begins(foreign())),
        ("no cursor", BadCursor, begins(From::Cursor(vec![1, 2, 3].into()))),
    ] {
        assert_reason(hear(&node, bad).await, reason, what);
    }
    until_listed(&node, &["billing us 1"]).await;

    let (holds, handled) = (held(&joined), one_handled(stream, 1));
    let of_other = commit(&node, "m", &holds, &one_handled(other, 1)).await;
    assert_reason(of_other, BadCursor, "another stream's cursor");
    assert_reason(commit(&node, "m", &holds, &one_handled(stream, 9)).await, NotReady, "of no region");
    assert_eq!(commit(&node, "n", &holds, &handled).await.unwrap(), [0, 1], "another member's");
    let never_given = [
        v1::HeldPartition { partition: 0, epoch: holds[0].epoch + 1 },
        v1::HeldPartition { partition: 7, epoch: 1 },
    ];
    assert_eq!(commit(&node, "m", &never_given, &handled).await.unwrap(), [0, 7]);
    assert_eq!(commit(&node, "m", &holds, &handled).await.unwrap(), [0; 0]);

    let start = || From::Earliest(v1::Earliest {});
    assert_reason(reset(&node, GROUP, start()).await, GroupInUse, "it has a member");
    assert_reason(reset(&node, GROUP, foreign()).await, BadCursor, "another stream's cursor");
    assert_reason(reset(&node, "mails", start()).await, GroupNotFound, "no such group");
    let stream = Some(named("a"));
    let request =
        v1::ListGroupsRequest { stream, page_token: "x".to_owned(), ..v1::ListGroupsRequest::default() };
    let page = groups(&node).list_groups(request).await.map_err(refusal);
    assert_reason(page, InvalidArgument, "a page that nobody named");
    for (group, count) in [(GROUP, 1), (&GROUP[1..], 0)] {
        let request = v1::ListGroupsRequest { group: group.into(), ..v1::ListGroupsRequest::default() };
        let listed = groups(&node).list_groups(request).await.unwrap().into_inner().groups;
        assert_eq!(listed.len(), count, "{group}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_position_has_its_note_and_goes_back_where_that_is_said() {
    let node = TestNode::start().await;
    let stream = node.create("a", 2).await.id;
    let joined = hear(&node, joins("m")).await.unwrap();
    let (lane, _) = one_handled(stream, 1).lanes().next().unwrap();
    let noted = |next, note: &str| {
        let mut cursor = Cursor::start(StreamId(stream));
        cursor.set(lane.origin, lane.partition, Offset(next));
        v1::CommitRequest {
            stream: Some(named("a")),
            group: GROUP.into(),
            member: "m".into(),
            holds: held(&joined),
            cursor: cursor.to_bytes().into(),
            may_go_back: true,
            notes: vec![v1::LaneNote { lane: Some(lane.into()), note: note.into() }],
        }
    };
    let keep = async |request: v1::CommitRequest| groups(&node).commit(request).await.map_err(refusal);
    let committed = async || {
        let request = v1::GetGroupRequest { stream: Some(named("a")), group: GROUP.into() };
        let group = groups(&node).get_group(request).await.unwrap().into_inner().group.unwrap();
        let told =
            |told: v1::CommittedLane| (told.lane.unwrap(), told.next, told.note, told.committed_ms > 0);
        group.committed.into_iter().map(told).collect::<Vec<_>>()
    };
    assert!(committed().await.is_empty());
    let at = |next: u64, note: &str| [(v1::Lane::from(lane), next, note.to_owned(), true)];
    keep(noted(7, "seven")).await.unwrap();
    assert_eq!(committed().await, at(7, "seven"));
    keep(noted(0, "again")).await.unwrap();
    assert_eq!(committed().await, at(0, "again"), "at the start, and that was committed");
    assert_reason(keep(noted(1, &"x".repeat(4097))).await, InvalidArgument, "a long note");
    let of_nobody = || v1::CommitRequest { member: String::new(), ..noted(3, "") };
    assert_eq!(keep(of_nobody()).await.unwrap().into_inner().lost, [0, 1], "the group has a member");
    assert_eq!(committed().await, at(0, "again"));
    hear(&node, v1::HeartbeatRequest { leaves: true, ..goes_on("m", &joined) }).await.unwrap();
    assert_eq!(keep(of_nobody()).await.unwrap().into_inner().lost, [0; 0]);
    assert_eq!(committed().await, at(3, ""));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_goes_on_while_its_stream_grows_and_begins_anew_with_a_new_one() {
    let node = TestNode::start().await;
    let old = node.create("a", 2).await.id;
    let joined = hear(&node, joins("m")).await.unwrap();
    assert_eq!(commit(&node, "m", &held(&joined), &one_handled(old, 1)).await.unwrap(), [0; 0]);
    grow(&node, "a", 5).await;
    let grown = hear(&node, goes_on("m", &joined)).await.unwrap();
    assert_eq!((grown.partitions.len(), grown.stream_partitions), (5, 5));
    assert_eq!(grown.partitions[..2], joined.partitions, "what it had it keeps");
    assert_eq!(Cursor::from_bytes(&grown.cursor).unwrap(), one_handled(old, 1));

    let request = v1::DeleteStreamRequest { stream: Some(named("a")), timeout_ms: 0, stream_id: 0 };
    node.streams().delete_stream(request).await.unwrap();
    assert_reason(hear(&node, goes_on("m", &grown)).await, StreamNotFound, "deleted, and not made again");
    let new = node.create("a", 1).await.id;
    let lost = commit(&node, "m", &held(&grown), &one_handled(old, 1)).await.unwrap();
    assert_eq!(lost, [0, 1, 2, 3, 4], "its member has not heard of it yet");
    let anew = hear(&node, goes_on("m", &grown)).await.unwrap();
    assert_eq!((anew.stream_id, anew.partitions.len()), (new, 1));
    assert_eq!(Cursor::from_bytes(&anew.cursor).unwrap(), Cursor::start(StreamId(new)));
    until_listed(&node, &["billing us 1"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_global_group_that_its_first_member_makes_is_one_in_all_regions() {
    let mut nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let (mut eu, us) = (nodes.pop().unwrap(), nodes.pop().unwrap());
    us.create("a", 2).await;
    until("eu has a group for itself", async || hear(&eu, joins("m")).await.is_ok()).await;
    let global = |group: &str, member| v1::HeartbeatRequest {
        group: group.into(),
        scope: v1::GroupScope::Global.into(),
        ..joins(member)
    };
    assert_reason(hear(&us, global(GROUP, "m")).await, GroupExists, "both would handle all events");

    let joined = hear(&us, global("mails", "m")).await.unwrap();
    assert_eq!(joined.partitions.len(), 2);
    // The group's record from us may not have been mirrored yet.
    let stands_by = hear(&eu, global("mails", "n")).await.unwrap();
    assert_eq!((stands_by.active_region.as_str(), stands_by.partitions.len()), ("us", 0));

    let goes_on = || v1::HeartbeatRequest {
        generation: joined.generation,
        holds: held(&joined),
        ..global("mails", "m")
    };
    let marked = async |region: u32| {
        let answer = hear(&us, goes_on()).await.unwrap();
        answer.partitions.len() == 2 && answer.partitions.iter().all(|row| row.repeated_region == region)
    };
    eu.tell_to_stop();
    eu.stopped().await;
    until("what eu may handle now is marked", async || marked(2).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn groups_of_one_name_in_two_regions_are_two_unless_they_are_global() {
    let mut nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let (eu, mut us) = (nodes.pop().unwrap(), nodes.pop().unwrap());
    us.create("a", 2).await;
    for (node, row) in [(&us, "billing us 1"), (&eu, "billing eu 1")] {
        until("the region has the stream, and gives all of it to its own member", async || {
            hear(node, joins("m")).await.is_ok_and(|answer| answer.partitions.len() == 2)
        })
        .await;
        until_listed(node, &[row]).await;
    }
    let global = |group: &str| v1::CreateGroupRequest {
        stream: Some(named("a")),
        group: group.into(),
        start: None,
        scope: v1::GroupScope::Global.into(),
    };
    let made = groups(&us).create_group(global(GROUP)).await.map_err(refusal);
    assert_reason(made, GroupExists, "regions have it for themselves");

    groups(&us).create_group(global("mails")).await.unwrap();
    let of_mails = |member| v1::HeartbeatRequest {
        group: "mails".into(),
        scope: v1::GroupScope::Global.into(),
        ..joins(member)
    };
    assert_eq!(hear(&us, of_mails("m")).await.unwrap().partitions.len(), 2);
    for member in ["stays", "leaves"] {
        until("eu stands by", async || {
            hear(&eu, of_mails(member)).await.is_ok_and(|answer| answer.active_region == "us")
        })
        .await;
    }
    hear(&eu, v1::HeartbeatRequest { leaves: true, ..of_mails("leaves") }).await.unwrap();
    us.tell_to_stop();
    us.stopped().await;
    until("eu goes on", async || {
        hear(&eu, of_mails("stays")).await.is_ok_and(|answer| !answer.partitions.is_empty())
    })
    .await;
    let late = hear(&eu, v1::HeartbeatRequest { generation: 1, ..of_mails("leaves") }).await;
    assert_reason(late, InvalidArgument, "it left while the other region had the group");
}

async fn described(node: &TestNode, group: &str) -> v1::Group {
    let request = v1::GetGroupRequest { stream: Some(named("a")), group: group.into() };
    groups(node).get_group(request).await.unwrap().into_inner().group.unwrap()
}

/// Returns whether the scope changed.
async fn set_scope(node: &TestNode, scope: v1::GroupScope) -> Result<bool, ApiError> {
    let mut request =
        v1::UpdateGroupRequest { stream: Some(named("a")), group: GROUP.into(), ..Default::default() };
    request.set_scope(scope);
    groups(node).update_group(request).await.map(|answer| answer.into_inner().changed).map_err(refusal)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_regional_group_is_made_global_and_fails_over_without_skipping() {
    let mut nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let (eu, mut us) = (nodes.pop().unwrap(), nodes.pop().unwrap());
    let stream = us.create("a", 2).await.id;
    assert_reason(set_scope(&us, v1::GroupScope::Global).await, GroupNotFound, "no such group");
    let joined = hear(&us, joins("m")).await.unwrap();
    assert_eq!(commit(&us, "m", &held(&joined), &one_handled(stream, 1)).await.unwrap(), [0; 0]);

    // eu's own group gets a higher term than the one in us.
    let create =
        v1::CreateGroupRequest { stream: Some(named("a")), group: GROUP.into(), ..Default::default() };
    until("eu has its own group", async || groups(&eu).create_group(create.clone()).await.is_ok()).await;
    reset(&eu, GROUP, From::Earliest(v1::Earliest {})).await.unwrap();
    assert_reason(set_scope(&us, v1::GroupScope::Global).await, GroupExists, "both would handle all events");
    delete(&eu).await.unwrap();

    assert!(set_scope(&us, v1::GroupScope::Global).await.unwrap());
    assert!(!set_scope(&us, v1::GroupScope::Global).await.unwrap());
    assert_reason(set_scope(&us, v1::GroupScope::Region).await, InvalidArgument, "there is no way back");
    let after = hear(&us, goes_on("m", &joined)).await.unwrap();
    assert_eq!(held(&after), held(&joined), "the member keeps its partitions");
    let from_the_end = || v1::HeartbeatRequest {
        start: Some(v1::GroupStart { from: Some(From::Latest(v1::Latest {})) }),
        ..joins("n")
    };
    assert_eq!(hear(&eu, from_the_end()).await.unwrap().active_region, "us");

    us.tell_to_stop();
    us.stopped().await;
    let standby = described(&eu, GROUP).await;
    assert_eq!(Cursor::from_bytes(&standby.cursor).unwrap(), one_handled(stream, 1), "as replicated");
    assert!(standby.committed_ms > 0, "{standby:?}");
    eu.fill("a", 1, &["on a lane without a commit"]).await;
    until("eu takes over", async || {
        hear(&eu, from_the_end()).await.is_ok_and(|answer| answer.partitions.len() == 2)
    })
    .await;
    let resumed = hear(&eu, from_the_end()).await.unwrap();
    assert_eq!(Cursor::from_bytes(&resumed.cursor).unwrap(), one_handled(stream, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_members_of_global_groups_fail_over_to_another_region() {
    let mut nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let endpoints: Vec<String> =
        nodes.iter().map(|node| format!("http://{}", node.config.listen.client)).collect();
    let connect = |retry_for| {
        Client::connect(endpoints.clone(), ClientOptions { retry_for, ..ClientOptions::default() }).unwrap()
    };
    let (eu, mut us) = (nodes.pop().unwrap(), nodes.pop().unwrap());
    us.create("a", 1).await;
    for (group, scope) in [(GROUP, v1::GroupScope::Region), ("mails", v1::GroupScope::Global)] {
        let request = v1::CreateGroupRequest {
            stream: Some(named("a")),
            group: group.into(),
            start: None,
            scope: scope.into(),
        };
        groups(&us).create_group(request).await.unwrap();
    }
    let of_us = v1::ListGroupsRequest { region: "us".into(), ..Default::default() };
    until("eu has mirrored both groups", async || {
        groups(&eu).list_groups(of_us.clone()).await.is_ok_and(|answer| answer.into_inner().groups.len() == 2)
    })
    .await;
    let _global = connect(WITHIN).group_consumer("a", "mails", GroupOptions::default()).await.unwrap();
    // A static member's last heartbeat does not leave the group, so it would create the group in eu.
    let options = || GroupOptions::default().instance("pod").session_timeout(Duration::from_secs(2));
    let regional = connect(WITHIN).group_consumer("a", GROUP, options()).await.unwrap();

    us.tell_to_stop();
    us.stopped().await;
    // Closing cannot reach the group, which it may or may not report.
    let _ = regional.close().await;
    let restarted = connect(Duration::from_secs(1)).group_consumer("a", GROUP, options()).await;
    assert!(restarted.is_err(), "a restarted member must not create the group in eu");
    until_listed(&eu, &["mails eu 1"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn groups_and_queues_keep_their_settings_when_their_stream_is_recreated() {
    let node = TestNode::start().await;
    node.create("a", 1).await;
    let from_the_end = |beat: v1::HeartbeatRequest| v1::HeartbeatRequest {
        start: Some(v1::GroupStart { from: Some(From::Latest(v1::Latest {})) }),
        ..beat
    };
    let joined = hear(&node, from_the_end(joins("m"))).await.unwrap();
    set_scope(&node, v1::GroupScope::Global).await.unwrap();
    let mut queues = QueueServiceClient::new(node.channel.clone());
    let put = v1::PutQueueRequest {
        stream: Some(named("a")),
        group: "mails".into(),
        settings: Some(v1::QueueSettings { max_tries: 9, ordered_by_key: true, ..Default::default() }),
        ..Default::default()
    };
    let settings = queues.put_queue(put).await.unwrap().into_inner().settings;

    let request = v1::DeleteStreamRequest { stream: Some(named("a")), ..Default::default() };
    node.streams().delete_stream(request).await.unwrap();
    let new = node.create("a", 1).await.id;
    node.fill("a", 0, &["before the member is back"]).await;

    let back = hear(&node, from_the_end(goes_on("m", &joined))).await.unwrap();
    assert_eq!(Cursor::from_bytes(&back.cursor).unwrap(), Cursor::start(StreamId(new)), "nothing is skipped");
    assert_eq!(described(&node, GROUP).await.scope(), v1::GroupScope::Global);
    let receive =
        v1::ReceiveRequest { stream: Some(named("a")), group: "mails".into(), ..Default::default() };
    queues.receive(receive).await.unwrap();
    assert_eq!(described(&node, "mails").await.queue, settings);

    hear(&node, v1::HeartbeatRequest { leaves: true, ..goes_on("m", &back) }).await.unwrap();
    delete(&node).await.unwrap();
    hear(&node, joins("n")).await.unwrap();
    assert_eq!(described(&node, GROUP).await.scope(), v1::GroupScope::Region, "it was deleted on purpose");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_goes_on_from_a_time_or_a_cursor_and_tells_what_is_left() {
    let node = TestNode::start().await;
    let stream = node.create("a", 1).await.id;
    node.fill("a", 0, &["one", "two"]).await;
    tokio::time::sleep(Duration::from_millis(20)).await;
    let between = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    node.fill("a", 0, &["three"]).await;
    let create =
        v1::CreateGroupRequest { stream: Some(named("a")), group: GROUP.into(), ..Default::default() };
    groups(&node).create_group(create).await.unwrap();
    let lag = async || {
        let request = v1::GetGroupRequest { stream: Some(named("a")), group: GROUP.into() };
        groups(&node).get_group(request).await.unwrap().into_inner().group.unwrap().lag.unwrap()
    };
    let all = lag().await;
    assert!(all.events == 3 && all.bytes > 0 && all.oldest_ms >= 20, "{all:?}");
    reset(&node, GROUP, From::TimeMs(between)).await.unwrap();
    let last = lag().await;
    assert!(last.events == 1 && (1..all.bytes).contains(&last.bytes), "{last:?}");
    reset(&node, GROUP, From::Cursor(one_handled(stream, 1).to_bytes().into())).await.unwrap();
    assert_eq!(lag().await.events, 2);
    reset(&node, GROUP, From::Latest(v1::Latest {})).await.unwrap();
    let none = lag().await;
    assert_eq!((none.events, none.bytes, none.oldest_ms), (0, 0, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_process_takes_the_place_of_the_one_before_it_under_its_instance_id() {
    let node = TestNode::start().await;
    let stream = node.create("a", 2).await.id;
    let of_pod = |beat| v1::HeartbeatRequest { instance: "pod-0".into(), ..beat };
    let old = hear(&node, of_pod(joins("old"))).await.unwrap();
    let new = hear(&node, of_pod(joins("new"))).await.unwrap();
    assert_eq!(new.partitions.len(), 2, "at once");
    assert_eq!(commit(&node, "old", &held(&old), &one_handled(stream, 1)).await.unwrap(), [0, 1]);
    assert_reason(hear(&node, of_pod(goes_on("old", &old))).await, GroupMemberFenced, "it was replaced");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_role_on_one_group_lets_a_service_consume_as_that_and_as_no_other() {
    let node = access::start().await;
    let owner = access::owner(&node);
    owner.create_stream("a", access::one(1)).await.unwrap();
    let publisher =
        access::client(&node, &access::owners_key(&node)).publisher("a", Default::default()).await;
    publisher.unwrap().send(Event::new("x")).await.unwrap().await.unwrap();
    let roles = [("consumer", "default/a@billing"), ("consumer", "default/a@mails")];
    let client = access::client(&node, &access::service(&owner, "billing", &roles).await);

    let mut member = client.group_consumer("a", GROUP, GroupOptions::default()).await.unwrap();
    assert_eq!(member.next().await.unwrap().unwrap().offset, Offset(0));
    member.commit().await.unwrap();
    member.close().await.unwrap();
    let worker = client.queue_worker("a", "mails", WorkerOptions::default());
    let stopper = worker.stopper();
    let work = move |_| {
        stopper.stop();
        async { Ok(()) }
    };
    worker.run(work).await.unwrap();
    for group in [GROUP, "mails"] {
        assert_eq!(owner.get_group("a", group).await.unwrap().lag.unwrap().events, 0, "{group}");
    }

    let refused = client.group_consumer("a", "other", GroupOptions::default()).await.map(drop).unwrap_err();
    assert!(refused.to_string().contains("a@other"), "{refused}");
    let settings = v1::QueueSettings { dead_letters: "secrets".into(), ..v1::QueueSettings::default() };
    let refused = client.admin().put_queue("a", "mails", settings, StartFrom::Start).await.unwrap_err();
    assert!(refused.to_string().contains("as the dead-letter stream"), "{refused}");
}
