//! Decides when a submitter should write a small round itself instead of waking the writer thread.
//!
//! The submitter blocks on the disk, which pays off only if that is faster than a thread hand-off. A slow round pauses
//! inline writing, with exponential backoff.

use std::sync::Arc;
use std::time::{Duration, Instant};

/// The most bytes of a round that may be written inline.
pub(super) const SMALL_ROUND: u64 = 64 * 1024;
/// An inline round slower than this delays the submitting thread's other work too much.
const SLOW: Duration = Duration::from_micros(500);
/// Pause in inline writing after a slow round; doubles with each further one.
const PAUSE: Duration = Duration::from_millis(125);
const SLOW_MAX: u32 = 6;

/// Callback that asks the inline writer to write the queue.
pub(super) type Call = Arc<dyn Fn() + Send + Sync>;

/// The inline writer's callback and backoff state.
#[derive(Default)]
pub(super) struct InlineWriter {
    call: Option<Call>,
    /// Incremented by each slow round and decremented by each fast one.
    slow: u32,
    paused_until: Option<Instant>,
}

impl InlineWriter {
    /// Enables inline writing with the given callback.
    pub fn set(&mut self, call: Call) {
        self.call = Some(call);
    }

    /// Disables inline writing and returns the callback.
    pub fn end(&mut self) -> Option<Call> {
        self.call.take()
    }

    /// Returns the callback for a round of `bytes`, or `None` if the writer thread should write it.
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

    /// Updates the backoff after an inline round that ended at `now`.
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
