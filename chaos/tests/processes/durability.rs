//! Tests multi-region durability: a publisher learns first that an event is stored locally, and later that other
//! regions have it.

use std::time::{Duration, Instant};

use crate::support::peer_proxy::PeerProxy;
use meridian_chaos::{ClusterSetup, TestCluster, wait_until};
use meridian_sdk::{Ack, Client, ClientOptions, Event, Publisher, PublisherOptions};
use tokio::runtime::Runtime;

const STREAM: &str = "orders";
/// A stream that requires two regions, whatever the publisher requests.
const TWO_REGION_STREAM: &str = "payments";
const SHORT_DURABILITY_WAIT: Duration = Duration::from_millis(500);
/// The longest that a publisher may ask to wait for other regions.
const MAX_DURABILITY_WAIT: Duration = Duration::from_secs(30);
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);

struct UsRegionClient {
    runtime: Runtime,
    client: Client,
}

impl UsRegionClient {
    fn connect(cluster: &TestCluster) -> Self {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(2).enable_all().build().expect("a runtime");
        let runtime_guard = runtime.enter();
        let client = Client::connect(cluster.endpoints("us"), ClientOptions::default()).expect("endpoints");
        drop(runtime_guard);
        Self { runtime, client }
    }

    fn publisher(&self, stream: &str, regions: u32, timeout: Duration) -> Publisher {
        let open_future = self.client.publisher(stream, PublisherOptions::default());
        self.runtime.block_on(open_future).expect("the stream exists").in_regions(regions, timeout)
    }

    /// Publishes an event. Returns its acknowledgement and the number of required regions that have not confirmed it.
    fn publish(&self, publisher: &Publisher) -> (Ack, u32) {
        self.runtime.block_on(async {
            let mut delivery =
                publisher.send(Event::new("paid")).await.expect("the publisher accepts the event");
            let ack = (&mut delivery).await.expect("the event is stored locally");
            (ack, delivery.missing_regions())
        })
    }

    fn await_durable(&self, stream: &str, ack: &Ack, timeout: Duration) -> Vec<String> {
        let durable_future = self.client.await_durable(stream, ack, 2, timeout);
        self.runtime.block_on(durable_future).expect("the durability query succeeds")
    }
}

#[test]
fn events_become_durable_remotely_after_link_heals() {
    let mut cluster =
        TestCluster::start(ClusterSetup { regions: &["us", "eu"], wan_rtts: "", edit_settings: None });
    let proxy = PeerProxy::install(&mut cluster);
    cluster.create_stream(STREAM, 1);
    cluster.create_stream(TWO_REGION_STREAM, 1);
    let _ = cluster.run_cli(&["stream", "update", TWO_REGION_STREAM, "--min-regions", "2"]).assert_success();
    wait_until("us knows of the floor", CONVERGENCE_TIMEOUT, || {
        let row = cluster.run_cli(&["stream", "get", TWO_REGION_STREAM, "--region", "us", "--json"]);
        let row: serde_json::Value = row.assert_success().json();
        if row["min_regions"] == 2 { Ok(()) } else { Err(row.to_string()) }
    });
    let us_client = UsRegionClient::connect(&cluster);
    let (long_wait_publisher, short_wait_publisher) = (
        us_client.publisher(STREAM, 2, MAX_DURABILITY_WAIT),
        us_client.publisher(STREAM, 2, SHORT_DURABILITY_WAIT),
    );
    // These publishers ask for durability in one region, but their stream's stricter requirement of two regions
    // applies.
    let (strict_long_wait, strict_short_wait) = (
        us_client.publisher(TWO_REGION_STREAM, 1, MAX_DURABILITY_WAIT),
        us_client.publisher(TWO_REGION_STREAM, 1, SHORT_DURABILITY_WAIT),
    );
    for publisher in [&long_wait_publisher, &strict_long_wait] {
        let (ack, missing_regions) = us_client.publish(publisher);
        assert_eq!((ack.regions.to_vec(), missing_regions), (vec!["us".to_owned(), "eu".to_owned()], 0));
    }

    proxy.cut();
    let started = Instant::now();
    let mut pending_acks = Vec::new();
    for (stream, publisher) in [(STREAM, &short_wait_publisher), (TWO_REGION_STREAM, &strict_short_wait)] {
        let (ack, missing_regions) = us_client.publish(publisher);
        assert_eq!(
            (ack.regions.to_vec(), missing_regions, ack.offset.0),
            (vec!["us".to_owned()], 1, 1),
            "{stream}"
        );
        assert_eq!(
            us_client.await_durable(stream, &ack, SHORT_DURABILITY_WAIT),
            ["us"],
            "the time has passed"
        );
        pending_acks.push((stream, ack));
    }
    assert!(started.elapsed() >= 4 * SHORT_DURABILITY_WAIT, "nobody waited: {:?}", started.elapsed());
    // `meridian publish` prints the same warning whether the number of regions is required by `--regions` or by the
    // stream's settings.
    let file = cluster.test_file_path("one.ndjson");
    std::fs::write(&file, "\"paid\"\n").expect("the input file can be written");
    let name = file.to_str().expect("the temporary path is UTF-8");
    for (stream, regions) in [(STREAM, "2"), (TWO_REGION_STREAM, "1")] {
        let wait_args = ["--regions", regions, "--regions-within", "500ms"];
        let file = ["publish", stream, "--region", "us", "--file", name];
        let stderr = cluster.run_cli(&[&file[..], &wait_args[..]].concat()).assert_success().stderr;
        assert!(stderr.contains("1 event stored in this region, but not confirmed in 2 regions"), "{stderr}");
    }

    proxy.heal_partition();
    for (stream, ack) in &pending_acks {
        assert_eq!(us_client.await_durable(stream, ack, CONVERGENCE_TIMEOUT), ["us", "eu"], "{stream}");
    }
    let (ack, missing_regions) = us_client.publish(&strict_long_wait);
    assert_eq!((ack.regions.len(), missing_regions), (2, 0), "the floor holds for who asks for one region");
    for (stream, events) in [(STREAM, 3), (TWO_REGION_STREAM, 4)] {
        assert_eq!(cluster.wait_converged(stream, CONVERGENCE_TIMEOUT).common_event_count, events);
    }
}
