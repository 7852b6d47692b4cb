//! Tests of spreading replicas over zones. Each character of a layout is a node's zone, or `-` for none.

use meridian_metadata::zones::NodeZone;
use meridian_types::ZoneName;
use rand::RngExt as _;

use super::property::{clear_all_faults, inject_fault};
use super::sim_cluster::{STEP_MS, SimCluster};
use super::*;
use crate::zone_repair::MAX_CONCURRENT_ZONE_REPAIRS;

fn set_zones(placement: &mut Placement, layout: &str) {
    for (node, zone) in (1..).map(NodeId).zip(layout.chars()) {
        let report = NodeZone { node, zone: ZoneName::new(zone).ok() };
        placement.apply_change(PlacementChange::SetNodeZone(report)).unwrap();
    }
}

#[track_caller]
fn assert_zone_count(placement: &Placement, expected: usize, context: &str) {
    for (shard, row) in placement.shards() {
        let zones: std::collections::BTreeSet<_> =
            row.members.iter().map(|node| placement.zones().of(*node)).collect();
        assert_eq!((row.members.len(), zones.len()), (3, expected), "{context}: {shard} has {row:?}");
    }
}

fn zoned_cluster(seed: u64, layout: &str, shards: u16) -> SimCluster {
    let mut cluster = SimCluster::new(seed, layout.len() as u32, shards);
    set_zones(&mut cluster.placement, layout);
    cluster.replace_driver(false);
    cluster
}

fn run_for_ms(cluster: &mut SimCluster, duration_ms: u64) {
    (0..duration_ms / STEP_MS).for_each(|_| cluster.step());
}

fn crash_nodes(cluster: &mut SimCluster, nodes: &[u32]) {
    nodes.iter().for_each(|node| cluster.crash(NodeId(*node)));
    if cluster.drivers.is_empty() {
        cluster.replace_driver(false);
    }
}

fn move_replica(from: u32, to: u32) -> PlacementChange {
    PlacementChange::MoveReplica { shard: shard(0), from_node: NodeId(from), to_node: NodeId(to) }
}

#[test]
fn new_shards_use_as_many_zones_as_possible() {
    for (layout, zone_count) in [("aabbcc", 3), ("aaaabc", 3), ("aaabbb", 2), ("aaaaaa", 1)] {
        let mut harness = Harness::new(6);
        set_zones(&mut harness.placement, layout);
        harness.heartbeat_all();
        harness.step(DriverInput::DesiredShards((0..32).map(shard).collect()));
        assert_eq!(harness.placement.shards().count(), 32);
        assert_zone_count(&harness.placement, zone_count, layout);
    }
}

#[test]
fn repair_starts_only_if_it_improves_the_spread() {
    for (layout, learner) in
        [("aabbc", Some(5)), ("aaaba", Some(4)), ("aabbb", None), ("aab--", None), ("ab-cc", None)]
    {
        let mut harness = Harness::with_leader(5, &[1, 2, 3], 1);
        set_zones(&mut harness.placement, layout);
        harness.heartbeat_all();
        assert_eq!(harness.shard_row().learner, learner.map(NodeId), "{layout}");
    }
}

#[test]
fn full_disk_ends_a_copy_and_leaves_the_members() {
    let mut harness = Harness::with_leader(5, &[1, 2, 3], 1);
    set_zones(&mut harness.placement, "aabcc");
    harness.heartbeat_all();
    for _ in 0..2 {
        let learner = harness.shard_row().learner.expect("a node of zone c has space");
        harness.disk_full_nodes.push(learner.0);
        harness.heartbeat_all();
    }
    assert_eq!((harness.shard_row().learner, &harness.shard_row().members), (None, &node_ids(&[1, 2, 3])));
}

#[test]
fn drains_and_moves_keep_the_spread() {
    for (change, learner) in [
        (PlacementChange::DrainNode { node: NodeId(2) }, Some(5)),
        (PlacementChange::DrainNode { node: NodeId(3) }, Some(6)),
        (move_replica(2, 5), Some(5)),
        (move_replica(2, 4), None),
        (move_replica(2, 7), None),
    ] {
        let mut harness = Harness::with_leader(7, &[1, 2, 3], 1);
        set_zones(&mut harness.placement, "abcabc-");
        harness.apply(change.clone());
        harness.heartbeat_all();
        assert_eq!(harness.shard_row().learner, learner.map(NodeId), "{change:?}");
    }
}

#[test]
fn repair_is_rate_limited_and_repeats_when_a_zone_returns() {
    let mut cluster = zoned_cluster(1, "aabbcc", 8);
    for _ in 0..10_000 / STEP_MS {
        cluster.step();
        let rows = || cluster.placement.shards().map(|(_, row)| row);
        assert!(rows().filter(|row| row.learner.is_some()).count() <= MAX_CONCURRENT_ZONE_REPAIRS);
        assert!(rows().all(|row| row.members.len() >= 3));
    }
    assert_zone_count(&cluster.placement, 3, "after the repair");
    assert_eq!(cluster.set_change_count, 2 * 8, "each shard needs one move");
    crash_nodes(&mut cluster, &[5, 6]);
    run_for_ms(&mut cluster, 8_000);
    assert_zone_count(&cluster.placement, 2, "without zone c");
    clear_all_faults(&mut cluster);
    run_for_ms(&mut cluster, 10_000);
    assert_zone_count(&cluster.placement, 3, "after its return");
}

#[test]
fn shard_commits_after_losing_a_zone_at_any_step_of_a_move() {
    let mut stages = std::collections::BTreeSet::new();
    for seed in 0..120 {
        let mut cluster = zoned_cluster(seed, "abcabc", 1);
        cluster.config.dead_member_replacement_delay = Duration::from_secs(300);
        cluster.replace_driver(false);
        run_for_ms(&mut cluster, 1_000);
        let from = cluster.placement.shard(shard(0)).unwrap().members[seed as usize % 3].0;
        let to = (from + 2) % 6 + 1;
        cluster.placement.apply_change(move_replica(from, to)).unwrap();
        run_for_ms(&mut cluster, seed * STEP_MS);
        let row = cluster.placement.shard(shard(0)).unwrap();
        stages.insert((row.members.len(), row.previous_members.is_some()));
        crash_nodes(&mut cluster, &[from, to]);
        run_for_ms(&mut cluster, 5_000);
        let committed = cluster.committed_logs[&shard(0)].len();
        run_for_ms(&mut cluster, 2_000);
        let row = cluster.placement.shard(shard(0));
        assert!(cluster.committed_logs[&shard(0)].len() > committed, "seed {seed}: {row:?}");
    }
    assert_eq!(stages.len(), 4, "{stages:?}");
}

#[test]
fn repair_is_safe_and_settles_under_faults_and_zone_changes() {
    for seed in 0..100 {
        let mut cluster = zoned_cluster(seed, "aabbc", 2);
        for _ in 0..8_000 / STEP_MS {
            if cluster.rng.random_ratio(1, 10) {
                inject_fault(&mut cluster);
            }
            if cluster.rng.random_ratio(1, 100) {
                let index: usize = cluster.rng.random_range(0..3);
                set_zones(&mut cluster.placement, ["abcab", "caaab", "aabbc"][index]);
            }
            cluster.step();
        }
        clear_all_faults(&mut cluster);
        let undrains = (1..=5).map(|node| PlacementChange::UndrainNode { node: NodeId(node) });
        for change in undrains.chain([PlacementChange::SetReplicationFactor { replicas: 3 }]) {
            cluster.placement.apply_change(change).unwrap();
        }
        run_for_ms(&mut cluster, 10_000);
        let change_count = cluster.set_change_count;
        run_for_ms(&mut cluster, 2_000);
        assert_eq!(
            (cluster.check_leaders(), cluster.set_change_count),
            (Ok(()), change_count),
            "seed {seed}"
        );
        assert_zone_count(&cluster.placement, 3, &format!("seed {seed}"));
    }
}
