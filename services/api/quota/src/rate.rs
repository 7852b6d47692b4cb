//! A lock-free rate limiter whose state is one atomic number.
//!
//! The limiter uses the generic cell rate algorithm (ITU-T I.371), with a clock that counts refilled units instead of
//! seconds. A node's share of the rate can therefore change without affecting the debt (units consumed but not yet
//! refilled). A request of any size passes while the debt is below the burst limit, so a large batch is admitted first
//! and paid off afterwards.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::share::NodeRateShare;

/// Shortest throttle time, equal to the resolution of timers.
const MIN_THROTTLE_WAIT: Duration = Duration::from_millis(1);

/// Computes how many units of a rate limit have been refilled by a given time. All calls must measure time from the
/// same arbitrary instant.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RateRefillClock {
    rate_share: NodeRateShare,
    rate_changed_at: Duration,
    units_refilled_earlier: f64,
}

/// A snapshot of a [`RateCounter`]. A throttled caller waits only until the usage in its snapshot is paid off, so later
/// callers cannot delay it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RateCounterSnapshot(f64);

/// The amount by which usage has exceeded a rate limit and its burst allowance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateExceeded {
    /// The number of quota units consumed beyond the burst allowance. Always at least 1.
    pub excess_units: u64,
    /// How long the caller must wait until its usage is back within the rate limit, or [`Duration::MAX`] if the limit
    /// is 0.
    pub throttle_time: Duration,
}

impl RateRefillClock {
    /// Creates the clock for a new [`RateCounter`].
    pub fn new(rate_share: NodeRateShare, now: Duration) -> Self {
        Self { rate_share, rate_changed_at: now, units_refilled_earlier: 0.0 }
    }

    /// Returns a clock that refills according to `rate_share` from `now` on.
    #[must_use]
    pub fn with_share(&self, rate_share: NodeRateShare, now: Duration) -> Self {
        Self { rate_share, rate_changed_at: now, units_refilled_earlier: self.refilled_units_at(now) }
    }

    /// Returns this node's share of the rate limit.
    pub fn rate_share(&self) -> NodeRateShare {
        self.rate_share
    }

    fn refilled_units_at(&self, now: Duration) -> f64 {
        self.units_refilled_earlier
            + now.saturating_sub(self.rate_changed_at).as_secs_f64() * self.rate_share.units_per_second
    }

    /// Returns the debt at `now`: the quota units consumed up to `snapshot`, minus the units refilled so far. Never
    /// negative.
    pub fn units_not_yet_refilled(&self, snapshot: RateCounterSnapshot, now: Duration) -> f64 {
        (snapshot.0 - self.refilled_units_at(now)).max(0.0)
    }

    /// Returns how long a request must wait for the rate limit, or `None` if the request may proceed. `snapshot` is the
    /// usage at the time that the request arrived.
    pub fn check_rate(&self, snapshot: RateCounterSnapshot, now: Duration) -> Option<RateExceeded> {
        let excess_units = self.units_not_yet_refilled(snapshot, now) - self.rate_share.burst_units;
        if excess_units < 0.0 {
            return None;
        }
        // Compute the wait as if this node had at least an equal share of the rate limit. A node that is this far over
        // its allowance gets that share once the other nodes receive its usage report.
        let wait_seconds =
            excess_units / self.rate_share.units_per_second.max(self.rate_share.equal_share_per_second);
        let throttle_time =
            Duration::try_from_secs_f64(wait_seconds).unwrap_or(Duration::MAX).max(MIN_THROTTLE_WAIT);
        Some(RateExceeded { excess_units: (excess_units.ceil() as u64).max(1), throttle_time })
    }
}

/// Counts the units consumed against one rate limit. The count is compared with the units that the limit's
/// [`RateRefillClock`] has refilled, so each limit needs its own counter.
#[derive(Debug, Default)]
pub struct RateCounter(AtomicU64);

impl RateCounter {
    /// Returns a snapshot of the units consumed so far.
    pub fn snapshot(&self) -> RateCounterSnapshot {
        RateCounterSnapshot(f64::from_bits(self.0.load(Ordering::Relaxed)))
    }

    /// Consumes `amount` units, even if the counter has already exceeded its rate.
    pub fn consume(&self, clock: &RateRefillClock, now: Duration, amount: u64) {
        let refilled_units = clock.refilled_units_at(now);
        // Raise the counter to at least `refilled_units` before adding, so that unused capacity is not saved up for
        // later.
        let add_amount = |bits| Some((f64::from_bits(bits).max(refilled_units) + amount as f64).to_bits());
        let _ = self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, add_amount);
    }
}
