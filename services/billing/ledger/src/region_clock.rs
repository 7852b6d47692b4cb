//! Tracks a region's current time for the usage ledger. The time comes only from the timestamps in the region's usage
//! frames, never from the local clock.

use meridian_types::Timestamp;

use crate::codec::persist_struct;
use crate::time::{DAY_MS, MAX_CLOCK_JUMP_MS, MAX_FRAME_TIME_AHEAD_MS, add_ms};

/// How long a forward clock jump of more than [`MAX_CLOCK_JUMP_MS`] must persist before it is accepted. The jump is
/// observed in the times reported by the usage frames that seal windows.
const CLOCK_JUMP_CONFIRMATION_MS: u64 = 7 * DAY_MS;

/// The result of checking the current time that a seal frame reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SealTimeVerdict {
    Accepted,
    /// The seal frame's time has just jumped too far ahead to be trusted.
    JumpedAhead,
    /// The region's clock jumped forward earlier, and this seal frame's time is still too far ahead to be trusted.
    StillAhead,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct RegionClock {
    /// The time of the last trusted seal frame or, before any seal frame, of the first usage frame.
    last_accepted_time: Option<Timestamp>,
    highest_accepted_time: Timestamp,
    /// The latest time admitted from any usage frame since the last trusted seal frame.
    latest_frame_time: Timestamp,
    /// The time in the last usage frame that sealed a window, even if that time was rejected as implausible.
    pub last_seal_time: Option<Timestamp>,
    unconfirmed_jump_time: Option<Timestamp>,
}

impl RegionClock {
    pub fn current_time(&self) -> Timestamp {
        self.last_accepted_time.unwrap_or_default()
    }

    pub fn latest_frame_time(&self) -> Timestamp {
        self.latest_frame_time
    }

    /// Returns the latest time that a frame may report.
    pub fn max_allowed_frame_time(&self) -> Timestamp {
        add_ms(
            self.current_time(),
            if self.last_seal_time.is_some() { MAX_FRAME_TIME_AHEAD_MS } else { MAX_CLOCK_JUMP_MS },
        )
    }

    /// Returns whether a usage frame's `time` is plausible, and if so advances `latest_frame_time` to it.
    pub fn try_accept_frame_time(&mut self, time: Timestamp) -> bool {
        if self.last_accepted_time.is_none() {
            self.accept_seal_time(time);
        }
        let is_time_accepted = time <= self.max_allowed_frame_time();
        if is_time_accepted {
            self.latest_frame_time = self.latest_frame_time.max(time);
        }
        is_time_accepted
    }

    pub fn observe_seal(&mut self, seal_time: Timestamp) -> SealTimeVerdict {
        let is_continuous = self
            .last_seal_time
            .replace(seal_time)
            .is_some_and(|previous_time| previous_time.0.abs_diff(seal_time.0) <= DAY_MS);
        if self.last_accepted_time.is_some()
            && seal_time > add_ms(self.highest_accepted_time, MAX_CLOCK_JUMP_MS)
        {
            match self.unconfirmed_jump_time.filter(|_| is_continuous) {
                Some(jump_time) if seal_time >= add_ms(jump_time, CLOCK_JUMP_CONFIRMATION_MS) => {}
                Some(_) => return SealTimeVerdict::StillAhead,
                None => {
                    self.unconfirmed_jump_time = Some(seal_time);
                    return SealTimeVerdict::JumpedAhead;
                }
            }
        }
        self.accept_seal_time(seal_time);
        SealTimeVerdict::Accepted
    }

    fn accept_seal_time(&mut self, seal_time: Timestamp) {
        self.last_accepted_time = Some(seal_time);
        self.highest_accepted_time = self.highest_accepted_time.max(seal_time);
        self.latest_frame_time = seal_time;
        self.unconfirmed_jump_time = None;
    }
}

persist_struct!(RegionClock {
    last_accepted_time,
    highest_accepted_time,
    latest_frame_time,
    last_seal_time,
    unconfirmed_jump_time,
});
