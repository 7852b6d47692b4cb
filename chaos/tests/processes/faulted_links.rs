//! Tests an origin whose disk is rolled back to a state behind its mirrors.
//!
//! The node's directory is copied, like a VM snapshot. The node continues and publishes events, which
//! are mirrored. Then the snapshot is restored. If the origin reaches a mirror when it starts, it copies the events
//! back. Otherwise the link reports FAULTED for the shards that held those events, and their mirrors append nothing
//! more until they are repaired. Other shards and the other regions' links keep working.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use meridian_chaos::{ClusterSetup, TestCluster, wait_until};
use meridian_types::home::HOLE_LENGTH;
use meridian_types::{Partition, StreamId, shard_of};
use serde_json::Value;

use crate::support::kafka::{Transaction, commit_empty_transaction, enable_kafka_listener, kafka_address};
use crate::support::tolerate_long_pauses;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
const SHARD_COUNT: u16 = 16;

fn json_lines(name: &str, count: u32) -> Vec<String> {
    (0..count).map(|number| format!(r#"{{"{name}":{number}}}"#)).collect()
}

/// Creates two single-partition streams on different shards.
fn create_two_streams(cluster: &TestCluster) -> (String, String) {
    let mut streams_by_shard = BTreeMap::new();
    for number in 0.. {
        let stream = format!("history-{number}");
        cluster.create_stream(&stream, 1);
        let stream_json: Value =
            cluster.run_cli(&["stream", "get", &stream, "--json"]).assert_success().json();
        let id = StreamId(stream_json["id"].as_u64().expect("the stream has an id"));
        streams_by_shard.insert(shard_of(id, Partition(0), SHARD_COUNT), stream);
        if streams_by_shard.len() == 2 {
            break;
        }
    }
    let mut streams = streams_by_shard.into_values();
    (streams.next().expect("two"), streams.next().expect("two"))
}

/// Returns a link's state and the reasons for its faults.
fn link_status(cluster: &TestCluster, origin: &str, region: &str) -> (String, Vec<String>) {
    let lag: Value = cluster.run_cli(&["lag", "--json", "--timeout", "30s"]).assert_success().json();
    let links = lag["links"].as_array().expect("links");
    let row = links.iter().find(|link| link["origin"] == origin && link["region"] == region);
    let row = row.unwrap_or_else(|| panic!("no link {origin} -> {region} in {lag}"));
    let faults = row["faults"].as_array().expect("faults");
    let reasons = faults.iter().map(|fault| fault["reason"].as_str().unwrap_or_default().to_owned());
    (row["state"].as_str().unwrap_or_default().to_owned(), reasons.collect())
}

fn wait_link_faulted(cluster: &TestCluster, region: &str, reason: &str) {
    wait_until(&format!("the link us -> {region} is faulted with {reason}"), WAIT_TIMEOUT, || {
        let (state, reasons) = link_status(cluster, "us", region);
        let is_faulted = state == "faulted" && reasons == [reason];
        if is_faulted { Ok(()) } else { Err(format!("{state} {reasons:?}")) }
    });
}

/// Returns the end offset and a content hash of a stream in one region.
fn mirror_end_and_hash(cluster: &TestCluster, stream: &str, region: &str) -> (Option<u64>, u64) {
    let (_, report) = cluster.verify(stream);
    let mirror_lane = report.lane_in_region(0, "us", region);
    let values_hash = content_hash(cluster, stream, region);
    (mirror_lane.end_offset, values_hash)
}

/// Returns a hash of the events that a region serves for a stream.
fn content_hash(cluster: &TestCluster, stream: &str, region: &str) -> u64 {
    use std::hash::{DefaultHasher, Hash as _, Hasher as _};
    let mut hash = DefaultHasher::new();
    meridian_chaos::consume(cluster, region, stream, WAIT_TIMEOUT, |row| {
        (row.origin, row.partition, row.offset, row.value).hash(&mut hash);
    });
    hash.finish()
}

fn copy_dir(from: &Path, to: &Path) {
    let copy_status = Command::new("cp").arg("-a").arg(from).arg(to).status();
    assert!(copy_status.is_ok_and(|status| status.success()), "{} cannot be copied", from.display());
}

#[test]
fn rolled_back_origin_copies_its_events_back_from_a_mirror() {
    let mut cluster = TestCluster::start(ClusterSetup::default());
    let stream = "history";
    cluster.create_stream(stream, 1);
    let publish = |cluster: &TestCluster, name: &str, total| {
        cluster.publish("us", stream, &json_lines(name, 50), &[]);
        assert_eq!(cluster.wait_converged(stream, WAIT_TIMEOUT).common_event_count, total);
    };
    publish(&cluster, "before", 50);

    let (dir, snapshot_dir) = (cluster.node_dir("us").to_owned(), cluster.test_file_path("us-old"));
    cluster.kill_with_sigkill("us");
    copy_dir(&dir, &snapshot_dir);
    // Each start uses an epoch that the snapshot does not know.
    for (name, total) in [("A", 100), ("B", 150)] {
        cluster.start_node("us");
        publish(&cluster, name, total);
        cluster.kill_with_sigkill("us");
    }

    std::fs::rename(&dir, cluster.test_file_path("us-new")).expect("the directory can be renamed");
    copy_dir(&snapshot_dir, &dir);
    cluster.start_node("us");
    publish(&cluster, "after", 200);
    assert_eq!(cluster.verify(stream).0, Some(0));
}

#[test]
fn rolled_back_origin_faults_link_and_mirrors_stop_appending() {
    // Prevent elections. An election during the snapshot would append an `EpochStart` frame to every shard, and
    // restoring the snapshot would then cause a link fault on every shard.
    let mut cluster = TestCluster::start(ClusterSetup {
        edit_settings: Some(tolerate_long_pauses),
        ..ClusterSetup::default()
    });
    let (affected_stream, unaffected_stream) = create_two_streams(&cluster);
    for stream in [&affected_stream, &unaffected_stream] {
        cluster.publish("us", stream, &json_lines("before", 50), &[]);
        assert_eq!(cluster.wait_converged(stream, WAIT_TIMEOUT).common_event_count, 50);
    }

    let dir = cluster.node_dir("us").to_owned();
    let snapshot_dir = cluster.test_file_path("us-old");
    cluster.pause("us");
    copy_dir(&dir, &snapshot_dir);
    cluster.resume("us");
    // Use many small batches, so that the mirrors stay ahead of the rolled-back origin even after the origin writes
    // the first frame of its next epoch.
    cluster.publish("us", &affected_stream, &json_lines("A", 500), &["--batch-bytes", "512"]);
    assert_eq!(cluster.wait_converged(&affected_stream, WAIT_TIMEOUT).common_event_count, 550);
    let mirrors_before: Vec<_> =
        ["eu", "ap"].iter().map(|region| mirror_end_and_hash(&cluster, &affected_stream, region)).collect();

    cluster.kill_with_sigkill("us");
    std::fs::rename(&dir, cluster.test_file_path("us-new")).expect("the directory can be renamed");
    copy_dir(&snapshot_dir, &dir);
    // The origin starts to lead while it cannot learn that its mirrors are ahead.
    for region in ["eu", "ap"] {
        cluster.kill_with_sigkill(region);
    }
    cluster.start_node("us");
    cluster.publish("us", &affected_stream, &json_lines("alone", 1), &[]);
    for region in ["eu", "ap"] {
        cluster.start_node(region);
    }
    for region in ["eu", "ap"] {
        wait_link_faulted(&cluster, region, "ORIGIN_SHORTER");
    }

    // The diverged log grows past the end of the original.
    cluster.publish("us", &affected_stream, &json_lines("B", 1000), &["--batch-bytes", "512"]);
    // The restarted mirror in eu finds that the chain hashes differ. The mirror in ap stays connected and still
    // reports its first fault.
    cluster.kill_with_sigkill("eu");
    cluster.start_node("eu");
    wait_link_faulted(&cluster, "eu", "CHAIN_DIFFERS");
    wait_link_faulted(&cluster, "ap", "ORIGIN_SHORTER");

    // No region may claim that nothing would be lost.
    wait_until("each region reports the diverged shard as not compared", WAIT_TIMEOUT, || {
        let lag: Value = cluster.run_cli(&["lag", "--json", "--timeout", "30s"]).assert_success().json();
        let rows = lag["at_risk"].as_array().expect("at_risk");
        let count = rows.iter().filter(|row| row["sole_copies"]["unknown_shards"] == 1).count();
        if count == 3 { Ok(()) } else { Err(format!("{rows:?}")) }
    });

    // Unaffected shards keep replicating, both from us and between the other regions.
    for (origin, count) in [("us", 100), ("eu", 150), ("ap", 200)] {
        cluster.publish(origin, &unaffected_stream, &json_lines(origin, count), &[]);
    }
    assert_eq!(
        cluster.wait_converged(&unaffected_stream, WAIT_TIMEOUT).common_event_count,
        50 + 100 + 150 + 200
    );
    for (origin, region) in [("eu", "us"), ("ap", "us"), ("eu", "ap"), ("ap", "eu")] {
        wait_until(&format!("the link {origin} -> {region} is live"), WAIT_TIMEOUT, || {
            let (state, reasons) = link_status(&cluster, origin, region);
            if state == "live" && reasons.is_empty() { Ok(()) } else { Err(format!("{state} {reasons:?}")) }
        });
    }

    // The mirrors have appended nothing, and `verify` reports where the logs diverge.
    for (region, mirrors_before) in ["eu", "ap"].iter().zip(mirrors_before) {
        assert_eq!(
            mirror_end_and_hash(&cluster, &affected_stream, region),
            mirrors_before,
            "{region} has appended"
        );
    }
    let (code, report) = cluster.verify(&affected_stream);
    assert_eq!(code, Some(1));
    for region in ["eu", "ap"] {
        let mirror_lane = report.lane_in_region(0, "us", region);
        assert_eq!(
            (mirror_lane.status.as_str(), mirror_lane.first_differing_offset),
            ("differs", Some(50)),
            "{report:#?}"
        );
    }
    repair_and_check_both_histories(&mut cluster, &affected_stream);
}

/// Returns the contents of a node's files of withheld events.
fn withheld_events(cluster: &TestCluster, node: &str) -> String {
    let files = std::fs::read_dir(cluster.node_dir(node).join("volume")).expect("the node has a volume");
    let files = files.flatten().filter(|file| file.file_name().to_string_lossy().starts_with("withheld-"));
    files.map(|file| std::fs::read_to_string(file.path()).expect("the file is readable")).collect()
}

#[test]
fn repair_keeps_transactions_and_home_ordered_and_grown_streams() {
    fn edit_settings(config: &mut toml::Table) {
        tolerate_long_pauses(config);
        enable_kafka_listener(config);
    }
    let mut cluster =
        TestCluster::start(ClusterSetup { edit_settings: Some(edit_settings), ..ClusterSetup::default() });
    let run = |cluster: &TestCluster, command: &str| {
        let output = cluster.run_cli(&command.split(' ').collect::<Vec<_>>()).assert_success();
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let streams = ["home", "moved", "ordered", "grown"];
    let publish_to_all = |cluster: &TestCluster, name: &str| {
        for stream in streams {
            cluster.publish("us", stream, &json_lines(name, 3), &[]);
            cluster.wait_converged(stream, WAIT_TIMEOUT);
        }
    };
    for options in ["home --home us", "moved --home us", "ordered --order global --home us", "grown"] {
        run(&cluster, &format!("stream create {options} --partitions 1"));
    }
    cluster.create_stream("payments", 1);
    publish_to_all(&cluster, "before");
    run(&cluster, "stream update grown --partitions 2");
    let kafka = kafka_address(&cluster, "us");
    let begin = |value: &'static str| {
        let transaction = Transaction::begin(&kafka, "payments");
        transaction.produce("payments", value);
        transaction
    };
    let spanning = begin(r#"{"spanning":0}"#);

    let (dir, snapshot_dir) = (cluster.node_dir("us").to_owned(), cluster.test_file_path("us-old"));
    // No other region may run while us is paused. During a slow copy, it would become the ordered stream's home, and
    // the rollback would lose no cuts.
    for region in ["eu", "ap", "us"] {
        cluster.pause(region);
    }
    copy_dir(&dir, &snapshot_dir);
    for region in ["us", "eu", "ap"] {
        cluster.resume(region);
    }
    spanning.end(true);
    begin(r#"{"aborted":0}"#).end(false);
    begin(r#"{"committed":0}"#).end(true);
    begin("open");
    cluster.wait_converged("payments", WAIT_TIMEOUT);
    publish_to_all(&cluster, "lost");
    wait_until("eu has the cuts that the origin will lose", WAIT_TIMEOUT, || {
        let values = read_values(&cluster, "eu", "ordered", &["--until-caught-up"]);
        if values.len() == 6 { Ok(()) } else { Err(format!("{values:?}")) }
    });
    run(&cluster, "stream move moved --to eu --yes");

    for region in ["us", "eu", "ap"] {
        cluster.kill_with_sigkill(region);
    }
    std::fs::rename(&dir, cluster.test_file_path("us-new")).expect("the directory can be renamed");
    copy_dir(&snapshot_dir, &dir);
    cluster.start_node("us");
    cluster.publish("us", "payments", &json_lines("alone", 1), &[]);
    for region in ["eu", "ap"] {
        cluster.start_node(region);
    }
    // The origin has forgotten that the spanning transaction committed, so the next producer aborts it.
    commit_empty_transaction(&kafka, "payments");

    let report = run(&cluster, "shard repair us");
    for expected in ["1 event not known to be committed", "appended in the stream's home, eu", "are fenced"] {
        assert!(report.contains(expected), "{report}");
    }
    publish_to_all(&cluster, "after");
    let payments = ["alone", "spanning", "committed", "alone"].map(|name| json_lines(name, 1)).concat();
    let expected = ["before", "lost", "after"].map(|name| json_lines(name, 3)).concat();
    for region in ["us", "eu", "ap"] {
        assert_eq!(read_values(&cluster, region, "payments", &["--until-caught-up"]), payments, "{region}");
        for stream in streams {
            wait_until(&format!("{region} has all events of {stream}"), WAIT_TIMEOUT, || {
                let values = read_values(&cluster, region, stream, &["--until-caught-up"]);
                let is_complete = expected.iter().all(|value| values.contains(value));
                if is_complete { Ok(()) } else { Err(format!("{values:?}")) }
            });
        }
    }
    meridian_chaos::consume(&cluster, "eu", "ordered", WAIT_TIMEOUT, |row| {
        // Only us writes, so only a hole separates stream offsets from lane offsets.
        let is_after_hole = row.stream_offset > Some(row.offset + HOLE_LENGTH);
        assert!(is_after_hole || row.value.contains("before"), "{row:?}");
    });
    let withheld: Value = serde_json::from_str(&withheld_events(&cluster, "eu")).expect("one event");
    assert_eq!(withheld["value_base64"], "b3Blbg==", "the value of the open transaction");
}

fn read_values(cluster: &TestCluster, region: &str, stream: &str, options: &[&str]) -> Vec<String> {
    let mut values = Vec::new();
    meridian_chaos::consume_with_options(cluster, region, stream, options, WAIT_TIMEOUT, |row| {
        values.push(row.value)
    });
    values
}

fn repair_and_check_both_histories(cluster: &mut TestCluster, stream: &str) {
    let in_group = ["--group", "readers", "--until-caught-up"];
    assert_eq!(read_values(cluster, "eu", stream, &in_group).len(), 550);
    let dry_run = cluster.run_cli(&["shard", "repair", "us", "--dry-run"]).assert_success();
    let plan = String::from_utf8_lossy(&dry_run.stdout);
    assert!(plan.contains(&format!("{stream} partition 0: 500 events of the mirrors")), "{plan}");
    assert_eq!(cluster.verify(stream).0, Some(1));

    let _ = cluster.run_cli(&["shard", "repair", "us"]).assert_success();
    wait_until("eu has removed its saved events", WAIT_TIMEOUT, || {
        let files = std::fs::read_dir(cluster.node_dir("eu").join("volume")).expect("eu has a volume");
        let mut names = files.flatten().map(|file| file.file_name().to_string_lossy().into_owned());
        names.find(|name| name.starts_with("discarded-")).map_or(Ok(()), Err)
    });
    let repeated = cluster.run_cli(&["shard", "repair", "us"]).assert_success();
    assert!(repeated.stderr.contains("nothing was changed"), "{}", repeated.stderr);
    cluster.kill_with_sigkill("ap");
    cluster.start_node("ap");
    cluster.publish("us", stream, &json_lines("after", 5), &[]);
    cluster.wait_converged(stream, WAIT_TIMEOUT);
    assert_eq!(cluster.verify(stream).0, Some(0));

    let runs =
        [("before", 50), ("alone", 1), ("B", 1000), ("A", 500), ("alone", 1), ("B", 1000), ("after", 5)];
    let expected = runs.map(|(name, count)| json_lines(name, count)).concat();
    for region in ["us", "eu", "ap"] {
        assert_eq!(read_values(cluster, region, stream, &["--until-caught-up"]), expected, "{region}");
    }
    // The group is past the origin's first 500 events since the rollback, and receives their copies.
    assert_eq!(read_values(cluster, "eu", stream, &in_group), expected[550..]);
    for region in ["eu", "ap"] {
        assert_eq!(link_status(cluster, "us", region).1, Vec::<String>::new());
    }
}
