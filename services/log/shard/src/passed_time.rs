//! Provides the time that retention uses, protected against clock jumps.
//!
//! If the system clock jumps ahead by more than a day, elapsed time is used instead for one day. After that the clock
//! is trusted, whether it is right or was never corrected. The day counts running time and persists across restarts, so
//! it also ends on a node that restarts daily.

use std::time::{Duration, Instant};

use meridian_storage::index::{CursorKind, Index, IndexError};
use meridian_types::Timestamp;

/// How far the clock may run ahead of elapsed time, and also how long it is distrusted after a larger jump.
const JUMP: Duration = Duration::from_secs(24 * 3600);
/// Index key of the distrust duration. The time itself is stored under the empty key.
const DOUBTED: &[u8] = b"doubted";

/// A clock for retention that ignores large forward jumps for a day.
#[derive(Debug, Default)]
pub(crate) struct PassedTime {
    last: Option<(Timestamp, Instant)>,
    /// How long the system clock has been distrusted. `None` if it is trusted.
    doubted: Option<Duration>,
}

impl PassedTime {
    /// Returns the time for retention, given that the system clock reads `clock` at the instant `at`.
    pub fn now(&mut self, index: &Index, clock: Timestamp, at: Instant) -> Result<Timestamp, IndexError> {
        let (known, passed) = match self.last {
            Some((last, then)) => {
                let passed = at.saturating_duration_since(then);
                (Some(after(last, passed)), passed)
            }
            None => {
                self.doubted = stored(index, DOUBTED)?.map(Duration::from_millis);
                (stored(index, &[])?.map(Timestamp).or(newest(index)?), Duration::ZERO)
            }
        };
        let was_doubted = self.doubted.take();
        let mut now = clock;
        if let Some(known) = known.filter(|known| clock > after(*known, JUMP)) {
            if was_doubted.is_none() {
                tracing::warn!(
                    clock = clock.0,
                    known = known.0,
                    "the clock jumped forward: for one day, retention uses elapsed time instead of the clock"
                );
            }
            let doubted = was_doubted.map_or(Duration::ZERO, |before| before + passed);
            if doubted < JUMP {
                (now, self.doubted) = (known, Some(doubted));
            }
        }
        self.last = Some((now, at));
        index.put_cursor(CursorKind::Clock, &[], &now.0.to_be_bytes())?;
        if self.doubted != was_doubted {
            let doubted = self.doubted.map(|doubted| millis(doubted).to_be_bytes().to_vec());
            index.put_cursor(CursorKind::Clock, DOUBTED, &doubted.unwrap_or_default())?;
        }
        Ok(now)
    }
}

/// Adds a duration to a timestamp, saturating on overflow.
pub(crate) fn after(time: Timestamp, passed: Duration) -> Timestamp {
    Timestamp(time.0.saturating_add(millis(passed)))
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Returns when the newest event was received, by its origin node's clock. This is the only reference on the first run.
fn newest(index: &Index) -> Result<Option<Timestamp>, IndexError> {
    Ok(index.all_lanes()?.into_iter().map(|(_, state)| state.last_hlc.time()).max())
}

/// Reads a value that an earlier pass stored in the index, possibly before a restart.
fn stored(index: &Index, name: &[u8]) -> Result<Option<u64>, IndexError> {
    let bytes = index.cursor(CursorKind::Clock, name)?;
    Ok(bytes.and_then(|bytes| Some(u64::from_be_bytes(bytes.try_into().ok()?))))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use meridian_storage::index::MemoryKeyValue;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);
    const START: Timestamp = Timestamp(1_700_000_000_000);
    const TEN_YEARS: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

    /// Simulates a node whose clock is `ahead` from the first hour on, and which restarts periodically. Returns the
    /// hours until it trusts its clock.
    fn believed_after(ahead: Duration, restarts_every: u32) -> u32 {
        let index = Index::open(Arc::new(MemoryKeyValue::new())).unwrap();
        let (begun, mut time) = (Instant::now(), PassedTime::default());
        assert_eq!(time.now(&index, START, begun).unwrap(), START);
        for hour in 1..100 {
            if hour % restarts_every == 0 {
                time = PassedTime::default();
            }
            let right = after(START, HOUR * hour);
            let now = time.now(&index, after(right, ahead), begun + HOUR * hour).unwrap();
            if now > right {
                return hour;
            }
            // The time between the last check and a restart cannot be measured.
            assert!(now >= after(START, HOUR * (hour - hour / restarts_every)), "{hour}");
        }
        panic!("never");
    }

    #[test]
    fn a_clock_that_jumps_is_believed_after_a_day_also_by_who_starts_anew_all_the_time() {
        assert_eq!(believed_after(HOUR, 1_000), 1);
        assert_eq!(believed_after(TEN_YEARS, 1_000), 25);
        // Each restart loses one of every ten hours.
        assert_eq!(believed_after(TEN_YEARS, 10), 27);
    }

    #[test]
    fn a_clock_that_was_mended_is_doubted_anew() {
        let index = Index::open(Arc::new(MemoryKeyValue::new())).unwrap();
        let (begun, mut time) = (Instant::now(), PassedTime::default());
        for hour in 0..200 {
            // The clock is wrong for 20 hours, then right for the next 20.
            let right = after(START, HOUR * hour);
            let is_wrong = hour / 20 % 2 == 1;
            let clock = if is_wrong { after(right, TEN_YEARS) } else { right };
            assert_eq!(time.now(&index, clock, begun + HOUR * hour).unwrap(), right, "{hour}");
        }
    }
}
