//! Tests of the work queue API.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use meridian_node::config::{ByteSize, ConfigDuration};
use meridian_types::limits::{EVENT_BYTES, MESSAGE_BYTES_LABEL};
use meridian_types::{Cursor, Offset, Origin, Partition, RegionId, StreamId};
use meridian_wire::v1::get_queued_event_response::State;
use meridian_wire::v1::group_service_client::GroupServiceClient;
use meridian_wire::v1::queue_service_client::QueueServiceClient;
use meridian_wire::v1::settlement::Outcome;
use meridian_wire::v1::subscribe_response::Response;
use meridian_wire::{ApiError, Reason, v1};
use tokio::sync::Barrier;
use tonic::transport::Channel;

use crate::support::*;

mod delivery_times;
mod handover;
mod majority_lease;
mod order;
mod regions;
mod retention;
mod share_groups;
mod teams;

const MAX_WAIT_MS: u64 = 20_000;

fn queue_client(node: &TestNode) -> QueueServiceClient<Channel> {
    QueueServiceClient::new(node.channel.clone())
}

fn group_client(node: &TestNode) -> GroupServiceClient<Channel> {
    GroupServiceClient::new(node.channel.clone())
}

/// A request that waits for one event.
fn receive_request(worker: &str) -> v1::ReceiveRequest {
    v1::ReceiveRequest {
        stream: Some(stream_ref("jobs")),
        group: "billing".into(),
        worker: worker.into(),
        max_events: 1,
        wait_ms: MAX_WAIT_MS,
        ..v1::ReceiveRequest::default()
    }
}

async fn receive(
    mut queues: QueueServiceClient<Channel>,
    request: v1::ReceiveRequest,
) -> Result<Vec<v1::LeasedEvent>, ApiError> {
    let response =
        tokio::time::timeout(TEST_TIMEOUT, queues.receive(request)).await.expect("a response in time");
    response.map(|response| response.into_inner().events).map_err(api_error)
}

async fn receive_one(node: &TestNode, request: v1::ReceiveRequest) -> v1::LeasedEvent {
    let mut events = receive(queue_client(node), request).await.unwrap();
    assert_eq!(events.len(), 1);
    events.remove(0)
}

async fn settle_event(
    mut queues: QueueServiceClient<Channel>,
    leased_event: &v1::LeasedEvent,
    outcome: Outcome,
) -> Result<(), ApiError> {
    let settlement = v1::Settlement { lease: leased_event.lease.clone(), outcome: Some(outcome) };
    let request = v1::SettleRequest {
        stream: Some(stream_ref("jobs")),
        group: "billing".into(),
        settlements: vec![settlement],
        ..v1::SettleRequest::default()
    };
    let response = queues.settle(request).await.map_err(api_error)?.into_inner();
    let [settle_result] = &response.leases[..] else {
        panic!("expected one result per settlement: {response:?}")
    };
    settle_result.error.as_ref().map_or(Ok(()), |error| Err(ApiError::from_message(error)))
}

async fn put_queue(node: &TestNode, settings: v1::QueueSettings) -> v1::PutQueueResponse {
    let request = v1::PutQueueRequest {
        stream: Some(stream_ref("jobs")),
        group: "billing".into(),
        settings: Some(settings),
        ..v1::PutQueueRequest::default()
    };
    queue_client(node).put_queue(request).await.unwrap().into_inner()
}

async fn get_group(node: &TestNode) -> v1::Group {
    let request = v1::GetGroupRequest { stream: Some(stream_ref("jobs")), group: "billing".into() };
    group_client(node).get_group(request).await.unwrap().into_inner().group.unwrap()
}

async fn get_queued_event(node: &TestNode, leased_event: &v1::LeasedEvent) -> v1::GetQueuedEventResponse {
    let request = v1::GetQueuedEventRequest {
        stream: Some(stream_ref("jobs")),
        group: "billing".into(),
        lane: leased_event.lane,
        offset: leased_event.event.as_ref().unwrap().offset,
    };
    queue_client(node).get_queued_event(request).await.unwrap().into_inner()
}

fn leased_value(leased_event: &v1::LeasedEvent) -> &[u8] {
    leased_event.event.as_ref().unwrap().value.as_deref().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_workers_handle_each_job_once() {
    let node = TestNode::start().await;
    node.create_stream("jobs", 3).await;
    for partition in 0..3 {
        // Publish a partition's jobs as one batch, to show that the queue still leases each event separately.
        let job_event =
            |job| v1::Event { partition: Some(partition), ..event_with_value(&format!("{partition}/{job}")) };
        node.publish(publish_request("jobs", (0..40).map(job_event).collect())).await.unwrap();
    }
    let (barrier, settled_count) = (Arc::new(Barrier::new(6)), Arc::new(AtomicUsize::new(0)));
    let workers = (0..6).map(|number| {
        let (queues, barrier, settled_count) = (queue_client(&node), barrier.clone(), settled_count.clone());
        tokio::spawn(async move {
            let mut handled_jobs = Vec::new();
            while settled_count.load(Ordering::Relaxed) < 120 {
                let request =
                    v1::ReceiveRequest { wait_ms: 100, ..receive_request(&format!("worker-{number}")) };
                let Some(leased_event) = receive(queues.clone(), request).await.unwrap().pop() else {
                    continue;
                };
                if handled_jobs.is_empty() {
                    // Wait until every worker has a job before any is settled.
                    tokio::time::timeout(TEST_TIMEOUT, barrier.wait()).await.expect("six workers have a job");
                }
                assert_eq!(leased_event.tries, 1);
                handled_jobs.push(leased_value(&leased_event).to_vec());
                settle_event(queues.clone(), &leased_event, Outcome::Done(true)).await.unwrap();
                settled_count.fetch_add(1, Ordering::Relaxed);
            }
            handled_jobs
        })
    });
    let workers: Vec<_> = workers.collect();
    let mut handled_jobs = Vec::new();
    for worker in workers {
        handled_jobs.extend(worker.await.unwrap());
    }
    assert_eq!(handled_jobs.len(), 120);
    assert_eq!(handled_jobs.into_iter().collect::<BTreeSet<_>>().len(), 120, "none twice");
    let group = get_group(&node).await;
    assert_eq!((group.lag.unwrap().events, group.members.len()), (0, 0));
    assert_eq!(group.queue_counts, Some(v1::QueueCounts::default()));
    assert_eq!(group.queue.unwrap().dead_letters, "jobs.billing.dead");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn short_lease_expires_and_long_lease_survives_restart() {
    simulate!();
    let mut node = TestNode::start().await;
    node.create_stream("jobs", 1).await;
    node.publish_values("jobs", 0, &["long", "done", "short"]).await;
    let long_lease_job =
        receive_one(&node, v1::ReceiveRequest { lease_ms: 600_000, ..receive_request("a") }).await;
    let completed_job = receive_one(&node, receive_request("a")).await;
    settle_event(queue_client(&node), &completed_job, Outcome::Done(true)).await.unwrap();
    let short_lease_job =
        receive_one(&node, v1::ReceiveRequest { lease_ms: 1_000, ..receive_request("a") }).await;
    assert_eq!(
        (leased_value(&long_lease_job), leased_value(&completed_job), leased_value(&short_lease_job)),
        (&b"long"[..], &b"done"[..], &b"short"[..])
    );
    let redelivered_job = receive_one(&node, receive_request("b")).await;
    assert_eq!((leased_value(&redelivered_job), redelivered_job.tries), (&b"short"[..], 2));
    let expired_settle_result =
        settle_event(queue_client(&node), &short_lease_job, Outcome::Done(true)).await;
    assert_reason(expired_settle_result, Reason::LeaseLost, "it is another's");
    settle_event(queue_client(&node), &redelivered_job, Outcome::Done(true)).await.unwrap();

    node.request_stop();
    node.wait_stopped().await;
    node.restart().await;
    let job_state = get_queued_event(&node, &long_lease_job).await;
    assert_eq!((job_state.state(), job_state.worker.as_str()), (State::Leased, "a"));
    node.publish_values("jobs", 0, &["new"]).await;
    let new_job = receive_one(&node, receive_request("b")).await;
    assert_eq!(leased_value(&new_job), b"new", "what is done or leased does not come again");
    settle_event(queue_client(&node), &long_lease_job, Outcome::Done(true)).await.unwrap();
    settle_event(queue_client(&node), &new_job, Outcome::Done(true)).await.unwrap();
    assert_eq!(get_group(&node).await.lag.unwrap().events, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queue_resumes_after_restart_without_requests() {
    simulate!();
    let mut node = TestNode::start().await;
    node.create_stream("jobs", 1).await;
    node.create_stream("dead", 1).await;
    put_queue(&node, v1::QueueSettings { max_tries: 1, dead_letters: "dead".into(), ..Default::default() })
        .await;
    node.publish_values("jobs", 0, &["never settled"]).await;
    // The lease must last longer than the node takes to stop.
    receive_one(&node, v1::ReceiveRequest { lease_ms: 5_000, ..receive_request("a") }).await;
    node.request_stop();
    node.wait_stopped().await;
    node.restart().await;
    wait_until("its last try is over", async || read_all(&node, "dead").await.len() == 1).await;
}

/// Reads all events of a stream.
async fn read_all(node: &TestNode, stream: &str) -> Vec<v1::StoredEvent> {
    let subscribe_start = v1::SubscribeStart {
        stream: Some(stream_ref(stream)),
        format: v1::subscribe_start::Format::Events.into(),
        ..v1::SubscribeStart::default()
    };
    let mut responses = node.events().read(subscribe_start).await.unwrap().into_inner();
    let mut stored_events = Vec::new();
    loop {
        let response =
            tokio::time::timeout(TEST_TIMEOUT, responses.message()).await.expect("a response in time");
        match response.unwrap().expect("the stream stays open").response.unwrap() {
            Response::Events(events) => stored_events.extend(events.events),
            Response::Mark(mark) if mark.caught_up => return stored_events,
            _ => {}
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_letters_large_event_intact() {
    let node = TestNode::start().await;
    let labels = [(MESSAGE_BYTES_LABEL.to_owned(), (3 * EVENT_BYTES).to_string())].into();
    let settings = Some(v1::StreamSettings { partitions: 1, labels, ..v1::StreamSettings::default() });
    let request = v1::CreateStreamRequest { stream: Some(stream_ref("jobs")), settings, timeout_ms: 0 };
    node.streams().create_stream(request).await.unwrap();
    put_queue(&node, v1::QueueSettings::default()).await;
    node.publish(publish_request("jobs", vec![event_with_value(&"x".repeat(2 * EVENT_BYTES))]))
        .await
        .unwrap();
    let leased_event = receive_one(&node, receive_request("a")).await;
    settle_event(queue_client(&node), &leased_event, Outcome::Reject("too much".into())).await.unwrap();
    wait_until("it is in the dead letters", async || {
        let group = get_group(&node).await;
        group.lag.unwrap().events == 0 && group.queue_counts.unwrap().dead == 1
    })
    .await;
    let dead_letters = read_all(&node, "jobs.billing.dead").await;
    assert_eq!(
        (dead_letters.len(), dead_letters[0].value.as_deref().map(<[u8]>::len)),
        (1, Some(2 * EVENT_BYTES))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_jobs_are_dead_lettered_once_and_redriven() {
    let node = TestNode::start().await;
    node.create_stream("jobs", 1).await;
    let settings = v1::QueueSettings { max_tries: 2, retry_after_ms: 1, ..v1::QueueSettings::default() };
    assert!(!put_queue(&node, settings.clone()).await.existed);
    assert!(put_queue(&node, settings).await.existed);
    node.publish_values("jobs", 0, &["fails", "impossible"]).await;
    for tries in 1..=2 {
        let mut leased_event = receive_one(&node, receive_request("a")).await;
        if leased_value(&leased_event) == b"impossible" {
            // The job with the value `impossible` is delivered while the other job waits for its retry. Reject it
            // permanently.
            settle_event(queue_client(&node), &leased_event, Outcome::Reject("no such customer".into()))
                .await
                .unwrap();
            leased_event = receive_one(&node, receive_request("a")).await;
        }
        assert_eq!((leased_value(&leased_event), leased_event.tries), (&b"fails"[..], tries));
        let give_back = v1::GiveBack { reason: "the bank is closed".into(), ..v1::GiveBack::default() };
        settle_event(queue_client(&node), &leased_event, Outcome::GiveBack(give_back)).await.unwrap();
    }
    if queue_state_at_offset(&node, 1).await != State::Dead {
        let leased_event = receive_one(&node, receive_request("a")).await;
        settle_event(queue_client(&node), &leased_event, Outcome::Reject("no such customer".into()))
            .await
            .unwrap();
    }
    wait_until("both are in the dead letters", async || {
        let group = get_group(&node).await;
        group.lag.unwrap().events == 0 && group.queue_counts.unwrap().dead == 2
    })
    .await;
    let dead_letters = read_all(&node, "jobs.billing.dead").await;
    let header_value = |dead_letter: &v1::StoredEvent, key: &str| {
        let header = dead_letter.headers.iter().find(|header| header.key == key).expect("a header");
        String::from_utf8(header.value.clone().unwrap().to_vec()).unwrap()
    };
    let actual_dead_letters: BTreeSet<_> = dead_letters
        .iter()
        .map(|dead_letter| {
            let actual_dead_letters = ["offset", "tries", "reason"]
                .map(|field| header_value(dead_letter, &format!("meridian-dead-{field}")));
            (dead_letter.value.clone().unwrap().to_vec(), actual_dead_letters)
        })
        .collect();
    let expected_dead_letters = [
        (b"fails".to_vec(), ["0", "2", "the bank is closed"].map(str::to_owned)),
        (b"impossible".to_vec(), ["1", "1", "no such customer"].map(str::to_owned)),
    ];
    assert_eq!((dead_letters.len(), actual_dead_letters), (2, BTreeSet::from(expected_dead_letters)));
    assert_eq!(
        (queue_state_at_offset(&node, 0).await, queue_state_at_offset(&node, 1).await),
        (State::Dead, State::Dead)
    );

    assert_eq!(redrive_dead_letters(&node, "one").await, (2, 0));
    assert_eq!(redrive_dead_letters(&node, "one").await, (2, 0), "it is the same call");
    for _ in 0..2 {
        let leased_event = receive_one(&node, receive_request("a")).await;
        assert_eq!(leased_event.tries, 1);
        settle_event(queue_client(&node), &leased_event, Outcome::Done(true)).await.unwrap();
    }
    assert_eq!(redrive_dead_letters(&node, "").await, (0, 0), "each letter is driven once");
    assert_eq!(get_group(&node).await.queue_counts, Some(v1::QueueCounts::default()));
    assert_eq!(queue_state_at_offset(&node, 0).await, State::Done);
}

/// Redrives the queue's dead letters. Returns the number of events redriven and the number no longer retained.
async fn redrive_dead_letters(node: &TestNode, call_id: &'static str) -> (u32, u32) {
    let request = v1::RedriveRequest {
        stream: Some(stream_ref("jobs")),
        group: "billing".into(),
        call_id: call_id.into(),
        ..v1::RedriveRequest::default()
    };
    let response = queue_client(node).redrive(request).await.unwrap().into_inner();
    (response.redriven, response.gone)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redrives_from_all_dead_letter_streams_until_deleted() {
    simulate!();
    let node = TestNode::start().await;
    node.create_stream("jobs", 1).await;
    node.publish_values("jobs", 0, &["a", "b"]).await;
    let has_counts = async |events: u64, dead: u64, lost: u64| {
        let group = get_group(&node).await;
        let queue_counts = group.queue_counts.unwrap();
        (group.lag.unwrap().events, queue_counts.dead, queue_counts.lost) == (events, dead, lost)
    };
    for (dead, stream) in (1..).zip(["one", "two"]) {
        node.create_stream(stream, 1).await;
        put_queue(&node, v1::QueueSettings { dead_letters: stream.into(), ..Default::default() }).await;
        let leased_event = receive_one(&node, receive_request("a")).await;
        settle_event(queue_client(&node), &leased_event, Outcome::Reject("never".into())).await.unwrap();
        wait_until("it is in the dead letters", async || has_counts(2 - dead, dead, 0).await).await;
    }
    assert_eq!(
        (queue_state_at_offset(&node, 0).await, queue_state_at_offset(&node, 1).await),
        (State::Dead, State::Dead)
    );
    assert_eq!(redrive_dead_letters(&node, "").await, (2, 0), "of both streams");

    let (first_job, second_job) =
        (receive_one(&node, receive_request("a")).await, receive_one(&node, receive_request("a")).await);
    settle_event(queue_client(&node), &first_job, Outcome::Done(true)).await.unwrap();
    settle_event(queue_client(&node), &second_job, Outcome::Reject("never".into())).await.unwrap();
    wait_until("one is dead again", async || {
        read_all(&node, "two").await.len() == 2 && has_counts(0, 1, 0).await
    })
    .await;
    let delete_request = v1::DeleteStreamRequest { stream: Some(stream_ref("two")), ..Default::default() };
    node.streams().delete_stream(delete_request).await.unwrap();
    wait_until("its letter is gone", async || has_counts(0, 0, 1).await).await;
    node.create_stream("two", 1).await;
    assert_eq!(redrive_dead_letters(&node, "").await, (0, 0));
    assert!(has_counts(0, 0, 0).await, "nobody has to hear of it again");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn trimmed_dead_letters_are_not_counted() {
    let retention_check_interval = ConfigDuration::from_millis(100);
    let node =
        TestNode::start_with(|config| config.storage.retention_check_every = retention_check_interval).await;
    node.create_stream("jobs", 1).await;
    let dead_letter_stream = StreamId(node.create_stream("dead", 1).await.id);
    put_queue(&node, v1::QueueSettings { dead_letters: "dead".into(), ..Default::default() }).await;
    node.publish_values("jobs", 0, &["a", "b"]).await;
    for count in 1..=2 {
        let leased_event = receive_one(&node, receive_request("a")).await;
        settle_event(queue_client(&node), &leased_event, Outcome::Reject("never".into())).await.unwrap();
        // Keep each dead letter in its own batch, because trims delete whole batches.
        wait_until("it is in the dead letters", async || read_all(&node, "dead").await.len() == count).await;
    }
    for (first_kept_offset, remaining_count) in [(1, 1), (2, 0)] {
        let mut trim_cursor = Cursor::start(dead_letter_stream);
        trim_cursor.set(Origin::first(RegionId(1)), Partition(0), Offset(first_kept_offset));
        let trim_request =
            v1::TrimStreamRequest { stream: Some(stream_ref("dead")), before: trim_cursor.to_bytes().into() };
        node.streams().trim_stream(trim_request).await.unwrap();
        wait_until("a letter is gone", async || {
            get_group(&node).await.queue_counts.unwrap().dead == remaining_count
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_worker_is_notified_of_stream_deletion() {
    simulate!();
    let node = TestNode::start().await;
    node.create_stream("jobs", 1).await;
    put_queue(&node, v1::QueueSettings::default()).await;
    let pending_receive = tokio::spawn(receive(queue_client(&node), receive_request("a")));
    // Let the request start waiting before the stream is deleted.
    tokio::time::sleep(Duration::from_millis(500)).await;
    let delete_request = v1::DeleteStreamRequest { stream: Some(stream_ref("jobs")), ..Default::default() };
    node.streams().delete_stream(delete_request).await.unwrap();
    assert_reason(pending_receive.await.unwrap(), Reason::StreamNotFound, "it would wait for long");
    node.create_stream("jobs", 1).await;
    node.publish_values("jobs", 0, &["new"]).await;
    assert_eq!(leased_value(&receive_one(&node, receive_request("a")).await), b"new");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_overload_until_memory_is_freed() {
    let node = TestNode::start_with(|config| config.limits.group_bytes = ByteSize::from_mib(1)).await;
    node.create_stream("jobs", 1).await;
    node.create_stream("more", 1).await;
    let backlog_events = vec![event_with_value(&"x".repeat(1_000)); 2_000];
    node.publish(publish_request("jobs", backlog_events)).await.unwrap();
    let leased_event = receive_one(&node, receive_request("a")).await;
    let receive_from_second_stream = || {
        let request =
            v1::ReceiveRequest { stream: Some(stream_ref("more")), wait_ms: 0, ..receive_request("a") };
        receive(queue_client(&node), request)
    };
    wait_until("one queue has read ahead as much as there is room for", async || {
        receive_from_second_stream().await.is_err()
    })
    .await;
    let error = assert_reason(
        receive_from_second_stream().await,
        Reason::Overloaded,
        "there is no room for another one",
    );
    assert!(error.message.contains("limits.group_bytes"), "{error}");

    settle_event(queue_client(&node), &leased_event, Outcome::Done(true)).await.unwrap();
    let delete_call = v1::DeleteGroupRequest { stream: Some(stream_ref("jobs")), group: "billing".into() };
    group_client(&node).delete_group(delete_call).await.unwrap();
    node.publish_values("more", 0, &["at last"]).await;
    wait_until("there is room again", async || {
        receive_from_second_stream().await.is_ok_and(|events| !events.is_empty())
    })
    .await;
}

/// The queue state of the event at `offset` in partition 0.
async fn queue_state_at_offset(node: &TestNode, offset: u64) -> State {
    let origin = Some(v1::Origin { region: 1, incarnation: 1 });
    let request = v1::GetQueuedEventRequest {
        stream: Some(stream_ref("jobs")),
        group: "billing".into(),
        lane: Some(v1::Lane { stream_id: 0, partition: 0, origin }),
        offset,
    };
    queue_client(node).get_queued_event(request).await.unwrap().into_inner().state()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_mixing_queues_and_consumer_groups() {
    let node = TestNode::start().await;
    node.create_stream("jobs", 1).await;
    put_queue(&node, v1::QueueSettings::default()).await;
    let heartbeat_request = |group: &str| v1::HeartbeatRequest {
        stream: Some(stream_ref("jobs")),
        group: group.into(),
        member: "m".into(),
        ..v1::HeartbeatRequest::default()
    };
    let result = group_client(&node).heartbeat(heartbeat_request("billing")).await.map_err(api_error);
    let error = assert_reason(result, Reason::InvalidArgument, "it is a queue");
    assert!(error.message.contains("work queue"), "{error}");
    group_client(&node).heartbeat(heartbeat_request("mail")).await.unwrap();
    let result =
        receive(queue_client(&node), v1::ReceiveRequest { group: "mail".into(), ..receive_request("a") })
            .await;
    let error = assert_reason(result, Reason::InvalidArgument, "it is a consumer group");
    assert!(error.message.contains("consumer group"), "{error}");
    for (field, invalid_request) in [
        ("wait_ms", v1::ReceiveRequest { wait_ms: MAX_WAIT_MS + 1, ..receive_request("a") }),
        ("max_events", v1::ReceiveRequest { max_events: 1_001, ..receive_request("a") }),
        ("lease_ms", v1::ReceiveRequest { lease_ms: 1, ..receive_request("a") }),
    ] {
        let error = assert_reason(
            receive(queue_client(&node), invalid_request).await,
            Reason::InvalidArgument,
            field,
        );
        assert!(error.message.contains(field), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cannot_delete_queue_with_waiting_worker() {
    let node = TestNode::start().await;
    node.create_stream("jobs", 1).await;
    let pending_receive = tokio::spawn(receive(queue_client(&node), receive_request("a")));
    let get_group_request =
        || v1::GetGroupRequest { stream: Some(stream_ref("jobs")), group: "billing".into() };
    wait_until("the worker has made it", async || {
        group_client(&node).get_group(get_group_request()).await.is_ok()
    })
    .await;
    let request = || v1::DeleteGroupRequest { stream: Some(stream_ref("jobs")), group: "billing".into() };
    let try_delete_queue =
        async || group_client(&node).delete_group(request()).await.map(drop).map_err(api_error);
    assert_reason(try_delete_queue().await, Reason::GroupInUse, "the queue would start over");
    pending_receive.abort();
    wait_until("the worker has ended", async || try_delete_queue().await.is_ok()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn skips_trimmed_jobs_and_reset_counts_redriven() {
    let node = TestNode::start().await;
    let stream = node.create_stream("jobs", 1).await.id;
    node.publish_values("jobs", 0, &["first", "read ahead"]).await;
    settle_event(queue_client(&node), &receive_one(&node, receive_request("a")).await, Outcome::Done(true))
        .await
        .unwrap();
    let mut trim_cursor = Cursor::start(StreamId(stream));
    trim_cursor.set(Origin::first(RegionId(1)), Partition(0), Offset(2));
    let trim_request =
        v1::TrimStreamRequest { stream: Some(stream_ref("jobs")), before: trim_cursor.to_bytes().into() };
    node.streams().trim_stream(trim_request).await.unwrap();
    node.publish_values("jobs", 0, &["new"]).await;
    let new_job = receive_one(&node, receive_request("a")).await;
    assert_eq!(leased_value(&new_job), b"new");

    settle_event(queue_client(&node), &new_job, Outcome::Reject("no".into())).await.unwrap();
    let make_redrive_request = || v1::RedriveRequest {
        stream: Some(stream_ref("jobs")),
        group: "billing".into(),
        ..Default::default()
    };
    wait_until("the dead letter is redriven", async || {
        queue_client(&node).redrive(make_redrive_request()).await.unwrap().into_inner().redriven == 1
    })
    .await;
    let reset_target = Some(v1::GroupStart { from: Some(v1::group_start::From::Latest(v1::Latest {})) });
    let reset_request = v1::ResetGroupRequest {
        stream: Some(stream_ref("jobs")),
        group: "billing".into(),
        to: reset_target,
        dry_run: true,
    };
    assert_eq!(group_client(&node).reset_group(reset_request).await.unwrap().into_inner().skipped, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn contract_applies_to_neither_dead_letters_nor_redriven_events() {
    let node = TestNode::start().await;
    node.create_stream("jobs", 1).await;
    node.create_stream("jobs.billing.dead", 1).await;
    node.publish_values("jobs", 0, &["no schema id"]).await;
    let mut schemas = v1::schema_service_client::SchemaServiceClient::new(node.channel.clone());
    for stream in ["jobs", "jobs.billing.dead"] {
        let contract =
            v1::StreamContract { value_enforcement: v1::SchemaEnforcement::Id.into(), ..Default::default() };
        let request =
            v1::PutStreamContractRequest { stream: Some(stream_ref(stream)), contract: Some(contract) };
        schemas.put_stream_contract(request).await.unwrap();
        let result = node.publish_batch(batch_request(stream, 0, batch_of(&["no schema id"], None))).await;
        assert_reason(result, Reason::BadBatch, stream);
    }
    let job = receive_one(&node, receive_request("a")).await;
    settle_event(queue_client(&node), &job, Outcome::Reject("unreadable".into())).await.unwrap();
    wait_until("the dead letter is redriven", async || redrive_dead_letters(&node, "").await == (1, 0)).await;
    assert_eq!(node.end_offset("jobs.billing.dead", 0).await, 1);
    assert_eq!(leased_value(&receive_one(&node, receive_request("a")).await), b"no schema id");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_letter_stream_inherits_the_schema_context() {
    let node = TestNode::start().await;
    node.create_stream("jobs", 1).await;
    node.publish_values("jobs", 0, &["job"]).await;
    let mut schemas = v1::schema_service_client::SchemaServiceClient::new(node.channel.clone());
    let subjects = v1::StreamContract { value_subject: ":.staging:jobs-value".into(), ..Default::default() };
    let contract =
        v1::StreamContract { value_enforcement: v1::SchemaEnforcement::Id.into(), ..subjects.clone() };
    let request = v1::PutStreamContractRequest { stream: Some(stream_ref("jobs")), contract: Some(contract) };
    schemas.put_stream_contract(request).await.unwrap();
    let job = receive_one(&node, receive_request("a")).await;
    settle_event(queue_client(&node), &job, Outcome::Reject("unreadable".into())).await.unwrap();
    wait_until("the dead letter is redriven", async || redrive_dead_letters(&node, "").await == (1, 0)).await;
    let request = v1::GetStreamContractRequest { stream: Some(stream_ref("jobs.billing.dead")) };
    assert_eq!(schemas.get_stream_contract(request).await.unwrap().into_inner().contract, Some(subjects));
}
