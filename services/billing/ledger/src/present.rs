//! What time it is in a region, by its lane alone.

use meridian_types::Timestamp;

use crate::time::{AHEAD, DAY, LEAP, after};

/// For how long seals must keep to a time that is more than a [`LEAP`] ahead, before that is believed.
const INSISTING: u64 = 7 * DAY;

/// What is made of the time that a seal tells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Belief {
    Believed,
    /// It is too far ahead, and the seal before was not.
    Leapt,
    /// As the seal before.
    StillAhead,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Present {
    /// By the last seal that was believed; before any, by the first frame.
    believed: Option<Timestamp>,
    highest: Timestamp,
    /// The latest that a frame has claimed since, and was not ahead.
    latest: Timestamp,
    /// By the last seal, believed or not.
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

    /// The latest time that a frame may claim.
    pub fn limit(&self) -> Timestamp {
        after(self.get(), if self.told.is_some() { AHEAD } else { LEAP })
    }

    /// Whether a frame may claim that time. If so, it has come.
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
