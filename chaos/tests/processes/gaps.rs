//! Tests a region that is down for longer than the origin's retention. It fetches events that another region still has.
//! Events that no region has are listed as a gap and reported exactly to readers.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use meridian_chaos::{Row, Setup, World, get, until};
use meridian_sdk::v1::StreamSettings;
use meridian_sdk::{Client, ClientOptions};
use serde_json::Value;

/// Region ap retains all of `ARCHIVED_STREAM`, but no more of `EXPIRED_STREAM` than the origin. Region eu is configured
/// to retain all of both.
const KEPT: &str = "kept";
const GONE: &str = "gone";
const WITHIN: Duration = Duration::from_secs(120);
/// Retention per lane. Smaller than the final batch of events, so that all earlier events are deleted.
const LEFT: u64 = 20 << 10;
/// Event counts: before eu goes down, while it is down, and in the final batch.
const BEFORE: u64 = 300;
const MEANWHILE: u64 = 700;
const AT_LAST: u64 = 500;
const ALL: u64 = BEFORE + MEANWHILE + AT_LAST;

fn soon(table: &mut toml::Table) {
    let storage = table.entry("storage").or_insert_with(|| toml::Table::new().into());
    let storage = storage.as_table_mut().expect("a section");
    storage.insert("retention_check_every".to_owned(), "200ms".into());
    storage.insert("dropped_leaves_within".to_owned(), "0s".into());
    // Otherwise events that eu has not read would be retained.
    storage.insert("held_for_regions".to_owned(), "0B".into());
}

/// Returns the marker to search for on disk.
fn mark(stream: &str) -> String {
    format!(r#"{{"meanwhile":"{stream}""#)
}

fn event(stream: &str, number: u64) -> String {
    let begin = if (BEFORE..BEFORE + MEANWHILE).contains(&number) {
        mark(stream)
    } else {
        format!(r#"{{"stream":"{stream}""#)
    };
    format!(r#"{begin},"number":{number},"address":"some street in some town, and so on, and so on"}}"#)
}

/// Returns events keyed by offset. Offsets equal event numbers, because there is one partition and one publishing
/// region.
fn events(stream: &str, numbers: impl Iterator<Item = u64>) -> BTreeMap<u64, String> {
    numbers.map(|number| (number, event(stream, number))).collect()
}

/// Publishes without compression, so that the marker can be found on disk.
fn publish(world: &World, stream: &str, numbers: Range<u64>) {
    let lines: Vec<String> = numbers.map(|number| event(stream, number)).collect();
    world.publish("us", stream, &lines, &["--codec", "none"]);
}

/// Lowers the retention of `streams` in all regions without an override. Uses the SDK, because the command line would
/// first wait for eu.
fn keep_little(world: &World, streams: &[&str]) {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    runtime.expect("a runtime").block_on(async {
        let options = ClientOptions { retry_for: WITHIN, ..ClientOptions::default() };
        let admin = Client::connect(world.endpoints("us"), options).expect("endpoints").admin();
        for stream in streams {
            let now = admin.get_stream(stream).await.expect("the stream exists");
            let settings =
                StreamSettings { retention_bytes: Some(LEFT), ..now.settings.expect("the stream has settings") };
            admin.update_stream(stream, settings, now.version).await.expect("a change");
        }
    });
}

/// Returns whether a node's disk has events published while eu was down.
fn has_marked(folder: &Path, stream: &str) -> bool {
    let mut search = Command::new("grep");
    search.args(["--recursive", "--quiet", "--fixed-strings", "--no-messages", &mark(stream)]);
    let ended = search.arg(folder.join("volume")).status().expect("a grep");
    // grep fails if a file is deleted during the search, so only exit code 1 means no match.
    ended.code() != Some(1)
}

/// Reads from the start, and returns the events by offset and the reported gaps.
fn read(world: &World, region: &str, stream: &str) -> (BTreeMap<u64, String>, Vec<Range<u64>>) {
    let consume =
        ["consume", stream, "--from", "start", "--until-caught-up", "--with-metadata", "--region", region];
    let printed = String::from_utf8(world.cli(&consume).ok().stdout).expect("UTF-8");
    let (mut events, mut gaps) = (BTreeMap::new(), Vec::new());
    for line in printed.lines() {
        let row: Value = serde_json::from_str(line).unwrap_or_else(|error| panic!("{error} in {line}"));
        if row["gap"] == true {
            let offset = |name: &str| row[name].as_u64().unwrap_or_else(|| panic!("{name} in {line}"));
            gaps.push(offset("first")..offset("next"));
        } else {
            let row: Row = serde_json::from_value(row).unwrap_or_else(|error| panic!("{error} in {line}"));
            assert!(events.insert(row.offset, row.value).is_none(), "twice: {line}");
        }
    }
    (events, gaps)
}

/// Waits until a region has the last event, and returns its events and gaps.
fn read_all(world: &World, region: &str, stream: &str) -> (BTreeMap<u64, String>, Vec<Range<u64>>) {
    until(&format!("{region} has the end of {stream}"), WITHIN, || {
        let (events, gaps) = read(world, region, stream);
        if events.contains_key(&(ALL - 1)) {
            Ok((events, gaps))
        } else {
            Err(format!("{} events, without {gaps:?}", events.len()))
        }
    })
}

/// Returns the only gap in `meridian gap list`, which must be in region eu and in the expired stream.
fn listed(world: &World) -> Range<u64> {
    let gaps: Vec<Value> = world.cli(&["gap", "list", "--json"]).ok().json();
    let [gap] = &gaps[..] else { panic!("one gap is expected: {gaps:?}") };
    let of = ["region", "stream", "origin"].map(|name| gap[name].as_str().unwrap_or_default());
    assert_eq!((of, &gap["partition"]), (["eu", GONE, "us"], &0.into()), "{gap}");
    assert!(gap["expired"] == false && gap["unasked"] == serde_json::json!([]), "{gap}");
    let offset = |name: &str| gap[name].as_u64().unwrap_or_else(|| panic!("{name} in {gap}"));
    offset("first")..offset("last") + 1
}

#[test]
fn who_was_away_gets_what_anybody_has_and_lists_the_rest() {
    let mut world = World::start(Setup { settings: Some(soon), ..Setup::default() });
    for (stream, archives) in [(KEPT, &["eu=all", "ap=all"][..]), (GONE, &["eu=all"][..])] {
        let mut create = vec!["stream", "create", stream, "--partitions", "1", "--retention-bytes", "1GiB"];
        for archive in archives {
            create.extend(["--region-retention-bytes", *archive]);
        }
        let _ = world.cli(&create).ok();
        publish(&world, stream, 0..BEFORE);
    }
    for stream in [KEPT, GONE] {
        assert_eq!(world.agree(stream, WITHIN).events, BEFORE);
    }

    world.kill9("eu");
    for stream in [KEPT, GONE] {
        publish(&world, stream, BEFORE..BEFORE + MEANWHILE);
        publish(&world, stream, BEFORE + MEANWHILE..ALL);
        assert_eq!(read_all(&world, "ap", stream), (events(stream, 0..ALL), vec![]));
    }
    keep_little(&world, &[KEPT, GONE]);
    for (region, stream) in [("us", KEPT), ("us", GONE), ("ap", GONE)] {
        until(&format!("{region} has dropped the beginning of {stream}"), WITHIN, || {
            if has_marked(world.node_folder(region), stream) { Err("it is there".to_owned()) } else { Ok(()) }
        });
    }
    // Restart them, because recent events are also cached in memory.
    for region in ["us", "ap"] {
        world.kill9(region);
        world.start_again(region);
    }

    world.start_again("eu");
    assert_eq!(read_all(&world, "eu", KEPT), (events(KEPT, 0..ALL), vec![]), "ap has them");
    let (got, told) = read_all(&world, "eu", GONE);
    let [gap] = &told[..] else { panic!("one gap is expected: {told:?}") };
    assert!(gap.start == BEFORE && gap.end >= BEFORE + MEANWHILE, "{gap:?}");
    assert_eq!(got, events(GONE, (0..gap.start).chain(gap.end..ALL)), "all but {gap:?}");
    assert_eq!(listed(&world), *gap);
    let (_, metrics) = get(world.admin("eu"), "/metrics").expect("metrics");
    let counted = format!("meridian_gap_events{{region=\"eu\"}} {}", gap.end - gap.start);
    assert!(metrics.lines().any(|line| line == counted), "{counted} in {metrics}");

    world.kill9("eu");
    world.start_again("eu");
    assert_eq!(listed(&world), *gap, "it is known after a restart");
    // Stop the other regions, so that readers cannot fetch missing events from them.
    world.kill9("us");
    world.kill9("ap");
    assert_eq!(read(&world, "eu", KEPT), (events(KEPT, 0..ALL), vec![]));
    assert_eq!(read(&world, "eu", GONE), (got, told));
}

#[test]
fn a_gap_heals_when_a_region_comes_back_that_has_the_events() {
    let mut world = World::start(Setup { settings: Some(soon), ..Setup::default() });
    let create = ["stream", "create", KEPT, "--partitions", "1", "--retention-bytes", "1GiB"];
    let archives = ["--region-retention-bytes", "eu=all", "--region-retention-bytes", "ap=all"];
    let _ = world.cli(&[&create[..], &archives].concat()).ok();
    publish(&world, KEPT, 0..BEFORE);
    assert_eq!(world.agree(KEPT, WITHIN).events, BEFORE);
    world.kill9("eu");
    publish(&world, KEPT, BEFORE..BEFORE + MEANWHILE);
    publish(&world, KEPT, BEFORE + MEANWHILE..ALL);
    assert_eq!(read_all(&world, "ap", KEPT), (events(KEPT, 0..ALL), vec![]));
    keep_little(&world, &[KEPT]);
    until("us has dropped the beginning", WITHIN, || {
        if has_marked(world.node_folder("us"), KEPT) { Err("it is there".to_owned()) } else { Ok(()) }
    });
    world.kill9("ap");
    world.kill9("us");
    world.launch("us");
    world.start_again("eu");
    world.wait_ready("us");

    let listed =
        |world: &World| -> Vec<Value> { world.cli(&["gap", "list", "--json", "--region", "eu"]).ok().json() };
    let (_, told) = read_all(&world, "eu", KEPT);
    assert_eq!(told.first().map(|gap| gap.start), Some(BEFORE), "nobody in reach has them");
    assert_eq!(listed(&world)[0]["unasked"], serde_json::json!(["ap"]));

    world.start_again("ap");
    until("eu knows that ap has them", WITHIN, || {
        let gaps = listed(&world);
        if gaps[0]["held_by"] == serde_json::json!(["ap"]) { Ok(()) } else { Err(format!("{gaps:?}")) }
    });
    assert_eq!(read(&world, "eu", KEPT), (events(KEPT, 0..ALL), vec![]));
    let (_, metrics) = get(world.admin("eu"), "/metrics").expect("metrics");
    assert!(metrics.lines().any(|line| line == "meridian_gap_events{region=\"eu\"} 0"), "{metrics}");
}
