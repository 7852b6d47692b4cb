//! Decides whether this region's coordinator may act on a tenant's transactions.

use meridian_coordination::stored::GroupId;
use meridian_coordination::transactions::{TRANSACTION_COORDINATOR_GROUP_NAME, TransactionTable};
use meridian_types::{StreamId, TenantId};

use crate::manager::GroupManager;
use crate::runtime::coordinator::Coordinator;
use crate::tenant_fence::check_serves_tenant;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// The tenant has no failover domain, so each region has its own transactions.
    Regional,
    /// This region is the domain's home in this term, and has adopted the transactions.
    Home(u64),
    /// A move is in progress, or this node's catalog is older than the table.
    Paused,
    /// A later term has begun, or the tenant has left the shard. The table must be replaced before it is used again.
    Outdated,
}

impl Role {
    pub fn of(
        manager: &GroupManager,
        coordinator: &Coordinator,
        table: &TransactionTable,
        tenant: TenantId,
    ) -> Self {
        let (catalog, revision) = (manager.catalog().state(), table.version(tenant).revision);
        if catalog.has_unused_copy(coordinator.shard_leader.id, tenant, TRANSACTION_COORDINATOR_GROUP_NAME) {
            return Self::Outdated;
        }
        if check_serves_tenant(&catalog, coordinator, tenant, TRANSACTION_COORDINATOR_GROUP_NAME).is_err() {
            return Self::Paused;
        }
        let homes = catalog.homes();
        if homes.cut_lanes().last_cut(tenant).is_some_and(|cut| revision < cut.domain.term) {
            return Self::Outdated;
        }
        match homes.domain(tenant) {
            None if revision <= homes.domain_revision() => Self::Regional,
            Some(domain)
                if revision == domain.term && domain.is_active_in(manager.shard_host().local_origin()) =>
            {
                Self::Home(domain.term)
            }
            _ => Self::Paused,
        }
    }

    pub fn is_active(self) -> bool {
        matches!(self, Self::Regional | Self::Home(_))
    }

    pub fn term(self) -> Option<u64> {
        if let Self::Home(term) = self { Some(term) } else { None }
    }
}

/// Returns the id that locates the coordinator of a tenant's transactions.
pub(super) fn coordinator_id(tenant: TenantId) -> GroupId {
    GroupId { tenant, name: TRANSACTION_COORDINATOR_GROUP_NAME.to_owned(), stream: StreamId(0) }
}
