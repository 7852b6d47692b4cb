//! Tests that a node hands over its leadership on SIGTERM.
//!
//! `MERIDIAN_STOP_ROUNDS=10` also measures the pauses of ten rolling restarts with SIGTERM and ten with SIGKILL.

use std::time::Duration;

use meridian_chaos::{
    AckedEvent, ClusterSetup, LoadGenerator, TestCluster, assert_stores_exactly_acked,
    longest_time_between_acks, numbered_events, print_uncaptured_line, wait_until,
};
use meridian_sdk::{Client, ClientOptions};
use tokio::runtime::Runtime;

use crate::support::members::new_runtime;

const STREAM: &str = "planned-stop";
const EVENTS_PER_SEC: u32 = 400;
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

type StopNode = fn(&mut TestCluster, &str);

#[test]
fn leadership_moves_before_the_node_exits() {
    let runtime = new_runtime();
    let setup = ClusterSetup { regions: &["us", "eu"], wan_rtts: "us-eu=10ms", ..ClusterSetup::default() };
    let mut cluster = TestCluster::start_with_node_count(setup, 3);
    cluster.create_stream(STREAM, 8);
    let mut acked_events = Vec::new();
    for node in cluster.nodes_of("us") {
        acked_events.extend(restart_under_load(&runtime, &mut cluster, &node, terminate_and_check));
    }

    let rounds = std::env::var("MERIDIAN_STOP_ROUNDS").map_or(0, |rounds| rounds.parse().expect("a number"));
    let signals: [(&str, StopNode); 2] =
        [("SIGTERM", terminate_and_check), ("SIGKILL", TestCluster::kill_with_sigkill)];
    for (signal, stop) in signals {
        let mut pauses = Vec::new();
        for node in cluster.nodes_of("us").iter().cycle().take(3 * rounds) {
            let events = restart_under_load(&runtime, &mut cluster, node, stop);
            pauses.push(longest_time_between_acks(&events));
            acked_events.extend(events);
        }
        pauses.sort_unstable();
        if let Some(max) = pauses.last() {
            let median = pauses[pauses.len() / 2];
            print_uncaptured_line(&format!(
                "{signal}: longest pause per stop: median {median:.0?}, maximum {max:.0?}"
            ));
        }
    }
    assert_stores_exactly_acked(&cluster, "us", STREAM, &acked_events);
    assert_eq!(cluster.wait_converged(STREAM, WAIT_TIMEOUT).common_event_count, acked_events.len() as u64);
}

/// Stops a node and starts it again. Returns the events that were published while it stopped.
fn restart_under_load(
    runtime: &Runtime,
    cluster: &mut TestCluster,
    node: &str,
    stop: StopNode,
) -> Vec<AckedEvent> {
    wait_until_caught_up(runtime, cluster);
    let mut load = LoadGenerator::start(runtime, cluster, "us", STREAM, EVENTS_PER_SEC, numbered_events());
    // Let every partition get an acknowledgement, because pauses are measured between acknowledgements.
    for _ in 0..10 {
        load.wait_for_ack(runtime);
    }
    stop(cluster, node);
    load.wait_for_ack(runtime);
    let events = load.finish(runtime);
    cluster.start_node(node);
    events
}

/// Waits until every replica in the region has caught up, so that any one node can stop.
fn wait_until_caught_up(runtime: &Runtime, cluster: &TestCluster) {
    for endpoint in cluster.endpoints("us") {
        let options = ClientOptions { discover: false, ..ClientOptions::default() };
        let client =
            runtime.block_on(async { Client::connect(vec![endpoint], options) }).expect("an endpoint");
        wait_until("every replica has caught up", WAIT_TIMEOUT, || {
            let response =
                runtime.block_on(client.admin().list_shards()).map_err(|error| error.to_string())?;
            match response.shards.iter().find(|shard| shard.caught_up != Some(true)) {
                Some(shard) => Err(format!("node {}: {shard:?}", response.node)),
                None => Ok(()),
            }
        });
    }
}

/// Sends SIGTERM, and checks in the node's own log that it saw its successors.
fn terminate_and_check(cluster: &mut TestCluster, node: &str) {
    let (node_id, log_path) = (cluster.node_id(node), cluster.node_dir(node).join("log"));
    let read_log = || std::fs::read_to_string(&log_path).expect("the node has a log");
    let is_shard_leader = cluster.shards("us").iter().any(|shard| shard.leader == Some(node_id));
    let stop_offset = read_log().len();
    cluster.terminate(node);
    let log = read_log();
    let stop_log = &log[stop_offset..];
    assert!(!is_shard_leader || stop_log.contains("shard handover finished still_led=0 "), "{stop_log}");
    for group in ["catalog", "placement"] {
        let election = format!("Raft leader elected group=\"{group}\"");
        let last_election =
            log.lines().rfind(|line| line.contains(&election)).expect("an election is logged");
        assert!(!last_election.contains(&format!(" leader={node_id} ")), "{last_election}\n{stop_log}");
    }
}
