//! The inline writer: small rounds are written by whoever submits, without waking the writer's thread, as long as that pays.
//!
//! Whoever writes a round is blocked by the disk. That pays where it takes less than two threads take to wake each other,
//! and not where a disk is slow: a slow round ends inline writing for some time, for longer if the next one is slow as well.

use std::sync::Arc;
use std::time::{Duration, Instant};

/// The most bytes of a round that may be written inline.
pub(super) const SMALL_ROUND: u64 = 64 * 1024;
/// What takes longer than this is slow: whatever else the thread has to do waits for it, round after round.
const SLOW: Duration = Duration::from_micros(500);
/// For how long nothing is written inline after a slow round; twice as long for each that follows.
const PAUSE: Duration = Duration::from_millis(125);
/// At most 2^this times as long.
const SLOW_MAX: u32 = 6;

/// Calls who writes.
pub(super) type Call = Arc<dyn Fn() + Send + Sync>;

/// See the module.
#[derive(Default)]
pub(super) struct InlineWriter {
    call: Option<Call>,
    /// How many rounds were slow, less those that were quick.
    slow: u32,
    paused_until: Option<Instant>,
}

impl InlineWriter {
    /// `call` tells who writes from now on.
    pub fn set(&mut self, call: Call) {
        self.call = Some(call);
    }

    /// Nobody writes inline any more.
    pub fn end(&mut self) -> Option<Call> {
        self.call.take()
    }

    /// Whom to call to write so many bytes; none: the thread is to write them.
    pub fn for_round_of(&mut self, bytes: u64) -> Option<Call> {
        if bytes > SMALL_ROUND {
            return None;
        }
        let call = self.call.as_ref()?;
        if self.paused_until.is_some_and(|until| Instant::now() < until) {
            return None;
        }
        self.paused_until = None;
        Some(call.clone())
    }

    /// A round that was written inline took so long, and ended at `now`.
    pub fn wrote(&mut self, took: Duration, now: Instant) {
        if took <= SLOW {
            self.slow = self.slow.saturating_sub(1);
            return;
        }
        self.paused_until = Some(now + PAUSE * (1 << self.slow));
        self.slow = (self.slow + 1).min(SLOW_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_disk_pauses_it_for_longer_and_longer() {
        let mut inline = InlineWriter::default();
        assert!(inline.for_round_of(1).is_none(), "there is none");
        inline.set(Arc::new(|| {}));
        assert!(inline.for_round_of(SMALL_ROUND).is_some());
        assert!(inline.for_round_of(SMALL_ROUND + 1).is_none());
        let now = Instant::now();
        let mut paused = Vec::new();
        for _ in 0..9 {
            inline.wrote(2 * SLOW, now);
            paused.push(inline.paused_until.unwrap() - now);
        }
        assert_eq!(paused[..3], [PAUSE, 2 * PAUSE, 4 * PAUSE]);
        assert_eq!(paused[8], 64 * PAUSE, "and not for ever");
        assert!(inline.for_round_of(1).is_none());
        inline.paused_until = Some(now.checked_sub(SLOW).unwrap());
        assert!(inline.for_round_of(1).is_some());
        for _ in 0..SLOW_MAX {
            inline.wrote(SLOW, now);
        }
        inline.wrote(2 * SLOW, now);
        assert_eq!(inline.paused_until.unwrap() - now, PAUSE, "a quick disk is forgiven");
    }
}
