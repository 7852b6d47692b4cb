//! Derives a region's current time from its usage lane alone.

use meridian_types::Timestamp;

use crate::time::{DAY, MAX_CLOCK_JUMP_MS, MAX_CLOCK_LEAD_MS, after};

/// How long seal frames must keep reporting a time more than [`MAX_CLOCK_JUMP_MS`] ahead before the clock jump is
/// accepted.
const JUMP_CONFIRMATION_MS: u64 = 7 * DAY;

/// The result of checking the current time that a seal frame reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClockVerdict {
    Accepted,
    /// The seal frame's time has just jumped too far ahead to be trusted.
    Jumped,
    /// The seal frame's time is still too far ahead after an earlier jump.
    StillAhead,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct RegionClock {
    /// The time of the last trusted seal frame or, before any seal frame, of the first usage frame.
    accepted: Option<Timestamp>,
    highest: Timestamp,
    /// The latest time admitted from any usage frame since the last trusted seal frame.
    latest: Timestamp,
    /// The time in the last seal frame, whether or not it was trusted.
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

    /// Returns whether a usage frame's `time` is plausible, and if so advances `latest_frame_time` to it.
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
