//! Billing between the catalog's types and the protobuf that is logged and stored.

use std::sync::Arc;

use meridian_types::{Incarnation, RegionId, StreamId, TenantId};
use meridian_wire::v1;
use meridian_wire::v1::catalog_billing::Change as Wire;

use super::billing::{Billing, CardRow, OrganisationRow, Started};
use super::command::BillingChange;
use super::fields::{narrow, principal};
use super::outbox::Outbox;
use super::refusal::{Refusal, malformed};

impl From<&BillingChange> for v1::CatalogBilling {
    fn from(change: &BillingChange) -> Self {
        let mut expected_version = None;
        let mut expecting = |version: u64, change: Wire| {
            expected_version = Some(version);
            change
        };
        let change = match change.clone() {
            BillingChange::StartMetering { window_ms } => Wire::StartMetering(window_ms),
            BillingChange::PutOrganisation { organisation, expected_version: Some(version) } => {
                expecting(version, Wire::PutOrganisation(*organisation))
            }
            BillingChange::PutOrganisation { organisation, .. } => Wire::PutOrganisation(*organisation),
            BillingChange::DeleteOrganisation(name) => Wire::DeleteOrganisation(name),
            BillingChange::PutQuota(quota) => Wire::PutQuota(*quota),
            BillingChange::DeleteQuota { tenant, principal } => {
                Wire::DeleteQuota(v1::Quota { tenant, principal, ..v1::Quota::default() })
            }
            BillingChange::PutBudget(budget) => Wire::PutBudget(budget),
            BillingChange::DeleteBudget { organisation, name } => {
                Wire::DeleteBudget(v1::Budget { organisation, name, ..v1::Budget::default() })
            }
            BillingChange::PutCard { card, under } => expecting(under, Wire::PutRateCard(card)),
            BillingChange::DeleteCard(name) => Wire::DeleteRateCard(name),
            BillingChange::Seal { invoices, under } => {
                expecting(under, Wire::Seal(v1::CatalogInvoices { invoices }))
            }
            BillingChange::Credit { note, under } => expecting(under, Wire::Credit(*note)),
            BillingChange::Published { through } => Wire::Published(through),
            BillingChange::ContinueNumbers(numbers) => Wire::ContinueNumbers(numbers),
        };
        Self { expected_version, change: Some(change) }
    }
}

impl TryFrom<v1::CatalogBilling> for BillingChange {
    type Error = Refusal;

    fn try_from(wire: v1::CatalogBilling) -> Result<Self, Refusal> {
        let v1::CatalogBilling { expected_version, change } = wire;
        let under =
            || expected_version.ok_or_else(|| malformed("this billing change requires an expected version"));
        Ok(match change.ok_or_else(|| malformed("the billing change is empty"))? {
            Wire::StartMetering(window_ms) => Self::StartMetering { window_ms },
            Wire::PutOrganisation(organisation) => {
                Self::PutOrganisation { organisation: Box::new(organisation), expected_version }
            }
            Wire::DeleteOrganisation(name) => Self::DeleteOrganisation(name),
            Wire::PutQuota(quota) => Self::PutQuota(Box::new(quota)),
            Wire::DeleteQuota(v1::Quota { tenant, principal, .. }) => Self::DeleteQuota { tenant, principal },
            Wire::PutBudget(budget) => Self::PutBudget(budget),
            Wire::DeleteBudget(v1::Budget { organisation, name, .. }) => {
                Self::DeleteBudget { organisation, name }
            }
            Wire::PutRateCard(card) => Self::PutCard { card, under: under()? },
            Wire::DeleteRateCard(name) => Self::DeleteCard(name),
            Wire::Seal(v1::CatalogInvoices { invoices }) => Self::Seal { invoices, under: under()? },
            Wire::Credit(note) => Self::Credit { note: Box::new(note), under: under()? },
            Wire::Published(through) => Self::Published { through },
            Wire::ContinueNumbers(numbers) => Self::ContinueNumbers(numbers),
        })
    }
}

fn owned<T: Clone>(row: &Arc<T>) -> T {
    T::clone(row)
}

/// None where nothing was ever agreed: such a snapshot has the bytes that earlier builds write.
pub(super) fn store(billing: &Billing) -> Option<v1::CatalogBillingState> {
    let started = billing.started.as_deref();
    let origin = |(region, incarnation): (&RegionId, &Incarnation)| v1::Origin {
        region: region.0.into(),
        incarnation: incarnation.0.into(),
    };
    let organisation = |row: &OrganisationRow| v1::CatalogOrganisation {
        organisation: Some(owned(&row.organisation)),
        sealed_through: row.sealed_through.clone(),
        currency: row.currency.clone(),
        budgets: row.budgets().map(owned).collect(),
    };
    let card = |row: &CardRow| v1::CatalogRateCard {
        card: Some(owned(&row.card)),
        sealed_through: row.sealed_through.clone(),
    };
    (*billing != Billing::default()).then(|| v1::CatalogBillingState {
        metering: billing.metering().copied(),
        first_metered_stream_id: started.map_or(0, |started| started.next_stream.0),
        origins_at_start: started.iter().flat_map(|started| &started.incarnations).map(origin).collect(),
        last_fact: billing.last_fact(),
        waiting: billing.waiting().map(owned).collect(),
        organisations: billing.organisations().map(organisation).collect(),
        rate_cards: billing.cards.values().map(card).collect(),
        deleted_rate_cards: billing.deleted_cards.iter().map(|(name, last)| (name.clone(), *last)).collect(),
        tenant_quotas: billing.tenant_quotas().map(|(tenant, quota)| (tenant.0, owned(quota))).collect(),
        principal_quotas: billing.principal_quotas.values().map(owned).collect(),
        quota_version: billing.quota_version,
        terms_version: billing.terms_version,
        organisations_made: billing.organisations_made,
        invoices: billing.invoices,
        credit_notes: billing.credit_notes,
    })
}

/// The inverse of [`store`].
pub(super) fn restore(state: Option<v1::CatalogBillingState>) -> Result<Billing, Refusal> {
    let state = state.unwrap_or_default();
    let incarnation = |origin: &v1::Origin| {
        let region = RegionId(narrow("region", origin.region)?);
        Ok((region, Incarnation(narrow("incarnation", origin.incarnation)?)))
    };
    let incarnations = state.origins_at_start.iter().map(incarnation).collect::<Result<_, Refusal>>()?;
    let next_stream = StreamId(state.first_metered_stream_id);
    let tenant_quotas = state.tenant_quotas.into_iter();
    let mut billing = Billing {
        started: state.metering.map(|metering| Arc::new(Started { metering, next_stream, incarnations })),
        outbox: Outbox::of_rows(state.last_fact, state.waiting),
        deleted_cards: state.deleted_rate_cards.into_iter().collect(),
        tenant_quotas: tenant_quotas.map(|(tenant, quota)| (TenantId(tenant), Arc::new(quota))).collect(),
        quota_version: state.quota_version,
        terms_version: state.terms_version,
        organisations_made: state.organisations_made,
        invoices: state.invoices,
        credit_notes: state.credit_notes,
        ..Billing::default()
    };
    for v1::CatalogOrganisation { organisation, sealed_through, currency, budgets } in state.organisations {
        let organisation =
            Arc::new(organisation.ok_or_else(|| malformed("a billing row has no organisation"))?);
        let budgets = budgets.into_iter().map(|budget| (budget.name.clone(), Arc::new(budget))).collect();
        billing.insert_organisation(OrganisationRow { organisation, sealed_through, currency, budgets });
    }
    for v1::CatalogRateCard { card, sealed_through } in state.rate_cards {
        let card = Arc::new(card.ok_or_else(|| malformed("a billing row has no rate card"))?);
        billing.cards.insert_mut(card.name.clone(), CardRow { card, sealed_through });
    }
    for quota in state.principal_quotas {
        billing.principal_quotas.insert_mut(principal(&quota.principal)?, Arc::new(quota));
    }
    Ok(billing)
}
