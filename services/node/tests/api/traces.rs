//! Tests that each node exports spans for the sampled events that pass through it, and for no others.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::http::HeaderMap;
use axum::routing::post;
use meridian_node::config::{NodeConfig, OtlpProtocol, Secret, TelemetrySection};
use meridian_sdk::{Client, ClientOptions, ConsumerOptions, Event, Item, PublisherOptions, Trace};
use meridian_wire::Message as _;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::common::v1::{AnyValue, KeyValue};
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status};

use crate::support::{TestNode, wait_until};

const SAMPLED_TRACEPARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
const UNSAMPLED_TRACEPARENT: &str = "00-5bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-00";

/// A span's region and name, and the trace ids that it links to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ReceivedSpan {
    region: String,
    name: String,
    linked_traces: Vec<String>,
}

/// A fake OTLP collector that records the spans it receives.
#[derive(Clone, Default)]
struct FakeCollector(Arc<Mutex<Vec<ReceivedSpan>>>);

fn string_attribute(attributes: &[KeyValue], key: &str) -> String {
    let value = attributes
        .iter()
        .find(|attribute| attribute.key == key)
        .and_then(|attribute| attribute.value.clone());
    match value {
        Some(AnyValue { value: Some(Value::StringValue(text)) }) => text,
        other => panic!("{key} is {other:?}"),
    }
}

impl FakeCollector {
    fn record_spans(&self, request: ExportTraceServiceRequest) {
        for resource in request.resource_spans {
            let attributes = resource.resource.unwrap().attributes;
            assert_eq!(string_attribute(&attributes, "service.name"), "meridian");
            for span in resource.scope_spans.into_iter().flat_map(|scope| scope.spans) {
                assert!(
                    span.end_time_unix_nano >= span.start_time_unix_nano && span.parent_span_id.is_empty()
                );
                assert_eq!(string_attribute(&span.attributes, "messaging.destination.name"), "orders");
                let to_hex = |id: &[u8]| id.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
                let linked_traces = span.links.iter().map(|link| to_hex(&link.trace_id)).collect();
                let region = string_attribute(&attributes, "meridian.region");
                self.0.lock().push(ReceivedSpan { region, name: span.name, linked_traces });
            }
        }
    }

    /// The region and name of every received span, sorted.
    fn spans(&self) -> Vec<(String, String)> {
        let mut spans = self.0.lock().clone();
        spans.sort();
        let sampled_trace_id = &SAMPLED_TRACEPARENT[3..35];
        assert!(spans.iter().all(|span| span.linked_traces == [sampled_trace_id]), "{spans:?}");
        spans.into_iter().map(|span| (span.region, span.name)).collect()
    }
}

#[tonic::async_trait]
impl TraceService for FakeCollector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        self.record_spans(request.into_inner());
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

async fn bind_listener() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

fn tracing_config_hook(address: SocketAddr) -> impl Fn(&mut NodeConfig) {
    move |config| {
        let endpoint = Some(format!("http://{address}"));
        config.telemetry = TelemetrySection { traces: true, endpoint, ..TelemetrySection::default() };
    }
}

fn client(node: &TestNode) -> Client {
    Client::connect(vec![format!("http://{}", node.config.listen.client)], ClientOptions::default()).unwrap()
}

/// Publishes one event per trace parent, each in its own batch.
async fn publish_traced(node: &TestNode, traceparents: &[&'static str]) {
    let publisher = client(node).publisher("orders", PublisherOptions::default()).await.unwrap();
    for parent in traceparents {
        let event = Event::new(*parent).with_trace(&Trace::new(parent, "").unwrap());
        publisher.send(event).await.unwrap().await.unwrap();
    }
}

fn to_owned_pairs(expected_spans: &[(&str, &str)]) -> Vec<(String, String)> {
    expected_spans.iter().map(|(region, name)| ((*region).to_owned(), (*name).to_owned())).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn traces_only_sampled_events_across_regions() {
    let collector = FakeCollector::default();
    let (listener, address) = bind_listener().await;
    let service = TraceServiceServer::new(collector.clone());
    let server_router = tonic::transport::Server::builder().add_service(service);
    tokio::spawn(server_router.serve_with_incoming(TcpListenerStream::new(listener)));

    let mut nodes = TestNode::start_regions(&["us", "eu", "ap"], tracing_config_hook(address)).await;
    nodes[0].create_stream("orders", 1).await;
    publish_traced(&nodes[0], &[UNSAMPLED_TRACEPARENT, SAMPLED_TRACEPARENT, UNSAMPLED_TRACEPARENT]).await;
    let mut consumer = client(&nodes[1]).consumer("orders", ConsumerOptions::default()).unwrap();
    let mut traces = Vec::new();
    while traces.len() < 3 {
        if let Item::Event(event) = consumer.next().await.unwrap() {
            traces.push(event.trace().unwrap().parent().to_string());
        }
    }
    assert_eq!(
        traces,
        [UNSAMPLED_TRACEPARENT, SAMPLED_TRACEPARENT, UNSAMPLED_TRACEPARENT],
        "nothing is changed on the way"
    );
    wait_until("the third region has them", async || nodes[2].end_offset("orders", 0).await == 3).await;
    drop(consumer);

    let expected_spans = [
        ("ap", "mirror orders"),
        ("eu", "deliver orders"),
        ("eu", "mirror orders"),
        ("us", "commit orders"),
        ("us", "publish orders"),
    ];
    wait_until("all spans have come", async || collector.spans().len() >= expected_spans.len()).await;
    // Stopping the nodes flushes any further spans.
    for node in &nodes {
        node.request_stop();
    }
    for node in &mut nodes {
        node.wait_stopped().await;
    }
    assert_eq!(collector.spans(), to_owned_pairs(&expected_spans));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn exports_over_http_and_adds_exemplars() {
    let collector = FakeCollector::default();
    let (listener, address) = bind_listener().await;
    let handler = {
        let collector = collector.clone();
        async move |headers: HeaderMap, body: Bytes| {
            assert_eq!(headers["x-key"], "secret");
            collector.record_spans(ExportTraceServiceRequest::decode(body).unwrap());
        }
    };
    let router = Router::new().route("/v1/traces", post(handler));
    tokio::spawn(async move { axum::serve(listener, router).await });

    let headers = BTreeMap::from([("x-key".to_owned(), Secret("secret".to_owned()))]);
    let mut node = TestNode::start_with(|config| {
        tracing_config_hook(address)(config);
        config.telemetry.protocol = OtlpProtocol::Http;
        config.telemetry.headers = headers.clone();
    })
    .await;
    node.create_stream("orders", 1).await;
    publish_traced(&node, &[UNSAMPLED_TRACEPARENT, SAMPLED_TRACEPARENT]).await;
    let exemplar = format!("# {{trace_id=\"{}\"}}", &SAMPLED_TRACEPARENT[3..35]);
    wait_until("the latency of a publish has a trace", async || {
        let metrics = node.admin_request("GET", "/metrics").await;
        let has_exemplar =
            |line: &str| line.starts_with("meridian_publish_seconds_bucket") && line.contains(&exemplar);
        metrics.lines().any(has_exemplar)
    })
    .await;
    // Pending spans are flushed before the node stops.
    node.request_stop();
    node.wait_stopped().await;
    assert_eq!(collector.spans(), to_owned_pairs(&[("us", "commit orders"), ("us", "publish orders")]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn collector_outage_does_not_affect_publishers() {
    let (listener, address) = bind_listener().await;
    drop(listener);
    let mut node = TestNode::start_with(tracing_config_hook(address)).await;
    node.create_stream("orders", 1).await;
    publish_traced(&node, &[SAMPLED_TRACEPARENT; 20]).await;
    wait_until("each is counted", async || node.read_metric("meridian_publish_seconds_count").await >= 20)
        .await;
    node.request_stop();
    node.wait_stopped().await;
}
