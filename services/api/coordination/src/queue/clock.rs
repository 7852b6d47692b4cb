//! A queue's monotonic clock. It counts milliseconds, which take less memory than an `Instant`.

use std::time::{Duration, Instant};

use meridian_types::Timestamp;

use crate::group::Now;
use crate::queue_settings::millis;

/// Milliseconds since the clock's first update.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tick(u64);

/// The monotonic and wall-clock time of the last update.
#[derive(Clone, Copy, Debug, Default)]
pub struct Clock {
    began: Option<Instant>,
    now: Tick,
    time: Timestamp,
}

impl Clock {
    pub fn hear(&mut self, now: Now) {
        self.began = self.began.or(Some(now.instant));
        (self.now, self.time) = (Tick(millis(self.since(now.instant))), now.time);
    }

    pub fn now(&self) -> Tick {
        self.now
    }

    /// Converts an instant to a tick, rounding up.
    pub fn tick(&self, at: Instant) -> Tick {
        let since = self.since(at);
        let whole = millis(since);
        Tick(whole + u64::from(since > Duration::from_millis(whole)))
    }

    /// Converts a tick to an instant. Returns `None` before the first update.
    pub fn instant(&self, at: Tick) -> Option<Instant> {
        Some(self.began? + Duration::from_millis(at.0))
    }

    /// Converts a tick to wall-clock time, assuming that the wall clock does not jump.
    pub fn time(&self, at: Tick) -> Timestamp {
        Timestamp(self.time.0.saturating_add(at.0).saturating_sub(self.now.0))
    }

    fn since(&self, at: Instant) -> Duration {
        self.began.map_or(Duration::ZERO, |began| at.saturating_duration_since(began))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_comes_neither_early_nor_with_another_date() {
        let begun = Instant::now();
        let at = |micros: u64| begun + Duration::from_micros(micros);
        let mut clock = Clock::default();
        assert_eq!(clock.instant(Tick(0)), None);
        clock.hear(Now { instant: begun, time: Timestamp(1_000_000) });
        let due = clock.tick(at(5_001));
        assert_eq!((clock.instant(due), clock.time(due)), (Some(at(6_000)), Timestamp(1_000_006)));
        clock.hear(Now { instant: at(5_999), time: Timestamp(500_000) });
        assert!(clock.now() < due);
        assert_eq!(clock.time(due), Timestamp(500_001), "that clock was set back");
        clock.hear(Now { instant: at(6_000), time: Timestamp(500_001) });
        assert_eq!(clock.now(), due);
        assert_eq!(clock.tick(begun), Tick(0));
    }
}
