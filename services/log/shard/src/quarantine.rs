//! The quarantine: a list of each shard's applied frames that are damaged on disk. These frames are not served until
//! they are repaired.
//!
//! Recovery and failed reads add frames. The state is only in memory: unrepaired damage is detected again after a
//! restart.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use meridian_storage::SeqRanges;
use meridian_types::{Seq, ShardId};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The damaged frames of all shards on a node.
#[derive(Debug, Default)]
pub struct FrameQuarantine {
    damage_by_shard: Mutex<BTreeMap<ShardId, ShardDamage>>,
    damage_found_signal: Notify,
}

#[derive(Debug, Default)]
struct ShardDamage {
    damaged_seqs: SeqRanges,
    repaired_count: u64,
}

impl FrameQuarantine {
    /// Quarantines a range of frames.
    pub fn add(&self, shard: ShardId, range: RangeInclusive<Seq>) {
        let mut shards = self.damage_by_shard.lock();
        let damaged_seqs = &mut shards.entry(shard).or_default().damaged_seqs;
        let previous_damaged_count = damaged_seqs.count();
        damaged_seqs.insert(range.clone());
        if damaged_seqs.count() > previous_damaged_count {
            tracing::error!(%shard, first = %range.start(), last = %range.end(), "found damaged frames and quarantined them");
            self.damage_found_signal.notify_one();
        }
    }

    /// Removes a range of frames that were repaired, and counts them.
    pub fn mark_repaired(&self, shard: ShardId, range: RangeInclusive<Seq>) {
        let mut shards = self.damage_by_shard.lock();
        let shard_damage = shards.entry(shard).or_default();
        shard_damage.repaired_count += range.end().0 - range.start().0 + 1;
        shard_damage.damaged_seqs.remove(range);
    }

    /// Releases a range of frames from quarantine, because the frames turned out to be intact.
    pub fn mark_intact(&self, shard: ShardId, range: RangeInclusive<Seq>) {
        if let Some(shard_damage) = self.damage_by_shard.lock().get_mut(&shard) {
            shard_damage.damaged_seqs.remove(range);
        }
    }

    /// Returns the first damaged frame of each shard that has any.
    pub fn first_damaged_seq_per_shard(&self) -> Vec<(ShardId, Seq)> {
        let shards = self.damage_by_shard.lock();
        shards
            .iter()
            .filter_map(|(&shard, shard_damage)| Some((shard, shard_damage.damaged_seqs.first()?)))
            .collect()
    }

    /// Returns the first damaged frame of a shard at or after `from`.
    pub fn first_damaged_seq_from(&self, shard: ShardId, from: Seq) -> Option<Seq> {
        self.damage_by_shard.lock().get(&shard)?.damaged_seqs.first_at_or_after(from)
    }

    /// Returns the number of damaged frames of a shard, and the number repaired since startup.
    pub fn damaged_and_repaired_counts(&self, shard: ShardId) -> (u64, u64) {
        self.damage_by_shard
            .lock()
            .get(&shard)
            .map_or((0, 0), |shard_damage| (shard_damage.damaged_seqs.count(), shard_damage.repaired_count))
    }

    /// Waits until a frame is newly quarantined.
    pub async fn wait_for_damage(&self) {
        self.damage_found_signal.notified().await;
    }
}
