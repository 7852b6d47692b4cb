//! Tests work queues. All workers stay busy until the last job, regardless of the partition count. An event that kills
//! its workers is dead-lettered and blocks no other event.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use meridian_chaos::{ClusterSetup, RunningCommand, TestCluster, consume, meridian_binary_path, wait_until};
use meridian_sdk::WorkerOptions;
use serde_json::Value;
use tokio::sync::Barrier;

use crate::support::members::{GroupClient, HandledLog, new_runtime};

const STREAM: &str = "orders";
const QUEUE_NAME: &str = "mails";
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const JOB_COUNT: usize = 120;
const WORKERS: usize = 6;
/// A worker script that appends each event to the given file, except for the poison event, which kills the worker.
const POISON_SCRIPT: &str = r#"event=$(cat)
case $event in deadly) kill -KILL $PPID; exit 1;; esac
printf '%s\n' "$event" >>"$0"
"#;

fn start_cluster() -> TestCluster {
    TestCluster::start(ClusterSetup { regions: &["us"], wan_rtts: "", edit_settings: None })
}

#[test]
fn six_workers_share_three_partitions_evenly() {
    let runtime = new_runtime();
    let cluster = start_cluster();
    cluster.create_stream(STREAM, 3);
    let queue = GroupClient::connect(&runtime, cluster.endpoints("us"), "us", (STREAM, QUEUE_NAME));
    let jobs = queue.publish("job", JOB_COUNT);
    // No job finishes until every worker has one, so a starved worker would block them all.
    let (barrier, handled) = (Arc::new(Barrier::new(WORKERS)), HandledLog::default());
    for number in 0..WORKERS {
        let barrier = Arc::clone(&barrier);
        let options = WorkerOptions::default().concurrency(1);
        queue.spawn_worker(&format!("worker {number}"), options, &handled, move |_| {
            let barrier = Arc::clone(&barrier);
            async move {
                barrier.wait().await;
                Ok(())
            }
        });
    }
    handled.wait_until_all_handled(&jobs);
    handled.assert_handled_exactly_once(&jobs);
    let mut jobs_per_worker: BTreeMap<String, usize> = BTreeMap::new();
    handled.events().into_iter().for_each(|row| *jobs_per_worker.entry(row.handler_name).or_default() += 1);
    assert!(jobs_per_worker.values().all(|share| *share == JOB_COUNT / WORKERS), "{jobs_per_worker:?}");
}

#[test]
fn poison_event_is_dead_lettered_and_others_complete() {
    let cluster = start_cluster();
    cluster.create_stream(STREAM, 2);
    let queue =
        ["queue", "create", STREAM, QUEUE_NAME, "--lease", "2s", "--max-tries", "2", "--region", "us"];
    let _ = cluster.run_cli(&queue).assert_success();
    let mut lines: Vec<String> = (0..20).map(|number| format!("harmless {number}")).collect();
    lines.insert(10, "deadly".to_owned());
    cluster.publish("us", STREAM, &lines, &["--text"]);
    let mut poison_position = None;
    consume(&cluster, "us", STREAM, WAIT_TIMEOUT, |row| {
        if row.value == "deadly" {
            poison_position = Some(format!("{}/us/{}", row.partition, row.offset));
        }
    });
    let poison_position = poison_position.expect("the poison event was published");

    let handled_output = cluster.test_file_path("done");
    let start_worker = || {
        let mut command = Command::new(meridian_binary_path());
        command.args(["queue", "work", STREAM, QUEUE_NAME, "--region", "us", "--cluster"]);
        command
            .arg(cluster.test_file_path("cluster.json"))
            .args(["--", "sh", "-c", POISON_SCRIPT])
            .arg(&handled_output);
        RunningCommand::start(command)
    };
    for tries in 1..=2 {
        let output = start_worker().finish(WAIT_TIMEOUT);
        assert_eq!(output.exit_code, None, "worker {tries} is to be killed: {}", output.stderr);
    }
    let _last_worker = start_worker();
    let status = wait_until("it is in the dead letters", WAIT_TIMEOUT, || {
        let status = cluster.run_cli(&[
            "queue",
            "why",
            STREAM,
            QUEUE_NAME,
            &poison_position,
            "--region",
            "us",
            "--json",
        ]);
        let status: Value = status.assert_success().json();
        if status["state"] == "dead" { Ok(status) } else { Err(status.to_string()) }
    });
    let reason = status["reason"].as_str().unwrap_or_default();
    assert!(
        status["tries"] == 2 && reason.contains("the lease of worker") && reason.contains("expired"),
        "{status}"
    );
    wait_until("nothing is left to do", WAIT_TIMEOUT, || {
        let group = cluster.run_cli(&["group", "describe", STREAM, QUEUE_NAME, "--region", "us", "--json"]);
        let group: Value = group.assert_success().json();
        let is_drained = group["lag"]["events"] == 0 && group["queue"]["dead"] == 1;
        if is_drained { Ok(()) } else { Err(group.to_string()) }
    });
    // An acknowledgement sent just before a kill may be lost, so an event may have been handled twice.
    let handled_output = std::fs::read_to_string(handled_output).expect("the output file exists");
    let handled_output: BTreeSet<&str> = handled_output.lines().collect();
    let harmless_events: BTreeSet<&str> =
        lines.iter().map(String::as_str).filter(|line| *line != "deadly").collect();
    assert_eq!(handled_output, harmless_events);
}

#[test]
fn worker_fails_over_only_for_global_queue() {
    let runtime = new_runtime();
    let mut cluster =
        TestCluster::start(ClusterSetup { regions: &["us", "eu"], wan_rtts: "", edit_settings: None });
    cluster.create_stream(STREAM, 2);
    let _ = cluster
        .run_cli(&["queue", "create", STREAM, "global", "--scope", "global", "--region", "us"])
        .assert_success();
    let endpoints = [cluster.endpoints("us"), cluster.endpoints("eu")].concat();
    let [regional_queue, global_queue] = ["regional", "global"]
        .map(|queue| GroupClient::connect(&runtime, endpoints.clone(), "us", (STREAM, queue)));
    let eu_client = GroupClient::connect(&runtime, cluster.endpoints("eu"), "eu", (STREAM, "global"));
    let (regional_handled, global_handled) = (HandledLog::default(), HandledLog::default());
    let jobs_before_kill = global_queue.publish("job", 20);
    for (queue, handled) in [(&regional_queue, &regional_handled), (&global_queue, &global_handled)] {
        queue.spawn_worker("worker", WorkerOptions::default(), handled, |_| async { Ok(()) });
        handled.wait_until_all_handled(&jobs_before_kill);
        queue.wait_committed();
    }
    cluster.wait_converged(STREAM, WAIT_TIMEOUT);
    // Wait separately for the queue's state to reach eu, because `wait_converged` covers only events.
    eu_client.wait_for_mirrored_settlements("us", jobs_before_kill.len());

    cluster.kill_with_sigkill("us");
    let jobs_after_kill = eu_client.publish("job", 5);
    global_handled.wait_until_all_handled(&jobs_after_kill);
    global_handled.assert_handled_exactly_once(&[&jobs_before_kill[..], &jobs_after_kill[..]].concat());
    regional_handled.assert_handled_exactly_once(&jobs_before_kill);
}
