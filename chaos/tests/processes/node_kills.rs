//! Tests multi-node regions whose nodes are killed, paused and removed under load.
//!
//! A region of three nodes tolerates one failure, so publishers see no errors, and every acknowledged event is stored
//! once, in order and identically everywhere. The events come from a data set of flights. Set `MERIDIAN_NODE_KILLS=all`
//! to publish all 336,776 flights instead of a subset.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use meridian_chaos::{
    ClusterSetup, LoadGenerator, Seed, ShardRow, TestCluster, VerifyReport, assert_stores_exactly_acked,
    longest_time_between_acks, numbered_events, print_uncaptured_line, wait_until,
};
use meridian_sdk::{Client, ClientOptions, Event, LaneExtent};
use meridian_types::{Lane, Partition, StreamId, shard_of};
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::runtime::Runtime;

use crate::support::airports::{Airport, PARTITIONS, load_airports, read_and_check_lanes};
use crate::support::tolerate_long_pauses;

const STREAM: &str = "node-kills";
const KILL_INTERVAL: Duration = Duration::from_secs(4);
const KILLED_NODE_DOWNTIME: Duration = Duration::from_secs(2);
/// How long the leader stays paused: longer than any of the region's failure timeouts.
const LEADER_PAUSE_DURATION: Duration = Duration::from_secs(6);
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// Event count and events per second for each airport when publishing a subset.
const SUBSET_LOAD: (usize, u32) = (9_000, 700);
/// Publish rate, in events per second, when a test publishes the whole sample data set of flights.
const FULL_RUN_PUBLISH_RATE: u32 = 1200;
/// The publish rate, in events per second, while the tests run operator commands.
const EVENTS_PER_SEC: u32 = 400;
/// Count and rate of events published in advance, so that creating a replica takes measurable time.
const PRELOAD_COUNT_AND_RATE: (usize, u32) = (20_000, 20_000);

fn new_runtime() -> Runtime {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(1).enable_all().build().expect("a runtime")
}

fn flight_events(airport: &Airport) -> impl Iterator<Item = (String, Event)> + Send + use<> {
    airport.lines.clone().into_iter().map(|line| {
        let event = Event::new(line.clone());
        let event = match Airport::tail_number(&line) {
            Some(key) => event.with_key(key),
            None => event,
        };
        (line, event)
    })
}

#[test]
fn every_region_returns_all_lines_after_repeated_node_kills() {
    let Some(mut airports) = load_airports("node_kills") else { return };
    let events_per_sec = if std::env::var("MERIDIAN_NODE_KILLS").is_ok_and(|mode| mode == "all") {
        FULL_RUN_PUBLISH_RATE
    } else {
        for airport in &mut airports {
            airport.lines.truncate(SUBSET_LOAD.0);
        }
        SUBSET_LOAD.1
    };
    let mut rng = Seed::for_test("node_kills").rng();
    let runtime = new_runtime();
    let mut cluster = TestCluster::start_with_node_count(ClusterSetup::default(), 3);
    cluster.create_stream(STREAM, PARTITIONS);
    let regions = cluster.regions();
    for region in &regions {
        let _ = cluster.wait_for_stable_shards(region);
    }

    let started_at = Instant::now();
    let load_generators: Vec<LoadGenerator> = airports
        .iter()
        .map(|airport| {
            LoadGenerator::start(
                &runtime,
                &cluster,
                airport.region,
                STREAM,
                events_per_sec,
                flight_events(airport),
            )
        })
        .collect();
    let kill_count = kill_nodes_while_publishing(&mut cluster, &load_generators, &mut rng);
    let (mut acked_count, mut longest_gap) = (0, Duration::ZERO);
    for (load, airport) in load_generators.into_iter().zip(&airports) {
        let acked_events = load.wait_until_all_acked(&runtime);
        assert_eq!(acked_events.len(), airport.lines.len(), "{}", airport.file.display());
        acked_count += acked_events.len();
        longest_gap = longest_gap.max(longest_time_between_acks(&acked_events));
    }
    let publish_duration = started_at.elapsed();
    let report = cluster.wait_converged(STREAM, WAIT_TIMEOUT);
    print_uncaptured_line(&format!(
        "node_kills: {kill_count} kills, {acked_count} events acknowledged in {publish_duration:.1?}, \
         the longest time without an ack in a partition {longest_gap:.2?}, all copies agree after {:.1?}",
        started_at.elapsed()
    ));
    assert!(kill_count > 0, "it was over before anybody was killed");
    assert_eq!((report.common_event_count, report.lanes.len()), (acked_count as u64, 12), "{report:#?}");
    for lane in &report.lanes {
        assert!(lane.regions_agree && lane.region_reports.len() == 3, "{lane:?}");
    }
    assert_replicas_agree(&runtime, &cluster, &report);
    let first_region_lanes = read_and_check_lanes(&cluster, &regions[0], STREAM, &airports);
    for region in &regions[1..] {
        assert!(
            read_and_check_lanes(&cluster, region, STREAM, &airports) == first_region_lanes,
            "{region} gives other lanes"
        );
    }
}

/// Asserts that every node has every lane in full, with identical bytes on disk. The `verify` command is not enough,
/// because it queries only one node per region.
///
/// Requires that each region's replication factor equals its number of nodes.
fn assert_replicas_agree(runtime: &Runtime, cluster: &TestCluster, report: &VerifyReport) {
    let mut digests: BTreeMap<Lane, (u64, [u8; 32])> = BTreeMap::new();
    for node in cluster.node_names() {
        let client = {
            let _guard = runtime.enter();
            let options = ClientOptions { discover: false, ..ClientOptions::default() };
            Client::connect(vec![cluster.endpoint(&node).to_owned()], options).expect("an endpoint")
        };
        let lanes = wait_until(&format!("{node} has everything"), WAIT_TIMEOUT, || {
            let lanes =
                runtime.block_on(client.admin().list_lanes(STREAM)).map_err(|error| error.to_string())?;
            let events: u64 = lanes.iter().map(|lane| lane.end.0).sum();
            if events == report.common_event_count {
                Ok(lanes)
            } else {
                Err(format!("{events} of {}", report.common_event_count))
            }
        });
        for LaneExtent { lane, start, end, .. } in lanes {
            let digest = runtime.block_on(client.admin().digest(STREAM, lane, start, end));
            let digest = digest.expect("the digest request succeeds");
            assert_eq!(digest.damaged, None, "{node}, {lane}");
            let expected = *digests.entry(lane).or_insert((end.0, digest.blake3));
            assert!(expected == (end.0, digest.blake3), "{node} has other bytes in {lane}");
        }
    }
    assert_eq!(digests.len(), report.lanes.len());
}

/// Kills a random node every four seconds until publishing finishes, and restarts it two seconds later. At most one
/// node per region is down at a time. Returns the number of kills once all nodes are ready.
fn kill_nodes_while_publishing(cluster: &mut TestCluster, loads: &[LoadGenerator], rng: &mut StdRng) -> u32 {
    let regions = cluster.regions();
    let mut pick_victim = |cluster: &TestCluster| {
        let region = regions[rng.random_range(0..regions.len())].clone();
        let nodes = cluster.nodes_of(&region);
        let node = nodes[rng.random_range(0..nodes.len())].clone();
        (region, node)
    };
    let (mut kills, mut next_kill_at, mut next_victim) =
        (0, Instant::now() + KILL_INTERVAL, pick_victim(cluster));
    let mut killed_nodes: Vec<(String, String, Instant)> = Vec::new();
    let mut starting_nodes: Vec<(String, String)> = Vec::new();
    wait_until("everything is published", 3 * WAIT_TIMEOUT, || {
        for (region, node, _) in killed_nodes.extract_if(.., |(.., restart_at)| Instant::now() >= *restart_at)
        {
            cluster.spawn_node(&node);
            starting_nodes.push((region, node));
        }
        starting_nodes.retain(|(_, node)| !cluster.is_ready(node));
        let (region, node) = &next_victim;
        let is_healthy = !killed_nodes.iter().any(|(node_region, ..)| node_region == region)
            && !starting_nodes.iter().any(|(node_region, _)| node_region == region);
        if Instant::now() >= next_kill_at && is_healthy {
            cluster.kill_with_sigkill(node);
            kills += 1;
            print_uncaptured_line(&format!("node_kills: {node} killed"));
            killed_nodes.push((region.clone(), node.clone(), Instant::now() + KILLED_NODE_DOWNTIME));
            (next_kill_at, next_victim) = (next_kill_at + KILL_INTERVAL, pick_victim(cluster));
        }
        let running_load_count = loads.iter().filter(|load| !load.is_finished()).count();
        if running_load_count == 0 {
            Ok(())
        } else {
            Err(format!("{running_load_count} publish, starting: {starting_nodes:?}"))
        }
    });
    for (_, node, _) in killed_nodes {
        cluster.spawn_node(&node);
    }
    for node in cluster.node_names() {
        cluster.wait_ready(&node);
    }
    kills
}

/// Returns the shard that holds a partition in its origin region.
pub(crate) fn shard_of_partition(
    cluster: &TestCluster,
    region: &str,
    stream: &str,
    partition: u32,
) -> ShardRow {
    let row: serde_json::Value =
        cluster.run_cli(&["stream", "get", stream, "--region", region, "--json"]).assert_success().json();
    let stream = StreamId(row["id"].as_u64().expect("a stream has an id"));
    let shard_rows: Vec<ShardRow> =
        cluster.wait_for_stable_shards(region).into_iter().filter(|row| row.origin == region).collect();
    let shard_number = shard_of(stream, Partition(partition), shard_rows.len() as u16).0;
    shard_rows
        .into_iter()
        .find(|row| row.shard_number == u32::from(shard_number))
        .expect("every shard is listed")
}

fn leader_name(cluster: &TestCluster, row: &ShardRow) -> String {
    cluster.node_name(row.leader.expect("a settled shard has a leader"))
}

#[test]
fn publishing_resumes_after_leader_is_killed_or_paused() {
    let runtime = new_runtime();
    let mut cluster = TestCluster::start_with_node_count(
        ClusterSetup { regions: &["us"], wan_rtts: "", edit_settings: None },
        3,
    );
    cluster.create_stream(STREAM, 1);
    let mut load = LoadGenerator::start(&runtime, &cluster, "us", STREAM, EVENTS_PER_SEC, numbered_events());
    load.wait_for_ack(&runtime);

    let shard_before_kill = shard_of_partition(&cluster, "us", STREAM, 0);
    let killed_leader = leader_name(&cluster, &shard_before_kill);
    cluster.kill_with_sigkill(&killed_leader);
    let resume_delay = load.wait_for_ack(&runtime);
    // Another node must lead the shard while the killed leader is down.
    let shard_after = shard_of_partition(&cluster, "us", STREAM, 0);
    assert!(
        shard_after.leader != shard_before_kill.leader && shard_after.epoch > shard_before_kill.epoch,
        "{shard_before_kill:?}, then {shard_after:?}"
    );
    print_uncaptured_line(&format!(
        "node_kills: {killed_leader} killed, which led {}: resumed after {resume_delay:.2?}",
        shard_before_kill.name()
    ));
    cluster.start_node(&killed_leader);

    let shard_before_kill = shard_of_partition(&cluster, "us", STREAM, 0);
    let paused_leader = leader_name(&cluster, &shard_before_kill);
    cluster.pause(&paused_leader);
    let paused_at = Instant::now();
    let resume_delay = load.wait_for_ack(&runtime);
    // The node is still paused, so another leader sent that acknowledgement.
    let shard_after = shard_of_partition(&cluster, "us", STREAM, 0);
    assert!(
        shard_after.leader != shard_before_kill.leader && shard_after.epoch > shard_before_kill.epoch,
        "{shard_before_kill:?}, then {shard_after:?}"
    );
    while paused_at.elapsed() < LEADER_PAUSE_DURATION {
        load.wait_for_ack(&runtime);
    }
    cluster.resume(&paused_leader);
    print_uncaptured_line(&format!(
        "node_kills: {paused_leader} stopped for {:.1?}, which led {}: resumed after {resume_delay:.2?}",
        paused_at.elapsed(),
        shard_before_kill.name()
    ));
    let id = cluster.node_id(&paused_leader);
    wait_until(&format!("{paused_leader} is reachable again"), WAIT_TIMEOUT, || {
        let rows = cluster.list_nodes("us");
        let is_live = rows.iter().any(|row| row.node == id && row.is_live == Some(true));
        if is_live && cluster.is_ready(&paused_leader) { Ok(()) } else { Err(format!("{rows:?}")) }
    });
    load.wait_for_ack(&runtime);
    let acked_events = load.finish(&runtime);
    assert_stores_exactly_acked(&cluster, "us", STREAM, &acked_events);
    print_uncaptured_line(&format!(
        "node_kills: {} events, silent for at most {:.2?}",
        acked_events.len(),
        longest_time_between_acks(&acked_events)
    ));
}

/// Each shard's replica set and leadership: (origin, shard number) maps to (members, learner, version, changing,
/// leader, epoch).
type PlacementSnapshot = BTreeMap<(String, u32), (Vec<u32>, Option<u32>, u32, bool, Option<u32>, u32)>;

fn placement_snapshot(cluster: &TestCluster) -> PlacementSnapshot {
    let to_snapshot_entry = |row: ShardRow| {
        let ShardRow {
            origin,
            shard_number,
            members,
            learner,
            replica_set_version,
            is_membership_changing,
            leader,
            epoch,
            ..
        } = row;
        (
            (origin, shard_number),
            (members, learner, replica_set_version, is_membership_changing, leader, epoch),
        )
    };
    cluster.shards("us").into_iter().map(to_snapshot_entry).collect()
}

/// Asserts that a command fails with the given messages and leaves placement unchanged.
#[track_caller]
fn assert_rejected(cluster: &TestCluster, command: &[&str], messages: &[&str]) {
    let placement_before = placement_snapshot(cluster);
    let _ = cluster.run_cli(command).assert_failed_with(messages);
    assert_eq!(placement_snapshot(cluster), placement_before, "{command:?}");
}

fn shard_move_args<'a>(shard: &'a str, from: &'a str, to: &'a str) -> [&'a str; 8] {
    ["shard", "move", "--shard", shard, "--from", from, "--to", to]
}

#[test]
fn rejects_draining_or_removing_last_replica() {
    // Tolerate long pauses, so that no election occurs: `assert_rejected` checks that the leader epochs are unchanged.
    let cluster = TestCluster::start(ClusterSetup {
        regions: &["us"],
        wan_rtts: "",
        edit_settings: Some(tolerate_long_pauses),
    });
    let _ = cluster.wait_for_stable_shards("us");
    let node = cluster.node_id("us").to_string();
    assert_rejected(
        &cluster,
        &["node", "drain", &node],
        &["the only replica of shard", "no other node is active"],
    );
    assert_rejected(&cluster, &["node", "remove", &node], &["the only replica of 16 shards"]);
    assert_eq!(cluster.list_nodes("us")[0].is_draining, Some(false));
}

/// Raises the failure timeout, so that a command arrives before a paused node is declared dead, even on a slow machine.
fn slow_down_failure_detection(table: &mut toml::Table) {
    let placement = table.entry("placement").or_insert_with(|| toml::Table::new().into());
    let placement = placement.as_table_mut().expect("a section");
    placement.insert("dead_after".to_owned(), "5s".into());
}

#[test]
fn rejects_invalid_shard_moves_and_removes_node_under_load() {
    let runtime = new_runtime();
    let setup =
        ClusterSetup { regions: &["us"], wan_rtts: "", edit_settings: Some(slow_down_failure_detection) };
    let mut cluster = TestCluster::start_with_node_count(setup, 4);
    cluster.create_stream(STREAM, PARTITIONS);
    let node_ids: Vec<u32> = cluster.node_names().iter().map(|name| cluster.node_id(name)).collect();
    let shard_rows = cluster.wait_for_stable_shards("us");
    assert!(shard_rows.iter().all(|row| row.members.len() == 3), "{shard_rows:?}");
    // Choose a shard with a replica on the first node, so that the paused move target is never the node that commands
    // contact first.
    let row = shard_rows
        .into_iter()
        .find(|row| row.members.contains(&node_ids[0]))
        .expect("the first node has a replica");
    let spare_node = *node_ids
        .iter()
        .find(|node| !row.members.contains(node))
        .expect("one of the four nodes has no replica");
    let (name, spare_name) = (row.name(), cluster.node_name(spare_node));
    let (member, other_member) = (row.members[0].to_string(), row.members[1].to_string());
    let spare_node_arg = spare_node.to_string();

    // Commands that name unknown shards, regions or nodes are rejected.
    assert_rejected(
        &cluster,
        &shard_move_args("us/99", "1", "2"),
        &["shard us/99 does not exist: region us has shards us/0 to us/15"],
    );
    assert_rejected(&cluster, &shard_move_args("sa/0", "1", "2"), &["region \"sa\" does not exist"]);
    assert_rejected(&cluster, &shard_move_args("us/0", "99", "2"), &["node 99 does not exist"]);
    assert_rejected(&cluster, &shard_move_args(&name, &member, "99"), &["node 99 is not in this region"]);
    assert_rejected(&cluster, &["node", "drain", "99"], &["node 99 does not exist"]);
    assert_rejected(&cluster, &["node", "remove", "99"], &["node 99 does not exist"]);
    // Moving a replica onto a member, or removing an undrained node, is rejected.
    assert_rejected(
        &cluster,
        &shard_move_args(&name, &member, &other_member),
        &["has a replica of shard", "already"],
    );
    assert_rejected(&cluster, &["node", "remove", &member], &["is still assigned to", "drain it and wait"]);

    // Request a replica move that is already complete: the target node has a replica and the source node has none.
    let placement_before = placement_snapshot(&cluster);
    let repeated_move = cluster.run_cli(&shard_move_args(&name, &spare_node_arg, &member)).assert_success();
    assert!(repeated_move.stderr.contains("already"), "{}", repeated_move.stderr);
    assert_eq!(placement_snapshot(&cluster), placement_before);

    // Start a replica move that cannot finish, because its target node is paused. Repeating the same move succeeds,
    // but a different move of the shard fails.
    let fetch_shard_row = || {
        cluster
            .shards("us")
            .into_iter()
            .find(|current_row| current_row.name() == name)
            .expect("the shard is listed")
    };
    cluster.pause(&spare_name);
    for _ in 0..2 {
        let _ = cluster.run_cli(&shard_move_args(&name, &member, &spare_node_arg)).assert_success();
    }
    let shard_with_learner = wait_until("the newcomer is to learn", WAIT_TIMEOUT, || {
        let current_row = fetch_shard_row();
        if current_row.learner == Some(spare_node) {
            Ok(current_row)
        } else {
            Err(format!("{current_row:?}"))
        }
    });
    let _ = cluster
        .run_cli(&shard_move_args(&name, &other_member, &spare_node_arg))
        .assert_failed_with(&["is already being moved from node"]);
    let current_row = fetch_shard_row();
    assert_eq!(
        (&current_row.members, current_row.learner, current_row.replica_set_version),
        (&row.members, Some(spare_node), shard_with_learner.replica_set_version),
        "{current_row:?}"
    );
    cluster.resume(&spare_name);
    let mut expected_members = row.members.clone();
    expected_members[0] = spare_node;
    expected_members.sort_unstable();
    wait_until("the first move is made", WAIT_TIMEOUT, || {
        let current_row = fetch_shard_row();
        if current_row.members == expected_members && !current_row.is_membership_changing {
            Ok(())
        } else {
            Err(format!("{current_row:?}"))
        }
    });

    // A move to a dead node is rejected.
    let dead_node = row.members[0];
    let dead_node_name = cluster.node_name(dead_node);
    cluster.kill_with_sigkill(&dead_node_name);
    wait_until(&format!("{dead_node_name} is taken for dead, and leads nothing"), WAIT_TIMEOUT, || {
        let nodes = cluster.list_nodes("us");
        let is_dead = nodes.iter().any(|row| row.node == dead_node && row.is_live == Some(false));
        let leaderless_shards =
            cluster.shards("us").iter().filter(|row| row.leader.is_none_or(|node| node == dead_node)).count();
        if is_dead && leaderless_shards == 0 {
            Ok(())
        } else {
            Err(format!("{leaderless_shards} shards wait, {nodes:?}"))
        }
    });
    assert_rejected(
        &cluster,
        &shard_move_args(&name, &spare_node_arg, &member),
        &["is unreachable", "choose another"],
    );
    cluster.start_node(&dead_node_name);
    let _ = cluster.wait_for_stable_shards("us");

    remove_node_under_load(&mut cluster, &runtime, &node_ids);
}

/// Requests two node drains concurrently, of which only one can succeed, and then removes the drained node under load.
fn remove_node_under_load(cluster: &mut TestCluster, runtime: &Runtime, node_ids: &[u32]) {
    let preload_generator = LoadGenerator::start(
        runtime,
        cluster,
        "us",
        STREAM,
        PRELOAD_COUNT_AND_RATE.1,
        numbered_events().take(PRELOAD_COUNT_AND_RATE.0),
    );
    let mut acked_events = preload_generator.wait_until_all_acked(runtime);
    let mut load = LoadGenerator::start(runtime, cluster, "us", STREAM, EVENTS_PER_SEC, numbered_events());
    load.wait_for_ack(runtime);
    let started_at = Instant::now();
    let (a, b) = (node_ids[0].to_string(), node_ids[1].to_string());
    let drain_commands =
        [cluster.spawn_cli(&["node", "drain", &a]), cluster.spawn_cli(&["node", "drain", &b])];
    let outputs = drain_commands.map(|drain| drain.finish(WAIT_TIMEOUT));
    let drained_index = match [outputs[0].exit_code, outputs[1].exit_code] {
        [Some(0), Some(_)] => 0,
        [Some(_), Some(0)] => 1,
        codes => panic!("exactly one drain should succeed: {codes:?}: {outputs:?}"),
    };
    let _ =
        outputs[1 - drained_index].clone().assert_failed_with(&["without node", "there are 2 active nodes"]);
    let (node, id) = (node_ids[drained_index], node_ids[drained_index].to_string());
    let _ = cluster.run_cli(&["node", "drain", &id]).assert_success();
    wait_until(&format!("node {node} is empty"), WAIT_TIMEOUT, || {
        let remaining_shards: Vec<ShardRow> =
            cluster.shards("us").into_iter().filter(|row| row.involves_node(node)).collect();
        if remaining_shards.is_empty() { Ok(()) } else { Err(format!("{remaining_shards:?}")) }
    });
    for row in cluster.wait_for_stable_shards("us") {
        assert!(!row.involves_node(node) && row.members.len() == 3, "{row:?}");
    }
    load.wait_for_ack(runtime);
    for _ in 0..2 {
        let _ = cluster.run_cli(&["node", "remove", &id, "--region", "us"]).assert_success();
    }
    load.wait_for_ack(runtime);
    let elapsed = started_at.elapsed();
    cluster.terminate(&cluster.node_name(node));
    let resume_delay = load.wait_for_ack(runtime);
    let concurrent_acks = load.finish(runtime);
    print_uncaptured_line(&format!(
        "node_kills: node {node} drained and removed in {elapsed:.1?} beside {} events, silent for at most {:.2?}, \
         and {resume_delay:.2?} after it ended",
        concurrent_acks.len(),
        longest_time_between_acks(&concurrent_acks)
    ));
    acked_events.extend(concurrent_acks);
    assert_stores_exactly_acked(cluster, "us", STREAM, &acked_events);
}
