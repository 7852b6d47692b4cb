//! Tracks the usage of one limit of one quota.
//!
//! The request path touches only atomics. The lock is taken only by the quota task and by status queries.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use arc_swap::ArcSwap;
use meridian_quota::{Mark, Over, Pace, Places, Rate, Share, places_of};
use meridian_wire::{ApiError, Reason, v1};
use parking_lot::Mutex;

use super::limit::Limit;

/// A limit is reported as reached for this long after it last throttled a caller.
const REACHED_FOR: Duration = Duration::from_secs(10);
/// Time constant of the moving average of the reported rate.
const SMOOTHED_OVER: Duration = Duration::from_secs(2);
/// Upper bound on the suggested retry delay, because the quota may be raised in the meantime.
const RETRY_AT_MOST: Duration = Duration::from_secs(5);
/// Retry delay suggested for a rejected connection.
const CONNECT_AGAIN: Duration = Duration::from_secs(1);

/// Usage state that survives a change of the limit's value.
#[derive(Default)]
struct Notes {
    places: Arc<Places>,
    /// This and the next two counters are reset at each refresh.
    taken: AtomicU64,
    limited: AtomicU64,
    waited_micros: AtomicU64,
    /// Usage according to the ledger, for the stored-bytes and mirrored-bytes limits.
    booked: AtomicU64,
    seen: Mutex<Seen>,
}

#[derive(Default)]
struct Seen {
    /// This node's consumption per second.
    taken: f64,
    /// When the limit last throttled or rejected a caller.
    reached_at: Option<Duration>,
    standing: Standing,
}

/// The region-wide status of a limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// `None` if the usage is unknown.
    pub used: Option<u64>,
    pub is_reached: bool,
}

/// The state of the region's other nodes, as input to a refresh.
pub struct Around<'a> {
    /// The demand that other nodes reported for this limit, in node id order.
    pub others: &'a [&'a v1::QuotaDemand],
    /// Number of entries in `demands` from nodes with a lower id than this node's.
    pub before: usize,
    /// Number of nodes that share the limit, including this one.
    pub nodes: usize,
}

/// The output of [`Allowance::refresh`].
pub struct Looked {
    /// The demand to report to other nodes, or `None` if this node uses nothing.
    pub demand: Option<v1::QuotaDemand>,
    pub limited: u64,
    pub waited: Duration,
}

/// One limit of one quota, with its rate limiter and usage.
pub struct Allowance {
    /// The quota's holder: `tenant:NAME`, or a principal name.
    pub subject: String,
    pub which: Limit,
    pub limit: u64,
    rate: Rate,
    pace: ArcSwap<Pace>,
    notes: Arc<Notes>,
    is_retired: AtomicBool,
}

impl Allowance {
    /// Creates a limit that replaces `previous`, whose debt is forgiven.
    pub fn new(subject: &str, which: Limit, limit: u64, before: Option<&Self>, now: Duration) -> Self {
        let notes = before.map_or_else(Arc::default, |before| before.notes.clone());
        if before.is_none() {
            notes.places.allow(limit);
        }
        let pace = ArcSwap::from_pointee(Pace::new(Share::of(limit, 0.0, &[], 1), now));
        let (subject, rate, is_retired) = (subject.to_owned(), Rate::default(), AtomicBool::new(false));
        Self { subject, which, limit, rate, pace, notes, is_retired }
    }

    /// Marks this limit as replaced or removed.
    pub fn retire(&self) {
        self.is_retired.store(true, Relaxed);
    }

    pub fn is_retired(&self) -> bool {
        self.is_retired.load(Relaxed)
    }

    /// Charges `amount` to the rate limit.
    pub fn take(&self, amount: u64, now: Duration) {
        self.rate.take(&self.pace.load(), now, amount);
        self.notes.taken.fetch_add(amount, Relaxed);
    }

    /// Returns a mark for the total consumed so far.
    pub fn mark(&self) -> Mark {
        self.rate.mark()
    }

    /// Returns the excess and wait time for a caller that arrived at `mark`, or `None` if it may proceed.
    pub fn over(&self, mark: Mark, now: Duration) -> Option<Over> {
        self.pace.load().over(mark, now)
    }

    /// Returns the slots of a connection limit.
    pub fn places(&self) -> &Arc<Places> {
        &self.notes.places
    }

    /// Counts a throttled or rejected request.
    pub fn note_limited(&self) {
        self.notes.limited.fetch_add(1, Relaxed);
    }

    /// Adds to the total time that callers were throttled.
    pub fn note_waited(&self, waited: Duration) {
        self.notes.waited_micros.fetch_add(u64::try_from(waited.as_micros()).unwrap_or(0), Relaxed);
    }

    pub fn book(&self, used: u64) {
        self.notes.booked.store(used, Relaxed);
        self.notes.seen.lock().standing.used = Some(used);
    }

    /// Checks that the usage in the ledger is below the limit.
    ///
    /// # Errors
    /// QUOTA_USED_UP.
    pub fn check_booked(&self) -> Result<(), ApiError> {
        let Some(excess) = self.notes.booked.load(Relaxed).checked_sub(self.limit) else { return Ok(()) };
        let advice = match self.which {
            Limit::Mirrored => "wait for the next month",
            _ => "trim or delete streams",
        };
        Err(self.refuse(Reason::QuotaUsedUp, excess, &format!("publishing is blocked; {advice}")))
    }

    /// Counts a rejection by a rate limit and returns its error.
    pub fn refuse_over(&self, over: Over) -> ApiError {
        let wait = over.wait.min(RETRY_AT_MOST);
        let advice = format!("try again in {} ms", wait.as_millis());
        self.refuse(Reason::QuotaExceeded, over.excess, &advice).retry_after(wait)
    }

    /// Counts a rejected connection and returns its error.
    pub fn refuse_connection(&self) -> ApiError {
        self.refuse(Reason::QuotaExceeded, 1, "close another connection").retry_after(CONNECT_AGAIN)
    }

    fn refuse(&self, reason: Reason, excess: u64, advice: &str) -> ApiError {
        self.note_limited();
        let (subject, name, limit) = (&self.subject, self.which.name(), self.limit);
        let raise = "raise the quota with `meridian quota set`";
        let message = match [excess, limit].map(|amount| self.which.human(amount)) {
            _ if limit == 0 => format!("{subject} has a quota of 0 ({name}), which blocks all use: {raise}"),
            [excess, limit] => {
                format!("{subject} is {excess} over its quota of {limit} ({name}): {advice}, or {raise}")
            }
        };
        let error = ApiError::new(reason, message).with("subject", subject).with("quota", name);
        error.with("limit", limit).with("excess", excess)
    }

    /// Returns the status as of the last refresh.
    pub fn standing(&self) -> Standing {
        self.notes.seen.lock().standing
    }

    /// Recomputes this node's share of the limit. `elapsed` is the time since the last refresh.
    pub fn look(&self, around: &Around<'_>, now: Duration, passed: Duration) -> Looked {
        let Notes { taken, limited, waited_micros, places, seen, .. } = &*self.notes;
        let (limited, waited) = (limited.swap(0, Relaxed), waited_micros.swap(0, Relaxed));
        let mut seen = seen.lock();
        if limited > 0 || waited > 0 {
            seen.reached_at = Some(now);
        }
        let (owed, used) = match self.which {
            Limit::Stored | Limit::Mirrored => (0.0, None),
            Limit::Connections => {
                let mut open: Vec<u64> = around.others.iter().map(|other| other.used).collect();
                open.insert(around.before, places.open());
                places.allow(places_of(self.limit, &open, around.before));
                (0.0, Some(open[around.before]))
            }
            Limit::Ingress | Limit::Egress | Limit::Requests => {
                let (before, over) = (SMOOTHED_OVER.as_secs_f64(), (SMOOTHED_OVER + passed).as_secs_f64());
                seen.taken = (seen.taken * before + taken.swap(0, Relaxed) as f64) / over;
                (self.share_rate(around, now), Some(seen.taken.round() as u64))
            }
        };
        let reached = seen.reached_at.is_some_and(|at| now.saturating_sub(at) < REACHED_FOR);
        seen.standing.is_reached = reached || around.others.iter().any(|other| other.reached);
        if let Some(own) = used {
            let all = around.others.iter().fold(own, |all, other| all.saturating_add(other.used));
            seen.standing.used = Some(all);
        }
        let (used, limit) = (used.unwrap_or(0), self.which as u32);
        let demand = || v1::QuotaDemand { subject: self.subject.clone(), limit, owed, used, reached };
        let demand = (owed > 0.0 || used > 0 || reached).then(demand);
        Looked { demand, limited, waited: Duration::from_micros(waited) }
    }

    /// Recomputes this node's share of the rate, and returns the node's current debt.
    fn share_rate(&self, around: &Around<'_>, now: Duration) -> f64 {
        let pace = self.pace.load();
        let owed = pace.owed(self.rate.mark(), now);
        let others: Vec<f64> = around.others.iter().map(|other| other.owed).collect();
        let share = Share::of(self.limit, owed, &others, around.nodes);
        if share != pace.share() {
            self.pace.store(Arc::new(pace.changed(share, now)));
        }
        owed
    }
}
