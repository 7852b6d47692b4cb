//! Metering windows and time limits, in milliseconds.

use meridian_rating::Day;
use meridian_types::Timestamp;
use meridian_types::settings::MeteringWindow;

pub(crate) const SECOND: u64 = 1_000;
pub(crate) const MINUTE: u64 = 60 * SECOND;
pub(crate) const HOUR: u64 = 60 * MINUTE;
pub(crate) const DAY: u64 = 24 * HOUR;

/// A timestamp further than this from the region's current time is not trusted. The limit also bounds every loop over
/// days.
pub(crate) const MAX_CLOCK_JUMP_MS: u64 = 400 * DAY;
/// How far a usage frame's timestamp may be ahead of the time in the region's last seal frame.
pub(crate) const MAX_CLOCK_LEAD_MS: u64 = 15 * MINUTE;
/// The first day of the year 9999. Sums of earlier times do not overflow, and the calendar covers their months.
const MAX_TIMESTAMP_MS: u64 = 253_370_764_800_000;

/// Clamps a frame's timestamp and truncates it to whole seconds, so that byte-seconds are integers.
pub(crate) fn frame_time(ms: u64) -> Timestamp {
    Timestamp(ms.min(MAX_TIMESTAMP_MS) / SECOND * SECOND)
}

pub(crate) fn after(time: Timestamp, ms: u64) -> Timestamp {
    Timestamp(time.0.saturating_add(ms))
}

pub(crate) fn before(time: Timestamp, ms: u64) -> Timestamp {
    Timestamp(time.0.saturating_sub(ms))
}

/// Formats a time like `2026-03-31 23:00:00 UTC`.
pub(crate) fn format_utc(time: Timestamp) -> String {
    let (hour, minute, second) = (time.0 % DAY / HOUR, time.0 % HOUR / MINUTE, time.0 % MINUTE / SECOND);
    format!("{} {hour:02}:{minute:02}:{second:02} UTC", Day::of(time))
}

/// Divides time into usage windows of one length in milliseconds. The length is a whole number of seconds that divides
/// an hour, so no window spans two days.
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

    /// Returns the start of the window that contains `time`.
    pub fn start_of(self, time: Timestamp) -> Timestamp {
        Timestamp(time.0 / self.0 * self.0)
    }

    /// Returns the reporting interval for a node or shard with few rows.
    pub fn interval(self) -> u64 {
        (self.0 / 2).min(10 * SECOND)
    }

    /// Returns how long to wait after a report of `rows` rows. Reporting is limited to 20 rows a second, because the
    /// usage stream is retained forever.
    pub fn scaled_interval(self, rows: usize, max_ms: u64) -> u64 {
        (rows as u64).saturating_mul(SECOND / 20).min(max_ms).max(self.interval())
    }

    /// Returns how long after a usage window ends it may be sealed despite missing reports.
    pub fn grace(self) -> u64 {
        (5 * self.0).clamp(10 * SECOND, 5 * MINUTE)
    }

    /// Returns the window for usage counted between `previous` and `now`. Just after a boundary this is the preceding
    /// window, so a scan right after midnight counts towards the previous day.
    pub fn window_for_counts(self, previous: Timestamp, now: Timestamp) -> Timestamp {
        let window = self.start_of(now);
        if previous < window && now.0 - window.0 <= self.interval() { before(window, self.0) } else { window }
    }
}
