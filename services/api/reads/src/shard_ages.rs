//! Records when this region's shards received their frames. A steady clock is used, so that event ages do not jump when
//! the system clock is corrected.

use std::collections::BTreeMap;

use meridian_mirror::FrameAges;
use meridian_shard::ShardHandle;
use meridian_types::{Clock as _, ShardId, SteadyClock, Timestamp};
use parking_lot::Mutex;

/// The frame arrival times of each shard.
#[derive(Debug, Default)]
pub struct ShardAges {
    clock: SteadyClock,
    births: Mutex<BTreeMap<ShardId, FrameAges>>,
}

impl ShardAges {
    /// Samples a replica's applied position, once it has caught up with everything that its region acknowledged.
    pub fn look(&self, shard: &ShardHandle) {
        let progress = shard.progress();
        let mut births = self.births.lock();
        if progress.level || births.contains_key(&shard.id) {
            births.entry(shard.id).or_default().seen(progress.applied, self.clock.now());
        }
    }

    /// Returns the recorded frame ages of a shard.
    pub fn of(&self, shard: ShardId) -> FrameAges {
        self.births.lock().get(&shard).cloned().unwrap_or_default()
    }

    /// The steady clock's time.
    pub fn now(&self) -> Timestamp {
        self.clock.now()
    }
}
