//! Tests a region that dies with an open Kafka transaction. The other region reports the stall and can skip it, even
//! though the catalog has no majority.

use std::net::TcpStream;
use std::time::Duration;

use meridian_chaos::{ClusterSetup, CommandOutput, TestCluster, get, wait_until};
use meridian_sdk::v1;
use meridian_sdk::v1::queue_service_client::QueueServiceClient;
use serde_json::Value;

use crate::support::kafka::{
    Transaction, enable_kafka_listener, fetch_error_code, fetch_read_committed_summary, kafka_address,
};
use crate::support::members::new_runtime;

const STREAM: &str = "orders";
const OTHER_STREAM: &str = "clicks";
const UNKNOWN_SERVER_ERROR: i16 = -1;
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const NON_TRANSACTIONAL_EVENTS: [&str; 3] = ["a", "b", "c"];

/// Starts two regions that both hold an open transaction from region `us` at offset 0, followed by non-transactional
/// events.
fn start_with_open_transaction(nodes: u32) -> (TestCluster, Transaction) {
    start_regions(&["us", "eu"], nodes)
}

fn start_regions(regions: &'static [&'static str], nodes: u32) -> (TestCluster, Transaction) {
    let cluster = TestCluster::start_with_node_count(
        ClusterSetup { regions, wan_rtts: "", edit_settings: Some(enable_kafka_listener) },
        nodes,
    );
    cluster.create_stream(OTHER_STREAM, 1);
    cluster.create_stream(STREAM, 1);
    let transaction = Transaction::begin(&kafka_address(&cluster, "us"), STREAM);
    transaction.produce(STREAM, "undecided");
    cluster.publish("us", STREAM, &NON_TRANSACTIONAL_EVENTS.map(str::to_owned), &["--text"]);
    let _ = cluster.wait_converged(STREAM, WAIT_TIMEOUT);
    (cluster, transaction)
}

fn consume_in_eu(cluster: &TestCluster, options: &[&str]) -> CommandOutput {
    cluster.run_cli(&[&["consume", STREAM, "--region", "eu"][..], options].concat()).assert_success()
}

fn stdout_lines(output: &CommandOutput) -> Vec<String> {
    String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect()
}

fn wait_for_states(cluster: &TestCluster, states: &[&str]) {
    wait_until(&format!("eu lists {states:?}"), WAIT_TIMEOUT, || {
        let rows: Vec<Value> = cluster.run_cli(&["transaction", "list", "--json"]).assert_success().json();
        let listed_states: Vec<&str> = rows.iter().filter_map(|row| row["state"].as_str()).collect();
        if listed_states == states { Ok(()) } else { Err(format!("{rows:?}")) }
    });
}

fn check_worker_sees_stall(cluster: &TestCluster) -> Result<(), String> {
    let request = v1::ReceiveRequest {
        stream: Some(v1::StreamRef { tenant: "default".to_owned(), stream: STREAM.to_owned() }),
        group: "mails".to_owned(),
        wait_ms: 2_000,
        ..v1::ReceiveRequest::default()
    };
    let response = new_runtime().block_on(async {
        let mut queue_client =
            QueueServiceClient::connect(cluster.endpoint("eu").to_owned()).await.expect("eu is up");
        queue_client.receive(request).await.map_err(|status| status.to_string())
    })?;
    let response = response.into_inner();
    if response.events.is_empty() && response.stalled.len() == 1 {
        Ok(())
    } else {
        Err(format!("{response:?}"))
    }
}

fn assert_gauge(cluster: &TestCluster, name: &str, value: u32) {
    let (_, metrics) = get(cluster.admin_url("eu"), "/metrics").expect("metrics");
    let expected_line = format!("meridian_{name}{{source=\"us\"}} {value}\n");
    assert!(metrics.contains(&expected_line), "{expected_line} is not in {metrics}");
}

fn assert_gap_and_non_transactional_events(output: &CommandOutput) {
    assert_eq!(stdout_lines(output), NON_TRANSACTIONAL_EVENTS, "{}", output.stderr);
    let stderr = &output.stderr;
    assert!(
        stderr.contains("offsets 0 to 0") && stderr.contains("whether the transaction of these events"),
        "{stderr}"
    );
}

#[test]
fn stalled_transaction_is_reported_skipped_and_readable_after_late_commit() {
    let (mut cluster, transaction) = start_with_open_transaction(1);
    let skip_args = ["transaction", "skip", STREAM, "--region", "eu", "--json"];
    assert_eq!(
        cluster.run_cli(&skip_args).assert_success().json::<Vec<Value>>().len(),
        0,
        "its origin is alive"
    );
    let blocked_consumer = cluster.spawn_cli(&["consume", STREAM, "--region", "eu", "--limit", "3"]);
    let group_member =
        cluster.spawn_cli(&["consume", STREAM, "--region", "eu", "--limit", "3", "--group", "billing"]);
    wait_until("the group exists", WAIT_TIMEOUT, || {
        let output = cluster.run_cli(&["group", "describe", STREAM, "billing", "--region", "eu"]);
        if output.exit_code == Some(0) { Ok(()) } else { Err(output.stderr) }
    });

    cluster.kill_with_sigkill("us");
    wait_for_states(&cluster, &["stalled"]);
    assert_gauge(&cluster, "stalled_transactions", 1);
    let lag_output = stdout_lines(&cluster.run_cli(&["lag"]).assert_success()).join("\n");
    assert!(lag_output.contains("STALLED default/orders: 1 transaction open"), "{lag_output}");
    for options in [&["--until-caught-up"][..], &["--until-caught-up", "--latest-by-key"]] {
        let output = consume_in_eu(&cluster, options);
        let remedy = "transaction skip orders --tenant default --region eu";
        assert!(output.stdout.is_empty() && output.stderr.contains(remedy), "{output:?}");
    }
    let kafka_listener = kafka_address(&cluster, "eu");
    assert_eq!(fetch_read_committed_summary(&kafka_listener, "us.orders"), (0, 0));
    wait_until("a worker sees the stall", WAIT_TIMEOUT, || check_worker_sees_stall(&cluster));
    let kafka_consumer = TcpStream::connect(&kafka_listener).expect("a connection");
    wait_until("a Kafka consumer sees the stall", WAIT_TIMEOUT, || {
        match fetch_error_code(&kafka_consumer, "us.orders", 0) {
            UNKNOWN_SERVER_ERROR => Ok(()),
            code => Err(format!("error {code}")),
        }
    });
    assert_eq!(fetch_error_code(&kafka_consumer, "us.orders", 0), 0, "the stall is reported only once");
    cluster.publish("eu", OTHER_STREAM, &NON_TRANSACTIONAL_EVENTS.map(str::to_owned), &["--text"]);
    let backup_temp_dir = tempfile::tempdir().expect("create a temporary directory");
    let backup_dir = backup_temp_dir.path().to_str().expect("UTF-8");
    let backup_args = ["backup", "create", backup_dir, "--region", "eu", "--json"];
    let partial_backup = cluster.run_cli(&backup_args);
    assert!(
        partial_backup.exit_code == Some(1) && partial_backup.stderr.contains("offsets 0 to 3"),
        "{partial_backup:?}"
    );
    assert_eq!(partial_backup.json::<Value>()["events"], 3, "the other stream is backed up");

    assert_eq!(
        cluster
            .run_cli(&[&skip_args[..], &["--dry-run"]].concat())
            .assert_success()
            .json::<Vec<Value>>()
            .len(),
        1
    );
    assert_eq!(cluster.run_cli(&skip_args).assert_success().json::<Vec<Value>>().len(), 1);
    for reader in [blocked_consumer, group_member] {
        let output = reader.finish(WAIT_TIMEOUT).assert_success();
        assert!(output.stderr.contains("region us is unreachable"), "{}", output.stderr);
        assert_gap_and_non_transactional_events(&output);
    }
    assert_eq!(fetch_read_committed_summary(&kafka_listener, "us.orders"), (4, 1));
    assert_eq!(
        [0, 0].map(|from| fetch_error_code(&kafka_consumer, "us.orders", from)),
        [UNKNOWN_SERVER_ERROR, 0]
    );

    cluster.kill_with_sigkill("eu");
    cluster.start_node("eu");
    wait_for_states(&cluster, &["skipped"]);
    assert_gauge(&cluster, "stalled_transactions", 0);
    assert_gap_and_non_transactional_events(&consume_in_eu(&cluster, &["--until-caught-up"]));
    assert_gap_and_non_transactional_events(&consume_in_eu(
        &cluster,
        &["--until-caught-up", "--latest-by-key"],
    ));
    // The backup has no other transactional event and no group of `us`, so it omits the transaction as a whole.
    let list_missing_from_backup = |cluster: &TestCluster| {
        let backup = cluster.run_cli(&backup_args);
        assert!(
            backup.exit_code == Some(0) && backup.stderr.contains("may split transactions"),
            "{backup:?}"
        );
        let summary: Value = backup.json();
        assert_eq!(summary["incomplete"], 0);
        let verified: Value =
            cluster.run_cli(&["backup", "verify", backup_dir, "--json"]).assert_success().json();
        assert_eq!(verified["inconsistent"], summary["inconsistent"]);
        summary["lacking"].to_string()
    };
    assert!(list_missing_from_backup(&cluster).contains("offsets 0 to 0"));
    assert_eq!(list_missing_from_backup(&cluster), "[]", "the outcome is still unknown");

    cluster.start_node("us");
    transaction.end(true);
    wait_for_states(&cluster, &["committed"]);
    assert_gauge(&cluster, "skipped_committed_transactions", 1);
    assert_eq!(stdout_lines(&consume_in_eu(&cluster, &["--until-caught-up"])), ["undecided", "a", "b", "c"]);
    assert_eq!(fetch_read_committed_summary(&kafka_listener, "us.orders"), (5, 0));
    let kafka_consumer = TcpStream::connect(&kafka_listener).expect("a connection");
    assert_eq!(
        [4, 4].map(|from| fetch_error_code(&kafka_consumer, "us.orders", from)),
        [UNKNOWN_SERVER_ERROR, 0]
    );

    let complete_backup: Value = cluster.run_cli(&backup_args).assert_success().json();
    assert_eq!([&complete_backup["events"], &complete_backup["new_events"]], [7, 1], "{complete_backup}");
    let _ = cluster
        .run_cli(&["backup", "verify", backup_dir, "--against-cluster", "--region", "eu"])
        .assert_success();
    for (number, name, published, gaps) in [("1", "a", 0, 1), ("3", "b", 3, 1), ("4", "c", 4, 0)] {
        let options = ["--backup", number, "--stream", STREAM, "--as", name, "--region", "eu", "--json"];
        let output =
            cluster.run_cli(&[&["backup", "restore", backup_dir][..], &options].concat()).assert_success();
        assert_eq!(output.json::<Value>()["published"], published);
        assert_eq!(output.stderr.contains("may split transactions"), gaps > 0, "{}", output.stderr);
        let omissions = output.stderr.lines().filter(|line| line.contains("not in the backup"));
        assert_eq!(omissions.filter(|line| line.contains(": offsets ")).count(), gaps, "{}", output.stderr);
    }
    let _ = cluster.wait_converged(STREAM, WAIT_TIMEOUT);
}

#[test]
fn transaction_that_is_open_at_the_cut_belongs_to_the_next_backup() {
    let setup =
        ClusterSetup { regions: &["us", "eu"], wan_rtts: "", edit_settings: Some(enable_kafka_listener) };
    let (cluster, streams) = (TestCluster::start_with_node_count(setup, 1), ["credits", "debits"]);
    for stream in ["accounts", "credits", "debits"] {
        cluster.create_stream(stream, 1);
    }
    cluster.publish("eu", "accounts", &["opened".to_owned()], &["--text"]);
    let transfer = |value: &'static str| {
        let transaction = Transaction::begin(&kafka_address(&cluster, "us"), streams[0]);
        transaction.add(streams[1]);
        for stream in streams {
            transaction.produce(stream, value);
        }
        transaction
    };
    transfer("first").end(true);
    let open = transfer("second");

    let temp_dir = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp_dir.path().to_str().expect("UTF-8");
    let create = ["backup", "create", dir, "--region", "eu", "--json"];
    let running = cluster.spawn_cli(&create);
    wait_until("the first stream is copied, which follows the cut", WAIT_TIMEOUT, || {
        std::fs::metadata(temp_dir.path().join("streams")).map(drop).map_err(|error| error.to_string())
    });
    open.end(true);
    let first: Value = running.finish(WAIT_TIMEOUT).assert_success().json();
    let second: Value = cluster.run_cli(&create).assert_success().json();

    for (number, summary, counts, values) in
        [("1", first, [3, 3], &["first"][..]), ("2", second, [5, 2], &["first", "second"][..])]
    {
        assert_eq!([&summary["events"], &summary["new_events"]], counts, "{summary}");
        let verified =
            cluster.run_cli(&["backup", "verify", dir, "--backup", number, "--json"]).assert_success();
        assert_eq!(verified.json::<Value>()["events"], summary["events"]);
        for stream in streams {
            let name = format!("{stream}-{number}");
            let options = ["--backup", number, "--stream", stream, "--as", name.as_str(), "--region", "eu"];
            let _ = cluster.run_cli(&[&["backup", "restore", dir][..], &options].concat()).assert_success();
            let restored =
                cluster.run_cli(&["consume", name.as_str(), "--region", "eu", "--until-caught-up"]);
            assert_eq!(stdout_lines(&restored.assert_success()), values, "{name}");
        }
    }
}

#[test]
fn automatic_skip_applies_to_all_nodes_and_abort_clears_it() {
    let (mut cluster, transaction) = start_with_open_transaction(3);
    let _ = cluster
        .run_cli(&["stream", "update", STREAM, "--skip-stalled-transactions-after", "5s"])
        .assert_success();
    wait_until("eu knows the setting", WAIT_TIMEOUT, || {
        let text =
            stdout_lines(&cluster.run_cli(&["stream", "get", STREAM, "--region", "eu"]).assert_success())
                .join("\n");
        if text.contains("after-ms=5000") { Ok(()) } else { Err(text) }
    });
    let (us, eu) = (cluster.nodes_of("us"), cluster.nodes_of("eu"));
    for node in &us {
        cluster.kill_with_sigkill(node);
    }
    assert_gap_and_non_transactional_events(&consume_in_eu(&cluster, &["--limit", "3"]));
    for node in &eu {
        cluster.kill_with_sigkill(node);
        assert_gap_and_non_transactional_events(&consume_in_eu(&cluster, &["--limit", "3"]));
        cluster.start_node(node);
    }
    wait_for_states(&cluster, &["skipped"]);

    for node in &us {
        cluster.spawn_node(node);
    }
    transaction.end(false);
    wait_for_states(&cluster, &[]);
    let output = consume_in_eu(&cluster, &["--limit", "3"]);
    assert!(
        stdout_lines(&output) == NON_TRANSACTIONAL_EVENTS && !output.stderr.contains("offsets"),
        "{output:?}"
    );
}

#[test]
fn deleting_stream_clears_skips_while_origin_is_down() {
    // The third region gives the catalog a majority for the deletion.
    let (mut cluster, _transaction) = start_regions(&["us", "eu", "ap"], 1);
    cluster.kill_with_sigkill("us");
    let wait_for_eu_states = |states: &[&str]| {
        wait_until(&format!("eu lists {states:?}"), WAIT_TIMEOUT, || {
            let rows: Vec<Value> =
                cluster.run_cli(&["transaction", "list", "--region", "eu", "--json"]).assert_success().json();
            let listed_states: Vec<&str> = rows.iter().filter_map(|row| row["state"].as_str()).collect();
            if listed_states == states { Ok(()) } else { Err(format!("{rows:?}")) }
        });
    };
    wait_for_eu_states(&["stalled"]);
    let _ = cluster.run_cli(&["transaction", "skip", STREAM, "--region", "eu"]).assert_success();
    wait_for_eu_states(&["skipped"]);
    let _ = cluster.run_cli(&["stream", "delete", STREAM, "--region", "eu"]).assert_success();
    wait_for_eu_states(&[]);
}
