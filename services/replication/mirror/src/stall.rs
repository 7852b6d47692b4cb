//! Measures how long a link has been stalled in total: it had frames to fetch, but made no progress. The total covers
//! all of the link's connections and survives reconnects. Overlapping stalls count once.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_types::{ShardId, Timestamp};

use crate::link::ShardWaitState;

/// Measures the total time for which a link was stalled, meaning that one of its shards waited too long without
/// progress.
#[derive(Debug, Default)]
pub(crate) struct StallTimeTracker {
    /// Since when each shard has been waiting without progress.
    waiting_since: BTreeMap<ShardId, Timestamp>,
    /// `stalled_time` covers the stalls up to this time.
    stalls_counted_until: Timestamp,
    stalled_time: Duration,
}

impl StallTimeTracker {
    /// Records that frames of the shard arrived or were stored.
    pub fn record_progress(&mut self, shard: ShardId) {
        self.waiting_since.remove(&shard);
    }

    /// Updates a shard's wait state. While the shard awaits frames, its wait restarts whenever any shard on the same
    /// connection makes progress, because those shards share the connection's bandwidth.
    pub fn observe(
        &mut self,
        shard: ShardId,
        wait_state: ShardWaitState,
        connection_progress: Timestamp,
        now: Timestamp,
    ) {
        if wait_state == ShardWaitState::Idle {
            self.waiting_since.remove(&shard);
            return;
        }
        let wait_start = self.waiting_since.entry(shard).or_insert(now);
        // Clamp the start of the wait, because the clock may have jumped back.
        *wait_start = (*wait_start).min(now);
        if wait_state == ShardWaitState::AwaitingFrames {
            *wait_start = (*wait_start).max(connection_progress.min(now));
        }
    }

    /// Updates the total stalled time. Once the longest current wait has lasted `threshold`, the whole wait counts as
    /// stalled, from its start. No interval is counted twice.
    pub fn accumulate_stalled_time(&mut self, threshold: Duration, now: Timestamp) {
        self.stalls_counted_until = self.stalls_counted_until.min(now);
        let Some(&wait_start) = self.waiting_since.values().min() else { return };
        if now.0 >= wait_start.0 + threshold.as_millis() as u64 {
            let uncounted_since = wait_start.max(self.stalls_counted_until);
            self.stalled_time += Duration::from_millis(now.0 - uncounted_since.0);
            self.stalls_counted_until = now;
        }
    }

    /// Returns the total stalled time.
    pub fn stalled_time(&self) -> Duration {
        self.stalled_time
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests_support::test_shard_id;

    const STALL_THRESHOLD: Duration = Duration::from_secs(2);

    fn simulate_waits(
        clock: &mut StallTimeTracker,
        shards: &[(u16, ShardWaitState, u64)],
        start_ms: u64,
        end_ms: u64,
    ) {
        for now in (start_ms..end_ms).step_by(100).map(|now| Timestamp(now + 100)) {
            for (shard_no, wait_state, last_progress) in shards {
                clock.observe(test_shard_id(*shard_no), *wait_state, Timestamp(*last_progress), now);
            }
            clock.accumulate_stalled_time(STALL_THRESHOLD, now);
        }
    }

    #[test]
    fn counts_whole_stall_once_past_threshold() {
        let mut clock = StallTimeTracker::default();
        simulate_waits(&mut clock, &[(1, ShardWaitState::AwaitingSource, 0)], 1_000, 2_900);
        assert_eq!(clock.stalled_time(), Duration::ZERO, "not yet");
        simulate_waits(
            &mut clock,
            &[(1, ShardWaitState::AwaitingSource, 0), (2, ShardWaitState::AwaitingFrames, 0)],
            2_900,
            9_100,
        );
        assert_eq!(clock.stalled_time(), Duration::from_secs(8));
        clock.record_progress(test_shard_id(1));
        simulate_waits(
            &mut clock,
            &[(1, ShardWaitState::Idle, 0), (2, ShardWaitState::AwaitingFrames, 0)],
            9_100,
            10_100,
        );
        assert_eq!(clock.stalled_time(), Duration::from_secs(9), "the other shard is still stalled");
        simulate_waits(&mut clock, &[(2, ShardWaitState::Idle, 0)], 10_100, 99_100);
        assert_eq!(clock.stalled_time(), Duration::from_secs(9));
    }

    #[test]
    fn queued_shard_is_not_stalled_but_sourceless_shard_is() {
        let mut clock = StallTimeTracker::default();
        for now in (0..60_000).step_by(100) {
            simulate_waits(&mut clock, &[(1, ShardWaitState::AwaitingFrames, now)], now, now + 100);
        }
        assert_eq!(clock.stalled_time(), Duration::ZERO);
        // The connection makes progress with other shards, and only shard 1 is rejected.
        for now in (60_000..70_000).step_by(100) {
            simulate_waits(&mut clock, &[(1, ShardWaitState::AwaitingSource, now)], now, now + 100);
        }
        assert_eq!(clock.stalled_time().as_secs(), 10);
    }

    #[test]
    fn keeps_counting_after_clock_jumps_back() {
        let mut clock = StallTimeTracker::default();
        simulate_waits(&mut clock, &[(1, ShardWaitState::AwaitingSource, 0)], 900_000, 910_100);
        simulate_waits(&mut clock, &[(1, ShardWaitState::AwaitingSource, 0)], 100_000, 110_100);
        assert_eq!(clock.stalled_time(), Duration::from_secs(20));
    }
}
