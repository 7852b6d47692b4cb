//! Tests of quota enforcement. Timing assertions are only lower bounds, so a slow machine cannot break them.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt as _;
use meridian_node::config::{ByteSize, Span};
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

fn client(node: &TestNode) -> Client {
    Client::connect(vec![format!("http://{}", node.config.listen.client)], ClientOptions::default()).unwrap()
}

fn of_default() -> v1::Quota {
    v1::Quota { tenant: "default".into(), ..v1::Quota::default() }
}

fn ingress(bytes: usize) -> v1::Quota {
    v1::Quota { ingress_bytes_per_second: Some(bytes as u64), ..of_default() }
}

fn egress(bytes: usize) -> v1::Quota {
    v1::Quota { egress_bytes_per_second: Some(bytes as u64), ..of_default() }
}

async fn standing(admin: &Admin) -> v1::QuotaStanding {
    admin.list_quotas(v1::ListQuotasRequest::default()).await.unwrap().quotas.remove(0)
}

/// Sets the only quota and waits until the node enforces it. The set of limited fields must differ from the previous
/// quota's.
async fn set(admin: &Admin, quota: v1::Quota) {
    admin.put_quota(quota.clone()).await.unwrap();
    let limited = |quota: &v1::Quota| {
        let v1::Quota { ingress_bytes_per_second: a, egress_bytes_per_second: b, .. } = quota;
        [a, b, &quota.requests_per_second, &quota.connections, &quota.stored_bytes].map(Option::is_some)
    };
    until("the quota holds", async || limited(&standing(admin).await.used.unwrap()) == limited(&quota)).await;
}

async fn lift(admin: &Admin) {
    let request = v1::DeleteQuotaRequest { tenant: "default".into(), principal: String::new() };
    assert!(admin.delete_quota(request).await.unwrap());
}

fn sized(stream: &str, bytes: usize) -> v1::PublishRequest {
    publish_of(stream, vec![value_event(&"x".repeat(bytes))])
}

async fn publish_on(channel: &Channel, request: v1::PublishRequest) -> Result<(), ApiError> {
    events(channel.clone()).publish(request).await.map(drop).map_err(refusal)
}

async fn read(channel: Channel, stream: v1::StreamRef) -> Streaming<v1::SubscribeResponse> {
    let start = v1::SubscribeStart { stream: Some(stream), ..v1::SubscribeStart::default() };
    events(channel).read(start).await.unwrap().into_inner()
}

async fn next_batch(answers: &mut Streaming<v1::SubscribeResponse>) -> v1::Batch {
    loop {
        let answer = timeout(WITHIN, answers.message()).await.expect("a batch in time");
        if let Some(Response::Batch(batch)) = answer.unwrap().unwrap().response {
            return batch;
        }
    }
}

fn limited(quota: &str) -> String {
    format!("meridian_quota_limited_total{{subject=\"tenant:default\",quota=\"{quota}\"}}")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_is_told_which_quota_by_how_much_and_until_when() {
    let node = TestNode::start().await;
    let admin = client(&node).admin();
    node.create("orders", 1).await;
    set(&admin, ingress(100)).await;
    node.publish(sized("orders", 100 * KIB)).await.expect("a publish may exceed the burst, and is charged afterwards");
    let error =
        assert_reason(node.publish(sized("orders", 1)).await, Reason::QuotaExceeded, "it is not paid");
    let facts = ["subject", "quota", "limit"].map(|key| error.metadata[key].as_str());
    assert_eq!(facts, ["tenant:default", "ingress_bytes_per_second", "100"]);
    assert!((50 * KIB..101 * KIB).contains(&error.metadata["excess"].parse().unwrap()), "{error}");
    assert_eq!(error.retry_after, Some(Duration::from_secs(5)));
    let batch = batch_request("orders", 0, batch_of(&["one"], None));
    assert_reason(node.batch(batch).await, Reason::QuotaExceeded, "a new stream is no way around it");
    assert_eq!(node.end("orders", 0).await, 1);
    assert_eq!(next_batch(&mut read(node.connect(), named("orders")).await).await.events, 1);

    let metric = limited("ingress_bytes_per_second");
    until("both are counted", async || node.metric(&metric).await == 2).await;
    until("it is shown", async || {
        node.publish(sized("orders", 1)).await.unwrap_err();
        standing(&admin).await.reached == ["ingress_bytes_per_second"]
    })
    .await;
    lift(&admin).await;
    until("it is lifted", async || node.publish(sized("orders", 1)).await.is_ok()).await;
    until("its series go", async || !node.http("GET", "/metrics").await.contains("tenant:default")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_of_batches_is_slowed_and_keeps_its_order() {
    let node = TestNode::start().await;
    node.create("orders", 1).await;
    set(&client(&node).admin(), ingress(100 * KIB)).await;
    let (producer, value, began) = (node.producer().await, "x".repeat(10 * KIB), Instant::now());
    let batches: Vec<_> = (0..31)
        .map(|sequence| v1::PublishBatchesRequest {
            request_id: sequence as u64,
            ..batch_request("orders", 0, batch_of(&[&value], Some((producer, 0, sequence))))
        })
        .collect();
    let answers = node.events().publish_batches(tokio_stream::iter(batches)).await.unwrap().into_inner();
    let answers: Vec<_> = timeout(WITHIN, answers.collect()).await.unwrap();
    assert_eq!(answers.len(), 31);
    for answer in answers.into_iter().map(Result::unwrap) {
        let Some(v1::publish_batches_response::Result::Published(published)) = answer.result else {
            panic!("{answer:?}")
        };
        assert_eq!((published.first.unwrap().offset, published.duplicate), (answer.request_id, false));
    }
    assert!(began.elapsed() >= Duration::from_secs(2), "300 KiB come before the last, 100 of them at once");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_quota_holds_for_a_stream_that_is_open() {
    let node = TestNode::start().await;
    node.create("orders", 1).await;
    let (batches, taken) = mpsc::channel(1);
    let mut answers = node.events().publish_batches(ReceiverStream::new(taken)).await.unwrap().into_inner();
    let mut publish = async || {
        batches.send(batch_request("orders", 0, batch_of(&["one"], None))).await.unwrap();
        answers.message().await.map_err(refusal)
    };
    publish().await.unwrap();
    set(&client(&node).admin(), v1::Quota { requests_per_second: Some(0), ..of_default() }).await;
    let error = assert_reason(publish().await, Reason::QuotaExceeded, "0 allows nothing");
    assert_eq!((error.metadata["quota"].as_str(), node.end("orders", 0).await), ("requests_per_second", 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_client_waits_and_stores_each_event_once() {
    let node = TestNode::start().await;
    node.create("orders", 1).await;
    let client = client(&node);
    set(&client.admin(), ingress(100 * KIB)).await;
    let options = PublisherOptions { codec: Codec::None, ..PublisherOptions::default() };
    let (publisher, began) = (client.publisher("orders", options).await.unwrap(), Instant::now());
    for _ in 0..4 {
        let delivery = publisher.send(Event::new(Bytes::from(vec![7; 100 * KIB]))).await.unwrap();
        delivery.await.unwrap();
    }
    assert!(began.elapsed() >= Duration::from_secs(2));
    assert_eq!(node.end("orders", 0).await, 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_is_slowed_and_not_cut_off_and_goes_on_when_the_quota_does() {
    let node = TestNode::start_with(|config| config.limits.slow_reader = Span::millis(1000)).await;
    let admin = client(&node).admin();
    node.create("orders", 1).await;
    for bytes in [30 * KIB, 900 * KIB, 1] {
        node.publish(sized("orders", bytes)).await.unwrap();
    }
    set(&admin, egress(10 * KIB)).await;
    let began = Instant::now();
    let mut answers = read(node.connect(), named("orders")).await;
    for offset in 0..2 {
        assert_eq!(next_batch(&mut answers).await.base_offset, offset);
    }
    assert!(began.elapsed() >= Duration::from_secs(2));
    node.publish(sized("orders", 1)).await.expect("publishing is not throttled");
    lift(&admin).await;
    assert_eq!(next_batch(&mut answers).await.base_offset, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_over_its_quota_gets_no_more_and_settles_what_it_has() {
    let node = TestNode::start().await;
    node.create("jobs", 1).await;
    for _ in 0..2 {
        node.publish(sized("jobs", 100 * KIB)).await.unwrap();
    }
    set(&client(&node).admin(), egress(100)).await;
    let (mut queues, stream) = (QueueServiceClient::new(node.channel.clone()), Some(named("jobs")));
    let wish = v1::ReceiveRequest {
        stream: stream.clone(),
        group: "billing".into(),
        max_events: 1,
        wait_ms: 20_000,
        ..v1::ReceiveRequest::default()
    };
    let leased = queues.receive(wish.clone()).await.unwrap().into_inner().events.remove(0);
    assert_reason(queues.receive(wish).await.map_err(refusal), Reason::QuotaExceeded, "it has had its bytes");
    let done = v1::Settlement { lease: leased.lease, outcome: Some(v1::settlement::Outcome::Done(true)) };
    let request =
        v1::SettleRequest { stream, group: "billing".into(), settlements: vec![done], ..Default::default() };
    queues.settle(request).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_that_take_nothing_leave_the_nodes_memory_to_other_tenants() {
    let node = TestNode::start_with(|config| {
        config.limits.delivery_bytes_in_flight = ByteSize::mib(16);
        config.limits.slow_reader = Span::millis(600_000);
    })
    .await;
    let admin = client(&node).admin();
    admin.create_tenant("shop").await.unwrap();
    let theirs = v1::StreamRef { tenant: "shop".into(), stream: "orders".into() };
    let request = v1::CreateStreamRequest {
        stream: Some(theirs.clone()),
        settings: Some(access::one(1)),
        timeout_ms: 0,
    };
    node.streams().create_stream(request).await.unwrap();
    node.publish(v1::PublishRequest { stream: Some(theirs.clone()), ..sized("", 900 * KIB) }).await.unwrap();
    node.create("orders", 1).await;
    for _ in 0..8 {
        node.publish(sized("orders", 900 * KIB)).await.unwrap();
    }
    set(&admin, egress(1 << 30)).await;
    // Each reader would hold at least one batch, which together exceeds the delivery budget.
    let mut stuck = Vec::new();
    for _ in 0..24 {
        stuck.push(read(node.connect(), named("orders")).await);
    }
    for _ in 0..20 {
        next_batch(&mut read(node.connect(), theirs.clone()).await).await;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_count_at_all_nodes_of_a_region() {
    let nodes = TestNode::start_regions(&["us"; 3], |config| config.cluster.regions.truncate(1)).await;
    nodes[0].create("orders", 1).await;
    set(&client(&nodes[0]).admin(), v1::Quota { connections: Some(1), ..of_default() }).await;
    let first = nodes[0].connect();
    until("the first has its place", async || {
        publish_on(&first, sized("orders", 1)).await.is_ok() && {
            let beside = publish_on(&nodes[0].connect(), sized("orders", 1)).await;
            beside.is_err_and(|error| error.reason == Reason::QuotaExceeded)
        }
    })
    .await;
    until("another node hears of it", async || {
        let refused = publish_on(&nodes[2].connect(), sized("orders", 1)).await.err();
        refused.is_some_and(|error| error.metadata.get("quota").is_some_and(|quota| quota == "connections"))
    })
    .await;
    drop(first);
    let next = nodes[2].connect();
    until("its place is free", async || publish_on(&next, sized("orders", 1)).await.is_ok()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_principals_quota_holds_for_nobody_else() {
    let node = access::start().await;
    let owner = access::owner(&node);
    owner.create_stream("orders", access::one(1)).await.unwrap();
    let batch = access::service(&owner, "batch", &[("publisher", "default/*")]).await;
    let shop = access::service(&owner, "shop", &[("publisher", "default/*")]).await;
    let quota = v1::Quota { principal: "service:batch".into(), tenant: String::new(), ..ingress(0) };
    set(&owner, quota).await;
    let publish = async |key: &str| node.events().publish(access::with_key(sized("orders", 1), key)).await;
    let error = assert_reason(publish(&batch).await.map_err(refusal), Reason::QuotaExceeded, "its own");
    assert_eq!(error.metadata["subject"], "service:batch");
    publish(&shop).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenant_that_stores_too_much_reads_on_and_publishes_once_there_is_room() {
    let node = TestNode::start_mid_month(|_| {}).await;
    let client = client(&node);
    let admin = client.admin();
    admin.start_metering(Duration::from_secs(1)).await.unwrap();
    node.create("orders", 1).await;
    node.create("small", 1).await;
    set(&admin, v1::Quota { stored_bytes: Some(500 * KIB as u64), ..of_default() }).await;
    node.publish(sized("orders", 600 * KIB)).await.unwrap();
    until("the books have it", async || node.publish(sized("small", 1)).await.is_err()).await;
    let error = assert_reason(node.publish(sized("small", 1)).await, Reason::QuotaUsedUp, "it is full");
    assert_eq!((error.metadata["quota"].as_str(), error.retry_after), ("stored_bytes", None));
    let publisher = client.publisher("small", PublisherOptions::default()).await.unwrap();
    let error = publisher.send(Event::new("one")).await.unwrap().await.unwrap_err();
    assert!(error.to_string().contains("stored_bytes"), "{error}");
    next_batch(&mut read(node.connect(), named("orders")).await).await;
    admin.delete_stream("orders").await.unwrap();
    until("there is room", async || node.publish(sized("small", 1)).await.is_ok()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_and_subscriptions_are_requests_and_nothing_else_is() {
    let node = TestNode::start_mid_month(|_| {}).await;
    let admin = client(&node).admin();
    admin.start_metering(Duration::from_secs(1)).await.unwrap();
    node.create("orders", 1).await;
    node.create("idle", 1).await;
    let batch = batch_of(&["one", "two"], Some((node.producer().await, 0, 0)));
    for is_again in [false, true] {
        let published = node.batch(batch_request("orders", 0, batch.clone())).await.unwrap();
        assert_eq!(published.duplicate, is_again);
    }
    let poll =
        v1::ReceiveRequest { stream: Some(named("idle")), group: "billing".into(), ..Default::default() };
    QueueServiceClient::new(node.channel.clone()).receive(poll).await.unwrap();
    next_batch(&mut read(node.connect(), named("orders")).await).await;
    let (request, mut counted) = (v1::GetUsageRequest::default(), v1::UsageRow::default().counted);
    until("the reading is in the books", async || {
        let mut rows = admin.usage(request.clone()).await.unwrap().rows;
        counted = rows.pop().map(|row| row.counted).unwrap_or_default();
        counted.get("egress") == Some(&batch.len().to_string())
    })
    .await;
    assert_eq!(counted["requests"], "2");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_queue_reads_ahead_is_not_billed() {
    let node = TestNode::start_mid_month(|_| {}).await;
    let admin = client(&node).admin();
    admin.start_metering(Duration::from_secs(1)).await.unwrap();
    node.create("jobs", 1).await;
    for _ in 0..3 {
        node.publish(sized("jobs", KIB)).await.unwrap();
    }
    let wish = v1::ReceiveRequest {
        stream: Some(named("jobs")),
        group: "billing".into(),
        max_events: 1,
        wait_ms: 20_000,
        ..v1::ReceiveRequest::default()
    };
    QueueServiceClient::new(node.channel.clone()).receive(wish).await.unwrap();
    let mut counted = v1::UsageRow::default().counted;
    until("the event is in the books", async || {
        let mut rows = admin.usage(v1::GetUsageRequest::default()).await.unwrap().rows;
        counted = rows.pop().map(|row| row.counted).unwrap_or_default();
        counted.contains_key("egress")
    })
    .await;
    assert_eq!([&counted["egress"], &counted["requests"]], ["1024", "4"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idempotent_publish_is_charged_once_after_a_partition_increase() {
    let node = TestNode::start().await;
    node.create("orders", 1).await;
    let producer = Some(v1::Producer { id: node.producer().await, epoch: 0, sequence: 0 });
    crate::growth::grow(&node, "orders", 8).await;
    set(&client(&node).admin(), ingress(100)).await;
    let has_moved = |key: &String| meridian_types::partition_for_key(key.as_bytes(), 8).0 > 0;
    let key = (0..).map(|n| format!("key{n}")).find(has_moved).unwrap();
    let mut request = v1::PublishRequest { producer, ..sized("orders", 100 * KIB) };
    request.events[0].key = Some(Bytes::from(key));
    node.publish(request).await.unwrap();
    let error = assert_reason(node.publish(sized("orders", 1)).await, Reason::QuotaExceeded, "over quota");
    assert!(error.metadata["excess"].parse::<usize>().unwrap() < 101 * KIB, "{error}");
}
