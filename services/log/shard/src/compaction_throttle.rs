//! Throttles the compaction of volume files. Compaction runs slowly enough not to affect publishes, but faster than the
//! volume grows, so that deleted data does not accumulate on disk.

use std::time::{Duration, Instant};

/// Compaction is paced to finish all pending files within this many seconds.
const TARGET_COMPACTION_DURATION_SECS: f64 = 600.0;
/// Compaction is paced to finish all pending files before the volume has grown by this fraction.
const MAX_GROWTH_FRACTION_DURING_COMPACTION: f64 = 0.5;
/// The pause after a write is at least this multiple of the write's duration.
const MIN_PAUSE_TO_WRITE_TIME_RATIO: u32 = 3;
/// The longest pause between compaction writes. The cap keeps the compaction of one file from delaying the next
/// retention scan.
const MAX_PAUSE_SECS: f64 = 0.1;

/// Computes the pause between compaction writes.
#[derive(Debug, Default)]
pub(crate) struct CompactionThrottle {
    /// The total bytes written to the volume at the last update, and the time of that update.
    last_written_bytes_sample: Option<(u64, Instant)>,
    /// The target compaction rate, in bytes per second.
    target_bytes_per_sec: f64,
}

impl CompactionThrottle {
    /// Updates the target rate from the bytes ever written to the volume, the bytes stored in it now, and the bytes
    /// that compaction still has to rewrite.
    pub fn update(&mut self, now: Instant, written_bytes: u64, stored_bytes: u64, bytes_to_rewrite: u64) {
        let previous_sample = self.last_written_bytes_sample.replace((written_bytes, now));
        let growth_bytes_per_sec = previous_sample.map_or(0.0, |(previous_bytes, sampled_at)| {
            let elapsed_secs = now.saturating_duration_since(sampled_at).as_secs_f64().max(0.001);
            written_bytes.saturating_sub(previous_bytes) as f64 / elapsed_secs
        });
        let (bytes_to_rewrite, stored_bytes) = (bytes_to_rewrite as f64, (stored_bytes as f64).max(1.0));
        self.target_bytes_per_sec = (bytes_to_rewrite / TARGET_COMPACTION_DURATION_SECS).max(
            bytes_to_rewrite * growth_bytes_per_sec / (MAX_GROWTH_FRACTION_DURING_COMPACTION * stored_bytes),
        );
    }

    /// Returns how long to pause after writing `bytes` in `elapsed`.
    pub fn pause_duration_after_write(&self, bytes: usize, elapsed: Duration, is_urgent: bool) -> Duration {
        let min_compaction_pause = elapsed * MIN_PAUSE_TO_WRITE_TIME_RATIO;
        if is_urgent || self.target_bytes_per_sec <= 0.0 {
            return min_compaction_pause;
        }
        Duration::from_secs_f64((bytes as f64 / self.target_bytes_per_sec).min(MAX_PAUSE_SECS))
            .saturating_sub(elapsed)
            .max(min_compaction_pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;
    const WRITE_DURATION: Duration = Duration::from_millis(1);

    /// Returns a throttle that has observed ten seconds of writes at `bytes_per_sec`.
    fn throttle_after_writes(
        bytes_per_sec: u64,
        stored_bytes: u64,
        bytes_to_rewrite: u64,
    ) -> CompactionThrottle {
        let (mut throttle, now) = (CompactionThrottle::default(), Instant::now());
        throttle.update(now, 0, stored_bytes, bytes_to_rewrite);
        throttle.update(now + Duration::from_secs(10), bytes_per_sec * 10, stored_bytes, bytes_to_rewrite);
        throttle
    }

    #[test]
    fn compacts_idle_volume_in_ten_minutes() {
        let pause = throttle_after_writes(0, 1_000 * MB, 600 * MB).pause_duration_after_write(
            MB as usize / 10,
            WRITE_DURATION,
            false,
        );
        assert_eq!(pause + WRITE_DURATION, Duration::from_millis(100), "a megabyte a second");
    }

    #[test]
    fn compacts_faster_than_volume_grows() {
        // At 20 MB/s, the 1,000 MB volume grows by half in 25 s, which is the time available to rewrite 500 MB.
        let pause = throttle_after_writes(20 * MB, 1_000 * MB, 500 * MB).pause_duration_after_write(
            MB as usize / 10,
            WRITE_DURATION,
            false,
        );
        assert_eq!(pause + WRITE_DURATION, Duration::from_millis(5), "20 MB a second");
        let busy_pause = throttle_after_writes(500 * MB, 1_000 * MB, 500 * MB).pause_duration_after_write(
            MB as usize / 10,
            WRITE_DURATION,
            false,
        );
        assert_eq!(busy_pause, WRITE_DURATION * MIN_PAUSE_TO_WRITE_TIME_RATIO, "others need the disk, too");
    }

    #[test]
    fn uses_minimum_pause_when_space_is_low() {
        assert_eq!(
            throttle_after_writes(0, 1_000 * MB, MB).pause_duration_after_write(
                MB as usize,
                WRITE_DURATION,
                true
            ),
            WRITE_DURATION * MIN_PAUSE_TO_WRITE_TIME_RATIO
        );
        assert_eq!(
            throttle_after_writes(0, 1_000 * MB, 1).pause_duration_after_write(
                MB as usize,
                WRITE_DURATION,
                false
            ),
            Duration::from_millis(100) - WRITE_DURATION
        );
        assert_eq!(
            CompactionThrottle::default().pause_duration_after_write(1, WRITE_DURATION, false),
            WRITE_DURATION * MIN_PAUSE_TO_WRITE_TIME_RATIO
        );
    }
}
