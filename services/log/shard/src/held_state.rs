//! Holds dead frames of state rows until every region has mirrored them.
//!
//! A mirror that skipped such a frame would lack its rows until it received the frames that replace them. If the origin
//! failed in between, a failover could continue from that mirror, without state that another region had confirmed.
//!
//! Compaction moves a held frame like a live one. The frame counts as dead again once its hold ends.

use meridian_storage::FrameLocation;
use meridian_storage::compaction::CompactionStep;
use meridian_storage::index::{Index, IndexError};
use meridian_types::{Seq, ShardId, Timestamp};

use crate::RetentionHolds;

impl RetentionHolds {
    /// Returns the seq after which compaction must retain a shard's dead frames of state rows.
    pub(crate) fn state_held_after(&self, shard: ShardId) -> Seq {
        let has_room = self.held_state.lock().bytes < self.max_held_bytes();
        if has_room { self.state_released_through(shard) } else { Seq(u64::MAX) }
    }

    fn state_released_through(&self, shard: ShardId) -> Seq {
        let mirrored_seq = self.mirrored_seq(shard).filter(|_| !self.is_disk_full());
        let erased_seq = self.held_state.lock().erased_through.get(&shard).copied();
        mirrored_seq.unwrap_or(Seq(u64::MAX)).max(erased_seq.unwrap_or_default())
    }

    /// Ends the hold on a shard's frames up to `seq` for good. Returns false if a region has not mirrored them yet.
    pub(crate) fn end_state_hold(&self, shard: ShardId, seq: Seq) -> bool {
        let is_mirrored = self.mirrored_seq(shard).is_none_or(|mirrored_seq| mirrored_seq >= seq);
        self.held_state.lock().erased_through.extend(is_mirrored.then_some((shard, seq)));
        is_mirrored
    }

    /// Applies a compaction step whose entries are synced at `locations`, and notes where its held frames now are.
    pub(crate) fn apply_compaction_step(
        &self,
        index: &Index,
        step: CompactionStep,
        locations: &[Option<FrameLocation>],
        now: Timestamp,
    ) -> Result<(), IndexError> {
        let (shard, held_frames) = (step.shard, step.held_frames(locations));
        let result = step.into_result(locations);
        index.record_held_frames(shard, result.file_number, &held_frames)?;
        self.held_state.lock().bytes += held_frames.iter().map(|(_, to)| u64::from(to.len)).sum::<u64>();
        index.apply_compaction(shard, &result, now)
    }

    /// Counts the frames whose hold has ended as dead.
    pub(crate) fn release_state_frames(&self, index: &Index, now: Timestamp) -> Result<(), IndexError> {
        let bytes = index.release_held_frames(|shard| self.state_released_through(shard), now)?;
        self.held_state.lock().bytes = bytes;
        Ok(())
    }
}
