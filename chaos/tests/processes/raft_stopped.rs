//! Tests that the catalog's Raft group is not on the data path. With Raft stopped on two of three nodes, publishing,
//! reading, mirroring and restarts still work. Catalog changes are rejected with a reason.

use std::time::Duration;

use meridian_chaos::{ClusterSetup, TestCluster, consume, post, wait_until};

const STREAM: &str = "on-the-way";
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

pub fn enable_raft_test_switch(table: &mut toml::Table) {
    let raft_section = table.entry("raft").or_insert_with(|| toml::Table::new().into());
    let raft_section = raft_section.as_table_mut().expect("a section");
    raft_section.insert("test_switch".to_owned(), true.into());
}

fn json_lines(phase: &str, region: &str) -> Vec<String> {
    (0..500).map(|number| format!(r#"{{"round":"{phase}","region":"{region}","number":{number}}}"#)).collect()
}

/// Publishes in every region, then asserts that every region serves `events` events.
fn assert_data_path_works(cluster: &TestCluster, phase: &str, events: u64) {
    for region in cluster.regions() {
        cluster.publish(&region, STREAM, &json_lines(phase, &region), &[]);
    }
    assert_eq!(cluster.wait_converged(STREAM, WAIT_TIMEOUT).common_event_count, events, "after {phase}");
    for region in cluster.regions() {
        let mut event_count = 0;
        consume(cluster, &region, STREAM, WAIT_TIMEOUT, |_| event_count += 1);
        assert_eq!(event_count, events, "{region} after {phase}");
    }
}

pub fn post_raft_command(cluster: &TestCluster, region: &str, path: &str) {
    let (status, body) = post(cluster.admin_url(region), path).expect("the admin listener responds");
    assert_eq!(status, 200, "{path} in {region}: {body}");
}

#[test]
fn data_path_works_without_catalog_quorum() {
    let mut cluster = TestCluster::start(ClusterSetup {
        edit_settings: Some(enable_raft_test_switch),
        ..ClusterSetup::default()
    });
    cluster.create_stream(STREAM, 4);
    assert_data_path_works(&cluster, "before", 1500);

    for region in ["us", "eu"] {
        post_raft_command(&cluster, region, "/raft/stop");
    }
    assert_data_path_works(&cluster, "stopped", 3000);
    cluster.kill_with_sigkill("ap");
    assert_data_path_works_without(&cluster, "ap");
    cluster.start_node("ap");
    assert_data_path_works(&cluster, "restarted", 5500);

    for region in cluster.regions() {
        let create_args = ["stream", "create", "not-now", "--region", &region, "--timeout", "15s"];
        let _ = cluster.run_cli(&create_args).assert_failed_with(&["CATALOG_UNAVAILABLE"]);
    }

    let disk = "00000000-0000-4000-8000-000000000009";
    let mut add_args = vec!["node", "add", "9", "--region", "us", "--disk", disk, "--timeout", "4s"];
    add_args.extend(["--peer", "http://127.0.0.1:1", "--client", "http://127.0.0.1:2"]);
    let _ = cluster.run_cli(&add_args).assert_failed_with(&["CATALOG_UNAVAILABLE"]);

    for region in ["us", "eu"] {
        post_raft_command(&cluster, region, "/raft/start");
    }
    wait_until("the catalog takes commands again", WAIT_TIMEOUT, || {
        let output = cluster.run_cli(&["stream", "create", "again", "--timeout", "5s"]);
        if output.exit_code == Some(0) { Ok(()) } else { Err(output.stderr) }
    });
    assert_data_path_works(&cluster, "started", 7000);
}

/// Publishes and reads 1,000 more events in the two regions that are up. The caller verifies the events once
/// `down_region` is back.
fn assert_data_path_works_without(cluster: &TestCluster, down_region: &str) {
    for region in cluster.regions().iter().filter(|region| *region != down_region) {
        cluster.publish(region, STREAM, &json_lines("without", region), &[]);
    }
    for region in cluster.regions().iter().filter(|region| *region != down_region) {
        wait_until(&format!("{region} reads both"), WAIT_TIMEOUT, || {
            let mut event_count = 0;
            consume(cluster, region, STREAM, WAIT_TIMEOUT, |_| event_count += 1);
            if event_count == 4000 { Ok(()) } else { Err(format!("{event_count} events")) }
        });
    }
}
