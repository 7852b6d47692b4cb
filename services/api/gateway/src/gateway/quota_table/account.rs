//! A quota at this node, and the decisions on what somebody does under the quotas of its tenant and of itself. None takes a lock that callers
//! share.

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

/// Readers under a quota on egress hold together no more than one of so many parts of the node's budgets, however slow they are.
const PARTS: u64 = 8;
/// Who waits looks so often whether its limit or its node's share has changed.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// Parts of [`Budgets::delivery`] and [`Budgets::opened`].
#[derive(Clone)]
pub struct ReaderBudgets {
    pub delivery: Arc<ByteBudget>,
    pub opened: Arc<ByteBudget>,
}

/// A tenant's or a principal's quota.
pub struct Account {
    /// Whose: `tenant:NAME`, or a principal.
    pub subject: String,
    allowances: Vec<Arc<Allowance>>,
    readers: Option<ReaderBudgets>,
}

impl Account {
    /// Of a quota as it is now. Limits that were the same `before` go on.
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

    /// Its limits.
    pub fn allowances(&self) -> impl Iterator<Item = &Arc<Allowance>> {
        self.allowances.iter()
    }

    /// One of them.
    pub fn allowance(&self, which: Limit) -> Option<&Arc<Allowance>> {
        self.allowances.iter().find(|allowance| allowance.which == which)
    }
}

/// The quotas that hold for somebody now: its tenant's, and its own. Mostly there are none, and then no clock is read.
pub struct Payer {
    accounts: [Option<Arc<Account>>; 2],
    began: Instant,
}

impl Payer {
    /// Rates count their time from `began`.
    pub fn new(accounts: [Option<Arc<Account>>; 2], began: Instant) -> Self {
        Self { accounts, began }
    }

    fn allowances<'a>(&'a self, which: &'a [Limit]) -> impl Iterator<Item = &'a Arc<Allowance>> {
        let all = self.accounts.iter().flatten().flat_map(|account| account.allowances());
        all.filter(|allowance| which.contains(&allowance.which))
    }

    /// The lowest limit of a kind.
    pub fn limit(&self, which: Limit) -> Option<u64> {
        self.allowances(&[which]).map(|allowance| allowance.limit).min()
    }

    /// The budgets of its readers, where they are not the whole node's.
    pub fn reader_budgets(&self) -> Option<&ReaderBudgets> {
        self.accounts.iter().flatten().find_map(|account| account.readers.as_ref())
    }

    /// Takes from its rates, whatever is owed.
    pub fn take(&self, which: Limit, amount: u64) {
        if amount > 0 {
            self.allowances(&[which]).for_each(|allowance| allowance.take(amount, self.began.elapsed()));
        }
    }

    /// Of these rates the one that takes longest until it lets anybody go on.
    fn worst<'a>(&'a self, rates: &'a [Limit]) -> Option<(&'a Arc<Allowance>, Mark, Over)> {
        let over = |allowance: &'a Arc<Allowance>| {
            let mark = allowance.mark();
            Some((allowance, mark, allowance.over(mark, self.began.elapsed())?))
        };
        self.allowances(rates).filter_map(over).max_by_key(|(.., over)| over.wait)
    }

    /// How long somebody would have to wait for these rates.
    pub fn wait(&self, rates: &[Limit]) -> Duration {
        self.worst(rates).map_or(Duration::ZERO, |(.., over)| over.wait)
    }

    /// Lets somebody go on at once who would have to wait for no longer than `grace`.
    ///
    /// # Errors
    /// QUOTA_EXCEEDED.
    pub fn check(&self, rates: &[Limit], grace: Duration) -> Result<(), ApiError> {
        match self.worst(rates) {
            Some((allowance, _, over)) if over.wait > grace => Err(allowance.refuse_over(over)),
            _ => Ok(()),
        }
    }

    /// A place behind all that was taken of these rates; none: there is nothing to wait for.
    pub fn turn(&self, rates: &[Limit]) -> Option<Turn> {
        let (allowance, mark, _) = self.worst(rates)?;
        allowance.note_limited();
        Some(Turn { allowance: allowance.clone(), mark, began: self.began, noted_at: Instant::now() })
    }

    /// Whether there is room for what it publishes.
    ///
    /// # Errors
    /// QUOTA_USED_UP.
    pub fn check_booked(&self) -> Result<(), ApiError> {
        self.allowances(&[Limit::Stored, Limit::Mirrored]).try_for_each(|allowance| allowance.check_booked())
    }

    /// Counts a connection as one of its own, unless it is counted.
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

/// Somebody waits until what was taken before is paid for. It has taken nothing itself, so to give up costs nothing.
pub struct Turn {
    allowance: Arc<Allowance>,
    mark: Mark,
    began: Instant,
    noted_at: Instant,
}

/// How far a [`Turn`] is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TurnIs {
    /// Go on.
    Come,
    /// The limit has changed: take another.
    Void,
    /// Ask again then.
    Ahead(Instant),
}

impl Turn {
    /// How far it is.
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
