//! Tests retention. Expired events are removed from every disk, a node that was down skips them, and readers miss no
//! retained event.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use meridian_chaos::{ClusterSetup, TestCluster, wait_until};

const STREAM: &str = "short";
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Disables compression, so that `SENSITIVE_TEXT` can be found on disk.
const NO_COMPRESSION: &[&str] = &["--codec", "none"];
const SENSITIVE_TEXT: &str = "a customer's address that must go";

fn enable_fast_retention(table: &mut toml::Table) {
    let storage = table.entry("storage").or_insert_with(|| toml::Table::new().into());
    let storage = storage.as_table_mut().expect("a section");
    storage.insert("retention_check_every".to_owned(), "200ms".into());
    storage.insert("dropped_leaves_within".to_owned(), "0s".into());
    // Let retention delete events even if an unreachable region has not mirrored them yet.
    storage.insert("held_for_regions".to_owned(), "0B".into());
}

fn lines_with_secret(batch_number: u32) -> Vec<String> {
    (0..300)
        .map(|number| {
            format!("{{\"round\":{batch_number},\"number\":{number},\"secret\":\"{SENSITIVE_TEXT}\"}}")
        })
        .collect()
}

/// Reads a stream's events, ignoring gaps caused by deletion during the read.
fn read_events(cluster: &TestCluster, region: &str) -> BTreeSet<String> {
    let consume_args =
        ["consume", STREAM, "--from", "start", "--until-caught-up", "--with-metadata", "--region", region];
    let consume_output =
        String::from_utf8(cluster.run_cli(&consume_args).assert_success().stdout).expect("UTF-8");
    consume_output.lines().filter(|line| !line.starts_with("{\"gap\"")).map(str::to_owned).collect()
}

/// Returns whether any file of a node's volume contains `SENSITIVE_TEXT`.
fn volume_contains_secret(dir: &Path) -> bool {
    let mut grep_command = Command::new("grep");
    grep_command.args(["--recursive", "--quiet", "--fixed-strings", SENSITIVE_TEXT]).arg(dir.join("volume"));
    grep_command.status().expect("a grep").success()
}

#[test]
fn expired_events_leave_all_disks_and_returning_node_skips_them() {
    let mut cluster = TestCluster::start(ClusterSetup {
        edit_settings: Some(enable_fast_retention),
        ..ClusterSetup::default()
    });
    let create_args =
        ["stream", "create", STREAM, "--partitions", "2", "--retention-bytes", "20KiB", "--region", "us"];
    let _ = cluster.run_cli(&create_args).assert_success();
    cluster.publish("us", STREAM, &lines_with_secret(0), NO_COMPRESSION);
    let _ = cluster.wait_converged(STREAM, WAIT_TIMEOUT);
    cluster.kill_with_sigkill("ap");
    for batch_number in 1..8 {
        cluster.publish("us", STREAM, &lines_with_secret(batch_number), NO_COMPRESSION);
    }
    let retained_events = wait_until("us keeps what it is to keep", WAIT_TIMEOUT, || {
        let stored_events = read_events(&cluster, "us");
        if stored_events.len() < 1500 {
            Ok(stored_events)
        } else {
            Err(format!("{} events", stored_events.len()))
        }
    });
    assert!(!retained_events.is_empty());
    cluster.start_node("ap");
    let _ = cluster.wait_converged(STREAM, WAIT_TIMEOUT);
    wait_until("all regions keep the same", WAIT_TIMEOUT, || {
        let consume_output = ["us", "eu", "ap"].map(|region| read_events(&cluster, region));
        if consume_output[0] == consume_output[1] && consume_output[1] == consume_output[2] {
            Ok(())
        } else {
            Err(format!("{:?}", consume_output.map(|events| events.len())))
        }
    });

    // Group progress and retained events are unchanged after an index rebuild.
    let group_consume_args = ["consume", STREAM, "--group", "nightly", "--until-caught-up", "--region", "us"];
    assert!(!cluster.run_cli(&group_consume_args).assert_success().stdout.is_empty());
    let retained_events = read_events(&cluster, "us");
    let rebuild_args = ["node", "rebuild-index"];
    let _ = cluster.run_cli_with_node_config(&rebuild_args, "us").assert_failed_with(&["is in use"]);
    cluster.terminate("us");
    let _ = cluster.run_cli_with_node_config(&rebuild_args, "us").assert_success();
    assert!(!cluster.node_dir("us").join("index").exists());
    cluster.start_node("us");
    wait_until("us keeps what it kept before", WAIT_TIMEOUT, || {
        let current_events = read_events(&cluster, "us");
        if current_events == retained_events {
            Ok(())
        } else {
            Err(format!("{} events, before {}", current_events.len(), retained_events.len()))
        }
    });
    assert!(
        cluster.run_cli(&group_consume_args).assert_success().stdout.is_empty(),
        "the group has handled all of them"
    );

    let delete_args = ["stream", "delete", STREAM, "--yes", "--region", "us"];
    let _ = cluster.run_cli(&delete_args).assert_success();
    for region in ["us", "eu", "ap"] {
        wait_until("nothing is left of a deleted stream", WAIT_TIMEOUT, || {
            if volume_contains_secret(cluster.node_dir(region)) { Err(region.to_owned()) } else { Ok(()) }
        });
    }
    cluster.kill_with_sigkill("us");
    cluster.start_node("us");
}
