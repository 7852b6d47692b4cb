//! Tests work queues. All workers stay busy until the last job, regardless of the partition count. An event that kills
//! its workers is dead-lettered and blocks no other event.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use meridian_chaos::{Background, Setup, World, consume, meridian, until};
use meridian_sdk::WorkerOptions;
use serde_json::Value;
use tokio::sync::Barrier;

use crate::support::members::{Group, Handled, runtime};

const STREAM: &str = "orders";
const QUEUE: &str = "mails";
const WITHIN: Duration = Duration::from_secs(60);
const JOBS: usize = 120;
const WORKERS: usize = 6;
/// A worker script that appends each event to the given file, except for the poison event, which kills the worker.
const DEADLY: &str = r#"event=$(cat)
case $event in deadly) kill -KILL $PPID; exit 1;; esac
printf '%s\n' "$event" >>"$0"
"#;

fn start() -> World {
    World::start(Setup { regions: &["us"], wan: "", settings: None })
}

#[test]
fn six_workers_of_three_partitions_are_busy_to_the_last_job() {
    let runtime = runtime();
    let world = start();
    world.create_stream(STREAM, 3);
    let queue = Group::of(&runtime, world.endpoints("us"), "us", (STREAM, QUEUE));
    let jobs = queue.publish("job", JOBS);
    // No job finishes until every worker has one, so a starved worker would block them all.
    let (each_has_one, handled) = (Arc::new(Barrier::new(WORKERS)), Handled::default());
    for number in 0..WORKERS {
        let each_has_one = Arc::clone(&each_has_one);
        let one = WorkerOptions::default().concurrency(1);
        queue.work(&format!("worker {number}"), one, &handled, move |_| {
            let each_has_one = Arc::clone(&each_has_one);
            async move {
                each_has_one.wait().await;
                Ok(())
            }
        });
    }
    handled.until_all(&jobs);
    handled.is_exactly(&jobs);
    let mut shares: BTreeMap<String, usize> = BTreeMap::new();
    handled.rows().into_iter().for_each(|row| *shares.entry(row.by).or_default() += 1);
    assert!(shares.values().all(|share| *share == JOBS / WORKERS), "{shares:?}");
}

#[test]
fn an_event_that_ends_its_workers_is_dead_after_its_tries_and_all_others_are_done() {
    let world = start();
    world.create_stream(STREAM, 2);
    let queue = ["queue", "create", STREAM, QUEUE, "--lease", "2s", "--max-tries", "2", "--region", "us"];
    let _ = world.cli(&queue).ok();
    let mut lines: Vec<String> = (0..20).map(|number| format!("harmless {number}")).collect();
    lines.insert(10, "deadly".to_owned());
    world.publish("us", STREAM, &lines, &["--text"]);
    let mut place = None;
    consume(&world, "us", STREAM, WITHIN, |row| {
        if row.value == "deadly" {
            place = Some(format!("{}/us/{}", row.partition, row.offset));
        }
    });
    let place = place.expect("the poison event was published");

    let done = world.path("done");
    let work = || {
        let mut command = Command::new(meridian());
        command.args(["queue", "work", STREAM, QUEUE, "--region", "us", "--cluster"]);
        command.arg(world.path("cluster.json")).args(["--", "sh", "-c", DEADLY]).arg(&done);
        Background::start(command)
    };
    for tries in 1..=2 {
        let ended = work().finish(WITHIN);
        assert_eq!(ended.code, None, "worker {tries} is to be killed: {}", ended.stderr);
    }
    let _last = work();
    let why = until("it is in the dead letters", WITHIN, || {
        let why = world.cli(&["queue", "why", STREAM, QUEUE, &place, "--region", "us", "--json"]);
        let why: Value = why.ok().json();
        if why["state"] == "dead" { Ok(why) } else { Err(why.to_string()) }
    });
    let reason = why["reason"].as_str().unwrap_or_default();
    assert!(
        why["tries"] == 2 && reason.contains("the lease of worker") && reason.contains("expired"),
        "{why}"
    );
    until("nothing is left to do", WITHIN, || {
        let group = world.cli(&["group", "describe", STREAM, QUEUE, "--region", "us", "--json"]);
        let group: Value = group.ok().json();
        let is_over = group["lag"]["events"] == 0 && group["queue"]["dead"] == 1;
        if is_over { Ok(()) } else { Err(group.to_string()) }
    });
    // An acknowledgement sent just before a kill may be lost, so an event may have been handled twice.
    let done = std::fs::read_to_string(done).expect("the output file exists");
    let done: BTreeSet<&str> = done.lines().collect();
    let harmless: BTreeSet<&str> =
        lines.iter().map(String::as_str).filter(|line| *line != "deadly").collect();
    assert_eq!(done, harmless);
}

#[test]
fn a_worker_with_endpoints_in_two_regions_follows_only_a_global_queue() {
    let runtime = runtime();
    let mut world = World::start(Setup { regions: &["us", "eu"], wan: "", settings: None });
    world.create_stream(STREAM, 2);
    let _ = world.cli(&["queue", "create", STREAM, "global", "--scope", "global", "--region", "us"]).ok();
    let both = [world.endpoints("us"), world.endpoints("eu")].concat();
    let [regional, global] =
        ["regional", "global"].map(|queue| Group::of(&runtime, both.clone(), "us", (STREAM, queue)));
    let eu = Group::of(&runtime, world.endpoints("eu"), "eu", (STREAM, "global"));
    let (of_regional, of_global) = (Handled::default(), Handled::default());
    let before = global.publish("job", 20);
    for (queue, handled) in [(&regional, &of_regional), (&global, &of_global)] {
        queue.work("worker", WorkerOptions::default(), handled, |_| async { Ok(()) });
        handled.until_all(&before);
        queue.until_committed();
    }
    world.agree(STREAM, WITHIN);
    // The queues' rows are replicated like events, but `wait_converged` does not wait for them.
    eu.until_mirrored("us", before.len());

    world.kill9("us");
    let after = eu.publish("job", 5);
    of_global.until_all(&after);
    of_global.is_exactly(&[&before[..], &after[..]].concat());
    of_regional.is_exactly(&before);
}
