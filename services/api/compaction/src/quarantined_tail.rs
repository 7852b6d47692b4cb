//! Erases the writes that a failover domain's earlier home stored past its cut. The horizon covers them, but no scan reads them.

use std::ops::Range;

use meridian_batch::BatchView;
use meridian_shard::{LaneCompaction, LogReader, ReadError};
use meridian_types::{Lane, Offset, Timestamp};

use crate::lane_scan::BYTES_PER_READ;

/// Returns the compaction that removes the events in `tail`, if any are left. Blocks.
///
/// Markers stay, because they can end transactions from before the cut. So do events after `newest_event_time`, which a
/// rolled-back origin can write at the same offsets.
pub(crate) fn plan_tail_erasure(
    reader: &LogReader,
    lane: Lane,
    tail: Range<Offset>,
    newest_event_time: Timestamp,
) -> Result<Option<LaneCompaction>, ReadError> {
    let (mut next, mut untouched, mut has_events) = (tail.start, Vec::new(), false);
    while next < tail.end {
        let frames = reader.lane_frames(lane, next, BYTES_PER_READ)?.frames;
        let Some(last) = frames.last() else { break };
        next = last.header.next_offset();
        for frame in frames.iter().filter(|frame| frame.header.base_offset < tail.end) {
            let view = BatchView::new(&frame.payload).ok();
            if view.as_ref().is_some_and(BatchView::is_control)
                || frame.header.event_hlc().time() > newest_event_time
            {
                untouched.push(frame.header.base_offset..frame.header.next_offset());
            } else {
                has_events |= view.is_none_or(|view| view.records_count() > 0);
            }
        }
    }
    untouched.push(Offset::ZERO..tail.start);
    Ok(has_events.then(|| LaneCompaction {
        lane,
        before: tail.end,
        survivors: Default::default(),
        untouched,
    }))
}
