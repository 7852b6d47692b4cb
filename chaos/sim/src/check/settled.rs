//! Law 9, of what a queue is through with: an event that is done comes no more, and one that dies is in the dead letters once. Each redrive gives
//! it another life.

use std::collections::BTreeMap;

use meridian_coordination::queue::jobs::Place;

/// What became of an event. Steps are the simulation's.
#[derive(Debug, Default)]
struct Lives {
    letters: u32,
    redrives: u32,
    driven_in: u64,
    done_in: u64,
}

/// See the module.
#[derive(Debug, Default)]
pub struct Settled(BTreeMap<Place, Lives>);

impl Settled {
    /// A worker is told that the event is done, as of that step.
    pub fn done(&mut self, place: Place, step: u64) {
        self.0.entry(place).or_default().done_in = step;
    }

    /// A coordinator is asked to have its dead letter tried anew.
    pub fn driven(&mut self, place: Place, step: u64) {
        let lives = self.0.entry(place).or_default();
        (lives.redrives, lives.driven_in) = (lives.redrives + 1, step);
    }

    /// A worker is told that it has the event.
    pub fn leased(&self, place: Place) -> Result<(), String> {
        match self.0.get(&place) {
            Some(lives) if lives.done_in > lives.driven_in => {
                Err(format!("{place:?} is done, and is leased"))
            }
            _ => Ok(()),
        }
    }

    /// The stream of dead letters stores it.
    pub fn buried(&mut self, place: Place) -> Result<(), String> {
        let lives = self.0.entry(place).or_default();
        lives.letters += 1;
        if lives.letters > lives.redrives + 1 { Err(format!("{place:?} has {lives:?}")) } else { Ok(()) }
    }

    /// Whether it was ever in the dead letters.
    pub fn has_died(&self, place: Place) -> bool {
        self.0.get(&place).is_some_and(|lives| lives.letters > 0)
    }
}
