//! Tests work queues. All workers stay busy until the last job, regardless of the partition count. An event that kills
//! its workers is dead-lettered and blocks no other event.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use meridian_chaos::{ClusterSetup, RunningCommand, TestCluster, consume, meridian, wait_until};
use meridian_sdk::WorkerOptions;
use serde_json::Value;
use tokio::sync::Barrier;

use crate::support::members::{GroupClient, HandledLog, runtime};

const STREAM: &str = "orders";
const QUEUE: &str = "mails";
const TIMEOUT: Duration = Duration::from_secs(60);
const JOBS: usize = 120;
const WORKERS: usize = 6;
/// A worker script that appends each event to the given file, except for the poison event, which kills the worker.
const POISON_SCRIPT: &str = r#"event=$(cat)
case $event in deadly) kill -KILL $PPID; exit 1;; esac
printf '%s\n' "$event" >>"$0"
"#;

fn start() -> TestCluster {
    TestCluster::start(ClusterSetup { regions: &["us"], wan: "", settings: None })
}

#[test]
fn six_workers_share_three_partitions_evenly() {
    let runtime = runtime();
    let cluster = start();
    cluster.create_stream(STREAM, 3);
    let queue = GroupClient::connect(&runtime, cluster.endpoints("us"), "us", (STREAM, QUEUE));
    let jobs = queue.publish("job", JOBS);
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
    handled.wait_for_all(&jobs);
    handled.assert_exactly(&jobs);
    let mut shares: BTreeMap<String, usize> = BTreeMap::new();
    handled.events().into_iter().for_each(|row| *shares.entry(row.handler).or_default() += 1);
    assert!(shares.values().all(|share| *share == JOBS / WORKERS), "{shares:?}");
}

#[test]
fn poison_event_is_dead_lettered_and_others_complete() {
    let cluster = start();
    cluster.create_stream(STREAM, 2);
    let queue = ["queue", "create", STREAM, QUEUE, "--lease", "2s", "--max-tries", "2", "--region", "us"];
    let _ = cluster.cli(&queue).ok();
    let mut lines: Vec<String> = (0..20).map(|number| format!("harmless {number}")).collect();
    lines.insert(10, "deadly".to_owned());
    cluster.publish("us", STREAM, &lines, &["--text"]);
    let mut position = None;
    consume(&cluster, "us", STREAM, TIMEOUT, |row| {
        if row.value == "deadly" {
            position = Some(format!("{}/us/{}", row.partition, row.offset));
        }
    });
    let position = position.expect("the poison event was published");

    let done = cluster.path("done");
    let work = || {
        let mut command = Command::new(meridian());
        command.args(["queue", "work", STREAM, QUEUE, "--region", "us", "--cluster"]);
        command.arg(cluster.path("cluster.json")).args(["--", "sh", "-c", POISON_SCRIPT]).arg(&done);
        RunningCommand::start(command)
    };
    for tries in 1..=2 {
        let output = work().finish(TIMEOUT);
        assert_eq!(output.code, None, "worker {tries} is to be killed: {}", output.stderr);
    }
    let _last = work();
    let status = wait_until("it is in the dead letters", TIMEOUT, || {
        let status = cluster.cli(&["queue", "why", STREAM, QUEUE, &position, "--region", "us", "--json"]);
        let status: Value = status.ok().json();
        if status["state"] == "dead" { Ok(status) } else { Err(status.to_string()) }
    });
    let reason = status["reason"].as_str().unwrap_or_default();
    assert!(
        status["tries"] == 2 && reason.contains("the lease of worker") && reason.contains("expired"),
        "{status}"
    );
    wait_until("nothing is left to do", TIMEOUT, || {
        let group = cluster.cli(&["group", "describe", STREAM, QUEUE, "--region", "us", "--json"]);
        let group: Value = group.ok().json();
        let is_drained = group["lag"]["events"] == 0 && group["queue"]["dead"] == 1;
        if is_drained { Ok(()) } else { Err(group.to_string()) }
    });
    // An acknowledgement sent just before a kill may be lost, so an event may have been handled twice.
    let done = std::fs::read_to_string(done).expect("the output file exists");
    let done: BTreeSet<&str> = done.lines().collect();
    let harmless: BTreeSet<&str> =
        lines.iter().map(String::as_str).filter(|line| *line != "deadly").collect();
    assert_eq!(done, harmless);
}

#[test]
fn worker_fails_over_only_for_global_queue() {
    let runtime = runtime();
    let mut cluster = TestCluster::start(ClusterSetup { regions: &["us", "eu"], wan: "", settings: None });
    cluster.create_stream(STREAM, 2);
    let _ = cluster.cli(&["queue", "create", STREAM, "global", "--scope", "global", "--region", "us"]).ok();
    let endpoints = [cluster.endpoints("us"), cluster.endpoints("eu")].concat();
    let [regional, global] = ["regional", "global"]
        .map(|queue| GroupClient::connect(&runtime, endpoints.clone(), "us", (STREAM, queue)));
    let eu = GroupClient::connect(&runtime, cluster.endpoints("eu"), "eu", (STREAM, "global"));
    let (regional_handled, global_handled) = (HandledLog::default(), HandledLog::default());
    let before = global.publish("job", 20);
    for (queue, handled) in [(&regional, &regional_handled), (&global, &global_handled)] {
        queue.spawn_worker("worker", WorkerOptions::default(), handled, |_| async { Ok(()) });
        handled.wait_for_all(&before);
        queue.wait_committed();
    }
    cluster.wait_converged(STREAM, TIMEOUT);
    // Wait separately for the queue's state to reach eu, because `wait_converged` covers only events.
    eu.wait_mirrored("us", before.len());

    cluster.kill9("us");
    let after = eu.publish("job", 5);
    global_handled.wait_for_all(&after);
    global_handled.assert_exactly(&[&before[..], &after[..]].concat());
    regional_handled.assert_exactly(&before);
}
