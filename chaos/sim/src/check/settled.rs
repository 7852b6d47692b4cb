//! Checks invariant 9 for settled queue events. A completed event is not redelivered, and a failed event is
//! dead-lettered once. Each redrive allows one more delivery cycle.

use std::collections::BTreeMap;

use meridian_coordination::queue::jobs::Place;

/// The delivery history of one event. Steps are simulation steps.
#[derive(Debug, Default)]
struct Lives {
    letters: u32,
    redrives: u32,
    driven_in: u64,
    done_in: u64,
}

/// Tracks the delivery history of each queue event.
#[derive(Debug, Default)]
pub struct Settled(BTreeMap<Place, Lives>);

impl Settled {
    /// Records that the event's completion was acknowledged, effective from `step`.
    pub fn done(&mut self, place: Place, step: u64) {
        self.0.entry(place).or_default().done_in = step;
    }

    /// Records that the event's dead letter was redriven at `step`.
    pub fn driven(&mut self, place: Place, step: u64) {
        let lives = self.0.entry(place).or_default();
        (lives.redrives, lives.driven_in) = (lives.redrives + 1, step);
    }

    /// Checks that a newly leased event has not already been completed.
    pub fn leased(&self, place: Place) -> Result<(), String> {
        match self.0.get(&place) {
            Some(lives) if lives.done_in > lives.driven_in => {
                Err(format!("{place:?} is done, and is leased"))
            }
            _ => Ok(()),
        }
    }

    /// Records a dead letter and checks that there is at most one per delivery cycle.
    pub fn buried(&mut self, place: Place) -> Result<(), String> {
        let lives = self.0.entry(place).or_default();
        lives.letters += 1;
        if lives.letters > lives.redrives + 1 { Err(format!("{place:?} has {lives:?}")) } else { Ok(()) }
    }

    /// Returns whether the event was ever dead-lettered.
    pub fn has_died(&self, place: Place) -> bool {
        self.0.get(&place).is_some_and(|lives| lives.letters > 0)
    }
}
