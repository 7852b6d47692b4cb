//! The placement driver's clock. It stands still while this node is stalled, so that peers are not declared dead merely
//! because this node could not read their heartbeats.

use std::time::Duration;

use meridian_types::Timestamp;
use tokio::time::Instant;

/// The most that the driver clock advances between two readings. The region agent reads the clock on every tick, so a
/// longer interval means that the process was stalled.
const MAX_CLOCK_ADVANCE_PER_READ: Duration = Duration::from_millis(100);

/// A monotonic clock that excludes the time during which this process was stalled.
pub(crate) struct StallExcludingClock {
    last_read_at: Instant,
    elapsed: Duration,
}

impl StallExcludingClock {
    pub fn new(now: Instant) -> Self {
        Self { last_read_at: now, elapsed: Duration::ZERO }
    }

    /// Returns the milliseconds since the clock was created. The clock advances by at most `MAX_CLOCK_ADVANCE_PER_READ` between two
    /// readings, so a stall of the process barely counts.
    pub fn read(&mut self, now: Instant) -> Timestamp {
        self.elapsed += now.saturating_duration_since(self.last_read_at).min(MAX_CLOCK_ADVANCE_PER_READ);
        self.last_read_at = now;
        Timestamp(u64::try_from(self.elapsed.as_millis()).unwrap_or(u64::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caps_clock_advance_during_stall() {
        let start = Instant::now();
        let mut clock = StallExcludingClock::new(start);
        let readings = [20, 40, 5_040, 5_060].map(|ms| clock.read(start + Duration::from_millis(ms)).0);
        assert_eq!(readings, [20, 40, 140, 160]);
    }
}
