//! Law 9, of how far a group or a queue is: no event is lost to it, its cursor is never ahead of what was handled, and what it has acknowledged
//! stays so.

use std::collections::{BTreeMap, BTreeSet};

use meridian_coordination::queue::jobs::Place;
use meridian_types::{Cursor, Lane, Offset};

/// See the module.
#[derive(Debug, Default)]
pub struct Handled {
    events: BTreeSet<Place>,
    /// The highest positions whose commits were answered.
    acknowledged: BTreeMap<Lane, Offset>,
}

impl Handled {
    /// Somebody is through with an event.
    pub fn add(&mut self, place: Place) {
        self.events.insert(place);
    }

    /// Whether all before a cursor was handled, or is excused.
    pub fn all_before(&self, cursor: &Cursor, is_excused: impl Fn(Place) -> bool) -> Result<(), String> {
        let mut before = cursor
            .lanes()
            .flat_map(|(lane, next)| (0..next.0).map(move |at| Place { lane, offset: Offset(at) }));
        match before.find(|place| !self.events.contains(place) && !is_excused(*place)) {
            Some(Place { lane, offset }) => Err(format!("nobody has handled {offset} of {lane}")),
            None => Ok(()),
        }
    }

    /// A member is told that this is committed.
    pub fn acknowledged(&mut self, cursor: &Cursor) {
        for (lane, next) in cursor.lanes() {
            let known = self.acknowledged.entry(lane).or_default();
            *known = next.max(*known);
        }
    }

    /// The log has this cursor of the group.
    pub fn kept(&self, cursor: &Cursor) -> Result<(), String> {
        self.all_before(cursor, |_| false).map_err(|what| format!("{what}, which is committed"))?;
        let is_behind = |(lane, next): &(&Lane, &Offset)| cursor.next(lane.origin, lane.partition) < **next;
        match self.acknowledged.iter().find(is_behind) {
            Some((lane, next)) => Err(format!("{next} of {lane} was acknowledged, and the log has less")),
            None => Ok(()),
        }
    }
}
