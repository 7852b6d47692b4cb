//! A queue's monotonic clock. It counts milliseconds, which take less memory than an `Instant`.

use std::time::{Duration, Instant};

use meridian_types::Timestamp;

use crate::group::CurrentTime;
use crate::queue_settings::saturating_millis;

/// Milliseconds since the clock's first update.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct MillisecondTick(u64);

/// A work queue's clock. It holds the monotonic and wall-clock times that were last passed to `update`.
#[derive(Clone, Copy, Debug, Default)]
pub struct QueueClock {
    started_at: Option<Instant>,
    now: MillisecondTick,
    wall_time: Timestamp,
}

impl QueueClock {
    pub fn update(&mut self, now: CurrentTime) {
        self.started_at = self.started_at.or(Some(now.instant));
        (self.now, self.wall_time) =
            (MillisecondTick(saturating_millis(self.elapsed_at(now.instant))), now.wall_time);
    }

    pub fn now(&self) -> MillisecondTick {
        self.now
    }

    /// Converts an instant to a `MillisecondTick` (whole milliseconds since this clock started), rounding up.
    pub fn to_tick(self, instant: Instant) -> MillisecondTick {
        let elapsed = self.elapsed_at(instant);
        let whole_ms = saturating_millis(elapsed);
        MillisecondTick(whole_ms + u64::from(elapsed > Duration::from_millis(whole_ms)))
    }

    /// Converts a tick to an instant. Returns `None` before the first update.
    pub fn to_instant(self, tick: MillisecondTick) -> Option<Instant> {
        Some(self.started_at? + Duration::from_millis(tick.0))
    }

    /// Converts a tick to wall-clock time, assuming that the wall clock does not jump.
    pub fn wall_time(&self, tick: MillisecondTick) -> Timestamp {
        Timestamp(self.wall_time.0.saturating_add(tick.0).saturating_sub(self.now.0))
    }

    fn elapsed_at(&self, instant: Instant) -> Duration {
        self.started_at.map_or(Duration::ZERO, |origin| instant.saturating_duration_since(origin))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_deadlines_up_and_follows_wall_clock() {
        let start = Instant::now();
        let instant_at_micros = |micros: u64| start + Duration::from_micros(micros);
        let mut clock = QueueClock::default();
        assert_eq!(clock.to_instant(MillisecondTick(0)), None);
        clock.update(CurrentTime { instant: start, wall_time: Timestamp(1_000_000) });
        let deadline = clock.to_tick(instant_at_micros(5_001));
        assert_eq!(
            (clock.to_instant(deadline), clock.wall_time(deadline)),
            (Some(instant_at_micros(6_000)), Timestamp(1_000_006))
        );
        clock.update(CurrentTime { instant: instant_at_micros(5_999), wall_time: Timestamp(500_000) });
        assert!(clock.now() < deadline);
        assert_eq!(clock.wall_time(deadline), Timestamp(500_001), "that clock was set back");
        clock.update(CurrentTime { instant: instant_at_micros(6_000), wall_time: Timestamp(500_001) });
        assert_eq!(clock.now(), deadline);
        assert_eq!(clock.to_tick(start), MillisecondTick(0));
    }
}
