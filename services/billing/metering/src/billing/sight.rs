//! What a caller sees: all, if it bills; else the organisations that it owns, and the use of the tenants that it may view.

use std::collections::BTreeSet;
use std::sync::Arc;

use meridian_access::{Permission, PrincipalName, Resource};
use meridian_metadata::catalog::{Catalog, OrganisationRow};
use meridian_types::TenantId;
use meridian_wire::ApiError;

use crate::billing::state::Billing;

/// See the module. It is of one call, and of the catalog as that found it.
#[derive(Clone)]
pub(super) struct Sight {
    pub state: Arc<Catalog>,
    /// None: it sees all.
    only: Option<Only>,
}

#[derive(Clone)]
struct Only {
    principal: PrincipalName,
    /// By their ids: another of the same name is another's.
    owned: BTreeSet<u64>,
    views_all: bool,
}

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

    /// Whether it sees all that is of an organisation.
    pub fn owns(&self, organisation: u64) -> bool {
        self.only.as_ref().is_none_or(|only| only.owned.contains(&organisation))
    }

    /// The organisations that it sees, from a name on; only the one that is `named`, unless that is empty.
    pub fn organisations<'a>(
        &'a self,
        from: &str,
        named: &'a str,
    ) -> impl Iterator<Item = &'a OrganisationRow> + use<'a> {
        let rows = self.state.billing().organisations_from(from.max(named));
        rows.take_while(move |row| named.is_empty() || row.organisation.name == named)
            .filter(|row| self.owns(row.organisation.id))
    }

    /// Whether it may view a tenant, whoever's that is.
    pub fn views(&self, tenant: TenantId) -> bool {
        let Some(only) = self.only.as_ref().filter(|only| !only.views_all) else { return true };
        self.state.tenant(tenant).is_some_and(|row| {
            let tenant = Resource::Tenant(row.name.clone());
            self.state.access().decide(&only.principal, Permission::View, &tenant).is_ok()
        })
    }

    /// The same, or it owns the organisation that has the tenant now.
    pub fn views_or_owns(&self, tenant: TenantId) -> bool {
        let organisation = self.state.billing().organisation_of(tenant);
        organisation.is_some_and(|row| self.owns(row.organisation.id)) || self.views(tenant)
    }

    /// Whether it sees a principal's quota: everybody sees their own.
    pub fn knows(&self, principal: &PrincipalName) -> bool {
        self.only.as_ref().is_none_or(|only| only.principal == *principal)
    }
}
