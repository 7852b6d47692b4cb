//! Decides whether a thread that submits a small write to the volume should perform the write itself (inline), instead
//! of waking the writer thread.
//!
//! An inline write blocks the submitting thread on the disk, so it pays off only if the write is faster than a hand-off
//! to the writer thread. A slow round pauses inline writing, with exponential backoff.

use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum size of a write that the submitting thread may perform itself.
pub(super) const MAX_INLINE_WRITE_BYTES: u64 = 64 * 1024;
/// The duration above which an inline write counts as slow, because it delays the other work of the submitting thread
/// too much.
const SLOW_INLINE_WRITE_THRESHOLD: Duration = Duration::from_micros(500);
/// The initial time for which inline writing is paused after a slow write. The pause doubles with each further slow
/// write.
const INITIAL_BACKOFF_AFTER_SLOW_WRITE: Duration = Duration::from_millis(125);
const MAX_BACKOFF_EXPONENT: u32 = 6;

/// Callback that asks a submitting thread to write the queued submissions itself (inline).
pub(super) type InlineWriterWaker = Arc<dyn Fn() + Send + Sync>;

/// Decides whether a submitting thread writes a small round itself (inline), instead of the writer thread.
#[derive(Default)]
pub(super) struct InlineWritePolicy {
    waker: Option<InlineWriterWaker>,
    /// Determines how long inline writing pauses after a slow write. Incremented by each slow inline write and
    /// decremented by each fast one.
    backoff_exponent: u32,
    paused_until: Option<Instant>,
}

impl InlineWritePolicy {
    /// Enables inline writing with the given callback.
    pub fn enable(&mut self, notify: InlineWriterWaker) {
        self.waker = Some(notify);
    }

    /// Disables inline writing (by submitting threads), and returns the callback that triggered it, if one was set.
    pub fn disable_and_take_waker(&mut self) -> Option<InlineWriterWaker> {
        self.waker.take()
    }

    /// Returns the callback for writing a round of `bytes` bytes inline, or `None` if the writer thread should write
    /// the round.
    pub fn waker_for_round(&mut self, bytes: u64) -> Option<InlineWriterWaker> {
        if bytes > MAX_INLINE_WRITE_BYTES {
            return None;
        }
        let notify_callback = self.waker.as_ref()?;
        if self.paused_until.is_some_and(|until| Instant::now() < until) {
            return None;
        }
        self.paused_until = None;
        Some(notify_callback.clone())
    }

    /// Records a round that the submitting thread wrote itself, which took `elapsed` and ended at `now`. A slow round
    /// pauses inline writing and doubles the next pause; a fast round halves the next pause.
    pub fn record_round(&mut self, elapsed: Duration, now: Instant) {
        if elapsed <= SLOW_INLINE_WRITE_THRESHOLD {
            self.backoff_exponent = self.backoff_exponent.saturating_sub(1);
            return;
        }
        self.paused_until = Some(now + INITIAL_BACKOFF_AFTER_SLOW_WRITE * (1 << self.backoff_exponent));
        self.backoff_exponent = (self.backoff_exponent + 1).min(MAX_BACKOFF_EXPONENT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_rounds_back_off_exponentially() {
        let mut inline_writer = InlineWritePolicy::default();
        assert!(inline_writer.waker_for_round(1).is_none(), "there is none");
        inline_writer.enable(Arc::new(|| {}));
        assert!(inline_writer.waker_for_round(MAX_INLINE_WRITE_BYTES).is_some());
        assert!(inline_writer.waker_for_round(MAX_INLINE_WRITE_BYTES + 1).is_none());
        let now = Instant::now();
        let mut pause_durations = Vec::new();
        for _ in 0..9 {
            inline_writer.record_round(2 * SLOW_INLINE_WRITE_THRESHOLD, now);
            pause_durations.push(inline_writer.paused_until.unwrap() - now);
        }
        assert_eq!(
            pause_durations[..3],
            [
                INITIAL_BACKOFF_AFTER_SLOW_WRITE,
                2 * INITIAL_BACKOFF_AFTER_SLOW_WRITE,
                4 * INITIAL_BACKOFF_AFTER_SLOW_WRITE
            ]
        );
        assert_eq!(pause_durations[8], 64 * INITIAL_BACKOFF_AFTER_SLOW_WRITE, "and not for ever");
        assert!(inline_writer.waker_for_round(1).is_none());
        inline_writer.paused_until = Some(now.checked_sub(SLOW_INLINE_WRITE_THRESHOLD).unwrap());
        assert!(inline_writer.waker_for_round(1).is_some());
        for _ in 0..MAX_BACKOFF_EXPONENT {
            inline_writer.record_round(SLOW_INLINE_WRITE_THRESHOLD, now);
        }
        inline_writer.record_round(2 * SLOW_INLINE_WRITE_THRESHOLD, now);
        assert_eq!(
            inline_writer.paused_until.unwrap() - now,
            INITIAL_BACKOFF_AFTER_SLOW_WRITE,
            "a quick disk is forgiven"
        );
    }
}
