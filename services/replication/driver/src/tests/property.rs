//! Seeded fault injection on the simulated cluster. Checks that each epoch has one leader, that leaders have all
//! committed frames, and that every shard eventually has a leader.

use rand::RngExt as _;

use super::sim_cluster::{STEP_MS, SimCluster};
use super::*;

const SEED_COUNT: u64 = 400;

/// Injects one random fault or operator action. Called about every 100 ms.
pub(super) fn inject_fault(cluster: &mut SimCluster) {
    let node_count = cluster.nodes.len() as u32;
    let node = NodeId(cluster.rng.random_range(1..=node_count));
    let other_node = NodeId(cluster.rng.random_range(1..=node_count));
    match cluster.rng.random_range(0..17) {
        0 | 1 => cluster.crash(node),
        2..=5 => {
            let should_damage_logs = cluster.rng.random_ratio(1, 4);
            cluster.restart(node, should_damage_logs);
        }
        6 => {
            cluster.cut_links.insert((node, other_node));
        }
        7 | 8 => cluster.cut_links.clear(),
        9 => {
            let keep_old_driver = cluster.rng.random();
            cluster.replace_driver(keep_old_driver);
        }
        10 => cluster.max_delay_ms = cluster.rng.random_range(0..150),
        11 => cluster.loss_percent = cluster.rng.random_range(0..15),
        12 => {
            let _ = cluster.placement.apply_change(PlacementChange::DrainNode { node });
        }
        13 => {
            let _ = cluster.placement.apply_change(PlacementChange::UndrainNode { node });
        }
        14 => {
            let shard_count = cluster.placement.shards().count() as u16;
            let shard = shard(cluster.rng.random_range(0..shard_count));
            let _ = cluster.placement.apply_change(PlacementChange::MoveReplica {
                shard,
                from_node: node,
                to_node: other_node,
            });
        }
        15 => {
            let replica_count = cluster.rng.random_range(1..=3);
            let _ = cluster
                .placement
                .apply_change(PlacementChange::SetReplicationFactor { replicas: replica_count });
        }
        _ => cluster.repair_logs(),
    }
    if cluster.drivers.is_empty() {
        cluster.replace_driver(false);
    }
}

pub(super) fn clear_all_faults(cluster: &mut SimCluster) {
    cluster.cut_links.clear();
    (cluster.loss_percent, cluster.max_delay_ms) = (0, 10);
    cluster.repair_logs();
    for node in cluster.nodes.keys().copied().collect::<Vec<_>>() {
        cluster.restart(node, false);
    }
    cluster.replace_driver(false);
}

/// Runs one seed and returns the number of elections and of replica set changes.
fn run_seed(seed: u64) -> (usize, usize) {
    let nodes = 3 + (seed % 3) as u32;
    let mut cluster = SimCluster::new(seed, nodes, 2);
    cluster.replace_driver(false);
    for _ in 0..8_000 / STEP_MS {
        if cluster.rng.random_ratio(1, 10) {
            inject_fault(&mut cluster);
        }
        cluster.step();
    }
    clear_all_faults(&mut cluster);
    for _ in 0..10_000 / STEP_MS {
        cluster.step();
    }
    if let Err(reason) = cluster.check_leaders() {
        panic!("seed {seed}: {reason}");
    }
    let epochs_begun = cluster.begun_epoch_count;
    for _ in 0..3_000 / STEP_MS {
        cluster.step();
    }
    assert_eq!(cluster.begun_epoch_count, epochs_begun, "seed {seed}: epochs begin although nothing happens");
    (cluster.election_count, cluster.set_change_count)
}

#[test]
fn elections_are_safe_and_live_under_faults() {
    let mut election_and_change_counts = (0, 0);
    for seed in 0..SEED_COUNT {
        let run = std::panic::catch_unwind(|| run_seed(seed));
        let (elections, changes) = run.unwrap_or_else(|_| panic!("seed {seed} fails"));
        election_and_change_counts =
            (election_and_change_counts.0 + elections, election_and_change_counts.1 + changes);
    }
    assert!(
        election_and_change_counts.0 > 8 * SEED_COUNT as usize
            && election_and_change_counts.1 > SEED_COUNT as usize,
        "too little happened: {election_and_change_counts:?}"
    );
}

/// Node 1's outgoing links are cut, so it receives messages but its heartbeats are lost. It must not be elected
/// repeatedly.
#[test]
fn one_way_partition_causes_few_elections() {
    for seed in 0..20 {
        let mut cluster = SimCluster::new(seed, 3, 2);
        cluster.replace_driver(false);
        for _ in 0..2_000 / STEP_MS {
            cluster.step();
        }
        let epoch_count_before = cluster.begun_epoch_count;
        for other_node in [2, 3] {
            cluster.cut_links.insert((NodeId(1), NodeId(other_node)));
        }
        for _ in 0..30_000 / STEP_MS {
            cluster.step();
        }
        assert!(
            cluster.begun_epoch_count - epoch_count_before <= 4,
            "seed {seed}: {} epochs in 30 s",
            cluster.begun_epoch_count - epoch_count_before
        );
    }
}

#[test]
fn same_seed_gives_same_run() {
    assert_eq!(run_seed(7), run_seed(7));
}
