//! Windows, and the spans of time by which metering goes, in milliseconds.

use meridian_rating::Day;
use meridian_types::Timestamp;
use meridian_types::settings::MeteringWindow;

pub(crate) const SECOND: u64 = 1_000;
pub(crate) const MINUTE: u64 = 60 * SECOND;
pub(crate) const HOUR: u64 = 60 * MINUTE;
pub(crate) const DAY: u64 = 24 * HOUR;

/// A time that is further than this from the region's present is not believed. It bounds every loop over days.
pub(crate) const LEAP: u64 = 400 * DAY;
/// How far a frame may be ahead of the present that the last seal has told.
pub(crate) const AHEAD: u64 = 15 * MINUTE;
/// The first day of the year 9999: sums of times up to it do not overflow, and the calendar has their months.
const LAST: u64 = 253_370_764_800_000;

/// A time that a frame claims, in whole seconds, so that byte-seconds are whole too.
pub(crate) fn claimed(ms: u64) -> Timestamp {
    Timestamp(ms.min(LAST) / SECOND * SECOND)
}

pub(crate) fn after(time: Timestamp, ms: u64) -> Timestamp {
    Timestamp(time.0.saturating_add(ms))
}

pub(crate) fn before(time: Timestamp, ms: u64) -> Timestamp {
    Timestamp(time.0.saturating_sub(ms))
}

/// As people read it: `2026-03-31 23:00:00 UTC`.
pub(crate) fn spelled(time: Timestamp) -> String {
    let (hour, minute, second) = (time.0 % DAY / HOUR, time.0 % HOUR / MINUTE, time.0 % MINUTE / SECOND);
    format!("{} {hour:02}:{minute:02}:{second:02} UTC", Day::of(time))
}

/// How long windows are: whole seconds that divide an hour, so that none lies in two days.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Windows(u64);

impl Default for Windows {
    fn default() -> Self {
        Self(HOUR)
    }
}

impl Windows {
    pub fn new(ms: u64) -> Option<Self> {
        MeteringWindow::from_millis(ms).is_ok().then_some(Self(ms))
    }

    pub fn length(self) -> u64 {
        self.0
    }

    /// When the window begins in which `time` lies.
    pub fn of(self, time: Timestamp) -> Timestamp {
        Timestamp(time.0 / self.0 * self.0)
    }

    /// How often a node or a shard tells of a few rows.
    pub fn interval(self) -> u64 {
        (self.0 / 2).min(10 * SECOND)
    }

    /// The interval after `rows` rows: at most 20 a second go into a stream that is kept for ever.
    pub fn stretched(self, rows: usize, at_most: u64) -> u64 {
        (rows as u64).saturating_mul(SECOND / 20).min(at_most).max(self.interval())
    }

    /// How long a window that is over waits for who has not reported.
    pub fn grace(self) -> u64 {
        (5 * self.0).clamp(10 * SECOND, 5 * MINUTE)
    }

    /// The window of what was counted between two looks: that of the first, unless it is long ago. So a look right after midnight
    /// tells of the day before.
    pub fn between(self, earlier: Timestamp, now: Timestamp) -> Timestamp {
        let window = self.of(now);
        if earlier < window && now.0 - window.0 <= self.interval() { before(window, self.0) } else { window }
    }
}
