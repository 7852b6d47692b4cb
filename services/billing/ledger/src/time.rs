//! Time helpers for the usage ledger: constants and limits in milliseconds, and calculations on usage windows.

use meridian_rating::Day;
use meridian_types::Timestamp;
use meridian_types::settings::MeteringWindow;

pub(crate) const SECOND_MS: u64 = 1_000;
pub(crate) const MINUTE_MS: u64 = 60 * SECOND_MS;
pub(crate) const HOUR_MS: u64 = 60 * MINUTE_MS;
pub(crate) const DAY_MS: u64 = 24 * HOUR_MS;

/// Maximum distance between a trusted timestamp and the region's current time. The limit also bounds the number of days
/// that a loop over a time range can visit.
pub(crate) const MAX_CLOCK_JUMP_MS: u64 = 400 * DAY_MS;
/// How far a usage frame's timestamp may be ahead of the time in the region's last seal frame.
pub(crate) const MAX_FRAME_TIME_AHEAD_MS: u64 = 15 * MINUTE_MS;
/// The upper limit for timestamps: 1 January 9999. The limit keeps sums of times from overflowing, and keeps every
/// month within the calendar's range.
const MAX_TIMESTAMP_MS: u64 = 253_370_764_800_000;

/// Limits a usage frame's timestamp to `MAX_TIMESTAMP_MS` and rounds it down to whole seconds, so that storage usage in
/// byte-seconds is an integer.
pub(crate) fn clamp_and_floor_to_second(ms: u64) -> Timestamp {
    Timestamp(ms.min(MAX_TIMESTAMP_MS) / SECOND_MS * SECOND_MS)
}

pub(crate) fn add_ms(time: Timestamp, ms: u64) -> Timestamp {
    Timestamp(time.0.saturating_add(ms))
}

pub(crate) fn sub_ms(time: Timestamp, ms: u64) -> Timestamp {
    Timestamp(time.0.saturating_sub(ms))
}

/// Formats a time like `2026-03-31 23:00:00 UTC`.
pub(crate) fn format_utc(time: Timestamp) -> String {
    let (hour, minute, second) =
        (time.0 % DAY_MS / HOUR_MS, time.0 % HOUR_MS / MINUTE_MS, time.0 % MINUTE_MS / SECOND_MS);
    format!("{} {hour:02}:{minute:02}:{second:02} UTC", Day::of(time))
}

/// Divides time into usage windows of one length in milliseconds. The length is a whole number of seconds that divides
/// an hour, so no window spans two days.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct UsageWindowSchedule(u64);

impl Default for UsageWindowSchedule {
    fn default() -> Self {
        Self(HOUR_MS)
    }
}

impl UsageWindowSchedule {
    pub fn new(ms: u64) -> Option<Self> {
        MeteringWindow::from_millis(ms).is_ok().then_some(Self(ms))
    }

    pub fn length_ms(self) -> u64 {
        self.0
    }

    /// Returns the start of the usage window that contains `time`.
    pub fn window_start_of(self, time: Timestamp) -> Timestamp {
        Timestamp(time.0 / self.0 * self.0)
    }

    /// Returns the shortest interval between the usage reports of a node or shard.
    pub fn report_interval_ms(self) -> u64 {
        (self.0 / 2).min(10 * SECOND_MS)
    }

    /// Returns how long to wait after a usage report with `rows` rows. The wait, at most `max_ms` but never below the
    /// normal report interval, limits reporting to 20 rows a second, because the usage stream is retained forever.
    pub fn report_interval_ms_for_rows(self, rows: usize, max_ms: u64) -> u64 {
        (rows as u64).saturating_mul(SECOND_MS / 20).min(max_ms).max(self.report_interval_ms())
    }

    /// Returns how long after a usage window ends it may be sealed despite missing reports.
    pub fn seal_grace_ms(self) -> u64 {
        (5 * self.0).clamp(10 * SECOND_MS, 5 * MINUTE_MS)
    }

    /// Returns the start of the window that receives the usage counted between `previous_count_time` and `now`. The
    /// first count after a window boundary belongs to the preceding window, if taken within one report interval of the
    /// boundary. A count just after midnight thus belongs to the previous day.
    pub fn window_start_for_counts(self, previous_count_time: Timestamp, now: Timestamp) -> Timestamp {
        let window_start = self.window_start_of(now);
        if previous_count_time < window_start && now.0 - window_start.0 <= self.report_interval_ms() {
            sub_ms(window_start, self.0)
        } else {
            window_start
        }
    }
}
