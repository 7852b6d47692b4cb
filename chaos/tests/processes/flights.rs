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

use meridian_chaos::{Background, Seed, Setup, World, say, until};
use meridian_sdk::{Client, ClientOptions};
use rand::RngExt as _;

use crate::support::airports::{Airport, PARTITIONS, airports, read_back};

const STREAM: &str = "flights";
const EVENTS: u64 = 336_776;
/// Events per second for each airport. Low enough that each region is killed while it is still publishing.
const RATE: &str = "12000";
const AGREE_WITHIN: Duration = Duration::from_secs(120);
const PUBLISH_WITHIN: Duration = Duration::from_secs(300);

/// Returns the number of its own events that a region has stored, or `None` if it is unreachable.
fn stored(runtime: &tokio::runtime::Runtime, client: &Client, region: &str) -> Option<u64> {
    let lanes = runtime.block_on(async { client.admin().list_lanes(STREAM).await }).ok()?;
    Some(lanes.iter().filter(|lane| lane.origin == region).map(|lane| lane.end.0).sum())
}

#[test]
fn every_region_gives_back_the_lines_of_all_airports() {
    let Some(airports) = airports("flights") else { return };
    let mut rng = Seed::of("flights").rng();
    let mut world = World::start(Setup { wan: "us-eu=80ms,us-ap=150ms,eu-ap=120ms", ..Setup::default() });
    world.create_stream(STREAM, PARTITIONS);

    let begun = Instant::now();
    let mut publishers: Vec<Background> = airports
        .iter()
        .map(|airport| {
            let file = airport.file.to_str().expect("the path is UTF-8");
            let options = ["--key-field", "tailnum", "--json", "--rate", RATE];
            world.begin(
                &[&["publish", STREAM, "--region", airport.region, "--file", file], &options[..]].concat(),
            )
        })
        .collect();
    kill_each_once(&mut world, &airports, &mut publishers, &mut rng);
    for (publisher, airport) in publishers.into_iter().zip(&airports) {
        let summary: serde_json::Value = publisher.finish(PUBLISH_WITHIN).ok().json();
        assert_eq!(summary["events"], airport.lines.len(), "{summary}");
        assert_eq!(summary["not_published"], 0, "{summary}");
        assert_eq!(summary["unanswered"], 0, "{summary}");
    }
    let published = begun.elapsed();
    let report = world.agree(STREAM, AGREE_WITHIN);
    say(&format!("flights: published after {published:.1?}, all copies agree after {:.1?}", begun.elapsed()));
    assert_eq!((report.events, report.lanes.len()), (EVENTS, 12), "{report:#?}");
    for lane in &report.lanes {
        assert!(lane.agree && lane.copies.len() == 3, "{lane:?}");
    }

    let first = read_back(&world, "us", STREAM, &airports);
    for region in ["eu", "ap"] {
        assert!(read_back(&world, region, STREAM, &airports) == first, "{region} gives other lanes than us");
    }
}

/// Kills each region's process partway through its file, and restarts it.
fn kill_each_once(
    world: &mut World,
    airports: &[Airport],
    publishers: &mut [Background],
    rng: &mut rand::rngs::StdRng,
) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    // For each region, the event count at which it is killed and its downtime.
    let mut plan: BTreeMap<&str, (u64, Duration)> = airports
        .iter()
        .map(|airport| {
            let share = rng.random_range(0.1..0.5);
            let dead = Duration::from_millis(rng.random_range(100..2000));
            (airport.region, ((airport.lines.len() as f64 * share) as u64, dead))
        })
        .collect();
    let clients: BTreeMap<&str, Client> = airports
        .iter()
        .map(|airport| {
            let _inside = runtime.enter();
            let options = ClientOptions { retry_for: Duration::from_secs(1), ..ClientOptions::default() };
            let endpoint = world.endpoint(airport.region).to_owned();
            (airport.region, Client::connect(vec![endpoint], options).expect("an endpoint"))
        })
        .collect();
    let mut down: Vec<(&str, Instant)> = Vec::new();
    until("each region's process was killed and started again", PUBLISH_WITHIN, || {
        for (airport, publisher) in airports.iter().zip(publishers.iter_mut()) {
            let region = airport.region;
            if let Some((at, dead)) = plan.get(region).copied()
                && let Some(events) = stored(&runtime, &clients[region], region)
                && events >= at
            {
                assert!(
                    !publisher.has_ended(),
                    "{region} was too fast to be killed on the way ({events} events)"
                );
                world.kill9(region);
                say(&format!("flights: {region} killed at {events} events, for {dead:.1?}"));
                plan.remove(region);
                down.push((region, Instant::now() + dead));
            }
        }
        down.retain(|(region, until)| {
            let again = Instant::now() >= *until;
            if again {
                world.launch(region);
            }
            !again
        });
        if plan.is_empty() && down.is_empty() {
            Ok(())
        } else {
            Err(format!("left: {plan:?}, down: {down:?}"))
        }
    });
    for airport in airports {
        world.wait_ready(airport.region);
    }
}
