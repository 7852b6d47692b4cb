//! A lock-free rate limiter whose state is one atomic number.
//!
//! It uses the generic cell rate algorithm (ITU-T I.371) with a clock that counts refilled units instead of seconds, so
//! a node's share can change without affecting its debt. A request of any size passes while the debt is below the
//! burst: a large batch is paid off afterwards.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::share::Share;

/// The resolution of timers.
const SHORTEST_WAIT: Duration = Duration::from_millis(1);

/// Gives the total number of units refilled by any time. All calls must measure time from the same arbitrary instant.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Pace {
    share: Share,
    since: Duration,
    paid: f64,
}

/// A snapshot of a [`RateCounter`]. A caller that waits until it is paid off is not overtaken by later callers.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Mark(f64);

/// Describes a debt that has reached the burst allowance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Over {
    /// Number of units above the burst; at least 1.
    pub excess: u64,
    /// Time needed to pay off the excess, or [`Duration::MAX`] if the limit is 0.
    pub wait: Duration,
}

impl Pace {
    /// Creates the clock for a new [`RateCounter`].
    pub fn new(share: Share, now: Duration) -> Self {
        Self { share, since: now, paid: 0.0 }
    }

    /// Returns a clock that refills according to `share` from `now` on.
    #[must_use]
    pub fn changed(&self, share: Share, now: Duration) -> Self {
        Self { share, since: now, paid: self.paid_by(now) }
    }

    /// The node's share.
    pub fn share(&self) -> Share {
        self.share
    }

    fn paid_by(&self, now: Duration) -> f64 {
        self.paid + now.saturating_sub(self.since).as_secs_f64() * self.share.per_second
    }

    /// Returns the units consumed up to `mark` that have not been refilled yet.
    pub fn owed(&self, mark: Mark, now: Duration) -> f64 {
        (mark.0 - self.paid_by(now)).max(0.0)
    }

    /// Returns the throttle for a caller that arrived at `mark`, or `None` if it may proceed.
    pub fn over(&self, mark: Mark, now: Duration) -> Option<Over> {
        let excess = self.owed(mark, now) - self.share.burst;
        if excess < 0.0 {
            return None;
        }
        // A node with this much debt gets at least an equal share as soon as the others receive its report.
        let seconds = excess / self.share.per_second.max(self.share.equal);
        let wait = Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX).max(SHORTEST_WAIT);
        Some(Over { excess: (excess.ceil() as u64).max(1), wait })
    }
}

/// The units consumed, as a reading of the counter's [`RefillClock`]. Each limit needs its own counter.
#[derive(Debug, Default)]
pub struct Rate(AtomicU64);

impl Rate {
    /// Returns a snapshot of the units consumed so far.
    pub fn mark(&self) -> Mark {
        Mark(f64::from_bits(self.0.load(Ordering::Relaxed)))
    }

    /// Consumes `amount` units, regardless of the current debt.
    pub fn take(&self, pace: &Pace, now: Duration, amount: u64) {
        let paid = pace.paid_by(now);
        // Unused capacity does not accumulate.
        let more = |taken| Some((f64::from_bits(taken).max(paid) + amount as f64).to_bits());
        let _ = self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, more);
    }
}
