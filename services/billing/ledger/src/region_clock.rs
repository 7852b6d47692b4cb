//! Derives a region's current time from its usage lane alone.

use meridian_types::Timestamp;

use crate::time::{DAY, MAX_CLOCK_JUMP_MS, MAX_CLOCK_LEAD_MS, after};

/// How long seals must keep reporting a time more than [`MAX_CLOCK_JUMP_MS`] ahead before it is accepted.
const JUMP_CONFIRMATION_MS: u64 = 7 * DAY;

/// The result of checking the time in a seal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClockVerdict {
    Accepted,
    /// The time is too far ahead, and that of the previous seal was not.
    Jumped,
    /// The time is too far ahead, like that of the previous seal.
    StillAhead,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct RegionClock {
    /// The time of the last accepted seal or, before any seal, of the first frame.
    accepted: Option<Timestamp>,
    highest: Timestamp,
    /// The latest time admitted from a frame since the last accepted seal.
    latest: Timestamp,
    /// The time in the last seal, whether or not it was accepted.
    pub last_reported: Option<Timestamp>,
    jumped_to: Option<Timestamp>,
}

impl RegionClock {
    pub fn get(&self) -> Timestamp {
        self.accepted.unwrap_or_default()
    }

    pub fn latest(&self) -> Timestamp {
        self.latest
    }

    /// Returns the latest time that a frame may report.
    pub fn limit(&self) -> Timestamp {
        after(self.get(), if self.last_reported.is_some() { MAX_CLOCK_LEAD_MS } else { MAX_CLOCK_JUMP_MS })
    }

    /// Returns whether a frame may report `time`, and if so advances `latest` to it.
    pub fn try_admit(&mut self, time: Timestamp) -> bool {
        if self.accepted.is_none() {
            self.accept(time);
        }
        let admitted = time <= self.limit();
        if admitted {
            self.latest = self.latest.max(time);
        }
        admitted
    }

    pub fn observe_seal(&mut self, present: Timestamp) -> ClockVerdict {
        let is_continuous =
            self.last_reported.replace(present).is_some_and(|previous| previous.0.abs_diff(present.0) <= DAY);
        if self.accepted.is_some() && present > after(self.highest, MAX_CLOCK_JUMP_MS) {
            match self.jumped_to.filter(|_| is_continuous) {
                Some(since) if present >= after(since, JUMP_CONFIRMATION_MS) => {}
                Some(_) => return ClockVerdict::StillAhead,
                None => {
                    self.jumped_to = Some(present);
                    return ClockVerdict::Jumped;
                }
            }
        }
        self.accept(present);
        ClockVerdict::Accepted
    }

    fn accept(&mut self, present: Timestamp) {
        self.accepted = Some(present);
        self.highest = self.highest.max(present);
        self.latest = present;
        self.jumped_to = None;
    }
}
