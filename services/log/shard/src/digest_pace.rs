//! Throttles digest reads, so that the disk stays mostly free for publishes.

use std::time::{Duration, Instant};

/// While the volume is being written, the pause after an extent is this multiple of its read time.
const REST: u32 = 3;
/// Caps the pause, so that a single disk stall does not suspend digests for long.
const REST_MAX: Duration = Duration::from_millis(250);
/// The volume counts as being written for this long after the last write.
const WRITING_FOR: Duration = Duration::from_secs(1);

/// Computes the pause between digest reads. Shared by all digests of a node.
#[derive(Default)]
pub(crate) struct DigestPace {
    /// The end of the volume at the last check.
    end: Option<(u64, u64)>,
    written: Option<Instant>,
}

impl DigestPace {
    /// Returns how long to pause after an extent that took `elapsed` to read.
    pub fn rest(&mut self, took: Duration, end: (u64, u64), now: Instant) -> Duration {
        if self.end.replace(end).is_some_and(|before| before != end) {
            self.written = Some(now);
        }
        let is_written = self.written.is_some_and(|written| now.duration_since(written) < WRITING_FOR);
        if is_written { (took * REST).min(REST_MAX) } else { Duration::ZERO }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_rests_while_somebody_writes_and_not_for_ever() {
        let (mut pace, begun) = (DigestPace::default(), Instant::now());
        let ms = Duration::from_millis;
        assert_eq!(pace.rest(ms(2), (1, 0), begun), Duration::ZERO, "it is not known whether somebody does");
        assert_eq!(pace.rest(ms(2), (1, 4096), begun), 3 * ms(2));
        assert_eq!(pace.rest(ms(2), (1, 4096), begun + WRITING_FOR / 2), 3 * ms(2), "a moment ago");
        assert_eq!(pace.rest(ms(2), (1, 4096), begun + WRITING_FOR), Duration::ZERO);
        assert_eq!(pace.rest(ms(9_000), (1, 8192), begun + WRITING_FOR), REST_MAX);
    }
}
