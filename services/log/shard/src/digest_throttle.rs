//! Throttles digest reads, so that the disk stays mostly free for publishes.

use std::time::{Duration, Instant};

/// While the volume is being written, the pause after a digest read is this multiple of the read's duration.
const PAUSE_TO_READ_TIME_RATIO: u32 = 3;
/// Caps the pause, so that a single disk stall does not suspend digests for long.
const MAX_DIGEST_PAUSE: Duration = Duration::from_millis(250);
/// The volume counts as being written for this long after the last write.
const VOLUME_IDLE_THRESHOLD: Duration = Duration::from_secs(1);

/// Computes the pause between digest reads. Shared by all digests of a node.
#[derive(Default)]
pub(crate) struct DigestThrottle {
    /// The volume's write position (file number and byte offset) at the last check.
    last_write_position: Option<(u64, u64)>,
    last_write_at: Option<Instant>,
}

impl DigestThrottle {
    /// Returns how long to pause after reading an extent (a run of nearby frames), which took `elapsed`. The pause is
    /// zero unless the volume was recently written, which shows as a change in `volume_end`.
    pub fn pause_duration_after(
        &mut self,
        elapsed: Duration,
        volume_end: (u64, u64),
        now: Instant,
    ) -> Duration {
        if self.last_write_position.replace(volume_end).is_some_and(|previous_end| previous_end != volume_end)
        {
            self.last_write_at = Some(now);
        }
        let is_volume_busy = self
            .last_write_at
            .is_some_and(|last_write_at| now.duration_since(last_write_at) < VOLUME_IDLE_THRESHOLD);
        if is_volume_busy {
            (elapsed * PAUSE_TO_READ_TIME_RATIO).min(MAX_DIGEST_PAUSE)
        } else {
            Duration::ZERO
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_only_during_writes_and_caps_the_pause() {
        let (mut throttle, start) = (DigestThrottle::default(), Instant::now());
        let ms = Duration::from_millis;
        assert_eq!(
            throttle.pause_duration_after(ms(2), (1, 0), start),
            Duration::ZERO,
            "it is not known whether somebody does"
        );
        assert_eq!(throttle.pause_duration_after(ms(2), (1, 4096), start), 3 * ms(2));
        assert_eq!(
            throttle.pause_duration_after(ms(2), (1, 4096), start + VOLUME_IDLE_THRESHOLD / 2),
            3 * ms(2),
            "a moment ago"
        );
        assert_eq!(
            throttle.pause_duration_after(ms(2), (1, 4096), start + VOLUME_IDLE_THRESHOLD),
            Duration::ZERO
        );
        assert_eq!(
            throttle.pause_duration_after(ms(9_000), (1, 8192), start + VOLUME_IDLE_THRESHOLD),
            MAX_DIGEST_PAUSE
        );
    }
}
