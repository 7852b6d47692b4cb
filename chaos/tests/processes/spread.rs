//! Tests mirroring from regions with more nodes than replicas, where no node holds every shard. Links fetch each shard
//! from a node that has it, without switching between nodes, and recover when nodes die.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_chaos::{
    AckedEvent, ClusterSetup, LoadGenerator, TestCluster, get, numbered_events, print_uncaptured_line,
    wait_until,
};
use meridian_sdk::{Client, ClientOptions};
use meridian_types::Lane;
use tokio::runtime::Runtime;

const STREAM: &str = "spread";
const PARTITIONS: u32 = 12;
const EVENTS_PER_SEC: u32 = 300;
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);
/// Number of events per region before a node is killed.
const EVENTS_PER_REGION: usize = 2_000;

fn new_runtime() -> Runtime {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(1).enable_all().build().expect("a runtime")
}

/// Returns the sum of a link metric over all of a node's links.
fn link_metric(cluster: &TestCluster, node: &str, name: &str) -> u64 {
    let (_, metrics_text) = get(cluster.admin_url(node), "/metrics").expect("the node is running");
    let name = format!("meridian_link_{name}{{");
    let metric_lines = metrics_text.lines().filter(|line| line.starts_with(&name));
    metric_lines.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum()
}

/// Returns the number of lost link connections in a node's log, and the number of link stalls in the node's metrics.
fn count_disconnects_and_stalls(cluster: &TestCluster, node: &str) -> (usize, u64) {
    let log = std::fs::read_to_string(cluster.node_dir(node).join("log")).expect("a node has a log");
    (log.matches("lost the mirroring connection").count(), link_metric(cluster, node, "stalls"))
}

/// Returns the highest end offset of each lane in a region, with its digest. Queries every node, because none has all
/// lanes.
fn region_digests(runtime: &Runtime, cluster: &TestCluster, region: &str) -> BTreeMap<Lane, (u64, [u8; 32])> {
    let mut longest_lanes: BTreeMap<Lane, (u64, [u8; 32])> = BTreeMap::new();
    for node in cluster.nodes_of(region) {
        let client = {
            let _guard = runtime.enter();
            let options = ClientOptions { discover: false, ..ClientOptions::default() };
            Client::connect(vec![cluster.endpoint(&node).to_owned()], options).expect("an endpoint")
        };
        for lane in runtime.block_on(client.admin().list_lanes(STREAM)).expect("the node is running") {
            if longest_lanes.get(&lane.lane).is_some_and(|(end, _)| *end >= lane.end.0) {
                continue;
            }
            let digest = runtime.block_on(client.admin().digest(STREAM, lane.lane, lane.start, lane.end));
            let digest = digest.expect("the digest request succeeds");
            assert_eq!(digest.damaged, None, "{node}, {}", lane.lane);
            longest_lanes.insert(lane.lane, (lane.end.0, digest.blake3));
        }
    }
    longest_lanes
}

/// Waits until both regions hold all acknowledged events, with identical digests.
fn wait_mirrored(runtime: &Runtime, cluster: &TestCluster, acked_count: u64) {
    wait_until("everything is in both regions", CATCH_UP_TIMEOUT, || {
        let (us, eu) = (region_digests(runtime, cluster, "us"), region_digests(runtime, cluster, "eu"));
        let count_events =
            |lanes: &BTreeMap<Lane, (u64, [u8; 32])>| lanes.values().map(|(end, _)| end).sum::<u64>();
        if count_events(&us) == acked_count && count_events(&eu) == acked_count {
            assert!(us == eu, "the same bytes: {us:?}, {eu:?}");
            return Ok(());
        }
        Err(format!("us has {}, eu {} of {acked_count}", count_events(&us), count_events(&eu)))
    });
}

#[test]
fn spread_shards_are_mirrored_without_reconnects() {
    let runtime = new_runtime();
    let setup = ClusterSetup { regions: &["us", "eu"], wan_rtts: "us-eu=10ms", edit_settings: None };
    let mut cluster = TestCluster::start_with_node_count(setup, 4);
    cluster.create_stream(STREAM, PARTITIONS);
    // Each region has four nodes. Shards have one replica in us and three in eu.
    cluster.set_replication_factor("us", 1);
    cluster.set_replication_factor("eu", 3);
    let leader_ids: std::collections::BTreeSet<u32> =
        cluster.wait_for_stable_shards("us").iter().filter_map(|row| row.leader).collect();
    assert!(leader_ids.len() > 1, "the shards are spread: {leader_ids:?}");
    let nodes: Vec<String> = cluster.node_names();
    wait_until("every link has its connections and has caught up", CATCH_UP_TIMEOUT, || {
        match nodes.iter().find(|node| link_metric(&cluster, node, "live") != 1) {
            Some(node) => Err(format!("{node}'s link is not live")),
            None => Ok(()),
        }
    });
    let extra_connection_count: u64 = nodes.iter().map(|node| link_metric(&cluster, node, "legs")).sum();
    assert!(extra_connection_count > 0, "no node of us has everything");
    let interruptions_before: Vec<_> =
        nodes.iter().map(|node| count_disconnects_and_stalls(&cluster, node)).collect();

    let start_load = |cluster: &TestCluster, region| {
        LoadGenerator::start(
            &runtime,
            cluster,
            region,
            STREAM,
            EVENTS_PER_SEC,
            numbered_events().take(EVENTS_PER_REGION),
        )
    };
    let load_generators = ["us", "eu"].map(|region| start_load(&cluster, region));
    let acked: Vec<AckedEvent> =
        load_generators.into_iter().flat_map(|load| load.wait_until_all_acked(&runtime)).collect();
    wait_mirrored(&runtime, &cluster, acked.len() as u64);
    let interruptions_after: Vec<_> =
        nodes.iter().map(|node| count_disconnects_and_stalls(&cluster, node)).collect();
    assert_eq!(
        interruptions_before, interruptions_after,
        "(lost, stalls) of the links of {nodes:?}: nobody turned to another node"
    );

    // Under load, kill and restart a node that holds the only replica of some shards.
    let victim = cluster.node_name(*leader_ids.last().expect("there is a leader"));
    let mut load_generators = ["us", "eu"].map(|region| {
        LoadGenerator::start(&runtime, &cluster, region, STREAM, EVENTS_PER_SEC, numbered_events())
    });
    for load in &mut load_generators {
        load.wait_for_ack(&runtime);
    }
    cluster.kill_with_sigkill(&victim);
    load_generators[1].wait_for_ack(&runtime);
    cluster.start_node(&victim);
    for load in &mut load_generators {
        load.wait_for_ack(&runtime);
    }
    let extra_events: usize = load_generators.into_iter().map(|load| load.finish(&runtime).len()).sum();
    wait_mirrored(&runtime, &cluster, (acked.len() + extra_events) as u64);
    print_uncaptured_line(&format!(
        "spread: {} events in both regions over {extra_connection_count} extra connections, {extra_events} of them around a kill",
        acked.len() + extra_events
    ));
}
