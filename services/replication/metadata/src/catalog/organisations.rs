//! Organisations and their tenants.

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_access::PrincipalName;
use meridian_types::{TenantId, TenantName, Timestamp};
use meridian_wire::v1;
use meridian_wire::v1::billing_fact::Fact;

use super::access_changes::own_tenant;
use super::billing::{Billing, CardRow, OrganisationRow};
use super::fields::{bad_name, check_labels, check_name, principal};
use super::metering::{HOUR_MS, start_metering};
use super::refusal::{Refusal, RefusalCode as Code, malformed, refuse};
use super::state::Catalog;

/// An organisation's size is limited, because every node holds it in memory and its invoice must fit in one command.
const TENANTS: usize = 5000;
const OWNERS: usize = 100;
const DISPLAY_NAME_BYTES: usize = 256;
/// Limit on the total size of the tenants' names and labels. The organisation's labels count once per tenant, as on an
/// invoice.
const TENANTS_BYTES: usize = 1024 * 1024;

/// Validates an organisation's name and size limits, which needs no catalog state.
///
/// # Errors
/// [`CatalogError`] if the organisation is invalid.
pub fn check_organisation(organisation: &v1::Organisation) -> Result<(), Refusal> {
    let v1::Organisation { name, display_name, owners, labels, tenants, .. } = organisation;
    check_name("an organisation", name)?;
    check_labels("an organisation", labels)?;
    tenants.iter().try_for_each(|tenant| check_labels("a tenant", &tenant.labels))?;
    let bytes = |labels: &BTreeMap<String, String>| -> usize {
        labels.iter().map(|(key, value)| key.len() + value.len()).sum()
    };
    let shared = bytes(labels);
    let of_tenants = tenants.iter().map(|tenant| tenant.name.len() + bytes(&tenant.labels) + shared).sum();
    for (count, most, what) in [
        (display_name.len(), DISPLAY_NAME_BYTES, "bytes in its display name"),
        (owners.len(), OWNERS, "owners"),
        (tenants.len(), TENANTS, "tenants"),
        (
            of_tenants,
            TENANTS_BYTES,
            "bytes of tenant names and labels (the organisation's labels count once per tenant)",
        ),
    ] {
        if count > most {
            return Err(malformed(format!("organisation {name} has {count} {what}; the maximum is {most}")));
        }
    }
    Ok(())
}

pub(super) fn put_organisation(
    catalog: &mut Catalog,
    mut wanted: v1::Organisation,
    expected_version: Option<u64>,
    at: Timestamp,
) -> Result<bool, Refusal> {
    check_organisation(&wanted)?;
    let known = catalog.billing.organisation(&wanted.name).cloned().unwrap_or_default();
    let version = known.organisation.version;
    if let Some(expected) = expected_version.filter(|expected| *expected != version) {
        let is = match (version, expected) {
            (0, _) => "does not exist".to_owned(),
            (_, 0) => "already exists".to_owned(),
            _ => format!("is at version {version}, not {expected}"),
        };
        let message =
            format!("organisation {} {is}; fetch the organisation's current settings and retry", wanted.name);
        return Err(refuse(Code::VersionConflict, message));
    }
    wanted.owners.sort();
    wanted.owners.dedup();
    wanted.owners.iter().try_for_each(|owner| catalog.access.check_principal(&principal(owner)?))?;
    find_tenants(catalog, &mut wanted)?;
    catalog.billing.check_card_of(&wanted, &known)?;

    (wanted.id, wanted.version) = (known.organisation.id, version);
    wanted.created_at_ms = known.organisation.created_at_ms;
    wanted.opening_balance.clone_from(&known.organisation.opening_balance);
    if wanted == *known.organisation {
        return Ok(false);
    }
    catalog.billing.outbox.check_room()?;
    start_metering(catalog, HOUR_MS, at)?;
    if version == 0 {
        catalog.billing.organisations_made += 1;
        (wanted.id, wanted.created_at_ms) = (catalog.billing.organisations_made, at.0);
    }
    catalog.billing.revise(known, wanted, at);
    Ok(true)
}

/// Sorts the organisation's tenants by name and fills in their ids.
fn find_tenants(catalog: &Catalog, organisation: &mut v1::Organisation) -> Result<(), Refusal> {
    organisation.tenants.sort_by(|one, other| one.name.cmp(&other.name));
    if let Some(twice) = organisation.tenants.windows(2).find(|two| two[0].name == two[1].name) {
        return Err(malformed(format!("tenant {} is listed twice", twice[0].name)));
    }
    for tenant in &mut organisation.tenants {
        let id = metered_tenant(catalog, &tenant.name)?;
        if let Some(other) = catalog.billing.members.get(&id).filter(|other| **other != organisation.name) {
            let message = format!(
                "tenant {} belongs to organisation {other}; remove the tenant from that organisation first",
                tenant.name
            );
            return Err(refuse(Code::TenantInUse, message));
        }
        tenant.id = id.0;
    }
    Ok(())
}

/// Returns the id of an existing tenant other than the system tenant.
pub(super) fn metered_tenant(catalog: &Catalog, name: &str) -> Result<TenantId, Refusal> {
    let name = TenantName::new(name).map_err(|error| bad_name(&error))?;
    if name.is_system() { Err(own_tenant()) } else { catalog.known_tenant(&name) }
}

impl Billing {
    /// Looks up an organisation by name.
    ///
    /// # Errors
    /// [`CatalogError`] if the name is invalid or the organisation does not exist.
    pub fn known_organisation(&self, name: &str) -> Result<&OrganisationRow, Refusal> {
        check_name("an organisation", name)?;
        self.organisation(name).ok_or_else(|| {
            let message = format!("organisation {name} does not exist; see `meridian organisation list`");
            refuse(Code::BillingNotFound, message)
        })
    }

    fn check_card_of(&self, wanted: &v1::Organisation, known: &OrganisationRow) -> Result<(), Refusal> {
        let v1::Organisation { name, rate_card, .. } = wanted;
        if rate_card.is_empty() {
            return Ok(());
        }
        check_name("a rate card", rate_card)?;
        let Some(CardRow { card, .. }) = self.card(rate_card) else {
            let message = format!("rate card {rate_card} does not exist; see `meridian rate-card list`");
            return Err(refuse(Code::BillingNotFound, message));
        };
        if !known.currency.is_empty() && known.currency != card.currency {
            let message = format!(
                "organisation {name} was billed in {}, but rate card {rate_card} is in {}. The currency \
                 cannot change, because late usage is billed in the old currency; create another \
                 organisation for the new currency",
                known.currency, card.currency
            );
            return Err(refuse(Code::MonthSealed, message));
        }
        Ok(())
    }

    /// No effect once the organisation has an invoice: its billed months would be rated differently.
    pub(super) fn set_opening_balance(
        &mut self,
        name: &str,
        balance: v1::OpeningBalance,
        at: Timestamp,
    ) -> Result<bool, Refusal> {
        let row = self.organisation(name).filter(|row| {
            row.sealed_through.is_empty() && row.organisation.opening_balance.as_ref() != Some(&balance)
        });
        let Some(row) = row.cloned() else { return Ok(false) };
        self.outbox.check_room()?;
        let mut organisation = v1::Organisation::clone(&row.organisation);
        organisation.opening_balance = Some(balance);
        self.revise(row, organisation, at);
        Ok(true)
    }

    /// Stores `organisation` as its next version.
    fn revise(&mut self, row: OrganisationRow, mut organisation: v1::Organisation, at: Timestamp) {
        organisation.version += 1;
        self.note_terms(Fact::Organisation(organisation.clone()), at);
        self.release_tenants(&row);
        self.insert_organisation(OrganisationRow { organisation: Arc::new(organisation), ..row });
    }

    pub(super) fn insert_organisation(&mut self, row: OrganisationRow) {
        for tenant in &row.organisation.tenants {
            self.members.insert_mut(TenantId(tenant.id), row.organisation.name.clone());
        }
        self.organisations.insert_mut(row.organisation.name.clone(), row);
    }

    fn release_tenants(&mut self, row: &OrganisationRow) {
        for tenant in &row.organisation.tenants {
            self.members.remove_mut(&TenantId(tenant.id));
        }
    }

    pub(super) fn delete_organisation(&mut self, name: &str, at: Timestamp) -> bool {
        let Some(row) = self.organisation(name).cloned() else { return false };
        self.release_tenants(&row);
        self.note_terms(Fact::OrganisationDeleted(row.organisation.id), at);
        self.organisations.remove_mut(name)
    }

    /// Removes a deleted tenant from its organisation.
    pub(super) fn forget_member(&mut self, tenant: TenantId, at: Timestamp) {
        if let Some(row) = self.organisation_of(tenant).cloned() {
            let mut organisation = v1::Organisation::clone(&row.organisation);
            organisation.tenants.retain(|member| member.id != tenant.0);
            self.revise(row, organisation, at);
        }
    }

    /// Removes a deleted account from all owner lists, so that a new account of that name inherits nothing.
    pub(super) fn forget_owner(&mut self, account: &PrincipalName, at: Timestamp) {
        let owned = self.organisations().filter(|row| row.is_owned_by(account));
        for row in owned.cloned().collect::<Vec<_>>() {
            let mut organisation = v1::Organisation::clone(&row.organisation);
            organisation.owners.retain(|owner| owner != account.as_str());
            self.revise(row, organisation, at);
        }
    }
}
