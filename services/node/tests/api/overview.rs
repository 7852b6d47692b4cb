//! Tests that any node serves an overview of all regions, including unreachable ones and those on an older release.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use meridian_node::config::NodeConfig;
use meridian_types::RegionName;
use meridian_wire::NODE_METADATA_KEY;
use meridian_wire::v1::world_link::State;
use meridian_wire::v1::{self, WorldLink, WorldRegion};
use parking_lot::Mutex;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tonic::transport::{Channel, Endpoint, Server};
use tower::Service as _;

use crate::support::*;

const LAST_HOUR_REQUEST: v1::GetWorldRequest = v1::GetWorldRequest { history_ms: 3_600_000 };

async fn get_overview(node: &TestNode) -> v1::GetWorldResponse {
    node.cluster().get_world(LAST_HOUR_REQUEST).await.unwrap().into_inner()
}

fn find_region<'a>(overview: &'a v1::GetWorldResponse, name: &str) -> &'a WorldRegion {
    overview.regions.iter().find(|region| region.name == name).unwrap()
}

fn find_link<'a>(overview: &'a v1::GetWorldResponse, origin: &str, region: &str) -> &'a WorldLink {
    overview.links.iter().find(|link| link.origin == origin && link.region == region).unwrap()
}

/// Moves the node of region `us-too` into region `us`.
fn merge_us_regions(config: &mut NodeConfig) {
    let us = RegionName::new("us").unwrap();
    let is_second_us_region = |region: &RegionName| region.as_str() == "us-too";
    config.cluster.regions.retain(|region| !is_second_us_region(&region.name));
    let nodes = config.cluster.nodes.iter_mut().map(|node| &mut node.region);
    for region in nodes.chain([&mut config.node.region]).filter(|region| is_second_us_region(region)) {
        *region = us.clone();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overview_covers_all_regions_and_keeps_last_report() {
    let mut nodes = TestNode::start_regions(&["us", "us-too", "eu", "ap"], merge_us_regions).await;
    nodes[0].create_stream("orders", 4).await;
    wait_until("eu knows the stream", async || {
        nodes[2].publish(publish_request("orders", vec![event_with_value("x")])).await.is_ok()
    })
    .await;
    wait_until("us knows all of all", async || {
        nodes[2].publish_values("orders", 0, &["x"]).await;
        let overview = get_overview(&nodes[0]).await;
        let is_live = |link: &WorldLink| link.state() == State::Live && link.reported_by == link.region;
        overview.regions.iter().all(|region| region.unreachable.is_empty())
            && overview.links.iter().all(is_live)
            && find_region(&overview, "eu").published.is_some_and(|rate| rate.events > 0.0)
            && find_link(&overview, "eu", "us").rate.is_some_and(|rate| rate.events > 0.0)
            && overview.regions.iter().all(|region| !region.history.is_empty())
    })
    .await;
    let snapshot = get_overview(&nodes[0]).await;
    assert_eq!((snapshot.node, snapshot.region.as_str(), snapshot.links.len()), (1, "us", 6));
    assert!(snapshot.links.iter().all(|link| !link.history.is_empty()));
    let node_ids = |region: &WorldRegion| {
        region.nodes.iter().map(|node| node.node.as_ref().unwrap().id).collect::<Vec<_>>()
    };
    assert_eq!(snapshot.regions.iter().map(node_ids).collect::<Vec<_>>(), [vec![1, 2], vec![3], vec![4]]);
    for node in snapshot.regions.iter().flat_map(|region| &region.nodes) {
        let usage = node.usage.as_ref().expect("every node reports its usage");
        assert!(usage.disk_free_bytes < usage.disk_bytes && usage.stored_bytes > 0, "{usage:?}");
        assert!(usage.started_at_ms > 0 && usage.started_at_ms < snapshot.at_ms, "{usage:?}");
    }
    let overview_without_history =
        nodes[0].cluster().get_world(v1::GetWorldRequest::default()).await.unwrap().into_inner();
    assert!(overview_without_history.regions.iter().all(|region| region.history.is_empty()));

    nodes[2].request_stop();
    nodes[2].wait_stopped().await;
    for index in [0, 3] {
        wait_until("eu is known to be cut off", async || {
            !find_region(&get_overview(&nodes[index]).await, "eu").unreachable.is_empty()
        })
        .await;
    }
    tokio::time::sleep(Duration::from_millis(1_100)).await;
    let snapshot = get_overview(&nodes[0]).await;
    let eu = find_region(&snapshot, "eu");
    assert!(eu.age_ms.unwrap() > 1_000 && eu.at_risk.is_some() && eu.published.is_some(), "{eu:?}");
    assert_eq!(eu.nodes[0].node.as_ref().unwrap().live, None, "it may live or not");
    assert!(!eu.history.is_empty());
    assert_eq!(find_link(&snapshot, "us", "eu").reported_by, "us");
    assert!(find_region(&snapshot, "ap").unreachable.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn serves_node_config_and_metrics_through_peer() {
    let nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let get_node = async || {
        let mut request = tonic::Request::new(v1::GetNodeRequest::default());
        request.metadata_mut().insert(NODE_METADATA_KEY, "2".parse().unwrap());
        nodes[0].cluster().get_node(request).await.unwrap().into_inner()
    };
    let node_response = get_node().await;
    let node = node_response.node.unwrap();
    assert_eq!((node.id, node.region.as_str(), node.live), (2, "eu", Some(true)));
    let config = &nodes[1].config;
    assert_eq!(&NodeConfig::parse(&config.file, &node_response.configuration).unwrap(), config);
    let extract_type_lines = |text: &str| {
        let lines = text.lines().filter(|line| line.starts_with("# TYPE "));
        lines.map(str::to_owned).collect::<Vec<_>>()
    };
    // A series appears only once its value is known, which can take a moment after startup.
    wait_until("both show the same", async || {
        let served_metrics = extract_type_lines(&nodes[1].admin_request("GET", "/metrics").await);
        !served_metrics.is_empty() && served_metrics == extract_type_lines(&get_node().await.metrics)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_disk_file_and_memory_condition() {
    let node = TestNode::start().await;
    let get_node = async |measure| {
        let request = v1::GetNodeRequest { measure, log_lines: 0 };
        let node_info = node.cluster().get_node(request).await.unwrap().into_inner();
        assert!(node_info.log.is_empty(), "the log was not requested");
        node_info.condition.unwrap()
    };
    let node_info = get_node(true).await;
    let disk_syncs = node_info.disk_syncs.expect("the disk was probed");
    assert!(
        disk_syncs.count > 0 && disk_syncs.median_us > 0 && disk_syncs.p99_us >= disk_syncs.median_us,
        "{disk_syncs:?}"
    );
    assert!(node_info.asked_at_ms > 0 && node_info.answered_at_ms >= node_info.asked_at_ms);
    assert!(
        node_info.open_files < node_info.most_open_files && node_info.open_files.is_some(),
        "{node_info:?}"
    );
    assert!(node_info.memory_bound_bytes.is_some() && node_info.memory_bytes.is_some(), "{node_info:?}");
    assert!(
        node_info.max_feature_level >= 5
            && node_info.quarantined_frames == 0
            && node_info.certificates.is_empty()
    );
    assert!(
        get_node(false).await.disk_syncs.is_some_and(|latest_syncs| latest_syncs.count >= disk_syncs.count),
        "it is remembered"
    );
    let snapshot = get_overview(&node).await;
    assert_eq!((snapshot.feature_level, snapshot.catalog_voters), (node_info.max_feature_level, vec![1]));
}

/// A proxy in front of a peer listener that imitates release 0.1.0 by rejecting newer services.
struct LegacyProxy {
    address: SocketAddr,
    upstream: Arc<Mutex<Option<Channel>>>,
}

impl LegacyProxy {
    async fn start() -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let upstream: Arc<Mutex<Option<Channel>>> = Arc::default();
        let shared_upstream = upstream.clone();
        let forward_request = move |request: Request| {
            let channel =
                shared_upstream.lock().clone().filter(|_| !request.uri().path().contains("WorldService"));
            async move {
                let Some(mut channel) = channel else { return Status::unimplemented("").into_http::<Body>() };
                let response = async {
                    std::future::poll_fn(|context| channel.poll_ready(context)).await?;
                    channel.call(request.map(Body::new)).await
                };
                response.await.unwrap_or_else(|error| Status::unavailable(error.to_string()).into_http())
            }
        };
        let mut routes = Routes::default();
        *routes.axum_router_mut() = Router::new().fallback(forward_request);
        let incoming = TcpListenerStream::new(listener);
        tokio::spawn(Server::builder().add_routes(routes).serve_with_incoming(incoming));
        Self { address, upstream }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shows_partial_data_for_0_1_0_region() {
    let proxy = LegacyProxy::start().await;
    let nodes = TestNode::start_regions(&["us", "eu"], |config| {
        config.cluster.nodes[1].peer = format!("http://{}", proxy.address);
        if config.node.region.as_str() == "eu" {
            let upstream_endpoint = Endpoint::from_shared(format!("http://{}", config.listen.peer)).unwrap();
            *proxy.upstream.lock() = Some(upstream_endpoint.connect_lazy());
        }
    })
    .await;
    wait_until("eu reports, and its links are live", async || {
        let overview = get_overview(&nodes[0]).await;
        find_region(&overview, "eu").unreachable.is_empty()
            && find_link(&overview, "us", "eu").state() == State::Live
    })
    .await;
    let snapshot = get_overview(&nodes[0]).await;
    let eu = find_region(&snapshot, "eu");
    assert!(eu.at_risk.is_some() && eu.published.is_none() && eu.history.is_empty(), "{eu:?}");
    assert_eq!((eu.nodes.len(), eu.nodes[0].usage.as_ref()), (1, None));
    assert_eq!(
        (find_link(&snapshot, "us", "eu").reported_by.as_str(), find_link(&snapshot, "us", "eu").rate),
        ("eu", None)
    );
    // The proxy makes `eu` look like release 0.1.0 only to `us`, so `eu` still gets the report of `us`.
    assert!(find_region(&get_overview(&nodes[1]).await, "us").unreachable.is_empty());
}
