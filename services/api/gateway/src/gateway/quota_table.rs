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

/// Memory for the first batches of streams that wait for their quotas, over all of them: whose a stream is shows only in its first batch.
pub const HELD_BACK_BYTES: u64 = 16 << 20;

/// What a node has told, by subject.
pub(crate) type Demands = HashMap<String, Vec<v1::QuotaDemand>>;

/// Everybody who has a quota.
#[derive(Default)]
pub struct Accounts {
    pub tenants: BTreeMap<TenantId, Arc<Account>>,
    pub principals: BTreeMap<PrincipalName, Arc<Account>>,
}

impl Accounts {
    /// All their limits.
    pub fn allowances(&self) -> impl Iterator<Item = &Arc<Allowance>> {
        self.tenants.values().chain(self.principals.values()).flat_map(|account| account.allowances())
    }

    /// Whether nobody has one.
    pub fn is_empty(&self) -> bool {
        self.tenants.is_empty() && self.principals.is_empty()
    }
}

/// See the module.
pub struct QuotaTable {
    accounts: ArcSwap<Accounts>,
    /// Rates count their time from here.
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
    /// Whether nobody has a quota.
    pub fn is_empty(&self) -> bool {
        self.accounts.load().is_empty()
    }

    /// The quotas that hold for what a principal does in a tenant.
    pub fn payer(&self, tenant: Option<TenantId>, principal: Option<&PrincipalName>) -> Payer {
        let accounts = self.accounts.load();
        let of_tenant = tenant.and_then(|tenant| accounts.tenants.get(&tenant));
        let of_principal = principal.and_then(|principal| accounts.principals.get(principal));
        Payer::new([of_tenant.cloned(), of_principal.cloned()], self.began)
    }

    /// All of them.
    pub fn accounts(&self) -> Arc<Accounts> {
        self.accounts.load_full()
    }

    /// These hold from now on.
    pub fn replace(&self, accounts: Arc<Accounts>) {
        self.accounts.store(accounts);
    }

    /// The time, as rates count it.
    pub fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// The budget of [`HELD_BACK_BYTES`].
    pub fn held_back(&self) -> &ByteBudget {
        &self.held_back
    }

    /// Another node of the region has told what it uses.
    pub fn hear(&self, node: NodeId, told: Vec<v1::QuotaDemand>) {
        let mut demands = Demands::new();
        for mut demand in told {
            demands.entry(std::mem::take(&mut demand.subject)).or_default().push(demand);
        }
        self.heard.lock().insert(node, (Instant::now(), Arc::new(demands)));
    }

    /// What other nodes have told lately, by rising id.
    pub fn heard(&self) -> Vec<(NodeId, Arc<Demands>)> {
        let mut heard = self.heard.lock();
        heard.retain(|_, (at, _)| at.elapsed() < TOLD_FOR);
        heard.iter().map(|(node, (_, demands))| (*node, demands.clone())).collect()
    }
}
