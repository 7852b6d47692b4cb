//! Validates and applies changes to organisations and to the tenants that belong to them.

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_access::PrincipalName;
use meridian_types::{TenantId, TenantName, Timestamp};
use meridian_wire::v1;
use meridian_wire::v1::billing_fact::Fact;

use super::access_changes::system_tenant_error;
use super::billing::{BillingState, OrganisationRow, RateCardRow};
use super::error::{CatalogError, CatalogErrorCode as Code, catalog_error, malformed_error};
use super::fields::{check_labels, check_name, invalid_name_error, parse_principal};
use super::metering::{HOUR_MS, start_metering};
use super::state::Catalog;

/// Maximum number of tenants in one organisation. Every node keeps organisations in memory, and an organisation's
/// invoice must fit in one catalog command.
const MAX_TENANTS_PER_ORGANISATION: usize = 5000;
const MAX_OWNERS_PER_ORGANISATION: usize = 100;
const MAX_DISPLAY_NAME_BYTES: usize = 256;
/// Maximum total size of the names and labels of one organisation's tenants. The organisation's own labels count once
/// per tenant, because an invoice repeats them for each tenant.
const MAX_TENANT_LIST_BYTES: usize = 1024 * 1024;

/// Validates an organisation's name and size limits, which needs no catalog state.
///
/// # Errors
/// [`CatalogError`] if the organisation is invalid.
pub fn check_organisation(organisation: &v1::Organisation) -> Result<(), CatalogError> {
    let v1::Organisation { name, display_name, owners, labels, tenants, .. } = organisation;
    check_name("an organisation", name)?;
    check_labels("an organisation", labels)?;
    tenants.iter().try_for_each(|tenant| check_labels("a tenant", &tenant.labels))?;
    let total_label_bytes = |labels: &BTreeMap<String, String>| -> usize {
        labels.iter().map(|(key, value)| key.len() + value.len()).sum()
    };
    let organisation_label_bytes = total_label_bytes(labels);
    let tenant_list_bytes = tenants
        .iter()
        .map(|tenant| tenant.name.len() + total_label_bytes(&tenant.labels) + organisation_label_bytes)
        .sum();
    for (count, max, unit) in [
        (display_name.len(), MAX_DISPLAY_NAME_BYTES, "bytes in its display name"),
        (owners.len(), MAX_OWNERS_PER_ORGANISATION, "owners"),
        (tenants.len(), MAX_TENANTS_PER_ORGANISATION, "tenants"),
        (
            tenant_list_bytes,
            MAX_TENANT_LIST_BYTES,
            "bytes of tenant names and labels (the organisation's labels count once per tenant)",
        ),
    ] {
        if count > max {
            return Err(malformed_error(format!(
                "organisation {name} has {count} {unit}; the maximum is {max}"
            )));
        }
    }
    Ok(())
}

pub(super) fn put_organisation(
    catalog: &mut Catalog,
    mut requested: v1::Organisation,
    expected_version: Option<u64>,
    now: Timestamp,
) -> Result<bool, CatalogError> {
    check_organisation(&requested)?;
    let existing = catalog.billing.organisation(&requested.name).cloned().unwrap_or_default();
    let version = existing.organisation.version;
    if let Some(expected) = expected_version.filter(|expected| *expected != version) {
        let version_conflict = match (version, expected) {
            (0, _) => "does not exist".to_owned(),
            (_, 0) => "already exists".to_owned(),
            _ => format!("is at version {version}, not {expected}"),
        };
        let message = format!(
            "organisation {} {version_conflict}; fetch the organisation's current settings and retry",
            requested.name
        );
        return Err(catalog_error(Code::VersionConflict, message));
    }
    requested.owners.sort();
    requested.owners.dedup();
    requested.owners.iter().try_for_each(|owner| catalog.access.check_principal(&parse_principal(owner)?))?;
    resolve_tenants(catalog, &mut requested)?;
    catalog.billing.check_assigned_rate_card(&requested, &existing)?;

    (requested.id, requested.version) = (existing.organisation.id, version);
    requested.created_at_ms = existing.organisation.created_at_ms;
    requested.opening_balance.clone_from(&existing.organisation.opening_balance);
    if requested == *existing.organisation {
        return Ok(false);
    }
    catalog.billing.fact_outbox.check_capacity()?;
    start_metering(catalog, HOUR_MS, now)?;
    if version == 0 {
        catalog.billing.created_organisation_count += 1;
        (requested.id, requested.created_at_ms) = (catalog.billing.created_organisation_count, now.0);
    }
    catalog.billing.update_organisation(existing, requested, now);
    Ok(true)
}

/// Sorts the organisation's tenants by name and fills in their ids.
fn resolve_tenants(catalog: &Catalog, organisation: &mut v1::Organisation) -> Result<(), CatalogError> {
    organisation.tenants.sort_by(|left, other| left.name.cmp(&other.name));
    if let Some(duplicate) = organisation.tenants.windows(2).find(|pair| pair[0].name == pair[1].name) {
        return Err(malformed_error(format!("tenant {} is listed twice", duplicate[0].name)));
    }
    for tenant in &mut organisation.tenants {
        let id = require_non_system_tenant(catalog, &tenant.name)?;
        if let Some(other) =
            catalog.billing.tenant_organisations.get(&id).filter(|other| **other != organisation.name)
        {
            let message = format!(
                "tenant {} belongs to organisation {other}; remove the tenant from that organisation first",
                tenant.name
            );
            return Err(catalog_error(Code::TenantInUse, message));
        }
        tenant.id = id.0;
    }
    Ok(())
}

/// Returns the id of an existing tenant other than the system tenant.
pub(super) fn require_non_system_tenant(catalog: &Catalog, name: &str) -> Result<TenantId, CatalogError> {
    let name = TenantName::new(name).map_err(|error| invalid_name_error(&error))?;
    if name.is_system() { Err(system_tenant_error()) } else { catalog.require_tenant(&name) }
}

impl BillingState {
    /// Looks up an organisation by name.
    ///
    /// # Errors
    /// [`CatalogError`] if the name is invalid or the organisation does not exist.
    pub fn require_organisation(&self, name: &str) -> Result<&OrganisationRow, CatalogError> {
        check_name("an organisation", name)?;
        self.organisation(name).ok_or_else(|| {
            let message = format!("organisation {name} does not exist; see `meridian organisation list`");
            catalog_error(Code::BillingNotFound, message)
        })
    }

    fn check_assigned_rate_card(
        &self,
        requested: &v1::Organisation,
        existing: &OrganisationRow,
    ) -> Result<(), CatalogError> {
        let v1::Organisation { name, rate_card, .. } = requested;
        if rate_card.is_empty() {
            return Ok(());
        }
        check_name("a rate card", rate_card)?;
        let Some(RateCardRow { card, .. }) = self.rate_card(rate_card) else {
            let message = format!("rate card {rate_card} does not exist; see `meridian rate-card list`");
            return Err(catalog_error(Code::BillingNotFound, message));
        };
        if !existing.currency.is_empty() && existing.currency != card.currency {
            let message = format!(
                "organisation {name} was billed in {}, but rate card {rate_card} is in {}. An \
                 organisation's currency cannot change; create another organisation for the new currency",
                existing.currency, card.currency
            );
            return Err(catalog_error(Code::MonthSealed, message));
        }
        Ok(())
    }

    /// Sets an organisation's opening balance. Does nothing once the organisation has an invoice, because a new balance
    /// would change the prices of months that are already billed.
    pub(super) fn set_opening_balance(
        &mut self,
        name: &str,
        balance: v1::OpeningBalance,
        now: Timestamp,
    ) -> Result<bool, CatalogError> {
        let row = self.organisation(name).filter(|row| {
            row.last_invoiced_month.is_empty() && row.organisation.opening_balance.as_ref() != Some(&balance)
        });
        let Some(row) = row.cloned() else { return Ok(false) };
        self.fact_outbox.check_capacity()?;
        let mut organisation = v1::Organisation::clone(&row.organisation);
        organisation.opening_balance = Some(balance);
        self.update_organisation(row, organisation, now);
        Ok(true)
    }

    /// Increments the version of `organisation`, and stores it as the replacement of the existing record `row`.
    fn update_organisation(
        &mut self,
        row: OrganisationRow,
        mut organisation: v1::Organisation,
        now: Timestamp,
    ) {
        organisation.version += 1;
        self.record_invoicing_terms_fact(Fact::Organisation(organisation.clone()), now);
        self.unassign_tenants(&row);
        self.insert_organisation(OrganisationRow { organisation: Arc::new(organisation), ..row });
    }

    pub(super) fn insert_organisation(&mut self, row: OrganisationRow) {
        for tenant in &row.organisation.tenants {
            self.tenant_organisations.insert_mut(TenantId(tenant.id), row.organisation.name.clone());
        }
        self.organisations.insert_mut(row.organisation.name.clone(), row);
    }

    fn unassign_tenants(&mut self, row: &OrganisationRow) {
        for tenant in &row.organisation.tenants {
            self.tenant_organisations.remove_mut(&TenantId(tenant.id));
        }
    }

    pub(super) fn delete_organisation(&mut self, name: &str, now: Timestamp) -> bool {
        let Some(row) = self.organisation(name).cloned() else { return false };
        self.unassign_tenants(&row);
        self.record_invoicing_terms_fact(Fact::OrganisationDeleted(row.organisation.id), now);
        self.organisations.remove_mut(name)
    }

    /// Removes a deleted tenant from its organisation.
    pub(super) fn remove_tenant_from_organisation(&mut self, tenant: TenantId, now: Timestamp) {
        if let Some(row) = self.organisation_of(tenant).cloned() {
            let mut organisation = v1::Organisation::clone(&row.organisation);
            organisation.tenants.retain(|member| member.id != tenant.0);
            self.update_organisation(row, organisation, now);
        }
    }

    /// Removes a deleted account from all owner lists, so that a new account of that name inherits nothing.
    pub(super) fn remove_organisation_owner(&mut self, account: &PrincipalName, now: Timestamp) {
        let owned_organisations = self.organisations().filter(|row| row.is_owned_by(account));
        for row in owned_organisations.cloned().collect::<Vec<_>>() {
            let mut organisation = v1::Organisation::clone(&row.organisation);
            organisation.owners.retain(|owner| owner != account.as_str());
            self.update_organisation(row, organisation, now);
        }
    }
}
