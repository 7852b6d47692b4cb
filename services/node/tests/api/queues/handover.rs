//! Tests of global queues that move while their active region is reachable.

use super::*;
use crate::link_controls::{pause, resume};

/// Starts two regions, with a global queue that is active in us and has two jobs.
async fn start(home: Option<v1::HomeSettings>) -> (TestNode, TestNode) {
    let mut nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let (eu, us) = (nodes.remove(1), nodes.remove(0));
    let stream = Some(stream_ref("jobs"));
    let settings = Some(v1::StreamSettings { partitions: 1, home, ..Default::default() });
    let create = v1::CreateStreamRequest { stream: stream.clone(), settings, timeout_ms: 0 };
    us.streams().create_stream(create).await.unwrap();
    us.publish_values("jobs", 0, &["first", "second"]).await;
    put_queue(&us, v1::QueueSettings::default()).await;
    let scope = v1::GroupScope::Global.into();
    let update = v1::UpdateGroupRequest {
        stream: stream.clone(),
        group: "billing".into(),
        scope,
        ..Default::default()
    };
    group_client(&us).update_group(update).await.unwrap();
    let get = v1::GetGroupRequest { stream, group: "billing".into() };
    wait_until("eu knows the queue", async || group_client(&eu).get_group(get.clone()).await.is_ok()).await;
    (us, eu)
}

async fn finish_job(node: &TestNode) {
    let job = receive_one(node, receive_request("a")).await;
    settle_event(queue_client(node), &job, Outcome::Done(true)).await.unwrap();
    wait_until("the worker is gone", async || get_group(node).await.members.is_empty()).await;
}

async fn fail_over(node: &TestNode) -> v1::FailOverRegionResponse {
    let request = v1::FailOverRegionRequest { from: "us".into(), to: "eu".into(), ..Default::default() };
    node.topology().fail_over_region(request).await.unwrap().into_inner()
}

async fn force_home_to_eu(eu: &TestNode) {
    let stream = Some(stream_ref("jobs"));
    let request = v1::MoveHomeRequest { stream, region: "eu".into(), force: true, ..Default::default() };
    eu.topology().move_home(request).await.unwrap();
}

async fn wait_for_job(node: &TestNode) -> v1::LeasedEvent {
    let mut jobs = Vec::new();
    wait_until("a job arrives", async || {
        jobs = receive(queue_client(node), receive_request("b")).await.unwrap_or_default();
        !jobs.is_empty()
    })
    .await;
    jobs.remove(0)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queue_stays_usable_in_its_region_until_its_acknowledgements_are_mirrored() {
    simulate!();
    let (us, eu) = start(None).await;
    pause(&eu).await;
    finish_job(&us).await;
    let response = fail_over(&eu).await;
    assert!(response.group_moves[0].error.contains("have not been mirrored"), "{response:?}");
    for _ in 0..3 {
        assert_eq!(receive(queue_client(&eu), receive_request("b")).await.unwrap(), [], "workers wait too");
    }
    finish_job(&us).await;

    resume(&eu).await;
    us.publish_values("jobs", 0, &["third"]).await;
    assert_eq!(leased_value(&wait_for_job(&eu).await), b"third");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_region_remembers_the_handover_and_can_take_the_queue_back() {
    simulate!();
    let (mut us, mut eu) = start(None).await;
    // With this link paused, only its own log tells us of the handover.
    let update = Some(v1::LinkUpdate { paused: Some(true), ..Default::default() });
    let request = v1::UpdateLinkRequest { origin: "eu".into(), region: "us".into(), update };
    v1::link_service_client::LinkServiceClient::new(us.channel.clone()).update_link(request).await.unwrap();
    finish_job(&us).await;
    let response = fail_over(&us).await;
    assert_eq!(response.moved_group_count, 1, "{response:?}");

    for node in [&mut eu, &mut us] {
        node.request_stop();
        node.wait_stopped().await;
    }
    us.restart().await;
    assert_eq!(get_group(&us).await.active_region, "eu");
    assert_eq!(leased_value(&wait_for_job(&us).await), b"second");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_queue_follows_a_home_that_is_moved_by_force() {
    simulate!();
    let (us, eu) = start(Some(v1::HomeSettings { region: "us".into(), ..Default::default() })).await;
    finish_job(&us).await;
    force_home_to_eu(&eu).await;
    wait_until("us is on standby", async || get_group(&us).await.active_region == "eu").await;
    assert_eq!(leased_value(&wait_for_job(&eu).await), b"second");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queue_with_a_worker_stays_when_its_home_is_moved_by_force() {
    simulate!();
    let (mut us, eu) = start(Some(v1::HomeSettings { region: "us".into(), ..Default::default() })).await;
    let job = receive_one(&us, v1::ReceiveRequest { lease_ms: 600_000, ..receive_request("a") }).await;
    force_home_to_eu(&eu).await;
    assert_eq!(receive(queue_client(&eu), receive_request("b")).await.unwrap(), []);
    tokio::time::sleep(Duration::from_secs(11)).await;
    settle_event(queue_client(&us), &job, Outcome::Done(true)).await.unwrap();

    us.request_stop();
    us.wait_stopped().await;
    tokio::time::sleep(Duration::from_secs(6)).await;
    assert_eq!(get_group(&eu).await.active_region, "us", "a later outage does not move the queue");
}

async fn set_group_changes(node: &TestNode, value: &str) -> Result<(), ApiError> {
    let labels = [("meridian.group-changes".to_owned(), value.to_owned())].into();
    let settings = Some(v1::StreamSettings { partitions: 1, labels, ..Default::default() });
    let request =
        v1::UpdateStreamRequest { stream: Some(stream_ref("jobs")), settings, ..Default::default() };
    node.streams().update_stream(request).await.map(drop).map_err(api_error)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reset_that_all_regions_confirm_survives_the_active_region() {
    simulate!();
    let (mut us, eu) = start(None).await;
    let error = set_group_changes(&us, "all").await.unwrap_err();
    assert!(error.message.contains("expected all-regions or reachable"), "{error}");
    let reset = v1::ResetGroupRequest {
        stream: Some(stream_ref("jobs")),
        group: "billing".into(),
        to: Some(v1::GroupStart { from: Some(v1::group_start::From::Earliest(v1::Earliest {})) }),
        dry_run: false,
    };
    finish_job(&us).await;
    pause(&eu).await;
    group_client(&us).reset_group(reset.clone()).await.expect("by default, a reset needs no other region");

    set_group_changes(&us, "all-regions").await.unwrap();
    let error = api_error(group_client(&us).reset_group(reset.clone()).await.unwrap_err());
    assert_eq!(error.reason, Reason::NodeUnreachable);
    assert!(
        error.message.contains("reset or deleted while regions are unreachable or behind: eu"),
        "{error}"
    );
    resume(&eu).await;
    wait_until("the reset is confirmed", async || group_client(&us).reset_group(reset.clone()).await.is_ok())
        .await;
    us.request_stop();
    us.wait_stopped().await;
    assert_eq!(leased_value(&wait_for_job(&eu).await), b"first");

    let new_queue = v1::ReceiveRequest { group: "audit".into(), ..receive_request("b") };
    let error = receive(queue_client(&eu), new_queue).await.unwrap_err();
    assert_eq!(error.reason, Reason::NodeUnreachable);
    assert!(error.message.contains("may exist in regions that are unreachable or behind: us"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queue_is_deleted_only_while_all_regions_mirror_it() {
    simulate!();
    let (us, eu) = start(None).await;
    set_group_changes(&us, "all-regions").await.unwrap();
    finish_job(&us).await;
    pause(&eu).await;
    let request = v1::DeleteGroupRequest { stream: Some(stream_ref("jobs")), group: "billing".into() };
    let delete = async || group_client(&us).delete_group(request.clone()).await.map_err(api_error);
    let dry_run = v1::ValidateChangesRequest { changes: vec![v1::ProposedChange::new(&request)] };
    let mut dry_runs = v1::dry_run_service_client::DryRunServiceClient::new(us.channel.clone());
    let refusal = dry_runs.validate_changes(dry_run).await.unwrap().into_inner().results.remove(0).refusal;
    assert_eq!(ApiError::from_message(&refusal.unwrap()).reason, Reason::NodeUnreachable);
    assert_eq!(delete().await.unwrap_err().reason, Reason::NodeUnreachable);
    assert_eq!(get_group(&us).await.lag.unwrap().events, 1, "the queue is unchanged");
    resume(&eu).await;
    wait_until("the queue is deleted", async || delete().await.is_ok()).await;
    assert_eq!(leased_value(&wait_for_job(&eu).await), b"first");
}
