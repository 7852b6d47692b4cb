//! Checks that the planned removal of a region, from the cluster or from a stream, loses no events. Once the removal
//! finishes, another region must have every event that the removed region committed, and the removed region must commit
//! no more.

use std::collections::BTreeSet;

use meridian_storage::{Frame, FrameKind};
use meridian_types::{Seq, ShardId};

use super::reference::ReferenceLog;

/// Tracks the shards whose origin has left as planned.
#[derive(Debug, Default)]
pub struct RegionDepartureChecker {
    departed_origin_shards: BTreeSet<ShardId>,
}

impl RegionDepartureChecker {
    /// Records that the origin of `shard` has left, and checks that `remaining_seq`, up to which the remaining regions
    /// have synced the shard, covers every event. Returns the seq of the shard's last event.
    pub fn check_no_events_lost(
        &mut self,
        reference: &ReferenceLog,
        shard: ShardId,
        remaining_seq: Seq,
    ) -> Result<Seq, String> {
        self.departed_origin_shards.insert(shard);
        let last_events = reference.log(shard).iter().rfind(|frame| frame.header.kind == FrameKind::Events);
        let last_seq = last_events.map_or(Seq::ZERO, |frame| frame.header.seq);
        if remaining_seq >= last_seq {
            return Ok(last_seq);
        }
        Err(format!(
            "the origin of shard {shard} has left with events up to frame {last_seq}, but the other regions have \
             only {remaining_seq} frames"
        ))
    }

    pub fn check_no_commit_after_departure(&self, frame: &Frame) -> Result<(), String> {
        let (shard, seq) = (frame.header.shard_id(), frame.header.seq);
        if frame.header.kind == FrameKind::Events && self.departed_origin_shards.contains(&shard) {
            return Err(format!(
                "events are committed as frame {seq} of shard {shard}, after its origin has left"
            ));
        }
        Ok(())
    }
}
