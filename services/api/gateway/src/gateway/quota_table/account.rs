//! Quota accounts, and the checks of a caller against its tenant's quota and its own. No check takes a lock that
//! callers share.

use std::sync::Arc;
use std::time::Duration;

use meridian_quota::{Mark, Over};
use meridian_wire::{ApiError, v1};
use tokio::time::Instant;

use super::allowance::Allowance;
use super::limit::Limit;
use crate::gateway::budgets::Budgets;
use meridian_transport::byte_budget::ByteBudget;
use meridian_transport::connections::Connection;

/// The readers under one egress quota together use at most 1/N of the node's budgets, however slow they are.
const PARTS: u64 = 8;
/// Interval at which a throttled caller checks whether its limit or the node's share has changed.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// Sub-budgets of [`Budgets::delivery`] and [`Budgets::unpacked`].
#[derive(Clone)]
pub struct ReaderBudgets {
    pub delivery: Arc<ByteBudget>,
    pub opened: Arc<ByteBudget>,
}

/// A tenant's or a principal's quota.
pub struct Account {
    /// The quota's holder: `tenant:NAME`, or a principal name.
    pub subject: String,
    allowances: Vec<Arc<Allowance>>,
    readers: Option<ReaderBudgets>,
}

impl Account {
    /// Builds the account for `quota`. Limits that are unchanged from `previous` keep their state.
    pub fn new(subject: &str, quota: &v1::Quota, before: Option<&Self>, of: &Budgets, now: Duration) -> Self {
        let allowance = |which: Limit| {
            let (limit, before) = (which.of(quota)?, before.and_then(|before| before.allowance(which)));
            Some(match before {
                Some(before) if before.limit == limit => before.clone(),
                _ => Arc::new(Allowance::new(subject, which, limit, before.map(Arc::as_ref), now)),
            })
        };
        let part = |whole: &ByteBudget| whole.part(whole.capacity() / PARTS);
        let new = || ReaderBudgets { delivery: part(&of.delivery), opened: part(&of.opened) };
        let readers = || before.and_then(|before| before.readers.clone()).unwrap_or_else(new);
        let readers = quota.egress_bytes_per_second.map(|_| readers());
        Self {
            subject: subject.to_owned(),
            allowances: Limit::ALL.into_iter().filter_map(allowance).collect(),
            readers,
        }
    }

    pub fn allowances(&self) -> impl Iterator<Item = &Arc<Allowance>> {
        self.allowances.iter()
    }

    pub fn allowance(&self, which: Limit) -> Option<&Arc<Allowance>> {
        self.allowances.iter().find(|allowance| allowance.which == which)
    }
}

/// The quotas that apply to a caller: its tenant's and its own. Usually there are none, and then the clock is never
/// read.
pub struct Payer {
    accounts: [Option<Arc<Account>>; 2],
    began: Instant,
}

impl Payer {
    /// `started_at` is the time origin of the rate limiters.
    pub fn new(accounts: [Option<Arc<Account>>; 2], began: Instant) -> Self {
        Self { accounts, began }
    }

    fn allowances<'a>(&'a self, which: &'a [Limit]) -> impl Iterator<Item = &'a Arc<Allowance>> {
        let all = self.accounts.iter().flatten().flat_map(|account| account.allowances());
        all.filter(|allowance| which.contains(&allowance.which))
    }

    /// Returns the lowest limit of the given kind.
    pub fn limit(&self, which: Limit) -> Option<u64> {
        self.allowances(&[which]).map(|allowance| allowance.limit).min()
    }

    /// Returns the reader sub-budgets, or `None` if the node-wide budgets apply.
    pub fn reader_budgets(&self) -> Option<&ReaderBudgets> {
        self.accounts.iter().flatten().find_map(|account| account.readers.as_ref())
    }

    /// Charges `amount` to the rate limits of this kind, even if they are already in debt.
    pub fn take(&self, which: Limit, amount: u64) {
        if amount > 0 {
            self.allowances(&[which]).for_each(|allowance| allowance.take(amount, self.began.elapsed()));
        }
    }

    /// Returns the rate limit that requires the longest wait, if any is exceeded.
    fn worst<'a>(&'a self, rates: &'a [Limit]) -> Option<(&'a Arc<Allowance>, Mark, Over)> {
        let over = |allowance: &'a Arc<Allowance>| {
            let mark = allowance.mark();
            Some((allowance, mark, allowance.over(mark, self.began.elapsed())?))
        };
        self.allowances(rates).filter_map(over).max_by_key(|(.., over)| over.wait)
    }

    /// Returns how long the caller would have to wait for these rate limits.
    pub fn wait(&self, rates: &[Limit]) -> Duration {
        self.worst(rates).map_or(Duration::ZERO, |(.., over)| over.wait)
    }

    /// Admits the caller immediately if its wait would be at most `grace`.
    ///
    /// # Errors
    /// QUOTA_EXCEEDED.
    pub fn check(&self, rates: &[Limit], grace: Duration) -> Result<(), ApiError> {
        match self.worst(rates) {
            Some((allowance, _, over)) if over.wait > grace => Err(allowance.refuse_over(over)),
            _ => Ok(()),
        }
    }

    /// Starts a wait for the current debt of these rate limits to be paid off. Returns `None` if no wait is needed.
    pub fn turn(&self, rates: &[Limit]) -> Option<Turn> {
        let (allowance, mark, _) = self.worst(rates)?;
        allowance.note_limited();
        Some(Turn { allowance: allowance.clone(), mark, began: self.began, noted_at: Instant::now() })
    }

    /// Checks that the stored-bytes and mirrored-bytes limits allow publishing.
    ///
    /// # Errors
    /// QUOTA_USED_UP.
    pub fn check_booked(&self) -> Result<(), ApiError> {
        self.allowances(&[Limit::Stored, Limit::Mirrored]).try_for_each(|allowance| allowance.check_booked())
    }

    /// Counts the connection against the connection limits, unless it is already counted.
    ///
    /// # Errors
    /// QUOTA_EXCEEDED.
    pub fn seat(&self, connection: Option<&Connection>) -> Result<(), ApiError> {
        let Some(connection) = connection else { return Ok(()) };
        let mut limits = self.allowances(&[Limit::Connections]);
        match limits.find(|allowance| !connection.seat(allowance.places())) {
            Some(allowance) => Err(allowance.refuse_connection()),
            None => Ok(()),
        }
    }
}

/// A wait until earlier usage of a rate limit is paid off. The waiter has consumed nothing, so cancelling is free.
pub struct Turn {
    allowance: Arc<Allowance>,
    mark: Mark,
    began: Instant,
    noted_at: Instant,
}

/// The result of polling a [`Throttle`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TurnIs {
    /// The caller may proceed.
    Come,
    /// The limit has changed, so the caller must start a new wait.
    Void,
    /// Poll again at this time.
    Ahead(Instant),
}

impl Turn {
    /// Records the time waited so far, and checks whether the wait is over.
    pub fn look(&mut self) -> TurnIs {
        let now = Instant::now();
        self.allowance.note_waited(now - std::mem::replace(&mut self.noted_at, now));
        if self.allowance.is_retired() {
            return TurnIs::Void;
        }
        let over = self.allowance.over(self.mark, now - self.began);
        over.map_or(TurnIs::Come, |over| TurnIs::Ahead(now + over.wait.min(LOOK_EVERY)))
    }
}

#[cfg(test)]
mod tests {
    use meridian_wire::Reason;

    use super::super::allowance::Around;
    use super::super::limit::PUBLISHING;
    use super::*;

    fn account(subject: &str, quota: v1::Quota, before: Option<&Account>) -> Arc<Account> {
        Arc::new(Account::new(subject, &quota, before, &Budgets::new(800, 800, 800), Duration::ZERO))
    }

    fn ingress(limit: u64) -> v1::Quota {
        v1::Quota { ingress_bytes_per_second: Some(limit), ..v1::Quota::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn the_stricter_of_two_quotas_decides_and_is_named() {
        let accounts = [("tenant:shop", 2000), ("user:ada", 1000)];
        let accounts = accounts.map(|(subject, limit)| Some(account(subject, ingress(limit), None)));
        let payer = Payer::new(accounts, Instant::now());
        assert!(payer.turn(PUBLISHING).is_none());
        payer.take(Limit::Ingress, 4000);
        let error = payer.check(PUBLISHING, Duration::ZERO).unwrap_err();
        let facts = ["subject", "quota", "limit", "excess"].map(|key| error.metadata[key].as_str());
        assert_eq!(facts, ["user:ada", "ingress_bytes_per_second", "1000", "3000"]);
        assert!(error.message.contains("is 2.9 KiB over its quota of 1000 B (ingress_"), "{error}");
        assert_eq!((error.reason, error.retry_after), (Reason::QuotaExceeded, Some(Duration::from_secs(3))));
        assert!(payer.check(&[Limit::Egress], Duration::ZERO).is_ok(), "reading goes on");

        let (mut turn, begun) = (payer.turn(PUBLISHING).unwrap(), Instant::now());
        while let TurnIs::Ahead(at) = turn.look() {
            tokio::time::sleep_until(at).await;
        }
        assert_eq!(begun.elapsed().as_secs(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn debt_outlasts_a_change_of_other_limits_and_not_of_its_own() {
        let (first, began) = (account("tenant:shop", ingress(1000), None), Instant::now());
        let payer = |account: &Arc<Account>| Payer::new([Some(account.clone()), None], began);
        payer(&first).take(Limit::Ingress, 9000);
        let second =
            account("tenant:shop", v1::Quota { connections: Some(1), ..ingress(1000) }, Some(&first));
        assert_eq!(payer(&second).wait(PUBLISHING), Duration::from_secs(8));
        let mut turn = payer(&second).turn(PUBLISHING).unwrap();
        let third = account("tenant:shop", ingress(1001), Some(&second));
        second.allowances().for_each(|allowance| allowance.retire());
        assert_eq!((turn.look(), payer(&third).wait(PUBLISHING)), (TurnIs::Void, Duration::ZERO));
    }

    #[tokio::test]
    async fn connections_at_other_nodes_count() {
        let shop = account("tenant:shop", v1::Quota { connections: Some(3), ..v1::Quota::default() }, None);
        let (allowance, there) = (&shop.allowances[0], v1::QuotaDemand { used: 2, ..Default::default() });
        let around = Around { others: &[&there], before: 1, nodes: 2 };
        let look = || allowance.look(&around, Duration::ZERO, Duration::ZERO).demand;
        assert_eq!(look(), None);
        let payer = Payer::new([Some(shop.clone()), None], Instant::now());
        let (first, second) = (Connection::default(), Connection::default());
        assert!(payer.seat(Some(&first)).is_ok() && payer.seat(Some(&second)).is_err());
        assert_eq!(look().map(|demand| (demand.used, demand.reached)), Some((1, true)));
        assert_eq!(allowance.standing().used, Some(3));
        drop(first);
        assert!(payer.seat(Some(&second)).is_ok());
    }
}
