//! Defines quota accounts, and checks a caller against both its tenant's quota and its principal's quota. The checks
//! take no lock that is shared between callers.

use std::sync::Arc;
use std::time::Duration;

use meridian_quota::{RateExceeded, UsageSnapshot};
use meridian_wire::{ApiError, v1};
use tokio::time::Instant;

use super::allowance::Allowance;
use super::limit::LimitKind;
use crate::gateway::budgets::Budgets;
use meridian_transport::byte_budget::ByteBudget;
use meridian_transport::connections::Connection;

/// Keeps slow readers from exhausting the node's memory. All readers under one egress quota together may use at most
/// 1/`READER_BUDGET_DIVISOR` of the node's memory budget.
const READER_BUDGET_DIVISOR: u64 = 8;
/// Interval at which a throttled caller checks whether its limit or the node's share has changed.
const THROTTLE_RECHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The shares of [`Budgets::delivery_memory`] and [`Budgets::unpacked_batches`] that the readers under one quota may
/// use.
#[derive(Clone)]
pub struct ReaderBudgets {
    pub delivery_budget: Arc<ByteBudget>,
    pub unpacked_batches: Arc<ByteBudget>,
}

/// The state with which this node enforces one tenant's or principal's quota.
pub struct Account {
    /// The quota's holder: `tenant:NAME`, or a principal name.
    pub subject: String,
    allowances: Vec<Arc<Allowance>>,
    reader_budgets: Option<ReaderBudgets>,
}

impl Account {
    /// Builds the account for `quota`. Limits that are unchanged from `previous` keep their state.
    pub fn new(
        subject: &str,
        quota: &v1::Quota,
        previous: Option<&Self>,
        node_budgets: &Budgets,
        now: Duration,
    ) -> Self {
        let build_allowance = |kind: LimitKind| {
            let (limit, previous) =
                (kind.value_in(quota)?, previous.and_then(|previous| previous.allowance(kind)));
            Some(match previous {
                Some(previous) if previous.limit == limit => previous.clone(),
                _ => Arc::new(Allowance::new(subject, kind, limit, previous.map(Arc::as_ref), now)),
            })
        };
        let reader_share_of =
            |budget: &ByteBudget| budget.sub_budget(budget.capacity_bytes() / READER_BUDGET_DIVISOR);
        let create_reader_budgets = || ReaderBudgets {
            delivery_budget: reader_share_of(&node_budgets.delivery_memory),
            unpacked_batches: reader_share_of(&node_budgets.unpacking_memory),
        };
        let build_reader_budgets = || {
            previous
                .and_then(|previous| previous.reader_budgets.clone())
                .unwrap_or_else(create_reader_budgets)
        };
        let reader_budgets = quota.egress_bytes_per_second.map(|_| build_reader_budgets());
        Self {
            subject: subject.to_owned(),
            allowances: LimitKind::ALL.into_iter().filter_map(build_allowance).collect(),
            reader_budgets,
        }
    }

    pub fn allowances(&self) -> impl Iterator<Item = &Arc<Allowance>> {
        self.allowances.iter()
    }

    pub fn allowance(&self, kind: LimitKind) -> Option<&Arc<Allowance>> {
        self.allowances.iter().find(|allowance| allowance.kind == kind)
    }
}

/// The quotas that apply to a caller: its tenant's and its principal's. Usually there are none, and then the checks do
/// not read the clock.
pub struct CallerQuotas {
    accounts: [Option<Arc<Account>>; 2],
    started_at: Instant,
}

impl CallerQuotas {
    /// Combines a caller's accounts. `started_at` is the instant from which the rate limiters measure time.
    pub fn new(accounts: [Option<Arc<Account>>; 2], started_at: Instant) -> Self {
        Self { accounts, started_at }
    }

    fn allowances<'a>(&'a self, kind: &'a [LimitKind]) -> impl Iterator<Item = &'a Arc<Allowance>> {
        let allowances = self.accounts.iter().flatten().flat_map(|account| account.allowances());
        allowances.filter(|allowance| kind.contains(&allowance.kind))
    }

    /// Returns the lowest limit of the given kind among the quotas that apply to the caller.
    pub fn limit(&self, kind: LimitKind) -> Option<u64> {
        self.allowances(&[kind]).map(|allowance| allowance.limit).min()
    }

    /// Returns the shares of the node's memory budgets that this caller's readers may use. Returns `None` if the caller
    /// has no egress quota, in which case the node-wide budgets apply.
    pub fn reader_budgets(&self) -> Option<&ReaderBudgets> {
        self.accounts.iter().flatten().find_map(|account| account.reader_budgets.as_ref())
    }

    /// Charges `amount` to the rate limits of the given `kind`, even if those limits are already exceeded.
    pub fn consume(&self, kind: LimitKind, amount: u64) {
        if amount > 0 {
            self.allowances(&[kind])
                .for_each(|allowance| allowance.consume(amount, self.started_at.elapsed()));
        }
    }

    /// Returns the rate limit that requires the longest wait, if any is exceeded.
    fn most_exceeded_limit<'a>(
        &'a self,
        rate_limits: &'a [LimitKind],
    ) -> Option<(&'a Arc<Allowance>, UsageSnapshot, RateExceeded)> {
        let overage_of = |allowance: &'a Arc<Allowance>| {
            let usage_snapshot = allowance.usage_snapshot();
            Some((allowance, usage_snapshot, allowance.overage(usage_snapshot, self.started_at.elapsed())?))
        };
        self.allowances(rate_limits).filter_map(overage_of).max_by_key(|(.., overage)| overage.throttle_time)
    }

    /// Returns how long the caller would have to wait for these rate limits.
    pub fn wait_time(&self, rate_limits: &[LimitKind]) -> Duration {
        self.most_exceeded_limit(rate_limits).map_or(Duration::ZERO, |(.., overage)| overage.throttle_time)
    }

    /// Admits the caller without throttling, if the rate limits would throttle it for at most `grace`.
    ///
    /// # Errors
    /// QUOTA_EXCEEDED if the caller would have to wait longer.
    pub fn check_rate_limits(&self, rate_limits: &[LimitKind], grace: Duration) -> Result<(), ApiError> {
        match self.most_exceeded_limit(rate_limits) {
            Some((allowance, _, overage)) if overage.throttle_time > grace => {
                Err(allowance.rate_exceeded_error(overage))
            }
            _ => Ok(()),
        }
    }

    /// Returns a `Throttle` that waits until the caller's usage so far is back within `rate_limits`, or `None` if no
    /// wait is needed.
    pub fn throttle(&self, rate_limits: &[LimitKind]) -> Option<Throttle> {
        let (allowance, usage_snapshot, _) = self.most_exceeded_limit(rate_limits)?;
        allowance.count_limited_request();
        Some(Throttle {
            allowance: allowance.clone(),
            usage_snapshot,
            started_at: self.started_at,
            last_polled_at: Instant::now(),
        })
    }

    /// Checks that the stored-bytes and mirrored-bytes limits allow publishing.
    ///
    /// # Errors
    /// QUOTA_USED_UP if either limit has been reached.
    pub fn check_stored_and_mirrored(&self) -> Result<(), ApiError> {
        self.allowances(&[LimitKind::Stored, LimitKind::Mirrored])
            .try_for_each(|allowance| allowance.check_ledger_usage())
    }

    /// Counts the connection against the connection limits, unless it is already counted.
    ///
    /// # Errors
    /// QUOTA_EXCEEDED.
    pub fn admit_connection(&self, connection: Option<&Connection>) -> Result<(), ApiError> {
        let Some(connection) = connection else { return Ok(()) };
        let mut limits = self.allowances(&[LimitKind::Connections]);
        match limits.find(|allowance| !connection.acquire_quota_slot(allowance.connection_slots())) {
            Some(allowance) => Err(allowance.connection_limit_error()),
            None => Ok(()),
        }
    }
}

/// Makes a caller wait until usage that preceded its request is back within a rate limit. The caller has consumed no
/// quota yet, so the wait can safely be cancelled.
pub struct Throttle {
    allowance: Arc<Allowance>,
    usage_snapshot: UsageSnapshot,
    started_at: Instant,
    last_polled_at: Instant,
}

/// The result of polling a [`Throttle`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThrottleStatus {
    /// The throttled caller may proceed.
    Ready,
    /// The quota limit changed during the wait, so the caller must discard this throttle and check the quota again.
    LimitChanged,
    /// Poll again at this time.
    WaitUntil(Instant),
}

impl Throttle {
    /// Records the time waited so far, and checks whether the wait is over.
    pub fn poll(&mut self) -> ThrottleStatus {
        let now = Instant::now();
        self.allowance.record_wait(now - std::mem::replace(&mut self.last_polled_at, now));
        if self.allowance.is_retired() {
            return ThrottleStatus::LimitChanged;
        }
        let overage = self.allowance.overage(self.usage_snapshot, now - self.started_at);
        overage.map_or(ThrottleStatus::Ready, |overage| {
            ThrottleStatus::WaitUntil(now + overage.throttle_time.min(THROTTLE_RECHECK_INTERVAL))
        })
    }
}

#[cfg(test)]
mod tests {
    use meridian_wire::Reason;

    use super::super::allowance::PeerDemands;
    use super::super::limit::PUBLISH_LIMITS;
    use super::*;
    use crate::gateway::budgets::InternalBudgets;

    fn new_account(subject: &str, quota: v1::Quota, previous: Option<&Account>) -> Arc<Account> {
        let budgets = Budgets::new(800, 800, 800, InternalBudgets::DEFAULT);
        Arc::new(Account::new(subject, &quota, previous, &budgets, Duration::ZERO))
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
        assert!(quotas.throttle(PUBLISH_LIMITS).is_none());
        quotas.consume(LimitKind::Ingress, 4000);
        let error = quotas.check_rate_limits(PUBLISH_LIMITS, Duration::ZERO).unwrap_err();
        let metadata = ["subject", "quota", "limit", "excess"].map(|key| error.metadata[key].as_str());
        assert_eq!(metadata, ["user:ada", "ingress_bytes_per_second", "1000", "3000"]);
        assert!(error.message.contains("is 2.9 KiB over its quota of 1000 B (ingress_"), "{error}");
        assert_eq!((error.reason, error.retry_after), (Reason::QuotaExceeded, Some(Duration::from_secs(3))));
        assert!(
            quotas.check_rate_limits(&[LimitKind::Egress], Duration::ZERO).is_ok(),
            "reads are still allowed"
        );

        let (mut throttle, start) = (quotas.throttle(PUBLISH_LIMITS).unwrap(), Instant::now());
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
            |account: &Arc<Account>| CallerQuotas::new([Some(account.clone()), None], started_at);
        quotas_for_account(&original_account).consume(LimitKind::Ingress, 9000);
        let same_rate_account = new_account(
            "tenant:shop",
            v1::Quota { connections: Some(1), ..ingress_quota(1000) },
            Some(&original_account),
        );
        assert_eq!(quotas_for_account(&same_rate_account).wait_time(PUBLISH_LIMITS), Duration::from_secs(8));
        let mut throttle = quotas_for_account(&same_rate_account).throttle(PUBLISH_LIMITS).unwrap();
        let raised_rate_account = new_account("tenant:shop", ingress_quota(1001), Some(&same_rate_account));
        same_rate_account.allowances().for_each(|allowance| allowance.mark_retired());
        assert_eq!(
            (throttle.poll(), quotas_for_account(&raised_rate_account).wait_time(PUBLISH_LIMITS)),
            (ThrottleStatus::LimitChanged, Duration::ZERO)
        );
    }

    #[tokio::test]
    async fn connection_quota_counts_connections_on_other_nodes() {
        let shop_account =
            new_account("tenant:shop", v1::Quota { connections: Some(3), ..v1::Quota::default() }, None);
        let (allowance, peer_demand) =
            (&shop_account.allowances[0], v1::QuotaDemand { used: 2, ..Default::default() });
        let peers = PeerDemands { demands: &[&peer_demand], local_index: 1, node_count: 2 };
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
