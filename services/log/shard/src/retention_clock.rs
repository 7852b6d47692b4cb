//! Provides the time that retention uses, protected against clock jumps.
//!
//! If the system clock jumps ahead by more than a day, retention ignores the clock for one day and advances its time by
//! elapsed time instead. After that day the clock is trusted again, even if it is still wrong. The day is measured in
//! node uptime, which is persisted, so the day also ends on a node that restarts daily.

use std::time::{Duration, Instant};

use meridian_storage::index::{Index, IndexError, MetadataRowKind};
use meridian_types::Timestamp;

/// The largest forward jump of the system clock that retention accepts at once. After a larger jump, retention
/// distrusts the system clock for this same duration.
const MAX_CLOCK_JUMP: Duration = Duration::from_secs(24 * 3600);
/// The index key that stores how long the system clock has been distrusted after a large forward jump. The last time
/// used for retention is stored under the empty key.
const TIME_SINCE_CLOCK_JUMP_KEY: &[u8] = b"doubted";

/// A clock for retention that ignores large forward jumps for a day.
#[derive(Debug, Default)]
pub(crate) struct RetentionClock {
    last_time_and_instant: Option<(Timestamp, Instant)>,
    /// How long the system clock has been distrusted. `None` if it is trusted.
    time_since_clock_jump: Option<Duration>,
}

impl RetentionClock {
    /// Returns the current time to use for expiring events, which guards against forward jumps of the system clock.
    /// `system_time` is the system clock's reading at `instant`.
    pub fn now(
        &mut self,
        index: &Index,
        system_time: Timestamp,
        instant: Instant,
    ) -> Result<Timestamp, IndexError> {
        let (known, elapsed) = match self.last_time_and_instant {
            Some((last_time, last_instant)) => {
                let elapsed = instant.saturating_duration_since(last_instant);
                (Some(add_duration(last_time, elapsed)), elapsed)
            }
            None => {
                self.time_since_clock_jump =
                    read_stored_u64(index, TIME_SINCE_CLOCK_JUMP_KEY)?.map(Duration::from_millis);
                (last_retention_time(index)?.or(newest_event_time(index)?), Duration::ZERO)
            }
        };
        let previously_distrusted_for = self.time_since_clock_jump.take();
        let mut now = system_time;
        if let Some(known) = known.filter(|known| system_time > add_duration(*known, MAX_CLOCK_JUMP)) {
            if previously_distrusted_for.is_none() {
                tracing::warn!(
                    clock = system_time.0,
                    known = known.0,
                    "the system clock jumped forward; retention ignores the jump for one day"
                );
            }
            let distrust_duration = previously_distrusted_for
                .map_or(Duration::ZERO, |previous_duration| previous_duration + elapsed);
            if distrust_duration < MAX_CLOCK_JUMP {
                (now, self.time_since_clock_jump) = (known, Some(distrust_duration));
            }
        }
        self.last_time_and_instant = Some((now, instant));
        index.put_metadata_row(MetadataRowKind::RetentionClock, &[], &now.0.to_be_bytes())?;
        if self.time_since_clock_jump != previously_distrusted_for {
            let encoded_duration =
                self.time_since_clock_jump.map(|elapsed| duration_to_millis(elapsed).to_be_bytes().to_vec());
            index.put_metadata_row(
                MetadataRowKind::RetentionClock,
                TIME_SINCE_CLOCK_JUMP_KEY,
                &encoded_duration.unwrap_or_default(),
            )?;
        }
        Ok(now)
    }
}

/// Returns the time that the last retention check used.
pub(crate) fn last_retention_time(index: &Index) -> Result<Option<Timestamp>, IndexError> {
    Ok(read_stored_u64(index, &[])?.map(Timestamp))
}

/// Adds a duration to a timestamp, saturating on overflow.
pub(crate) fn add_duration(time: Timestamp, elapsed: Duration) -> Timestamp {
    Timestamp(time.0.saturating_add(duration_to_millis(elapsed)))
}

fn duration_to_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Returns when the newest stored event was received. The cleaner's first run compares the clock with this time to
/// detect a clock jump, because no earlier run has recorded a time.
fn newest_event_time(index: &Index) -> Result<Option<Timestamp>, IndexError> {
    index
        .iter_lanes()
        .try_fold(None, |newest: Option<Timestamp>, row| Ok(newest.max(Some(row?.1.last_hlc.time()))))
}

/// Reads a value that the retention clock stored in the index earlier, possibly before a restart.
fn read_stored_u64(index: &Index, index_key: &[u8]) -> Result<Option<u64>, IndexError> {
    let bytes = index.metadata_row(MetadataRowKind::RetentionClock, index_key)?;
    Ok(bytes.and_then(|bytes| Some(u64::from_be_bytes(bytes.try_into().ok()?))))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use meridian_storage::index::MemoryKeyValueStore;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);
    const START_TIME: Timestamp = Timestamp(1_700_000_000_000);
    const TEN_YEARS: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

    /// Returns the number of hours until a node trusts its wrong wall clock. The simulated clock jumps ahead by
    /// `clock_error` after the first hour, and the node restarts every `restart_interval_hours`.
    fn hours_until_clock_trusted(clock_error: Duration, restart_interval_hours: u32) -> u32 {
        let index = Index::open(Arc::new(MemoryKeyValueStore::new())).unwrap();
        let (start, mut retention_clock) = (Instant::now(), RetentionClock::default());
        assert_eq!(retention_clock.now(&index, START_TIME, start).unwrap(), START_TIME);
        for hour in 1..100 {
            if hour % restart_interval_hours == 0 {
                retention_clock = RetentionClock::default();
            }
            let true_time = add_duration(START_TIME, HOUR * hour);
            let now = retention_clock
                .now(&index, add_duration(true_time, clock_error), start + HOUR * hour)
                .unwrap();
            if now > true_time {
                return hour;
            }
            // The clock may fall behind by one hour per restart, because the time between the last check and a restart
            // cannot be measured.
            assert!(now >= add_duration(START_TIME, HOUR * (hour - hour / restart_interval_hours)), "{hour}");
        }
        panic!("never");
    }

    #[test]
    fn trusts_jumped_clock_after_a_day_across_restarts() {
        assert_eq!(hours_until_clock_trusted(HOUR, 1_000), 1);
        assert_eq!(hours_until_clock_trusted(TEN_YEARS, 1_000), 25);
        // With a restart every ten hours, the jumped clock takes longer to be trusted, because the hour before each
        // restart does not count towards the wait.
        assert_eq!(hours_until_clock_trusted(TEN_YEARS, 10), 27);
    }

    #[test]
    fn distrust_restarts_after_clock_is_corrected() {
        let index = Index::open(Arc::new(MemoryKeyValueStore::new())).unwrap();
        let (start, mut retention_clock) = (Instant::now(), RetentionClock::default());
        for hour in 0..200 {
            // The clock is wrong for 20 hours, then right for the next 20.
            let true_time = add_duration(START_TIME, HOUR * hour);
            let is_clock_wrong = hour / 20 % 2 == 1;
            let clock = if is_clock_wrong { add_duration(true_time, TEN_YEARS) } else { true_time };
            assert_eq!(retention_clock.now(&index, clock, start + HOUR * hour).unwrap(), true_time, "{hour}");
        }
    }
}
