//! Decides which billing data a caller can see.
//!
//! Billing managers see everything. Other callers see the organisations that they own and the usage of the tenants that
//! they may view.

use std::collections::BTreeSet;
use std::sync::Arc;

use meridian_access::{AuthorizationSubject as _, Identity, Permission, PrincipalName, Resource};
use meridian_metadata::catalog::{Catalog, OrganisationRow};
use meridian_types::TenantId;
use meridian_wire::ApiError;

use crate::billing::state::BillingManager;

/// The billing data visible to one call, based on a catalog snapshot.
#[derive(Clone)]
pub(super) struct CallerBillingView {
    pub catalog: Arc<Catalog>,
    /// The limit on which billing data the caller can see, or `None` if the caller can see everything.
    restriction: Option<BillingViewRestriction>,
}

#[derive(Clone)]
struct BillingViewRestriction {
    identity: Identity,
    /// The ids of the caller's organisations. Names are not used, because a recreated organisation of the same name may
    /// belong to someone else.
    owned_organisations: BTreeSet<u64>,
    can_view_all_tenants: bool,
}

/// Returns a view of the billing data that is limited to what the caller may see.
///
/// # Errors
/// NOT_READY if this node cannot serve billing data yet.
pub(super) fn billing_view(billing: &BillingManager) -> Result<CallerBillingView, ApiError> {
    billing.check_serves_reads()?;
    let catalog = billing.catalog().state();
    let has_permission = |identity: &Identity, permission| {
        catalog.access().authorize(identity, permission, &Resource::Cluster).is_ok()
    };
    let restricted_principal = billing
        .gateway()
        .identity()
        .filter(|identity| !has_permission(identity, Permission::ManageBilling))
        .map(|identity| {
            let owned_organisations =
                catalog.billing().organisations().filter(|row| row.is_owned_by(identity.principal()));
            let owned_organisations = owned_organisations.map(|row| row.organisation.id).collect();
            BillingViewRestriction {
                identity: identity.clone(),
                owned_organisations,
                can_view_all_tenants: has_permission(identity, Permission::View),
            }
        });
    Ok(CallerBillingView { catalog, restriction: restricted_principal })
}

impl CallerBillingView {
    pub fn is_unrestricted(&self) -> bool {
        self.restriction.is_none()
    }

    /// Whether the caller can see all data of the organisation.
    pub fn can_view_organisation(&self, organisation: u64) -> bool {
        self.restriction
            .as_ref()
            .is_none_or(|restriction| restriction.owned_organisations.contains(&organisation))
    }

    /// Returns the organisations that the caller may view, in name order starting at `start_name`. A non-empty
    /// `name_filter` restricts the result to the organisation with that name.
    pub fn visible_organisations<'a>(
        &'a self,
        start_name: &str,
        name_filter: &'a str,
    ) -> impl Iterator<Item = &'a OrganisationRow> + use<'a> {
        let rows = self.catalog.billing().organisations_starting_at(start_name.max(name_filter));
        rows.take_while(move |row| name_filter.is_empty() || row.organisation.name == name_filter)
            .filter(|row| self.can_view_organisation(row.organisation.id))
    }

    /// Whether the caller may view the tenant, regardless of its organisation.
    pub fn can_view_tenant(&self, tenant: TenantId) -> bool {
        let Some(restriction) =
            self.restriction.as_ref().filter(|restriction| !restriction.can_view_all_tenants)
        else {
            return true;
        };
        self.catalog.tenant(tenant).is_some_and(|row| {
            let tenant = Resource::Tenant(row.name.clone());
            self.catalog.access().authorize(&restriction.identity, Permission::View, &tenant).is_ok()
        })
    }

    /// Whether the caller may view the tenant, or owns the tenant's current organisation.
    pub fn can_view_tenant_or_its_organisation(&self, tenant: TenantId) -> bool {
        let organisation = self.catalog.billing().organisation_of(tenant);
        organisation.is_some_and(|row| self.can_view_organisation(row.organisation.id))
            || self.can_view_tenant(tenant)
    }

    /// Whether the caller can see the principal's quota. Every principal can see its own.
    pub fn can_view_quota_of(&self, principal: &PrincipalName) -> bool {
        self.restriction.as_ref().is_none_or(|restriction| restriction.identity.principal() == principal)
    }
}
