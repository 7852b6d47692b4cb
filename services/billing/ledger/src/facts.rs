//! Keeps the ledger's history of regions, tenants, streams, organisations, rate cards and invoices. The catalog reports
//! each change as a numbered *fact*. Facts are applied in number order, whichever lane delivers them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use meridian_rating::{Day, RateCard, RateCardError};
use meridian_types::{RegionId, StreamId, TenantId, Timestamp};
use meridian_wire::v1;
use meridian_wire::v1::billing_fact::Fact;

use crate::archive::LedgerArchive;
use crate::codec::{LedgerDecoder, Persist, persist_struct};
use crate::invoices::StoredInvoice;
use crate::organisations::{OrganisationHistory, Organisations};

/// One version of a rate card.
#[derive(Clone, Debug, PartialEq)]
pub struct RateCardVersion {
    /// The card as stored in the catalog.
    pub catalog_row: v1::RateCard,
    /// The parsed card, or an error if this release cannot read it.
    pub parsed_card: Result<Arc<RateCard>, RateCardError>,
}

impl RateCardVersion {
    fn parse(catalog_row: v1::RateCard) -> Self {
        Self { parsed_card: RateCard::parse(&catalog_row.text).map(Arc::new), catalog_row }
    }
}

#[derive(Clone, Debug, PartialEq)]
struct RegionHistory {
    name: String,
    metered_since: Timestamp,
    /// The number of the fact that started the region's metering.
    metering_start_fact_number: u64,
    is_removed: bool,
}

/// The start or end of a stream's existence in one or all regions.
#[derive(Clone, Debug, PartialEq)]
struct StreamLifecycleEvent {
    fact_number: u64,
    /// The region in which the stream was created or deleted. `None` means all regions or, for a creation, all regions
    /// that were metered at the time.
    region: Option<RegionId>,
    creation_or_deletion: v1::StreamLife,
}

/// The history built from billing facts: region, tenant and stream names, organisations, rate cards and invoices.
/// Includes deleted ones.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct BillingHistory {
    last_applied_fact_number: u64,
    /// Billing facts that arrived out of order, by number. They are applied once all earlier facts have arrived.
    pending_facts: BTreeMap<u64, v1::BillingFact>,
    metering_config: Option<v1::Metering>,
    regions: BTreeMap<RegionId, RegionHistory>,
    tenant_names: BTreeMap<TenantId, String>,
    stream_names: BTreeMap<StreamId, String>,
    live_streams: BTreeSet<(TenantId, StreamId)>,
    /// The regions of each live stream that is not stored in all regions.
    stream_regions: BTreeMap<StreamId, BTreeSet<RegionId>>,
    /// The regions that each live stream has left, and how often it has returned to one.
    departures: BTreeMap<StreamId, (BTreeSet<RegionId>, u32)>,
    /// Stream creations and deletions, in the order of their facts.
    lifecycle_events: Vec<StreamLifecycleEvent>,
    organisations: Organisations,
    rate_cards: BTreeMap<String, Vec<RateCardVersion>>,
    invoices: Vec<StoredInvoice>,
    invoice_index_by_number: BTreeMap<String, usize>,
    invoice_indexes_by_organisation: BTreeMap<u64, Vec<usize>>,
}

impl BillingHistory {
    /// Returns the number of the last applied billing fact. All earlier ones are applied too.
    pub fn last_applied_fact_number(&self) -> u64 {
        self.last_applied_fact_number
    }

    /// Returns when metering started and the length of its usage windows.
    pub fn metering_config(&self) -> Option<&v1::Metering> {
        self.metering_config.as_ref()
    }

    /// Returns all regions, including removed ones, ordered by id.
    pub fn regions(&self) -> impl Iterator<Item = (RegionId, &str)> {
        self.regions.iter().map(|(id, region)| (*id, region.name.as_str()))
    }

    /// Whether the region was removed from the cluster.
    pub fn is_region_removed(&self, region: RegionId) -> bool {
        self.regions.get(&region).is_some_and(|region| region.is_removed)
    }

    pub fn region_name(&self, region: RegionId) -> Option<&str> {
        self.regions.get(&region).map(|region| region.name.as_str())
    }

    /// Returns a tenant's name. A deleted tenant may share its name with a newer one.
    pub fn tenant_name(&self, tenant: TenantId) -> Option<&str> {
        self.tenant_names.get(&tenant).map(String::as_str)
    }

    /// Returns a stream's name, without the tenant prefix.
    pub fn stream_name(&self, stream: StreamId) -> Option<&str> {
        self.stream_names.get(&stream).map(String::as_str)
    }

    /// Returns a region's name, or `#ID` if it is not known yet.
    pub fn region_display_name(&self, region: RegionId) -> String {
        self.region_name(region).map_or_else(|| format!("#{region}"), str::to_owned)
    }

    /// Returns a tenant's name, or `#ID` if it is not known yet.
    pub fn tenant_display_name(&self, tenant: TenantId) -> String {
        self.tenant_name(tenant).map_or_else(|| format!("#{tenant}"), str::to_owned)
    }

    /// Returns a stream's name, or `#ID` if it is not known yet.
    pub fn stream_display_name(&self, stream: StreamId) -> String {
        self.stream_name(stream).map_or_else(|| format!("#{stream}"), str::to_owned)
    }

    /// Returns all organisations, including deleted ones, ordered by id.
    pub fn organisations(&self) -> impl Iterator<Item = &OrganisationHistory> {
        self.organisations.by_id.values()
    }

    /// Returns an organisation, even if it was deleted.
    pub fn organisation(&self, id: u64) -> Option<&OrganisationHistory> {
        self.organisations.by_id.get(&id)
    }

    /// Returns the newest organisation called `name`, even if it was deleted.
    pub fn find_organisation_by_name(&self, name: &str) -> Option<&OrganisationHistory> {
        self.organisation(*self.organisations.id_by_name.get(name)?)
    }

    /// Returns the id of the organisation that pays for the tenant's usage on `day`. That is the day's last owner,
    /// unless an earlier owner has already been invoiced for the day.
    pub fn billing_owner(&self, tenant: TenantId, day: Day) -> Option<u64> {
        self.organisations.tenant_owner_on_day(tenant, day)
    }

    /// Returns the newest version of a rate card, even if the card was deleted.
    pub fn latest_rate_card(&self, name: &str) -> Option<&RateCardVersion> {
        self.rate_cards.get(name)?.last()
    }

    /// Returns a specific version of a rate card.
    pub fn rate_card_version(&self, name: &str, version: u64) -> Option<&RateCardVersion> {
        self.rate_cards.get(name)?.iter().rev().find(|card| card.catalog_row.version == version)
    }

    /// All invoices and credit notes, in the order in which they were sealed.
    pub fn invoices(&self) -> &[StoredInvoice] {
        &self.invoices
    }

    /// Returns one organisation's invoices and credit notes, in the order in which they were sealed.
    pub fn invoices_of(&self, organisation: u64) -> Vec<Arc<v1::Invoice>> {
        let indexes = self.invoice_indexes_by_organisation.get(&organisation).into_iter().flatten();
        indexes.map(|index| self.invoices[*index].load()).collect()
    }

    /// An invoice or credit note, by its number.
    pub fn invoice(&self, number: &str) -> Option<Arc<v1::Invoice>> {
        self.invoices.get(self.invoice_index(number)?).map(StoredInvoice::load)
    }

    /// Returns the index of an invoice or credit note in [`Self::invoices`].
    pub fn invoice_index(&self, number: &str) -> Option<usize> {
        self.invoice_index_by_number.get(number).copied()
    }

    pub(crate) fn archive_invoices(&mut self, archive: &LedgerArchive) -> io::Result<()> {
        self.invoices.iter_mut().try_for_each(|invoice| invoice.move_to_archive(archive))
    }

    /// Whether the billing fact with this number has been received, even if it is not applied yet.
    pub(crate) fn has_received_fact(&self, number: u64) -> bool {
        number <= self.last_applied_fact_number || self.pending_facts.contains_key(&number)
    }

    pub(crate) fn region_metered_since(&self, region: RegionId) -> Option<Timestamp> {
        self.regions.get(&region).map(|region| region.metered_since)
    }

    /// Returns the stream creations and deletions in `region` that come after billing fact `number`. Each is paired
    /// with the number of the fact that recorded it.
    pub(crate) fn lifecycle_events_after(&self, region: RegionId, number: u64) -> Vec<(u64, v1::StreamLife)> {
        let first_fact =
            self.regions.get(&region).map_or(u64::MAX, |region| region.metering_start_fact_number);
        let applies = |event: &&StreamLifecycleEvent| match event.region {
            Some(event_region) => event_region == region,
            None => event.creation_or_deletion.deleted || event.fact_number > first_fact,
        };
        let start = self.lifecycle_events.partition_point(|event| event.fact_number <= number);
        self.lifecycle_events[start..]
            .iter()
            .filter(applies)
            .map(|event| (event.fact_number, event.creation_or_deletion))
            .collect()
    }

    pub(crate) fn receive_fact(&mut self, fact: v1::BillingFact) {
        if !self.has_received_fact(fact.number) {
            self.pending_facts.insert(fact.number, fact);
        }
        while let Some(next_fact) = self.pending_facts.remove(&(self.last_applied_fact_number + 1)) {
            self.last_applied_fact_number += 1;
            // Skip a billing fact of a kind that this release does not know. The fact's sequence number still counts
            // as applied.
            if let Some(fact) = next_fact.fact {
                self.apply(Timestamp(next_fact.at_ms), fact);
            }
        }
    }

    fn apply(&mut self, fact_time: Timestamp, fact: Fact) {
        match fact {
            Fact::Metering(metering) => {
                self.metering_config.get_or_insert(metering);
            }
            Fact::Region(region) => {
                if let Some(id) = parse_region_id(region.id).filter(|id| !self.regions.contains_key(id)) {
                    self.add_region(fact_time, id, region.name);
                }
            }
            Fact::RegionRemoved(id) => {
                if let Some(region) = parse_region_id(id).and_then(|id| self.regions.get_mut(&id)) {
                    region.is_removed = true;
                }
            }
            Fact::StreamRegions(fact) => self.set_stream_regions(fact_time, &fact),
            Fact::Tenant(fact) => {
                let tenant = TenantId(fact.id);
                self.tenant_names.entry(tenant).or_insert(fact.name);
                if fact.deleted {
                    let tenant_streams =
                        self.live_streams.range((tenant, StreamId(0))..=(tenant, StreamId(u64::MAX)));
                    for (tenant, stream) in tenant_streams.copied().collect::<Vec<_>>() {
                        self.record_stream_lifecycle(fact_time, tenant, stream, true);
                    }
                }
            }
            Fact::Stream(fact) => {
                self.stream_names.entry(StreamId(fact.id)).or_insert(fact.name);
                self.record_stream_lifecycle(
                    fact_time,
                    TenantId(fact.tenant),
                    StreamId(fact.id),
                    fact.deleted,
                );
            }
            Fact::Organisation(organisation) => self.organisations.put(fact_time, organisation),
            Fact::OrganisationDeleted(id) => self.organisations.delete(fact_time, id),
            Fact::RateCard(catalog_row) => {
                self.rate_cards
                    .entry(catalog_row.name.clone())
                    .or_default()
                    .push(RateCardVersion::parse(catalog_row));
            }
            Fact::Invoice(invoice) => {
                if let (v1::invoice::Kind::Invoice, Ok(month)) = (invoice.kind(), invoice.month.parse()) {
                    let fact_time = fact_time.max(Timestamp(invoice.sealed_at_ms));
                    self.organisations.record_sealed_month(fact_time, invoice.organisation_id, month);
                }
                self.invoice_index_by_number.insert(invoice.number.clone(), self.invoices.len());
                self.invoice_indexes_by_organisation
                    .entry(invoice.organisation_id)
                    .or_default()
                    .push(self.invoices.len());
                self.invoices.push(StoredInvoice::new(invoice));
            }
        }
    }

    /// Starts metering a region, and the existing streams that all regions store.
    fn add_region(&mut self, fact_time: Timestamp, id: RegionId, name: String) {
        let metering_start_fact_number = self.last_applied_fact_number;
        self.regions.insert(
            id,
            RegionHistory { name, metered_since: fact_time, metering_start_fact_number, is_removed: false },
        );
        let streams =
            self.live_streams.iter().filter(|(_, stream)| !self.stream_regions.contains_key(stream));
        for (tenant, stream) in streams.copied().collect::<Vec<_>>() {
            self.push_lifecycle_event(Some(id), fact_time, tenant, stream, false);
        }
    }

    /// Treats a stream as created in each region that joins it, and as deleted in each region that leaves it.
    fn set_stream_regions(&mut self, fact_time: Timestamp, fact: &v1::StreamRegionsFact) {
        let (tenant, stream) = (TenantId(fact.tenant), StreamId(fact.id));
        let all_regions: BTreeSet<RegionId> = self.regions.keys().copied().collect();
        let previous = self.stream_regions.remove(&stream).unwrap_or_else(|| all_regions.clone());
        let mut current: BTreeSet<RegionId> =
            fact.regions.iter().copied().filter_map(parse_region_id).collect();
        if current.is_empty() {
            current = all_regions;
        } else {
            self.stream_regions.insert(stream, current.clone());
        }
        if self.live_streams.contains(&(tenant, stream)) {
            for region in previous.symmetric_difference(&current) {
                let (departed, return_count) = self.departures.entry(stream).or_default();
                if previous.contains(region) {
                    departed.insert(*region);
                } else if departed.remove(region) {
                    *return_count += 1;
                }
                self.push_lifecycle_event(
                    Some(*region),
                    fact_time,
                    tenant,
                    stream,
                    previous.contains(region),
                );
            }
        }
    }

    fn record_stream_lifecycle(
        &mut self,
        fact_time: Timestamp,
        tenant: TenantId,
        stream: StreamId,
        deleted: bool,
    ) {
        if deleted {
            self.live_streams.remove(&(tenant, stream));
            self.stream_regions.remove(&stream);
        } else {
            self.live_streams.insert((tenant, stream));
        }
        match self.stream_regions.get(&stream).cloned() {
            Some(regions) => {
                for region in regions {
                    self.push_lifecycle_event(Some(region), fact_time, tenant, stream, deleted);
                }
            }
            None => self.push_lifecycle_event(None, fact_time, tenant, stream, deleted),
        }
        if deleted {
            self.departures.remove(&stream);
        }
    }

    fn push_lifecycle_event(
        &mut self,
        region: Option<RegionId>,
        fact_time: Timestamp,
        tenant: TenantId,
        stream: StreamId,
        deleted: bool,
    ) {
        let returns = self.departures.get(&stream).map_or(0, |(_, return_count)| *return_count);
        let creation_or_deletion =
            v1::StreamLife { tenant: tenant.0, stream: stream.0, at_ms: fact_time.0, deleted, returns };
        self.lifecycle_events.push(StreamLifecycleEvent {
            fact_number: self.last_applied_fact_number,
            region,
            creation_or_deletion,
        });
    }
}

fn parse_region_id(id: u32) -> Option<RegionId> {
    u16::try_from(id).ok().map(RegionId)
}

persist_struct!(RegionHistory { name, metered_since, metering_start_fact_number, is_removed });
persist_struct!(StreamLifecycleEvent { fact_number, region, creation_or_deletion });
persist_struct!(BillingHistory {
    last_applied_fact_number,
    pending_facts,
    metering_config,
    regions,
    tenant_names,
    stream_names,
    live_streams,
    stream_regions,
    lifecycle_events,
    organisations,
    rate_cards,
    invoices,
    invoice_index_by_number,
    invoice_indexes_by_organisation,
} since_format_3 { departures });

impl Persist for RateCardVersion {
    fn persist(&self, out: &mut Vec<u8>) {
        self.catalog_row.persist(out);
    }

    fn restore(input: &mut LedgerDecoder<'_>) -> Option<Self> {
        v1::RateCard::restore(input).map(Self::parse)
    }

    fn heap_bytes(&self) -> usize {
        self.catalog_row.heap_bytes()
    }
}
