//! Billing state of the catalog: metering, organisations, quotas, budgets and rate cards.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use meridian_access::PrincipalName;
use meridian_types::{Incarnation, Origin, RegionId, StreamId, TenantId, Timestamp};
use meridian_wire::v1;
use meridian_wire::v1::billing_fact::Fact;
use rpds::RedBlackTreeMapSync;

use super::error::{CatalogError, malformed_error};
use super::fields::{field_to_u16, parse_principal};
use super::outbox::BillingFactOutbox;

/// The catalog's billing state. Cheap to clone, because versions share unchanged data.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct BillingState {
    pub(super) metering_start: Option<Arc<MeteringStart>>,
    pub(super) fact_outbox: BillingFactOutbox,
    pub(super) organisations: RedBlackTreeMapSync<String, OrganisationRow>,
    /// The name of each tenant's organisation.
    pub(super) tenant_organisations: RedBlackTreeMapSync<TenantId, String>,
    pub(super) rate_cards: RedBlackTreeMapSync<String, RateCardRow>,
    /// The last version of each deleted rate card. Invoices refer to a card by name and version, so a new card with the
    /// same name continues the numbering.
    pub(super) deleted_rate_card_versions: RedBlackTreeMapSync<String, u64>,
    pub(super) tenant_quotas: RedBlackTreeMapSync<TenantId, Arc<v1::Quota>>,
    pub(super) principal_quotas: RedBlackTreeMapSync<PrincipalName, Arc<v1::Quota>>,
    pub(super) quota_version: u64,
    pub(super) invoicing_terms_version: u64,
    /// Number of organisations ever created, which is also the last id assigned.
    pub(super) created_organisation_count: u64,
    pub(super) invoice_count: u64,
    pub(super) credit_note_count: u64,
}

/// Implementing `Eq` is sound because the protobuf messages contain no floats.
impl Eq for BillingState {}

/// The metering settings, and the streams and incarnations that existed when metering started.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct MeteringStart {
    pub settings: v1::Metering,
    /// The first stream id that was unassigned when metering started.
    pub first_metered_stream: StreamId,
    pub initial_incarnations: BTreeMap<RegionId, Incarnation>,
}

/// An organisation with its budgets and invoicing status.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct OrganisationRow {
    pub organisation: Arc<v1::Organisation>,
    /// The last invoiced month, as YYYY-MM. Empty if there is no invoice.
    pub last_invoiced_month: String,
    /// Currency of the organisation's invoices. Empty if there is no invoice.
    pub currency: String,
    pub(super) budgets: RedBlackTreeMapSync<String, Arc<v1::Budget>>,
}

impl OrganisationRow {
    /// Whether `principal` is an owner of the organisation.
    pub fn is_owned_by(&self, principal: &PrincipalName) -> bool {
        self.organisation.owners.iter().any(|owner| owner == principal.as_str())
    }

    /// Iterates over the budgets in name order.
    pub fn budgets(&self) -> impl Iterator<Item = &Arc<v1::Budget>> {
        self.budgets.values()
    }
}

/// The current version of a rate card.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RateCardRow {
    pub card: Arc<v1::RateCard>,
    /// The last month billed with this card, as YYYY-MM. Empty if it was never used.
    pub last_invoiced_month: String,
}

/// Iterates over the map's values whose keys sort at or after `name`.
fn rows_starting_at<'a, T>(
    rows: &'a RedBlackTreeMapSync<String, T>,
    name: &str,
) -> impl Iterator<Item = &'a T> + use<'a, T> {
    rows.range::<String, _>((Bound::Included(name.to_owned()), Bound::Unbounded)).map(|(_, row)| row)
}

impl BillingState {
    /// The start time and window length of metering. `None` if usage is not metered.
    pub fn metering_settings(&self) -> Option<&v1::Metering> {
        self.metering_start.as_ref().map(|start| &start.settings)
    }

    /// Whether both the stream and the origin existed before metering started.
    pub fn predates_metering(&self, stream: StreamId, origin: Origin) -> bool {
        self.metering_start.as_ref().is_some_and(|start| {
            let initial_incarnation = start.initial_incarnations.get(&origin.region);
            stream < start.first_metered_stream
                && initial_incarnation
                    .is_some_and(|initial_incarnation| origin.incarnation <= *initial_incarnation)
        })
    }

    /// Sequence number of the newest billing fact (a record of a billing change), or 0 if there is none.
    pub fn last_fact_number(&self) -> u64 {
        self.fact_outbox.last_fact_number()
    }

    /// Iterates over the billing facts (records of billing changes) not yet known to be durable in the usage stream,
    /// oldest first.
    pub fn pending_facts(&self) -> impl Iterator<Item = &Arc<v1::BillingFact>> {
        self.fact_outbox.pending_facts()
    }

    /// Returns a counter that increases with each change to an organisation or rate card, and with each invoice and
    /// credit note. Billing commands carry it, so that the catalog can reject a command computed from outdated data.
    pub fn invoicing_terms_version(&self) -> u64 {
        self.invoicing_terms_version
    }

    pub fn organisation(&self, name: &str) -> Option<&OrganisationRow> {
        self.organisations.get(name)
    }

    /// Returns the organisation that `tenant` belongs to.
    pub fn organisation_of(&self, tenant: TenantId) -> Option<&OrganisationRow> {
        self.organisation(self.tenant_organisations.get(&tenant)?)
    }

    /// Iterates over organisations in name order.
    pub fn organisations(&self) -> impl Iterator<Item = &OrganisationRow> {
        self.organisations.values()
    }

    /// Iterates over organisations in name order, starting at `name`.
    pub fn organisations_starting_at<'a>(
        &'a self,
        name: &str,
    ) -> impl Iterator<Item = &'a OrganisationRow> + use<'a> {
        rows_starting_at(&self.organisations, name)
    }

    pub fn rate_card(&self, name: &str) -> Option<&RateCardRow> {
        self.rate_cards.get(name)
    }

    /// Iterates over rate cards in name order, starting at `name`.
    pub fn rate_cards_starting_at<'a>(
        &'a self,
        name: &str,
    ) -> impl Iterator<Item = &'a RateCardRow> + use<'a> {
        rows_starting_at(&self.rate_cards, name)
    }

    /// Returns the version that the next rate card called `name` will get.
    pub fn next_rate_card_version(&self, name: &str) -> u64 {
        let last_version = self.rate_card(name).map(|row| row.card.version);
        last_version.or_else(|| self.deleted_rate_card_versions.get(name).copied()).unwrap_or(0) + 1
    }

    pub fn tenant_quota(&self, tenant: TenantId) -> Option<&Arc<v1::Quota>> {
        self.tenant_quotas.get(&tenant)
    }

    pub fn principal_quota(&self, principal: &PrincipalName) -> Option<&Arc<v1::Quota>> {
        self.principal_quotas.get(principal)
    }

    /// Iterates over tenant quotas in tenant id order.
    pub fn tenant_quotas(&self) -> impl Iterator<Item = (TenantId, &Arc<v1::Quota>)> {
        self.tenant_quotas.iter().map(|(tenant, quota)| (*tenant, quota))
    }

    /// Iterates over principal quotas in name order.
    pub fn principal_quotas(&self) -> impl Iterator<Item = (&PrincipalName, &Arc<v1::Quota>)> {
        self.principal_quotas.iter()
    }

    /// Increases with each quota change. 0 if no quota was ever set.
    pub fn quota_version(&self) -> u64 {
        self.quota_version
    }

    /// Queues a billing fact (a record of a billing change) for the usage stream, if usage is metered.
    pub(super) fn record_fact(&mut self, fact: Fact, now: Timestamp) {
        if self.metering_start.is_some() {
            self.fact_outbox.push(fact, now);
        }
    }

    /// Queues a billing fact that affects invoices, and increments `invoicing_terms_version`.
    pub(super) fn record_invoicing_terms_fact(&mut self, fact: Fact, now: Timestamp) {
        self.invoicing_terms_version += 1;
        self.record_fact(fact, now);
    }
}

fn clone_row<T: Clone>(row: &Arc<T>) -> T {
    T::clone(row)
}

/// Converts the billing state for a snapshot. Returns `None` if billing was never used, so that the snapshot has the
/// same bytes as older builds write.
pub(super) fn billing_to_snapshot(billing: &BillingState) -> Option<v1::CatalogBillingState> {
    let metering_start = billing.metering_start.as_deref();
    let origin = |(region, incarnation): (&RegionId, &Incarnation)| v1::Origin {
        region: region.0.into(),
        incarnation: incarnation.0.into(),
    };
    let organisation = |row: &OrganisationRow| v1::CatalogOrganisation {
        organisation: Some(clone_row(&row.organisation)),
        sealed_through: row.last_invoiced_month.clone(),
        currency: row.currency.clone(),
        budgets: row.budgets().map(clone_row).collect(),
    };
    let card = |row: &RateCardRow| v1::CatalogRateCard {
        card: Some(clone_row(&row.card)),
        sealed_through: row.last_invoiced_month.clone(),
    };
    (*billing != BillingState::default()).then(|| v1::CatalogBillingState {
        metering: billing.metering_settings().copied(),
        first_metered_stream_id: metering_start
            .map_or(0, |metering_start| metering_start.first_metered_stream.0),
        origins_at_start: metering_start
            .iter()
            .flat_map(|metering_start| &metering_start.initial_incarnations)
            .map(origin)
            .collect(),
        last_fact: billing.last_fact_number(),
        waiting: billing.pending_facts().map(clone_row).collect(),
        organisations: billing.organisations().map(organisation).collect(),
        rate_cards: billing.rate_cards.values().map(card).collect(),
        deleted_rate_cards: billing
            .deleted_rate_card_versions
            .iter()
            .map(|(name, last_version)| (name.clone(), *last_version))
            .collect(),
        tenant_quotas: billing.tenant_quotas().map(|(tenant, quota)| (tenant.0, clone_row(quota))).collect(),
        principal_quotas: billing.principal_quotas.values().map(clone_row).collect(),
        quota_version: billing.quota_version,
        terms_version: billing.invoicing_terms_version,
        organisations_made: billing.created_organisation_count,
        invoices: billing.invoice_count,
        credit_notes: billing.credit_note_count,
    })
}

/// Restores the billing state from a snapshot.
pub(super) fn billing_from_snapshot(
    state: Option<v1::CatalogBillingState>,
) -> Result<BillingState, CatalogError> {
    let state = state.unwrap_or_default();
    let incarnation = |origin: &v1::Origin| {
        let region = RegionId(field_to_u16("region", origin.region)?);
        Ok((region, Incarnation(field_to_u16("incarnation", origin.incarnation)?)))
    };
    let initial_incarnations =
        state.origins_at_start.iter().map(incarnation).collect::<Result<_, CatalogError>>()?;
    let first_metered_stream = StreamId(state.first_metered_stream_id);
    let tenant_quotas = state.tenant_quotas.into_iter();
    let mut billing = BillingState {
        metering_start: state
            .metering
            .map(|settings| Arc::new(MeteringStart { settings, first_metered_stream, initial_incarnations })),
        fact_outbox: BillingFactOutbox::from_rows(state.last_fact, state.waiting),
        deleted_rate_card_versions: state.deleted_rate_cards.into_iter().collect(),
        tenant_quotas: tenant_quotas.map(|(tenant, quota)| (TenantId(tenant), Arc::new(quota))).collect(),
        quota_version: state.quota_version,
        invoicing_terms_version: state.terms_version,
        created_organisation_count: state.organisations_made,
        invoice_count: state.invoices,
        credit_note_count: state.credit_notes,
        ..BillingState::default()
    };
    for v1::CatalogOrganisation { organisation, sealed_through: last_invoiced_month, currency, budgets } in
        state.organisations
    {
        let organisation = Arc::new(organisation.ok_or_else(|| {
            malformed_error("the catalog's billing data is corrupt: an organisation record is empty")
        })?);
        let budgets = budgets.into_iter().map(|budget| (budget.name.clone(), Arc::new(budget))).collect();
        billing.insert_organisation(OrganisationRow { organisation, last_invoiced_month, currency, budgets });
    }
    for v1::CatalogRateCard { card, sealed_through: last_invoiced_month } in state.rate_cards {
        let card = Arc::new(card.ok_or_else(|| {
            malformed_error("the catalog's billing data is corrupt: a rate card record is empty")
        })?);
        billing.rate_cards.insert_mut(card.name.clone(), RateCardRow { card, last_invoiced_month });
    }
    for quota in state.principal_quotas {
        billing.principal_quotas.insert_mut(parse_principal(&quota.principal)?, Arc::new(quota));
    }
    Ok(billing)
}
