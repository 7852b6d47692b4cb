//! Tests of Meridian's guarantees through the Kafka protocol.

use std::process::Command;
use std::time::{Duration, Instant};

use kafka_protocol::ResponseError;
use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::describe_producers_request::TopicRequest;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{
    AddPartitionsToTxnRequest, ApiVersionsRequest, DescribeProducersRequest, EndTxnRequest, FetchRequest,
    InitProducerIdRequest, MetadataRequest, ProduceRequest, TransactionalId,
};
use kafka_protocol::protocol::StrBytes;
use meridian_batch::{BatchBuilder, Codec, Event, set_transactional_flag, with_offset_and_epoch};
use meridian_node::config::{ByteSize, ConfigDuration, NodeConfig};
use meridian_sdk::{Client, ClientOptions};
use meridian_types::{LogEpoch, Offset, Timestamp};
use meridian_wire::{Reason, v1};

use crate::kafka_client::{KafkaClient, add_kafka_listener, to_topic_name};
use crate::mirror_retention::{enable_fast_retention, wait_for_offset_range};
use crate::support::*;

const LIST_OFFSETS_EARLIEST: i64 = -2;
const LIST_OFFSETS_MAX_TIMESTAMP: i64 = -3;
/// A produce timeout that is never reached.
const LONG_TIMEOUT_MS: i32 = 60_000;

async fn create_test_stream(node: &TestNode, settings: v1::StreamSettings) {
    let settings = Some(v1::StreamSettings { partitions: 1, ..settings });
    let request = v1::CreateStreamRequest { stream: Some(stream_ref("a")), settings, timeout_ms: 0 };
    node.streams().create_stream(request).await.unwrap();
}

async fn stop_node(node: &mut TestNode) {
    node.request_stop();
    node.wait_stopped().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acks_all_fails_while_min_regions_is_not_met() {
    simulate!();
    let mut nodes = TestNode::start_regions(&["us", "eu"], add_kafka_listener).await;
    let (mut eu, us) = (nodes.pop().unwrap(), nodes.pop().unwrap());
    create_test_stream(&us, v1::StreamSettings { min_regions: 2, ..Default::default() }).await;
    let mut client = KafkaClient::connect(&us).await;
    let batch = || batch_of(&["x"], None);
    assert_eq!(client.produce("a", batch(), LONG_TIMEOUT_MS).await, Ok(0));
    stop_node(&mut eu).await;
    assert_eq!(client.produce("a", batch(), 3000).await, Err(ResponseError::NotEnoughReplicasAfterAppend));
    assert_eq!(client.produce("a", batch(), 1000).await, Err(ResponseError::NotEnoughReplicas));
    assert_eq!(us.end_offset("a", 0).await, 2, "the retry is not stored");
    client.send_produce("a", batch(), 1, 3000).await;
    assert_eq!(client.receive_produce_response().await, Ok(2), "acks=1 asks for this region alone");
    eu.restart().await;
    assert_eq!(client.produce("a", batch(), LONG_TIMEOUT_MS).await, Ok(3));
}

/// Starts the regions `us` and `eu`, with a stream that fails a publish unless both store it in time.
async fn start_regions_with_failing_stream() -> (TestNode, TestNode) {
    let mut nodes = TestNode::start_regions(&["us", "eu"], add_kafka_listener).await;
    let (eu, us) = (nodes.pop().unwrap(), nodes.pop().unwrap());
    let labels = [("meridian.on-regions-timeout".to_owned(), "fail".to_owned())].into();
    create_test_stream(&us, v1::StreamSettings { min_regions: 2, labels, ..Default::default() }).await;
    (us, eu)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn regions_timeout_can_fail_any_acks_and_the_retry_is_stored_once() {
    simulate!();
    let (us, mut eu) = Box::pin(start_regions_with_failing_stream()).await;
    let mut client = KafkaClient::connect(&us).await;
    let producer = client.call(4, InitProducerIdRequest::default().with_transactional_id(None)).await;
    assert_eq!(producer.error_code, 0);
    let batch =
        |sequence| batch_of(&["x"], Some((producer.producer_id.0, producer.producer_epoch, sequence)));
    assert_eq!(client.produce("a", batch(0), LONG_TIMEOUT_MS).await, Ok(0));

    stop_node(&mut eu).await;
    assert_eq!(client.produce("a", batch(1), 3000).await, Err(ResponseError::RequestTimedOut));
    assert_eq!(client.produce("a", batch(1), 1000).await, Err(ResponseError::NotEnoughReplicas));
    client.send_produce("a", batch(1), 1, 3000).await;
    assert_eq!(client.receive_produce_response().await, Err(ResponseError::RequestTimedOut), "acks=1");

    eu.restart().await;
    assert_eq!(client.produce("a", batch(1), LONG_TIMEOUT_MS).await, Ok(1));
    assert_eq!(us.end_offset("a", 0).await, 2, "no retry is stored");
    wait_for_offset_range(&eu, "a", 0, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transaction_commits_a_batch_once_after_a_regions_timeout() {
    simulate!();
    let (us, mut eu) = Box::pin(start_regions_with_failing_stream()).await;
    let mut client = KafkaClient::connect(&us).await;
    let id = TransactionalId(StrBytes::from_static_str("sink"));
    let init_request = InitProducerIdRequest::default()
        .with_transactional_id(Some(id.clone()))
        .with_transaction_timeout_ms(300_000);
    let producer = client.call(4, init_request).await;
    assert_eq!(producer.error_code, 0);
    let (producer, epoch) = (producer.producer_id, producer.producer_epoch);
    let partitions =
        AddPartitionsToTxnTopic::default().with_name(to_topic_name("a")).with_partitions(vec![0]);
    let add_partitions_request = AddPartitionsToTxnRequest::default()
        .with_v3_and_below_transactional_id(id.clone())
        .with_v3_and_below_producer_id(producer)
        .with_v3_and_below_producer_epoch(epoch)
        .with_v3_and_below_topics(vec![partitions]);
    let added = client.call(3, add_partitions_request).await.results_by_topic_v3_and_below;
    assert_eq!(added[0].results_by_partition[0].partition_error_code, 0);
    let batch = |sequence| set_transactional_flag(batch_of(&["x"], Some((producer.0, epoch, sequence))));
    assert_eq!(client.produce("a", batch(0), LONG_TIMEOUT_MS).await, Ok(0));

    stop_node(&mut eu).await;
    assert_eq!(client.produce("a", batch(1), 3000).await, Err(ResponseError::RequestTimedOut));

    eu.restart().await;
    assert_eq!(client.produce("a", batch(1), LONG_TIMEOUT_MS).await, Ok(1));
    let commit = EndTxnRequest::default()
        .with_transactional_id(id)
        .with_producer_id(producer)
        .with_producer_epoch(epoch)
        .with_committed(true);
    wait_until("the commit is confirmed", async || {
        let error = ResponseError::try_from_code(client.call(3, commit.clone()).await.error_code);
        assert!(error.is_none_or(|error| error.is_retriable()), "{error:?}");
        error.is_none()
    })
    .await;
    // The two events, and the commit marker.
    wait_for_offset_range(&eu, "a", 0, 3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn throttled_producer_waits_and_keeps_order() {
    simulate!();
    let node = TestNode::start_with(add_kafka_listener).await;
    node.create_stream("a", 1).await;
    let endpoint = format!("http://{}", node.config.listen.client);
    let admin = Client::connect(vec![endpoint], ClientOptions::default()).unwrap().admin();
    let ingress_quota = |limit| v1::Quota {
        tenant: "default".into(),
        ingress_bytes_per_second: Some(limit),
        ..Default::default()
    };
    admin.put_quota(ingress_quota(1000)).await.unwrap();
    wait_until("the quota holds", async || {
        let quota_status =
            admin.list_quotas(v1::ListQuotasRequest::default()).await.unwrap().quotas.remove(0);
        quota_status.used.unwrap().ingress_bytes_per_second.is_some()
    })
    .await;
    let mut client = KafkaClient::connect(&node).await;
    // This batch uses five minutes' worth of the quota.
    assert_eq!(client.produce("a", batch_of(&[&"x".repeat(300_000)], None), LONG_TIMEOUT_MS).await, Ok(0));
    for value in ["1", "2", "3"] {
        client.send_produce("a", batch_of(&[value], None), -1, LONG_TIMEOUT_MS).await;
    }
    tokio::time::sleep(Duration::from_millis(1500)).await;
    assert_eq!(node.end_offset("a", 0).await, 1);
    admin.put_quota(ingress_quota(1 << 20)).await.unwrap();
    for offset in 1..=3 {
        assert_eq!(client.receive_produce_response().await, Ok(offset));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gap_is_fetched_remotely_or_reported() {
    const MISSED_VALUE: &str = "missed-in-eu";
    let settings = |config: &mut NodeConfig| {
        enable_fast_retention(config);
        add_kafka_listener(config);
        config.storage.held_for_regions = ByteSize(0);
    };
    let mut nodes = TestNode::start_regions(&["us", "eu", "ap"], settings).await;
    let (mut ap, mut eu, mut us) = (nodes.pop().unwrap(), nodes.pop().unwrap(), nodes.pop().unwrap());
    // Region `us` retains only the last event, and the other regions retain everything.
    let large_retention = v1::RegionRetention { retention_ms: None, retention_bytes: Some(1 << 30) };
    let region_retention = ["eu", "ap"].map(|name| (name.to_owned(), large_retention)).into();
    create_test_stream(
        &us,
        v1::StreamSettings { retention_bytes: Some(1), region_retention, ..Default::default() },
    )
    .await;
    for end_offset in 1..=5 {
        us.publish_values("a", 0, &[if (3..=4).contains(&end_offset) { MISSED_VALUE } else { "x" }]).await;
        wait_for_offset_range(&ap, "a", 0, end_offset).await;
        if end_offset <= 2 {
            wait_for_offset_range(&eu, "a", 0, end_offset).await;
        }
        if end_offset == 2 {
            stop_node(&mut eu).await;
        }
    }
    wait_for_offset_range(&us, "a", 4, 5).await;
    assert_eq!(
        KafkaClient::connect(&us).await.fetch("a", 1).await,
        Ok(vec![1, 2, 3]),
        "an offset is valid in every region"
    );

    // Wait until the events are removed from the volume's files, because mirrors can briefly still read expired events
    // from disk and memory.
    let dir = us.config.file.parent().unwrap().to_owned();
    let grep_volume = || {
        Command::new("grep").args(["-rqsF", "--include=*.rounds", MISSED_VALUE]).arg(&dir).status().unwrap()
    };
    wait_until("us has removed them from its disk", async || grep_volume().code() == Some(1)).await;
    stop_node(&mut us).await;
    us.restart().await;
    stop_node(&mut ap).await;
    eu.restart().await;
    wait_for_offset_range(&eu, "a", 0, 5).await;
    let mut client = KafkaClient::connect(&eu).await;
    assert_eq!(client.fetch("us.a", 0).await, Ok(vec![0, 1]));
    assert_eq!(client.fetch("us.a", 2).await, Err(ResponseError::OffsetOutOfRange));
    assert_eq!(client.offset_at("us.a", LIST_OFFSETS_EARLIEST).await, 4, "the reset ends after the gap");
    assert_eq!(client.fetch("us.a", 4).await, Ok(vec![4]));
    assert_eq!(client.offset_at("us.a", LIST_OFFSETS_EARLIEST).await, 0);
    // All these connections have one address and client id. franz-go looks up offsets on a second connection.
    for (software_name, per_connection, starts) in
        [("librdkafka", None, [0, 4]), ("kgo", None, [4, 4]), ("kgo", Some(true), [0, 4])]
    {
        if per_connection.is_some() {
            stop_node(&mut eu).await;
            eu.config.kafka.gap_resets_per_connection = per_connection;
            eu.restart().await;
        }
        let (mut notified, mut other) = (KafkaClient::connect(&eu).await, KafkaClient::connect(&eu).await);
        let hello =
            ApiVersionsRequest::default().with_client_software_name(StrBytes::from_static_str(software_name));
        notified.call(3, hello.clone()).await;
        other.call(3, hello).await;
        assert_eq!(notified.fetch("us.a", 2).await, Err(ResponseError::OffsetOutOfRange));
        assert_eq!(other.offset_at("us.a", LIST_OFFSETS_EARLIEST).await, starts[0], "{software_name}");
        assert_eq!(notified.offset_at("us.a", LIST_OFFSETS_EARLIEST).await, starts[1], "{software_name}");
        if per_connection.is_some() {
            assert_eq!(notified.fetch("us.a", 0).await, Ok(vec![0, 1]));
            assert_eq!(notified.fetch("us.a", 2).await, Ok(vec![4]), "the reread crosses the gap");
            assert_eq!(other.fetch("us.a", 2).await, Err(ResponseError::OffsetOutOfRange));
        }
    }

    ap.restart().await;
    // Restart region `eu`, because it would otherwise wait a minute before asking region `ap` for the missing events
    // again.
    stop_node(&mut eu).await;
    eu.restart().await;
    assert_eq!(KafkaClient::connect(&eu).await.fetch("us.a", 2).await, Ok(vec![2, 3]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_names_do_not_wait_for_a_catalog_without_a_majority() {
    simulate!();
    let mut nodes = TestNode::start_regions(&["us", "eu"], add_kafka_listener).await;
    let (eu, mut us) = (nodes.pop().unwrap(), nodes.pop().unwrap());
    us.create_stream("a", 1).await;
    stop_node(&mut us).await;
    let topics =
        ["a", "none"].map(|name| MetadataRequestTopic::default().with_name(Some(to_topic_name(name))));
    let request = MetadataRequest::default().with_topics(Some(topics.to_vec()));
    let response = KafkaClient::connect(&eu).await.call(9, request).await;
    let error_codes: Vec<i16> = response.topics.iter().map(|topic| topic.error_code).collect();
    assert_eq!(error_codes, [0, ResponseError::UnknownTopicOrPartition.code()]);
    // The node reports `StreamNotFound` only while its read lease guarantees that its catalog is current. Once the
    // lease expires, the node returns the retriable `CatalogUnavailable` instead.
    wait_until("a publish to an unknown stream fails at once, and can be retried", async || {
        let started_at = Instant::now();
        let reason =
            eu.publish(publish_request("none", vec![event_with_value("x")])).await.unwrap_err().reason;
        assert!([Reason::StreamNotFound, Reason::CatalogUnavailable].contains(&reason), "{reason:?}");
        reason == Reason::CatalogUnavailable && started_at.elapsed() < Duration::from_millis(500)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn allows_long_transaction_and_describes_producer() {
    simulate!();
    const HOUR_MS: i32 = 3_600_000;
    let node = TestNode::start_with(|config| {
        add_kafka_listener(config);
        config.kafka.max_transaction_timeout = ConfigDuration::from_millis(3_600_000);
    })
    .await;
    node.create_stream("a", 1).await;
    node.publish_values("a", 0, &["plain"]).await;
    let mut client = KafkaClient::connect(&node).await;
    let id = TransactionalId(StrBytes::from_static_str("sink"));
    let build_init_request = |timeout_ms| {
        InitProducerIdRequest::default()
            .with_transactional_id(Some(id.clone()))
            .with_transaction_timeout_ms(timeout_ms)
    };
    assert_eq!(
        client.call(4, build_init_request(HOUR_MS + 1)).await.error_code,
        ResponseError::InvalidTransactionTimeout.code()
    );
    let producer = client.call(4, build_init_request(HOUR_MS)).await;
    assert_eq!(producer.error_code, 0);
    let (producer, epoch) = (producer.producer_id, producer.producer_epoch);
    let partitions =
        AddPartitionsToTxnTopic::default().with_name(to_topic_name("a")).with_partitions(vec![0]);
    let add_partitions_request = AddPartitionsToTxnRequest::default()
        .with_v3_and_below_transactional_id(id.clone())
        .with_v3_and_below_producer_id(producer)
        .with_v3_and_below_producer_epoch(epoch)
        .with_v3_and_below_topics(vec![partitions]);
    client.call(3, add_partitions_request).await;
    let batch = set_transactional_flag(batch_of(&["x", "y"], Some((producer.0, epoch, 0))));
    assert_eq!(client.produce("a", batch, LONG_TIMEOUT_MS).await, Ok(1));

    let describe_producers = async |client: &mut KafkaClient| {
        let topic_request =
            TopicRequest::default().with_name(to_topic_name("a")).with_partition_indexes(vec![0]);
        let response =
            client.call(0, DescribeProducersRequest::default().with_topics(vec![topic_request])).await;
        let producers = response.topics[0].partitions[0].active_producers.iter();
        producers
            .map(|state| (state.producer_id, state.last_sequence, state.current_txn_start_offset))
            .collect::<Vec<_>>()
    };
    assert_eq!(describe_producers(&mut client).await, [(producer, 1, 1)]);
    let end_txn_request = EndTxnRequest::default().with_transactional_id(id).with_producer_id(producer);
    assert_eq!(
        client.call(3, end_txn_request.with_producer_epoch(epoch).with_committed(true)).await.error_code,
        0
    );
    wait_until("the transaction has ended", async || {
        describe_producers(&mut client).await == [(producer, 1, -1)]
    })
    .await;
    assert_eq!(client.offset_at("a", LIST_OFFSETS_MAX_TIMESTAMP).await, 0, "the marker is no event");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finds_max_timestamp_far_from_end() {
    let node = TestNode::start_with(add_kafka_listener).await;
    node.create_stream("a", 1).await;
    let mut client = KafkaClient::connect(&node).await;
    for timestamps in [1..3, 90_000..90_003, 10..3000, 3000..6000] {
        let mut batch = BatchBuilder::new(Codec::None);
        for time in timestamps {
            batch.push(&Event { timestamp: Timestamp(time), ..Event::default() }).unwrap();
        }
        client.produce("a", batch.build().unwrap(), LONG_TIMEOUT_MS).await.unwrap();
    }
    assert_eq!(client.offset_at("a", LIST_OFFSETS_MAX_TIMESTAMP).await, 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fetches_large_batches_of_many_partitions_from_disk() {
    const PARTITIONS: i32 = 6;
    const BATCHES: usize = 4;
    let node = TestNode::start_with(|config| {
        config.limits.tail_bytes = ByteSize::from_mib(1);
        add_kafka_listener(config);
    })
    .await;
    let settings = Some(v1::StreamSettings { partitions: PARTITIONS as u32, ..Default::default() });
    let request = v1::CreateStreamRequest { stream: Some(stream_ref("a")), settings, timeout_ms: 0 };
    node.streams().create_stream(request).await.unwrap();
    let batch_at =
        |partition: i32, offset: usize| batch_of(&[&format!("{partition}{offset}").repeat(75_000)], None);
    let mut client = KafkaClient::connect(&node).await;
    let mut corrupt_batch = batch_at(0, 0).to_vec();
    corrupt_batch[1000] ^= 1;
    let result = client.produce("a", corrupt_batch.into(), LONG_TIMEOUT_MS).await;
    assert_eq!(result, Err(ResponseError::CorruptMessage));
    for (offset, index) in (0..BATCHES).flat_map(|offset| (0..PARTITIONS).map(move |index| (offset, index))) {
        let partition =
            PartitionProduceData::default().with_index(index).with_records(Some(batch_at(index, offset)));
        let topic =
            TopicProduceData::default().with_name(to_topic_name("a")).with_partition_data(vec![partition]);
        let request = ProduceRequest::default().with_acks(-1).with_timeout_ms(LONG_TIMEOUT_MS);
        let response = client.call(9, request.with_topic_data(vec![topic])).await;
        assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
    }

    let mut next_offsets = [0; PARTITIONS as usize];
    while next_offsets != [BATCHES; PARTITIONS as usize] {
        let partitions = (0..).zip(next_offsets).map(|(index, offset)| {
            let partition = FetchPartition::default().with_partition(index).with_fetch_offset(offset as i64);
            partition.with_partition_max_bytes(350_000)
        });
        let topic =
            FetchTopic::default().with_topic(to_topic_name("a")).with_partitions(partitions.collect());
        let request =
            FetchRequest::default().with_max_wait_ms(5000).with_min_bytes(1).with_topics(vec![topic]);
        for partition in client.call(12, request).await.responses.remove(0).partitions {
            assert_eq!(partition.error_code, 0);
            let (index, mut records) = (partition.partition_index, partition.records.unwrap());
            let offset = &mut next_offsets[index as usize];
            while !records.is_empty() {
                let expected =
                    with_offset_and_epoch(batch_at(index, *offset), Offset(*offset as u64), LogEpoch(1));
                assert!(records.split_to(expected.len()) == expected, "partition {index}, offset {offset}");
                *offset += 1;
            }
        }
    }
}
