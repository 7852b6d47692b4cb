//! The quotas as this node enforces them. Callers read the table without a lock; one task replaces it when the catalog's quotas change.

pub mod account;
pub mod allowance;
pub mod limit;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use meridian_access::PrincipalName;
use meridian_quota::TOLD_FOR;
use meridian_types::{NodeId, TenantId};
use meridian_wire::v1;
use parking_lot::Mutex;
use tokio::time::Instant;

use self::account::{Account, Payer};
use self::allowance::Allowance;
use meridian_transport::byte_budget::ByteBudget;

/// Total memory for the first batches of throttled publish streams. A stream's tenant is known only after its first
/// batch is read.
pub const HELD_BACK_BYTES: u64 = 16 << 20;

/// The quota demand that one node reported, by subject.
pub(crate) type Demands = HashMap<String, Vec<v1::QuotaDemand>>;

/// The accounts of all tenants and principals that have a quota.
#[derive(Default)]
pub struct Accounts {
    pub tenants: BTreeMap<TenantId, Arc<Account>>,
    pub principals: BTreeMap<PrincipalName, Arc<Account>>,
}

impl Accounts {
    /// Iterates over the limits of all accounts.
    pub fn allowances(&self) -> impl Iterator<Item = &Arc<Allowance>> {
        self.tenants.values().chain(self.principals.values()).flat_map(|account| account.allowances())
    }

    pub fn is_empty(&self) -> bool {
        self.tenants.is_empty() && self.principals.is_empty()
    }
}

/// The quota accounts on this node, and the demand reported by its peers.
pub struct QuotaTable {
    accounts: ArcSwap<Accounts>,
    /// Time origin of the rate limiters.
    began: Instant,
    heard: Mutex<BTreeMap<NodeId, (Instant, Arc<Demands>)>>,
    held_back: Arc<ByteBudget>,
}

impl Default for QuotaTable {
    fn default() -> Self {
        let held_back = ByteBudget::new(HELD_BACK_BYTES);
        Self { accounts: ArcSwap::default(), began: Instant::now(), heard: Mutex::default(), held_back }
    }
}

impl QuotaTable {
    /// Whether no quotas are configured.
    pub fn is_empty(&self) -> bool {
        self.accounts.load().is_empty()
    }

    /// Returns the quotas that apply to a principal acting in a tenant.
    pub fn payer(&self, tenant: Option<TenantId>, principal: Option<&PrincipalName>) -> Payer {
        let accounts = self.accounts.load();
        let of_tenant = tenant.and_then(|tenant| accounts.tenants.get(&tenant));
        let of_principal = principal.and_then(|principal| accounts.principals.get(principal));
        Payer::new([of_tenant.cloned(), of_principal.cloned()], self.began)
    }

    /// Returns a snapshot of all accounts.
    pub fn accounts(&self) -> Arc<Accounts> {
        self.accounts.load_full()
    }

    /// Atomically replaces all accounts.
    pub fn replace(&self, accounts: Arc<Accounts>) {
        self.accounts.store(accounts);
    }

    /// Returns the current time on the rate limiters' clock.
    pub fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// The budget of [`THROTTLED_BATCH_BYTES`].
    pub fn held_back(&self) -> &ByteBudget {
        &self.held_back
    }

    /// Stores the demand reported by another node of the region.
    pub fn hear(&self, node: NodeId, told: Vec<v1::QuotaDemand>) {
        let mut demands = Demands::new();
        for mut demand in told {
            demands.entry(std::mem::take(&mut demand.subject)).or_default().push(demand);
        }
        self.heard.lock().insert(node, (Instant::now(), Arc::new(demands)));
    }

    /// Returns the recent demand reports of other nodes, in node id order.
    pub fn heard(&self) -> Vec<(NodeId, Arc<Demands>)> {
        let mut heard = self.heard.lock();
        heard.retain(|_, (at, _)| at.elapsed() < TOLD_FOR);
        heard.iter().map(|(node, (_, demands))| (*node, demands.clone())).collect()
    }
}
