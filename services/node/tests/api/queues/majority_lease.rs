//! Tests of global groups and queues with a majority lease.

use tokio::time::sleep;
use v1::GroupScope::{Global, Unspecified};

use super::*;

const LEASE_EXPIRY: Duration = Duration::from_secs(5);

async fn set_lease(
    node: &TestNode,
    group: &str,
    scope: v1::GroupScope,
    enabled: bool,
) -> Result<(), ApiError> {
    let request = v1::UpdateGroupRequest {
        stream: Some(stream_ref("jobs")),
        group: group.into(),
        scope: scope.into(),
        majority_lease: Some(enabled),
        ..Default::default()
    };
    group_client(node).update_group(request).await.map(drop).map_err(api_error)
}

/// Starts us, eu and ap. The queue is active in us, and has finished the first of three jobs.
async fn start() -> (TestNode, TestNode, TestNode) {
    let mut nodes = TestNode::start_regions(&["us", "eu", "ap"], |_| {}).await;
    let (ap, eu, us) = (nodes.remove(2), nodes.remove(1), nodes.remove(0));
    us.create_stream("jobs", 1).await;
    us.publish_values("jobs", 0, &["first", "second", "third"]).await;
    put_queue(&us, v1::QueueSettings { lease_ms: 600_000, ..Default::default() }).await;
    let error = set_lease(&us, "billing", Unspecified, true).await.unwrap_err();
    assert!(error.message.contains("is regional"), "{error}");
    set_lease(&us, "billing", Global, true).await.unwrap();
    settle_event(queue_client(&us), &wait_for_job(&us).await, Outcome::Done(true)).await.unwrap();
    // Let the acknowledgement reach the mirrors.
    sleep(Duration::from_secs(2)).await;
    (us, eu, ap)
}

async fn poll(node: &TestNode) -> Result<Vec<v1::LeasedEvent>, ApiError> {
    receive(queue_client(node), receive_request("a")).await
}

async fn wait_for_job(node: &TestNode) -> v1::LeasedEvent {
    let mut jobs = Vec::new();
    wait_until("a job arrives", async || {
        jobs = poll(node).await.unwrap_or_default();
        !jobs.is_empty()
    })
    .await;
    jobs.remove(0)
}

async fn stop(nodes: [&mut TestNode; 2]) {
    for node in nodes {
        node.request_stop();
        node.wait_stopped().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn active_region_stops_without_a_majority() {
    simulate!();
    let (us, mut eu, mut ap) = start().await;
    let (stream, group) = (Some(stream_ref("jobs")), "readers".to_owned());
    let create =
        v1::CreateGroupRequest { stream: stream.clone(), group: group.clone(), ..Default::default() };
    let cursor = group_client(&us).create_group(create).await.unwrap().into_inner().group.unwrap().cursor;
    set_lease(&us, &group, Global, true).await.unwrap();
    let job = wait_for_job(&us).await;
    stop([&mut eu, &mut ap]).await;
    sleep(LEASE_EXPIRY).await;

    let commit =
        v1::CommitRequest { stream: stream.clone(), group: group.clone(), cursor, ..Default::default() };
    let join = v1::HeartbeatRequest { stream, group, member: "a".into(), ..Default::default() };
    let errors = [
        poll(&us).await.unwrap_err(),
        settle_event(queue_client(&us), &job, Outcome::Done(true)).await.unwrap_err(),
        api_error(group_client(&us).commit(commit).await.unwrap_err()),
        api_error(group_client(&us).heartbeat(join.clone()).await.unwrap_err()),
    ];
    for error in errors {
        assert!(error.reason == Reason::NotLeader && error.message.contains("majority lease"), "{error}");
    }
    set_lease(&us, "readers", Unspecified, false).await.unwrap();
    assert_eq!(group_client(&us).heartbeat(join).await.unwrap().into_inner().partitions.len(), 1);

    eu.restart().await;
    assert_eq!(leased_value(&wait_for_job(&us).await), b"third");
    settle_event(queue_client(&us), &job, Outcome::Done(true)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_takes_over_only_with_a_majority() {
    simulate!();
    let (mut us, eu, mut ap) = start().await;
    stop([&mut us, &mut ap]).await;
    for _ in 0..12 {
        assert_eq!(poll(&eu).await.unwrap(), []);
    }
    assert_eq!(get_group(&eu).await.active_region, "us");

    ap.restart().await;
    assert_eq!(leased_value(&wait_for_job(&eu).await), b"second");
    assert!(get_group(&eu).await.majority_lease);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_regions_are_too_few() {
    simulate!();
    let nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    nodes[0].create_stream("jobs", 1).await;
    put_queue(&nodes[0], v1::QueueSettings::default()).await;
    let error = set_lease(&nodes[0], "billing", Global, true).await.unwrap_err();
    assert!(error.message.contains("fewer than three regions and witnesses"), "{error}");
    assert_eq!(get_group(&nodes[0]).await.scope(), v1::GroupScope::Region);
}
