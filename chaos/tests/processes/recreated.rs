//! Tests deleting and recreating a stream. Events acknowledged afterwards are readable under its name in every region.
//! A region whose Raft is stopped misses the change and keeps accepting events, none of which are lost.

use std::time::Duration;

use meridian_chaos::{ClusterSetup, TestCluster, consume, post, wait_until};
use serde_json::Value;

const STREAM: &str = "orders";
const TIMEOUT: Duration = Duration::from_secs(60);

fn enable_raft_switch(table: &mut toml::Table) {
    let raft = table.entry("raft").or_insert_with(|| toml::Table::new().into());
    let raft = raft.as_table_mut().expect("a section");
    raft.insert("test_switch".to_owned(), true.into());
}

fn lines(label: &str, count: u32) -> Vec<String> {
    (0..count).map(|number| format!(r#"{{"{label}":{number}}}"#)).collect()
}

fn create(cluster: &TestCluster) -> String {
    cluster.cli(&["stream", "create", STREAM, "--partitions", "2", "--region", "us"]).ok().stderr
}

fn delete(cluster: &TestCluster) -> String {
    cluster.cli(&["stream", "delete", STREAM, "--region", "us"]).ok().stderr
}

fn values(cluster: &TestCluster, region: &str) -> Vec<String> {
    let mut values = Vec::new();
    consume(cluster, region, STREAM, TIMEOUT, |row| values.push(row.value));
    values.sort_unstable();
    values
}

fn deletions(cluster: &TestCluster, region: &str) -> Vec<Value> {
    cluster.cli(&["stream", "list", "--deleted", "--json", "--region", region]).ok().json()
}

#[test]
fn reachable_regions_see_recreation_before_command_returns() {
    let wan = "us-eu=70ms,us-ap=220ms,eu-ap=180ms";
    let cluster = TestCluster::start(ClusterSetup { wan, ..ClusterSetup::default() });
    for round in 0..5 {
        assert!(!create(&cluster).contains("not yet confirmed"));
        cluster.publish("ap", STREAM, &lines("old", 50), &[]);
        assert!(!delete(&cluster).contains("not yet confirmed"));
        assert!(!create(&cluster).contains("not yet confirmed"));
        let new = lines("new", 50);
        cluster.publish("ap", STREAM, &new, &[]);
        assert_eq!(values(&cluster, "ap").len(), new.len(), "round {round}");
        delete(&cluster);
    }
    wait_until("nothing is left to decide", TIMEOUT, || {
        let pending = deletions(&cluster, "us");
        if pending.is_empty() { Ok(()) } else { Err(format!("{pending:?}")) }
    });
}

#[test]
fn stray_events_are_retained_until_recovered() {
    let cluster =
        TestCluster::start(ClusterSetup { settings: Some(enable_raft_switch), ..ClusterSetup::default() });
    create(&cluster);
    cluster.publish("ap", STREAM, &lines("old", 50), &[]);
    assert_eq!(cluster.wait_converged(STREAM, TIMEOUT).events, 50);

    let raft =
        |path| assert_eq!(post(cluster.admin_url("ap"), path).expect("the admin listener responds").0, 200);
    raft("/raft/stop");
    for stderr in [delete(&cluster), create(&cluster)] {
        assert!(stderr.contains("not yet confirmed") && stderr.contains("ap"), "{stderr}");
    }
    let stray = lines("stray", 100);
    cluster.publish("ap", STREAM, &stray, &[]);
    assert!(values(&cluster, "us").is_empty(), "it is another stream");
    raft("/raft/start");

    let row = wait_until("the events are counted", TIMEOUT, || match &deletions(&cluster, "us")[..] {
        [row] if row["events"] == 100 => Ok(row.clone()),
        rows => Err(format!("{rows:?}")),
    });
    assert_eq!((&row["name"], &row["regions"]["ap"]), (&STREAM.into(), &100.into()));
    wait_until("the region counts them", TIMEOUT, || {
        let (_, text) =
            meridian_chaos::get(cluster.admin_url("ap"), "/metrics").expect("the admin listener responds");
        if text.contains("meridian_stray_events 100") { Ok(()) } else { Err("not yet".to_owned()) }
    });
    let id = row["id"].to_string();
    let read = ["consume", STREAM, "--deleted", &id, "--until-caught-up", "--region", "us"];
    assert_eq!(String::from_utf8(cluster.cli(&read).ok().stdout).expect("text").lines().count(), 100);
    let misspelt = ["consume", "ordres", "--deleted", &id, "--until-caught-up", "--region", "us"];
    let _ = cluster.cli(&misspelt).failed_with(&["was named orders, not ordres"]);

    let _ = cluster.cli(&["stream", "recover", &id, "--region", "us"]).ok();
    let mut expected = stray;
    expected.sort_unstable();
    assert_eq!(values(&cluster, "us"), expected, "they are in the stream that has the name");
    wait_until("nothing is left to decide", TIMEOUT, || {
        let pending = deletions(&cluster, "us");
        if pending.is_empty() { Ok(()) } else { Err(format!("{pending:?}")) }
    });
    let _ = cluster
        .cli(&["stream", "forget", &id, "--region", "us"])
        .failed_with(&["cannot find a deleted stream with id"]);
}
