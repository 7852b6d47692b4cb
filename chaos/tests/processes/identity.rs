//! Tests node identity checks. A node with the wrong directory or settings refuses to start or serve, explains why, and
//! loses no stored data.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use meridian_chaos::{ClusterSetup, RunningCommand, TestCluster, get, meridian_binary_path, wait_until};

const STREAM: &str = "kept";
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
const BLOCK_BYTES: usize = 4096;

fn start_cluster() -> TestCluster {
    let cluster = TestCluster::start(ClusterSetup::default());
    cluster.create_stream(STREAM, 4);
    for region in cluster.regions() {
        let lines: Vec<String> = (0..200).map(|number| format!(r#"{{"{region}":{number}}}"#)).collect();
        cluster.publish(&region, STREAM, &lines, &[]);
    }
    assert_eq!(cluster.wait_converged(STREAM, WAIT_TIMEOUT).common_event_count, 600);
    cluster
}

fn assert_contains_all(output: &str, expected_parts: &[&str]) {
    for part in expected_parts {
        assert!(output.contains(part), "it should say {part:?}:\n{output}");
    }
}

/// Reads every file under a directory, except locks and logs.
fn read_files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in std::fs::read_dir(dir).expect("read the directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            files.extend(read_files(&path));
        } else if !path.ends_with("node.lock") && !path.ends_with("log") {
            let bytes = std::fs::read(&path).expect("a file");
            files.insert(path, bytes);
        }
    }
    files
}

/// Simulates a lost disk by deleting a node's data but not its `node.toml`.
fn wipe_node_data(cluster: &TestCluster, region: &str) {
    for part in ["volume", "index", "catalog", "placement"] {
        std::fs::remove_dir_all(cluster.node_dir(region).join(part)).expect("the data directory exists");
    }
}

/// A node with invalid settings or the wrong directory exits with an explanation before it writes anything.
#[test]
fn rejects_wrong_settings_or_directory_without_writing() {
    let mut cluster = start_cluster();
    cluster.terminate("us");
    cluster.terminate("eu");
    let files_before = (read_files(cluster.node_dir("us")), read_files(cluster.node_dir("eu")));

    let wrong_dir_config = cluster.write_config_variant("us", "others.toml", |table| {
        table["node"]["data"] = "../eu-1".into();
    });
    assert_contains_all(
        &cluster.expect_startup_failure(&wrong_dir_config),
        &["belongs to node 2, not to node 1"],
    );

    let unknown_key_config = cluster.write_config_variant("us", "unknown.toml", |table| {
        table["node"].as_table_mut().expect("a section").insert("colour".to_owned(), "red".into());
    });
    assert_contains_all(&cluster.expect_startup_failure(&unknown_key_config), &["colour", "unknown.toml"]);

    let port = cluster.endpoint("us").rsplit(':').next().and_then(|port| port.parse().ok()).expect("a port");
    let listener = TcpListener::bind(("127.0.0.1", port)).expect("the node is down");
    assert_contains_all(
        &cluster.expect_startup_failure(&cluster.config_path("us")),
        &["client listener", &port.to_string(), "in use"],
    );
    drop(listener);

    let meta_path = cluster.node_dir("us").join("volume/volume.meta");
    let original_meta = std::fs::read(&meta_path).expect("the volume has an identity");
    let mut newer_format_meta = original_meta.clone();
    for block in newer_format_meta.as_chunks_mut::<BLOCK_BYTES>().0 {
        block[8..12].copy_from_slice(&2u32.to_le_bytes());
        let crc = crc32c::crc32c(&block[..BLOCK_BYTES - 4]);
        block[BLOCK_BYTES - 4..].copy_from_slice(&crc.to_le_bytes());
    }
    std::fs::write(&meta_path, &newer_format_meta).expect("volume.meta is writable");
    assert_contains_all(
        &cluster.expect_startup_failure(&cluster.config_path("us")),
        &["on-disk format 2", "upgrade"],
    );
    assert_eq!(
        std::fs::read(&meta_path).expect("volume.meta is readable"),
        newer_format_meta,
        "not written to"
    );
    std::fs::write(&meta_path, &original_meta).expect("volume.meta is writable");

    for file in [wrong_dir_config, unknown_key_config] {
        std::fs::remove_file(file).expect("the file exists");
    }
    assert!(
        read_files(cluster.node_dir("eu")) == files_before.1,
        "the other node's directory was written to"
    );
    assert!(
        read_files(&cluster.node_dir("us").join("volume"))
            .into_iter()
            .eq(files_before.0.into_iter().filter(|(path, _)| path.to_string_lossy().contains("/volume/"))),
        "the volume was written to"
    );
    let other_cluster_config = cluster.write_config_variant("us", "other-cluster.toml", |table| {
        table["cluster"]["regions"][1]["shards"] = 4.into();
    });
    assert_contains_all(
        &cluster.expect_startup_failure(&other_cluster_config),
        &["cluster.regions differs", "with 4 shards", "with 16 shards"],
    );
    std::fs::remove_file(other_cluster_config).expect("the file exists");
    cluster.start_node("us");
    let second_start_output = cluster.expect_startup_failure(&cluster.config_path("us"));
    assert_contains_all(&second_start_output, &["in use by process"]);
    cluster.start_node("eu");
    assert_eq!(cluster.wait_converged(STREAM, WAIT_TIMEOUT).common_event_count, 600);
}

/// A node that lost its disk must not start a new log under its old ID, whether or not its peers are reachable.
#[test]
fn rejects_wiped_node_with_known_id() {
    let mut cluster = start_cluster();
    cluster.kill_with_sigkill("us");
    wipe_node_data(&cluster, "us");
    assert_contains_all(
        &cluster.expect_startup_failure(&cluster.config_path("us")),
        &["no node data", "rejoin as a new node", "new id"],
    );

    // Format the node anyway. Its peers reject it, because they remember its old disk UUID.
    let mut format_command = std::process::Command::new(meridian_binary_path());
    format_command.arg("format").arg("--config").arg(cluster.config_path("us"));
    let _ = RunningCommand::start(format_command).finish(WAIT_TIMEOUT).assert_success();
    assert_contains_all(
        &cluster.expect_startup_failure(&cluster.config_path("us")),
        &["PEER_REFUSED", "rejoin as a new node", "new id"],
    );

    // With no peer reachable, the node waits and serves nothing.
    cluster.kill_with_sigkill("eu");
    cluster.kill_with_sigkill("ap");
    cluster.spawn_node("us");
    let deadline = Instant::now() + Duration::from_secs(6);
    while Instant::now() < deadline {
        assert!(!cluster.is_ready("us"), "it serves alone:\n{}", cluster.log_tail("us"));
        std::thread::sleep(Duration::from_millis(100));
    }
    wait_until("it waits, it has not ended", WAIT_TIMEOUT, || {
        match get(cluster.admin_url("us"), "/healthz") {
            Ok(_) => Ok(()),
            Err(error) => Err(format!("{error}:\n{}", cluster.log_tail("us"))),
        }
    });
    for command in [
        &["stream", "create", "second-history", "--region", "us", "--timeout", "2s"][..],
        &["stream", "get", STREAM, "--region", "us", "--timeout", "2s"],
        &["consume", STREAM, "--region", "us", "--until-caught-up", "--timeout", "2s"],
    ] {
        let started = Instant::now();
        let output = cluster.run_cli(command);
        assert!(started.elapsed() < Duration::from_secs(30), "{command:?} took {:?}", started.elapsed());
        assert_eq!(output.exit_code, Some(4), "nobody answers {command:?}: {}", output.stderr);
    }
    // The wiped node exits as soon as the first peer starts and rejects it.
    cluster.start_node("eu");
    cluster.wait_exit("us");
    assert_contains_all(&cluster.log_tail("us"), &["rejoin as a new node", "new id"]);

    // The other regions still hold every event that was mirrored. Verification reports the lost region as unreachable,
    // and finds no other problem.
    cluster.start_node("ap");
    let (code, report) = cluster.verify(STREAM);
    assert_eq!((code, report.common_event_count), (Some(1), 600), "{report:#?}");
    for lane in &report.lanes {
        for entry in &lane.region_reports {
            let expected_status = if entry.region == "us" { "unreachable" } else { "ok" };
            assert_eq!(entry.status, expected_status, "{lane:?}");
        }
    }
}

/// A wiped, unformatted node refuses to start even when no peer is running.
#[test]
fn rejects_wiped_node_without_peers() {
    let mut cluster = start_cluster();
    for region in cluster.regions() {
        cluster.terminate(&region);
    }
    wipe_node_data(&cluster, "ap");
    assert_contains_all(
        &cluster.expect_startup_failure(&cluster.config_path("ap")),
        &["no node data", "rejoin as a new node", "new id"],
    );
    assert!(!cluster.node_dir("ap").join("volume").exists(), "a refusal writes nothing");
    for region in ["us", "eu"] {
        cluster.start_node(region);
    }
    for region in ["us", "eu"] {
        let mut event_count = 0;
        meridian_chaos::consume(&cluster, region, STREAM, WAIT_TIMEOUT, |_| event_count += 1);
        assert_eq!(event_count, 600, "{region} still has everything");
    }
}
