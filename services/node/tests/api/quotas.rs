//! Tests of quota enforcement. Timing assertions are only lower bounds, so a slow machine cannot break them.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt as _;
use meridian_node::config::{ByteSize, ConfigDuration};
use meridian_sdk::{Admin, Client, ClientOptions, Codec, Event, PublisherOptions};
use meridian_wire::v1::queue_service_client::QueueServiceClient;
use meridian_wire::v1::subscribe_response::Response;
use meridian_wire::{ApiError, Reason, v1};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use crate::access;
use crate::support::*;

const KIB: usize = 1024;

pub fn client(node: &TestNode) -> Client {
    Client::connect(vec![format!("http://{}", node.config.listen.client)], ClientOptions::default()).unwrap()
}

fn default_tenant_quota() -> v1::Quota {
    v1::Quota { tenant: "default".into(), ..v1::Quota::default() }
}

fn ingress_quota(bytes: usize) -> v1::Quota {
    v1::Quota { ingress_bytes_per_second: Some(bytes as u64), ..default_tenant_quota() }
}

pub fn egress_quota(bytes: usize) -> v1::Quota {
    v1::Quota { egress_bytes_per_second: Some(bytes as u64), ..default_tenant_quota() }
}

async fn quota_status(admin: &Admin) -> v1::QuotaStanding {
    admin.list_quotas(v1::ListQuotasRequest::default()).await.unwrap().quotas.remove(0)
}

/// Sets the test's only quota and waits until the node enforces it. The new quota must limit a different set of fields
/// than the previous one, because that is how the change is detected.
pub async fn set_quota(admin: &Admin, quota: v1::Quota) {
    admin.put_quota(quota.clone()).await.unwrap();
    let which_limits_are_set = |quota: &v1::Quota| {
        let v1::Quota { ingress_bytes_per_second: a, egress_bytes_per_second: b, .. } = quota;
        [a, b, &quota.requests_per_second, &quota.connections, &quota.stored_bytes].map(Option::is_some)
    };
    wait_until("the quota holds", async || {
        which_limits_are_set(&quota_status(admin).await.used.unwrap()) == which_limits_are_set(&quota)
    })
    .await;
}

async fn delete_quota(admin: &Admin) {
    let request = v1::DeleteQuotaRequest { tenant: "default".into(), principal: String::new() };
    assert!(admin.delete_quota(request).await.unwrap());
}

fn publish_request_of_size(stream: &str, bytes: usize) -> v1::PublishRequest {
    publish_request(stream, vec![event_with_value(&"x".repeat(bytes))])
}

async fn publish_on_channel(channel: &Channel, request: v1::PublishRequest) -> Result<(), ApiError> {
    events(channel.clone()).publish(request).await.map(drop).map_err(api_error)
}

async fn open_read_stream(channel: Channel, stream: v1::StreamRef) -> Streaming<v1::SubscribeResponse> {
    let start = v1::SubscribeStart { stream: Some(stream), ..v1::SubscribeStart::default() };
    events(channel).read(start).await.unwrap().into_inner()
}

async fn next_batch(responses: &mut Streaming<v1::SubscribeResponse>) -> v1::Batch {
    loop {
        let response = timeout(TEST_TIMEOUT, responses.message()).await.expect("a batch in time");
        if let Some(Response::Batch(batch)) = response.unwrap().unwrap().response {
            return batch;
        }
    }
}

fn quota_limited_metric_name(quota: &str) -> String {
    format!("meridian_quota_limited_total{{subject=\"tenant:default\",quota=\"{quota}\"}}")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quota_error_has_limit_excess_and_retry_time() {
    let node = TestNode::start().await;
    let admin = client(&node).admin();
    node.create_stream("orders", 1).await;
    set_quota(&admin, ingress_quota(100)).await;
    node.publish(publish_request_of_size("orders", 100 * KIB))
        .await
        .expect("a publish may exceed the burst, and is charged afterwards");
    let error = assert_reason(
        node.publish(publish_request_of_size("orders", 1)).await,
        Reason::QuotaExceeded,
        "it is not paid",
    );
    let error_details = ["subject", "quota", "limit"].map(|key| error.metadata[key].as_str());
    assert_eq!(error_details, ["tenant:default", "ingress_bytes_per_second", "100"]);
    assert!((50 * KIB..101 * KIB).contains(&error.metadata["excess"].parse().unwrap()), "{error}");
    assert_eq!(error.retry_after, Some(Duration::from_secs(5)));
    let batch = batch_request("orders", 0, batch_of(&["one"], None));
    assert_reason(node.publish_batch(batch).await, Reason::QuotaExceeded, "a new stream is no way around it");
    assert_eq!(node.end_offset("orders", 0).await, 1);
    assert_eq!(next_batch(&mut open_read_stream(node.connect(), stream_ref("orders")).await).await.events, 1);

    let metric_name = quota_limited_metric_name("ingress_bytes_per_second");
    wait_until("both are counted", async || node.read_metric(&metric_name).await == 2).await;
    wait_until("it is shown", async || {
        node.publish(publish_request_of_size("orders", 1)).await.unwrap_err();
        quota_status(&admin).await.reached == ["ingress_bytes_per_second"]
    })
    .await;
    delete_quota(&admin).await;
    wait_until("it is lifted", async || node.publish(publish_request_of_size("orders", 1)).await.is_ok())
        .await;
    wait_until("its series go", async || {
        !node.admin_request("GET", "/metrics").await.contains("tenant:default")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn throttles_batch_stream_in_order() {
    let node = TestNode::start().await;
    node.create_stream("orders", 1).await;
    set_quota(&client(&node).admin(), ingress_quota(100 * KIB)).await;
    let (producer, value, start) = (node.init_producer().await, "x".repeat(10 * KIB), Instant::now());
    let batches: Vec<_> = (0..31)
        .map(|sequence| v1::PublishBatchesRequest {
            request_id: sequence as u64,
            ..batch_request("orders", 0, batch_of(&[&value], Some((producer, 0, sequence))))
        })
        .collect();
    let responses = node.events().publish_batches(tokio_stream::iter(batches)).await.unwrap().into_inner();
    let responses: Vec<_> = timeout(TEST_TIMEOUT, responses.collect()).await.unwrap();
    assert_eq!(responses.len(), 31);
    for response in responses.into_iter().map(Result::unwrap) {
        let Some(v1::publish_batches_response::Result::Published(published)) = response.result else {
            panic!("{response:?}")
        };
        assert_eq!((published.first.unwrap().offset, published.duplicate), (response.request_id, false));
    }
    assert!(start.elapsed() >= Duration::from_secs(2), "300 KiB come before the last, 100 of them at once");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_quota_applies_to_open_stream() {
    let node = TestNode::start().await;
    node.create_stream("orders", 1).await;
    let (batches, outgoing) = mpsc::channel(1);
    let mut responses =
        node.events().publish_batches(ReceiverStream::new(outgoing)).await.unwrap().into_inner();
    let mut publish_batch = async || {
        batches.send(batch_request("orders", 0, batch_of(&["one"], None))).await.unwrap();
        responses.message().await.map_err(api_error)
    };
    publish_batch().await.unwrap();
    set_quota(&client(&node).admin(), v1::Quota { requests_per_second: Some(0), ..default_tenant_quota() })
        .await;
    let error = assert_reason(publish_batch().await, Reason::QuotaExceeded, "0 allows nothing");
    assert_eq!(
        (error.metadata["quota"].as_str(), node.end_offset("orders", 0).await),
        ("requests_per_second", 1)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn throttled_client_stores_each_event_once() {
    let node = TestNode::start().await;
    node.create_stream("orders", 1).await;
    let client = client(&node);
    set_quota(&client.admin(), ingress_quota(100 * KIB)).await;
    let options = PublisherOptions { codec: Codec::None, ..PublisherOptions::default() };
    let (publisher, start) = (client.publisher("orders", options).await.unwrap(), Instant::now());
    for _ in 0..4 {
        let delivery = publisher.send(Event::new(Bytes::from(vec![7; 100 * KIB]))).await.unwrap();
        delivery.await.unwrap();
    }
    assert!(start.elapsed() >= Duration::from_secs(2));
    assert_eq!(node.end_offset("orders", 0).await, 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn throttles_reader_without_disconnecting() {
    let node =
        TestNode::start_with(|config| config.limits.slow_reader = ConfigDuration::from_millis(1000)).await;
    let admin = client(&node).admin();
    node.create_stream("orders", 1).await;
    for bytes in [30 * KIB, 900 * KIB, 1] {
        node.publish(publish_request_of_size("orders", bytes)).await.unwrap();
    }
    set_quota(&admin, egress_quota(10 * KIB)).await;
    let start = Instant::now();
    let mut responses = open_read_stream(node.connect(), stream_ref("orders")).await;
    for offset in 0..2 {
        assert_eq!(next_batch(&mut responses).await.base_offset, offset);
    }
    assert!(start.elapsed() >= Duration::from_secs(2));
    node.publish(publish_request_of_size("orders", 1)).await.expect("publishing is not throttled");
    delete_quota(&admin).await;
    assert_eq!(next_batch(&mut responses).await.base_offset, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_over_quota_can_settle_but_not_receive() {
    let node = TestNode::start().await;
    node.create_stream("jobs", 1).await;
    for _ in 0..2 {
        node.publish(publish_request_of_size("jobs", 100 * KIB)).await.unwrap();
    }
    set_quota(&client(&node).admin(), egress_quota(100)).await;
    let (mut queues, stream) = (QueueServiceClient::new(node.channel.clone()), Some(stream_ref("jobs")));
    let receive_request = v1::ReceiveRequest {
        stream: stream.clone(),
        group: "billing".into(),
        max_events: 1,
        wait_ms: 20_000,
        ..v1::ReceiveRequest::default()
    };
    let leased_job = queues.receive(receive_request.clone()).await.unwrap().into_inner().events.remove(0);
    assert_reason(
        queues.receive(receive_request).await.map_err(api_error),
        Reason::QuotaExceeded,
        "it has had its bytes",
    );
    let done_settlement =
        v1::Settlement { lease: leased_job.lease, outcome: Some(v1::settlement::Outcome::Done(true)) };
    let request = v1::SettleRequest {
        stream,
        group: "billing".into(),
        settlements: vec![done_settlement],
        ..Default::default()
    };
    queues.settle(request).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_readers_do_not_starve_other_tenants() {
    let node = TestNode::start_with(|config| {
        config.limits.delivery_bytes_in_flight = ByteSize::from_mib(16);
        config.limits.slow_reader = ConfigDuration::from_millis(600_000);
    })
    .await;
    let admin = client(&node).admin();
    admin.create_tenant("shop").await.unwrap();
    let shop_stream = v1::StreamRef { tenant: "shop".into(), stream: "orders".into() };
    let request = v1::CreateStreamRequest {
        stream: Some(shop_stream.clone()),
        settings: Some(access::stream_settings(1)),
        timeout_ms: 0,
    };
    node.streams().create_stream(request).await.unwrap();
    node.publish(v1::PublishRequest {
        stream: Some(shop_stream.clone()),
        ..publish_request_of_size("", 900 * KIB)
    })
    .await
    .unwrap();
    node.create_stream("orders", 1).await;
    for _ in 0..8 {
        node.publish(publish_request_of_size("orders", 900 * KIB)).await.unwrap();
    }
    set_quota(&admin, egress_quota(1 << 30)).await;
    // The stalled readers' batches would together exceed `delivery_bytes_in_flight`.
    let mut stalled_readers = Vec::new();
    for _ in 0..24 {
        stalled_readers.push(open_read_stream(node.connect(), stream_ref("orders")).await);
    }
    for _ in 0..20 {
        next_batch(&mut open_read_stream(node.connect(), shop_stream.clone()).await).await;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_quota_spans_region() {
    let nodes = TestNode::start_regions(&["us"; 3], |config| config.cluster.regions.truncate(1)).await;
    nodes[0].create_stream("orders", 1).await;
    set_quota(&client(&nodes[0]).admin(), v1::Quota { connections: Some(1), ..default_tenant_quota() }).await;
    let first_connection = nodes[0].connect();
    wait_until("the first has its place", async || {
        publish_on_channel(&first_connection, publish_request_of_size("orders", 1)).await.is_ok() && {
            let second_result =
                publish_on_channel(&nodes[0].connect(), publish_request_of_size("orders", 1)).await;
            second_result.is_err_and(|error| error.reason == Reason::QuotaExceeded)
        }
    })
    .await;
    wait_until("another node hears of it", async || {
        let rejection =
            publish_on_channel(&nodes[2].connect(), publish_request_of_size("orders", 1)).await.err();
        rejection.is_some_and(|error| error.metadata.get("quota").is_some_and(|quota| quota == "connections"))
    })
    .await;
    drop(first_connection);
    let next_connection = nodes[2].connect();
    wait_until("its place is free", async || {
        publish_on_channel(&next_connection, publish_request_of_size("orders", 1)).await.is_ok()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn principal_quota_does_not_affect_others() {
    let node = access::start_with_auth().await;
    let owner_admin = access::owner_admin(&node);
    owner_admin.create_stream("orders", access::stream_settings(1)).await.unwrap();
    let limited_key =
        access::create_service_account(&owner_admin, "batch", &[("publisher", "default/*")]).await;
    let unlimited_key =
        access::create_service_account(&owner_admin, "shop", &[("publisher", "default/*")]).await;
    let quota = v1::Quota { principal: "service:batch".into(), tenant: String::new(), ..ingress_quota(0) };
    set_quota(&owner_admin, quota).await;
    let publish_with_key = async |key: &str| {
        node.events().publish(access::with_api_key(publish_request_of_size("orders", 1), key)).await
    };
    let error = assert_reason(
        publish_with_key(&limited_key).await.map_err(api_error),
        Reason::QuotaExceeded,
        "its own",
    );
    assert_eq!(error.metadata["subject"], "service:batch");
    publish_with_key(&unlimited_key).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn storage_quota_blocks_publishes_but_not_reads() {
    let node = TestNode::start_mid_month(|_| {}).await;
    let client = client(&node);
    let admin = client.admin();
    admin.start_metering(Duration::from_secs(1)).await.unwrap();
    node.create_stream("orders", 1).await;
    node.create_stream("small", 1).await;
    set_quota(&admin, v1::Quota { stored_bytes: Some(500 * KIB as u64), ..default_tenant_quota() }).await;
    node.publish(publish_request_of_size("orders", 600 * KIB)).await.unwrap();
    wait_until("the books have it", async || {
        node.publish(publish_request_of_size("small", 1)).await.is_err()
    })
    .await;
    let error = assert_reason(
        node.publish(publish_request_of_size("small", 1)).await,
        Reason::QuotaUsedUp,
        "it is full",
    );
    assert_eq!((error.metadata["quota"].as_str(), error.retry_after), ("stored_bytes", None));
    let publisher = client.publisher("small", PublisherOptions::default()).await.unwrap();
    let error = publisher.send(Event::new("one")).await.unwrap().await.unwrap_err();
    assert!(error.to_string().contains("stored_bytes"), "{error}");
    next_batch(&mut open_read_stream(node.connect(), stream_ref("orders")).await).await;
    admin.delete_stream("orders").await.unwrap();
    wait_until("there is room", async || node.publish(publish_request_of_size("small", 1)).await.is_ok())
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn counts_only_batches_and_subscriptions_as_requests() {
    let node = TestNode::start_mid_month(|_| {}).await;
    let admin = client(&node).admin();
    admin.start_metering(Duration::from_secs(1)).await.unwrap();
    node.create_stream("orders", 1).await;
    node.create_stream("idle", 1).await;
    let batch = batch_of(&["one", "two"], Some((node.init_producer().await, 0, 0)));
    for is_retry in [false, true] {
        let publish_response = node.publish_batch(batch_request("orders", 0, batch.clone())).await.unwrap();
        assert_eq!(publish_response.duplicate, is_retry);
    }
    let poll_request = v1::ReceiveRequest {
        stream: Some(stream_ref("idle")),
        group: "billing".into(),
        ..Default::default()
    };
    QueueServiceClient::new(node.channel.clone()).receive(poll_request).await.unwrap();
    next_batch(&mut open_read_stream(node.connect(), stream_ref("orders")).await).await;
    let (request, mut usage) = (v1::GetUsageRequest::default(), v1::UsageRow::default().counted);
    wait_until("the reading is in the books", async || {
        let mut rows = admin.usage(request.clone()).await.unwrap().rows;
        usage = rows.pop().map(|row| row.counted).unwrap_or_default();
        usage.get("egress") == Some(&batch.len().to_string())
    })
    .await;
    assert_eq!(usage["requests"], "2");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queue_read_ahead_is_not_billed() {
    let node = TestNode::start_mid_month(|_| {}).await;
    let admin = client(&node).admin();
    admin.start_metering(Duration::from_secs(1)).await.unwrap();
    node.create_stream("jobs", 1).await;
    for _ in 0..3 {
        node.publish(publish_request_of_size("jobs", KIB)).await.unwrap();
    }
    let receive_request = v1::ReceiveRequest {
        stream: Some(stream_ref("jobs")),
        group: "billing".into(),
        max_events: 1,
        wait_ms: 20_000,
        ..v1::ReceiveRequest::default()
    };
    QueueServiceClient::new(node.channel.clone()).receive(receive_request).await.unwrap();
    let mut usage_by_meter = v1::UsageRow::default().counted;
    wait_until("the event is in the books", async || {
        let mut rows = admin.usage(v1::GetUsageRequest::default()).await.unwrap().rows;
        usage_by_meter = rows.pop().map(|row| row.counted).unwrap_or_default();
        usage_by_meter.contains_key("egress")
    })
    .await;
    assert_eq!([&usage_by_meter["egress"], &usage_by_meter["requests"]], ["1024", "4"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idempotent_publish_is_charged_once_after_a_partition_increase() {
    let node = TestNode::start().await;
    node.create_stream("orders", 1).await;
    let producer = Some(v1::Producer { id: node.init_producer().await, epoch: 0, sequence: 0 });
    crate::add_partitions::increase_partitions(&node, "orders", 8).await;
    set_quota(&client(&node).admin(), ingress_quota(100)).await;
    let maps_to_new_partition = |key: &String| meridian_types::partition_for_key(key.as_bytes(), 8).0 > 0;
    let key = (0..).map(|n| format!("key{n}")).find(maps_to_new_partition).unwrap();
    let mut request = v1::PublishRequest { producer, ..publish_request_of_size("orders", 100 * KIB) };
    request.events[0].key = Some(Bytes::from(key));
    node.publish(request).await.unwrap();
    let error = assert_reason(
        node.publish(publish_request_of_size("orders", 1)).await,
        Reason::QuotaExceeded,
        "over quota",
    );
    assert!(error.metadata["excess"].parse::<usize>().unwrap() < 101 * KIB, "{error}");
}
