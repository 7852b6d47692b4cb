//! Withholds old events from a region that was added with a limited history. The region gets checkpoints in their place,
//! as if retention had deleted them.

use std::collections::BTreeSet;

use meridian_shard::replace_with_checkpoints;
use meridian_storage::{Frame, FrameHeader, FrameKind};
use meridian_types::{Hlc, Origin, RegionId, StreamId, TenantId, Timestamp};

/// The time from which a region copies the other regions' events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryLimit {
    pub region: RegionId,
    pub copy_history_from: Timestamp,
    /// Streams that are sent in full, because an old event can be the latest of its key.
    pub compact_only_streams: BTreeSet<StreamId>,
}

impl HistoryLimit {
    pub fn new(region: RegionId, copy_history_from: Timestamp) -> Self {
        Self { region, copy_history_from, compact_only_streams: BTreeSet::new() }
    }

    /// Whether the history limit excludes the events that `origin` received from `tenant` at `hlc`. The system tenant's
    /// events are never excluded, because invoices are computed from the whole usage log.
    pub fn excludes(&self, origin: Origin, tenant: TenantId, hlc: Hlc) -> bool {
        hlc.time() < self.copy_history_from && tenant != TenantId::SYSTEM && origin.region != self.region
    }

    /// Replaces each run of excluded frames among the consecutive `frames` with a checkpoint. The state of groups and
    /// queues is never replaced, nor are the events of compact-only streams.
    pub fn replace_excluded_frames(&self, frames: Vec<Frame>) -> Vec<Frame> {
        replace_with_checkpoints(frames, |header: &FrameHeader| {
            header.kind == FrameKind::Events
                && [header.origin, header.lane().origin].into_iter().all(|origin| self.excludes(origin, header.tenant, header.received_hlc()))
                // A checkpoint deletes its lane's earlier events, which can be newer than a gap's HLC.
                && !header.is_gap()
                && !self.compact_only_streams.contains(&header.stream)
        })
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::Offset;

    use super::*;
    use crate::frames::are_frames_contiguous;
    use crate::tests_support::{build_log, test_shard_id};

    #[test]
    fn replaces_only_old_user_events_of_other_regions() {
        let mut log = build_log(test_shard_id(0), 1, 7, 10);
        // Frame 3 holds no events, and frame 5 belongs to the system tenant.
        for (offset, index) in (0..).zip([0_usize, 1, 3, 4, 5, 6]) {
            let header = &mut log[index].header;
            (header.kind, header.event_count, header.base_offset) = (FrameKind::Events, 1, Offset(offset));
        }
        log[4].header.tenant = TenantId::SYSTEM;
        let limit = HistoryLimit::new(RegionId(2), log[6].header.hlc.time());
        let frames = limit.replace_excluded_frames(log.clone());
        let is_checkpoint = |frame: &Frame| frame.header.kind == FrameKind::Checkpoint;
        let shape: Vec<_> =
            frames.iter().map(|frame| (frame.header.last_seq().0, is_checkpoint(frame))).collect();
        assert_eq!(shape, [(2, true), (3, false), (4, true), (5, false), (6, true), (7, false)]);
        assert!(are_frames_contiguous(&frames, test_shard_id(0), log[0].header.seq));
        assert_eq!(frames[4].header.chain_hash, log[5].header.chain_hash);
        let table_limit = HistoryLimit { compact_only_streams: [log[0].header.stream].into(), ..limit };
        assert!(!table_limit.replace_excluded_frames(log.clone()).iter().any(is_checkpoint));
        let origin_limit = HistoryLimit { region: RegionId(1), ..limit };
        assert!(
            !origin_limit.replace_excluded_frames(log).iter().any(is_checkpoint),
            "a restored region needs all its own events"
        );
    }
}
