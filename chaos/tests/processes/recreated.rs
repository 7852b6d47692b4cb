//! Tests deleting and recreating a stream.
//!
//! Events that are acknowledged after the recreation must be readable under the stream's name in every region. A region
//! whose Raft is stopped misses the recreation and keeps accepting events, and none of those events may be lost.

use std::time::Duration;

use meridian_chaos::{ClusterSetup, TestCluster, consume, post, wait_until};
use serde_json::Value;

const STREAM: &str = "orders";
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

fn enable_raft_test_switch(table: &mut toml::Table) {
    let raft_section = table.entry("raft").or_insert_with(|| toml::Table::new().into());
    let raft_section = raft_section.as_table_mut().expect("a section");
    raft_section.insert("test_switch".to_owned(), true.into());
}

fn json_lines(label: &str, count: u32) -> Vec<String> {
    (0..count).map(|number| format!(r#"{{"{label}":{number}}}"#)).collect()
}

fn create_stream(cluster: &TestCluster) -> String {
    cluster
        .run_cli(&["stream", "create", STREAM, "--partitions", "2", "--region", "us"])
        .assert_success()
        .stderr
}

fn delete_stream(cluster: &TestCluster) -> String {
    cluster.run_cli(&["stream", "delete", STREAM, "--region", "us"]).assert_success().stderr
}

fn read_values(cluster: &TestCluster, region: &str) -> Vec<String> {
    let mut values = Vec::new();
    consume(cluster, region, STREAM, WAIT_TIMEOUT, |row| values.push(row.value));
    values.sort_unstable();
    values
}

fn list_deleted_streams(cluster: &TestCluster, region: &str) -> Vec<Value> {
    cluster.run_cli(&["stream", "list", "--deleted", "--json", "--region", region]).assert_success().json()
}

#[test]
fn reachable_regions_see_recreation_before_command_returns() {
    let wan_rtts = "us-eu=70ms,us-ap=220ms,eu-ap=180ms";
    let cluster = TestCluster::start(ClusterSetup { wan_rtts, ..ClusterSetup::default() });
    for round in 0..5 {
        assert!(!create_stream(&cluster).contains("not yet confirmed"));
        cluster.publish("ap", STREAM, &json_lines("old", 50), &[]);
        assert!(!delete_stream(&cluster).contains("not yet confirmed"));
        assert!(!create_stream(&cluster).contains("not yet confirmed"));
        let new_lines = json_lines("new", 50);
        cluster.publish("ap", STREAM, &new_lines, &[]);
        assert_eq!(read_values(&cluster, "ap").len(), new_lines.len(), "round {round}");
        delete_stream(&cluster);
    }
    wait_until("nothing is left to decide", WAIT_TIMEOUT, || {
        let deleted_streams = list_deleted_streams(&cluster, "us");
        if deleted_streams.is_empty() { Ok(()) } else { Err(format!("{deleted_streams:?}")) }
    });
}

#[test]
fn events_published_to_deleted_stream_are_retained_until_recovered() {
    let cluster = TestCluster::start(ClusterSetup {
        edit_settings: Some(enable_raft_test_switch),
        ..ClusterSetup::default()
    });
    create_stream(&cluster);
    cluster.publish("ap", STREAM, &json_lines("old", 50), &[]);
    assert_eq!(cluster.wait_converged(STREAM, WAIT_TIMEOUT).common_event_count, 50);

    let post_raft_command =
        |path| assert_eq!(post(cluster.admin_url("ap"), path).expect("the admin listener responds").0, 200);
    post_raft_command("/raft/stop");
    for stderr in [delete_stream(&cluster), create_stream(&cluster)] {
        assert!(stderr.contains("not yet confirmed") && stderr.contains("ap"), "{stderr}");
    }
    let stray_lines = json_lines("stray", 100);
    cluster.publish("ap", STREAM, &stray_lines, &[]);
    assert!(read_values(&cluster, "us").is_empty(), "it is another stream");
    post_raft_command("/raft/start");

    let row = wait_until("the events are counted", WAIT_TIMEOUT, || {
        match &list_deleted_streams(&cluster, "us")[..] {
            [row] if row["events"] == 100 => Ok(row.clone()),
            rows => Err(format!("{rows:?}")),
        }
    });
    assert_eq!((&row["name"], &row["regions"]["ap"]), (&STREAM.into(), &100.into()));
    wait_until("the region counts them", WAIT_TIMEOUT, || {
        let (_, text) =
            meridian_chaos::get(cluster.admin_url("ap"), "/metrics").expect("the admin listener responds");
        if text.contains("meridian_stray_events 100") { Ok(()) } else { Err("not yet".to_owned()) }
    });
    let id = row["id"].to_string();
    let consume_args = ["consume", STREAM, "--deleted", &id, "--until-caught-up", "--region", "us"];
    assert_eq!(
        String::from_utf8(cluster.run_cli(&consume_args).assert_success().stdout)
            .expect("text")
            .lines()
            .count(),
        100
    );
    let misspelt_args = ["consume", "ordres", "--deleted", &id, "--until-caught-up", "--region", "us"];
    let _ = cluster.run_cli(&misspelt_args).assert_failed_with(&["was named orders, not ordres"]);

    let preview =
        cluster.run_cli(&["stream", "recover", &id, "--region", "us", "--dry-run"]).assert_success();
    assert!(String::from_utf8_lossy(&preview.stdout).starts_with("would recover"), "{preview:?}");
    let _ = cluster.run_cli(&["stream", "recover", &id, "--region", "us"]).assert_success();
    let mut expected = stray_lines;
    expected.sort_unstable();
    assert_eq!(read_values(&cluster, "us"), expected, "they are in the stream that has the name");
    wait_until("nothing is left to decide", WAIT_TIMEOUT, || {
        let deleted_streams = list_deleted_streams(&cluster, "us");
        if deleted_streams.is_empty() { Ok(()) } else { Err(format!("{deleted_streams:?}")) }
    });
    let _ = cluster
        .run_cli(&["stream", "forget", &id, "--region", "us"])
        .assert_failed_with(&["no deleted stream with id"]);
}
