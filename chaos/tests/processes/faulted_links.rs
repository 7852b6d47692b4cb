//! Tests an origin that is rolled back to a state behind its mirrors and then diverges.
//!
//! The node is paused while its directory is copied, like a VM snapshot. It resumes and publishes events A, which are
//! mirrored. Then the snapshot is restored. The link is FAULTED, with a reason, for the shards that hold A. Their
//! mirrors append nothing more, even when the origin grows past its old end with other events B. Other shards and the
//! other regions' links keep working.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use meridian_chaos::{Setup, World, until};
use meridian_types::{Partition, StreamId, shard_of};
use serde_json::Value;

use crate::support::tolerate_long_pauses;

const WITHIN: Duration = Duration::from_secs(30);
const SHARDS: u16 = 16;

fn lines(name: &str, count: u32) -> Vec<String> {
    (0..count).map(|number| format!(r#"{{"{name}":{number}}}"#)).collect()
}

/// Creates two single-partition streams on different shards.
fn two_streams(world: &World) -> (String, String) {
    let mut by_shard = BTreeMap::new();
    for number in 0.. {
        let stream = format!("history-{number}");
        world.create_stream(&stream, 1);
        let row: Value = world.cli(&["stream", "get", &stream, "--json"]).ok().json();
        let id = StreamId(row["id"].as_u64().expect("the stream has an id"));
        by_shard.insert(shard_of(id, Partition(0), SHARDS), stream);
        if by_shard.len() == 2 {
            break;
        }
    }
    let mut streams = by_shard.into_values();
    (streams.next().expect("two"), streams.next().expect("two"))
}

/// Returns a link's state and the reasons for its faults.
fn link(world: &World, origin: &str, region: &str) -> (String, Vec<String>) {
    let look: Value = world.cli(&["lag", "--json", "--timeout", "30s"]).ok().json();
    let links = look["links"].as_array().expect("links");
    let row = links.iter().find(|link| link["origin"] == origin && link["region"] == region);
    let row = row.unwrap_or_else(|| panic!("no link {origin} -> {region} in {look}"));
    let faults = row["faults"].as_array().expect("faults");
    let reasons = faults.iter().map(|fault| fault["reason"].as_str().unwrap_or_default().to_owned());
    (row["state"].as_str().unwrap_or_default().to_owned(), reasons.collect())
}

fn wait_faulted(world: &World, region: &str, reason: &str) {
    until(&format!("the link us -> {region} is faulted with {reason}"), WITHIN, || {
        let (state, reasons) = link(world, "us", region);
        let is_so = state == "faulted" && reasons == [reason];
        if is_so { Ok(()) } else { Err(format!("{state} {reasons:?}")) }
    });
}

/// Returns the end offset and a content hash of a stream in one region.
fn copy_of(world: &World, stream: &str, region: &str) -> (Option<u64>, u64) {
    let (_, report) = world.verify(stream);
    let copy = report.copy(0, "us", region);
    let values = consumed(world, stream, region);
    (copy.end, values)
}

/// Returns a hash of the events that a region serves for a stream.
fn consumed(world: &World, stream: &str, region: &str) -> u64 {
    use std::hash::{DefaultHasher, Hash as _, Hasher as _};
    let mut hash = DefaultHasher::new();
    meridian_chaos::consume(world, region, stream, WITHIN, |row| {
        (row.origin, row.partition, row.offset, row.value).hash(&mut hash);
    });
    hash.finish()
}

fn copy_folder(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").arg(from).arg(to).status();
    assert!(copied.is_ok_and(|status| status.success()), "{} cannot be copied", from.display());
}

#[test]
fn an_origin_that_came_back_shorter_faults_the_link_and_appends_nothing() {
    // An election during the snapshot would append an `EpochStart` frame to every shard, and restoring the snapshot would fault them all.
    let mut world = World::start(Setup { settings: Some(tolerate_long_pauses), ..Setup::default() });
    let (hit, spared) = two_streams(&world);
    for stream in [&hit, &spared] {
        world.publish("us", stream, &lines("before", 50), &[]);
        assert_eq!(world.agree(stream, WITHIN).events, 50);
    }

    let folder = world.node_folder("us").to_owned();
    let old = world.path("us-old");
    world.pause("us");
    copy_folder(&folder, &old);
    world.resume("us");
    // Use many small batches, so that the mirrors are ahead of the origin by more than its next epoch's first frame.
    world.publish("us", &hit, &lines("A", 500), &["--batch-bytes", "512"]);
    assert_eq!(world.agree(&hit, WITHIN).events, 550);
    let before: Vec<_> = ["eu", "ap"].iter().map(|region| copy_of(&world, &hit, region)).collect();

    world.kill9("us");
    std::fs::rename(&folder, world.path("us-new")).expect("the directory can be renamed");
    copy_folder(&old, &folder);
    world.start_again("us");
    for region in ["eu", "ap"] {
        wait_faulted(&world, region, "ORIGIN_SHORTER");
    }

    // The diverged log grows past the end of the original.
    world.publish("us", &hit, &lines("B", 1000), &["--batch-bytes", "512"]);
    // A mirror that reconnects learns that the logs differ. One that does not still reports its first fault.
    world.kill9("eu");
    world.start_again("eu");
    wait_faulted(&world, "eu", "CHAIN_DIFFERS");
    wait_faulted(&world, "ap", "ORIGIN_SHORTER");

    // Other shards keep replicating, from that region and between the others.
    for (origin, count) in [("us", 100), ("eu", 150), ("ap", 200)] {
        world.publish(origin, &spared, &lines(origin, count), &[]);
    }
    assert_eq!(world.agree(&spared, WITHIN).events, 50 + 100 + 150 + 200);
    for (origin, region) in [("eu", "us"), ("ap", "us"), ("eu", "ap"), ("ap", "eu")] {
        until(&format!("the link {origin} -> {region} is live"), WITHIN, || {
            let (state, reasons) = link(&world, origin, region);
            if state == "live" && reasons.is_empty() { Ok(()) } else { Err(format!("{state} {reasons:?}")) }
        });
    }

    // The mirrors have appended nothing, and `verify` reports where the logs diverge.
    for (region, before) in ["eu", "ap"].iter().zip(before) {
        assert_eq!(copy_of(&world, &hit, region), before, "{region} has appended");
    }
    let (code, report) = world.verify(&hit);
    assert_eq!(code, Some(1));
    for region in ["eu", "ap"] {
        let copy = report.copy(0, "us", region);
        assert_eq!((copy.status.as_str(), copy.differs_at), ("differs", Some(50)), "{report:#?}");
    }
}
