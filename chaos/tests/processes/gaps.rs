//! Tests a region that is down for longer than the origin's retention. It fetches events that another region still has.
//! Events that no region has are listed as a gap and reported exactly to readers.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use meridian_chaos::{ClusterSetup, EventRow, TestCluster, get, wait_until};
use meridian_sdk::v1::StreamSettings;
use meridian_sdk::{Client, ClientOptions};
use serde_json::Value;

/// Region `ap` retains every event of `ARCHIVED_STREAM`, but only as much of `EXPIRED_STREAM` as the origin does.
/// Region `eu` is configured to retain every event of both streams.
const ARCHIVED_STREAM: &str = "kept";
const EXPIRED_STREAM: &str = "gone";
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// Well below the minute for which a node remembers another's failure.
const RETURN_TIMEOUT: Duration = Duration::from_secs(30);
/// Retention per lane. Smaller than the final batch of events, so that all earlier events are deleted.
const RETENTION_BYTES: u64 = 20 << 10;
/// Number of events published before region `eu` goes down.
const EVENTS_BEFORE_OUTAGE: u64 = 300;
const EVENTS_DURING_OUTAGE: u64 = 700;
const EVENTS_AFTER_OUTAGE: u64 = 500;
const TOTAL_EVENTS: u64 = EVENTS_BEFORE_OUTAGE + EVENTS_DURING_OUTAGE + EVENTS_AFTER_OUTAGE;

fn configure_fast_retention(table: &mut toml::Table) {
    let storage_section = table.entry("storage").or_insert_with(|| toml::Table::new().into());
    let storage_section = storage_section.as_table_mut().expect("a section");
    storage_section.insert("retention_check_every".to_owned(), "200ms".into());
    storage_section.insert("dropped_leaves_within".to_owned(), "0s".into());
    // Disable the retention hold for other regions, which would keep the expired events that `eu` has not mirrored.
    storage_section.insert("held_for_regions".to_owned(), "0B".into());
}

/// Returns the prefix of every event that is published while region `eu` is down. Tests search the disk for this
/// prefix.
fn outage_marker(stream: &str) -> String {
    format!(r#"{{"meanwhile":"{stream}""#)
}

fn event_line(stream: &str, number: u64) -> String {
    let prefix = if (EVENTS_BEFORE_OUTAGE..EVENTS_BEFORE_OUTAGE + EVENTS_DURING_OUTAGE).contains(&number) {
        outage_marker(stream)
    } else {
        format!(r#"{{"stream":"{stream}""#)
    };
    format!(r#"{prefix},"number":{number},"address":"some street in some town, and so on, and so on"}}"#)
}

/// Returns events keyed by offset. Offsets equal event numbers, because there is one partition and one publishing
/// region.
fn expected_events(stream: &str, numbers: impl Iterator<Item = u64>) -> BTreeMap<u64, String> {
    numbers.map(|number| (number, event_line(stream, number))).collect()
}

/// Publishes the numbered events in region `us`. Compression is off, so that the test can search the files on disk for
/// the events' text.
fn publish_uncompressed(cluster: &TestCluster, stream: &str, numbers: Range<u64>) {
    let lines: Vec<String> = numbers.map(|number| event_line(stream, number)).collect();
    cluster.publish("us", stream, &lines, &["--codec", "none"]);
}

/// Lowers the default retention of `streams`, which applies in every region that has no override. Uses the SDK, because
/// the command line would first wait for region `eu` to respond.
fn lower_retention(cluster: &TestCluster, streams: &[&str]) {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    runtime.expect("a runtime").block_on(async {
        let options = ClientOptions { retry_for: WAIT_TIMEOUT, ..ClientOptions::default() };
        let admin = Client::connect(cluster.endpoints("us"), options).expect("endpoints").admin();
        for stream in streams {
            let stream_info = admin.get_stream(stream).await.expect("the stream exists");
            let settings = StreamSettings {
                retention_bytes: Some(RETENTION_BYTES),
                ..stream_info.settings.expect("the stream has settings")
            };
            admin.update_stream(stream, settings, stream_info.version).await.expect("a change");
        }
    });
}

/// Returns whether a node's volume contains the marker text of the events that were published to `stream` while `eu`
/// was down.
fn disk_has_marker_events(dir: &Path, stream: &str) -> bool {
    let mut grep_command = Command::new("grep");
    grep_command.args(["--recursive", "--quiet", "--fixed-strings", "--no-messages", &outage_marker(stream)]);
    let status = grep_command.arg(dir.join("volume")).status().expect("a grep");
    // grep fails if a file is deleted during the search, so only exit code 1 means no match.
    status.code() != Some(1)
}

/// Reads from the start, and returns the events by offset and the reported gaps.
fn read_events_and_gaps(
    cluster: &TestCluster,
    region: &str,
    stream: &str,
) -> (BTreeMap<u64, String>, Vec<Range<u64>>) {
    let consume_args =
        ["consume", stream, "--from", "start", "--until-caught-up", "--with-metadata", "--region", region];
    let stdout = String::from_utf8(cluster.run_cli(&consume_args).assert_success().stdout).expect("UTF-8");
    let (mut events, mut gaps) = (BTreeMap::new(), Vec::new());
    for line in stdout.lines() {
        let row: Value = serde_json::from_str(line).unwrap_or_else(|error| panic!("{error} in {line}"));
        if row["gap"] == true {
            let offset = |name: &str| row[name].as_u64().unwrap_or_else(|| panic!("{name} in {line}"));
            gaps.push(offset("first")..offset("next"));
        } else {
            let row: EventRow =
                serde_json::from_value(row).unwrap_or_else(|error| panic!("{error} in {line}"));
            assert!(events.insert(row.offset, row.value).is_none(), "twice: {line}");
        }
    }
    (events, gaps)
}

/// Waits until a region has the last event, and returns its events and gaps.
fn wait_for_last_event(
    cluster: &TestCluster,
    region: &str,
    stream: &str,
) -> (BTreeMap<u64, String>, Vec<Range<u64>>) {
    wait_until(&format!("{region} has the end of {stream}"), WAIT_TIMEOUT, || {
        let (events, gaps) = read_events_and_gaps(cluster, region, stream);
        if events.contains_key(&(TOTAL_EVENTS - 1)) {
            Ok((events, gaps))
        } else {
            Err(format!("{} events, without {gaps:?}", events.len()))
        }
    })
}

/// Returns the only gap in `meridian gap list`, which must be in region eu and in the expired stream.
fn only_listed_gap(cluster: &TestCluster) -> Range<u64> {
    let gaps: Vec<Value> = cluster.run_cli(&["gap", "list", "--json"]).assert_success().json();
    let [gap] = &gaps[..] else { panic!("one gap is expected: {gaps:?}") };
    let fields = ["region", "stream", "origin"].map(|name| gap[name].as_str().unwrap_or_default());
    assert_eq!((fields, &gap["partition"]), (["eu", EXPIRED_STREAM, "us"], &0.into()), "{gap}");
    assert!(gap["expired"] == false && gap["unasked"] == serde_json::json!([]), "{gap}");
    let offset = |name: &str| gap[name].as_u64().unwrap_or_else(|| panic!("{name} in {gap}"));
    offset("first")..offset("last") + 1
}

#[test]
fn returning_region_fetches_retained_events_and_lists_gaps() {
    let mut cluster = TestCluster::start(ClusterSetup {
        edit_settings: Some(configure_fast_retention),
        ..ClusterSetup::default()
    });
    for (stream, retention_overrides) in
        [(ARCHIVED_STREAM, &["eu=all", "ap=all"][..]), (EXPIRED_STREAM, &["eu=all"][..])]
    {
        let mut create_args =
            vec!["stream", "create", stream, "--partitions", "1", "--retention-bytes", "1GiB"];
        for archive in retention_overrides {
            create_args.extend(["--region-retention-bytes", *archive]);
        }
        let _ = cluster.run_cli(&create_args).assert_success();
        publish_uncompressed(&cluster, stream, 0..EVENTS_BEFORE_OUTAGE);
    }
    for stream in [ARCHIVED_STREAM, EXPIRED_STREAM] {
        assert_eq!(cluster.wait_converged(stream, WAIT_TIMEOUT).common_event_count, EVENTS_BEFORE_OUTAGE);
    }

    cluster.kill_with_sigkill("eu");
    for stream in [ARCHIVED_STREAM, EXPIRED_STREAM] {
        publish_uncompressed(
            &cluster,
            stream,
            EVENTS_BEFORE_OUTAGE..EVENTS_BEFORE_OUTAGE + EVENTS_DURING_OUTAGE,
        );
        publish_uncompressed(&cluster, stream, EVENTS_BEFORE_OUTAGE + EVENTS_DURING_OUTAGE..TOTAL_EVENTS);
        assert_eq!(
            wait_for_last_event(&cluster, "ap", stream),
            (expected_events(stream, 0..TOTAL_EVENTS), vec![])
        );
    }
    lower_retention(&cluster, &[ARCHIVED_STREAM, EXPIRED_STREAM]);
    for (region, stream) in [("us", ARCHIVED_STREAM), ("us", EXPIRED_STREAM), ("ap", EXPIRED_STREAM)] {
        wait_until(&format!("{region} has dropped the beginning of {stream}"), WAIT_TIMEOUT, || {
            if disk_has_marker_events(cluster.node_dir(region), stream) {
                Err("it is there".to_owned())
            } else {
                Ok(())
            }
        });
    }
    // Restart us and ap, because they also cache recent events in memory.
    for region in ["us", "ap"] {
        cluster.kill_with_sigkill(region);
        cluster.start_node(region);
    }

    cluster.start_node("eu");
    assert_eq!(
        wait_for_last_event(&cluster, "eu", ARCHIVED_STREAM),
        (expected_events(ARCHIVED_STREAM, 0..TOTAL_EVENTS), vec![]),
        "ap has them"
    );
    let (received_events, reported_gaps) = wait_for_last_event(&cluster, "eu", EXPIRED_STREAM);
    let [gap] = &reported_gaps[..] else { panic!("one gap is expected: {reported_gaps:?}") };
    assert!(
        gap.start == EVENTS_BEFORE_OUTAGE && gap.end >= EVENTS_BEFORE_OUTAGE + EVENTS_DURING_OUTAGE,
        "{gap:?}"
    );
    assert_eq!(
        received_events,
        expected_events(EXPIRED_STREAM, (0..gap.start).chain(gap.end..TOTAL_EVENTS)),
        "all but {gap:?}"
    );
    assert_eq!(only_listed_gap(&cluster), *gap);
    let (_, metrics) = get(cluster.admin_url("eu"), "/metrics").expect("metrics");
    let expected_line = format!("meridian_gap_events{{region=\"eu\"}} {}", gap.end - gap.start);
    assert!(metrics.lines().any(|line| line == expected_line), "{expected_line} in {metrics}");

    cluster.kill_with_sigkill("eu");
    cluster.start_node("eu");
    assert_eq!(only_listed_gap(&cluster), *gap, "it is known after a restart");
    // Stop the other regions, so that readers cannot fetch missing events from them.
    cluster.kill_with_sigkill("us");
    cluster.kill_with_sigkill("ap");
    assert_eq!(
        read_events_and_gaps(&cluster, "eu", ARCHIVED_STREAM),
        (expected_events(ARCHIVED_STREAM, 0..TOTAL_EVENTS), vec![])
    );
    assert_eq!(read_events_and_gaps(&cluster, "eu", EXPIRED_STREAM), (received_events, reported_gaps));
}

/// Returns a cluster in which `eu` has missed events that only `ap` still has, and `ap` is down.
fn cluster_without_the_holder(stream_options: &[&str]) -> TestCluster {
    let mut cluster = TestCluster::start(ClusterSetup {
        edit_settings: Some(configure_fast_retention),
        ..ClusterSetup::default()
    });
    let create_stream_args =
        ["stream", "create", ARCHIVED_STREAM, "--partitions", "1", "--retention-bytes", "1GiB"];
    let retention_overrides = ["--region-retention-bytes", "eu=all", "--region-retention-bytes", "ap=all"];
    let _ = cluster
        .run_cli(&[&create_stream_args[..], &retention_overrides, stream_options].concat())
        .assert_success();
    publish_uncompressed(&cluster, ARCHIVED_STREAM, 0..EVENTS_BEFORE_OUTAGE);
    assert_eq!(
        cluster.wait_converged(ARCHIVED_STREAM, WAIT_TIMEOUT).common_event_count,
        EVENTS_BEFORE_OUTAGE
    );
    cluster.kill_with_sigkill("eu");
    publish_uncompressed(
        &cluster,
        ARCHIVED_STREAM,
        EVENTS_BEFORE_OUTAGE..EVENTS_BEFORE_OUTAGE + EVENTS_DURING_OUTAGE,
    );
    publish_uncompressed(
        &cluster,
        ARCHIVED_STREAM,
        EVENTS_BEFORE_OUTAGE + EVENTS_DURING_OUTAGE..TOTAL_EVENTS,
    );
    assert_eq!(
        wait_for_last_event(&cluster, "ap", ARCHIVED_STREAM),
        (expected_events(ARCHIVED_STREAM, 0..TOTAL_EVENTS), vec![])
    );
    lower_retention(&cluster, &[ARCHIVED_STREAM]);
    wait_until("us has dropped the beginning", WAIT_TIMEOUT, || {
        if disk_has_marker_events(cluster.node_dir("us"), ARCHIVED_STREAM) {
            Err("it is there".to_owned())
        } else {
            Ok(())
        }
    });
    cluster.kill_with_sigkill("ap");
    cluster.kill_with_sigkill("us");
    cluster.spawn_node("us");
    cluster.start_node("eu");
    cluster.wait_ready("us");
    cluster
}

#[test]
fn gap_in_ordered_stream_closes_when_region_with_events_returns() {
    let mut cluster = cluster_without_the_holder(&["--order", "global", "--home", "us"]);
    let (events, gaps) = wait_for_last_event(&cluster, "eu", ARCHIVED_STREAM);
    assert!(!gaps.is_empty() && !events.contains_key(&EVENTS_BEFORE_OUTAGE), "{gaps:?}");

    cluster.start_node("ap");
    let events = wait_until("readers in eu get the events from ap", RETURN_TIMEOUT, || {
        let (events, gaps) = read_events_and_gaps(&cluster, "eu", ARCHIVED_STREAM);
        if gaps.is_empty() { Ok(events) } else { Err(format!("{gaps:?}")) }
    });
    assert_eq!(events, expected_events(ARCHIVED_STREAM, 0..TOTAL_EVENTS));
}

#[test]
fn gap_closes_when_region_with_events_returns() {
    let mut cluster = cluster_without_the_holder(&[]);
    let list_gaps = |cluster: &TestCluster| -> Vec<Value> {
        cluster.run_cli(&["gap", "list", "--json", "--region", "eu"]).assert_success().json()
    };
    let (_, reported_gaps) = wait_for_last_event(&cluster, "eu", ARCHIVED_STREAM);
    assert_eq!(
        reported_gaps.first().map(|gap| gap.start),
        Some(EVENTS_BEFORE_OUTAGE),
        "nobody in reach has them"
    );
    assert_eq!(list_gaps(&cluster)[0]["unasked"], serde_json::json!(["ap"]));

    cluster.start_node("ap");
    wait_until("readers in eu get the events from ap", RETURN_TIMEOUT, || {
        let (_, gaps) = read_events_and_gaps(&cluster, "eu", ARCHIVED_STREAM);
        if gaps.is_empty() { Ok(()) } else { Err(format!("{gaps:?}")) }
    });
    wait_until("eu knows that ap has them", WAIT_TIMEOUT, || {
        let gaps = list_gaps(&cluster);
        if gaps[0]["held_by"] == serde_json::json!(["ap"]) { Ok(()) } else { Err(format!("{gaps:?}")) }
    });
    assert_eq!(
        read_events_and_gaps(&cluster, "eu", ARCHIVED_STREAM),
        (expected_events(ARCHIVED_STREAM, 0..TOTAL_EVENTS), vec![])
    );
    let (_, metrics) = get(cluster.admin_url("eu"), "/metrics").expect("metrics");
    assert!(metrics.lines().any(|line| line == "meridian_gap_events{region=\"eu\"} 0"), "{metrics}");

    // The backup has events that eu lacks, which is no difference.
    let backup = cluster.node_dir("eu").with_file_name("backup");
    let backup = backup.to_str().expect("UTF-8");
    let _ = cluster.run_cli(&["backup", "create", backup, "--region", "eu"]).assert_success();
    let _ = cluster
        .run_cli(&["backup", "verify", backup, "--against-cluster", "--region", "eu"])
        .assert_success();
}
