//! Tests volumes with flipped bytes (faults 4 and 6). `verify` reads from disk and locates the damage, and damaged
//! frames are repaired from an intact replica in the same or another region.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use meridian_chaos::{ClusterSetup, TestCluster, VerifyReport, get, wait_until};
use meridian_sdk::{Client, ClientOptions, LaneExtent};
use meridian_types::Lane;
use tokio::runtime::Runtime;

const STREAM: &str = "flipped";
const TIMEOUT: Duration = Duration::from_secs(60);
const EVENTS_PER_PUBLISH: u64 = 400;
const DAMAGED_EVENT_NUMBER: u64 = 250;
const BLOCK_BYTES: usize = 4096;

fn event_line(number: u64) -> String {
    format!(r#"{{"number":{number},"marker":"event-{number}-of-the-damage-test"}}"#)
}

/// Returns the file and byte offset of every occurrence of `bytes` in a volume.
pub fn find_in_volume(dir: &Path, bytes: &[u8]) -> Vec<(PathBuf, u64)> {
    let mut locations = Vec::new();
    for entry in std::fs::read_dir(dir.join("volume")).expect("a node has a volume") {
        let path = entry.expect("an entry").path();
        let content = match std::fs::read(&path) {
            Ok(content) => content,
            // Skip a file that vanished, because the node may just have renamed an empty preallocated file.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            Err(error) => panic!("{} cannot be read: {error}", path.display()),
        };
        // Most of a file is preallocated, and searching it byte by byte takes a development build many seconds.
        let used_blocks = content.chunks(BLOCK_BYTES).rposition(|block| block != [0; BLOCK_BYTES]);
        let used = &content[..content.len().min(used_blocks.map_or(0, |last| last + 2) * BLOCK_BYTES)];
        let matching_windows = used.windows(bytes.len()).enumerate().filter(|(_, window)| *window == bytes);
        locations.extend(matching_windows.map(|(offset, _)| (path.clone(), offset as u64)));
    }
    locations
}

/// Returns the single location of an event in a node's volume.
fn event_location(cluster: &TestCluster, node: &str, number: u64) -> (PathBuf, u64) {
    let locations = find_in_volume(cluster.node_dir(node), event_line(number).as_bytes());
    let [location] = &locations[..] else {
        panic!("event {number} should occur once in {node}'s volume: {locations:?}")
    };
    location.clone()
}

pub fn flip_bit(location: &(PathBuf, u64)) {
    let file = OpenOptions::new().read(true).write(true).open(&location.0).expect("the volume file opens");
    let mut byte = [0];
    file.read_exact_at(&mut byte, location.1).expect("the byte is readable");
    file.write_all_at(&[byte[0] ^ 0x20], location.1).expect("the byte is writable");
    file.sync_all().expect("the file syncs");
}

/// Asserts that the report names the damaged mirror and frame, and that all other regions agree.
fn assert_damage_reported(report: &VerifyReport) {
    assert!(!report.regions_agree);
    let damaged_lane = report.lane_in_region(0, "us", "eu");
    assert!(matches!(damaged_lane.status.as_str(), "damaged" | "differs"), "{report:#?}");
    let offset = damaged_lane
        .first_damaged_offset
        .or(damaged_lane.first_differing_offset)
        .expect("the report includes the offset");
    // A frame holds a few dozen events at most, and the report gives the damaged frame's first offset.
    assert!(
        offset <= DAMAGED_EVENT_NUMBER && DAMAGED_EVENT_NUMBER < offset + 50,
        "offset {offset} is named, {DAMAGED_EVENT_NUMBER} was hit: {report:#?}"
    );
    let (us, ap) = (report.lane_in_region(0, "us", "us"), report.lane_in_region(0, "us", "ap"));
    assert!(us.status == "ok" && ap.status == "ok" && us.digest == ap.digest, "{report:#?}");
    for lane in report.lanes.iter().filter(|lane| lane.partition != 0 || lane.origin != "us") {
        assert!(lane.regions_agree, "{lane:?}");
    }
}

/// Returns the value of a node's metric.
fn read_node_metric(cluster: &TestCluster, node: &str, name: &str) -> u64 {
    let (_, text) = get(cluster.admin_url(node), "/metrics").expect("the node is running");
    let value_text = text.lines().find_map(|line| line.strip_prefix(&format!("meridian_{name} ")));
    value_text
        .and_then(|value_text| value_text.trim().parse().ok())
        .unwrap_or_else(|| panic!("{name} of {node}: {text}"))
}

/// Waits until a node has no damage left, and returns the number of frames that it repaired.
pub fn wait_repaired(cluster: &TestCluster, node: &str) -> u64 {
    wait_until(&format!("what is damaged on {node} is repaired"), TIMEOUT, || {
        let [damaged_shards, quarantined_frames] =
            ["damaged_shards", "quarantined_frames"].map(|name| read_node_metric(cluster, node, name));
        match read_node_metric(cluster, node, "repaired_frames") {
            repaired if (damaged_shards, quarantined_frames) == (0, 0) => Ok(repaired),
            _ => Err(format!("{damaged_shards} damaged shards, {quarantined_frames} frames in quarantine")),
        }
    })
}

/// Returns the end offset and digest of each lane on a node's own disk.
fn lane_digests(runtime: &Runtime, cluster: &TestCluster, node: &str) -> BTreeMap<Lane, (u64, [u8; 32])> {
    digests_or_damage(runtime, cluster, node)
        .unwrap_or_else(|offset| panic!("{node} is damaged at offset {offset}"))
}

/// Like `lane_digests`, but if a lane is corrupt, returns the offset of its first corrupt event as the error.
fn digests_or_damage(
    runtime: &Runtime,
    cluster: &TestCluster,
    node: &str,
) -> Result<BTreeMap<Lane, (u64, [u8; 32])>, u64> {
    let client = {
        let _guard = runtime.enter();
        let options = ClientOptions { discover: false, ..ClientOptions::default() };
        Client::connect(vec![cluster.endpoint(node).to_owned()], options).expect("an endpoint")
    };
    let lanes = runtime.block_on(client.admin().list_lanes(STREAM)).expect("the node is running");
    let digest_of = |LaneExtent { lane, start, end, .. }: LaneExtent| {
        let digest = runtime.block_on(client.admin().digest(STREAM, lane, start, end));
        let digest = digest.expect("the digest request succeeds");
        match digest.damaged {
            Some((offset, _)) => Err(offset.0),
            None => Ok((lane, (end.0, digest.blake3))),
        }
    };
    lanes.into_iter().map(digest_of).collect()
}

/// Publishes `EVENTS_PER_PUBLISH` events in `us`, numbered from `first_number`.
fn publish_numbered_events(cluster: &TestCluster, first_number: u64) {
    let lines: Vec<String> = (first_number..first_number + EVENTS_PER_PUBLISH).map(event_line).collect();
    // No compression, so that the bytes can be found. Small batches, so that the damage is confined to one of many
    // frames.
    cluster.publish("us", STREAM, &lines, &["--codec", "none", "--batch-bytes", "1KiB"]);
}

#[test]
fn repair_counts_against_the_link_limit_and_ignores_a_pause() {
    const EVENT_BYTES: u64 = 100 * 1024;
    let setup = ClusterSetup { regions: &["us", "eu"], wan_rtts: "us-eu=10ms", edit_settings: None };
    let cluster = TestCluster::start(setup);
    cluster.create_stream(STREAM, 1);
    // The event exceeds both the repair's credit and what the limit allows in a second.
    let _ = cluster.run_cli(&["link", "set", "us", "eu", "--limit", "64KiB", "--yes"]).assert_success();
    let padding = "x".repeat(EVENT_BYTES as usize);
    let line = format!(r#"{{"event":{},"padding":"{padding}"}}"#, event_line(DAMAGED_EVENT_NUMBER));
    cluster.publish("us", STREAM, &[line], &["--codec", "none"]);
    cluster.wait_converged(STREAM, TIMEOUT);
    let _ = cluster.run_cli(&["link", "pause", "us", "eu", "--yes"]).assert_success();

    flip_bit(&event_location(&cluster, "eu", DAMAGED_EVENT_NUMBER));
    assert!(!cluster.verify(STREAM).1.regions_agree);
    assert_eq!(wait_repaired(&cluster, "eu"), 1);
    wait_until("the link has counted the event and its repair", TIMEOUT, || {
        let received_bytes = read_node_metric(&cluster, "eu", r#"link_received_bytes_total{source="us"}"#);
        if received_bytes >= 2 * EVENT_BYTES { Ok(()) } else { Err(format!("{received_bytes} bytes")) }
    });
    assert_eq!(cluster.wait_converged(STREAM, TIMEOUT).common_event_count, 1);
}

#[test]
fn verify_locates_damage_and_another_region_repairs_it() {
    let mut cluster = TestCluster::start(ClusterSetup::default());
    cluster.create_stream(STREAM, 1);
    publish_numbered_events(&cluster, 0);
    let eu_lines: Vec<String> = (0..10).map(event_line).collect();
    cluster.publish("eu", STREAM, &eu_lines, &[]);
    assert_eq!(cluster.wait_converged(STREAM, TIMEOUT).common_event_count, EVENTS_PER_PUBLISH + 10);

    let location = event_location(&cluster, "eu", DAMAGED_EVENT_NUMBER);
    flip_bit(&location);
    let (code, report) = cluster.verify(STREAM);
    assert_eq!(code, Some(1));
    assert_damage_reported(&report);
    assert_eq!(wait_repaired(&cluster, "eu"), 1);
    assert_eq!(cluster.wait_converged(STREAM, TIMEOUT).common_event_count, EVENTS_PER_PUBLISH + 10);

    // Until the node has retired the damaged file, the event can have two copies.
    wait_until("the damaged file is removed", TIMEOUT, || {
        if location.0.exists() { Err(format!("{} exists", location.0.display())) } else { Ok(()) }
    });

    // Damage the repaired frame too, and this time check the human-readable output.
    let repaired_location = event_location(&cluster, "eu", DAMAGED_EVENT_NUMBER);
    assert_ne!(repaired_location, location);
    flip_bit(&repaired_location);
    let output = cluster.run_cli(&["verify", STREAM]);
    assert_eq!(output.exit_code, Some(1));
    let output = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(
        output.contains("region eu") && output.contains("offset"),
        "missing from the human-readable output:\n{output}"
    );
    assert_eq!(wait_repaired(&cluster, "eu"), 2);

    // The repair survives a graceful restart and a kill.
    for stop in [TestCluster::terminate, TestCluster::kill_with_sigkill] {
        stop(&mut cluster, "eu");
        cluster.start_node("eu");
        wait_repaired(&cluster, "eu");
        assert_eq!(cluster.wait_converged(STREAM, TIMEOUT).common_event_count, EVENTS_PER_PUBLISH + 10);
    }

    // If a single-replica mirror loses the last frames of its log, it refetches them from the origin, whether or not
    // those frames were already indexed.
    publish_numbered_events(&cluster, EVENTS_PER_PUBLISH);
    assert_eq!(cluster.wait_converged(STREAM, TIMEOUT).common_event_count, 2 * EVENTS_PER_PUBLISH + 10);
    cluster.kill_with_sigkill("eu");
    flip_bit(&event_location(&cluster, "eu", 2 * EVENTS_PER_PUBLISH - 1));
    cluster.start_node("eu");
    wait_repaired(&cluster, "eu");
    assert_eq!(cluster.wait_converged(STREAM, TIMEOUT).common_event_count, 2 * EVENTS_PER_PUBLISH + 10);
}

/// Starts two regions of three nodes each, and a runtime for querying single nodes.
fn start_two_regions() -> (TestCluster, Runtime) {
    let setup = ClusterSetup { regions: &["us", "eu"], wan_rtts: "us-eu=10ms", edit_settings: None };
    let cluster = TestCluster::start_with_node_count(setup, 3);
    cluster.create_stream(STREAM, 1);
    (cluster, new_runtime())
}

fn new_runtime() -> Runtime {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(1).enable_all().build().expect("a runtime")
}

/// Returns the node of `us` that leads the fewest shards, and one other node.
fn pick_follower(cluster: &TestCluster) -> (String, String) {
    let leaders: Vec<u32> =
        cluster.wait_for_stable_shards("us").iter().filter_map(|row| row.leader).collect();
    let mut nodes = cluster.nodes_of("us");
    nodes.sort_by_key(|node| leaders.iter().filter(|id| **id == cluster.node_id(node)).count());
    (nodes[0].clone(), nodes[2].clone())
}

#[test]
fn follower_damaged_while_down_is_repaired_locally() {
    let (mut cluster, runtime) = start_two_regions();
    publish_numbered_events(&cluster, 0);
    let (victim, healthy_node) = pick_follower(&cluster);
    let intact_digests = lane_digests(&runtime, &cluster, &healthy_node);

    // Stop gracefully, so that every frame is applied. The bit flip below then damages only one frame, and does not
    // leave the replica unsure where its log ends.
    cluster.terminate(&victim);
    flip_bit(&event_location(&cluster, &victim, DAMAGED_EVENT_NUMBER));
    cluster.start_node(&victim);
    assert_eq!(wait_repaired(&cluster, &victim), 1);
    assert_eq!(lane_digests(&runtime, &cluster, &victim), intact_digests);
    let log = std::fs::read_to_string(cluster.node_dir(&victim).join("log")).expect("a log");
    let line =
        log.lines().find(|line| line.contains("repaired damaged frames")).expect("the repair is logged");
    assert!(line.contains("region=us"), "its own region is nearest: {line}");
}

#[test]
fn former_replica_supplies_frames_for_repair() {
    let runtime = new_runtime();
    let cluster = TestCluster::start_with_node_count(
        ClusterSetup { regions: &["us"], wan_rtts: "", edit_settings: None },
        2,
    );
    // Balancing could move the only replica away from the node whose disk the test damages.
    let _ = cluster.run_cli(&["balance", "pause", "--region", "us"]).assert_success();
    cluster.create_stream(STREAM, 1);
    publish_numbered_events(&cluster, 0);
    let nodes = cluster.nodes_of("us");
    let intact_digests = wait_until("both nodes hold it", TIMEOUT, || {
        let (first_digests, second_digests) =
            (lane_digests(&runtime, &cluster, &nodes[0]), lane_digests(&runtime, &cluster, &nodes[1]));
        if first_digests == second_digests {
            Ok(first_digests)
        } else {
            Err(format!("{first_digests:?}, {second_digests:?}"))
        }
    });
    cluster.set_replication_factor("us", 1);
    // Only one node receives the following events.
    publish_numbered_events(&cluster, EVENTS_PER_PUBLISH);
    let has_last_event = |node: &String| {
        !find_in_volume(cluster.node_dir(node), event_line(2 * EVENTS_PER_PUBLISH - 1).as_bytes()).is_empty()
    };
    let replica_nodes: Vec<&String> = nodes.iter().filter(|node| has_last_event(node)).collect();
    let [holder] = replica_nodes[..] else { panic!("one node holds the shard: {replica_nodes:?}") };

    flip_bit(&event_location(&cluster, holder, DAMAGED_EVENT_NUMBER));
    let report = digests_or_damage(&runtime, &cluster, holder);
    assert!(
        report.is_err_and(|offset| offset <= DAMAGED_EVENT_NUMBER),
        "the digest reads what is on the disk"
    );
    assert_eq!(wait_repaired(&cluster, holder), 1);
    let repaired_digests = lane_digests(&runtime, &cluster, holder);
    for (lane, (end, _)) in intact_digests {
        assert_eq!(repaired_digests[&lane].0, end + EVENTS_PER_PUBLISH, "all of it is whole again");
    }
}

#[test]
fn replica_with_lost_tail_is_in_doubt_until_caught_up() {
    let (mut cluster, runtime) = start_two_regions();
    let mut published_count = 0;
    // Try several times, because the flipped bit puts the replica in doubt only if the index was not flushed before
    // the node was killed.
    for _ in 0..5 {
        let (victim, healthy_node) = pick_follower(&cluster);
        publish_numbered_events(&cluster, published_count);
        published_count += EVENTS_PER_PUBLISH;
        let intact_digests = wait_until("the replicas agree", TIMEOUT, || {
            let (first_digests, second_digests) =
                (lane_digests(&runtime, &cluster, &victim), lane_digests(&runtime, &cluster, &healthy_node));
            if first_digests == second_digests {
                Ok(first_digests)
            } else {
                Err(format!("{first_digests:?}, {second_digests:?}"))
            }
        });
        cluster.kill_with_sigkill(&victim);
        flip_bit(&event_location(&cluster, &victim, published_count - EVENTS_PER_PUBLISH / 2));
        cluster.start_node(&victim);
        wait_repaired(&cluster, &victim);
        wait_until("the replicas agree again", TIMEOUT, || {
            let current_digests = lane_digests(&runtime, &cluster, &victim);
            if current_digests == intact_digests {
                Ok(())
            } else {
                Err(format!("{current_digests:?}, not {intact_digests:?}"))
            }
        });
        let log = std::fs::read_to_string(cluster.node_dir(&victim).join("log")).expect("a log");
        if log.contains("is no longer in doubt") {
            // The log must not be marked as in doubt again after another restart.
            cluster.kill_with_sigkill(&victim);
            cluster.start_node(&victim);
            wait_repaired(&cluster, &victim);
            let log = std::fs::read_to_string(cluster.node_dir(&victim).join("log")).expect("a log");
            assert_eq!(log.matches("is no longer in doubt").count(), 1, "it was not in doubt again");
            assert_eq!(cluster.wait_converged(STREAM, TIMEOUT).common_event_count, published_count);
            return;
        }
    }
    panic!("the index was flushed before each kill");
}
