//! Tests the server commands: their error messages and exit codes, and that they leave no process behind.

use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use crate::dev_cluster::DevCluster;

const MERIDIAN_BINARY: &str = env!("CARGO_BIN_EXE_meridian");
const BAD_INPUT_EXIT_CODE: i32 = 2;
const TIMEOUT: Duration = Duration::from_secs(60);

fn run_meridian(args: &[&str]) -> Output {
    Command::new(MERIDIAN_BINARY).args(args).stdin(Stdio::null()).output().unwrap()
}

/// Runs a command that must be rejected and returns its stderr.
fn run_expecting_rejection(args: &[&str]) -> String {
    let output = run_meridian(args);
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(BAD_INPUT_EXIT_CODE), "{args:?}: {stderr}");
    stderr
}

fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "not in time: {description}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Starts a single-region cluster with one process per node.
fn start_cluster(dir: &Path, extra_args: &[&str]) -> DevCluster {
    let args = ["dev", "--regions", "us", "--processes"];
    DevCluster::start(Command::new(MERIDIAN_BINARY).args(args).args(extra_args), dir, TIMEOUT)
}

/// Sends SIGTERM to `meridian dev` and waits for it to exit.
fn terminate(cluster: &mut DevCluster) {
    send_signal("TERM", cluster.process.id());
    assert!(cluster.process.wait().unwrap().success(), "{}", cluster.output());
}

fn send_signal(name: &str, pid: u32) {
    // Use the shell builtin, because not every machine has a `kill` binary.
    let kill_args = ["-c", "kill -\"$0\" \"$1\"", name, &pid.to_string()];
    assert!(Command::new("sh").args(kill_args).status().unwrap().success());
}

/// Whether a process is running. A zombie does not count.
fn is_running(pid: u32) -> bool {
    let proc_stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    proc_stat.rsplit(") ").next().is_some_and(|rest| !rest.is_empty() && !rest.starts_with('Z'))
}

#[test]
fn startup_errors_name_their_cause() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().join("world");
    let mut dev_cluster = start_cluster(&data_dir, &[]);
    let config = data_dir.join("us-1/node.toml");
    let file = config.to_str().unwrap().to_owned();

    let in_use_error = run_expecting_rejection(&["serve", "--config", &file]);
    assert!(in_use_error.contains("in use by process"), "{in_use_error}");
    let in_use_error = run_expecting_rejection(&["dev", "--data", data_dir.to_str().unwrap()]);
    assert!(in_use_error.contains("in use by process"), "{in_use_error}");
    terminate(&mut dev_cluster);

    let text = std::fs::read_to_string(&config).unwrap();
    let error = run_expecting_rejection(&["format", "--config", &file]);
    assert!(error.contains("not empty"), "{error}");

    let port = text.split("client = \"127.0.0.1:").nth(1).unwrap().split('"').next().unwrap().to_owned();
    let port_holder = TcpListener::bind(format!("127.0.0.1:{port}")).unwrap();
    let error = run_expecting_rejection(&["serve", "--config", &file]);
    assert!(error.contains(&format!("cannot bind the client listener to 127.0.0.1:{port}")), "{error}");
    let error = run_expecting_rejection(&["dev", "--data", data_dir.to_str().unwrap()]);
    assert!(error.contains(&format!("port {port} (client listener of us-1) is in use")), "{error}");
    drop(port_holder);

    for (extra_args, key) in [
        ("[limits]\npublish_in_flight = \"1MiB\"", "unknown field `publish_in_flight`"),
        ("[tls]\nclient_cert = \"x.pem\"", "tls.client_key: is missing"),
        ("[log]\nlevel = \"a=b=c\"", "log.level"),
    ] {
        std::fs::write(&config, format!("{text}\n{extra_args}\n")).unwrap();
        let error = run_expecting_rejection(&["serve", "--config", &file]);
        assert!(error.contains(&file) && error.contains(key), "{error}");
    }
    std::fs::write(&config, &text).unwrap();

    std::fs::remove_dir_all(data_dir.join("us-1/volume")).unwrap();
    let error = run_expecting_rejection(&["serve", "--config", &file]);
    assert!(
        error.contains("the `volume` directory is missing") && error.contains("give it a new id"),
        "{error}"
    );
    let error = run_expecting_rejection(&["serve", "--config", "nowhere/node.toml"]);
    assert!(error.contains("nowhere/node.toml: cannot read"), "{error}");
}

#[test]
fn killed_node_restarts_manually_or_with_respawn() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().join("world");
    let mut dev_cluster = start_cluster(&data_dir, &[]);
    let first_pid = dev_cluster.node_pid();
    send_signal("KILL", first_pid);
    wait_until("dev says so", || dev_cluster.output().contains("us-1: died: signal: 9"));
    assert_eq!(dev_cluster.process.try_wait().unwrap(), None, "dev outlives its nodes");
    let config = data_dir.join("us-1/node.toml");
    let mut manually_started_node = Command::new(MERIDIAN_BINARY)
        // Make the node exit when its stdin closes, which happens when this test ends, even if the test fails.
        .args(["serve", "--config", config.to_str().unwrap(), "--until-stdin-ends"])
        .stdin(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let cluster = data_dir.join("cluster.json");
    let list_args = ["stream", "list", "--timeout", "30s", "--cluster", cluster.to_str().unwrap()];
    assert!(run_meridian(&list_args).status.success(), "same ports, same data");
    // `meridian dev` stops only the nodes that it started.
    terminate(&mut dev_cluster);
    assert_eq!(manually_started_node.try_wait().unwrap(), None);
    send_signal("TERM", manually_started_node.id());
    assert!(manually_started_node.wait().unwrap().success(), "SIGTERM drains and ends in order");

    let mut dev_cluster = start_cluster(&data_dir, &["--respawn"]);
    let second_pid = dev_cluster.node_pid();
    send_signal("KILL", second_pid);
    wait_until("cluster.json names the new process", || dev_cluster.node_pid() != second_pid);
    let respawned_pid = dev_cluster.node_pid();
    assert!(is_running(respawned_pid));
    terminate(&mut dev_cluster);
    assert!(!is_running(respawned_pid), "the nodes stop with dev");
}

#[test]
fn dev_adds_a_region_whose_link_can_be_paused() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().join("cluster");
    let (data, cluster_file) = (data_dir.to_str().unwrap(), data_dir.join("cluster.json"));
    let error = run_expecting_rejection(&["dev", "add-region", "eu", "--data", data]);
    assert!(error.contains("no local cluster is running"), "{error}");
    let _dev_cluster = start_cluster(&data_dir, &[]);
    let error = run_expecting_rejection(&["dev", "add-region", "eu", "--from", "soon", "--data", data]);
    assert!(error.contains("soon") && !data_dir.join("eu-1").exists(), "{error}");
    let run = |args: &[&str]| {
        let output = run_meridian(args);
        assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    };
    let run_on_cluster =
        |args: &[&str]| run(&[args, &["--cluster", cluster_file.to_str().unwrap()]].concat());
    run(&["dev", "add-region", "eu", "--data", data]);

    run_on_cluster(&["link", "set", "us", "eu", "--limit", "1MiB", "--compression", "on"]);
    assert_eq!(
        run_on_cluster(&["link", "pause", "us", "eu"]),
        "link us -> eu: paused until resumed, limit 1.0 MiB/s, compression on\n"
    );
    wait_until("lag shows the pause", || run_on_cluster(&["lag"]).contains("paused"));
}

#[test]
fn added_region_must_not_be_listed_in_the_cluster_section() {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("node.toml");
    let text = r#"
        [node]
        id = 2
        region = "eu"
        data = "data"
        advertise_peer = "http://127.0.0.1:7502"
        advertise_client = "http://127.0.0.1:7402"
        [cluster]
        uuid = "6f1f7f64-6a39-4c0b-9d2b-53a8a9f3a001"
        regions = [{ id = 1, name = "us" }, { id = 2, name = "eu" }]
        nodes = [{ id = 1, region = "us", peer = "http://127.0.0.1:7501", client = "http://127.0.0.1:7401" }]
    "#;
    std::fs::write(&config, text).unwrap();
    let file = config.to_str().unwrap();
    let output = run_meridian(&["format", "--config", file]);
    let warning = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && warning.contains("remove it from cluster.regions"), "{warning}");
    let error = run_expecting_rejection(&["region", "add", "eu", "--config", file]);
    assert!(error.contains("lists region eu in [cluster]"), "{error}");
}

#[test]
fn format_if_empty_is_repeatable_and_reports_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let (config, report, key) = (path("node.toml"), path("report"), path("key"));
    let text = r#"
        node = { id = 1, region = "us", data = "data" }
        auth = { required = true }
        [cluster]
        uuid = "6f1f7f64-6a39-4c0b-9d2b-53a8a9f3a001"
        regions = [{ id = 1, name = "us" }]
        nodes = [{ id = 1, region = "us", peer = "http://127.0.0.1:7501", client = "http://127.0.0.1:7401" }]
    "#;
    std::fs::write(&config, text).unwrap();
    let args = ["format", "--config", &config, "--if-empty", "--report", &report, "--owner-key-file", &key];
    std::fs::write(&key, "not a key").unwrap();
    let error = run_expecting_rejection(&args);
    assert!(error.contains("--owner-key-file") && !dir.path().join("data").exists(), "{error}");

    let format_and_take_report = || {
        let output = run_meridian(&args);
        assert!(output.status.success(), "{output:?}");
        let json: serde_json::Value = serde_json::from_slice(&std::fs::read(&report).unwrap()).unwrap();
        std::fs::remove_file(&report).unwrap();
        (json, String::from_utf8(output.stdout).unwrap())
    };
    std::fs::write(&key, meridian_access::ApiKey::new(meridian_access::KeyId(1), [1; 32]).reveal()).unwrap();
    std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o600)).unwrap();
    let (first_report, stdout) = format_and_take_report();
    assert_eq!(first_report["cluster"], "6f1f7f64-6a39-4c0b-9d2b-53a8a9f3a001");
    assert_eq!(first_report["node"], 1);
    assert!(stdout.contains(first_report["disk"].as_str().unwrap()), "{stdout}");
    assert!(!dir.path().join("data/owner.key").exists());

    std::fs::remove_file(&key).unwrap();
    let (second_report, stdout) = format_and_take_report();
    assert!(second_report == first_report && stdout.contains("already formatted"), "{stdout}");
}

#[test]
fn dev_stops_cleanly_when_stdin_closes() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = start_cluster(&dir.path().join("world"), &[]);
    let node_pid = dev.node_pid();
    drop(dev.process.stdin.take());
    assert!(dev.process.wait().unwrap().success(), "{}", dev.output());
    assert!(!is_running(node_pid), "the nodes stop with dev");
}

#[test]
fn node_exits_when_dev_is_killed() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = start_cluster(&dir.path().join("world"), &[]);
    let node_pid = dev.node_pid();
    dev.process.kill().unwrap();
    dev.process.wait().unwrap();
    wait_until("the node ends too", || !is_running(node_pid));
}

#[test]
fn filter_selects_events_and_reports_those_it_cannot_evaluate() {
    let dir = tempfile::tempdir().unwrap();
    let (data_dir, input) = (dir.path().join("cluster"), dir.path().join("events"));
    let (_dev_cluster, cluster_file) = (start_cluster(&data_dir, &[]), data_dir.join("cluster.json"));
    let run = |args: &[&str], exit_code: i32| {
        let output = run_meridian(&[args, &["--cluster", cluster_file.to_str().unwrap()]].concat());
        let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        assert_eq!(output.status.code(), Some(exit_code), "{args:?}: {stderr}");
        (stdout, stderr)
    };
    run(&["stream", "create", "s", "--partitions", "1"], 0);
    std::fs::write(&input, "{\"n\":2}\nnot JSON\n{\"n\":1}\n").unwrap();
    run(&["publish", "s", "--text", "--file", input.to_str().unwrap()], 0);

    let consume = ["consume", "s", "--filter", "value.n > 1", "--until-caught-up"];
    for group in [&[][..], &["--group", "g"]] {
        let (stdout, stderr) = run(&[&consume[..], group].concat(), 0);
        assert_eq!(stdout, "{\"n\":2}\n");
        assert!(
            stderr.contains("on offset 1 of partition 0") && stderr.contains("skipped 1 event"),
            "{stderr}"
        );
    }
    let (rows, _) = run(&[&consume[..], &["--json"]].concat(), 0);
    assert!(rows.contains(r#"{"filter_failure":true,"partition":0,"origin":"us","offsets":[1],"#), "{rows}");
    let (stdout, stderr) = run(&["search", "s", "--filter", "value.n > 1"], 1);
    assert!(
        stdout == "{\"n\":2}\n" && stderr.contains("could not be evaluated on 1 event"),
        "{stdout}{stderr}"
    );

    std::fs::write(&input, rows).unwrap();
    let (_, summary) = run(&["publish", "s", "--file", input.to_str().unwrap()], 0);
    assert!(summary.contains("published 1 event"), "{summary}");
}
