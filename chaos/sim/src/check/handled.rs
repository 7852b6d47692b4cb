//! Checks the progress of a consumer group or work queue (invariant 9): no event is skipped, the cursor never passes an
//! unhandled event, and acknowledged commits are never lost.

use std::collections::{BTreeMap, BTreeSet};

use meridian_coordination::queue::jobs::EventPosition;
use meridian_types::{Cursor, Lane, Offset};

/// Tracks the events that consumers have handled and the offset commits that were acknowledged.
#[derive(Debug, Default)]
pub struct HandledEventChecker {
    handled_positions: BTreeSet<EventPosition>,
    /// Highest acknowledged committed offset of each lane.
    acked_offsets: BTreeMap<Lane, Offset>,
}

impl HandledEventChecker {
    /// Records that a member or worker has handled an event.
    pub fn record_handled(&mut self, position: EventPosition) {
        self.handled_positions.insert(position);
    }

    /// Checks that every event before `cursor` was handled, apart from those for which `is_exempt` returns true.
    pub fn check_handled_before_cursor(
        &self,
        cursor: &Cursor,
        is_exempt: impl Fn(EventPosition) -> bool,
    ) -> Result<(), String> {
        let mut positions = cursor.lanes().flat_map(|(lane, next_offset)| {
            (0..next_offset.0).map(move |value| EventPosition { lane, offset: Offset(value) })
        });
        match positions.find(|position| !self.handled_positions.contains(position) && !is_exempt(*position)) {
            Some(EventPosition { lane, offset }) => Err(format!("nobody has handled {offset} of {lane}")),
            None => Ok(()),
        }
    }

    /// Records that a commit of `cursor` was acknowledged to a member.
    pub fn record_commit_ack(&mut self, cursor: &Cursor) {
        for (lane, next_offset) in cursor.lanes() {
            let highest_offset = self.acked_offsets.entry(lane).or_default();
            *highest_offset = next_offset.max(*highest_offset);
        }
    }

    /// Checks that a group's stored cursor neither passes an unhandled event nor falls behind an acknowledged offset
    /// commit.
    pub fn check_stored_cursor(&self, cursor: &Cursor) -> Result<(), String> {
        self.check_handled_before_cursor(cursor, |_| false)
            .map_err(|reason| format!("{reason}, which is committed"))?;
        let is_behind =
            |(lane, next_offset): &(&Lane, &Offset)| cursor.next(lane.origin, lane.partition) < **next_offset;
        match self.acked_offsets.iter().find(is_behind) {
            Some((lane, next_offset)) => {
                Err(format!("{next_offset} of {lane} was acknowledged, and the log has less"))
            }
            None => Ok(()),
        }
    }
}
