//! Simulates a node that crashes while two rounds of volume writes (each one write and one fsync) are in progress at
//! once.

use std::collections::BTreeMap;

use meridian_storage::{Volume, VolumeEntry};
use meridian_types::ShardId;
use rand::RngExt as _;
use rand::rngs::Xoshiro256PlusPlus as Rng;

use crate::check::reference::ReferenceLog;
use crate::check::stored::StoredLog;
use crate::node::Node;
use crate::topology::{FIRST_TOPOLOGY_SEED, seed_changes_topology};

/// Returns whether a seed's crashes can have two write rounds in flight. Only high seeds with a fixed topology can.
pub(super) fn seed_overlaps_write_rounds(seed: u64) -> bool {
    seed >= FIRST_TOPOLOGY_SEED && !seed_changes_topology(seed)
}

/// Writes two or more entries as two rounds in flight, and crashes the disk at some step. A round that the volume
/// reports as synced must survive.
pub(super) fn crash_during_two_write_rounds(
    node: &mut Node,
    volume: &mut Volume,
    entries: &[VolumeEntry],
    reference: &ReferenceLog,
    rng: &mut Rng,
) {
    let (first, second) = entries.split_at(rng.random_range(1..entries.len()));
    let apply = |logs: &mut BTreeMap<ShardId, StoredLog>, entries: &[VolumeEntry]| {
        for entry in entries {
            logs.entry(entry.shard()).or_default().apply(entry, reference);
        }
    };
    node.logs_with_first_unfinished_round = node.stored_logs.clone();
    apply(&mut node.logs_with_first_unfinished_round, first);
    let Ok(first_write) = volume.begin_round(first) else { return };
    let mut writes = vec![first_write];
    if volume.can_start_overlapping_round(second.iter().map(VolumeEntry::encoded_len).sum()) {
        writes.extend(volume.begin_round(second).ok());
    }
    if rng.random_bool(0.7) {
        writes.reverse();
    }
    node.disk.crash_at_operation(node.disk.op_count() + rng.random_range(1..=5));
    let mut unsynced_rounds = [first, second].into_iter();
    for mut write in writes {
        write.run();
        let _ = volume.end_round(write);
        while let Ok(Some(_)) = volume.take_synced_round() {
            apply(&mut node.stored_logs, unsynced_rounds.next().unwrap_or_default());
        }
    }
    if unsynced_rounds.len() < 2 {
        node.logs_with_first_unfinished_round.clear();
    }
}
