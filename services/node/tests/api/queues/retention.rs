//! Tests of queue operations on expired or trimmed events, and on dead letters from before a reset.

use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::{
    AddPartitionsToTxnRequest, EndTxnRequest, InitProducerIdRequest, TransactionalId,
};
use kafka_protocol::protocol::StrBytes;
use meridian_batch::set_transactional_flag;

use super::*;
use crate::kafka_client::{KafkaClient, add_kafka_listener, to_topic_name};

pub(super) async fn trim(node: &TestNode, stream: u64, first_kept_offset: u64) {
    let mut trim_cursor = Cursor::start(StreamId(stream));
    trim_cursor.set(Origin::first(RegionId(1)), Partition(0), Offset(first_kept_offset));
    let trim =
        v1::TrimStreamRequest { stream: Some(stream_ref("jobs")), before: trim_cursor.to_bytes().into() };
    node.streams().trim_stream(trim).await.unwrap();
}

async fn queue_counts(node: &TestNode) -> v1::QueueCounts {
    get_group(node).await.queue_counts.unwrap()
}

async fn reset_to_start(node: &TestNode) {
    let reset_target = Some(v1::GroupStart { from: Some(v1::group_start::From::Earliest(v1::Earliest {})) });
    let reset_request = v1::ResetGroupRequest {
        stream: Some(stream_ref("jobs")),
        group: "billing".into(),
        to: reset_target,
        dry_run: false,
    };
    group_client(node).reset_group(reset_request).await.unwrap();
}

async fn dead_letter_next_event(node: &TestNode, dead_letters: u64) {
    settle_event(
        queue_client(node),
        &receive_one(node, receive_request("a")).await,
        Outcome::Reject("never".into()),
    )
    .await
    .unwrap();
    wait_until("its dead letter is stored", async || {
        let group = get_group(node).await;
        group.queue_counts.unwrap().dead == dead_letters && group.lag.unwrap().events == 0
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn trimmed_jobs_count_as_lost_with_and_without_workers() {
    simulate!();
    let mut node = TestNode::start().await;
    let stream = node.create_stream("jobs", 1).await.id;
    node.publish_values("jobs", 0, &["before the queue", "dropped", "dropped too", "kept"]).await;
    trim(&node, stream, 1).await;
    put_queue(&node, v1::QueueSettings::default()).await;
    assert_eq!(queue_counts(&node).await.dropped, 0);

    trim(&node, stream, 3).await;
    assert_eq!(node.read_metric(r#"meridian_queue_lost_events{stream="jobs",group="billing"}"#).await, 2);
    assert_eq!((queue_counts(&node).await.dropped, queue_state_at_offset(&node, 1).await), (2, State::Lost));
    let cursor = Cursor::from_bytes(&get_group(&node).await.cursor).unwrap();
    assert_eq!(cursor.next(Origin::first(RegionId(1)), Partition(0)), Offset(3));
    let retained_job = receive_one(&node, receive_request("a")).await;
    assert_eq!(leased_value(&retained_job), b"kept");
    settle_event(queue_client(&node), &retained_job, Outcome::Done(true)).await.unwrap();

    node.request_stop();
    node.wait_stopped().await;
    node.restart().await;
    assert_eq!(
        (queue_state_at_offset(&node, 2).await, queue_state_at_offset(&node, 3).await),
        (State::Lost, State::Done)
    );
    assert_eq!(queue_counts(&node).await.dropped, 2);
    reset_to_start(&node).await;
    assert_eq!(queue_counts(&node).await.dropped, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dropped_event_is_redriven_from_its_dead_letter() {
    let node = TestNode::start().await;
    let stream = node.create_stream("jobs", 1).await.id;
    node.publish_values("jobs", 0, &["fails at first"]).await;
    dead_letter_next_event(&node, 1).await;
    trim(&node, stream, 1).await;
    assert_eq!(
        (queue_state_at_offset(&node, 0).await, redrive_dead_letters(&node, "").await),
        (State::Dead, (1, 0))
    );
    assert_eq!(queue_state_at_offset(&node, 0).await, State::Waiting);
    let redriven_job = receive_one(&node, receive_request("a")).await;
    let event = redriven_job.event.as_ref().unwrap();
    assert_eq!(
        (leased_value(&redriven_job), event.offset, event.headers.len()),
        (&b"fails at first"[..], 0, 0)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redrive_of_empty_dead_letter_counts_as_lost() {
    let node = TestNode::start().await;
    let stream = node.create_stream("jobs", 1).await.id;
    node.publish_values("jobs", 0, &["trimmed while leased"]).await;
    let leased_job =
        receive_one(&node, v1::ReceiveRequest { lease_ms: 600_000, ..receive_request("a") }).await;
    trim(&node, stream, 1).await;
    settle_event(queue_client(&node), &leased_job, Outcome::Reject("never".into())).await.unwrap();
    assert_eq!(queue_state_at_offset(&node, 0).await, State::Dead);
    wait_until("the redrive meets its letter", async || redrive_dead_letters(&node, "").await == (0, 1))
        .await;
    assert_eq!((queue_state_at_offset(&node, 0).await, queue_counts(&node).await.dropped), (State::Lost, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redrive_skips_jobs_redelivered_by_reset() {
    let node = TestNode::start().await;
    node.create_stream("jobs", 1).await;
    for dead_letters in 1..=2 {
        node.publish_values("jobs", 0, &["job"]).await;
        dead_letter_next_event(&node, dead_letters).await;
    }
    reset_to_start(&node).await;
    settle_event(queue_client(&node), &receive_one(&node, receive_request("a")).await, Outcome::Done(true))
        .await
        .unwrap();
    dead_letter_next_event(&node, 1).await;
    assert_eq!(
        (queue_state_at_offset(&node, 0).await, queue_state_at_offset(&node, 1).await),
        (State::Done, State::Dead)
    );
    assert_eq!(redrive_dead_letters(&node, "").await, (1, 0));
    assert_eq!(receive_one(&node, receive_request("a")).await.event.unwrap().offset, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aborted_transaction_is_not_counted_as_lost() {
    let node = TestNode::start_with(add_kafka_listener).await;
    let stream = node.create_stream("jobs", 1).await.id;
    put_queue(&node, v1::QueueSettings::default()).await;
    let mut client = KafkaClient::connect(&node).await;
    let id = TransactionalId(StrBytes::from_static_str("writer"));
    let init_producer_request = InitProducerIdRequest::default().with_transactional_id(Some(id.clone()));
    let producer = client.call(4, init_producer_request.with_transaction_timeout_ms(600_000)).await;
    let (producer, epoch) = (producer.producer_id, producer.producer_epoch);
    let partitions =
        AddPartitionsToTxnTopic::default().with_name(to_topic_name("jobs")).with_partitions(vec![0]);
    let add_partitions_request = AddPartitionsToTxnRequest::default()
        .with_v3_and_below_transactional_id(id.clone())
        .with_v3_and_below_producer_id(producer)
        .with_v3_and_below_producer_epoch(epoch)
        .with_v3_and_below_topics(vec![partitions]);
    client.call(3, add_partitions_request).await;
    let batch = set_transactional_flag(batch_of(&["x", "y"], Some((producer.0, epoch, 0))));
    assert_eq!(client.produce("jobs", batch, 60_000).await, Ok(0));
    let end_txn_request = EndTxnRequest::default().with_transactional_id(id).with_producer_id(producer);
    assert_eq!(
        client.call(3, end_txn_request.with_producer_epoch(epoch).with_committed(false)).await.error_code,
        0
    );
    wait_until("the queue has passed the events and the marker", async || {
        let cursor = Cursor::from_bytes(&get_group(&node).await.cursor).unwrap();
        cursor.next(Origin::first(RegionId(1)), Partition(0)) == Offset(3)
    })
    .await;
    node.publish_values("jobs", 0, &["lost"]).await;
    trim(&node, stream, 4).await;
    assert_eq!(queue_counts(&node).await.dropped, 1);
}
