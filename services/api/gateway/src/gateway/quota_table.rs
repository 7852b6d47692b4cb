//! The table of quotas that this node enforces. Callers read the table without a lock; one task replaces it when the
//! catalog's quotas change.

pub mod account;
pub mod allowance;
pub mod limit;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use meridian_access::PrincipalName;
use meridian_quota::QUOTA_DEBT_REPORT_TTL;
use meridian_types::{NodeId, TenantId};
use meridian_wire::v1;
use parking_lot::Mutex;
use tokio::time::Instant;

use self::account::{CallerQuotas, QuotaAccount};
use self::allowance::QuotaLimiter;
use meridian_transport::byte_budget::ByteBudget;

/// Total memory for the first batches of throttled publish streams. These batches must be read before throttling,
/// because they name the tenant.
pub const THROTTLED_PUBLISH_BUDGET_BYTES: u64 = 16 << 20;

/// The quota demand that one node reported, keyed by quota holder (a tenant or a principal).
pub(crate) type DemandsByQuotaHolder = HashMap<String, Vec<v1::QuotaDemand>>;

/// The accounts of all tenants and principals that have a quota.
#[derive(Default)]
pub struct QuotaAccounts {
    pub tenants: BTreeMap<TenantId, Arc<QuotaAccount>>,
    pub principals: BTreeMap<PrincipalName, Arc<QuotaAccount>>,
}

impl QuotaAccounts {
    /// Iterates over the limiters of every tenant account and principal account.
    pub fn limiters(&self) -> impl Iterator<Item = &Arc<QuotaLimiter>> {
        self.tenants.values().chain(self.principals.values()).flat_map(|account| account.limiters())
    }

    pub fn is_empty(&self) -> bool {
        self.tenants.is_empty() && self.principals.is_empty()
    }
}

/// The quota accounts on this node, and the demand reported by its peers.
pub struct QuotaTable {
    accounts: ArcSwap<QuotaAccounts>,
    /// The instant from which the rate limiters measure time.
    started_at: Instant,
    peer_demands: Mutex<BTreeMap<NodeId, (Instant, Arc<DemandsByQuotaHolder>)>>,
    throttled_publish_budget: Arc<ByteBudget>,
}

impl Default for QuotaTable {
    fn default() -> Self {
        let throttled_batch_budget = ByteBudget::new(THROTTLED_PUBLISH_BUDGET_BYTES);
        Self {
            accounts: ArcSwap::default(),
            started_at: Instant::now(),
            peer_demands: Mutex::default(),
            throttled_publish_budget: throttled_batch_budget,
        }
    }
}

impl QuotaTable {
    /// Whether no quotas are configured.
    pub fn is_empty(&self) -> bool {
        self.accounts.load().is_empty()
    }

    /// Returns the quotas that apply to a principal acting in a tenant.
    pub fn quotas_for(&self, tenant: Option<TenantId>, principal: Option<&PrincipalName>) -> CallerQuotas {
        let accounts = self.accounts.load();
        let tenant_account = tenant.and_then(|tenant| accounts.tenants.get(&tenant));
        let principal_account = principal.and_then(|principal| accounts.principals.get(principal));
        CallerQuotas::new([tenant_account.cloned(), principal_account.cloned()], self.started_at)
    }

    /// Returns a snapshot of all accounts.
    pub fn accounts(&self) -> Arc<QuotaAccounts> {
        self.accounts.load_full()
    }

    /// Atomically replaces all quota accounts.
    pub fn replace_accounts(&self, accounts: Arc<QuotaAccounts>) {
        self.accounts.store(accounts);
    }

    /// Returns the current time on the rate limiters' clock.
    pub fn rate_limiter_time(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// Returns the memory budget for batches that wait for quota. It covers the first batch of each throttled publish
    /// stream.
    pub fn throttled_publish_budget(&self) -> &ByteBudget {
        &self.throttled_publish_budget
    }

    /// Stores the quota demands that another node of the region has reported, replacing that node's previous report.
    pub fn record_peer_demands(&self, node: NodeId, reported_demands: Vec<v1::QuotaDemand>) {
        let mut demands = DemandsByQuotaHolder::new();
        for mut demand in reported_demands {
            demands.entry(std::mem::take(&mut demand.subject)).or_default().push(demand);
        }
        self.peer_demands.lock().insert(node, (Instant::now(), Arc::new(demands)));
    }

    /// Returns the recent demand reports of other nodes, in node id order.
    pub fn peer_demands(&self) -> Vec<(NodeId, Arc<DemandsByQuotaHolder>)> {
        let mut peer_demands = self.peer_demands.lock();
        peer_demands.retain(|_, (received_at, _)| received_at.elapsed() < QUOTA_DEBT_REPORT_TTL);
        peer_demands.iter().map(|(node, (_, demands))| (*node, demands.clone())).collect()
    }
}
