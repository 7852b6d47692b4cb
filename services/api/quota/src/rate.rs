//! A lock-free rate limiter whose state is one atomic number.
//!
//! It uses the generic cell rate algorithm (ITU-T I.371) with a clock that counts refilled units instead of seconds, so
//! a node's share can change without affecting its debt. A request of any size passes while the debt is below the
//! burst: a large batch is paid off afterwards.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::share::RateShare;

/// Shortest throttle time, equal to the resolution of timers.
const MIN_THROTTLE_WAIT: Duration = Duration::from_millis(1);

/// Computes how many units of a rate limit have been refilled by a given time. All calls must measure time from the
/// same arbitrary instant.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RefillClock {
    share: RateShare,
    share_set_at: Duration,
    refilled_units: f64,
}

/// A snapshot of a [`RateCounter`]. A throttled caller waits only until the usage in its snapshot is paid off, so later
/// callers cannot delay it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct UsageSnapshot(f64);

/// Describes a debt that has reached the burst allowance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateExceeded {
    /// Number of units above the burst; at least 1.
    pub excess_units: u64,
    /// Time needed to pay off the excess, or [`Duration::MAX`] if the limit is 0.
    pub throttle_time: Duration,
}

impl RefillClock {
    /// Creates the clock for a new [`RateCounter`].
    pub fn new(share: RateShare, now: Duration) -> Self {
        Self { share, share_set_at: now, refilled_units: 0.0 }
    }

    /// Returns a clock that refills according to `share` from `now` on.
    #[must_use]
    pub fn with_share(&self, share: RateShare, now: Duration) -> Self {
        Self { share, share_set_at: now, refilled_units: self.refilled_at(now) }
    }

    /// Returns this node's share of the rate limit.
    pub fn share(&self) -> RateShare {
        self.share
    }

    fn refilled_at(&self, now: Duration) -> f64 {
        self.refilled_units
            + now.saturating_sub(self.share_set_at).as_secs_f64() * self.share.units_per_second
    }

    /// Returns the units consumed up to `snapshot` that have not been refilled yet.
    pub fn debt(&self, snapshot: UsageSnapshot, now: Duration) -> f64 {
        (snapshot.0 - self.refilled_at(now)).max(0.0)
    }

    /// Returns the throttle for a caller that took `snapshot` on arrival, or `None` if the caller may proceed.
    pub fn throttle(&self, snapshot: UsageSnapshot, now: Duration) -> Option<RateExceeded> {
        let excess_units = self.debt(snapshot, now) - self.share.burst_units;
        if excess_units < 0.0 {
            return None;
        }
        // Assume at least an equal share of the limit. A node with this much debt gets that share once the other nodes
        // receive its report.
        let wait_seconds = excess_units / self.share.units_per_second.max(self.share.equal_rate);
        let throttle_time =
            Duration::try_from_secs_f64(wait_seconds).unwrap_or(Duration::MAX).max(MIN_THROTTLE_WAIT);
        Some(RateExceeded { excess_units: (excess_units.ceil() as u64).max(1), throttle_time })
    }
}

/// Counts the units consumed against one rate limit, on the same scale as its [`RefillClock`]. Each limit needs its own
/// counter.
#[derive(Debug, Default)]
pub struct RateCounter(AtomicU64);

impl RateCounter {
    /// Returns a snapshot of the units consumed so far.
    pub fn snapshot(&self) -> UsageSnapshot {
        UsageSnapshot(f64::from_bits(self.0.load(Ordering::Relaxed)))
    }

    /// Consumes `amount` units, regardless of the current debt.
    pub fn consume(&self, clock: &RefillClock, now: Duration, amount: u64) {
        let refilled_units = clock.refilled_at(now);
        // Unused capacity does not accumulate.
        let add_amount = |bits| Some((f64::from_bits(bits).max(refilled_units) + amount as f64).to_bits());
        let _ = self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add_amount);
    }
}
