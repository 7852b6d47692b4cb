//! Checks invariant 9 for the progress of a group or queue: no event is skipped, the cursor never passes an unhandled
//! event, and acknowledged commits are never lost.

use std::collections::{BTreeMap, BTreeSet};

use meridian_coordination::queue::jobs::Place;
use meridian_types::{Cursor, Lane, Offset};

/// Tracks handled events and acknowledged commits.
#[derive(Debug, Default)]
pub struct Handled {
    events: BTreeSet<Place>,
    /// Highest acknowledged commit of each lane.
    acknowledged: BTreeMap<Lane, Offset>,
}

impl Handled {
    /// Records that a member or worker has handled an event.
    pub fn add(&mut self, place: Place) {
        self.events.insert(place);
    }

    /// Checks that every event before `cursor` was handled or is exempt.
    pub fn all_before(&self, cursor: &Cursor, is_excused: impl Fn(Place) -> bool) -> Result<(), String> {
        let mut before = cursor
            .lanes()
            .flat_map(|(lane, next)| (0..next.0).map(move |at| Place { lane, offset: Offset(at) }));
        match before.find(|place| !self.events.contains(place) && !is_excused(*place)) {
            Some(Place { lane, offset }) => Err(format!("nobody has handled {offset} of {lane}")),
            None => Ok(()),
        }
    }

    /// Records that a commit of `cursor` was acknowledged to a member.
    pub fn acknowledged(&mut self, cursor: &Cursor) {
        for (lane, next) in cursor.lanes() {
            let known = self.acknowledged.entry(lane).or_default();
            *known = next.max(*known);
        }
    }

    /// Checks the group's cursor as stored in the log.
    pub fn kept(&self, cursor: &Cursor) -> Result<(), String> {
        self.all_before(cursor, |_| false).map_err(|what| format!("{what}, which is committed"))?;
        let is_behind = |(lane, next): &(&Lane, &Offset)| cursor.next(lane.origin, lane.partition) < **next;
        match self.acknowledged.iter().find(is_behind) {
            Some((lane, next)) => Err(format!("{next} of {lane} was acknowledged, and the log has less")),
            None => Ok(()),
        }
    }
}
