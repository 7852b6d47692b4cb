//! Publishes every flight out of New York in 2013, from three airports in three regions at once, and kills each
//! region's process once. Every region must return exactly the lines of the three files.
//!
//! Each region is checked for the following:
//! - The offsets of each origin and partition arrive as 0, 1, 2, …
//! - An origin's four partitions hold each line of its file once. No file has duplicate lines.
//! - Lines keep the file's order within a partition, and therefore per key.
//! - An event's key is the line's `tailnum`, and its partition is the one that Kafka's partitioner chooses.
//! - Each lane is identical in all regions.
//!
//! Order across partitions is not guaranteed and not checked.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use meridian_chaos::{ClusterSetup, RunningCommand, Seed, TestCluster, print_uncaptured_line, wait_until};
use meridian_sdk::{Client, ClientOptions};
use rand::RngExt as _;

use crate::support::airports::{Airport, PARTITIONS, load_airports, read_and_check_lanes};

const STREAM: &str = "flights";
const TOTAL_FLIGHTS: u64 = 336_776;
/// Events per second for each airport. Low enough that each region is killed while it is still publishing.
const EVENTS_PER_SEC: &str = "12000";
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(120);
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(300);

/// Returns the number of stored events that originated in `region`, or `None` if the region is unreachable.
fn stored_count(runtime: &tokio::runtime::Runtime, client: &Client, region: &str) -> Option<u64> {
    let lanes = runtime.block_on(async { client.admin().list_lanes(STREAM).await }).ok()?;
    Some(lanes.iter().filter(|lane| lane.origin == region).map(|lane| lane.end.0).sum())
}

#[test]
fn every_region_returns_all_flights_after_kills() {
    let Some(airports) = load_airports("flights") else { return };
    let mut rng = Seed::for_test("flights").rng();
    let mut cluster = TestCluster::start(ClusterSetup {
        wan_rtts: "us-eu=80ms,us-ap=150ms,eu-ap=120ms",
        ..ClusterSetup::default()
    });
    cluster.create_stream(STREAM, PARTITIONS);

    let started = Instant::now();
    let mut publishers: Vec<RunningCommand> = airports
        .iter()
        .map(|airport| {
            let file = airport.file.to_str().expect("the path is UTF-8");
            let options = ["--key-field", "tailnum", "--json", "--rate", EVENTS_PER_SEC];
            cluster.spawn_cli(
                &[&["publish", STREAM, "--region", airport.region, "--file", file], &options[..]].concat(),
            )
        })
        .collect();
    kill_each_region_once(&mut cluster, &airports, &mut publishers, &mut rng);
    for (publisher, airport) in publishers.into_iter().zip(&airports) {
        let summary: serde_json::Value = publisher.finish(PUBLISH_TIMEOUT).assert_success().json();
        assert_eq!(summary["events"], airport.lines.len(), "{summary}");
        assert_eq!(summary["not_published"], 0, "{summary}");
        assert_eq!(summary["unanswered"], 0, "{summary}");
    }
    let publish_duration = started.elapsed();
    let report = cluster.wait_converged(STREAM, CONVERGE_TIMEOUT);
    print_uncaptured_line(&format!(
        "flights: published after {publish_duration:.1?}, all copies agree after {:.1?}",
        started.elapsed()
    ));
    assert_eq!((report.common_event_count, report.lanes.len()), (TOTAL_FLIGHTS, 12), "{report:#?}");
    for lane in &report.lanes {
        assert!(lane.regions_agree && lane.region_reports.len() == 3, "{lane:?}");
    }

    let us_lanes = read_and_check_lanes(&cluster, "us", STREAM, &airports);
    for region in ["eu", "ap"] {
        assert!(
            read_and_check_lanes(&cluster, region, STREAM, &airports) == us_lanes,
            "{region} gives other lanes than us"
        );
    }
}

/// Kills each region's process partway through its file, and restarts it.
fn kill_each_region_once(
    cluster: &mut TestCluster,
    airports: &[Airport],
    publishers: &mut [RunningCommand],
    rng: &mut rand::rngs::StdRng,
) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    // For each region, the event count at which it is killed and its downtime.
    let mut planned_kills: BTreeMap<&str, (u64, Duration)> = airports
        .iter()
        .map(|airport| {
            let published_fraction_at_kill = rng.random_range(0.1..0.5);
            let downtime = Duration::from_millis(rng.random_range(100..2000));
            (airport.region, ((airport.lines.len() as f64 * published_fraction_at_kill) as u64, downtime))
        })
        .collect();
    let clients: BTreeMap<&str, Client> = airports
        .iter()
        .map(|airport| {
            let _guard = runtime.enter();
            let options = ClientOptions { retry_for: Duration::from_secs(1), ..ClientOptions::default() };
            let endpoint = cluster.endpoint(airport.region).to_owned();
            (airport.region, Client::connect(vec![endpoint], options).expect("an endpoint"))
        })
        .collect();
    let mut pending_restarts: Vec<(&str, Instant)> = Vec::new();
    wait_until("each region's process was killed and started again", PUBLISH_TIMEOUT, || {
        for (airport, publisher) in airports.iter().zip(publishers.iter_mut()) {
            let region = airport.region;
            if let Some((kill_at_count, downtime)) = planned_kills.get(region).copied()
                && let Some(events) = stored_count(&runtime, &clients[region], region)
                && events >= kill_at_count
            {
                assert!(
                    !publisher.has_exited(),
                    "{region} was too fast to be killed on the way ({events} events)"
                );
                cluster.kill_with_sigkill(region);
                print_uncaptured_line(&format!(
                    "flights: {region} killed at {events} events, for {downtime:.1?}"
                ));
                planned_kills.remove(region);
                pending_restarts.push((region, Instant::now() + downtime));
            }
        }
        pending_restarts.retain(|(region, restart_at)| {
            let is_due = Instant::now() >= *restart_at;
            if is_due {
                cluster.spawn_node(region);
            }
            !is_due
        });
        if planned_kills.is_empty() && pending_restarts.is_empty() {
            Ok(())
        } else {
            Err(format!("left: {planned_kills:?}, down: {pending_restarts:?}"))
        }
    });
    for airport in airports {
        cluster.wait_ready(airport.region);
    }
}
