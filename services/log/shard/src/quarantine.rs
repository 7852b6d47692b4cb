//! Tracks each shard's damaged applied frames, which are not served and await repair.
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
pub struct Quarantine {
    shards: Mutex<BTreeMap<ShardId, Shard>>,
    news: Notify,
}

#[derive(Debug, Default)]
struct Shard {
    damaged: SeqRanges,
    repaired: u64,
}

impl Quarantine {
    /// Quarantines a range of frames.
    pub fn add(&self, shard: ShardId, range: RangeInclusive<Seq>) {
        let mut shards = self.shards.lock();
        let damaged = &mut shards.entry(shard).or_default().damaged;
        let before = damaged.count();
        damaged.insert(range.clone());
        if damaged.count() > before {
            tracing::error!(%shard, first = %range.start(), last = %range.end(), "found damaged frames and quarantined them");
            self.news.notify_one();
        }
    }

    /// Removes a range of frames that were repaired, and counts them.
    pub fn repaired(&self, shard: ShardId, range: RangeInclusive<Seq>) {
        let mut shards = self.shards.lock();
        let held = shards.entry(shard).or_default();
        held.repaired += range.end().0 - range.start().0 + 1;
        held.damaged.remove(range);
    }

    /// Removes a range of frames that turned out to be intact.
    pub fn found_whole(&self, shard: ShardId, range: RangeInclusive<Seq>) {
        if let Some(held) = self.shards.lock().get_mut(&shard) {
            held.damaged.remove(range);
        }
    }

    /// Returns the first damaged frame of each shard that has any.
    pub fn first_of_each(&self) -> Vec<(ShardId, Seq)> {
        let shards = self.shards.lock();
        shards.iter().filter_map(|(&shard, held)| Some((shard, held.damaged.first()?))).collect()
    }

    /// Returns the first damaged frame of a shard at or after `from`.
    pub fn first_from(&self, shard: ShardId, from: Seq) -> Option<Seq> {
        self.shards.lock().get(&shard)?.damaged.first_from(from)
    }

    /// Returns the number of damaged frames of a shard, and the number repaired since startup.
    pub fn counts(&self, shard: ShardId) -> (u64, u64) {
        self.shards.lock().get(&shard).map_or((0, 0), |held| (held.damaged.count(), held.repaired))
    }

    /// Waits until a frame is newly quarantined.
    pub async fn news(&self) {
        self.news.notified().await;
    }
}
