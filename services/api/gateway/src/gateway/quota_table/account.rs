//! Defines quota accounts, which hold this node's state for enforcing one tenant's or principal's quota. A caller is
//! checked against both quotas, without a lock that is shared between callers.

use std::sync::Arc;
use std::time::Duration;

use meridian_quota::{RateCounterSnapshot, RateExceeded};
use meridian_wire::{ApiError, v1};
use tokio::time::Instant;

use super::allowance::QuotaLimiter;
use super::limit::QuotaLimitKind;
use crate::gateway::budgets::MemoryBudgets;
use meridian_transport::byte_budget::ByteBudget;
use meridian_transport::connections::Connection;

/// Keeps slow readers from exhausting the node's memory. All readers under one egress quota together may use at most
/// 1/`NODE_TO_QUOTA_MEMORY_RATIO` of the node's memory budget.
const NODE_TO_QUOTA_MEMORY_RATIO: u64 = 8;
/// Interval at which a throttled caller checks whether its limit or the node's share has changed.
const THROTTLE_RECHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The shares of [`MemoryBudgets::delivery_memory`] and [`MemoryBudgets::batch_unpacking_memory`] that the readers
/// under one quota may use.
#[derive(Clone)]
pub struct ReaderMemoryBudgets {
    pub delivery_memory: Arc<ByteBudget>,
    pub batch_unpacking_memory: Arc<ByteBudget>,
}

/// The state with which this node enforces one tenant's or principal's quota.
pub struct QuotaAccount {
    /// The quota's holder: `tenant:NAME`, or a principal name.
    pub quota_holder: String,
    limiters: Vec<Arc<QuotaLimiter>>,
    reader_memory_budgets: Option<ReaderMemoryBudgets>,
}

impl QuotaAccount {
    /// Builds the account for `quota`. Limits that are unchanged from `previous` keep their state.
    pub fn new(
        subject: &str,
        quota: &v1::Quota,
        previous: Option<&Self>,
        node_budgets: &MemoryBudgets,
        now: Duration,
    ) -> Self {
        let build_allowance = |kind: QuotaLimitKind| {
            let (limit, previous) =
                (kind.value_in(quota)?, previous.and_then(|previous| previous.limiter(kind)));
            Some(match previous {
                Some(previous) if previous.limit == limit => previous.clone(),
                _ => Arc::new(QuotaLimiter::new(subject, kind, limit, previous.map(Arc::as_ref), now)),
            })
        };
        let reader_share_of =
            |budget: &ByteBudget| budget.sub_budget(budget.capacity_bytes() / NODE_TO_QUOTA_MEMORY_RATIO);
        let create_reader_budgets = || ReaderMemoryBudgets {
            delivery_memory: reader_share_of(&node_budgets.delivery_memory),
            batch_unpacking_memory: reader_share_of(&node_budgets.batch_unpacking_memory),
        };
        let build_reader_budgets = || {
            previous
                .and_then(|previous| previous.reader_memory_budgets.clone())
                .unwrap_or_else(create_reader_budgets)
        };
        let reader_memory_budgets = quota.egress_bytes_per_second.map(|_| build_reader_budgets());
        Self {
            quota_holder: subject.to_owned(),
            limiters: QuotaLimitKind::ALL.into_iter().filter_map(build_allowance).collect(),
            reader_memory_budgets,
        }
    }

    pub fn limiters(&self) -> impl Iterator<Item = &Arc<QuotaLimiter>> {
        self.limiters.iter()
    }

    pub fn limiter(&self, kind: QuotaLimitKind) -> Option<&Arc<QuotaLimiter>> {
        self.limiters.iter().find(|allowance| allowance.kind == kind)
    }
}

/// The quotas that apply to a caller: its tenant's and its principal's. Usually there are none, and then the checks do
/// not read the clock.
pub struct CallerQuotas {
    tenant_and_principal_accounts: [Option<Arc<QuotaAccount>>; 2],
    limiter_clock_started_at: Instant,
}

impl CallerQuotas {
    /// Combines a caller's accounts. `limiter_clock_started_at` is the instant from which the rate limiters measure time.
    pub fn new(
        tenant_and_principal_accounts: [Option<Arc<QuotaAccount>>; 2],
        limiter_clock_started_at: Instant,
    ) -> Self {
        Self { tenant_and_principal_accounts, limiter_clock_started_at }
    }

    fn limiters<'a>(&'a self, kind: &'a [QuotaLimitKind]) -> impl Iterator<Item = &'a Arc<QuotaLimiter>> {
        let allowances =
            self.tenant_and_principal_accounts.iter().flatten().flat_map(|account| account.limiters());
        allowances.filter(|allowance| kind.contains(&allowance.kind))
    }

    /// Returns the lowest limit of the given kind among the quotas that apply to the caller.
    pub fn limit(&self, kind: QuotaLimitKind) -> Option<u64> {
        self.limiters(&[kind]).map(|allowance| allowance.limit).min()
    }

    /// Returns the shares of the node's memory budgets that this caller's readers may use. Returns `None` if the caller
    /// has no egress quota, in which case the node-wide budgets apply.
    pub fn reader_memory_budgets(&self) -> Option<&ReaderMemoryBudgets> {
        self.tenant_and_principal_accounts
            .iter()
            .flatten()
            .find_map(|account| account.reader_memory_budgets.as_ref())
    }

    /// Charges `amount` to the rate limits of the given `kind`, even if those limits are already exceeded.
    pub fn consume(&self, kind: QuotaLimitKind, amount: u64) {
        if amount > 0 {
            self.limiters(&[kind])
                .for_each(|allowance| allowance.consume(amount, self.limiter_clock_started_at.elapsed()));
        }
    }

    /// Returns the rate limit that requires the longest wait, if any is exceeded.
    fn most_exceeded_limit<'a>(
        &'a self,
        rate_limits: &'a [QuotaLimitKind],
    ) -> Option<(&'a Arc<QuotaLimiter>, RateCounterSnapshot, RateExceeded)> {
        let overage_of = |allowance: &'a Arc<QuotaLimiter>| {
            let usage_snapshot = allowance.usage_snapshot();
            Some((
                allowance,
                usage_snapshot,
                allowance.rate_limit_excess(usage_snapshot, self.limiter_clock_started_at.elapsed())?,
            ))
        };
        self.limiters(rate_limits).filter_map(overage_of).max_by_key(|(.., overage)| overage.throttle_time)
    }

    /// Returns how long the caller would have to wait for these rate limits.
    pub fn throttle_time(&self, rate_limits: &[QuotaLimitKind]) -> Duration {
        self.most_exceeded_limit(rate_limits).map_or(Duration::ZERO, |(.., overage)| overage.throttle_time)
    }

    /// Admits the caller without throttling, if the rate limits would throttle it for at most `grace`.
    ///
    /// # Errors
    /// QUOTA_EXCEEDED if the caller would have to wait longer.
    pub fn check_rate_limits(&self, rate_limits: &[QuotaLimitKind], grace: Duration) -> Result<(), ApiError> {
        match self.most_exceeded_limit(rate_limits) {
            Some((allowance, _, overage)) if overage.throttle_time > grace => {
                Err(allowance.rate_exceeded_error(overage))
            }
            _ => Ok(()),
        }
    }

    /// Returns a `ThrottleWait` that waits until the caller's usage so far is back within `rate_limits`, or `None` if no
    /// wait is needed.
    pub fn throttle(&self, rate_limits: &[QuotaLimitKind]) -> Option<ThrottleWait> {
        let (allowance, usage_snapshot, _) = self.most_exceeded_limit(rate_limits)?;
        allowance.count_limited_request();
        Some(ThrottleWait {
            limiter: allowance.clone(),
            usage_snapshot,
            started_at: self.limiter_clock_started_at,
            last_polled_at: Instant::now(),
        })
    }

    /// Checks that the stored-bytes and mirrored-bytes limits allow publishing.
    ///
    /// # Errors
    /// QUOTA_USED_UP if either limit has been reached.
    pub fn check_storage_and_mirroring_quotas(&self) -> Result<(), ApiError> {
        self.limiters(&[QuotaLimitKind::StoredBytes, QuotaLimitKind::MirroredBytes])
            .try_for_each(|allowance| allowance.check_stored_or_mirrored_bytes())
    }

    /// Counts the connection against the connection limits, unless it is already counted.
    ///
    /// # Errors
    /// QUOTA_EXCEEDED.
    pub fn admit_connection(&self, connection: Option<&Connection>) -> Result<(), ApiError> {
        let Some(connection) = connection else { return Ok(()) };
        let mut limits = self.limiters(&[QuotaLimitKind::Connections]);
        match limits.find(|allowance| !connection.acquire_quota_permit(allowance.connection_slots())) {
            Some(allowance) => Err(allowance.connection_limit_error()),
            None => Ok(()),
        }
    }
}

/// Makes a caller wait until usage that preceded its request is back within a rate limit. The caller has consumed no
/// quota yet, so the wait can safely be cancelled.
pub struct ThrottleWait {
    limiter: Arc<QuotaLimiter>,
    usage_snapshot: RateCounterSnapshot,
    started_at: Instant,
    last_polled_at: Instant,
}

/// The result of polling a [`ThrottleWait`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThrottleStatus {
    /// The throttled caller may proceed.
    Ready,
    /// The quota limit changed during the wait, so the caller must discard this throttle and check the quota again.
    LimitChanged,
    /// Poll again at this time.
    WaitUntil(Instant),
}

impl ThrottleWait {
    /// Records the time waited so far, and checks whether the wait is over.
    pub fn poll(&mut self) -> ThrottleStatus {
        let now = Instant::now();
        self.limiter.record_throttled_time(now - std::mem::replace(&mut self.last_polled_at, now));
        if self.limiter.is_replaced_or_removed() {
            return ThrottleStatus::LimitChanged;
        }
        let overage = self.limiter.rate_limit_excess(self.usage_snapshot, now - self.started_at);
        overage.map_or(ThrottleStatus::Ready, |overage| {
            ThrottleStatus::WaitUntil(now + overage.throttle_time.min(THROTTLE_RECHECK_INTERVAL))
        })
    }
}

#[cfg(test)]
mod tests {
    use meridian_wire::Reason;

    use super::super::allowance::PeerQuotaDemands;
    use super::super::limit::PUBLISH_RATE_LIMIT_KINDS;
    use super::*;
    use crate::gateway::budgets::InternalMemoryLimits;

    fn new_account(subject: &str, quota: v1::Quota, previous: Option<&QuotaAccount>) -> Arc<QuotaAccount> {
        let budgets = MemoryBudgets::new(800, 800, 800, InternalMemoryLimits::DEFAULT);
        Arc::new(QuotaAccount::new(subject, &quota, previous, &budgets, Duration::ZERO))
    }

    fn ingress_quota(limit: u64) -> v1::Quota {
        v1::Quota { ingress_bytes_per_second: Some(limit), ..v1::Quota::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn applies_and_reports_stricter_quota() {
        let accounts = [("tenant:shop", 2000), ("user:ada", 1000)];
        let accounts =
            accounts.map(|(subject, limit)| Some(new_account(subject, ingress_quota(limit), None)));
        let quotas = CallerQuotas::new(accounts, Instant::now());
        assert!(quotas.throttle(PUBLISH_RATE_LIMIT_KINDS).is_none());
        quotas.consume(QuotaLimitKind::IngressRate, 4000);
        let error = quotas.check_rate_limits(PUBLISH_RATE_LIMIT_KINDS, Duration::ZERO).unwrap_err();
        let metadata = ["subject", "quota", "limit", "excess"].map(|key| error.metadata[key].as_str());
        assert_eq!(metadata, ["user:ada", "ingress_bytes_per_second", "1000", "3000"]);
        assert!(error.message.contains("is 2.9 KiB over its quota of 1000 B (ingress_"), "{error}");
        assert_eq!((error.reason, error.retry_after), (Reason::QuotaExceeded, Some(Duration::from_secs(3))));
        assert!(
            quotas.check_rate_limits(&[QuotaLimitKind::EgressRate], Duration::ZERO).is_ok(),
            "reads are still allowed"
        );

        let (mut throttle, start) = (quotas.throttle(PUBLISH_RATE_LIMIT_KINDS).unwrap(), Instant::now());
        while let ThrottleStatus::WaitUntil(wake_at) = throttle.poll() {
            tokio::time::sleep_until(wake_at).await;
        }
        assert_eq!(start.elapsed().as_secs(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn debt_resets_only_when_its_own_limit_changes() {
        let (original_account, started_at) =
            (new_account("tenant:shop", ingress_quota(1000), None), Instant::now());
        let quotas_for_account =
            |account: &Arc<QuotaAccount>| CallerQuotas::new([Some(account.clone()), None], started_at);
        quotas_for_account(&original_account).consume(QuotaLimitKind::IngressRate, 9000);
        let same_rate_account = new_account(
            "tenant:shop",
            v1::Quota { connections: Some(1), ..ingress_quota(1000) },
            Some(&original_account),
        );
        assert_eq!(
            quotas_for_account(&same_rate_account).throttle_time(PUBLISH_RATE_LIMIT_KINDS),
            Duration::from_secs(8)
        );
        let mut throttle = quotas_for_account(&same_rate_account).throttle(PUBLISH_RATE_LIMIT_KINDS).unwrap();
        let raised_rate_account = new_account("tenant:shop", ingress_quota(1001), Some(&same_rate_account));
        same_rate_account.limiters().for_each(|allowance| allowance.mark_replaced_or_removed());
        assert_eq!(
            (
                throttle.poll(),
                quotas_for_account(&raised_rate_account).throttle_time(PUBLISH_RATE_LIMIT_KINDS)
            ),
            (ThrottleStatus::LimitChanged, Duration::ZERO)
        );
    }

    #[tokio::test]
    async fn connection_quota_counts_connections_on_other_nodes() {
        let shop_account =
            new_account("tenant:shop", v1::Quota { connections: Some(3), ..v1::Quota::default() }, None);
        let (allowance, peer_demand) =
            (&shop_account.limiters[0], v1::QuotaDemand { used: 2, ..Default::default() });
        let peers = PeerQuotaDemands { demands: &[&peer_demand], local_node_index: 1, node_count: 2 };
        let refresh_demand = || allowance.refresh(&peers, Duration::ZERO, Duration::ZERO).demand;
        assert_eq!(refresh_demand(), None);
        let quotas = CallerQuotas::new([Some(shop_account.clone()), None], Instant::now());
        let (first_connection, second_connection) = (Connection::default(), Connection::default());
        assert!(
            quotas.admit_connection(Some(&first_connection)).is_ok()
                && quotas.admit_connection(Some(&second_connection)).is_err()
        );
        assert_eq!(refresh_demand().map(|demand| (demand.used, demand.reached)), Some((1, true)));
        assert_eq!(allowance.status().region_usage, Some(3));
        drop(first_connection);
        assert!(quotas.admit_connection(Some(&second_connection)).is_ok());
    }
}
