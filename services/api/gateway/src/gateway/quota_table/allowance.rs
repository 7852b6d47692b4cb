//! One limit of one quota, and what is used of it. Callers touch atomics only; the lock is of the task that keeps quotas, and of who asks how
//! they stand.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use arc_swap::ArcSwap;
use meridian_quota::{Mark, Over, Pace, Places, Rate, Share, places_of};
use meridian_wire::{ApiError, Reason, v1};
use parking_lot::Mutex;

use super::limit::Limit;

/// For so long a limit is shown as reached.
const REACHED_FOR: Duration = Duration::from_secs(10);
/// What is shown as used of a rate forgets with this time constant.
const SMOOTHED_OVER: Duration = Duration::from_secs(2);
/// Nobody is told to wait longer: the quota may be raised meanwhile.
const RETRY_AT_MOST: Duration = Duration::from_secs(5);
/// When a connection may try again.
const CONNECT_AGAIN: Duration = Duration::from_secs(1);

/// What outlasts a change of the limit.
#[derive(Default)]
struct Notes {
    places: Arc<Places>,
    /// These three since the last look.
    taken: AtomicU64,
    limited: AtomicU64,
    waited_micros: AtomicU64,
    /// What the books say, of a limit that they count for.
    booked: AtomicU64,
    seen: Mutex<Seen>,
}

#[derive(Default)]
struct Seen {
    /// What this node takes a second.
    taken: f64,
    /// When it held somebody back last.
    reached_at: Option<Duration>,
    standing: Standing,
}

/// How a limit stands in the region.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// None: it is not known.
    pub used: Option<u64>,
    pub is_reached: bool,
}

/// The region at a look.
pub struct Around<'a> {
    /// What other nodes have told of this limit, by rising id.
    pub others: &'a [&'a v1::QuotaDemand],
    /// How many of those come before this node.
    pub before: usize,
    /// How many nodes are there, this one included.
    pub nodes: usize,
}

/// What a look has found.
pub struct Looked {
    /// What the other nodes are to know; none: nothing is used here.
    pub demand: Option<v1::QuotaDemand>,
    pub limited: u64,
    pub waited: Duration,
}

/// See the module.
pub struct Allowance {
    /// Whose: `tenant:NAME`, or a principal.
    pub subject: String,
    pub which: Limit,
    pub limit: u64,
    rate: Rate,
    pace: ArcSwap<Pace>,
    notes: Arc<Notes>,
    is_retired: AtomicBool,
}

impl Allowance {
    /// A limit in the place of the one `before`, whose debt is forgiven.
    pub fn new(subject: &str, which: Limit, limit: u64, before: Option<&Self>, now: Duration) -> Self {
        let notes = before.map_or_else(Arc::default, |before| before.notes.clone());
        if before.is_none() {
            notes.places.allow(limit);
        }
        let pace = ArcSwap::from_pointee(Pace::new(Share::of(limit, 0.0, &[], 1), now));
        let (subject, rate, is_retired) = (subject.to_owned(), Rate::default(), AtomicBool::new(false));
        Self { subject, which, limit, rate, pace, notes, is_retired }
    }

    /// Another limit holds in its place, or none.
    pub fn retire(&self) {
        self.is_retired.store(true, Relaxed);
    }

    pub fn is_retired(&self) -> bool {
        self.is_retired.load(Relaxed)
    }

    /// Takes from a rate.
    pub fn take(&self, amount: u64, now: Duration) {
        self.rate.take(&self.pace.load(), now, amount);
        self.notes.taken.fetch_add(amount, Relaxed);
    }

    /// What was taken of a rate until now.
    pub fn mark(&self) -> Mark {
        self.rate.mark()
    }

    /// None: who came at that mark may go on.
    pub fn over(&self, mark: Mark, now: Duration) -> Option<Over> {
        self.pace.load().over(mark, now)
    }

    /// The places, of a limit on connections.
    pub fn places(&self) -> &Arc<Places> {
        &self.notes.places
    }

    /// Somebody is slowed or refused.
    pub fn note_limited(&self) {
        self.notes.limited.fetch_add(1, Relaxed);
    }

    /// Somebody was held back for so long.
    pub fn note_waited(&self, waited: Duration) {
        self.notes.waited_micros.fetch_add(u64::try_from(waited.as_micros()).unwrap_or(0), Relaxed);
    }

    /// The books say that so much is used.
    pub fn book(&self, used: u64) {
        self.notes.booked.store(used, Relaxed);
        self.notes.seen.lock().standing.used = Some(used);
    }

    /// Whether something is left of a limit that the books count for.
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

    /// Refuses somebody for a rate.
    pub fn refuse_over(&self, over: Over) -> ApiError {
        let wait = over.wait.min(RETRY_AT_MOST);
        let advice = format!("try again in {} ms", wait.as_millis());
        self.refuse(Reason::QuotaExceeded, over.excess, &advice).retry_after(wait)
    }

    /// Refuses a connection.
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

    /// How it stood at the last look.
    pub fn standing(&self) -> Standing {
        self.notes.seen.lock().standing
    }

    /// Computes the node's share anew. `passed`: the time since the last look.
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

    /// Gives what the node owes.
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
