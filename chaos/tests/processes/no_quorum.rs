//! Tests that a node started without the rest of its region serves its stored events and rejects writes.

use std::time::{Duration, Instant};

use meridian_chaos::{ClusterSetup, TestCluster, wait_until};
use meridian_sdk::v1::cluster_service_client::ClusterServiceClient;
use meridian_sdk::v1::event_service_client::EventServiceClient;
use meridian_sdk::v1::subscribe_request::Request;
use meridian_sdk::v1::subscribe_response::Response;
use meridian_sdk::v1::subscribe_start::From;
use meridian_sdk::{ApiError, Reason, v1};
use tokio::runtime::Runtime;
use tonic::transport::{Channel, Endpoint};
use tonic::{Status, Streaming};

const STREAM: &str = "alone";
const EVENTS_PER_PUBLISH: u64 = 400;
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

fn new_runtime() -> Runtime {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(1).enable_all().build().expect("a runtime")
}

fn connect_channel(runtime: &Runtime, endpoint: &str) -> Channel {
    let _guard = runtime.enter();
    Endpoint::from_shared(endpoint.to_owned()).expect("an endpoint").connect_lazy()
}

fn stream_ref() -> Option<v1::StreamRef> {
    Some(v1::StreamRef { tenant: "default".to_owned(), stream: STREAM.to_owned() })
}

fn publish(cluster: &TestCluster) {
    let lines: Vec<String> =
        (0..EVENTS_PER_PUBLISH).map(|number| format!(r#"{{"number":{number}}}"#)).collect();
    cluster.publish("us", STREAM, &lines, &[]);
}

/// Returns the sum of the lane end offsets that a node reports in `ListLanes`, which is the stream's event count.
fn listed_event_count(runtime: &Runtime, channel: &Channel) -> Result<u64, Status> {
    let mut client = ClusterServiceClient::new(channel.clone());
    let response = runtime
        .block_on(client.list_lanes(v1::ListLanesRequest { stream: stream_ref(), this_node_only: false }))?;
    Ok(response.into_inner().lanes.iter().map(|lane| lane.end).sum())
}

fn subscribe(
    runtime: &Runtime,
    channel: &Channel,
    from: From,
) -> Result<Streaming<v1::SubscribeResponse>, Status> {
    let start = v1::SubscribeStart {
        stream: stream_ref(),
        from: Some(from),
        credit_bytes: 1 << 30,
        ..v1::SubscribeStart::default()
    };
    let request = v1::SubscribeRequest { request: Some(Request::Start(start)) };
    let mut client = EventServiceClient::new(channel.clone());
    Ok(runtime.block_on(client.subscribe(tokio_stream::once(request)))?.into_inner())
}

/// Returns the next response, or `None` on timeout.
fn next_response(
    runtime: &Runtime,
    responses: &mut Streaming<v1::SubscribeResponse>,
    timeout: Duration,
) -> Option<Response> {
    let message =
        runtime.block_on(async { tokio::time::timeout(timeout, responses.message()).await }).ok()?;
    let message = message.unwrap_or_else(|status| panic!("the subscription ended: {status:?}"));
    Some(message.expect("the subscription stays open").response.expect("a word"))
}

#[track_caller]
fn assert_not_ready(status: Status) {
    let error = ApiError::from_status(&status).expect("a Meridian API error");
    assert_eq!(error.reason, Reason::NotReady, "{error}");
    assert!(error.message.contains("a majority of the region's nodes are running"), "{error}");
}

#[test]
fn node_without_quorum_serves_reads_and_rejects_writes() {
    let runtime = new_runtime();
    let mut cluster = TestCluster::start_with_node_count(
        ClusterSetup { regions: &["us"], wan_rtts: "", edit_settings: None },
        3,
    );
    cluster.create_stream(STREAM, 4);
    publish(&cluster);
    for node in cluster.node_names() {
        let channel = connect_channel(&runtime, cluster.endpoint(&node));
        wait_until(&format!("{node} holds all"), WAIT_TIMEOUT, || {
            match listed_event_count(&runtime, &channel) {
                Ok(EVENTS_PER_PUBLISH) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
    }
    // Shut down gracefully, so that the applied state is on disk.
    for node in cluster.node_names() {
        cluster.terminate(&node);
    }
    cluster.spawn_node("us-1");
    let channel = connect_channel(&runtime, cluster.endpoint("us-1"));
    let mut responses = wait_until("us-1 serves readers", WAIT_TIMEOUT, || {
        subscribe(&runtime, &channel, From::Earliest(v1::Earliest {})).map_err(|status| status.to_string())
    });
    assert!(!cluster.is_ready("us-1"));
    let mut received_events = 0;
    while received_events < EVENTS_PER_PUBLISH {
        match next_response(&runtime, &mut responses, WAIT_TIMEOUT).expect("all stored events arrive in time")
        {
            Response::Batch(batch) => received_events += u64::from(batch.events),
            Response::Started(_) => {}
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(listed_event_count(&runtime, &channel).expect("the node lists its lanes"), EVENTS_PER_PUBLISH);
    let extra_response = next_response(&runtime, &mut responses, Duration::from_secs(2));
    assert_eq!(extra_response, None, "it cannot know that this is all");

    let mut client = EventServiceClient::new(channel.clone());
    let event = v1::Event { value: Some("x".into()), ..v1::Event::default() };
    let request =
        v1::PublishRequest { stream: stream_ref(), events: vec![event], ..v1::PublishRequest::default() };
    assert_not_ready(runtime.block_on(client.publish(request)).map(drop).expect_err("it leads nothing"));
    assert_not_ready(
        runtime
            .block_on(client.latest(v1::LatestRequest { stream: stream_ref() }))
            .map(drop)
            .expect_err("nor this"),
    );
    assert_not_ready(
        subscribe(&runtime, &channel, From::Latest(v1::Latest {})).map(drop).expect_err("nor where it ends"),
    );

    // The same subscription continues when the other nodes start.
    for node in ["us-2", "us-3"] {
        cluster.spawn_node(node);
    }
    for node in cluster.node_names() {
        cluster.wait_ready(&node);
    }
    publish(&cluster);
    let started = Instant::now();
    let mut caught_up = false;
    while !(caught_up && received_events == 2 * EVENTS_PER_PUBLISH) {
        assert!(started.elapsed() < WAIT_TIMEOUT, "{received_events} events");
        match next_response(&runtime, &mut responses, WAIT_TIMEOUT)
            .expect("the remaining events arrive in time")
        {
            Response::Batch(batch) => {
                (received_events, caught_up) = (received_events + u64::from(batch.events), false)
            }
            Response::Mark(mark) => caught_up = mark.caught_up,
            other => panic!("{other:?}"),
        }
    }
}
