//! When this region's shards grew, by a steady clock: the age of their events must not jump when the system clock is
//! corrected.

use std::collections::BTreeMap;

use meridian_mirror::FrameAges;
use meridian_shard::ShardHandle;
use meridian_types::{Clock as _, ShardId, SteadyClock, Timestamp};
use parking_lot::Mutex;

/// See the module.
#[derive(Debug, Default)]
pub struct ShardAges {
    clock: SteadyClock,
    births: Mutex<BTreeMap<ShardId, FrameAges>>,
}

impl ShardAges {
    /// Notes how long a replica is, once it has all that its region has acknowledged.
    pub fn look(&self, shard: &ShardHandle) {
        let progress = shard.progress();
        let mut births = self.births.lock();
        if progress.level || births.contains_key(&shard.id) {
            births.entry(shard.id).or_default().seen(progress.applied, self.clock.now());
        }
    }

    /// What is known of a shard.
    pub fn of(&self, shard: ShardId) -> FrameAges {
        self.births.lock().get(&shard).cloned().unwrap_or_default()
    }

    /// The steady clock's time.
    pub fn now(&self) -> Timestamp {
        self.clock.now()
    }
}
