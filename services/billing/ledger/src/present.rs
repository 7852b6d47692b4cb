//! Derives a region's current time from its usage lane alone.

use meridian_types::Timestamp;

use crate::time::{AHEAD, DAY, LEAP, after};

/// How long seals must keep reporting a time more than [`MAX_CLOCK_JUMP_MS`] ahead before it is accepted.
const INSISTING: u64 = 7 * DAY;

/// The result of checking the time in a seal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Belief {
    Believed,
    /// The time is too far ahead, and that of the previous seal was not.
    Leapt,
    /// The time is too far ahead, like that of the previous seal.
    StillAhead,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Present {
    /// The time of the last accepted seal or, before any seal, of the first frame.
    believed: Option<Timestamp>,
    highest: Timestamp,
    /// The latest time admitted from a frame since the last accepted seal.
    latest: Timestamp,
    /// The time in the last seal, whether or not it was accepted.
    pub told: Option<Timestamp>,
    leapt_to: Option<Timestamp>,
}

impl Present {
    pub fn get(&self) -> Timestamp {
        self.believed.unwrap_or_default()
    }

    pub fn latest(&self) -> Timestamp {
        self.latest
    }

    /// Returns the latest time that a frame may report.
    pub fn limit(&self) -> Timestamp {
        after(self.get(), if self.told.is_some() { AHEAD } else { LEAP })
    }

    /// Returns whether a frame may report `time`, and if so advances `latest` to it.
    pub fn admits(&mut self, time: Timestamp) -> bool {
        if self.believed.is_none() {
            self.believe(time);
        }
        let admitted = time <= self.limit();
        if admitted {
            self.latest = self.latest.max(time);
        }
        admitted
    }

    pub fn tell(&mut self, present: Timestamp) -> Belief {
        let goes_on = self.told.replace(present).is_some_and(|told| told.0.abs_diff(present.0) <= DAY);
        if self.believed.is_some() && present > after(self.highest, LEAP) {
            match self.leapt_to.filter(|_| goes_on) {
                Some(since) if present >= after(since, INSISTING) => {}
                Some(_) => return Belief::StillAhead,
                None => {
                    self.leapt_to = Some(present);
                    return Belief::Leapt;
                }
            }
        }
        self.believe(present);
        Belief::Believed
    }

    fn believe(&mut self, present: Timestamp) {
        self.believed = Some(present);
        self.highest = self.highest.max(present);
        self.latest = present;
        self.leapt_to = None;
    }
}
