//! Limits the rate at which live frames are rewritten, because many of them expire if they wait. Compaction still runs
//! faster than the volume grows, so that deleted data does not accumulate on disk.

use std::time::{Duration, Instant};

/// Compaction is paced to finish all pending files within this many seconds.
const TARGET_COMPACTION_DURATION_SECS: f64 = 600.0;
/// Compaction is paced to finish all pending files before the volume has grown by this fraction.
const MAX_GROWTH_FRACTION_DURING_COMPACTION: f64 = 0.5;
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
    pub fn pause_after_write(&self, bytes: usize, elapsed: Duration) -> Duration {
        if self.target_bytes_per_sec <= 0.0 {
            return Duration::ZERO;
        }
        Duration::from_secs_f64((bytes as f64 / self.target_bytes_per_sec).min(MAX_PAUSE_SECS))
            .saturating_sub(elapsed)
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

    fn time_per_write(throttle: &CompactionThrottle, bytes: u64) -> Duration {
        WRITE_DURATION + throttle.pause_after_write(bytes as usize, WRITE_DURATION)
    }

    #[test]
    fn compacts_idle_volume_in_ten_minutes() {
        let throttle = throttle_after_writes(0, 1_000 * MB, 600 * MB);
        assert_eq!(time_per_write(&throttle, MB / 10), Duration::from_millis(100), "a megabyte a second");
    }

    #[test]
    fn compacts_faster_than_volume_grows() {
        // At 20 MB/s, the 1,000 MB volume grows by half in 25 s, which is the time available to rewrite 500 MB.
        let throttle = throttle_after_writes(20 * MB, 1_000 * MB, 500 * MB);
        assert_eq!(time_per_write(&throttle, MB / 10), Duration::from_millis(5), "20 MB a second");
        let throttle = throttle_after_writes(500 * MB, 1_000 * MB, 500 * MB);
        assert_eq!(time_per_write(&throttle, MB / 10), WRITE_DURATION);
    }

    #[test]
    fn caps_the_pause() {
        assert_eq!(time_per_write(&throttle_after_writes(0, 1_000 * MB, 1), MB), Duration::from_millis(100));
        assert_eq!(time_per_write(&CompactionThrottle::default(), 1), WRITE_DURATION);
    }
}
