//! Starts usage metering for billing. Creates the usage stream, and records changes to regions, tenants and streams as
//! billing facts to publish there.

use std::sync::Arc;

use meridian_access::USAGE_STREAM_NAME;
use meridian_types::settings::{MaxMessageBytes, MeteringWindow, Setting};
use meridian_types::{NodeId, RegionId, ShardNo, StreamId, TenantId, Timestamp};
use meridian_wire::v1;
use meridian_wire::v1::billing_fact::Fact;
use rpds::RedBlackTreeMapSync;

use super::MAX_BILLING_COMMAND_BYTES;
use super::billing::{BillingState, MeteringStart};
use super::error::{CatalogError, malformed_error};
use super::region_state::RegionState;
use super::rows::{NodeRow, RegionRow, StreamRow, StreamSettings, TenantRow};
use super::shard_set_rows::{ShardSetOwner, ShardSetRow};
use super::state::Catalog;

/// The default and maximum length of a usage window.
pub const HOUR_MS: u64 = 3_600_000;

/// Size limit of a usage stream event: one billing command plus its envelope.
const MAX_USAGE_EVENT_BYTES: usize = MAX_BILLING_COMMAND_BYTES + 1024 * 1024;

/// Creates the usage stream and records the existing regions, tenants, streams and rate cards in it. Returns false if
/// metering had already started.
pub(super) fn start_metering(
    catalog: &mut Catalog,
    window_ms: u64,
    now: Timestamp,
) -> Result<bool, CatalogError> {
    let window = MeteringWindow::from_millis(window_ms)
        .map_err(|expected| malformed_error(format!("invalid usage window of {window_ms} ms: {expected}")))?;
    if catalog.billing.metering_start.is_some() {
        return Ok(false);
    }
    let mut settings = StreamSettings::default();
    MaxMessageBytes(MAX_USAGE_EVENT_BYTES as u64).set(&mut settings.labels);
    // Store the metering window's length as a stream label. Backups can then read it without calling `GetMetering`,
    // which makes a node read all usage.
    window.set(&mut settings.labels);
    catalog.create_system_stream(USAGE_STREAM_NAME, settings, now)?;
    let metering = v1::Metering { since_ms: now.0, window_ms };
    let initial_incarnations = catalog.regions().map(|region| (region.id, region.incarnation)).collect();
    let first_metered_stream = StreamId(catalog.next_stream_id);
    catalog.billing.metering_start =
        Some(Arc::new(MeteringStart { settings: metering, first_metered_stream, initial_incarnations }));

    catalog.billing.record_fact(Fact::Metering(metering), now);
    let region_facts = catalog.regions().flat_map(|region| {
        let removal = (region.state == RegionState::Removed).then(|| Fact::RegionRemoved(region.id.0.into()));
        std::iter::once(region_fact(region)).chain(removal)
    });
    for fact in region_facts.collect::<Vec<_>>() {
        catalog.billing.record_fact(fact, now);
    }
    for tenant in catalog.tenants.values() {
        catalog.billing.record_tenant_fact(tenant, LifecycleChange::Created, now);
    }
    for stream in catalog.streams.clone().values() {
        record_stream_creation(catalog, stream, now);
    }
    for row in catalog.billing.rate_cards.clone().values() {
        catalog.billing.record_fact(Fact::RateCard(v1::RateCard::clone(&row.card)), now);
    }
    Ok(true)
}

fn region_fact(region: &RegionRow) -> Fact {
    Fact::Region(v1::RegionFact { id: region.id.0.into(), name: region.name.to_string() })
}

/// Returns the ids of the regions that store a shard set. Empty if all regions do.
fn regions_storing_shard_set(set: &ShardSetRow) -> Vec<u32> {
    let members = set.regions.iter().flatten().filter(|(_, membership)| membership.may_store_events());
    members.map(|(region, _)| region.0.into()).collect()
}

fn stream_regions_fact(stream: &StreamRow, regions: Vec<u32>) -> Fact {
    Fact::StreamRegions(v1::StreamRegionsFact { id: stream.id.0, tenant: stream.tenant.0, regions })
}

/// Records a stream's creation, preceded by its regions if the stream is restricted.
pub(super) fn record_stream_creation(catalog: &mut Catalog, stream: &StreamRow, now: Timestamp) {
    let regions = catalog.shard_set_of(stream).map(|set| regions_storing_shard_set(set)).unwrap_or_default();
    if !regions.is_empty() {
        catalog.billing.record_fact(stream_regions_fact(stream, regions), now);
    }
    catalog.billing.record_stream_fact(stream, LifecycleChange::Created, now);
}

/// Records a stream's regions, if its move has changed them.
pub(super) fn record_stream_move(catalog: &mut Catalog, old: &StreamRow, new: &StreamRow, now: Timestamp) {
    let [before, after] = [old, new]
        .map(|row| catalog.shard_set_of(row).map(|set| regions_storing_shard_set(set)).unwrap_or_default());
    if before != after {
        catalog.billing.record_fact(stream_regions_fact(new, after), now);
    }
}

/// The regions, nodes and shard sets before a command. Many commands can change where streams are stored, so the
/// billing facts for these changes are derived by comparison.
pub(super) struct TopologySnapshot {
    regions: RedBlackTreeMapSync<RegionId, Arc<RegionRow>>,
    nodes: RedBlackTreeMapSync<NodeId, Arc<NodeRow>>,
    shard_sets: RedBlackTreeMapSync<ShardNo, Arc<ShardSetRow>>,
}

impl TopologySnapshot {
    /// Captures the catalog's regions, nodes and shard sets. Returns `None` if metering has not started.
    pub(super) fn take(catalog: &Catalog) -> Option<Self> {
        catalog.billing.metering_start.is_some().then(|| Self {
            regions: catalog.regions.clone(),
            nodes: catalog.nodes.clone(),
            shard_sets: catalog.shard_sets.rows.clone(),
        })
    }

    /// Records a billing fact for each change since this snapshot.
    pub(super) fn record_facts_for_changes(self, catalog: &mut Catalog, now: Timestamp) {
        let mut facts = Vec::new();
        for region in catalog.regions() {
            let is_member = |node: &Arc<NodeRow>| node.region == region.id;
            let previous_state = self.regions.get(&region.id).map(|row| row.state);
            match region.state {
                // Meter an added region from when it has its first node, because it cannot store streams before that.
                RegionState::Joining
                    if !self.nodes.values().any(is_member) && catalog.nodes().any(is_member) =>
                {
                    facts.push(region_fact(region));
                }
                RegionState::Removed if previous_state != Some(RegionState::Removed) => {
                    facts.push(Fact::RegionRemoved(region.id.0.into()));
                }
                _ => {}
            }
        }
        for set in catalog.shard_sets() {
            let Some(previous) =
                self.shard_sets.get(&set.id()).filter(|previous| !Arc::ptr_eq(previous, set))
            else {
                continue;
            };
            let regions = regions_storing_shard_set(set);
            if regions != regions_storing_shard_set(previous) {
                let streams = streams_in_shard_set(catalog, set).into_iter();
                facts.extend(streams.map(|stream| stream_regions_fact(stream, regions.clone())));
            }
        }
        for fact in facts {
            catalog.billing.record_fact(fact, now);
        }
    }
}

/// Returns the streams in a shard set. Empty for a shared or retired set, because only other sets can change their
/// regions.
fn streams_in_shard_set<'a>(catalog: &'a Catalog, set: &ShardSetRow) -> Vec<&'a Arc<StreamRow>> {
    match &set.owner {
        ShardSetOwner::Streams(ids) => ids
            .iter()
            .filter_map(|id| catalog.stream(*id))
            .filter(|stream| stream.shard_set_shards == Some(set.shards))
            .collect(),
        ShardSetOwner::Tenant(tenant) | ShardSetOwner::TenantPool(tenant) => catalog
            .streams_of(*tenant, None)
            .filter(|stream| stream.shard_set_shards == Some(set.shards))
            .collect(),
        ShardSetOwner::Shared { .. } | ShardSetOwner::Pool | ShardSetOwner::Retired => Vec::new(),
    }
}

/// Whether a billing fact reports the creation or the deletion of a tenant or stream.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LifecycleChange {
    Created,
    Deleted,
}

/// Records the creation and deletion of tenants and streams for billing. Skips the system tenant, which is never
/// metered.
impl BillingState {
    pub(super) fn record_tenant_fact(
        &mut self,
        tenant: &TenantRow,
        lifecycle: LifecycleChange,
        now: Timestamp,
    ) {
        if tenant.id != TenantId::SYSTEM {
            let (name, deleted) = (tenant.name.to_string(), lifecycle == LifecycleChange::Deleted);
            self.record_fact(Fact::Tenant(v1::TenantFact { id: tenant.id.0, name, deleted }), now);
        }
    }

    pub(super) fn record_stream_fact(
        &mut self,
        stream: &StreamRow,
        lifecycle: LifecycleChange,
        now: Timestamp,
    ) {
        if stream.tenant != TenantId::SYSTEM {
            let (name, deleted) = (stream.name.to_string(), lifecycle == LifecycleChange::Deleted);
            let fact = v1::StreamFact { id: stream.id.0, tenant: stream.tenant.0, name, deleted };
            self.record_fact(Fact::Stream(fact), now);
        }
    }
}
