//! Tests invariant 11 on real processes. A stream that is restricted to eu and uk carries a marker through a relay, a
//! repair and a restore, and the marker must appear neither on the disk of us nor in its peer traffic. An unrestricted
//! stream with another marker proves that the searches work.

use std::process::Command;
use std::time::Duration;

use meridian_chaos::{
    ClusterSetup, CommandOutput, LoadGenerator, RunningCommand, TestCluster, meridian_binary_path, wait_until,
};
use serde_json::Value;

use crate::damage::{find_in_volume, flip_bit, wait_repaired};
use crate::support::peer_proxy::PeerProxy;

const TIMEOUT: Duration = Duration::from_secs(90);
const EVENTS_PER_PUBLISH: usize = 50;

const SECRET: &str = "secret-marker";
const PUBLIC: &str = "public-marker";

/// Publishes uncompressed events with the marker to each stream.
fn publish_markers(cluster: &TestCluster, region: &str, round: &str) {
    for (stream, marker) in [("secret", SECRET), ("public", PUBLIC)] {
        let lines: Vec<String> =
            (0..EVENTS_PER_PUBLISH).map(|n| format!(r#""{marker}-{round}-{n}""#)).collect();
        cluster.publish(region, stream, &lines, &["--codec", "none"]);
    }
}

/// Whether any file of the node, including its index and its log, contains `text`.
fn is_on_disk(cluster: &TestCluster, node: &str, text: &str) -> bool {
    let grep = Command::new("grep").args(["-rlF", text]).arg(cluster.node_dir(node)).output();
    !grep.expect("grep runs").stdout.is_empty()
}

fn wait_until_on_disk(cluster: &TestCluster, node: &str, text: &str) {
    wait_until(&format!("{node} stores {text}"), TIMEOUT, || {
        if is_on_disk(cluster, node, text) { Ok(()) } else { Err("not yet".to_owned()) }
    });
}

/// Runs a command through one node. Unlike `cluster.json`, the node knows the replacements of lost nodes.
fn run_at(cluster: &TestCluster, node: &str, line: &str) -> CommandOutput {
    let mut command = Command::new(meridian_binary_path());
    command.args(line.split(' ')).args(["--endpoint", cluster.endpoint(node)]);
    RunningCommand::start(command).finish(2 * TIMEOUT)
}

#[test]
fn marker_never_reaches_an_excluded_region() {
    let wan_rtts = "us-eu=10ms,us-uk=10ms,eu-uk=10ms";
    let mut cluster =
        TestCluster::start(ClusterSetup { regions: &["us", "eu", "uk"], wan_rtts, edit_settings: None });
    let proxy = PeerProxy::install(&mut cluster);
    proxy.start_recording(&cluster);
    let _ = run_at(&cluster, "eu", "stream create secret --partitions 1 --regions eu,uk").assert_success();
    cluster.create_stream("public", 1);
    for region in ["eu", "uk"] {
        publish_markers(&cluster, region, region);
    }
    cluster.wait_converged("secret", TIMEOUT);

    // With the link from eu to uk cut, us is the only relay, and the only source for a repair in uk.
    proxy.cut_between("eu", "uk");
    publish_markers(&cluster, "eu", "relayed");
    wait_until_on_disk(&cluster, "uk", &format!("{PUBLIC}-relayed"));
    let locations = find_in_volume(cluster.node_dir("uk"), format!(r#""{SECRET}-eu-7""#).as_bytes());
    flip_bit(&locations[0]);
    assert!(!cluster.verify("secret").1.regions_agree);
    assert!(!is_on_disk(&cluster, "uk", &format!("{SECRET}-relayed")));
    proxy.heal_partition();
    wait_until_on_disk(&cluster, "uk", &format!("{SECRET}-relayed"));
    assert!(wait_repaired(&cluster, "uk") > 0);
    cluster.wait_converged("secret", TIMEOUT);

    // eu loses its disk, and its replacement searches the other regions for the old events.
    cluster.kill_with_sigkill("eu");
    let (new_eu, lost_id) = (cluster.prepare_node("eu"), cluster.node_id("eu").to_string());
    proxy.add_node(&cluster, &new_eu);
    let _ = cluster.run_cli_with_node_config(&["format"], &new_eu).assert_success();
    wait_until("the replacement is admitted", TIMEOUT, || {
        let output = cluster.run_cli_with_node_config(&["node", "add", "--replaces", &lost_id], &new_eu);
        if output.exit_code == Some(0) { Ok(()) } else { Err(output.stderr) }
    });
    cluster.start_node(&new_eu);
    let report: Value = run_at(&cluster, "us", "verify secret --wait 90s --json").assert_success().json();
    assert_eq!(report["events"], 3 * EVENTS_PER_PUBLISH, "{report}");
    assert_eq!(report["excluded_regions"][0]["status"], "empty", "{report}");
    let _ = run_at(&cluster, "us", "consume secret --until-caught-up")
        .assert_failed_with(&["restricted to eu, uk"]);

    let _ = run_at(&cluster, "us", "stream update secret --regions uk --wait").assert_success();
    for (node, has_secret) in [("us", false), ("uk", true), (new_eu.as_str(), false)] {
        wait_until_on_disk(&cluster, node, PUBLIC);
        assert_eq!(is_on_disk(&cluster, node, SECRET), has_secret, "{node}");
    }
    assert!(proxy.has_seen("us", PUBLIC) && proxy.has_seen("uk", SECRET), "the proxy sees events");
    assert!(!proxy.has_seen("us", SECRET));
}

#[test]
fn busy_stream_is_moved_restricted_converted_and_stored_again() {
    let mut cluster = TestCluster::start(ClusterSetup::default());
    cluster.create_stream("secret", 2);
    cluster.create_stream("public", 1);
    publish_markers(&cluster, "ap", "before");
    assert!(is_on_disk(&cluster, "ap", SECRET));
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let mut publishers = ["us", "eu"].map(|region| {
        let events = (0_u64..).map(move |number| {
            let value = format!("{SECRET}-{region} {number}");
            (value.clone(), meridian_sdk::Event::new(value).with_key(format!("key-{}", number % 8)))
        });
        LoadGenerator::start(&runtime, &cluster, region, "secret", 50, events)
    });
    let mut change = |cluster: &TestCluster, line: &str| {
        let _ = run_at(cluster, "us", line).assert_success();
        publishers.iter_mut().for_each(|publisher| _ = publisher.wait_for_ack(&runtime));
    };

    // A move waits for a region that is down, excludes a second move, and can be cancelled.
    cluster.kill_with_sigkill("ap");
    change(&cluster, "stream move secret --shards 2 --yes");
    let stream: Value = run_at(&cluster, "us", "stream show secret --json").assert_success().json();
    assert_eq!(stream["move"]["state"], "copying", "{stream}");
    let _ = run_at(&cluster, "us", "stream move secret --shards 3 --yes")
        .assert_failed_with(&["another move is in progress"]);
    change(&cluster, "stream move secret --cancel --yes");
    cluster.start_node("ap");
    change(&cluster, "stream move secret --cancel --wait --yes");

    change(&cluster, "stream update secret --regions us,eu --wait --yes");
    assert!(!is_on_disk(&cluster, "ap", SECRET) && is_on_disk(&cluster, "ap", PUBLIC));
    change(&cluster, "stream move secret --shards 3 --wait --yes");
    change(&cluster, "stream convert secret --to ordered --home us --yes");
    assert!(!is_on_disk(&cluster, "ap", SECRET));
    change(&cluster, "stream update secret --all-regions --wait --yes");
    publish_markers(&cluster, "ap", "after");

    let acked = publishers.map(|publisher| publisher.finish(&runtime));
    let count = 2 * EVENTS_PER_PUBLISH + acked.iter().map(Vec::len).sum::<usize>();
    cluster.wait_converged("secret", TIMEOUT);
    for region in cluster.regions() {
        let (mut rows, options) = (Vec::new(), ["--from", "start", "--until-latest"]);
        meridian_chaos::consume_with_options(&cluster, &region, "secret", &options, TIMEOUT, |row| {
            rows.push(row)
        });
        assert_eq!(rows.len(), count, "{region}");
        for (origin, acked) in ["us", "eu"].iter().zip(&acked) {
            let rows = rows.iter().filter(|row| row.value.starts_with(&format!("{SECRET}-{origin} ")));
            let mut stored: Vec<_> = rows.map(|row| (row.partition, row.offset, &row.value)).collect();
            let mut expected: Vec<_> =
                acked.iter().map(|event| (event.partition, event.offset, &event.value)).collect();
            stored.sort_by_key(|event| event.0);
            expected.sort_by_key(|event| event.0);
            assert_eq!(stored, expected, "the events from {origin} in {region}");
        }
    }
}
