//! Tests the replication lag and data-at-risk figures that alerts rely on. Each must be correct or reported as unknown.

use std::time::Duration;

use meridian_chaos::{ClusterSetup, TestCluster, wait_until};
use serde_json::Value;

const STREAM: &str = "lag";
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

fn lag_report(cluster: &TestCluster, region: &str) -> Value {
    cluster.run_cli(&["lag", "--json", "--region", region, "--timeout", "2s"]).assert_success().json()
}

/// Returns the lag that `region` reports for its mirror of `origin`.
fn link_status(cluster: &TestCluster, origin: &str, region: &str) -> Value {
    let report = lag_report(cluster, region);
    let links = report["links"].as_array().expect("links");
    let row = links.iter().find(|link| link["origin"] == origin && link["region"] == region);
    row.unwrap_or_else(|| panic!("no link {origin} -> {region} in {report}")).clone()
}

fn numbered_lines(count: u64) -> Vec<String> {
    (0..count).map(|number| number.to_string()).collect()
}

#[test]
fn mirrored_events_are_not_at_risk_after_restart() {
    let mut cluster =
        TestCluster::start(ClusterSetup { regions: &["us", "eu"], wan_rtts: "", edit_settings: None });
    cluster.create_stream(STREAM, 4);
    cluster.publish("us", STREAM, &numbered_lines(5_000), &[]);
    let _ = cluster.wait_converged(STREAM, WAIT_TIMEOUT);
    cluster.kill_with_sigkill("us");
    cluster.start_node("us");
    wait_until("us knows that eu has all", WAIT_TIMEOUT, || {
        let data_at_risk = lag_report(&cluster, "us")["at_risk"][0].clone();
        assert_eq!(data_at_risk["events"], 0, "{data_at_risk}");
        if data_at_risk["state"] == "known" { Ok(()) } else { Err(data_at_risk.to_string()) }
    });
    // With eu down, us reports its data at risk as unknown.
    cluster.kill_with_sigkill("eu");
    cluster.kill_with_sigkill("us");
    cluster.start_node("us");
    let data_at_risk = lag_report(&cluster, "us")["at_risk"][0].clone();
    assert!(data_at_risk["state"] == "unknown" && data_at_risk["events"] == 0, "{data_at_risk}");
    let link = link_status(&cluster, "eu", "us");
    assert!(link["backlog"] == "unknown" && link["events"].is_null(), "{link}");
}

#[test]
fn backlog_of_unreachable_origin_is_unknown_via_relay() {
    let mut cluster =
        TestCluster::start(ClusterSetup { regions: &["us", "eu", "ap"], wan_rtts: "", edit_settings: None });
    cluster.create_stream(STREAM, 4);
    cluster.publish("eu", STREAM, &numbered_lines(1_000), &[]);
    let _ = cluster.wait_converged(STREAM, WAIT_TIMEOUT);
    cluster.kill_with_sigkill("eu");
    wait_until("us and ap ask each other, and that is no source", WAIT_TIMEOUT, || {
        let link = link_status(&cluster, "eu", "us");
        if link["relay"] == "ap" && link["state"] == "unreachable" { Ok(()) } else { Err(link.to_string()) }
    });
    wait_until("nobody speaks for eu", WAIT_TIMEOUT, || {
        let link = link_status(&cluster, "eu", "us");
        if link["events"].is_null() { Ok(()) } else { Err(link.to_string()) }
    });
    cluster.start_node("eu");
    wait_until("us is level again, and knows it", WAIT_TIMEOUT, || {
        let link = link_status(&cluster, "eu", "us");
        if link["backlog"] == "known" && link["events"] == 0 { Ok(()) } else { Err(link.to_string()) }
    });
}
