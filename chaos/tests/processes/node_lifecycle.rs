//! Tests adding, readdressing and replacing nodes under load. Publishers see no errors, and every event is stored once.

use std::time::Duration;

use meridian_chaos::{
    ClusterSetup, LoadGenerator, NodeRow, ShardRow, TestCluster, assert_stores_exactly_acked, get,
    longest_time_between_acks, numbered_events, print_uncaptured_line, wait_until,
};
use tokio::runtime::Runtime;

const STREAM: &str = "node-life";
const PARTITIONS: u32 = 4;
const EVENTS_PER_SEC: u32 = 300;
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

fn new_runtime() -> Runtime {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(1).enable_all().build().expect("a runtime")
}

fn single_region_setup() -> ClusterSetup<'static> {
    ClusterSetup { regions: &["us"], wan_rtts: "", edit_settings: None }
}

fn find_listed_node(cluster: &TestCluster, node: u32) -> Option<NodeRow> {
    cluster.list_nodes("us").into_iter().find(|row| row.node == node)
}

/// Formats, starts and admits a node, in that order, and waits until it has joined.
fn add_node(cluster: &mut TestCluster, name: &str, extra_args: &[&str]) {
    let _ = cluster.run_cli_with_node_config(&["format"], name).assert_success();
    cluster.spawn_node(name);
    wait_until(&format!("{name} says what it waits for"), WAIT_TIMEOUT, || {
        let log = cluster.log_tail(name);
        if log.contains("meridian node add --config") { Ok(()) } else { Err(log) }
    });
    let id = cluster.node_id(name);
    assert!(!cluster.is_ready(name) && find_listed_node(cluster, id).is_none(), "nobody has admitted it");
    let args = [&["node", "add"], extra_args].concat();
    let _ = cluster.run_cli_with_node_config(&args, name).assert_success();
    let repeated_add_output = cluster.run_cli_with_node_config(&args, name).assert_success();
    assert!(repeated_add_output.stderr.contains("is already a member"), "{repeated_add_output:?}");
    cluster.wait_ready(name);
    wait_until(&format!("{name} takes part"), WAIT_TIMEOUT, || {
        let row = find_listed_node(cluster, id);
        let has_joined =
            row.as_ref().is_some_and(|row| row.has_joined == Some(true) && row.is_live == Some(true));
        if has_joined { Ok(()) } else { Err(format!("{row:?}")) }
    });
}

/// Drains a node, dead or alive, and removes it.
fn drain_and_remove(cluster: &TestCluster, name: &str) {
    let node = cluster.node_id(name);
    let id = node.to_string();
    let _ = cluster.run_cli(&["node", "drain", &id]).assert_success();
    wait_until(&format!("{name} is empty"), WAIT_TIMEOUT, || {
        // Also wait for replica set changes to finish, because a shard still depends on its previous members until
        // then.
        let uses_node = |row: &ShardRow| row.is_membership_changing || row.involves_node(node);
        let remaining_shards: Vec<ShardRow> = cluster.shards("us").into_iter().filter(uses_node).collect();
        if remaining_shards.is_empty() { Ok(()) } else { Err(format!("{remaining_shards:?}")) }
    });
    for _ in 0..2 {
        let _ = cluster.run_cli(&["node", "remove", &id, "--region", "us"]).assert_success();
    }
    assert_eq!(find_listed_node(cluster, node), None, "the node must no longer be listed");
}

#[test]
fn adds_and_replaces_nodes_under_load() {
    let runtime = new_runtime();
    let mut cluster = TestCluster::start_with_node_count(single_region_setup(), 3);
    cluster.create_stream(STREAM, PARTITIONS);
    let mut load = LoadGenerator::start(&runtime, &cluster, "us", STREAM, EVENTS_PER_SEC, numbered_events());
    load.wait_for_ack(&runtime);

    // Add a fourth node and move replicas to it.
    let fourth_node = cluster.prepare_node("us");
    add_node(&mut cluster, &fourth_node, &[]);
    let target_node_id = cluster.node_id(&fourth_node);
    let first_node_id = cluster.node_id("us-1");
    let moved_shards: Vec<String> =
        cluster.wait_for_stable_shards("us").iter().take(3).map(ShardRow::name).collect();
    for shard in &moved_shards {
        let (from, target_node_id) = (first_node_id.to_string(), target_node_id.to_string());
        let _ = cluster
            .run_cli(&["shard", "move", "--shard", shard, "--from", &from, "--to", &target_node_id])
            .assert_success();
    }
    wait_until("the replicas are moved", WAIT_TIMEOUT, || {
        let rows = cluster.shards("us");
        let rows: Vec<_> = rows.into_iter().filter(|row| moved_shards.contains(&row.name())).collect();
        let are_all_shards_moved = rows.iter().all(|row| {
            row.members.contains(&target_node_id)
                && !row.involves_node(first_node_id)
                && !row.is_membership_changing
        });
        if are_all_shards_moved { Ok(()) } else { Err(format!("{rows:?}")) }
    });
    load.wait_for_ack(&runtime);

    // Permanently remove the first node.
    drain_and_remove(&cluster, "us-1");
    cluster.kill_with_sigkill("us-1");
    load.wait_for_ack(&runtime);
    cluster.spawn_node("us-1");
    wait_until("the node is notified and exits", WAIT_TIMEOUT, || {
        if cluster.has_exited("us-1") { Ok(()) } else { Err(cluster.log_tail("us-1")) }
    });
    let log = cluster.log_tail("us-1");
    assert!(log.contains("was permanently removed"), "{log}");
    load.wait_for_ack(&runtime);

    // Change the fourth node's addresses. The other nodes must then reach it at the new addresses.
    cluster.terminate(&fourth_node);
    cluster.reassign_ports(&fourth_node);
    let _ = cluster.run_cli_with_node_config(&["node", "add"], &fourth_node).assert_success();
    cluster.start_node(&fourth_node);
    let endpoint = cluster.endpoint(&fourth_node).to_owned();
    wait_until("the node is reachable at its new address", WAIT_TIMEOUT, || {
        let row = find_listed_node(&cluster, target_node_id);
        let is_live = row.as_ref().is_some_and(|row| row.is_live == Some(true) && row.endpoint == endpoint);
        if is_live { Ok(()) } else { Err(format!("{row:?}")) }
    });
    let _ = cluster.wait_for_stable_shards("us");
    load.wait_for_ack(&runtime);

    // Kill the second node permanently and replace it with a fifth.
    cluster.kill_with_sigkill("us-2");
    load.wait_for_ack(&runtime);
    let fifth_node = cluster.prepare_node("us");
    let dead_node_id = cluster.node_id("us-2");
    add_node(&mut cluster, &fifth_node, &["--replaces", &dead_node_id.to_string()]);
    wait_until("the dead one is out of the cluster by itself", WAIT_TIMEOUT, || {
        let row = find_listed_node(&cluster, dead_node_id);
        if row.is_none() { Ok(()) } else { Err(format!("{row:?} {:?}", cluster.shards("us"))) }
    });
    // `node remove` returns once no Raft group includes the dead node. Only then can the region tolerate the failure
    // of another node.
    let _ =
        cluster.run_cli(&["node", "remove", &dead_node_id.to_string(), "--region", "us"]).assert_success();
    load.wait_for_ack(&runtime);

    // Three nodes remain, and any one of them may fail.
    let remaining_node_ids = ["us-3", &fourth_node, &fifth_node].map(|name| cluster.node_id(name));
    for row in cluster.wait_for_stable_shards("us") {
        assert_eq!(row.members, remaining_node_ids, "{row:?}");
    }
    cluster.kill_with_sigkill(&fourth_node);
    let resume_delay = load.wait_for_ack(&runtime);
    let _ = cluster.run_cli(&["stream", "create", "with-two-of-three", "--timeout", "60s"]).assert_success();
    cluster.start_node(&fourth_node);
    let _ = cluster.wait_for_stable_shards("us");
    let acked_events = load.finish(&runtime);
    assert_stores_exactly_acked(&cluster, "us", STREAM, &acked_events);
    print_uncaptured_line(&format!(
        "node_life: two nodes of three replaced beside {} events, silent for at most {:.2?}, {resume_delay:.2?} after the last kill",
        acked_events.len(),
        longest_time_between_acks(&acked_events)
    ));
}

#[test]
fn moved_replicas_are_deleted_and_can_return() {
    let runtime = new_runtime();
    let mut cluster = TestCluster::start_with_node_count(single_region_setup(), 2);
    cluster.create_stream(STREAM, PARTITIONS);
    let _ = cluster.run_cli(&["balance", "pause", "--region", "us"]).assert_success();
    let _ = cluster.run_cli(&["region", "set-replication", "1", "--region", "us", "--yes"]).assert_success();
    let move_all_to = |name: &str| {
        let to = cluster.node_id(name);
        let rows = wait_until("each shard has one replica", WAIT_TIMEOUT, || {
            let rows = cluster.shards("us");
            let is_settled = rows.iter().all(|row| row.members.len() == 1 && !row.is_membership_changing);
            if is_settled { Ok(rows) } else { Err(format!("{rows:?}")) }
        });
        for row in rows.iter().filter(|row| row.members != [to]) {
            let command =
                format!("shard move --shard {} --from {} --to {to} --wait --yes", row.name(), row.members[0]);
            let _ = cluster.run_cli(&command.split(' ').collect::<Vec<_>>()).assert_success();
        }
    };
    let stores_events = || {
        let (_, metrics) = get(cluster.admin_url("us-1"), "/metrics").expect("the node is running");
        metrics.lines().find_map(|line| line.strip_prefix("meridian_stored_bytes ")).expect("the metric")
            != "0"
    };
    move_all_to("us-1");
    let mut load = LoadGenerator::start(&runtime, &cluster, "us", STREAM, EVENTS_PER_SEC, numbered_events());
    load.wait_for_ack(&runtime);
    move_all_to("us-2");
    assert!(stores_events());
    wait_until("us-1 deletes its replicas", WAIT_TIMEOUT, || {
        if stores_events() { Err(cluster.log_tail("us-1")) } else { Ok(()) }
    });
    move_all_to("us-1");
    let acked_events = load.finish(&runtime);
    cluster.kill_with_sigkill("us-1");
    cluster.start_node("us-1");
    assert_stores_exactly_acked(&cluster, "us", STREAM, &acked_events);
}

/// Every invalid `node add` fails with a reason and changes nothing.
#[test]
fn rejects_invalid_node_additions() {
    let mut cluster = TestCluster::start_with_node_count(single_region_setup(), 3);
    let _ = cluster.wait_for_stable_shards("us");
    let fourth_node = cluster.prepare_node("us");
    let unformatted_node_add_output = cluster.run_cli_with_node_config(&["node", "add"], &fourth_node);
    let _ = unformatted_node_add_output.assert_failed_with(&["no node data", "meridian format"]);

    let nodes_before = cluster.list_nodes("us");
    let disk_uuid = "00000000-0000-4000-8000-0000000000d4";
    let peer_address = "http://127.0.0.1:1";
    let client_address = "http://127.0.0.1:2";
    let used_address = cluster.endpoint("us-1").to_owned();
    let run_node_add = |id: &str, region: &str, disk_uuid: &str, peer_address: &str, client_address: &str| {
        let args = [
            "node",
            "add",
            id,
            "--region",
            region,
            "--disk",
            disk_uuid,
            "--peer",
            peer_address,
            "--client",
            client_address,
        ];
        cluster.run_cli(&args)
    };
    for (id, region, disk_uuid, peer_address, client_address, messages) in [
        (
            "1",
            "us",
            disk_uuid,
            peer_address,
            client_address,
            &["node 1 is registered with disk", "give it a new id"][..],
        ),
        ("0", "us", disk_uuid, peer_address, client_address, &["invalid node id", "expected 1 to 32767"]),
        ("40000", "us", disk_uuid, peer_address, client_address, &["invalid node id", "expected 1 to 32767"]),
        ("4", "sa", disk_uuid, peer_address, client_address, &["region \"sa\" does not exist", "us"]),
        ("4", "us", "nonsense", peer_address, client_address, &["disk_uuid"]),
        ("4", "us", disk_uuid, "http://127.0.0.1", client_address, &["the peer address", "has no port"]),
        (
            "4",
            "us",
            disk_uuid,
            peer_address,
            "ftp://127.0.0.1:2",
            &["the client address", "does not start with http:// or https://"],
        ),
        ("4", "us", disk_uuid, peer_address, &used_address, &["is the address of node 1"]),
        ("4", "us", disk_uuid, peer_address, peer_address, &["its own port"]),
    ] {
        let _ =
            run_node_add(id, region, disk_uuid, peer_address, client_address).assert_failed_with(messages);
        assert_eq!(
            cluster.list_nodes("us"),
            nodes_before,
            "{id} {region} {disk_uuid} {peer_address} {client_address}"
        );
    }
    let _ = cluster.run_cli(&["node", "add", "4", "--region", "us"]).assert_failed_with(&["--disk"]);

    // A node whose directory was formatted for another cluster is rejected.
    let original_config =
        std::fs::read_to_string(cluster.config_path(&fourth_node)).expect("node.toml is readable");
    cluster.edit_config(&fourth_node, |table| {
        table["cluster"]["uuid"] = "00000000-0000-4000-8000-00000000000c".into();
    });
    let _ = cluster.run_cli_with_node_config(&["format"], &fourth_node).assert_success();
    let _ = cluster
        .run_cli_with_node_config(&["node", "add"], &fourth_node)
        .assert_failed_with(&["was formatted for cluster", "this is cluster"]);
    assert_eq!(cluster.list_nodes("us"), nodes_before);
    std::fs::write(cluster.config_path(&fourth_node), original_config).expect("node.toml is writable");
    let _ = cluster
        .run_cli_with_node_config(&["node", "add"], &fourth_node)
        .assert_failed_with(&["belongs to cluster"]);

    // A node that never starts blocks nothing: it has not joined its region and can be removed.
    let _ = run_node_add("4", "us", disk_uuid, peer_address, client_address).assert_success();
    let added_node = find_listed_node(&cluster, 4).expect("the node is listed");
    assert_eq!((added_node.has_joined, added_node.is_live), (Some(false), Some(false)), "{added_node:?}");
    let other_disk_uuid = "00000000-0000-4000-8000-0000000000d5";
    let _ = run_node_add("5", "us", disk_uuid, "http://127.0.0.1:3", "http://127.0.0.1:4")
        .assert_failed_with(&["belongs to node 4"]);
    let _ = run_node_add("4", "us", other_disk_uuid, peer_address, client_address)
        .assert_failed_with(&["node 4 is registered with disk"]);
    let _ = cluster.run_cli(&["node", "remove", "4", "--region", "us"]).assert_success();
    assert_eq!(cluster.list_nodes("us"), nodes_before);
    let _ = run_node_add("4", "us", other_disk_uuid, peer_address, client_address)
        .assert_failed_with(&["node 4 was permanently removed"]);
    let _ = run_node_add("5", "us", disk_uuid, peer_address, client_address)
        .assert_failed_with(&["was permanently removed", "format an empty directory"]);
    assert_eq!(cluster.list_nodes("us"), nodes_before);
}
