//! A rate that is taken from by one atomic number.
//!
//! It is the generic cell rate algorithm (ITU-T I.371) on a clock that counts what is paid for, and not seconds. So a node's share can change
//! without touching what is owed. Whoever finds less than the burst owed passes, whatever it takes: a large batch is paid for afterwards.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::share::Share;

/// Timers know no less.
const SHORTEST_WAIT: Duration = Duration::from_millis(1);

/// How much is paid for, at any time. Times count from any instant, the same for all calls.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Pace {
    share: Share,
    since: Duration,
    paid: f64,
}

/// All that was taken of a [`Rate`] up to some moment. Who waits until that is paid for is not passed by those who come later.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Mark(f64);

/// More is owed than the burst.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Over {
    /// By how much; at least 1.
    pub excess: u64,
    /// How long it takes to pay for that. [`Duration::MAX`]: the limit is 0.
    pub wait: Duration,
}

impl Pace {
    /// For a new [`Rate`].
    pub fn new(share: Share, now: Duration) -> Self {
        Self { share, since: now, paid: 0.0 }
    }

    /// The same with another share from now on.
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

    /// What is not paid for yet.
    pub fn owed(&self, mark: Mark, now: Duration) -> f64 {
        (mark.0 - self.paid_by(now)).max(0.0)
    }

    /// None: who came at that mark may go on.
    pub fn over(&self, mark: Mark, now: Duration) -> Option<Over> {
        let excess = self.owed(mark, now) - self.share.burst;
        if excess < 0.0 {
            return None;
        }
        // A node that owes so much gets an equal part at least, as soon as the others hear of it.
        let seconds = excess / self.share.per_second.max(self.share.equal);
        let wait = Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX).max(SHORTEST_WAIT);
        Some(Over { excess: (excess.ceil() as u64).max(1), wait })
    }
}

/// What was taken, as a reading of its [`Pace`]. Another limit needs another one.
#[derive(Debug, Default)]
pub struct Rate(AtomicU64);

impl Rate {
    /// What was taken until now.
    pub fn mark(&self) -> Mark {
        Mark(f64::from_bits(self.0.load(Ordering::Relaxed)))
    }

    /// Takes an amount, whatever is owed.
    pub fn take(&self, pace: &Pace, now: Duration, amount: u64) {
        let paid = pace.paid_by(now);
        // What was not used in its time is gone.
        let more = |taken| Some((f64::from_bits(taken).max(paid) + amount as f64).to_bits());
        let _ = self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, more);
    }
}
