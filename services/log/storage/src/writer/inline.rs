//! Decides when a submitter should write a small round itself instead of waking the writer thread.
//!
//! The submitter blocks on the disk, which pays off only if that is faster than a thread hand-off. A slow round pauses
//! inline writing, with exponential backoff.

use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum size of a write that the submitting thread may perform itself.
pub(super) const MAX_INLINE_BYTES: u64 = 64 * 1024;
/// An inline write slower than this delays the submitting thread's other work too much.
const SLOW_WRITE_THRESHOLD: Duration = Duration::from_micros(500);
/// Pause in inline writing after a slow write; doubles with each further one.
const BASE_BACKOFF: Duration = Duration::from_millis(125);
const MAX_BACKOFF_EXPONENT: u32 = 6;

/// Callback that asks the inline writer to write the queue.
pub(super) type InlineNotifier = Arc<dyn Fn() + Send + Sync>;

/// The inline writer's callback and backoff state.
#[derive(Default)]
pub(super) struct InlineWriter {
    notify: Option<InlineNotifier>,
    /// Incremented by each slow inline write and decremented by each fast one.
    backoff_exponent: u32,
    paused_until: Option<Instant>,
}

impl InlineWriter {
    /// Enables inline writing with the given callback.
    pub fn enable(&mut self, notify: InlineNotifier) {
        self.notify = Some(notify);
    }

    /// Disables inline writing and returns the callback.
    pub fn disable(&mut self) -> Option<InlineNotifier> {
        self.notify.take()
    }

    /// Returns the callback for a round of `bytes`, or `None` if the writer thread should write it.
    pub fn notifier_for(&mut self, bytes: u64) -> Option<InlineNotifier> {
        if bytes > MAX_INLINE_BYTES {
            return None;
        }
        let notify = self.notify.as_ref()?;
        if self.paused_until.is_some_and(|until| Instant::now() < until) {
            return None;
        }
        self.paused_until = None;
        Some(notify.clone())
    }

    /// Updates the backoff after an inline round that ended at `now`.
    pub fn record_round(&mut self, elapsed: Duration, now: Instant) {
        if elapsed <= SLOW_WRITE_THRESHOLD {
            self.backoff_exponent = self.backoff_exponent.saturating_sub(1);
            return;
        }
        self.paused_until = Some(now + BASE_BACKOFF * (1 << self.backoff_exponent));
        self.backoff_exponent = (self.backoff_exponent + 1).min(MAX_BACKOFF_EXPONENT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_rounds_back_off_exponentially() {
        let mut inline_writer = InlineWriter::default();
        assert!(inline_writer.notifier_for(1).is_none(), "there is none");
        inline_writer.enable(Arc::new(|| {}));
        assert!(inline_writer.notifier_for(MAX_INLINE_BYTES).is_some());
        assert!(inline_writer.notifier_for(MAX_INLINE_BYTES + 1).is_none());
        let now = Instant::now();
        let mut pause_durations = Vec::new();
        for _ in 0..9 {
            inline_writer.record_round(2 * SLOW_WRITE_THRESHOLD, now);
            pause_durations.push(inline_writer.paused_until.unwrap() - now);
        }
        assert_eq!(pause_durations[..3], [BASE_BACKOFF, 2 * BASE_BACKOFF, 4 * BASE_BACKOFF]);
        assert_eq!(pause_durations[8], 64 * BASE_BACKOFF, "and not for ever");
        assert!(inline_writer.notifier_for(1).is_none());
        inline_writer.paused_until = Some(now.checked_sub(SLOW_WRITE_THRESHOLD).unwrap());
        assert!(inline_writer.notifier_for(1).is_some());
        for _ in 0..MAX_BACKOFF_EXPONENT {
            inline_writer.record_round(SLOW_WRITE_THRESHOLD, now);
        }
        inline_writer.record_round(2 * SLOW_WRITE_THRESHOLD, now);
        assert_eq!(inline_writer.paused_until.unwrap() - now, BASE_BACKOFF, "a quick disk is forgiven");
    }
}
