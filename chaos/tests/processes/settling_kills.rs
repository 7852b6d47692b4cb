//! Repeatedly kills nodes while they compact and release their storage volume files. Retained events must survive, and
//! all regions must agree.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_chaos::{
    AckedEvent, ClusterSetup, EventRow, LoadGenerator, Seed, TestCluster, assert_stores_exactly_acked, get,
    numbered_events, print_uncaptured_line, wait_until,
};
use rand::RngExt as _;

/// How many times the test kills a node. After each restart, the node immediately compacts any eligible volume files.
const KILL_COUNT: u32 = 12;
const REGIONS: [&str; 2] = ["us", "eu"];
/// The stream that is retained for ever. It shares volume files with `SHORT_RETENTION_STREAM`, which is retained only briefly.
const PERMANENT_STREAM: &str = "kept";
const SHORT_RETENTION_STREAM: &str = "short";
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

fn enable_fast_retention(table: &mut toml::Table) {
    let storage_settings = toml::Table::from_iter([
        ("file_bytes".to_owned(), "16MiB".into()),
        ("max_round_bytes".to_owned(), "1MiB".into()),
        ("stock".to_owned(), 1.into()),
        ("retention_check_every".to_owned(), "100ms".into()),
        ("dropped_leaves_within".to_owned(), "0s".into()),
    ]);
    table.insert("storage".to_owned(), storage_settings.into());
}

/// Returns the number of volume files that a node's current process has compacted.
fn compacted_file_count(cluster: &TestCluster, node: &str) -> u64 {
    let (_, metrics_text) = get(cluster.admin_url(node), "/metrics").expect("the node is running");
    let metric_line =
        metrics_text.lines().find(|metric_line| metric_line.starts_with("meridian_settled_files_total"));
    let metric_value = metric_line
        .and_then(|metric_line| metric_line.rsplit(' ').next())
        .unwrap_or_else(|| panic!("the metric is missing: {metrics_text}"));
    metric_value.parse().expect("a count")
}

/// Returns the retained events of the short-retention stream in a region, by partition.
fn retained_events(cluster: &TestCluster, region: &str) -> BTreeMap<u32, Vec<(u64, String)>> {
    let consume_args = [
        "consume",
        SHORT_RETENTION_STREAM,
        "--from",
        "start",
        "--until-caught-up",
        "--with-metadata",
        "--region",
        region,
    ];
    let stdout = String::from_utf8(cluster.run_cli(&consume_args).assert_success().stdout).expect("UTF-8");
    let mut lanes: BTreeMap<u32, Vec<(u64, String)>> = BTreeMap::new();
    for line in stdout.lines().filter(|line| !line.starts_with("{\"gap\"")) {
        let row: EventRow = serde_json::from_str(line).unwrap_or_else(|error| panic!("{error} in {line}"));
        lanes.entry(row.partition).or_default().push((row.offset, row.value));
    }
    lanes
}

/// Asserts that the retained events of each lane are a suffix of the acknowledged ones.
fn assert_retained_is_suffix(acked: &[AckedEvent], retained: &BTreeMap<u32, Vec<(u64, String)>>) {
    let mut lanes: BTreeMap<u32, Vec<(u64, String)>> = BTreeMap::new();
    for event in acked {
        lanes.entry(event.partition).or_default().push((event.offset, event.value.clone()));
    }
    assert!(lanes.keys().eq(retained.keys()), "a lane is empty: {:?} of {:?}", retained.keys(), lanes.keys());
    for (partition, lane) in lanes {
        let (retained, last_acked) = (&retained[&partition], lane.last());
        assert!(
            lane.ends_with(retained),
            "partition {partition} keeps {:?} to {:?} of {last_acked:?}",
            retained.first(),
            retained.last()
        );
    }
}

#[test]
fn retained_events_survive_kills_during_file_compaction() {
    let mut rng = Seed::for_test("settling_kills").rng();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime.expect("a runtime");
    let mut cluster = TestCluster::start(ClusterSetup {
        regions: &REGIONS,
        wan_rtts: "us-eu=5ms",
        edit_settings: Some(enable_fast_retention),
    });
    for stream in [PERMANENT_STREAM, SHORT_RETENTION_STREAM] {
        cluster.create_stream(stream, 2);
    }
    let _ = cluster
        .run_cli(&["stream", "update", SHORT_RETENTION_STREAM, "--retention-bytes", "20KiB", "--yes"])
        .assert_success();
    let start_load =
        |stream, rate| LoadGenerator::start(&runtime, &cluster, "us", stream, rate, numbered_events());
    let (permanent_load, short_load) =
        (start_load(PERMANENT_STREAM, 200), start_load(SHORT_RETENTION_STREAM, 2_000));
    let mut compacted_files = 0;
    for kill in 0..KILL_COUNT {
        std::thread::sleep(Duration::from_millis(rng.random_range(50..700)));
        let victim = REGIONS[rng.random_range(0..REGIONS.len())];
        if kill == KILL_COUNT / 2 {
            // Compaction runs at low priority, so on a busy machine the short lives may all end before it does.
            wait_until("a file is compacted", WAIT_TIMEOUT, || {
                if compacted_file_count(&cluster, victim) > 0 { Ok(()) } else { Err("none yet".to_owned()) }
            });
        }
        compacted_files += compacted_file_count(&cluster, victim);
        cluster.kill_with_sigkill(victim);
        cluster.spawn_node(victim);
        if rng.random_bool(0.2) {
            std::thread::sleep(Duration::from_millis(rng.random_range(0..300)));
            cluster.kill_with_sigkill(victim);
            cluster.spawn_node(victim);
        }
        cluster.wait_ready(victim);
    }
    print_uncaptured_line(&format!(
        "settling_kills: {KILL_COUNT} kills, {compacted_files} files were emptied"
    ));
    assert!(compacted_files > 0, "no file was emptied in any life");

    let (permanent_load, short_load) = (permanent_load.finish(&runtime), short_load.finish(&runtime));
    assert_eq!(
        cluster.wait_converged(PERMANENT_STREAM, WAIT_TIMEOUT).common_event_count,
        permanent_load.len() as u64
    );
    assert_stores_exactly_acked(&cluster, "us", PERMANENT_STREAM, &permanent_load);
    let _ = cluster.wait_converged(SHORT_RETENTION_STREAM, WAIT_TIMEOUT);
    wait_until("both regions keep the same of the other", WAIT_TIMEOUT, || {
        let region_lanes = REGIONS.map(|region| retained_events(&cluster, region));
        region_lanes.iter().for_each(|region_lanes| assert_retained_is_suffix(&short_load, region_lanes));
        if region_lanes[0] == region_lanes[1] { Ok(()) } else { Err(format!("{region_lanes:?}")) }
    });
}
