//! Tests that any node serves an overview of all regions, including unreachable ones and those on an older release.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use meridian_node::config::NodeConfig;
use meridian_types::RegionName;
use meridian_wire::NODE_KEY;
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

const HOUR: v1::GetWorldRequest = v1::GetWorldRequest { history_ms: 3_600_000 };

async fn world(node: &TestNode) -> v1::GetWorldResponse {
    node.cluster().get_world(HOUR).await.unwrap().into_inner()
}

fn region<'a>(world: &'a v1::GetWorldResponse, name: &str) -> &'a WorldRegion {
    world.regions.iter().find(|region| region.name == name).unwrap()
}

fn link<'a>(world: &'a v1::GetWorldResponse, origin: &str, region: &str) -> &'a WorldLink {
    world.links.iter().find(|link| link.origin == origin && link.region == region).unwrap()
}

/// Puts the second node into the first one's region.
fn two_in_us(config: &mut NodeConfig) {
    let us = RegionName::new("us").unwrap();
    let is_second = |region: &RegionName| region.as_str() == "us-too";
    config.cluster.regions.retain(|region| !is_second(&region.name));
    let nodes = config.cluster.nodes.iter_mut().map(|node| &mut node.region);
    for region in nodes.chain([&mut config.node.region]).filter(|region| is_second(region)) {
        *region = us.clone();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_node_answers_for_all_regions_and_one_that_is_cut_off_keeps_its_last_word() {
    let mut nodes = TestNode::start_regions(&["us", "us-too", "eu", "ap"], two_in_us).await;
    nodes[0].create("orders", 4).await;
    until("eu has heard of the stream", async || {
        nodes[2].publish(publish_of("orders", vec![value_event("x")])).await.is_ok()
    })
    .await;
    until("us knows all of all", async || {
        nodes[2].fill("orders", 0, &["x"]).await;
        let world = world(&nodes[0]).await;
        let is_live = |link: &WorldLink| link.state() == State::Live && link.reported_by == link.region;
        world.regions.iter().all(|region| region.unreachable.is_empty())
            && world.links.iter().all(is_live)
            && region(&world, "eu").published.is_some_and(|rate| rate.events > 0.0)
            && link(&world, "eu", "us").rate.is_some_and(|rate| rate.events > 0.0)
            && world.regions.iter().all(|region| !region.history.is_empty())
    })
    .await;
    let seen = world(&nodes[0]).await;
    assert_eq!((seen.node, seen.region.as_str(), seen.links.len()), (1, "us", 6));
    assert!(seen.links.iter().all(|link| !link.history.is_empty()));
    let ids = |region: &WorldRegion| {
        region.nodes.iter().map(|node| node.node.as_ref().unwrap().id).collect::<Vec<_>>()
    };
    assert_eq!(seen.regions.iter().map(ids).collect::<Vec<_>>(), [vec![1, 2], vec![3], vec![4]]);
    for node in seen.regions.iter().flat_map(|region| &region.nodes) {
        let usage = node.usage.as_ref().expect("every node reports its usage");
        assert!(usage.disk_free_bytes < usage.disk_bytes && usage.stored_bytes > 0, "{usage:?}");
        assert!(usage.started_at_ms > 0 && usage.started_at_ms < seen.at_ms, "{usage:?}");
    }
    let without_past =
        nodes[0].cluster().get_world(v1::GetWorldRequest::default()).await.unwrap().into_inner();
    assert!(without_past.regions.iter().all(|region| region.history.is_empty()));

    nodes[2].tell_to_stop();
    nodes[2].stopped().await;
    for asked in [0, 3] {
        until("eu is known to be cut off", async || {
            !region(&world(&nodes[asked]).await, "eu").unreachable.is_empty()
        })
        .await;
    }
    tokio::time::sleep(Duration::from_millis(1_100)).await;
    let seen = world(&nodes[0]).await;
    let eu = region(&seen, "eu");
    assert!(eu.age_ms.unwrap() > 1_000 && eu.at_risk.is_some() && eu.published.is_some(), "{eu:?}");
    assert_eq!(eu.nodes[0].node.as_ref().unwrap().live, None, "it may live or not");
    assert!(!eu.history.is_empty());
    assert_eq!(link(&seen, "us", "eu").reported_by, "us");
    assert!(region(&seen, "ap").unreachable.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_shows_its_settings_and_metrics_through_any_other() {
    let nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let ask = async || {
        let mut request = tonic::Request::new(v1::GetNodeRequest::default());
        request.metadata_mut().insert(NODE_KEY, "2".parse().unwrap());
        nodes[0].cluster().get_node(request).await.unwrap().into_inner()
    };
    let told = ask().await;
    let node = told.node.unwrap();
    assert_eq!((node.id, node.region.as_str(), node.live), (2, "eu", Some(true)));
    let config = &nodes[1].config;
    assert_eq!(&NodeConfig::parse(&config.file, &told.configuration).unwrap(), config);
    let names = |text: &str| {
        let lines = text.lines().filter(|line| line.starts_with("# TYPE "));
        lines.map(str::to_owned).collect::<Vec<_>>()
    };
    // A series appears only once its value is known, which can take a moment after startup.
    until("both show the same", async || {
        let served = names(&nodes[1].http("GET", "/metrics").await);
        !served.is_empty() && served == names(&ask().await.metrics)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_says_whether_production_can_rely_on_it() {
    let node = TestNode::start().await;
    let ask = async |measure| {
        let request = v1::GetNodeRequest { measure, log_lines: 0 };
        let told = node.cluster().get_node(request).await.unwrap().into_inner();
        assert!(told.log.is_empty(), "nobody asked for it");
        told.condition.unwrap()
    };
    let told = ask(true).await;
    let syncs = told.disk_syncs.expect("the disk was probed");
    assert!(syncs.count > 0 && syncs.median_us > 0 && syncs.p99_us >= syncs.median_us, "{syncs:?}");
    assert!(told.asked_at_ms > 0 && told.answered_at_ms >= told.asked_at_ms);
    assert!(told.open_files < told.most_open_files && told.open_files.is_some(), "{told:?}");
    assert!(told.memory_bound_bytes.is_some() && told.memory_bytes.is_some(), "{told:?}");
    assert!(told.max_feature_level >= 5 && told.quarantined_frames == 0 && told.certificates.is_empty());
    assert!(ask(false).await.disk_syncs.is_some_and(|known| known.count >= syncs.count), "it is remembered");
    let seen = world(&node).await;
    assert_eq!((seen.feature_level, seen.catalog_voters), (told.max_feature_level, vec![1]));
}

/// A proxy in front of a peer listener that imitates release 0.1.0 by rejecting newer services.
struct Older {
    address: SocketAddr,
    behind: Arc<Mutex<Option<Channel>>>,
}

impl Older {
    async fn start() -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let behind: Arc<Mutex<Option<Channel>>> = Arc::default();
        let passed_to = behind.clone();
        let pass_on = move |request: Request| {
            let channel = passed_to.lock().clone().filter(|_| !request.uri().path().contains("WorldService"));
            async move {
                let Some(mut channel) = channel else { return Status::unimplemented("").into_http::<Body>() };
                let answer = async {
                    std::future::poll_fn(|context| channel.poll_ready(context)).await?;
                    channel.call(request.map(Body::new)).await
                };
                answer.await.unwrap_or_else(|error| Status::unavailable(error.to_string()).into_http())
            }
        };
        let mut routes = Routes::default();
        *routes.axum_router_mut() = Router::new().fallback(pass_on);
        let incoming = TcpListenerStream::new(listener);
        tokio::spawn(Server::builder().add_routes(routes).serve_with_incoming(incoming));
        Self { address, behind }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_of_version_0_1_0_is_shown_with_what_it_can_say() {
    let older = Older::start().await;
    let nodes = TestNode::start_regions(&["us", "eu"], |config| {
        config.cluster.nodes[1].peer = format!("http://{}", older.address);
        if config.node.region.as_str() == "eu" {
            let real = Endpoint::from_shared(format!("http://{}", config.listen.peer)).unwrap();
            *older.behind.lock() = Some(real.connect_lazy());
        }
    })
    .await;
    until("eu is heard, and its links are live", async || {
        let world = world(&nodes[0]).await;
        region(&world, "eu").unreachable.is_empty() && link(&world, "us", "eu").state() == State::Live
    })
    .await;
    let seen = world(&nodes[0]).await;
    let eu = region(&seen, "eu");
    assert!(eu.at_risk.is_some() && eu.published.is_none() && eu.history.is_empty(), "{eu:?}");
    assert_eq!((eu.nodes.len(), eu.nodes[0].usage.as_ref()), (1, None));
    assert_eq!((link(&seen, "us", "eu").reported_by.as_str(), link(&seen, "us", "eu").rate), ("eu", None));
    // The proxied region's own requests are unaffected.
    assert!(region(&world(&nodes[1]).await, "us").unreachable.is_empty());
}
