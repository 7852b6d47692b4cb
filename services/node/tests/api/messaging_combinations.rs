//! Tests of idempotency keys, filters and delivery times in transactions, in share groups and with two tenants.

use kafka_protocol::messages::alter_share_group_offsets_request::{
    AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic,
};
use kafka_protocol::messages::share_fetch_request::{AcknowledgementBatch, FetchPartition, FetchTopic};
use kafka_protocol::messages::{AlterShareGroupOffsetsRequest, GroupId, MetadataRequest, ShareFetchRequest};
use meridian_batch::{DELIVER_AT_HEADER, Event, Header};
use meridian_sdk::{Admin, Client, ConsumerOptions, Item, StartFrom};
use meridian_types::{Clock as _, Lane, Offset, Origin, Partition, RegionId, StreamId, SystemClock};
use meridian_wire::v1;
use meridian_wire::v1::get_queued_event_response::State;
use meridian_wire::v1::queue_service_client::QueueServiceClient;
use meridian_wire::v1::schema_service_client::SchemaServiceClient;
use serde_json::json;

use crate::homes::{client, complete_jobs};
use crate::http_publish::post;
use crate::kafka_client::{KafkaClient, add_kafka_listener, to_topic_name};
use crate::residency::in_shop;
use crate::support::*;
use crate::survival_transactions::Producer;

const STREAM: &str = "orders";
/// The queue that [`complete_jobs`] reads.
pub const QUEUE: &str = "workers";
const POSITIVE: &str = "value > 0";

pub fn in_an_hour() -> u64 {
    SystemClock.now().0 + 3_600_000
}

pub async fn create_queue(admin: &Admin, filter: &str, ordered_by_key: bool) {
    let settings = v1::QueueSettings { ordered_by_key, ..Default::default() };
    Box::pin(admin.put_filtered_queue(STREAM, QUEUE, settings, StartFrom::Start, Some(filter)))
        .await
        .unwrap();
}

/// Waits until exactly the events at `offsets` are scheduled, in that order.
pub async fn wait_for_schedule(admin: &Admin, offsets: &[u64]) {
    wait_until(&format!("the events {offsets:?} are scheduled"), async || {
        let events = Box::pin(admin.scheduled_events(STREAM, QUEUE, 10)).await;
        events.is_ok_and(|events| events.iter().map(|event| &event.offset).eq(offsets))
    })
    .await;
}

/// Returns the offsets of the first `count` events that a subscription with `filter` receives.
pub async fn matching_offsets(client: &Client, filter: &str, count: usize) -> Vec<u64> {
    let mut consumer = client.consumer(STREAM, ConsumerOptions::default()).unwrap().filter(filter);
    let mut offsets = Vec::new();
    while offsets.len() < count {
        let item = tokio::time::timeout(TEST_TIMEOUT, Box::pin(consumer.next())).await;
        if let Item::Event(event) = item.expect("an event in time").unwrap() {
            offsets.push(event.offset.0);
        }
    }
    offsets
}

/// Leases the jobs that become ready within 300 ms.
async fn lease_jobs(node: &TestNode, tenant: &str) -> Vec<v1::LeasedEvent> {
    let request = v1::ReceiveRequest {
        stream: Some(v1::StreamRef { tenant: tenant.into(), stream: STREAM.into() }),
        group: QUEUE.into(),
        worker: "w".into(),
        max_events: 10,
        wait_ms: 300,
        ..Default::default()
    };
    Box::pin(QueueServiceClient::new(node.channel.clone()).receive(request))
        .await
        .unwrap()
        .into_inner()
        .events
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_committed_events_are_filtered_and_scheduled_and_keys_ignore_open_transactions() {
    let node = TestNode::start_with(add_kafka_listener).await;
    let (client, later) = (client(&node), in_an_hour());
    let admin = client.admin();
    node.create_stream(STREAM, 1).await;
    create_queue(&admin, POSITIVE, false).await;
    let job = |value: &'static str, time: u64| Event {
        headers: vec![Header { key: DELIVER_AT_HEADER.into(), value: Some(time.to_string().into()) }],
        ..event(value)
    };
    let mut producer = Producer::init(&node, "writer").await;
    // These have the offsets 0 to 2 and 4 to 6. Each transaction ends with a marker.
    for (jobs, commits) in
        [([("1", later), ("text", 0), ("2", 0)], false), ([("3", later), ("0", 0), ("4", 0)], true)]
    {
        for (value, time) in jobs {
            producer.send_event(STREAM, &job(value, time)).await;
        }
        producer.end(commits).await.unwrap();
    }
    producer.send_event(STREAM, &job("5", later - 1)).await;
    let publish_once = async || post(&node, "", r#"{"idempotency_key":"a","value":6}"#).await.status;
    assert_eq!([publish_once().await, publish_once().await], [200; 2]);
    assert_eq!(Vec::from_iter(complete_jobs(&node, 1).await), ["4"]);
    assert_eq!(lease_jobs(&node, "default").await, [], "the open transaction holds back the keyed event");
    wait_for_schedule(&admin, &[4]).await;

    producer.end(true).await.unwrap();
    assert_eq!(Vec::from_iter(complete_jobs(&node, 1).await), ["6"]);
    wait_for_schedule(&admin, &[8, 4]).await;
    assert_eq!((publish_once().await, node.end_offset(STREAM, 0).await), (200, 11));
    assert_eq!(matching_offsets(&client, POSITIVE, 4).await, [4, 6, 8, 9]);
    assert_eq!(node.read_metric("meridian_filter_failed_events_total").await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tenants_share_no_keys_schemas_or_scheduled_events() {
    const FILTER: &str = "value.salary > 20";
    let node = TestNode::start().await;
    let (default, shop) = (client(&node).admin(), in_shop(&client(&node)).admin());
    Box::pin(default.create_tenant("shop")).await.unwrap();
    let text = r#"{"type": "record", "name": "Pay", "fields": [{"name": "salary", "type": "long"}]}"#.into();
    let schema =
        Some(v1::SchemaDefinition { format: v1::SchemaFormat::Avro.into(), text, ..Default::default() });
    let (tenant, subject) = ("shop".into(), "orders-value".into());
    let register = v1::RegisterSchemaRequest { tenant, subject, schema, ..Default::default() };
    Box::pin(SchemaServiceClient::new(node.channel.clone()).register_schema(register)).await.unwrap();

    let publish = async |tenant: &str, key: &str, deliver_at: u64| {
        // The salary 21 with schema 1, which only shop has.
        let event = json!({
            "idempotency_key": key, "key": tenant, "value_base64": "AAAAAAEq", "deliver_at": deliver_at,
        });
        assert_eq!(post(&node, &format!("tenant={tenant}"), &event.to_string()).await.status, 200);
    };
    let mut stream = StreamId(0);
    for (admin, tenant) in [(&shop, "shop"), (&default, "default")] {
        let settings = v1::StreamSettings { partitions: 1, ..Default::default() };
        stream = StreamId(Box::pin(admin.create_stream(STREAM, settings)).await.unwrap().0.id);
        create_queue(admin, FILTER, false).await;
        publish(tenant, "a", 0).await;
    }
    publish("shop", "b", in_an_hour()).await;
    wait_until("shop gets its job", async || !lease_jobs(&node, "shop").await.is_empty()).await;
    wait_for_schedule(&shop, &[1]).await;

    let lane = Lane { stream, partition: Partition(0), origin: Origin::first(RegionId(1)) };
    wait_until("the other tenant's event is dead-lettered", async || {
        assert_eq!(lease_jobs(&node, "default").await, []);
        let status = Box::pin(default.queued_event(STREAM, QUEUE, lane, Offset(0))).await.unwrap();
        status.state() == State::Dead && status.reason.ends_with("schema 1, which is not registered")
    })
    .await;
    wait_for_schedule(&default, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn share_group_gets_due_matches_and_a_reset_of_another_partition_keeps_scheduled_events() {
    const ACCEPT: i8 = 1;
    const FINAL_EPOCH: i32 = -1;
    let node = TestNode::start_with(add_kafka_listener).await;
    let admin = client(&node).admin();
    node.create_stream(STREAM, 2).await;
    create_queue(&admin, POSITIVE, false).await;
    let soon = SystemClock.now().0 + 1_000;
    let jobs = [(1, in_an_hour()), (2, soon), (0, 0)]
        .map(|(value, time)| json!({"partition": 0, "value": value, "deliver_at": time}));
    assert_eq!(post(&node, "", &json!(jobs).to_string()).await.status, 200);

    let mut kafka = KafkaClient::connect(&node).await;
    let topics = kafka.call(12, MetadataRequest::default().with_topics(None)).await.topics;
    let topic_id = topics.iter().find(|topic| topic.name == Some(to_topic_name(STREAM))).unwrap().topic_id;
    let fetch_request = |epoch, acks| {
        let partition = FetchPartition::default().with_acknowledgement_batches(acks);
        ShareFetchRequest::default()
            .with_group_id(Some(GroupId(QUEUE.into())))
            .with_member_id(Some("one".into()))
            .with_share_session_epoch(epoch)
            .with_max_wait_ms(5_000)
            .with_max_records(10)
            .with_topics(vec![FetchTopic::default().with_topic_id(topic_id).with_partitions(vec![partition])])
    };
    let (mut epoch, mut acquired) = (0, Vec::new());
    wait_until("the member gets a job", async || {
        let topics = kafka.call(1, fetch_request(epoch, Vec::new())).await.responses;
        epoch += 1;
        let ranges =
            topics.iter().flat_map(|topic| &topic.partitions).flat_map(|data| &data.acquired_records);
        acquired = ranges.flat_map(|range| range.first_offset..=range.last_offset).collect();
        !acquired.is_empty()
    })
    .await;
    assert!(acquired == [1] && SystemClock.now().0 >= soon, "{acquired:?}");
    let ack = AcknowledgementBatch::default().with_first_offset(1).with_last_offset(1);
    let response =
        kafka.call(1, fetch_request(FINAL_EPOCH, vec![ack.with_acknowledge_types(vec![ACCEPT])])).await;
    assert_eq!(response.responses[0].partitions[0].acknowledge_error_code, 0);

    let topic = AlterShareGroupOffsetsRequestTopic::default()
        .with_topic_name(to_topic_name(STREAM))
        .with_partitions(vec![AlterShareGroupOffsetsRequestPartition::default().with_partition_index(1)]);
    let reset = AlterShareGroupOffsetsRequest::default().with_group_id(GroupId(QUEUE.into()));
    let response = kafka.call(0, reset.with_topics(vec![topic])).await;
    assert_eq!((response.error_code, response.responses[0].partitions[0].error_code), (0, 0));
    wait_for_schedule(&admin, &[0]).await;
}
