//! Grows a region from three nodes without zones to six nodes in three zones, and kills a zone, all under load.

use std::time::Duration;

use meridian_chaos::{
    ClusterSetup, LoadGenerator, TestCluster, assert_stores_exactly_acked, longest_time_between_acks,
    numbered_events, print_uncaptured_line, wait_until,
};
use meridian_sdk::Event;
use meridian_sdk::types::Partition;
use serde_json::Value;

const STREAM: &str = "zones";
const PARTITIONS: u32 = 48;
const EVENTS_PER_SEC: u32 = 200;
const WAIT_TIMEOUT: Duration = Duration::from_secs(150);
/// The zones of nodes 1 to 6. Zone `a` starts with a majority of every shard and of both Raft groups.
const ZONES: [&str; 6] = ["a", "a", "b", "b", "c", "c"];

fn zone_of(node: u32) -> &'static str {
    ZONES[node as usize - 1]
}

pub fn set_zone(cluster: &TestCluster, name: &str, zone: &str) {
    cluster.edit_config(name, |table| {
        table["node"].as_table_mut().expect("a section").insert("zone".to_owned(), zone.into());
    });
}

/// Adds a node to region us, and returns its name.
pub fn add_node(cluster: &mut TestCluster, zone: &str) -> String {
    let name = cluster.prepare_node("us");
    set_zone(cluster, &name, zone);
    let _ = cluster.run_cli_with_node_config(&["format"], &name).assert_success();
    cluster.spawn_node(&name);
    let _ = cluster.run_cli_with_node_config(&["node", "add"], &name).assert_success();
    cluster.wait_ready(&name);
    name
}

pub fn wait_for_finding(cluster: &TestCluster, text: &str) {
    wait_until(&format!("`check` says {text:?}"), WAIT_TIMEOUT, || {
        // `check` is expensive for every node, and its verdict is cached for this long.
        std::thread::sleep(Duration::from_secs(1));
        let report: Value = cluster.run_cli(&["check", "--json"]).json();
        let findings = report["findings"].as_array().expect("a list");
        let findings: String =
            findings.iter().filter(|finding| finding["check"] == "zones").map(Value::to_string).collect();
        if findings.contains(text) { Ok(()) } else { Err(findings) }
    });
}

#[test]
fn grows_to_three_zones_and_loses_one_under_load() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .expect("a runtime");
    let setup = ClusterSetup { regions: &["us"], wan_rtts: "", edit_settings: None };
    let mut cluster = TestCluster::start_with_node_count(setup, 3);
    cluster.create_stream(STREAM, PARTITIONS);
    let events = numbered_events()
        .zip((0..PARTITIONS).cycle())
        .map(|((value, event), partition)| (value, Event { partition: Some(Partition(partition)), ..event }));
    let mut load = LoadGenerator::start(&runtime, &cluster, "us", STREAM, EVENTS_PER_SEC, events);
    load.wait_for_ack(&runtime);

    set_zone(&cluster, "us-1", "zone a");
    let error = cluster.expect_startup_failure(&cluster.config_path("us-1"));
    assert!(error.contains(r#"zone name "zone a" contains the invalid character"#), "{error}");
    for (name, remedy) in
        [("us-1", "restart node 2, node 3"), ("us-2", "restart node 3"), ("us-3", "at least 3 zones")]
    {
        cluster.terminate(name);
        set_zone(&cluster, name, zone_of(cluster.node_id(name)));
        cluster.start_node(name);
        wait_for_finding(&cluster, remedy);
    }
    for node in 4..=6 {
        add_node(&mut cluster, zone_of(node));
    }
    wait_for_finding(&cluster, "survives the loss of any one zone (a, b, c)");
    let list = String::from_utf8(cluster.run_cli(&["node", "list"]).assert_success().stdout).expect("UTF-8");
    assert!(list.contains("ZONE") && list.contains("survive"), "{list}");

    for name in ["us-1", "us-2"] {
        cluster.kill_with_sigkill(name);
    }
    // Each wait covers a new event and all earlier ones, so together they cover every partition.
    for _ in 0..PARTITIONS {
        load.wait_for_ack(&runtime);
    }
    cluster.create_stream("created-without-zone-a", 1);
    wait_for_finding(&cluster, "start or replace node 1, node 2");
    let acked = load.finish(&runtime);
    print_uncaptured_line(&format!(
        "{} events, longest pause {:?}",
        acked.len(),
        longest_time_between_acks(&acked)
    ));
    assert_stores_exactly_acked(&cluster, "us", STREAM, &acked);

    for name in ["us-1", "us-2"] {
        cluster.start_node(name);
    }
    wait_for_finding(&cluster, "survives the loss");
    let shard = cluster.wait_for_stable_shards("us").remove(0);
    let to = (5..=6).find(|node| !shard.members.contains(node)).expect("zone c has one replica").to_string();
    let output = cluster.run_cli(&[
        "shard",
        "move",
        "--shard",
        &shard.name(),
        "--from",
        &shard.members[0].to_string(),
        "--to",
        &to,
    ]);
    assert!(output.stderr.contains("zone c would have too many"), "{output:?}");
}
