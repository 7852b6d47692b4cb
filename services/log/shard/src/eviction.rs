//! Decides which of a replica's events may be evicted, because the region's bucket holds them.
//!
//! An eviction is an ordinary trim of the local replica. It never removes an event that is not uploaded, or that a
//! region without a bucket has yet to mirror.

use std::ops::Range;

use meridian_batch::BatchView;
use meridian_storage::index::LaneState;
use meridian_types::settings::TieringPolicy;
use meridian_types::{Hlc, Lane, Offset, Seq};

use crate::read::{LogReader, ReadError};
use crate::retention_holds::first_offset_after_seq;

/// The limits on the eviction of one lane.
#[derive(Clone, Debug)]
pub struct LaneEviction {
    pub policy: TieringPolicy,
    /// The ascending ranges that are in the bucket, or have expired there.
    pub uploaded: Vec<Range<Offset>>,
    /// The HLC of the last uploaded batch.
    pub last_hlc: Hlc,
    /// The last frame that every region without a bucket has mirrored.
    pub max_seq: Seq,
}

impl LaneEviction {
    /// Returns the end of the longest prefix of `wanted` that may be evicted. All earlier offsets must be deleted or
    /// expired.
    ///
    /// # Errors
    /// Fails if the index or a frame cannot be read.
    pub fn evictable_end(
        &self,
        reader: &LogReader,
        lane: Lane,
        state: &LaneState,
        wanted: Range<Offset>,
    ) -> Result<Offset, ReadError> {
        let (index, start) = (reader.index(), wanted.start);
        let mut end = start;
        for range in self.uploaded.iter().filter(|range| start < range.end && range.start < wanted.end) {
            if has_events(reader, lane, end..range.start)? {
                break;
            }
            end = range.end.min(wanted.end).min(state.end_offset);
        }
        if end <= start {
            return Ok(start);
        }
        // An empty lane forgets its open transactions, and the markers whose duplicates it must ignore.
        if end == state.end_offset && index.lane_has_transactions(lane)? {
            end = Offset(end.0 - 1);
        }
        end = first_offset_after_seq(index, lane, start..end, self.max_seq)?;
        // An origin that was rolled back uses the uploaded offsets again, for newer events.
        if state.last_hlc > self.last_hlc
            && let Some(seq) = last_seq_in(reader, lane, start..end)?
            && reader.frame_header(state.shard, seq)?.is_none_or(|last| last.event_hlc() > self.last_hlc)
        {
            return Ok(start);
        }
        Ok(end)
    }
}

/// Markers do not count, because a restored backup stores one for each of its gaps.
fn has_events(reader: &LogReader, lane: Lane, mut offsets: Range<Offset>) -> Result<bool, ReadError> {
    while !offsets.is_empty()
        && let Some(frame) = reader.lane_frames(lane, offsets.start, 1)?.frames.pop()
        && frame.header.base_offset < offsets.end
    {
        if !BatchView::new(&frame.payload).is_ok_and(|batch| batch.is_control()) {
            return Ok(true);
        }
        offsets.start = frame.header.next_offset();
    }
    Ok(false)
}

/// Returns the last stored frame that has any of `offsets`, which may end in a hole or a gap.
fn last_seq_in(reader: &LogReader, lane: Lane, offsets: Range<Offset>) -> Result<Option<Seq>, ReadError> {
    let (mut low, mut high, mut last_seq) = (offsets.start.0, offsets.end.0, None);
    let mut probe = high.saturating_sub(1);
    while low < high {
        match reader.index().read_lane(lane, Offset(probe), 1)?.pop() {
            Some(frame) if frame.base_offset < offsets.end => {
                (low, last_seq) = (frame.next_offset().0, Some(frame.seq));
            }
            _ => high = probe,
        }
        probe = low.midpoint(high);
    }
    Ok(last_seq)
}
