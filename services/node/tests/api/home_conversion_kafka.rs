//! Tests what Kafka clients see when an ordinary stream becomes a home stream.

use std::cell::Cell;
use std::time::Duration;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::offset_for_leader_epoch_request::{
    OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use kafka_protocol::messages::{
    AddPartitionsToTxnRequest, EndTxnRequest, GroupId, InitProducerIdRequest, LeaveGroupRequest,
    MetadataRequest, OffsetCommitRequest, OffsetFetchRequest, OffsetForLeaderEpochRequest, TransactionalId,
};
use meridian_batch::set_transactional_flag;
use meridian_wire::v1;

use crate::home_conversion::{STREAM, convert, convert_to, cursor, start};
use crate::homes::{read, subscribe};
use crate::kafka_client::{KafkaClient, to_topic_name};
use crate::kafka_groups::join_group;
use crate::subscribe::from_earliest;
use crate::support::*;

const LATEST: i64 = -1;
const NO_EPOCH: i32 = -1;
/// The leader epoch of an ordinary stream.
const OLD_EPOCH: i32 = 1;

/// Starts us and eu, which have each written three batches and mirrored those of the other.
async fn start_with_events() -> (Vec<TestNode>, KafkaClient, KafkaClient) {
    let nodes = start(&["us", "eu"]).await;
    for node in nodes.iter().cycle().take(6) {
        node.publish_values(STREAM, 0, &["old"]).await;
    }
    for node in &nodes {
        read(&mut subscribe(node, from_earliest()).await, 6).await;
    }
    let (us, eu) = (KafkaClient::connect(&nodes[0]).await, KafkaClient::connect(&nodes[1]).await);
    (nodes, us, eu)
}

async fn commit(kafka: &mut KafkaClient, group: &'static str, topic: &'static str, offset: i64, epoch: i32) {
    let partition = OffsetCommitRequestPartition::default()
        .with_committed_offset(offset)
        .with_committed_leader_epoch(epoch);
    let topic =
        OffsetCommitRequestTopic::default().with_name(to_topic_name(topic)).with_partitions(vec![partition]);
    let request =
        OffsetCommitRequest::default().with_group_id(GroupId(group.into())).with_topics(vec![topic]);
    assert_eq!(kafka.call(7, request).await.topics[0].partitions[0].error_code, 0);
}

async fn committed(kafka: &mut KafkaClient, group: &'static str, topic: &'static str) -> i64 {
    let topic =
        OffsetFetchRequestTopic::default().with_name(to_topic_name(topic)).with_partition_indexes(vec![0]);
    let request =
        OffsetFetchRequest::default().with_group_id(GroupId(group.into())).with_topics(Some(vec![topic]));
    kafka.call(7, request).await.topics[0].partitions[0].committed_offset
}

async fn end_of_old_epoch(kafka: &mut KafkaClient) -> i64 {
    let partition = OffsetForLeaderPartition::default().with_leader_epoch(OLD_EPOCH);
    let topic =
        OffsetForLeaderTopic::default().with_topic(to_topic_name(STREAM)).with_partitions(vec![partition]);
    kafka.call(3, OffsetForLeaderEpochRequest::default().with_topics(vec![topic])).await.topics[0].partitions
        [0]
    .end_offset
}

/// Returns the names and ids of the stream's listed topics.
async fn listed_topics(kafka: &mut KafkaClient) -> Vec<(String, u128)> {
    let topics = kafka.call(12, MetadataRequest::default().with_topics(None)).await.topics.into_iter();
    let topics = topics.map(|topic| (topic.name.unwrap().as_str().to_owned(), topic.topic_id.as_u128()));
    topics.filter(|(name, _)| name.ends_with(STREAM)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn home_keeps_its_offsets_and_prefixed_topics_stay_readable() {
    simulate!();
    let (nodes, mut us, mut eu) = start_with_events().await;
    let mut topics = listed_topics(&mut us).await;
    topics.retain(|(name, _)| name == STREAM);
    let change = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        convert(&nodes[0], "us").await.unwrap();
        assert_eq!(eu.produce(STREAM, batch_of(&["new"], None), 30_000).await, Ok(6));
    };
    // A fetch that is waiting must not return the new event at its lane offset.
    let (waiting, ()) = tokio::join!(Box::pin(us.fetch(STREAM, 3)), Box::pin(change));
    assert_eq!(waiting, Err(ResponseError::NotLeaderOrFollower));
    for kafka in [&mut us, &mut eu] {
        assert_eq!(kafka.fetch(STREAM, 6).await, Ok(vec![6]));
        assert_eq!(kafka.fetch(STREAM, 3).await.unwrap()[..3], [3, 4, 5]);
        assert_eq!(kafka.fetch("eu.orders", 1).await, Ok(vec![1, 2]));
        assert_eq!(kafka.fetch("us.orders", 2).await, Ok(vec![2, 3]));
        assert_eq!(kafka.offset_at("eu.orders", LATEST).await, 3);
        assert_eq!(listed_topics(kafka).await, topics);
    }
    assert!(end_of_old_epoch(&mut us).await >= 3);
    assert_eq!(end_of_old_epoch(&mut eu).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn groups_continue_at_their_first_unread_event() {
    simulate!();
    let (nodes, mut us, mut eu) = start_with_events().await;
    commit(&mut us, "home", STREAM, 2, OLD_EPOCH).await;
    commit(&mut eu, "local", STREAM, 1, OLD_EPOCH).await;
    commit(&mut eu, "both", STREAM, 2, NO_EPOCH).await;
    commit(&mut eu, "both", "us.orders", 1, NO_EPOCH).await;
    convert(&nodes[0], "us").await.unwrap();
    assert_eq!(committed(&mut us, "home", STREAM).await, 2);
    assert_eq!(committed(&mut eu, "local", STREAM).await, 0, "it has not read the events of us");
    assert_eq!(committed(&mut eu, "both", STREAM).await, 1);
    assert_eq!(committed(&mut eu, "both", "eu.orders").await, 2);
    commit(&mut eu, "both", "us.orders", 3, NO_EPOCH).await;
    assert_eq!(committed(&mut eu, "both", STREAM).await, 5);
    // A delayed commit still refers to the lane of eu, and a new one to the whole stream.
    for (epoch, expected) in [(OLD_EPOCH, 4), (NO_EPOCH, 1)] {
        commit(&mut eu, "both", STREAM, 1, epoch).await;
        assert_eq!(committed(&mut eu, "both", STREAM).await, expected);
    }
    for (start, expected) in [(2, 2), (3, 4)] {
        let before = cursor(&nodes[1], start, 0).await;
        let request = v1::TrimStreamRequest { stream: Some(stream_ref(STREAM)), before };
        nodes[1].streams().trim_stream(request).await.unwrap();
        assert_eq!(committed(&mut eu, "local", STREAM).await, expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_events_of_another_region_are_reported_once_and_reset_no_consumer() {
    simulate!();
    let (nodes, mut us, mut eu) = start_with_events().await;
    nodes[0].publish_values(STREAM, 0, &["retained"]).await;
    let request =
        v1::TrimStreamRequest { stream: Some(stream_ref(STREAM)), before: cursor(&nodes[0], 3, 2).await };
    nodes[0].streams().trim_stream(request).await.unwrap();
    convert(&nodes[0], "us").await.unwrap();
    // The segment of eu starts at 4, where a consumer in the home has missed nothing of its topic.
    assert_eq!(us.fetch(STREAM, 4).await, Ok(vec![6]));
    assert_eq!(us.fetch(STREAM, 5).await, Err(ResponseError::UnknownServerError));
    assert_eq!(us.fetch(STREAM, 5).await, Ok(vec![6]));
    assert_eq!(us.fetch(STREAM, 2).await, Err(ResponseError::OffsetOutOfRange));
    assert_eq!(nodes[0].read_metric("meridian_expired_history_skips_total").await, 3);
    // A group of eu can start at the first offset, where it has missed nothing of its topic.
    assert_eq!(eu.fetch(STREAM, 0).await.unwrap()[0], 3);
    // Offset 2 was valid in eu before the conversion, and its own expired events start at 4.
    for (offset, next) in [(2, 3), (4, 6)] {
        assert_eq!(eu.fetch(STREAM, offset).await, Err(ResponseError::UnknownServerError));
        assert_eq!(eu.fetch(STREAM, offset).await.unwrap()[0], next);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_group_outside_the_home_prevents_the_conversion() {
    simulate!();
    let (nodes, mut us, mut eu) = start_with_events().await;
    assert_eq!(join_group(&mut us, STREAM).await.error_code, 0);
    let member = join_group(&mut eu, STREAM).await.member_id;
    let error = convert(&nodes[0], "us").await.unwrap_err();
    assert!(error.message.contains("groups app (region eu);"), "{error}");
    assert_eq!(eu.produce(STREAM, batch_of(&["still ordinary"], None), 30_000).await, Ok(3));
    assert_eq!(eu.fetch(STREAM, 3).await, Ok(vec![3]));
    let leave = LeaveGroupRequest::default().with_group_id(GroupId("app".into())).with_member_id(member);
    assert_eq!(eu.call(2, leave).await.error_code, 0);
    wait_until("the stream is converted", async || convert(&nodes[0], "us").await.is_ok()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_transaction_cancels_the_conversion_and_can_still_commit() {
    simulate!();
    let nodes = start(&["us", "eu"]).await;
    let (mut eu, name) = (KafkaClient::connect(&nodes[1]).await, TransactionalId("writer".into()));
    let request = InitProducerIdRequest::default()
        .with_transactional_id(Some(name.clone()))
        .with_transaction_timeout_ms(600_000);
    let producer = eu.call(4, request).await;
    let (id, epoch) = (producer.producer_id, producer.producer_epoch);
    let topic = AddPartitionsToTxnTopic::default().with_name(to_topic_name(STREAM)).with_partitions(vec![0]);
    let request = AddPartitionsToTxnRequest::default()
        .with_v3_and_below_transactional_id(name.clone())
        .with_v3_and_below_producer_id(id)
        .with_v3_and_below_producer_epoch(epoch)
        .with_v3_and_below_topics(vec![topic]);
    eu.call(3, request).await;
    let batch = set_transactional_flag(batch_of(&["committed"], Some((id.0, epoch, 0))));
    eu.produce(STREAM, batch, 30_000).await.unwrap();
    let error = convert(&nodes[0], "us").await.unwrap_err();
    assert!(error.message.contains("transaction is open in partition 0 of region eu"), "{error}");

    let request =
        EndTxnRequest::default().with_transactional_id(name).with_producer_id(id).with_producer_epoch(epoch);
    assert_eq!(eu.call(3, request.with_committed(true)).await.error_code, 0);
    convert(&nodes[0], "us").await.unwrap();
    assert_eq!(eu.produce(STREAM, batch_of(&["new"], None), 30_000).await, Ok(2));
    let mut reader = subscribe(&nodes[0], from_earliest()).await;
    assert_eq!(read(&mut reader, 1).await, [["committed"]]);
    assert!(matches!(reader.next().await, Ok(v1::subscribe_response::Response::Skipped(_))), "the marker");
    assert_eq!(read(&mut reader, 1).await, [["new"]]);
}

/// Commits one transaction of two batches after another, until it has started one after `is_finished`. Returns the number
/// of offsets that they take.
async fn run_transactions(
    node: &TestNode,
    name: &'static str,
    length_ms: u64,
    is_finished: &Cell<bool>,
) -> i64 {
    let (mut kafka, name) = (KafkaClient::connect(node).await, TransactionalId(name.into()));
    let init = InitProducerIdRequest::default()
        .with_transactional_id(Some(name.clone()))
        .with_transaction_timeout_ms(600_000);
    let producer = kafka.call(4, init).await;
    let (id, epoch) = (producer.producer_id, producer.producer_epoch);
    let topic = AddPartitionsToTxnTopic::default().with_name(to_topic_name(STREAM)).with_partitions(vec![0]);
    let add = AddPartitionsToTxnRequest::default()
        .with_v3_and_below_transactional_id(name.clone())
        .with_v3_and_below_producer_id(id)
        .with_v3_and_below_producer_epoch(epoch)
        .with_v3_and_below_topics(vec![topic]);
    let end =
        EndTxnRequest::default().with_transactional_id(name).with_producer_id(id).with_producer_epoch(epoch);
    let (mut count, mut is_last) = (0, false);
    while !is_last {
        let topics = kafka.call(3, add.clone()).await.results_by_topic_v3_and_below;
        if let Some(error) =
            ResponseError::try_from_code(topics[0].results_by_partition[0].partition_error_code)
        {
            let retried = [ResponseError::ConcurrentTransactions, ResponseError::CoordinatorLoadInProgress];
            assert!(retried.contains(&error), "{error:?}");
            tokio::time::sleep(Duration::from_millis(5)).await;
            continue;
        }
        is_last = is_finished.get();
        for (sequence, delay_ms) in [(2 * count, 0), (2 * count + 1, length_ms)] {
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
            let batch = set_transactional_flag(batch_of(&["event"], Some((id.0, epoch, sequence))));
            kafka.produce(STREAM, batch, 30_000).await.unwrap();
        }
        assert_eq!(kafka.call(3, end.clone().with_committed(true)).await.error_code, 0);
        count += 1;
    }
    3 * i64::from(count)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overlapping_transactions_continue_through_a_conversion() {
    simulate!();
    let (nodes, is_finished) = (start(&["us", "eu", "ap"]).await, Cell::new(false));
    let change = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        convert_to(&nodes[0], v1::StreamKind::Ordered, "us").await.unwrap();
        is_finished.set(true);
    };
    let (us, eu, ()) = tokio::join!(
        Box::pin(run_transactions(&nodes[0], "us", 300, &is_finished)),
        Box::pin(run_transactions(&nodes[1], "eu", 1700, &is_finished)),
        Box::pin(change)
    );
    wait_until("all transactions are ordered", async || {
        KafkaClient::connect(&nodes[2]).await.offset_at(STREAM, LATEST).await == us + eu
    })
    .await;
}
