//! Tests retention. Expired events are removed from every disk, a node that was down skips them, and readers miss no
//! retained event.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use meridian_chaos::{Setup, World, until};

const STREAM: &str = "short";
const WITHIN: Duration = Duration::from_secs(60);
/// Disables compression, so that the marker can be found on disk.
const PLAIN: &[&str] = &["--codec", "none"];
const SECRET: &str = "a customer's address that must go";

fn soon(table: &mut toml::Table) {
    let storage = table.entry("storage").or_insert_with(|| toml::Table::new().into());
    let storage = storage.as_table_mut().expect("a section");
    storage.insert("retention_check_every".to_owned(), "200ms".into());
    storage.insert("dropped_leaves_within".to_owned(), "0s".into());
    // Otherwise events that an unreachable region has not read would be retained.
    storage.insert("held_for_regions".to_owned(), "0B".into());
}

fn lines(round: u32) -> Vec<String> {
    (0..300)
        .map(|number| format!("{{\"round\":{round},\"number\":{number},\"secret\":\"{SECRET}\"}}"))
        .collect()
}

/// Reads a stream's events, ignoring gaps caused by deletion during the read.
fn read(world: &World, region: &str) -> BTreeSet<String> {
    let consume =
        ["consume", STREAM, "--from", "start", "--until-caught-up", "--with-metadata", "--region", region];
    let read = String::from_utf8(world.cli(&consume).ok().stdout).expect("UTF-8");
    read.lines().filter(|line| !line.starts_with("{\"gap\"")).map(str::to_owned).collect()
}

/// Returns whether any file of a node's volume contains `SECRET`.
fn has_secret(folder: &Path) -> bool {
    let mut search = Command::new("grep");
    search.args(["--recursive", "--quiet", "--fixed-strings", SECRET]).arg(folder.join("volume"));
    search.status().expect("a grep").success()
}

#[test]
fn what_is_not_kept_leaves_every_disk_and_who_was_away_goes_on_behind_it() {
    let mut world = World::start(Setup { settings: Some(soon), ..Setup::default() });
    let create =
        ["stream", "create", STREAM, "--partitions", "2", "--retention-bytes", "20KiB", "--region", "us"];
    let _ = world.cli(&create).ok();
    world.publish("us", STREAM, &lines(0), PLAIN);
    let _ = world.agree(STREAM, WITHIN);
    world.kill9("ap");
    for round in 1..8 {
        world.publish("us", STREAM, &lines(round), PLAIN);
    }
    let kept = until("us keeps what it is to keep", WITHIN, || {
        let rows = read(&world, "us");
        if rows.len() < 1500 { Ok(rows) } else { Err(format!("{} events", rows.len())) }
    });
    assert!(!kept.is_empty());
    world.start_again("ap");
    let _ = world.agree(STREAM, WITHIN);
    until("all regions keep the same", WITHIN, || {
        let read = ["us", "eu", "ap"].map(|region| read(&world, region));
        if read[0] == read[1] && read[1] == read[2] {
            Ok(())
        } else {
            Err(format!("{:?}", read.map(|events| events.len())))
        }
    });

    // Group progress and retained events are unchanged after an index rebuild.
    let member = ["consume", STREAM, "--group", "nightly", "--until-caught-up", "--region", "us"];
    assert!(!world.cli(&member).ok().stdout.is_empty());
    let kept = read(&world, "us");
    let rebuild = ["node", "rebuild-index"];
    let _ = world.with_config(&rebuild, "us").failed_saying(&["is in use"]);
    world.terminate("us");
    let _ = world.with_config(&rebuild, "us").ok();
    assert!(!world.node_folder("us").join("index").exists());
    world.start_again("us");
    until("us keeps what it kept before", WITHIN, || {
        let now = read(&world, "us");
        if now == kept { Ok(()) } else { Err(format!("{} events, before {}", now.len(), kept.len())) }
    });
    assert!(world.cli(&member).ok().stdout.is_empty(), "the group has handled all of them");

    let delete = ["stream", "delete", STREAM, "--yes", "--region", "us"];
    let _ = world.cli(&delete).ok();
    for region in ["us", "eu", "ap"] {
        until("nothing is left of a deleted stream", WITHIN, || {
            if has_secret(world.node_folder(region)) { Err(region.to_owned()) } else { Ok(()) }
        });
    }
    world.kill9("us");
    world.start_again("us");
}
