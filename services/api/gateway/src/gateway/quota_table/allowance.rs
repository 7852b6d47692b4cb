//! Tracks usage against a single quota limit, such as a tenant's publish rate.
//!
//! The request path touches only atomics. The lock is taken only by the quota task and by status queries.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use arc_swap::ArcSwap;
use meridian_quota::{
    ConnectionLimiter, NodeRateShare, RateCounter, RateCounterSnapshot, RateExceeded, RateRefillClock,
    node_connection_limit,
};
use meridian_wire::{ApiError, Reason, v1};
use parking_lot::Mutex;

use super::limit::QuotaLimitKind;

/// How long after a limit last throttled a caller the limit is still reported as reached.
const REPORT_LIMIT_AS_REACHED_FOR: Duration = Duration::from_secs(10);
/// Time constant of the moving average of the reported rate.
const RATE_SMOOTHING_TIME_CONSTANT: Duration = Duration::from_secs(2);
/// Upper bound on the suggested retry delay, because the quota may be raised in the meantime.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(5);
/// Retry delay suggested for a rejected connection.
const REJECTED_CONNECTION_RETRY_AFTER: Duration = Duration::from_secs(1);

/// The usage counted against a limit. This state is kept when the limit is set to a new value.
#[derive(Default)]
struct LimitUsage {
    connection_slots: Arc<ConnectionLimiter>,
    /// The amount charged to the rate limit. Like `limit_hit_count` and `throttled_micros`, it is reset at each refresh.
    consumed_since_refresh: AtomicU64,
    limit_hit_count: AtomicU64,
    throttled_micros: AtomicU64,
    /// Usage according to the ledger, for the stored-bytes and mirrored-bytes limits.
    stored_or_mirrored_bytes: AtomicU64,
    observed_usage: Mutex<ObservedUsage>,
}

#[derive(Default)]
struct ObservedUsage {
    /// This node's consumption per second.
    smoothed_rate_per_sec: f64,
    /// When the limit last throttled or rejected a caller.
    limit_last_reached_at: Option<Duration>,
    status: LimitStatus,
}

/// The region-wide status of a limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LimitStatus {
    /// The region's usage in the limit's unit, or `None` if it is unknown.
    pub region_usage: Option<u64>,
    pub is_limit_reached: bool,
}

/// The quota demand of the region's other nodes, from which this node computes its share of a limit.
pub struct PeerQuotaDemands<'a> {
    /// The demand that other nodes reported for this limit, in node id order.
    pub demands: &'a [&'a v1::QuotaDemand],
    /// This node's position among the entries of `demands`, in order of node id. Equals the number of entries with a
    /// lower node id.
    pub local_node_index: usize,
    /// Number of nodes that share the limit, including this one.
    pub node_count: usize,
}

/// The quota demand and throttling statistics that [`QuotaLimiter::refresh`] returns.
pub struct LimiterRefreshResult {
    /// This node's demand for the quota, to report to other nodes. `None` if this node uses none of the quota.
    pub demand: Option<v1::QuotaDemand>,
    pub limited_request_count: u64,
    pub throttled_time: Duration,
}

/// One limit of a quota, such as a tenant's egress rate, together with the limit's rate limiter and current usage.
pub struct QuotaLimiter {
    /// The quota's holder: `tenant:NAME`, or a principal name.
    pub quota_holder: String,
    pub kind: QuotaLimitKind,
    pub limit: u64,
    rate_counter: RateCounter,
    refill_clock: ArcSwap<RateRefillClock>,
    usage: Arc<LimitUsage>,
    is_replaced_or_removed: AtomicBool,
}

impl QuotaLimiter {
    /// Creates a quota limit that replaces `previous`. Usage in excess of the previous rate limit is not carried over.
    pub fn new(
        subject: &str,
        kind: QuotaLimitKind,
        limit: u64,
        previous: Option<&Self>,
        now: Duration,
    ) -> Self {
        let usage = previous.map_or_else(Arc::default, |previous| previous.usage.clone());
        if previous.is_none() {
            usage.connection_slots.set_limit(limit);
        }
        let refill_clock =
            ArcSwap::from_pointee(RateRefillClock::new(NodeRateShare::from_debts(limit, 0.0, &[], 1), now));
        let (subject, rate_counter, is_replaced_or_removed) =
            (subject.to_owned(), RateCounter::default(), AtomicBool::new(false));
        Self { quota_holder: subject, kind, limit, rate_counter, refill_clock, usage, is_replaced_or_removed }
    }

    /// Marks this limit as replaced or removed.
    pub fn mark_replaced_or_removed(&self) {
        self.is_replaced_or_removed.store(true, Relaxed);
    }

    pub fn is_replaced_or_removed(&self) -> bool {
        self.is_replaced_or_removed.load(Relaxed)
    }

    /// Charges `amount` to the rate limit.
    pub fn consume(&self, amount: u64, now: Duration) {
        self.rate_counter.consume(&self.refill_clock.load(), now, amount);
        self.usage.consumed_since_refresh.fetch_add(amount, Relaxed);
    }

    /// Returns a snapshot of the total consumed so far, for use with [`Self::rate_limit_excess`].
    pub fn usage_snapshot(&self) -> RateCounterSnapshot {
        self.rate_counter.snapshot()
    }

    /// Returns by how much the rate limit is exceeded and how long the caller must wait, or `None` if the caller may
    /// proceed. `usage_snapshot` is the usage at the time that the caller arrived.
    pub fn rate_limit_excess(
        &self,
        usage_snapshot: RateCounterSnapshot,
        now: Duration,
    ) -> Option<RateExceeded> {
        self.refill_clock.load().check_rate(usage_snapshot, now)
    }

    /// Returns the limiter that counts open connections against a connection quota.
    pub fn connection_slots(&self) -> &Arc<ConnectionLimiter> {
        &self.usage.connection_slots
    }

    /// Counts a throttled or rejected request.
    pub fn count_limited_request(&self) {
        self.usage.limit_hit_count.fetch_add(1, Relaxed);
    }

    /// Adds to the total time that callers were throttled.
    pub fn record_throttled_time(&self, waited: Duration) {
        self.usage.throttled_micros.fetch_add(u64::try_from(waited.as_micros()).unwrap_or(0), Relaxed);
    }

    pub fn set_stored_or_mirrored_bytes(&self, used: u64) {
        self.usage.stored_or_mirrored_bytes.store(used, Relaxed);
        self.usage.observed_usage.lock().status.region_usage = Some(used);
    }

    /// Checks that the usage in the ledger is below the limit.
    ///
    /// # Errors
    /// QUOTA_USED_UP.
    pub fn check_stored_or_mirrored_bytes(&self) -> Result<(), ApiError> {
        let Some(excess) = self.usage.stored_or_mirrored_bytes.load(Relaxed).checked_sub(self.limit) else {
            return Ok(());
        };
        let advice = match self.kind {
            QuotaLimitKind::MirroredBytes => "wait for the next month",
            _ => "trim or delete streams",
        };
        Err(self.reject(Reason::QuotaUsedUp, excess, &format!("publishing is blocked; {advice}")))
    }

    /// Counts a rejection by a rate limit and returns its error.
    pub fn rate_exceeded_error(&self, overage: RateExceeded) -> ApiError {
        let retry_after = overage.throttle_time.min(MAX_RETRY_AFTER);
        let advice = format!("try again in {} ms", retry_after.as_millis());
        self.reject(Reason::QuotaExceeded, overage.excess_units, &advice).retry_after(retry_after)
    }

    /// Counts a rejected connection and returns its error.
    pub fn connection_limit_error(&self) -> ApiError {
        self.reject(Reason::QuotaExceeded, 1, "close another connection")
            .retry_after(REJECTED_CONNECTION_RETRY_AFTER)
    }

    fn reject(&self, reason: Reason, excess: u64, advice: &str) -> ApiError {
        self.count_limited_request();
        let (subject, name, limit) = (&self.quota_holder, self.kind.name(), self.limit);
        let raise_quota_hint = "raise the quota with `meridian quota set`";
        let message = match [excess, limit].map(|amount| self.kind.format_amount(amount)) {
            _ if limit == 0 => {
                format!("{subject} has a quota of 0 ({name}), which blocks all use: {raise_quota_hint}")
            }
            [excess, limit] => {
                format!(
                    "{subject} is {excess} over its quota of {limit} ({name}): {advice}, or {raise_quota_hint}"
                )
            }
        };
        let error = ApiError::new(reason, message).with("subject", subject).with("quota", name);
        error.with("limit", limit).with("excess", excess)
    }

    /// Returns the status as of the last refresh.
    pub fn status(&self) -> LimitStatus {
        self.usage.observed_usage.lock().status
    }

    /// Recomputes this node's share of the limit. `elapsed` is the time since the last refresh.
    pub fn refresh(
        &self,
        peers: &PeerQuotaDemands<'_>,
        now: Duration,
        elapsed: Duration,
    ) -> LimiterRefreshResult {
        let LimitUsage {
            consumed_since_refresh,
            limit_hit_count,
            throttled_micros,
            connection_slots,
            observed_usage,
            ..
        } = &*self.usage;
        let (limit_hit_count, waited) = (limit_hit_count.swap(0, Relaxed), throttled_micros.swap(0, Relaxed));
        let mut observed_usage = observed_usage.lock();
        if limit_hit_count > 0 || waited > 0 {
            observed_usage.limit_last_reached_at = Some(now);
        }
        let (owed, used) = match self.kind {
            QuotaLimitKind::StoredBytes | QuotaLimitKind::MirroredBytes => (0.0, None),
            QuotaLimitKind::Connections => {
                let mut open_connections: Vec<u64> = peers.demands.iter().map(|peer| peer.used).collect();
                open_connections.insert(peers.local_node_index, connection_slots.open_connections());
                connection_slots.set_limit(node_connection_limit(
                    self.limit,
                    &open_connections,
                    peers.local_node_index,
                ));
                (0.0, Some(open_connections[peers.local_node_index]))
            }
            QuotaLimitKind::IngressRate | QuotaLimitKind::EgressRate | QuotaLimitKind::RequestRate => {
                let (old_weight, total_weight) = (
                    RATE_SMOOTHING_TIME_CONSTANT.as_secs_f64(),
                    (RATE_SMOOTHING_TIME_CONSTANT + elapsed).as_secs_f64(),
                );
                observed_usage.smoothed_rate_per_sec = (observed_usage.smoothed_rate_per_sec * old_weight
                    + consumed_since_refresh.swap(0, Relaxed) as f64)
                    / total_weight;
                (
                    self.update_rate_share(peers, now),
                    Some(observed_usage.smoothed_rate_per_sec.round() as u64),
                )
            }
        };
        let reached = observed_usage
            .limit_last_reached_at
            .is_some_and(|reached_time| now.saturating_sub(reached_time) < REPORT_LIMIT_AS_REACHED_FOR);
        observed_usage.status.is_limit_reached = reached || peers.demands.iter().any(|peer| peer.reached);
        if let Some(local_used) = used {
            let region_usage = peers
                .demands
                .iter()
                .fold(local_used, |region_usage, peer| region_usage.saturating_add(peer.used));
            observed_usage.status.region_usage = Some(region_usage);
        }
        let (used, limit) = (used.unwrap_or(0), self.kind as u32);
        let build_demand =
            || v1::QuotaDemand { subject: self.quota_holder.clone(), limit, owed, used, reached };
        let demand = (owed > 0.0 || used > 0 || reached).then(build_demand);
        LimiterRefreshResult {
            demand,
            limited_request_count: limit_hit_count,
            throttled_time: Duration::from_micros(waited),
        }
    }

    /// Recomputes this node's share of the rate limit. Returns the node's debt: the usage not yet covered by refills.
    fn update_rate_share(&self, peers: &PeerQuotaDemands<'_>, now: Duration) -> f64 {
        let refill_clock = self.refill_clock.load();
        let local_debt = refill_clock.units_not_yet_refilled(self.rate_counter.snapshot(), now);
        let peer_debts: Vec<f64> = peers.demands.iter().map(|peer| peer.owed).collect();
        let share = NodeRateShare::from_debts(self.limit, local_debt, &peer_debts, peers.node_count);
        if share != refill_clock.rate_share() {
            self.refill_clock.store(Arc::new(refill_clock.with_share(share, now)));
        }
        local_debt
    }
}
