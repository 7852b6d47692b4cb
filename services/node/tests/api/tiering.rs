//! Tests of reading evicted events from a bucket, which is a directory.

use std::path::PathBuf;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::{
    AddPartitionsToTxnRequest, EndTxnRequest, InitProducerIdRequest, TransactionalId,
};
use meridian_batch::{BatchBuilder, Codec, Event, set_transactional_flag};
use meridian_node::config::{ConfigDuration, NodeConfig};
use meridian_sdk::verify::{CopyStatus, RemoteCopy, Report, verify};
use meridian_sdk::{Client, ClientOptions};
use meridian_segments::{MasterKeys, STREAMS_PREFIX};
use meridian_types::{Timestamp, partition_for_key};
use meridian_wire::v1;

use crate::add_partitions::{IdempotentProducer, increase_partitions, keyed_event};
use crate::kafka_client::{KafkaClient, add_kafka_listener, to_topic_name};
use crate::mirror_retention::{enable_fast_retention, wait_for_offset_range};
use crate::subscribe::{AMPLE_CREDIT_BYTES, SubscriptionReader};
use crate::support::*;
use crate::transaction_cuts::{read_natively, read_with_kafka, subscribe};

const STREAM: &str = "orders";
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const EARLIEST_LOCAL: i64 = -4;
const LATEST_TIERED: i64 = -5;

pub fn bucket_dir(config: &NodeConfig) -> PathBuf {
    config.file.parent().unwrap().with_extension("bucket")
}

/// Gives every region except ap a bucket.
pub fn enable_tiering(config: &mut NodeConfig) {
    enable_fast_retention(config);
    add_kafka_listener(config);
    if config.node.region.to_string() != "ap" {
        let key_file = bucket_dir(config).with_extension("key");
        std::fs::create_dir_all(bucket_dir(config)).unwrap();
        let key = MasterKeys::generate_file_text();
        meridian_files::replace_file_atomically(
            &key_file,
            key.as_bytes(),
            meridian_files::FileReadAccess::Owner,
        )
        .unwrap();
        config.tiering.url = Some(bucket_dir(config).display().to_string());
        config.tiering.key_file = Some(key_file);
        config.tiering.upload_within = ConfigDuration::from_millis(100);
    }
}

async fn create_tiered(node: &TestNode, stream: &str, home: Option<v1::HomeSettings>) {
    let settings =
        v1::StreamSettings { partitions: 1, local_retention_ms: Some(1), home, ..Default::default() };
    let request =
        v1::CreateStreamRequest { stream: Some(stream_ref(stream)), settings: Some(settings), timeout_ms: 0 };
    node.streams().create_stream(request).await.unwrap();
}

/// Publishes a batch of numbers, each of which is also its event's timestamp.
async fn publish(node: &TestNode, stream: &str, numbers: &[u64]) {
    let mut batch = BatchBuilder::new(Codec::None);
    for number in numbers {
        batch.push(&Event { timestamp: Timestamp(*number), ..event(number.to_string()) }).unwrap();
    }
    node.publish_batch(batch_request(stream, 0, batch.build().unwrap())).await.unwrap();
}

/// Returns the request that ends the transaction.
async fn open_transaction(kafka: &mut KafkaClient, value: &'static str) -> EndTxnRequest {
    let name = TransactionalId(value.into());
    let request = InitProducerIdRequest::default().with_transactional_id(Some(name.clone()));
    let producer = kafka.call(4, request.with_transaction_timeout_ms(60_000)).await;
    let (id, epoch) = (producer.producer_id, producer.producer_epoch);
    let topic = AddPartitionsToTxnTopic::default().with_name(to_topic_name(STREAM)).with_partitions(vec![0]);
    let request = AddPartitionsToTxnRequest::default()
        .with_v3_and_below_transactional_id(name.clone())
        .with_v3_and_below_producer_id(id)
        .with_v3_and_below_producer_epoch(epoch);
    kafka.call(3, request.with_v3_and_below_topics(vec![topic])).await;
    let batch = set_transactional_flag(batch_of(&[value], Some((id.0, epoch, 0))));
    kafka.produce(STREAM, batch, 10_000).await.unwrap();
    EndTxnRequest::default().with_transactional_id(name).with_producer_id(id).with_producer_epoch(epoch)
}

async fn transact(kafka: &mut KafkaClient, value: &'static str, is_committed: bool) {
    let request = open_transaction(kafka, value).await;
    assert_eq!(kafka.call(3, request.with_committed(is_committed)).await.error_code, 0);
}

async fn wait_until_evicted(node: &TestNode, stream: &'static str, offset: i64) {
    let mut kafka = KafkaClient::connect(node).await;
    let tiered_bytes = async || node.read_metric("meridian_tier_read_bytes_total").await;
    let before = tiered_bytes().await;
    wait_until("a fetch reads the bucket", async || {
        kafka.fetch(stream, offset).await.is_ok() && tiered_bytes().await > before
    })
    .await;
}

async fn stop(node: &mut TestNode) {
    node.request_stop();
    node.wait_stopped().await;
}

async fn assert_reads(node: &TestNode, stream: &'static str, expected: &[i64]) {
    let last = expected.last().unwrap().to_string();
    assert_eq!(read_natively(&mut subscribe(node, stream).await, &last).await, expected);
    assert_eq!(read_with_kafka(node, stream, &last).await, expected);
}

pub async fn verify_regions(nodes: &[TestNode], stream: &str) -> Report {
    let copies = nodes.iter().map(|TestNode { config, .. }| {
        let client =
            Client::connect(vec![format!("http://{}", config.listen.client)], ClientOptions::default());
        RemoteCopy::new(config.node.region.to_string(), stream, &client.unwrap())
    });
    Box::pin(verify(stream, &copies.collect::<Vec<_>>())).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn evicted_events_are_readable_and_a_lost_object_is_an_error() {
    let mut node = TestNode::start_with(enable_tiering).await;
    create_tiered(&node, STREAM, None).await;
    publish(&node, STREAM, &[10, 20]).await;
    publish(&node, STREAM, &[30, 40]).await;
    let mut kafka = KafkaClient::connect(&node).await;
    transact(&mut kafka, "50", false).await;
    transact(&mut kafka, "60", true).await;
    // The last marker, at offset 7, is never evicted.
    wait_until_evicted(&node, STREAM, 6).await;
    assert_reads(&node, STREAM, &[10, 20, 30, 40, 60]).await;
    for (time, offset) in [(EARLIEST, 0), (1, 0), (21, 2), (40, 3)] {
        assert_eq!(kafka.offset_at(STREAM, time).await, offset, "time {time}");
    }
    assert!(verify_regions(std::slice::from_ref(&node), STREAM).await.agree);

    let objects = bucket_dir(&node.config).join(STREAMS_PREFIX);
    std::fs::remove_dir_all(&objects).unwrap();
    let report = verify_regions(std::slice::from_ref(&node), STREAM).await;
    let status = &report.lanes[0].copies[0].status;
    assert!(matches!(status, CopyStatus::Damaged { damaged_at: Some(0), .. }), "{status:?}");
    // A restart empties the caches. Until the node stops, it can repair objects from them.
    stop(&mut node).await;
    if objects.exists() {
        std::fs::remove_dir_all(&objects).unwrap();
    }
    node.restart().await;
    publish(&node, STREAM, &[70]).await;
    let mut kafka = KafkaClient::connect(&node).await;
    assert_eq!(kafka.fetch(STREAM, 0).await, Err(ResponseError::KafkaStorageError));
    assert_eq!(kafka.offset_at(STREAM, EARLIEST).await, 0);
    assert_eq!(kafka.fetch(STREAM, 8).await, Ok(vec![8]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn regions_agree_and_stand_in_for_a_failed_bucket() {
    let mut nodes = TestNode::start_regions(&["us", "eu", "ap"], enable_tiering).await;
    for (stream, global_order) in [("home", false), ("ordered", true)] {
        let home = v1::HomeSettings { region: "us".into(), global_order, ..Default::default() };
        create_tiered(&nodes[0], stream, Some(home)).await;
        publish(&nodes[0], stream, &[10, 20]).await;
        assert_reads(&nodes[2], stream, &[10, 20]).await;
        publish(&nodes[2], stream, &[30, 40]).await;
        wait_until_evicted(&nodes[1], stream, 3).await;
        for node in &nodes {
            assert_reads(node, stream, &[10, 20, 30, 40]).await;
        }
        let mut kafka = KafkaClient::connect(&nodes[1]).await;
        wait_until("eu has evicted all lanes", async || kafka.offset_at(stream, EARLIEST_LOCAL).await == 4)
            .await;
        for (time, offset) in [(EARLIEST, 0), (LATEST, 4), (LATEST_TIERED, 3), (11, 1), (21, 2), (40, 3)] {
            assert_eq!(kafka.offset_at(stream, time).await, offset, "time {time} in {stream}");
        }
        let report = verify_regions(&nodes, stream).await;
        assert!(report.agree && report.events == 4, "{report:?}");
    }

    let eu = &mut nodes[1];
    stop(eu).await;
    std::fs::remove_dir_all(bucket_dir(&eu.config)).unwrap();
    eu.restart().await;
    for stream in ["home", "ordered"] {
        assert_reads(eu, stream, &[10, 20, 30, 40]).await;
        assert_eq!(KafkaClient::connect(eu).await.offset_at(stream, 20).await, 1);
        let (stream, credit_bytes) = (Some(stream_ref(stream)), AMPLE_CREDIT_BYTES);
        let format = v1::subscribe_start::Format::Events.into();
        let start =
            v1::SubscribeStart { stream, credit_bytes, format, latest_by_key: true, ..Default::default() };
        assert_eq!(
            read_natively(&mut SubscriptionReader::start(eu, start).await, "40").await,
            [10, 20, 30, 40]
        );
    }
    assert_eq!(eu.read_metric("meridian_tier_read_bytes_total").await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_after_a_partition_increase_is_compared_with_another_region_if_the_bucket_fails() {
    simulate!();
    let mut nodes = TestNode::start_regions(&["us", "ap"], enable_tiering).await;
    let us = &mut nodes[0];
    create_tiered(us, "a", None).await;
    let key =
        (0..).map(|n| format!("key{n}")).find(|key| partition_for_key(key.as_bytes(), 2).0 == 1).unwrap();
    let id = us.init_producer().await;
    let publish_first = async |node: &TestNode, value: &str| {
        IdempotentProducer { node, id }.publish(0, &[keyed_event(&key, value)]).await.unwrap()
    };
    assert_eq!(publish_first(us, "one").await, [(0, 0)]);
    wait_until_evicted(us, "a", 0).await;
    increase_partitions(us, "a", 2).await;
    assert_eq!(publish_first(us, "one").await, [(0, 0)]);

    stop(us).await;
    std::fs::remove_dir_all(bucket_dir(&us.config)).unwrap();
    us.restart().await;
    assert_eq!(publish_first(us, "one").await, [(0, 0)]);
    assert_eq!(publish_first(us, "two").await, [(1, 0)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn skipped_transaction_blocks_no_reader_after_a_restart_without_the_catalog() {
    simulate!();
    let mut nodes = TestNode::start_regions(&["us", "eu"], enable_tiering).await;
    let [us, eu] = &mut nodes[..] else { unreachable!() };
    create_tiered(us, STREAM, None).await;
    open_transaction(&mut KafkaClient::connect(us).await, "10").await;
    publish(us, STREAM, &[20]).await;
    wait_for_offset_range(eu, STREAM, 0, 2).await;
    stop(us).await;
    wait_until("the transaction is skipped", async || {
        let request = v1::SkipTransactionsRequest { stream: Some(stream_ref(STREAM)), ..Default::default() };
        !eu.cluster().skip_transactions(request).await.unwrap().into_inner().transactions.is_empty()
    })
    .await;
    stop(eu).await;
    eu.restart().await;
    assert_eq!(read_natively(&mut subscribe(eu, STREAM).await, "20").await, [20]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn untiered_stream_is_readable_after_a_restart_without_the_catalog() {
    simulate!();
    let mut nodes = TestNode::start_regions(&["us", "eu", "ap"], enable_tiering).await;
    let [us, eu, ap] = &mut nodes[..] else { unreachable!() };
    let settings = Some(v1::StreamSettings { partitions: 1, retention_bytes: Some(1), ..Default::default() });
    let request = v1::CreateStreamRequest { stream: Some(stream_ref(STREAM)), settings, timeout_ms: 0 };
    us.streams().create_stream(request).await.unwrap();
    publish(us, STREAM, &[10, 20]).await;
    publish(us, STREAM, &[30]).await;
    wait_for_offset_range(us, STREAM, 2, 3).await;
    // The new replica cannot tell whether its leader has deleted or evicted the first batch.
    let mut added = us.format_node_in("us");
    us.admit(&added).await;
    added.restart().await;
    let wait_for_replica = async |node: &TestNode| {
        wait_until("the new node stores the lane", async || {
            let request = v1::ListLanesRequest { stream: Some(stream_ref(STREAM)), this_node_only: true };
            let response = node.cluster().list_lanes(request).await;
            response.is_ok_and(|response| {
                response.into_inner().lanes.iter().any(|lane| (lane.start, lane.end) == (2, 3))
            })
        })
        .await;
    };
    wait_for_replica(&added).await;
    for node in [eu, ap, &mut added] {
        stop(node).await;
    }
    added.restart().await;
    wait_for_replica(&added).await;
    let mut kafka = KafkaClient::connect(&added).await;
    for time in [EARLIEST, 1] {
        assert_eq!(kafka.offset_at(STREAM, time).await, 2, "time {time}");
    }
    assert_eq!(kafka.fetch(STREAM, 0).await, Err(ResponseError::OffsetOutOfRange));
    assert_eq!(read_natively(&mut subscribe(&added, STREAM).await, "30").await, [30]);
}
