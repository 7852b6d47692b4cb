//! Tests invariant 11 on real processes. A stream that is restricted to eu and uk carries a marker through a relay, a
//! repair and a restore, and the marker must appear neither on the disk of us nor in its peer traffic. An unrestricted
//! stream with another marker proves that the searches work.

use std::process::Command;
use std::time::Duration;

use meridian_chaos::{
    ClusterSetup, CommandOutput, RunningCommand, TestCluster, meridian_binary_path, wait_until,
};
use serde_json::Value;

use crate::damage::{find_in_volume, flip_bit, wait_repaired};
use crate::support::peer_proxy::PeerProxy;

const TIMEOUT: Duration = Duration::from_secs(90);
pub const EVENTS_PER_PUBLISH: usize = 50;

pub const SECRET: &str = "secret-marker";
pub const PUBLIC: &str = "public-marker";

/// Publishes uncompressed events with the marker to each stream.
pub fn publish_markers(cluster: &TestCluster, region: &str, round: &str) {
    for (stream, marker) in [("secret", SECRET), ("public", PUBLIC)] {
        let lines: Vec<String> =
            (0..EVENTS_PER_PUBLISH).map(|n| format!(r#""{marker}-{round}-{n}""#)).collect();
        cluster.publish(region, stream, &lines, &["--codec", "none"]);
    }
}

/// Whether any file of the node, including its index and its log, contains `text`.
pub fn is_on_disk(cluster: &TestCluster, node: &str, text: &str) -> bool {
    let grep = Command::new("grep").args(["-rlF", text]).arg(cluster.node_dir(node)).output();
    !grep.expect("grep runs").stdout.is_empty()
}

fn wait_until_on_disk(cluster: &TestCluster, node: &str, text: &str) {
    wait_until(&format!("{node} stores {text}"), TIMEOUT, || {
        if is_on_disk(cluster, node, text) { Ok(()) } else { Err("not yet".to_owned()) }
    });
}

/// Runs a command through one node. Unlike `cluster.json`, the node knows the replacements of lost nodes.
pub fn run_at(cluster: &TestCluster, node: &str, line: &str) -> CommandOutput {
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
