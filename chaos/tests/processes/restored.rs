//! Tests a region that permanently loses two of its three disks (fault 22). The region is restored from the data that
//! other nodes hold, and continues under its next incarnation (generation number). The publisher sees no error, nothing
//! is stored twice, and the old disks are permanently rejected.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use meridian_chaos::{
    ClusterSetup, CommandOutput, RunningCommand, TestCluster, consume, meridian_binary_path,
    print_uncaptured_line, wait_until,
};
use meridian_sdk::{Ack, Client, ClientOptions, Event, Publisher, PublisherOptions};
use meridian_types::{Offset, ShardRange};
use tokio::runtime::Runtime;

use crate::damage::{find_in_volume, flip_bit};
use crate::node_kills::shard_of_partition;

const STREAM: &str = "restored";
const PARTITIONS: u32 = 4;
/// In a lone region, the nodes up to this id vote in the catalog.
const LAST_CATALOG_VOTER: u32 = 3;
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// Number of events that are published and mirrored before the disks are lost.
const EVENTS_BEFORE_LOSS: usize = 400;
const EVENTS_IN_FLIGHT: usize = 200;
const EVENTS_DURING_OUTAGE: usize = 100;

fn new_runtime() -> Runtime {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(1).enable_all().build().expect("a runtime")
}

async fn connect_publisher(cluster: &TestCluster) -> Publisher {
    let options = ClientOptions { retry_for: WAIT_TIMEOUT, ..ClientOptions::default() };
    let client = Client::connect(cluster.endpoints("us"), options).expect("endpoints");
    let options =
        PublisherOptions { batch_bytes: 1024, progress_timeout: WAIT_TIMEOUT, ..PublisherOptions::default() };
    client.publisher(STREAM, options).await.expect("the stream exists")
}

/// Reads a region and counts the occurrences of each value.
fn count_values(cluster: &TestCluster, region: &str) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    consume(cluster, region, STREAM, WAIT_TIMEOUT, |row| *counts.entry(row.value).or_default() += 1);
    counts
}

fn values_acked_in(acks: &[(String, Ack)], incarnation: u16) -> Vec<&String> {
    let matching_acks = acks.iter().filter(|(_, ack)| ack.lane.origin.incarnation.0 == incarnation);
    matching_acks.map(|(value, _)| value).collect()
}

/// The way in which a region restore is triggered.
#[derive(Clone, Copy, PartialEq)]
enum RestoreTrigger {
    /// An operator runs `region restore` and names the lost nodes.
    Command,
    /// The restore starts automatically once each lost node has a replacement.
    Replacements,
}

#[test]
fn restore_command_starts_next_incarnation() {
    run_restore_scenario(RestoreTrigger::Command);
}

#[test]
fn replacing_majority_restores_region_automatically() {
    run_restore_scenario(RestoreTrigger::Replacements);
}

/// The survivor crashes before it records that the last events are committed, and no mirror has them.
#[test]
fn restore_keeps_acknowledged_events_that_the_survivor_had_not_applied() {
    restore_with_unapplied_events(false);
}

#[test]
fn restore_recovers_unproven_events_once_a_skipped_node_responds() {
    restore_with_unapplied_events(true);
}

fn start_with_paused_mirror() -> TestCluster {
    let setup = ClusterSetup { regions: &["us", "eu"], wan_rtts: "us-eu=10ms", edit_settings: None };
    let cluster = TestCluster::start_with_node_count(setup, 3);
    cluster.create_stream(STREAM, 1);
    let _ = cluster.wait_for_stable_shards("us");
    let _ = cluster.run_cli(&["link", "pause", "us", "eu"]).assert_success();
    cluster
}

/// Starts the stopped `survivors`, and restores region us without us-1 and us-2.
fn restore_from_survivors(cluster: &mut TestCluster, runtime: &Runtime, survivors: &[&str]) {
    for name in survivors {
        cluster.spawn_node(name);
    }
    for name in survivors {
        wait_until("the survivor has opened its shards", WAIT_TIMEOUT, || {
            incarnation(cluster, runtime, name).map(drop).ok_or_else(|| cluster.log_tail(name))
        });
    }
    let lost_ids = ["us-1", "us-2"].map(|name| cluster.node_id(name).to_string()).join(",");
    let _ = cluster.run_cli(&["region", "restore", "us", "--lost", &lost_ids]).assert_success();
}

fn restore_with_unapplied_events(skips_node: bool) {
    let runtime = new_runtime();
    let mut cluster = start_with_paused_mirror();
    let skipped_node = skips_node.then(|| cluster.prepare_node("eu"));
    if let Some(name) = &skipped_node {
        let _ = cluster.run_cli_with_node_config(&["format"], name).assert_success();
        let _ = cluster.run_cli_with_node_config(&["node", "add"], name).assert_success();
    }
    // From now on, each acknowledgement needs the disk of us-3.
    cluster.terminate("us-1");
    let publisher = runtime.block_on(connect_publisher(&cluster));
    let publish = |value: &str| {
        let delivery = runtime.block_on(publisher.send(Event::new(value.to_owned())));
        let delivery = delivery.expect("the publisher accepts the event");
        runtime.block_on(delivery).expect("the event is acknowledged").lane.origin.incarnation.0
    };
    assert_eq!((publish("first"), publish("unapplied")), (1, 1));
    cluster.kill_with_sigkill("us-3");
    cluster.kill_with_sigkill("us-2");
    restore_from_survivors(&mut cluster, &runtime, &["us-3"]);
    assert_eq!(publish("new"), 2);
    if let Some(name) = &skipped_node {
        cluster.spawn_node(name);
        wait_until("the saved tail is appended", WAIT_TIMEOUT, || {
            let counts = count_values(&cluster, "us");
            counts.contains_key("unapplied").then_some(()).ok_or_else(|| cluster.log_tail("us-3"))
        });
    }
    let _ = cluster.run_cli(&["link", "resume", "us", "eu"]).assert_success();
    cluster.wait_converged(STREAM, WAIT_TIMEOUT);
    let expected = BTreeMap::from(["first", "unapplied", "new"].map(|value| (value.to_owned(), 1)));
    for region in ["us", "eu"] {
        assert_eq!(count_values(&cluster, region), expected, "{region}");
    }
}

/// The links into the restored region stay paused, so only the old shard's leader can fetch the event.
#[test]
fn restored_region_copies_the_longer_log_of_a_skipped_node() {
    let runtime = new_runtime();
    // The third region keeps the catalog's majority.
    let setup = ClusterSetup {
        regions: &["us", "eu", "ap"],
        wan_rtts: "us-eu=10ms,us-ap=10ms,eu-ap=10ms",
        edit_settings: None,
    };
    let mut cluster = TestCluster::start_with_node_count(setup, 3);
    cluster.create_stream(STREAM, 1);
    for region in ["us", "eu"] {
        let _ = cluster.wait_for_stable_shards(region);
    }
    for (from, to) in [("us", "ap"), ("eu", "ap"), ("eu", "us"), ("ap", "us")] {
        let _ = cluster.run_cli(&["link", "pause", from, to]).assert_success();
    }
    let wait_for_event = |cluster: &TestCluster, region: &str| {
        wait_until("the region has the event", WAIT_TIMEOUT, || {
            let counts = count_values(cluster, region);
            (counts.get("mirrored") == Some(&1)).then_some(()).ok_or_else(|| format!("{region}: {counts:?}"))
        });
    };
    let eu = cluster.nodes_of("eu");
    let survivors = ["us-3", eu[2].as_str()];
    for name in survivors {
        cluster.terminate(name);
    }
    cluster.publish("us", STREAM, &["mirrored".to_owned()], &["--text"]);
    wait_for_event(&cluster, "eu");
    for name in ["us-1", "us-2", eu[0].as_str(), eu[1].as_str()] {
        cluster.kill_with_sigkill(name);
    }
    restore_from_survivors(&mut cluster, &runtime, &survivors);
    cluster.publish("us", STREAM, &["new".to_owned()], &["--text"]);
    assert!(!count_values(&cluster, "us").contains_key("mirrored"));
    cluster.spawn_node(&eu[0]);
    wait_for_event(&cluster, "us");
}

/// Links read only from the members of a replica set, and the mirror's only member has lost the event.
#[test]
fn restored_region_copies_listed_frames_from_a_former_replica() {
    let runtime = new_runtime();
    // The third region keeps the catalog's majority.
    let setup = ClusterSetup {
        regions: &["us", "eu", "ap"],
        wan_rtts: "us-eu=10ms,us-ap=10ms,eu-ap=10ms",
        edit_settings: None,
    };
    let mut cluster = TestCluster::start_with_node_count(setup, 3);
    cluster.create_stream(STREAM, 1);
    for region in ["us", "eu"] {
        let _ = cluster.wait_for_stable_shards(region);
        let _ = cluster.run_cli(&["link", "pause", region, "ap"]).assert_success();
    }
    for name in cluster.nodes_of("eu") {
        cluster.terminate(&name);
        let (source, snapshot) =
            (cluster.node_dir(&name), cluster.test_file_path(&format!("{name}-snapshot")));
        assert!(Command::new("cp").arg("-a").arg(source).arg(snapshot).status().expect("cp runs").success());
        cluster.start_node(&name);
    }
    cluster.terminate("us-3");
    cluster.publish("us", STREAM, &["mirrored".to_owned()], &["--text"]);
    wait_until("eu has the event", WAIT_TIMEOUT, || {
        let counts = count_values(&cluster, "eu");
        counts.contains_key("mirrored").then_some(()).ok_or_else(|| format!("{counts:?}"))
    });
    let written = shard_of_partition(&cluster, "us", STREAM, 0);
    cluster.set_replication_factor("eu", 1);
    let mirror = cluster.shards("eu").into_iter().find(|row| row.name() == written.name());
    let last_member = cluster.node_name(mirror.expect("eu mirrors the shard").members[0]);
    for name in ["us-1", "us-2", last_member.as_str()] {
        cluster.kill_with_sigkill(name);
    }
    std::fs::remove_dir_all(cluster.node_dir(&last_member)).expect("the directory can be deleted");
    std::fs::rename(
        cluster.test_file_path(&format!("{last_member}-snapshot")),
        cluster.node_dir(&last_member),
    )
    .expect("the snapshot can be moved");
    restore_from_survivors(&mut cluster, &runtime, &["us-3", &last_member]);
    let publisher = runtime.block_on(connect_publisher(&cluster));
    let delivery =
        runtime.block_on(publisher.send(Event::new("new"))).expect("the publisher accepts the event");
    runtime.block_on(delivery).expect("the event is acknowledged");
    assert_eq!(count_values(&cluster, "us").into_keys().collect::<Vec<_>>(), ["mirrored", "new"]);
}

#[test]
fn salvage_recovers_events_that_only_a_lost_disk_has() {
    let runtime = new_runtime();
    let mut cluster = start_with_paused_mirror();
    cluster.terminate("us-3");
    cluster.publish("us", STREAM, &["lost".to_owned()], &["--text"]);
    cluster.kill_with_sigkill("us-1");
    cluster.kill_with_sigkill("us-2");
    restore_from_survivors(&mut cluster, &runtime, &["us-3"]);
    cluster.publish("us", STREAM, &["new".to_owned()], &["--text"]);
    assert!(!count_values(&cluster, "us").contains_key("lost"));

    let _ = salvage(&cluster, cluster.node_dir("us-1"), "us-3").assert_failed_with(&["the node is running"]);
    cluster.terminate("us-3");
    let _ = salvage(&cluster, cluster.node_dir("us-1"), "us-3").assert_success();
    cluster.start_node("us-3");
    wait_until("the salvaged event is readable", WAIT_TIMEOUT, || {
        let counts = count_values(&cluster, "us");
        (counts.get("lost") == Some(&1)).then_some(()).ok_or_else(|| cluster.log_tail("us-3"))
    });
}

fn salvage(cluster: &TestCluster, from: &Path, into: &str) -> CommandOutput {
    let mut command = Command::new(meridian_binary_path());
    command.args(["disk", "salvage", "--from"]).arg(from).arg("--into").arg(cluster.node_dir(into));
    command.arg("--out").arg(cluster.test_file_path("salvaged"));
    RunningCommand::start(command).finish(WAIT_TIMEOUT)
}

/// Adds a replacement for each lost node, and returns their names.
fn replace_nodes(cluster: &mut TestCluster, lost_nodes: &[&str; 2]) -> Vec<String> {
    let survivor_id = cluster.node_id("us-3").to_string();
    let new_nodes: Vec<String> = lost_nodes.iter().map(|_| cluster.prepare_node("us")).collect();
    for (name, old_node) in new_nodes.iter().zip(lost_nodes) {
        let old_node_id = cluster.node_id(old_node).to_string();
        let _ = cluster.run_cli_with_node_config(&["format"], name).assert_success();
        let add_replacement_node = |replaced_id: &str| {
            cluster.run_cli_with_node_config(&["node", "add", "--replaces", replaced_id], name)
        };
        let _ = add_replacement_node(&survivor_id).assert_failed_with(&["its disk is not lost"]);
        let _ = add_replacement_node("99")
            .assert_failed_with(&["cannot replace node 99: --replaces must name another node"]);
        let _ = add_replacement_node(&old_node_id).assert_success();
        let _ = add_replacement_node(&old_node_id).assert_success();
        cluster.spawn_node(name);
    }
    new_nodes
}

/// Adds new nodes and runs `region restore`. Returns the names of the new nodes.
fn run_region_restore(cluster: &mut TestCluster, lost_nodes: &[&str; 2]) -> Vec<String> {
    let new_nodes: Vec<String> = (0..2).map(|_| cluster.prepare_node("us")).collect();
    for name in &new_nodes {
        let _ = cluster.run_cli_with_node_config(&["format"], name).assert_success();
        cluster.spawn_node(name);
        let _ = cluster.run_cli_with_node_config(&["node", "add"], name).assert_success();
    }
    let lost_ids = lost_nodes.map(|name| cluster.node_id(name).to_string()).join(",");
    let (first_lost_id, survivor) = (cluster.node_id(lost_nodes[0]), cluster.node_id("us-3"));
    let run_restore = |lost_nodes: &str, extra_args: &[&str]| {
        let mut args = vec!["region", "restore", "us", "--lost", lost_nodes];
        args.extend(extra_args);
        cluster.run_cli(&args)
    };
    let _ = run_restore(&first_lost_id.to_string(), &[]).assert_failed_with(&["still has a majority"]);
    let _ = run_restore(&format!("{first_lost_id},{survivor}"), &[])
        .assert_failed_with(&["cannot be declared lost"]);
    let _ = run_restore("99", &[]).assert_failed_with(&["node 99 is not in region us"]);
    let dry_run_output = run_restore(&lost_ids, &["--dry-run"]).assert_success();
    let output = String::from_utf8_lossy(&dry_run_output.stdout);
    assert!(
        output.contains("incarnation 1 will be replaced by 2") && output.contains("RECOVERED"),
        "{output}"
    );
    assert!(cluster.is_running("us-3") && !cluster.is_ready(&new_nodes[0]), "a dry run changes nothing");

    let _ = run_restore(&lost_ids, &[]).assert_success();
    let _ = run_restore(&lost_ids, &[]);
    new_nodes
}

/// Waits until all replicas of each of the region's shards have applied the same seq.
fn wait_replicas_in_sync(cluster: &TestCluster, runtime: &Runtime, region: &str) {
    let replicas_on_node = |name: &String| {
        let options = ClientOptions { discover: false, ..ClientOptions::default() };
        let client = Client::connect(vec![cluster.endpoint(name).to_owned()], options).expect("an endpoint");
        let output = runtime.block_on(client.admin().list_shards()).expect("it runs");
        output.shards.into_iter().filter(move |shard| shard.members.contains(&output.node))
    };
    wait_until("all replicas are level", WAIT_TIMEOUT, || {
        let mut applied_seqs: BTreeMap<u32, Vec<u64>> = BTreeMap::new();
        for shard in cluster.nodes_of(region).iter().flat_map(replicas_on_node) {
            applied_seqs.entry(shard.number).or_default().push(shard.applied);
        }
        match applied_seqs.iter().find(|(_, applied_seqs)| {
            applied_seqs.len() != 3 || applied_seqs.iter().any(|end| *end != applied_seqs[0])
        }) {
            None => Ok(()),
            lagging => Err(format!("{lagging:?}")),
        }
    });
}

/// A region of five nodes, with three replicas per shard, loses two nodes. The placement Raft group keeps its majority,
/// but some shards do not. The restore must find the one remaining replica of those shards.
#[test]
fn restore_recovers_shards_from_last_replica() {
    lose_two_of_five_nodes(false, RestoreTrigger::Command);
}

#[test]
fn restore_recovers_shard_sets_from_last_replica() {
    lose_two_of_five_nodes(true, RestoreTrigger::Command);
}

#[test]
fn replacing_two_of_five_nodes_restores_only_their_shards() {
    lose_two_of_five_nodes(true, RestoreTrigger::Replacements);
}

#[test]
fn shard_restore_refills_a_damaged_sole_replica_from_its_mirror() {
    let setup = ClusterSetup { regions: &["us", "eu"], wan_rtts: "us-eu=10ms", edit_settings: None };
    let mut cluster = TestCluster::start(setup);
    cluster.create_stream(STREAM, 1);
    let values: Vec<String> = (0..4).map(|number| format!("sole-replica-event-{number}")).collect();
    for value in values[..3].chunks(1) {
        cluster.publish("us", STREAM, value, &["--text", "--codec", "none"]);
    }
    cluster.wait_converged(STREAM, WAIT_TIMEOUT);
    cluster.terminate("eu");
    cluster.terminate("us");
    // Without the index, the log ends before the damaged frame.
    std::fs::remove_dir_all(cluster.node_dir("us").join("index")).expect("the node has an index");
    find_in_volume(cluster.node_dir("us"), values[1].as_bytes()).iter().for_each(flip_bit);
    cluster.start_node("us");
    cluster.start_node("eu");

    let plan = || cluster.run_cli(&["shard", "restore", "us", "--dry-run"]).assert_success().stdout;
    wait_until("the shard needs a restore", WAIT_TIMEOUT, || {
        if plan().is_empty() { Err("the plan is empty".to_owned()) } else { Ok(()) }
    });
    let _ = cluster
        .run_cli(&["shard", "restore", "us", "--lost", "99"])
        .assert_failed_with(&["node 99 is not in this region"]);
    let _ = cluster.run_cli(&["shard", "restore", "us"]).assert_success();
    assert!(plan().is_empty());
    cluster.publish("us", STREAM, &values[3..], &["--text"]);
    cluster.wait_converged(STREAM, WAIT_TIMEOUT);
    for region in ["us", "eu"] {
        let mut events = Vec::new();
        consume(&cluster, region, STREAM, WAIT_TIMEOUT, |row| events.push((row.offset, row.value)));
        let offsets = [0, 1, 2, Offset(3).advanced_to_era(1).0];
        assert_eq!(events, offsets.into_iter().zip(values.clone()).collect::<Vec<_>>(), "{region}");
    }
}

/// The shard has no other copy, so the cuts and the barrier in other shards refer to lost offsets.
#[test]
fn readers_pass_the_events_that_a_shard_restore_has_lost() {
    let mut cluster =
        TestCluster::start(ClusterSetup { regions: &["us"], wan_rtts: "", edit_settings: None });
    let streams: [(&str, &[&str]); 3] =
        [("grown", &[]), ("homed", &["--home", "us"]), ("ordered", &["--home", "us", "--order", "global"])];
    let publish = |cluster: &TestCluster, value: &str| {
        for (stream, _) in streams {
            cluster.publish("us", stream, &[value.to_owned()], &["--text", "--codec", "none"]);
        }
    };
    let read = |cluster: &TestCluster, stream: &str| {
        let mut values = Vec::new();
        let args = ["consume", stream, "--with-metadata", "--from", "start", "--until-caught-up"];
        let output = cluster.run_cli(&args).assert_success();
        for line in String::from_utf8_lossy(&output.stdout).lines() {
            let row: serde_json::Value = serde_json::from_str(line).expect("a JSON row");
            match row["value"].as_str() {
                Some(value) => values.push(value.to_owned()),
                // Cuts that survive in another shard prove the loss.
                None => assert_eq!((stream, row["gap"].as_bool()), ("ordered", Some(true))),
            }
        }
        values
    };
    for (stream, flags) in streams {
        let args = [&["stream", "create", stream, "--partitions", "1"][..], flags].concat();
        let _ = cluster.run_cli(&args).assert_success();
    }
    publish(&cluster, "before");
    publish(&cluster, "damaged-event");
    for (stream, _) in streams {
        let _ = cluster.run_cli(&["stream", "update", stream, "--partitions", "4"]).assert_success();
    }
    publish(&cluster, "possibly-lost");
    assert_eq!(read(&cluster, "ordered").len(), 3);
    cluster.terminate("us");
    let old_disk = cluster.test_file_path("old-disk");
    let copy = Command::new("cp")
        .args(["-a", "--sparse=always"])
        .arg(cluster.node_dir("us"))
        .arg(&old_disk)
        .status();
    assert!(copy.expect("cp runs").success());
    std::fs::remove_dir_all(cluster.node_dir("us").join("index")).expect("the node has an index");
    find_in_volume(cluster.node_dir("us"), b"damaged-event").iter().for_each(flip_bit);
    cluster.start_node("us");

    wait_until("the dry run names the streams", WAIT_TIMEOUT, || {
        let output = cluster.run_cli(&["shard", "restore", "us", "--dry-run"]).assert_success();
        let plan = String::from_utf8_lossy(&output.stdout).into_owned();
        if streams.iter().all(|(stream, _)| plan.contains(*stream)) { Ok(()) } else { Err(plan) }
    });
    let _ = cluster.run_cli(&["shard", "restore", "us"]).assert_success();
    publish(&cluster, "after");
    for (stream, _) in streams {
        let mut values = read(&cluster, stream);
        values.retain(|value| value != "possibly-lost");
        values.sort();
        assert_eq!(values, ["after", "before"], "{stream}");
    }

    cluster.terminate("us");
    let output = salvage(&cluster, &old_disk, "us").assert_success();
    let report = String::from_utf8_lossy(&output.stdout);
    cluster.start_node("us");
    for (stream, _) in streams {
        let line = report.lines().find(|line| line.contains(&format!("of stream {stream} (")));
        let (file, _) = line.and_then(|line| line.split_once(": ")).unwrap_or_else(|| panic!("{report}"));
        let _ = cluster.run_cli(&["publish", stream, "--with-metadata", "--file", file]).assert_success();
        let mut values = read(&cluster, stream);
        values.sort();
        assert_eq!(values, ["after", "before", "damaged-event", "possibly-lost"], "{stream}");
    }
}

/// If `has_own_shards` is set, the stream is on a shard set. The command restores the whole region, while replacements
/// restore only the affected shards.
fn lose_two_of_five_nodes(has_own_shards: bool, trigger: RestoreTrigger) {
    let expected_incarnation: u16 = if trigger == RestoreTrigger::Command { 2 } else { 1 };
    let runtime = new_runtime();
    let mut cluster = TestCluster::start_with_node_count(
        ClusterSetup { regions: &["us"], wan_rtts: "", edit_settings: None },
        5,
    );
    if has_own_shards {
        let _ = cluster.run_cli(&["shard", "grow", "8000"]).assert_failed_with(&["expected 1 to 1024"]);
        let _ = cluster.run_cli(&["shard", "grow", "20"]).assert_success();
    }
    cluster.create_stream(STREAM, PARTITIONS);
    let _ = cluster.wait_for_stable_shards("us");
    let publisher = runtime.block_on(connect_publisher(&cluster));
    let publish_events = |first_number: usize| {
        runtime.block_on(async {
            let mut deliveries = Vec::new();
            for event_number in first_number..first_number + EVENTS_BEFORE_LOSS {
                let event = Event::new(event_number.to_string()).with_key(format!("k{}", event_number % 64));
                deliveries.push(publisher.send(event).await.expect("the publisher accepts the event"));
            }
            let mut incarnations = Vec::new();
            for delivery in deliveries {
                let ack = delivery.await.expect("every event is acknowledged");
                incarnations.push(ack.lane.origin.incarnation.0);
            }
            incarnations
        })
    };
    assert!(publish_events(0).iter().all(|incarnation| *incarnation == 1));
    wait_replicas_in_sync(&cluster, &runtime, "us");

    // Lose the majority of a shard that has events, but not the catalog's.
    let client = Client::connect(cluster.endpoints("us"), ClientOptions::default()).expect("endpoints");
    let lanes = runtime.block_on(client.admin().list_lanes(STREAM)).expect("the stream exists");
    let rows = cluster.wait_for_stable_shards("us");
    let range = match has_own_shards {
        true => ShardRange { first: 1024, count: 20 },
        false => ShardRange { first: 0, count: rows.len() as u16 },
    };
    let shards = lanes.iter().map(|extent| range.shard_of(extent.lane.stream, extent.lane.partition));
    let lost_nodes = shards
        .filter_map(|shard| rows.iter().find(|row| row.shard_number == u32::from(shard.0)))
        .map(|row| [row.members[1], row.members[2]])
        .find(|nodes| nodes.iter().any(|node| *node > LAST_CATALOG_VOTER))
        .expect("one of the stream's shards has a replica outside the catalog's voters");
    let affected_shards =
        rows.iter().filter(|row| lost_nodes.iter().all(|node| row.members.contains(node))).count();
    let lost_names = lost_nodes.map(|id| cluster.node_name(id));
    for name in &lost_names {
        cluster.kill_with_sigkill(name);
    }
    if trigger == RestoreTrigger::Command {
        let lost_ids = lost_nodes.map(|id| id.to_string()).join(",");
        let _ = cluster.run_cli(&["region", "restore", "us", "--lost", &lost_ids]).assert_success();
    }
    for old_node in lost_nodes.into_iter().filter(|_| trigger == RestoreTrigger::Replacements) {
        let new_node = cluster.prepare_node("us");
        let _ = cluster.run_cli_with_node_config(&["format"], &new_node).assert_success();
        let _ = cluster
            .run_cli_with_node_config(&["node", "add", "--replaces", &old_node.to_string()], &new_node)
            .assert_success();
        cluster.spawn_node(&new_node);
    }
    let survivor = cluster
        .nodes_of("us")
        .into_iter()
        .find(|name| !lost_names.contains(name))
        .expect("three nodes remain");
    wait_until("the region is restored", WAIT_TIMEOUT, || match incarnation(&cluster, &runtime, &survivor) {
        Some(incarnation) if incarnation == u32::from(expected_incarnation) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    let mut live_nodes = cluster.nodes_of("us");
    live_nodes.retain(|name| !lost_names.contains(name));
    for name in &live_nodes {
        cluster.wait_ready(name);
    }
    assert!(
        publish_events(EVENTS_BEFORE_LOSS).iter().all(|incarnation| *incarnation == expected_incarnation)
    );
    if trigger == RestoreTrigger::Command {
        assert_latest_on_all_nodes(&cluster, &runtime, &live_nodes, 2 * EVENTS_BEFORE_LOSS);
    } else {
        let _ = cluster.wait_for_stable_shards("us");
        assert_eq!(incarnation(&cluster, &runtime, &survivor), Some(1));
        // A surviving leader may have appended the last events before its restore, which keeps their offsets.
        publish_events(2 * EVENTS_BEFORE_LOSS);
        let mut has_new_era = false;
        consume(&cluster, "us", STREAM, WAIT_TIMEOUT, |row| has_new_era |= Offset(row.offset).era() > 0);
        assert!(has_new_era, "one of the stream's shards was restored");
    }
    let stored_counts = count_values(&cluster, "us");
    for event_number in 0..2 * EVENTS_BEFORE_LOSS {
        assert_eq!(
            stored_counts.get(&event_number.to_string()),
            Some(&1),
            "{event_number}, of {} that are read",
            stored_counts.len()
        );
    }
    let mut last_number_by_key = BTreeMap::new();
    consume(&cluster, "us", STREAM, WAIT_TIMEOUT, |row| {
        let event_number: usize = row.value.parse().expect("a number");
        let previous_number = last_number_by_key.insert(event_number % 64, event_number);
        assert!(
            previous_number < Some(event_number),
            "event {event_number} came after event {previous_number:?} of its key"
        );
    });
    print_uncaptured_line(&format!(
        "restored: {affected_shards} of {} shards had lost their majority",
        rows.len()
    ));
}

/// Returns the region's incarnation according to one of its nodes.
fn incarnation(cluster: &TestCluster, runtime: &Runtime, node: &str) -> Option<u32> {
    let options =
        ClientOptions { discover: false, retry_for: Duration::from_secs(1), ..ClientOptions::default() };
    let client = Client::connect(vec![cluster.endpoint(node).to_owned()], options).expect("an endpoint");
    let topology = runtime.block_on(client.admin().topology()).ok()?;
    topology.regions.first().map(|region| region.incarnation)
}

/// Asserts that every node reports a stream end that covers all readable events, including those of past incarnations.
fn assert_latest_on_all_nodes(cluster: &TestCluster, runtime: &Runtime, nodes: &[String], events: usize) {
    for node in nodes {
        let options = ClientOptions { discover: false, retry_for: WAIT_TIMEOUT, ..ClientOptions::default() };
        let client = Client::connect(vec![cluster.endpoint(node).to_owned()], options).expect("an endpoint");
        let latest =
            runtime.block_on(client.latest(STREAM)).unwrap_or_else(|error| panic!("{node}: {error}"));
        assert_eq!(latest.confirmed.incarnation.0, 2, "{node}");
        let ends: BTreeMap<_, _> = latest.cursor.lanes().collect();
        assert_eq!(ends.values().map(|next| next.0).sum::<u64>(), events as u64, "{node}: {ends:?}");
    }
}

fn run_restore_scenario(trigger: RestoreTrigger) {
    let runtime = new_runtime();
    let setup = ClusterSetup { regions: &["us", "eu"], wan_rtts: "us-eu=10ms", edit_settings: None };
    let mut cluster = TestCluster::start_with_node_count(setup, 3);
    cluster.create_stream(STREAM, PARTITIONS);
    for region in ["us", "eu"] {
        let _ = cluster.wait_for_stable_shards(region);
    }
    let publisher = runtime.block_on(connect_publisher(&cluster));
    let send_events = |first_number: usize, count: usize| {
        runtime.block_on(async {
            let mut deliveries = Vec::new();
            for number in first_number..first_number + count {
                let value = number.to_string();
                let event = Event::new(value.clone()).with_key(format!("k{}", number % 64));
                deliveries
                    .push((value, publisher.send(event).await.expect("the publisher accepts the event")));
            }
            deliveries
        })
    };
    let await_acks = |deliveries: Vec<_>| {
        runtime.block_on(async {
            let mut acks = Vec::new();
            for (value, delivery) in deliveries {
                let delivery: meridian_sdk::Delivery = delivery;
                acks.push((value, delivery.await.expect("every event is acknowledged")));
            }
            acks
        })
    };
    let mut acks: Vec<(String, Ack)> = await_acks(send_events(0, EVENTS_BEFORE_LOSS));
    wait_until("the other region has them", WAIT_TIMEOUT, || {
        let stored_count = count_values(&cluster, "eu").len();
        if stored_count == EVENTS_BEFORE_LOSS { Ok(()) } else { Err(format!("{stored_count}")) }
    });

    // Kill two of the three nodes while events are in flight.
    let mut pending_deliveries = send_events(EVENTS_BEFORE_LOSS, EVENTS_IN_FLIGHT);
    cluster.kill_with_sigkill("us-1");
    cluster.kill_with_sigkill("us-2");
    pending_deliveries.extend(send_events(EVENTS_BEFORE_LOSS + EVENTS_IN_FLIGHT, EVENTS_DURING_OUTAGE));

    let lost_nodes = ["us-1", "us-2"];
    let new_nodes = match trigger {
        RestoreTrigger::Command => run_region_restore(&mut cluster, &lost_nodes),
        RestoreTrigger::Replacements => replace_nodes(&mut cluster, &lost_nodes),
    };
    for name in new_nodes.iter().map(String::as_str).chain(["us-3"]) {
        cluster.wait_ready(name);
    }
    acks.extend(await_acks(pending_deliveries));
    acks.extend(await_acks(send_events(
        EVENTS_BEFORE_LOSS + EVENTS_IN_FLIGHT + EVENTS_DURING_OUTAGE,
        EVENTS_BEFORE_LOSS,
    )));

    // A node whose disk was declared lost is rejected, along with its data.
    cluster.spawn_node("us-1");
    wait_until("the node is notified and exits", WAIT_TIMEOUT, || {
        if cluster.has_exited("us-1") { Ok(()) } else { Err(cluster.log_tail("us-1")) }
    });
    assert!(cluster.log_tail("us-1").contains("was permanently removed"), "{}", cluster.log_tail("us-1"));

    let report = cluster.wait_converged(STREAM, WAIT_TIMEOUT);
    assert!(report.lanes.iter().all(|lane| lane.regions_agree), "{report:#?}");
    let (old_incarnation_values, new_incarnation_values) =
        (values_acked_in(&acks, 1), values_acked_in(&acks, 2));
    let (eu, us) = (count_values(&cluster, "eu"), count_values(&cluster, "us"));
    assert_eq!(eu, us, "both regions give back the same");
    let live_nodes: Vec<String> = new_nodes.iter().cloned().chain(["us-3".to_owned()]).collect();
    assert_latest_on_all_nodes(&cluster, &runtime, &live_nodes, us.len());
    assert!(eu.values().all(|occurrences| *occurrences == 1), "stored twice: {eu:?}");
    for value in &new_incarnation_values {
        assert!(eu.contains_key(*value), "{value} was acknowledged by the incarnation that lives");
    }
    for number in 0..EVENTS_BEFORE_LOSS {
        assert!(eu.contains_key(&number.to_string()), "{number} was mirrored before");
    }
    assert!(
        new_incarnation_values.len() >= EVENTS_BEFORE_LOSS
            && old_incarnation_values.len() >= EVENTS_BEFORE_LOSS,
        "{} of the old, {} of the new",
        old_incarnation_values.len(),
        new_incarnation_values.len()
    );
    let lost_count = old_incarnation_values.iter().filter(|value| !eu.contains_key(**value)).count();
    print_uncaptured_line(&format!(
        "restored: {} events acknowledged before, {} after; {lost_count} were acknowledged, reached nobody else and went with the disks",
        old_incarnation_values.len(),
        new_incarnation_values.len()
    ));
    // Only events that were in flight when the disks were lost may be missing.
    assert!(lost_count <= EVENTS_IN_FLIGHT);
}
