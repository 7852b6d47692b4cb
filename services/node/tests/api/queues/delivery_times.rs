//! Tests of events with their own delivery time, and of queues with a filter.

use std::sync::atomic::AtomicU64;

use meridian_batch::{BatchBuilder, Codec, DELIVER_AT_HEADER, Event, Header};
use meridian_types::{Clock, SystemClock, Timestamp};
use v1::backup_service_client::BackupServiceClient;

use super::*;
use crate::kafka_client::{KafkaClient, add_kafka_listener};

const HOUR_MS: u64 = 3_600_000;

/// A clock that a test can move ahead.
#[derive(Default)]
struct AdjustableClock(AtomicU64);

impl Clock for AdjustableClock {
    fn now(&self) -> Timestamp {
        Timestamp(SystemClock.now().0 + self.0.load(Ordering::Relaxed))
    }
}

impl AdjustableClock {
    fn advance_hours(&self, hours: u64) {
        self.0.fetch_add(hours * HOUR_MS, Ordering::Relaxed);
    }

    fn in_hours(&self, hours: u64) -> u64 {
        self.now().0 + hours * HOUR_MS
    }
}

/// Starts regions with the stream `jobs`, and returns its id.
async fn start(regions: &[&str], settings: v1::StreamSettings) -> (Vec<TestNode>, Arc<AdjustableClock>, u64) {
    let clock = Arc::new(AdjustableClock::default());
    let nodes = TestNode::start_with_clock(regions, clock.clone(), |_| {}).await;
    let settings = Some(v1::StreamSettings { partitions: 1, ..settings });
    let create = v1::CreateStreamRequest { stream: Some(stream_ref("jobs")), settings, timeout_ms: 0 };
    let stream = nodes[0].streams().create_stream(create).await.unwrap().into_inner().stream.unwrap();
    (nodes, clock, stream.id)
}

/// Publishes events, each given by its key, value and delivery time. 0 means that it has none.
async fn publish(node: &TestNode, events: &[(&str, &str, u64)]) {
    let to_event = |&(key, value, time): &(&str, &str, u64)| {
        let header = v1::Header { key: DELIVER_AT_HEADER.into(), value: Some(time.to_string().into()) };
        let headers = Vec::from_iter((time > 0).then_some(header));
        v1::Event { key: Some(key.to_owned().into()), headers, ..event_with_value(value) }
    };
    let results = node.publish(publish_request("jobs", events.iter().map(to_event).collect())).await.unwrap();
    assert!(results.iter().all(|result| published_position(result).is_some()), "{results:?}");
}

/// Asserts that the next job has `value`, and finishes it.
async fn finish(node: &TestNode, value: &str) {
    let mut jobs = Vec::new();
    wait_until("a job arrives", async || {
        jobs = receive(queue_client(node), receive_request("a")).await.unwrap_or_default();
        !jobs.is_empty()
    })
    .await;
    assert_eq!(String::from_utf8_lossy(leased_value(&jobs[0])), value);
    settle_event(queue_client(node), &jobs[0], Outcome::Done(true)).await.unwrap();
}

async fn assert_no_job(node: &TestNode) {
    let request = v1::ReceiveRequest { wait_ms: 200, ..receive_request("a") };
    assert_eq!(receive(queue_client(node), request).await.unwrap(), []);
}

/// Returns the numbers of scheduled events, of lost events and of events that count as lag.
async fn counts(node: &TestNode) -> (u64, u64, u64) {
    let group = get_group(node).await;
    let counts = group.queue_counts.unwrap();
    (counts.scheduled, counts.dropped, group.lag.unwrap().events)
}

async fn wait_for_counts(node: &TestNode, expected: (u64, u64, u64)) {
    wait_until(&format!("the counts are {expected:?}"), async || counts(node).await == expected).await;
}

async fn list(node: &TestNode, group: &str, limit: u32) -> Result<Vec<(u64, u64)>, ApiError> {
    let request =
        v1::ListScheduledEventsRequest { stream: Some(stream_ref("jobs")), group: group.into(), limit };
    let events =
        queue_client(node).list_scheduled_events(request).await.map_err(api_error)?.into_inner().events;
    Ok(events.iter().map(|event| (event.offset, event.deliver_at_ms)).collect())
}

async fn explain(node: &TestNode, offset: u64) -> v1::GetQueuedEventResponse {
    let lane = Some(v1::Lane { origin: Some(Origin::first(RegionId(1)).into()), ..Default::default() });
    let request =
        v1::GetQueuedEventRequest { stream: Some(stream_ref("jobs")), group: "billing".into(), lane, offset };
    queue_client(node).get_queued_event(request).await.unwrap().into_inner()
}

async fn set_filter(node: &TestNode, filter: &str) {
    let (stream, filter) = (Some(stream_ref("jobs")), Some(filter.to_owned()));
    let request = v1::PutQueueRequest { stream, group: "billing".into(), filter, ..Default::default() };
    queue_client(node).put_queue(request).await.unwrap();
}

async fn restart(node: &mut TestNode) {
    node.request_stop();
    node.wait_stopped().await;
    node.restart().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_jobs_are_shown_without_workers_and_survive_a_restart() {
    simulate!();
    let (mut nodes, clock, _) = start(&["us"], v1::StreamSettings::default()).await;
    let (node, first, second) = (&mut nodes[0], clock.in_hours(1), clock.in_hours(2));
    put_queue(node, v1::QueueSettings::default()).await;
    publish(node, &[("a", "second", second), ("a", "first", first), ("a", "now", 0)]).await;
    let status = explain(node, 0).await;
    assert_eq!((status.state(), status.until_ms), (State::Delayed, second));
    assert_eq!(counts(node).await, (2, 0, 1), "the first query waits until the events are read");
    finish(node, "now").await;

    restart(node).await;
    assert_no_job(node).await;
    wait_for_counts(node, (2, 0, 0)).await;
    assert_eq!(list(node, "billing", 0).await.unwrap(), [(1, first), (0, second)]);
    assert_eq!(list(node, "billing", 1001).await.unwrap_err().reason, Reason::InvalidArgument);
    assert_eq!(
        node.read_metric(r#"meridian_queue_scheduled_events{stream="jobs",group="billing"}"#).await,
        2
    );
    clock.advance_hours(1);
    wait_for_counts(node, (1, 0, 1)).await;
    finish(node, "first").await;
    assert_no_job(node).await;

    let to = Some(v1::GroupStart { from: Some(v1::group_start::From::Latest(v1::Latest {})) });
    let reset = v1::ResetGroupRequest {
        stream: Some(stream_ref("jobs")),
        group: "billing".into(),
        to,
        dry_run: false,
    };
    group_client(node).reset_group(reset).await.unwrap();
    clock.advance_hours(1);
    assert_no_job(node).await;
    wait_for_counts(node, (0, 0, 0)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_worker_gets_a_kafka_record_at_its_time() {
    simulate!();
    let node = TestNode::start_with(add_kafka_listener).await;
    node.create_stream("jobs", 1).await;
    put_queue(&node, v1::QueueSettings::default()).await;
    let (mut client, time) = (KafkaClient::connect(&node).await, SystemClock.now().0 + 3_300);
    let header = Header { key: DELIVER_AT_HEADER.into(), value: Some(time.to_string().into()) };
    let mut batch = BatchBuilder::new(Codec::None);
    batch.push(&Event { headers: vec![header], ..event("later") }).unwrap();
    assert_eq!(client.produce("jobs", batch.build().unwrap(), 60_000).await, Ok(0));
    receive_one(&node, receive_request("a")).await;
    let now = SystemClock.now().0;
    assert!((time..time + 1_000).contains(&now), "due at {time}, delivered at {now}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_job_holds_back_only_its_key_across_a_handover() {
    simulate!();
    let (nodes, clock, _) = start(&["us", "eu"], v1::StreamSettings::default()).await;
    let (us, eu) = (&nodes[0], &nodes[1]);
    put_queue(us, v1::QueueSettings { ordered_by_key: true, ..Default::default() }).await;
    let (stream, scope) = (Some(stream_ref("jobs")), v1::GroupScope::Global.into());
    let update = v1::UpdateGroupRequest { stream, group: "billing".into(), scope, ..Default::default() };
    group_client(us).update_group(update).await.unwrap();
    publish(us, &[("a", "a1", clock.in_hours(1)), ("a", "a2", 0), ("b", "b1", 0)]).await;
    finish(us, "b1").await;
    let status = explain(us, 1).await;
    assert_eq!((status.state(), status.behind), (State::BehindKey, Some(0)));

    let request = v1::FailOverRegionRequest { from: "us".into(), to: "eu".into(), ..Default::default() };
    wait_until("the queue has moved", async || {
        let response = eu.topology().fail_over_region(request.clone()).await;
        response.is_ok_and(|response| response.into_inner().moved_group_count == 1)
    })
    .await;
    publish(eu, &[("a", "a3", 0), ("b", "b2", 0)]).await;
    finish(eu, "b2").await;
    wait_for_counts(eu, (3, 0, 0)).await;
    clock.advance_hours(1);
    for value in ["a1", "a2", "a3"] {
        finish(eu, value).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn trimmed_job_is_lost_before_its_time() {
    simulate!();
    let (nodes, clock, stream) = start(&["us"], v1::StreamSettings::default()).await;
    let node = &nodes[0];
    publish(node, &[("a", "trimmed", clock.in_hours(1)), ("a", "kept", clock.in_hours(1))]).await;
    assert_no_job(node).await;
    wait_for_counts(node, (2, 0, 0)).await;
    retention::trim(node, stream, 1).await;
    wait_for_counts(node, (1, 1, 0)).await;
    assert_eq!(explain(node, 0).await.state(), State::Lost);
    clock.advance_hours(1);
    finish(node, "kept").await;
    wait_for_counts(node, (0, 1, 0)).await;
    assert_eq!(explain(node, 0).await.state(), State::Lost);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compacted_job_is_lost() {
    simulate!();
    let cleanup_policy = v1::CleanupPolicy::Compact.into();
    let settings =
        v1::StreamSettings { cleanup_policy, max_compaction_lag_ms: Some(100), ..Default::default() };
    let (nodes, clock, _) = start(&["us"], settings).await;
    let node = &nodes[0];
    publish(node, &[("a", "replaced", clock.in_hours(1))]).await;
    assert_no_job(node).await;
    wait_for_counts(node, (1, 0, 0)).await;
    publish(node, &[("a", "latest", 0)]).await;
    finish(node, "latest").await;
    wait_until("the job is compacted", async || explain(node, 0).await.state() == State::Lost).await;
    clock.advance_hours(1);
    let status = explain(node, 0).await;
    assert!(status.state() == State::Lost && status.reason.contains("compaction"), "{status:?}");
    assert_no_job(node).await;
    wait_for_counts(node, (0, 1, 0)).await;
    assert_eq!(explain(node, 0).await.state(), State::Lost);
    assert_eq!(node.read_metric(r#"meridian_queue_lost_events{stream="jobs",group="billing"}"#).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_letter_is_reported_after_its_event_is_compacted() {
    simulate!();
    let cleanup_policy = v1::CleanupPolicy::Compact.into();
    let settings =
        v1::StreamSettings { cleanup_policy, max_compaction_lag_ms: Some(100), ..Default::default() };
    let (nodes, clock, _) = start(&["us"], settings).await;
    let node = &nodes[0];
    publish(node, &[("a", "rejected", 0)]).await;
    let jobs = receive(queue_client(node), receive_request("a")).await.unwrap();
    settle_event(queue_client(node), &jobs[0], Outcome::Reject("invalid".into())).await.unwrap();
    publish(node, &[("a", "replaced", clock.in_hours(1))]).await;
    publish(node, &[("a", "latest", 0)]).await;
    wait_until("both jobs are compacted", async || explain(node, 1).await.state() == State::Lost).await;
    let status = explain(node, 0).await;
    assert_eq!((status.state(), status.reason.as_str()), (State::Dead, "invalid"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_that_are_compacted_before_they_are_read_are_lost() {
    simulate!();
    let cleanup_policy = v1::CleanupPolicy::Compact.into();
    let settings =
        v1::StreamSettings { cleanup_policy, max_compaction_lag_ms: Some(100), ..Default::default() };
    let (mut nodes, clock, _) = start(&["us"], settings).await;
    let node = &mut nodes[0];
    put_queue(node, v1::QueueSettings::default()).await;
    let events = [("a", "replaced", clock.in_hours(1)), ("b", "kept", 0), ("a", "replaced too", 0)];
    // A job without a time comes first, so that nothing makes the queue read before it has a worker.
    publish(node, &[("c", "first", 0)]).await;
    publish(node, &events).await;
    publish(node, &[("a", "latest", 0)]).await;
    for offset in [1, 3] {
        wait_until("the job is compacted", async || explain(node, offset).await.state() == State::Lost).await;
    }
    for value in ["first", "kept", "latest"] {
        finish(node, value).await;
    }
    wait_for_counts(node, (0, 2, 0)).await;
    restart(node).await;
    assert_no_job(node).await;
    assert_eq!(counts(node).await, (0, 2, 0));
    assert_eq!(explain(node, 1).await.state(), State::Lost);

    // A new queue has not lost the events that were superseded before it existed.
    let (stream, group) = (Some(stream_ref("jobs")), "billing".to_owned());
    let request = v1::DeleteGroupRequest { stream, group };
    let groups = || v1::group_service_client::GroupServiceClient::new(node.channel.clone());
    wait_until("the queue is deleted", async || groups().delete_group(request.clone()).await.is_ok()).await;
    put_queue(node, v1::QueueSettings::default()).await;
    restart(node).await;
    for value in ["first", "kept", "latest"] {
        finish(node, value).await;
    }
    wait_for_counts(node, (0, 0, 0)).await;
    assert_eq!(explain(node, 1).await.state(), State::NoEvent);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exported_state_restores_waiting_jobs() {
    simulate!();
    let (nodes, clock, _) = start(&["us"], v1::StreamSettings::default()).await;
    let (node, time) = (&nodes[0], clock.in_hours(1));
    publish(node, &[("a", "later", time), ("a", "now", 0)]).await;
    finish(node, "now").await;
    let (mut backups, stream) = (BackupServiceClient::new(node.channel.clone()), Some(stream_ref("jobs")));
    let mut restore =
        v1::RestoreQueueRequest { stream: stream.clone(), group: "copy".into(), ..Default::default() };
    let mut page = Some(v1::GroupStatePage::default());
    while page.is_some() {
        let request = v1::GetGroupStateRequest {
            stream: stream.clone(),
            group: "billing".into(),
            page,
            ..Default::default()
        };
        let response = backups.get_group_state(request).await.unwrap().into_inner();
        let state = response.state.unwrap();
        restore.done.extend(state.handled);
        restore.jobs.extend(state.jobs);
        page = response.next_page;
    }
    let create = v1::PutQueueRequest { stream, group: "copy".into(), ..Default::default() };
    queue_client(node).put_queue(create).await.unwrap();
    backups.restore_queue(restore).await.unwrap();
    assert_eq!(list(node, "copy", 0).await.unwrap(), [(0, time)]);
    clock.advance_hours(1);
    let job =
        receive_one(node, v1::ReceiveRequest { group: "copy".into(), max_events: 9, ..receive_request("a") })
            .await;
    assert_eq!(leased_value(&job), b"later");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn filter_skips_other_events_and_dead_letters_those_it_cannot_evaluate() {
    simulate!();
    let (nodes, clock, _) = start(&["us"], v1::StreamSettings::default()).await;
    let (node, later) = (&nodes[0], clock.in_hours(1));
    set_filter(node, "value.amount > 100").await;
    let (small, medium, large) = (r#"{"amount":1}"#, r#"{"amount":200}"#, r#"{"amount":900}"#);
    publish(node, &[("a", small, 0), ("a", "not JSON", later), ("a", medium, later), ("a", large, 0)]).await;
    finish(node, large).await;
    wait_for_counts(node, (2, 0, 0)).await;
    let status = explain(node, 0).await;
    assert_eq!(
        (status.state(), status.reason.as_str()),
        (State::Done, "the event does not match the queue's filter")
    );

    set_filter(node, "value.amount > 500").await;
    clock.advance_hours(1);
    assert_no_job(node).await;
    wait_for_counts(node, (0, 0, 0)).await;
    let status = explain(node, 1).await;
    assert!(status.state() == State::Dead && status.reason.contains("filter"), "{status:?}");
    wait_until("the dead letter is redriven", async || redrive_dead_letters(node, "").await == (1, 0)).await;
    finish(node, "not JSON").await;
}
