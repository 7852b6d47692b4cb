//! Records when this region's shards received their frames, to estimate the age of events that are not yet mirrored.
//! The times come from a steady clock, so ages do not jump when the system clock is corrected.

use std::collections::BTreeMap;

use meridian_mirror::FrameAgeEstimator;
use meridian_shard::ShardHandle;
use meridian_types::{Clock as _, ShardId, SteadyClock, Timestamp};
use parking_lot::Mutex;

/// The frame arrival times of each shard.
#[derive(Debug, Default)]
pub struct FrameAgesByShard {
    clock: SteadyClock,
    frame_ages: Mutex<BTreeMap<ShardId, FrameAgeEstimator>>,
}

impl FrameAgesByShard {
    /// Samples a replica's applied position, once it has caught up with everything that its region acknowledged.
    pub fn sample_applied_seq(&self, shard: &ShardHandle) {
        let progress = shard.progress();
        let mut frame_ages = self.frame_ages.lock();
        if progress.is_caught_up || frame_ages.contains_key(&shard.id) {
            frame_ages.entry(shard.id).or_default().record_log_end(progress.applied_seq, self.clock.now());
        }
    }

    /// Returns the recorded frame ages of a shard.
    pub fn get(&self, shard: ShardId) -> FrameAgeEstimator {
        self.frame_ages.lock().get(&shard).cloned().unwrap_or_default()
    }

    /// Returns the current time on the [`SteadyClock`] that measures the frame ages.
    pub fn now(&self) -> Timestamp {
        self.clock.now()
    }
}
