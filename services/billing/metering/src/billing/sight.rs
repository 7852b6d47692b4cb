//! Decides which billing data a caller can see.
//!
//! Billing managers see everything. Other callers see the organisations that they own and the usage of the tenants that
//! they may view.

use std::collections::BTreeSet;
use std::sync::Arc;

use meridian_access::{Permission, PrincipalName, Resource};
use meridian_metadata::catalog::{Catalog, OrganisationRow};
use meridian_types::TenantId;
use meridian_wire::ApiError;

use crate::billing::state::Billing;

/// The billing data visible to one call, based on a catalog snapshot.
#[derive(Clone)]
pub(super) struct Sight {
    pub state: Arc<Catalog>,
    /// `None` if the caller can see everything.
    only: Option<Only>,
}

#[derive(Clone)]
struct Only {
    principal: PrincipalName,
    /// Tracked by id, because a recreated organisation of the same name may belong to someone else.
    owned: BTreeSet<u64>,
    views_all: bool,
}

/// Returns the caller's view of the billing data.
///
/// # Errors
/// NOT_READY.
pub(super) fn sight(billing: &Billing) -> Result<Sight, ApiError> {
    billing.check_readable()?;
    let state = billing.catalog().state();
    let has = |who, what| state.access().decide(who, what, &Resource::Cluster).is_ok();
    let only = billing.gateway().principal().filter(|who| !has(who, Permission::ManageBilling)).map(|who| {
        let owned = state.billing().organisations().filter(|row| row.is_owned_by(who));
        let owned = owned.map(|row| row.organisation.id).collect();
        Only { principal: who.clone(), owned, views_all: has(who, Permission::View) }
    });
    Ok(Sight { state, only })
}

impl Sight {
    pub fn is_of_all(&self) -> bool {
        self.only.is_none()
    }

    /// Whether the caller can see all data of the organisation.
    pub fn owns(&self, organisation: u64) -> bool {
        self.only.as_ref().is_none_or(|only| only.owned.contains(&organisation))
    }

    /// Returns the visible organisations from `start_name` on, or only the one called `name_filter` if that is not
    /// empty.
    pub fn organisations<'a>(
        &'a self,
        from: &str,
        named: &'a str,
    ) -> impl Iterator<Item = &'a OrganisationRow> + use<'a> {
        let rows = self.state.billing().organisations_from(from.max(named));
        rows.take_while(move |row| named.is_empty() || row.organisation.name == named)
            .filter(|row| self.owns(row.organisation.id))
    }

    /// Whether the caller may view the tenant, regardless of its organisation.
    pub fn views(&self, tenant: TenantId) -> bool {
        let Some(only) = self.only.as_ref().filter(|only| !only.views_all) else { return true };
        self.state.tenant(tenant).is_some_and(|row| {
            let tenant = Resource::Tenant(row.name.clone());
            self.state.access().decide(&only.principal, Permission::View, &tenant).is_ok()
        })
    }

    /// Whether the caller may view the tenant, or owns the organisation that it currently belongs to.
    pub fn views_or_owns(&self, tenant: TenantId) -> bool {
        let organisation = self.state.billing().organisation_of(tenant);
        organisation.is_some_and(|row| self.owns(row.organisation.id)) || self.views(tenant)
    }

    /// Whether the caller can see the principal's quota. Every principal can see its own.
    pub fn knows(&self, principal: &PrincipalName) -> bool {
        self.only.as_ref().is_none_or(|only| only.principal == *principal)
    }
}
