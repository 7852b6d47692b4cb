//! Repeatedly kills nodes while they settle and release volume files. Retained events must survive, and all regions
//! must agree.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_chaos::{Acked, Load, Row, Seed, Setup, World, get, holds_exactly, numbers, say, until};
use rand::RngExt as _;

/// After each restart, a node immediately settles any eligible files.
const KILLS: u32 = 12;
const REGIONS: [&str; 2] = ["us", "eu"];
/// One stream is retained for ever and the other only briefly. They share volume files.
const KEPT: &str = "kept";
const SHORT: &str = "short";
const WITHIN: Duration = Duration::from_secs(60);

fn soon(table: &mut toml::Table) {
    let storage = toml::Table::from_iter([
        ("file_bytes".to_owned(), "16MiB".into()),
        ("max_round_bytes".to_owned(), "1MiB".into()),
        ("stock".to_owned(), 1.into()),
        ("retention_check_every".to_owned(), "100ms".into()),
        ("dropped_leaves_within".to_owned(), "0s".into()),
    ]);
    table.insert("storage".to_owned(), storage.into());
}

/// Returns the number of files that a node's current process has settled.
fn settled(world: &World, node: &str) -> u64 {
    let (_, text) = get(world.admin(node), "/metrics").expect("the node is running");
    let line = text.lines().find(|line| line.starts_with("meridian_settled_files_total"));
    let count =
        line.and_then(|line| line.rsplit(' ').next()).unwrap_or_else(|| panic!("the metric is missing: {text}"));
    count.parse().expect("a count")
}

/// Returns the retained events of the short-retention stream in a region, by partition.
fn rest(world: &World, region: &str) -> BTreeMap<u32, Vec<(u64, String)>> {
    let consume =
        ["consume", SHORT, "--from", "start", "--until-caught-up", "--with-metadata", "--region", region];
    let read = String::from_utf8(world.cli(&consume).ok().stdout).expect("UTF-8");
    let mut lanes: BTreeMap<u32, Vec<(u64, String)>> = BTreeMap::new();
    for line in read.lines().filter(|line| !line.starts_with("{\"gap\"")) {
        let row: Row = serde_json::from_str(line).unwrap_or_else(|error| panic!("{error} in {line}"));
        lanes.entry(row.partition).or_default().push((row.offset, row.value));
    }
    lanes
}

/// Asserts that the retained events of each lane are a suffix of the acknowledged ones.
fn is_the_end_of(acked: &[Acked], kept: &BTreeMap<u32, Vec<(u64, String)>>) {
    let mut lanes: BTreeMap<u32, Vec<(u64, String)>> = BTreeMap::new();
    for event in acked {
        lanes.entry(event.partition).or_default().push((event.offset, event.value.clone()));
    }
    assert!(lanes.keys().eq(kept.keys()), "a lane is empty: {:?} of {:?}", kept.keys(), lanes.keys());
    for (partition, lane) in lanes {
        let (kept, last) = (&kept[&partition], lane.last());
        assert!(
            lane.ends_with(kept),
            "partition {partition} keeps {:?} to {:?} of {last:?}",
            kept.first(),
            kept.last()
        );
    }
}

#[test]
fn what_is_kept_outlives_kills_while_files_are_settled() {
    let mut rng = Seed::of("settling_kills").rng();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime.expect("a runtime");
    let mut world = World::start(Setup { regions: &REGIONS, wan: "us-eu=5ms", settings: Some(soon) });
    for stream in [KEPT, SHORT] {
        world.create_stream(stream, 2);
    }
    let _ = world.cli(&["stream", "update", SHORT, "--retention-bytes", "20KiB", "--yes"]).ok();
    let load = |stream, rate| Load::start(&runtime, &world, "us", stream, rate, numbers());
    let (kept, short) = (load(KEPT, 200), load(SHORT, 2_000));
    let mut files = 0;
    for _ in 0..KILLS {
        std::thread::sleep(Duration::from_millis(rng.random_range(50..700)));
        let victim = REGIONS[rng.random_range(0..REGIONS.len())];
        files += settled(&world, victim);
        world.kill9(victim);
        world.launch(victim);
        if rng.random_bool(0.2) {
            std::thread::sleep(Duration::from_millis(rng.random_range(0..300)));
            world.kill9(victim);
            world.launch(victim);
        }
        world.wait_ready(victim);
    }
    say(&format!("settling_kills: {KILLS} kills, {files} files were emptied"));
    assert!(files > 0, "no file was emptied in any life");

    let (kept, short) = (kept.finish(&runtime), short.finish(&runtime));
    assert_eq!(world.agree(KEPT, WITHIN).events, kept.len() as u64);
    holds_exactly(&world, "us", KEPT, &kept);
    let _ = world.agree(SHORT, WITHIN);
    until("both regions keep the same of the other", WITHIN, || {
        let read = REGIONS.map(|region| rest(&world, region));
        read.iter().for_each(|read| is_the_end_of(&short, read));
        if read[0] == read[1] { Ok(()) } else { Err(format!("{read:?}")) }
    });
}
