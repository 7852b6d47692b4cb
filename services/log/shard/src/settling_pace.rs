//! Throttles the compaction of volume files: slow enough not to affect publishes, but faster than the volume grows, so
//! that dead data never accumulates.

use std::time::{Duration, Instant};

/// Time within which all due files should be compacted.
const WITHIN: f64 = 600.0;
/// All due files should be compacted before the volume has grown by this fraction.
const GROWTH: f64 = 0.5;
/// The pause after a write is at least this multiple of the write's duration.
const REST: u32 = 3;
/// Caps the pause, so that one file does not delay the next retention scan.
const REST_MOST: f64 = 0.1;

/// Computes the pause between compaction writes.
#[derive(Debug, Default)]
pub(crate) struct SettlingPace {
    /// The total bytes written to the volume at the last update, and the time of that update.
    seen: Option<(u64, Instant)>,
    /// The target compaction rate, in bytes per second.
    speed: f64,
}

impl SettlingPace {
    /// Updates the target rate from the bytes ever `written` to the volume, the bytes `stored` in it, and the bytes
    /// `due` to be rewritten.
    pub fn look(&mut self, now: Instant, written: u64, stored: u64, due: u64) {
        let before = self.seen.replace((written, now));
        let grows = before.map_or(0.0, |(before, at)| {
            let seconds = now.saturating_duration_since(at).as_secs_f64().max(0.001);
            written.saturating_sub(before) as f64 / seconds
        });
        let (due, stored) = (due as f64, (stored as f64).max(1.0));
        self.speed = (due / WITHIN).max(due * grows / (GROWTH * stored));
    }

    /// Returns how long to pause after writing `bytes` in `elapsed`.
    pub fn rest(&self, bytes: usize, took: Duration, is_urgent: bool) -> Duration {
        let least = took * REST;
        if is_urgent || self.speed <= 0.0 {
            return least;
        }
        Duration::from_secs_f64((bytes as f64 / self.speed).min(REST_MOST)).saturating_sub(took).max(least)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;
    const TOOK: Duration = Duration::from_millis(1);

    /// Returns a throttle that has observed ten seconds of writes at `rate` bytes per second.
    fn pace(rate: u64, stored: u64, due: u64) -> SettlingPace {
        let (mut pace, now) = (SettlingPace::default(), Instant::now());
        pace.look(now, 0, stored, due);
        pace.look(now + Duration::from_secs(10), rate * 10, stored, due);
        pace
    }

    #[test]
    fn a_quiet_volume_is_settled_in_ten_minutes() {
        let rest = pace(0, 1_000 * MB, 600 * MB).rest(MB as usize / 10, TOOK, false);
        assert_eq!(rest + TOOK, Duration::from_millis(100), "a megabyte a second");
    }

    #[test]
    fn it_is_faster_than_the_volume_grows() {
        // The volume grows by half in 25 s.
        let rest = pace(20 * MB, 1_000 * MB, 500 * MB).rest(MB as usize / 10, TOOK, false);
        assert_eq!(rest + TOOK, Duration::from_millis(5), "20 MB a second");
        let busy = pace(500 * MB, 1_000 * MB, 500 * MB).rest(MB as usize / 10, TOOK, false);
        assert_eq!(busy, TOOK * REST, "others need the disk, too");
    }

    #[test]
    fn who_needs_room_does_not_wait_for_it() {
        assert_eq!(pace(0, 1_000 * MB, MB).rest(MB as usize, TOOK, true), TOOK * REST);
        assert_eq!(pace(0, 1_000 * MB, 1).rest(MB as usize, TOOK, false), Duration::from_millis(100) - TOOK);
        assert_eq!(SettlingPace::default().rest(1, TOOK, false), TOOK * REST);
    }
}
