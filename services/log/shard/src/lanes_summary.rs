//! Tracks the totals of a shard's lanes while the shard is opened, without scanning the index at each
//! checkpoint. A compacted log can have millions of checkpoints.

use std::collections::BTreeMap;

use meridian_storage::FrameKind;
use meridian_storage::index::{FrameIndexUpdate, LaneState, SkippedDataTotals};
use meridian_types::{Lane, Offset, Partition, StreamId};

use crate::ShardTotals;

#[derive(Default)]
pub(crate) struct ShardLanesSummary {
    /// The ends of the lanes in the index, before any frame is replayed.
    pub next_offsets: BTreeMap<(StreamId, Partition), Offset>,
    pub totals: ShardTotals,
}

impl ShardLanesSummary {
    pub fn add(&mut self, lane: Lane, state: &LaneState) {
        self.next_offsets.insert((lane.stream, lane.partition), state.end_offset);
        self.totals.event_count += state.total_events;
        self.totals.payload_bytes += state.total_bytes;
    }

    pub fn add_frames(&mut self, frames: &[FrameIndexUpdate]) {
        for header in
            frames.iter().map(|frame| &frame.header).filter(|header| header.kind == FrameKind::Events)
        {
            self.totals.event_count += u64::from(header.event_count);
            self.totals.payload_bytes += u64::from(header.original().payload_bytes());
        }
    }

    pub fn add_checkpoint(&mut self, skipped: SkippedDataTotals) {
        self.totals.event_count += skipped.skipped_events;
        self.totals.payload_bytes += skipped.skipped_bytes;
    }
}
