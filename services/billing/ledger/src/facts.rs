//! What the catalog has decided, with its history. Facts hold in the order of their numbers, whichever lane brings them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use meridian_rating::{Card, CardError, Day};
use meridian_types::{RegionId, StreamId, TenantId, Timestamp};
use meridian_wire::v1;
use meridian_wire::v1::billing_fact::Fact;

use crate::organisations::{OrganisationHistory, Organisations};

/// A rate card in one of its versions.
#[derive(Clone, Debug, PartialEq)]
pub struct CardVersion {
    /// As the catalog has it.
    pub row: v1::RateCard,
    /// Its prices. An error: this release cannot read it.
    pub card: Result<Arc<Card>, CardError>,
}

/// Names, organisations, rate cards and invoices. Nothing that was deleted is forgotten.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Facts {
    through: u64,
    /// Those that came before an earlier one.
    waiting: BTreeMap<u64, v1::BillingFact>,
    metering: Option<v1::Metering>,
    /// With the time since when each is metered.
    regions: BTreeMap<RegionId, (String, Timestamp)>,
    tenants: BTreeMap<TenantId, String>,
    streams: BTreeMap<StreamId, String>,
    living: BTreeSet<(TenantId, StreamId)>,
    /// Each with the number of its fact, rising.
    lives: Vec<(u64, v1::StreamLife)>,
    organisations: Organisations,
    cards: BTreeMap<String, Vec<CardVersion>>,
    invoices: Vec<Arc<v1::Invoice>>,
    invoice_by_number: BTreeMap<String, usize>,
    invoices_by_organisation: BTreeMap<u64, Vec<Arc<v1::Invoice>>>,
}

impl Facts {
    /// The number of the last fact that holds. All before it do too.
    pub fn through(&self) -> u64 {
        self.through
    }

    /// Since when usage is metered, and in which windows.
    pub fn metering(&self) -> Option<&v1::Metering> {
        self.metering.as_ref()
    }

    /// All regions, by id.
    pub fn regions(&self) -> impl Iterator<Item = (RegionId, &str)> {
        self.regions.iter().map(|(id, (name, _))| (*id, name.as_str()))
    }

    /// A region's name.
    pub fn region_name(&self, region: RegionId) -> Option<&str> {
        self.regions.get(&region).map(|(name, _)| name.as_str())
    }

    /// A tenant's name. One that was deleted shares it with one that was made later.
    pub fn tenant_name(&self, tenant: TenantId) -> Option<&str> {
        self.tenants.get(&tenant).map(String::as_str)
    }

    /// A stream's name, within its tenant.
    pub fn stream_name(&self, stream: StreamId) -> Option<&str> {
        self.streams.get(&stream).map(String::as_str)
    }

    /// A region's name, or `#ID` while no fact names it.
    pub fn region_label(&self, region: RegionId) -> String {
        self.region_name(region).map_or_else(|| format!("#{region}"), str::to_owned)
    }

    /// The same of a tenant.
    pub fn tenant_label(&self, tenant: TenantId) -> String {
        self.tenant_name(tenant).map_or_else(|| format!("#{tenant}"), str::to_owned)
    }

    /// The same of a stream.
    pub fn stream_label(&self, stream: StreamId) -> String {
        self.stream_name(stream).map_or_else(|| format!("#{stream}"), str::to_owned)
    }

    /// All organisations that there have been, by id.
    pub fn organisations(&self) -> impl Iterator<Item = &OrganisationHistory> {
        self.organisations.by_id.values()
    }

    /// An organisation, also one that was deleted.
    pub fn organisation(&self, id: u64) -> Option<&OrganisationHistory> {
        self.organisations.by_id.get(&id)
    }

    /// The newest organisation of that name, also if it was deleted.
    pub fn organisation_named(&self, name: &str) -> Option<&OrganisationHistory> {
        self.organisation(*self.organisations.by_name.get(name)?)
    }

    /// The id of the organisation that had the tenant last on that day, unless an earlier one sealed an invoice while it had the day.
    pub fn owner(&self, tenant: TenantId, day: Day) -> Option<u64> {
        self.organisations.owner(tenant, day)
    }

    /// The newest version of a rate card, also of one that was deleted.
    pub fn card(&self, name: &str) -> Option<&CardVersion> {
        self.cards.get(name)?.last()
    }

    /// A rate card as it was.
    pub fn card_version(&self, name: &str, version: u64) -> Option<&CardVersion> {
        self.cards.get(name)?.iter().rev().find(|card| card.row.version == version)
    }

    /// All invoices and credit notes, in the order in which they were sealed.
    pub fn invoices(&self) -> &[Arc<v1::Invoice>] {
        &self.invoices
    }

    /// Those of one organisation, in the same order.
    pub fn invoices_of(&self, organisation: u64) -> &[Arc<v1::Invoice>] {
        self.invoices_by_organisation.get(&organisation).map_or(&[], Vec::as_slice)
    }

    /// An invoice or credit note, by its number.
    pub fn invoice(&self, number: &str) -> Option<&Arc<v1::Invoice>> {
        self.invoices.get(*self.invoice_by_number.get(number)?)
    }

    /// Whether a fact has been read, though it may wait for an earlier one.
    pub(crate) fn has(&self, number: u64) -> bool {
        number <= self.through || self.waiting.contains_key(&number)
    }

    pub(crate) fn region_since(&self, region: RegionId) -> Option<Timestamp> {
        self.regions.get(&region).map(|(_, since)| *since)
    }

    /// The streams that were made or deleted after a fact, each with the number of its own.
    pub(crate) fn lives_after(&self, number: u64) -> &[(u64, v1::StreamLife)] {
        &self.lives[self.lives.partition_point(|(fact, _)| *fact <= number)..]
    }

    pub(crate) fn add(&mut self, fact: v1::BillingFact) {
        if !self.has(fact.number) {
            self.waiting.insert(fact.number, fact);
        }
        while let Some(next) = self.waiting.remove(&(self.through + 1)) {
            self.through += 1;
            // A kind that this release does not know has its number all the same.
            if let Some(fact) = next.fact {
                self.hold(Timestamp(next.at_ms), fact);
            }
        }
    }

    fn hold(&mut self, at: Timestamp, fact: Fact) {
        match fact {
            Fact::Metering(metering) => {
                self.metering.get_or_insert(metering);
            }
            Fact::Region(region) => {
                if let Ok(id) = u16::try_from(region.id) {
                    self.regions.entry(RegionId(id)).or_insert((region.name, at));
                }
            }
            Fact::Tenant(fact) => {
                let tenant = TenantId(fact.id);
                self.tenants.entry(tenant).or_insert(fact.name);
                if fact.deleted {
                    let its = self.living.range((tenant, StreamId(0))..=(tenant, StreamId(u64::MAX)));
                    for (tenant, stream) in its.copied().collect::<Vec<_>>() {
                        self.live(at, tenant, stream, true);
                    }
                }
            }
            Fact::Stream(fact) => {
                self.streams.entry(StreamId(fact.id)).or_insert(fact.name);
                self.live(at, TenantId(fact.tenant), StreamId(fact.id), fact.deleted);
            }
            Fact::Organisation(organisation) => self.organisations.put(at, organisation),
            Fact::OrganisationDeleted(id) => self.organisations.delete(at, id),
            Fact::RateCard(row) => {
                let card = Card::parse(&row.text).map(Arc::new);
                self.cards.entry(row.name.clone()).or_default().push(CardVersion { row, card });
            }
            Fact::Invoice(invoice) => {
                if let (v1::invoice::Kind::Invoice, Ok(month)) = (invoice.kind(), invoice.month.parse()) {
                    let at = at.max(Timestamp(invoice.sealed_at_ms));
                    self.organisations.seal(at, invoice.organisation_id, month);
                }
                let invoice = Arc::new(invoice);
                self.invoice_by_number.insert(invoice.number.clone(), self.invoices.len());
                self.invoices_by_organisation
                    .entry(invoice.organisation_id)
                    .or_default()
                    .push(invoice.clone());
                self.invoices.push(invoice);
            }
        }
    }

    fn live(&mut self, at: Timestamp, tenant: TenantId, stream: StreamId, deleted: bool) {
        if deleted {
            self.living.remove(&(tenant, stream));
        } else {
            self.living.insert((tenant, stream));
        }
        self.lives.push((
            self.through,
            v1::StreamLife { tenant: tenant.0, stream: stream.0, at_ms: at.0, deleted },
        ));
    }
}
