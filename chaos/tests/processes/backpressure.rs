//! Tests that memory stays within the configured bound under abusive clients: stalled readers, a publish flood,
//! publishers that never read responses, and incomplete messages.
//!
//! Acknowledged events are retained, throttled clients get an error, and the node serves normally afterwards.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use meridian_batch::{BatchBuilder, Codec};
use meridian_chaos::{ClusterSetup, TestCluster, get, print_uncaptured_line};
use meridian_sdk::v1::event_service_client::EventServiceClient;
use meridian_sdk::{
    ApiError, Client, ClientOptions, ConsumerOptions, Event, Item, PublisherOptions, Reason, v1,
};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tonic::client::GrpcService as _;
use tonic::transport::{Channel, Endpoint};

const STREAM: &str = "flood";
const MIB: usize = 1 << 20;
const FLOOD_DURATION: Duration = Duration::from_secs(6);
/// Must match `slow_reader` in `set_small_memory_limits`.
const SLOW_READER_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of flooding connections. Each has `PUBLISHES_IN_FLIGHT` publishes of 4 MiB outstanding, 1 GiB in total.
const FLOOD_CONNECTIONS: usize = 32;
const PUBLISHES_IN_FLIGHT: usize = 8;
const STALLED_READER_COUNT: usize = 8;

fn set_small_memory_limits(table: &mut toml::Table) {
    let limits: toml::Table = r#"
        publish_bytes_in_flight = "16MiB"
        delivery_bytes_in_flight = "16MiB"
        tail_bytes = "8MiB"
        index_memory_bytes = "16MiB"
        connections = 96
        connection_window_bytes = "512KiB"
        requests = 200
        subscribers = 8
        slow_reader = "2s"
    "#
    .parse()
    .expect("settings");
    table.insert("limits".to_owned(), limits.into());
    // An unused bucket would raise the bound.
    table.remove("tiering");
}

fn connect(endpoint: &str) -> EventServiceClient<Channel> {
    // A small HTTP/2 flow-control window lets the node notice a stalled reader quickly.
    let endpoint =
        Endpoint::from_shared(endpoint.to_owned()).expect("an endpoint").initial_stream_window_size(65_535);
    EventServiceClient::new(endpoint.connect_lazy()).max_encoding_message_size(16 * MIB)
}

fn stream_ref() -> Option<v1::StreamRef> {
    Some(v1::StreamRef { tenant: "default".to_owned(), stream: STREAM.to_owned() })
}

/// Returns a field of `/proc/PID/status`, in bytes.
fn memory_bytes(pid: u32, field: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the node is running");
    let value = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')).expect(field);
    value.trim().trim_end_matches(" kB").trim().parse::<u64>().expect("a number") << 10
}

/// Returns a metric's value, or 0 for a labelled series that does not exist yet.
fn read_metric(cluster: &TestCluster, name: &str) -> u64 {
    let (status, text) = get(cluster.admin_url("us"), "/metrics").expect("metrics");
    assert_eq!(status, 200);
    match text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')) {
        Some(value) => value.parse().unwrap_or_else(|_| panic!("{name}: {value}")),
        None => {
            assert!(name.contains('{'), "there is no {name} in:\n{text}");
            0
        }
    }
}

/// The outcome of a publish flood.
#[derive(Default)]
struct FloodResult {
    /// Event numbers by partition and acknowledged offset.
    acked_events: BTreeMap<u32, BTreeMap<u64, u64>>,
    rejected_publishes: u64,
}

/// Sends concurrent 4 MiB publishes until the deadline, without backing off.
async fn flood_with_publishes(
    endpoint: String,
    next_event_number: Arc<AtomicU64>,
    deadline: Instant,
) -> FloodResult {
    let mut tasks = Vec::new();
    let client = connect(&endpoint);
    let payload = Bytes::from(vec![b'x'; MIB - 1024]);
    for _ in 0..PUBLISHES_IN_FLIGHT {
        let (mut client, payload, next_event_number) =
            (client.clone(), payload.clone(), next_event_number.clone());
        tasks.push(tokio::spawn(async move {
            let mut flood_result = FloodResult::default();
            while Instant::now() < deadline {
                let first_event_number = next_event_number.fetch_add(4, Ordering::Relaxed);
                let events = (first_event_number..first_event_number + 4).map(|number| v1::Event {
                    key: Some(Bytes::from(number.to_string())),
                    value: Some(payload.clone()),
                    partition: Some((first_event_number / 4 % 4) as u32),
                    ..v1::Event::default()
                });
                let request = v1::PublishRequest {
                    stream: stream_ref(),
                    events: events.collect(),
                    ..v1::PublishRequest::default()
                };
                match client.publish(request).await {
                    Ok(response) => {
                        for (number, result) in (first_event_number..).zip(response.into_inner().results) {
                            let Some(v1::event_result::Result::Position(position)) = result.result else {
                                panic!("{result:?}")
                            };
                            let partition = position.lane.expect("a lane").partition;
                            let lane = flood_result.acked_events.entry(partition).or_default();
                            assert!(lane.insert(position.offset, number).is_none(), "an offset given twice");
                        }
                    }
                    Err(status) => {
                        let error = ApiError::from_status(&status).unwrap_or_else(|| panic!("{status:?}"));
                        assert_eq!(error.reason, Reason::Overloaded, "{error}");
                        assert_eq!(status.code(), tonic::Code::ResourceExhausted);
                        assert!(error.retry_after.is_some_and(|wait| wait > Duration::ZERO), "{error:?}");
                        flood_result.rejected_publishes += 1;
                    }
                }
            }
            flood_result
        }));
    }
    let mut combined_result = FloodResult::default();
    for task in tasks {
        let task_result = task.await.expect("a flooder");
        combined_result.rejected_publishes += task_result.rejected_publishes;
        for (partition, lane) in task_result.acked_events {
            combined_result.acked_events.entry(partition).or_default().extend(lane);
        }
    }
    combined_result
}

/// Opens a subscription with a huge credit. The caller holds the returned stream without reading it.
async fn open_stalled_reader(endpoint: &str) -> tonic::Streaming<v1::SubscribeResponse> {
    let start =
        v1::SubscribeStart { stream: stream_ref(), credit_bytes: 1 << 40, ..v1::SubscribeStart::default() };
    let start = v1::SubscribeRequest { request: Some(v1::subscribe_request::Request::Start(start)) };
    let requests = tokio_stream::StreamExt::chain(
        tokio_stream::once(start),
        tokio_stream::pending::<v1::SubscribeRequest>(),
    );
    connect(endpoint).subscribe(requests).await.expect("a place").into_inner()
}

/// The request and response streams of a `PublishBatches` call.
struct PublishBatchesCall {
    requests: mpsc::Sender<v1::PublishBatchesRequest>,
    responses: tonic::Streaming<v1::PublishBatchesResponse>,
}

impl PublishBatchesCall {
    async fn open(endpoint: &str) -> Self {
        let (requests, outgoing) = mpsc::channel(16);
        let outgoing = tokio_stream::wrappers::ReceiverStream::new(outgoing);
        let responses = connect(endpoint).publish_batches(outgoing).await.expect("a place").into_inner();
        Self { requests, responses }
    }
}

/// Sends batches without reading responses until the node closes the call. On timeout, the error is the number of
/// batches sent.
async fn publish_without_reading(
    PublishBatchesCall { requests, responses }: PublishBatchesCall,
    deadline: Instant,
) -> Result<(), u64> {
    let mut builder = BatchBuilder::new(Codec::None);
    builder.push(&meridian_batch::Event::default()).expect("an event");
    let batch = builder.build().expect("a batch");
    let mut request_id = 0;
    loop {
        let request = v1::PublishBatchesRequest {
            request_id,
            stream: stream_ref(),
            // Use a separate partition, because the test checks the events in partitions 0 to 3.
            partition: 4,
            batch: batch.clone(),
            ..v1::PublishBatchesRequest::default()
        };
        request_id += 1;
        match tokio::time::timeout_at(deadline.into(), requests.send(request)).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => break Ok(()),
            Err(_) => {
                drop(responses);
                break Err(request_id);
            }
        }
    }
}

/// A request body that announces an 8 MiB message but sends only its start.
struct PartialBody(Option<Bytes>);

impl http_body::Body for PartialBody {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<Bytes>, tonic::Status>>> {
        match self.0.take() {
            Some(prefix) => Poll::Ready(Some(Ok(http_body::Frame::data(prefix)))),
            None => Poll::Pending,
        }
    }
}

/// Sends incomplete messages until the deadline. Returns how many the node aborted.
async fn send_partial_messages(endpoint: String, deadline: Instant) -> u64 {
    let mut aborted_count = 0;
    let endpoint = Endpoint::from_shared(endpoint).expect("an endpoint");
    let mut partial_message = vec![0];
    partial_message.extend_from_slice(&(8 * MIB as u32).to_be_bytes());
    partial_message.resize(100_000, 7);
    let partial_message = Bytes::from(partial_message);
    while Instant::now() < deadline {
        // The node may reject connections during the flood.
        let Ok(mut channel) = endpoint.connect().await else {
            tokio::time::sleep(Duration::from_millis(20)).await;
            continue;
        };
        let request = http::Request::post("/meridian.v1.EventService/Publish")
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(tonic::body::Body::new(PartialBody(Some(partial_message.clone()))))
            .expect("a request");
        if std::future::poll_fn(|context| channel.poll_ready(context)).await.is_err() {
            continue;
        }
        if let Ok(Ok(response)) = tokio::time::timeout_at(deadline.into(), channel.call(request)).await {
            let grpc_status =
                response.headers().get("grpc-status").and_then(|grpc_status| grpc_status.to_str().ok());
            assert_eq!(grpc_status, Some("8"), "RESOURCE_EXHAUSTED: {:?}", response.headers());
            aborted_count += 1;
        }
    }
    aborted_count
}

/// Samples a process's peak memory use on a background thread.
struct MemorySampler(Arc<AtomicBool>, Option<std::thread::JoinHandle<u64>>);

impl MemorySampler {
    /// Starts sampling the resident set size every 10 ms.
    fn start(pid: u32) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stop_flag = stop.clone();
        let sampler_thread = std::thread::spawn(move || {
            let mut peak_bytes = 0;
            while !stop_flag.load(Ordering::Relaxed) {
                peak_bytes = memory_bytes(pid, "VmRSS").max(peak_bytes);
                std::thread::sleep(Duration::from_millis(10));
            }
            peak_bytes
        });
        Self(stop, Some(sampler_thread))
    }

    fn peak_bytes(mut self) -> u64 {
        self.0.store(true, Ordering::Relaxed);
        self.1.take().expect("once").join().expect("the node is running")
    }
}

#[test]
fn memory_stays_bounded_under_abusive_clients() {
    let cluster = TestCluster::start(ClusterSetup {
        regions: &["us"],
        wan_rtts: "",
        edit_settings: Some(set_small_memory_limits),
    });
    cluster.create_stream(STREAM, 5);
    let bound_bytes = read_metric(&cluster, "meridian_memory_bound_bytes");
    let pid = cluster.pid("us");
    let idle_rss_bytes = memory_bytes(pid, "VmRSS");
    assert!(
        bound_bytes > 0 && idle_rss_bytes < bound_bytes / 2,
        "{} MiB of {} when idle",
        idle_rss_bytes >> 20,
        bound_bytes >> 20
    );

    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.expect("a runtime");
    let sampler = MemorySampler::start(pid);
    let flood_result = runtime.block_on(run_abusive_clients(cluster.endpoint("us").to_owned()));
    let (peak_bytes, high_water_bytes) = (sampler.peak_bytes(), memory_bytes(pid, "VmHWM"));
    let acked_count: usize = flood_result.acked_events.values().map(BTreeMap::len).sum();
    print_uncaptured_line(&format!(
        "backpressure: {acked_count} events of 1 MiB taken, {} publishes refused; memory {} MiB idle, {} MiB at most, {} MiB allowed",
        flood_result.rejected_publishes,
        idle_rss_bytes >> 20,
        high_water_bytes >> 20,
        bound_bytes >> 20
    ));
    assert!(
        peak_bytes.max(high_water_bytes) <= bound_bytes,
        "{} MiB of {} MiB",
        high_water_bytes >> 20,
        bound_bytes >> 20
    );
    assert!(flood_result.rejected_publishes > 0, "nobody had to wait: the flood was none");
    assert!(acked_count > 0, "nothing was taken");

    // All memory is released, and other clients are served immediately.
    meridian_chaos::wait_until("all room is given back", Duration::from_secs(30), || {
        let (bytes, readers) = (
            read_metric(&cluster, "meridian_request_bytes_in_hand"),
            read_metric(&cluster, "meridian_subscribers"),
        );
        if (bytes, readers) == (0, 0) { Ok(()) } else { Err(format!("{bytes} bytes, {readers} readers")) }
    });
    runtime.block_on(assert_publishing_works(cluster.endpoint("us")));
    let slow_reader_metric = r#"meridian_refused_requests_total{reason="SLOW_READER"}"#;
    assert!(read_metric(&cluster, slow_reader_metric) > 0, "nobody was cut off");
    runtime.block_on(assert_acked_events_stored(cluster.endpoint("us"), &flood_result));
    let high_water_bytes = memory_bytes(pid, "VmHWM");
    assert!(
        high_water_bytes <= bound_bytes,
        "{} MiB of {} MiB after reading it all",
        high_water_bytes >> 20,
        bound_bytes >> 20
    );
}

/// Runs all abusive clients concurrently.
async fn run_abusive_clients(endpoint: String) -> FloodResult {
    // Publish a backlog for the stalled readers.
    let client = Client::connect(vec![endpoint.clone()], ClientOptions::default()).expect("a client");
    let publisher = client.publisher(STREAM, PublisherOptions::default()).await.expect("a publisher");
    let large_value = Bytes::from(vec![b'y'; MIB - 1024]);
    for _ in 0..32 {
        let event = Event::new(large_value.clone()).to_partition(meridian_sdk::types::Partition(4));
        publisher.send(event).await.expect("the publisher accepts the event");
    }
    publisher.flush().await.expect("the flush succeeds");
    drop(publisher);
    let mut stalled_readers = Vec::new();
    for _ in 0..STALLED_READER_COUNT {
        stalled_readers.push(open_stalled_reader(&endpoint).await);
    }
    // Open the `PublishBatches` calls before the flood uses up all request slots.
    let mut batch_calls = Vec::new();
    for _ in 0..4 {
        batch_calls.push(PublishBatchesCall::open(&endpoint).await);
    }
    let deadline = Instant::now() + FLOOD_DURATION;
    let non_reading_publishers: Vec<JoinHandle<Result<(), u64>>> = batch_calls
        .into_iter()
        .map(|batch_calls| {
            tokio::spawn(publish_without_reading(batch_calls, deadline + 20 * SLOW_READER_TIMEOUT))
        })
        .collect();
    let partial_message_task = tokio::spawn(send_partial_messages(endpoint.clone(), deadline));
    let next_event_number = Arc::new(AtomicU64::new(0));
    let flood_tasks: Vec<JoinHandle<FloodResult>> = (0..FLOOD_CONNECTIONS)
        .map(|_| tokio::spawn(flood_with_publishes(endpoint.clone(), next_event_number.clone(), deadline)))
        .collect();
    let mut combined_result = FloodResult::default();
    for flood in flood_tasks {
        let flood_result = flood.await.expect("a flooder");
        combined_result.rejected_publishes += flood_result.rejected_publishes;
        for (partition, lane) in flood_result.acked_events {
            combined_result.acked_events.entry(partition).or_default().extend(lane);
        }
    }
    for publisher in non_reading_publishers {
        let publisher_outcome = publisher.await.expect("a publisher");
        assert_eq!(
            publisher_outcome,
            Ok(()),
            "one that never fetches an answer was never cut off, after so many batches"
        );
    }
    let aborted_count = partial_message_task.await.expect("a client");
    print_uncaptured_line(&format!(
        "backpressure: {aborted_count} messages that never came whole were given up"
    ));
    // The node must have disconnected each stalled reader by now, so each subscription must end with an error, of any
    // kind.
    for mut responses in stalled_readers {
        let drain_responses = async {
            let mut drained_bytes = 0;
            loop {
                match responses.message().await {
                    Ok(Some(message)) => {
                        if let Some(v1::subscribe_response::Response::Batch(batch)) = message.response {
                            drained_bytes += batch.batch.len();
                        }
                    }
                    Ok(None) => panic!("the subscription ended without an error"),
                    Err(_) => break drained_bytes,
                }
            }
        };
        let drained_bytes = tokio::time::timeout(Duration::from_secs(20), drain_responses)
            .await
            .expect("the stalled reader was disconnected");
        assert!(drained_bytes < 32 * MIB, "{drained_bytes}");
    }
    combined_result
}

/// Asserts that a well-behaved publisher is served.
async fn assert_publishing_works(endpoint: &str) {
    let client = Client::connect(vec![endpoint.to_owned()], ClientOptions::default()).expect("a client");
    let publisher = client.publisher(STREAM, PublisherOptions::default()).await.expect("a publisher");
    let mut deliveries = Vec::new();
    for number in 0..2000 {
        let event = Event::new(format!("after {number}")).to_partition(meridian_sdk::types::Partition(4));
        deliveries.push(publisher.send(event).await.expect("the publisher accepts the event"));
    }
    for delivery in deliveries {
        tokio::time::timeout(Duration::from_secs(20), delivery)
            .await
            .expect("in time")
            .expect("the event is acknowledged");
    }
}

/// Asserts that every acknowledged event is at its acknowledged offset, with no gaps.
async fn assert_acked_events_stored(endpoint: &str, flood: &FloodResult) {
    let client = Client::connect(vec![endpoint.to_owned()], ClientOptions::default()).expect("a client");
    let mut consumer = client.consumer(STREAM, ConsumerOptions::default()).expect("a consumer");
    let mut unread_events = flood.acked_events.clone();
    let mut seen_numbers = BTreeSet::new();
    loop {
        match consumer.next().await.expect("it reads") {
            Item::Event(event) => {
                let Some(key) = event.key else { continue };
                let event_number: u64 = String::from_utf8_lossy(&key).parse().expect("a number");
                assert!(seen_numbers.insert(event_number), "event {event_number} is there twice");
                if let Some(lane) = unread_events.get_mut(&event.lane.partition.0)
                    && let Some(expected) = lane.remove(&event.offset.0)
                {
                    assert_eq!(event_number, expected, "at {} {}", event.lane, event.offset);
                }
            }
            Item::Mark(mark) if mark.caught_up => break,
            Item::Mark(_) => {}
            Item::Gap(gap) => panic!("{gap:?}"),
        }
    }
    unread_events.retain(|_, lane| !lane.is_empty());
    assert!(unread_events.is_empty(), "acknowledged, and not there: {unread_events:?}");
}
