//! Checks invariant 9 for the progress of a group or queue: no event is skipped, the cursor never passes an unhandled
//! event, and acknowledged commits are never lost.

use std::collections::{BTreeMap, BTreeSet};

use meridian_coordination::queue::jobs::EventPosition;
use meridian_types::{Cursor, Lane, Offset};

/// Tracks the events that consumers have handled and the offset commits that were acknowledged.
#[derive(Debug, Default)]
pub struct HandledEvents {
    events: BTreeSet<EventPosition>,
    /// Highest acknowledged committed offset of each lane.
    acknowledged: BTreeMap<Lane, Offset>,
}

impl HandledEvents {
    /// Records that a member or worker has handled an event.
    pub fn add(&mut self, position: EventPosition) {
        self.events.insert(position);
    }

    /// Checks that every event before `cursor` was handled or is exempt.
    pub fn check_handled_before(
        &self,
        cursor: &Cursor,
        is_exempt: impl Fn(EventPosition) -> bool,
    ) -> Result<(), String> {
        let mut positions = cursor.lanes().flat_map(|(lane, next)| {
            (0..next.0).map(move |value| EventPosition { lane, offset: Offset(value) })
        });
        match positions.find(|position| !self.events.contains(position) && !is_exempt(*position)) {
            Some(EventPosition { lane, offset }) => Err(format!("nobody has handled {offset} of {lane}")),
            None => Ok(()),
        }
    }

    /// Records that a commit of `cursor` was acknowledged to a member.
    pub fn record_ack(&mut self, cursor: &Cursor) {
        for (lane, next) in cursor.lanes() {
            let highest = self.acknowledged.entry(lane).or_default();
            *highest = next.max(*highest);
        }
    }

    /// Checks that a group's stored cursor neither passes an unhandled event nor falls behind an acknowledged offset
    /// commit.
    pub fn check_stored_cursor(&self, cursor: &Cursor) -> Result<(), String> {
        self.check_handled_before(cursor, |_| false)
            .map_err(|reason| format!("{reason}, which is committed"))?;
        let is_behind = |(lane, next): &(&Lane, &Offset)| cursor.next(lane.origin, lane.partition) < **next;
        match self.acknowledged.iter().find(is_behind) {
            Some((lane, next)) => Err(format!("{next} of {lane} was acknowledged, and the log has less")),
            None => Ok(()),
        }
    }
}
