//! Queries about tenant moves: which shards may serve a tenant, and which shards and nodes take part in a move.

use std::collections::BTreeSet;

use meridian_types::feature_level::FeatureLevel;
use meridian_types::{NodeId, RegionId, RegionName, ShardId, ShardNo, ShardRange, TenantId};

use super::shard_set_rows::{ShardSetMembership, ShardSetOwner};
use super::shard_set_rules::{is_stored_nowhere, tenant_shard_set};
use super::state::Catalog;
use super::tenant_move_rows::{TenantMove, TenantMovePhase};

impl Catalog {
    pub fn tenant_move(&self, tenant: TenantId) -> Option<&TenantMove> {
        self.shard_sets.tenant_moves.pending.get(&tenant)
    }

    pub fn tenant_moves(&self) -> impl Iterator<Item = &TenantMove> {
        self.shard_sets.tenant_moves.pending.values()
    }

    /// Increases whenever any tenant's move begins a step or ends.
    pub fn last_tenant_move_step(&self) -> u64 {
        self.shard_sets.tenant_moves.last_step
    }

    /// Returns how often the tenant's state has switched to other shards.
    pub fn tenant_move_count(&self, tenant: TenantId) -> u32 {
        self.shard_sets.tenant_moves.moved.get(&tenant.0).map_or(0, |row| row.move_count)
    }

    /// Whether the tenant's state must move before it can get `regions`. No regions means all.
    pub fn tenant_needs_move(&self, tenant: TenantId, regions: &BTreeSet<RegionName>) -> bool {
        if !self.has_feature_level(FeatureLevel::V0_4) || tenant == TenantId::SYSTEM {
            return false;
        }
        match tenant_shard_set(self, tenant) {
            None => !regions.is_empty() && self.stream_count(tenant) > 0,
            Some(set) if is_stored_nowhere(self, set) => false,
            Some(set) if set.owner == ShardSetOwner::Pool => {
                BTreeSet::from_iter(self.tenant_regions(tenant).unwrap_or_default()) != *regions
            }
            Some(set) => self.event_storing_regions().any(|region| {
                self.must_erase_shard(region.id, set.id())
                    && (regions.is_empty() || regions.contains(&region.name))
            }),
        }
    }

    /// Whether the leader of `shard` may serve the tenant's groups called `name`.
    pub fn may_coordinate(&self, shard: ShardId, tenant: TenantId, name: &str) -> bool {
        self.tenant_move(tenant).is_none_or(|row| row.phase != TenantMovePhase::Copying)
            && !self.has_unused_copy(shard, tenant, name)
    }

    /// Whether any rows that `shard` has of the groups called `name` are a tenant move's staged or replaced copy.
    pub fn has_unused_copy(&self, shard: ShardId, tenant: TenantId, name: &str) -> bool {
        (self.tenant_move_count(tenant) > 0
            || self.has_staged_rows(shard.no)
            || self.must_erase_shard(shard.origin.region, shard.no))
            && self.shard_of_group(shard.origin, tenant, name) != Some(shard)
    }

    /// Whether the shard is the target of a tenant move that has not switched, so that its rows may be incomplete.
    pub fn has_staged_rows(&self, no: ShardNo) -> bool {
        self.tenant_moves().any(|row| !row.has_switched() && row.target.contains(no))
    }

    /// Whether a region that the tenant excludes has its old rows, in the logs of a restored or removed region.
    pub fn has_unerasable_group_state(&self, tenant: TenantId) -> bool {
        let Some(moved) = self.shard_sets.tenant_moves.moved.get(&tenant.0) else { return false };
        self.event_storing_regions().any(|region| {
            !self.is_active_region_of(tenant, region.id)
                && moved.unerased_sets.iter().any(|set| self.may_store_shard(region.id, ShardNo(*set as u16)))
        })
    }

    /// Whether a region's copies count for the tenant's failover domain. While the streams move, their shards can have
    /// regions that the tenant has lost, and lack those that it has gained.
    pub fn counts_for_domain(&self, tenant: TenantId, region: RegionId) -> bool {
        let joining = self.shard_sets.tenant_moves.joining_regions.get(&tenant.0);
        self.is_active_region_of(tenant, region)
            && joining.is_none_or(|row| !row.regions.contains(&u32::from(region.0)))
    }

    fn is_active_region_of(&self, tenant: TenantId, region: RegionId) -> bool {
        tenant_shard_set(self, tenant)
            .is_none_or(|set| set.membership(region) == Some(ShardSetMembership::Active))
    }

    /// Returns the nodes that have not confirmed the move's current step.
    pub fn unconfirmed_nodes_of(&self, pending: &TenantMove) -> Vec<NodeId> {
        let nodes = self.nodes().filter(|node| pending.involves(self, node.region));
        nodes.map(|node| node.id).filter(|node| !pending.confirmed_nodes.contains(node)).collect()
    }
}

impl TenantMove {
    pub fn involves(&self, catalog: &Catalog, region: RegionId) -> bool {
        catalog.may_store_shard(region, ShardNo(self.target.first))
    }

    /// Returns the source's shards of all origins, including those that have ended.
    pub fn source_shards(&self, catalog: &Catalog) -> Vec<ShardId> {
        shards_of_all_origins(catalog, self.source)
    }

    /// Returns the shards, of all regions, whose fence rows complete the current step.
    pub fn shards_of_step(&self, catalog: &Catalog) -> Vec<ShardId> {
        let mut shards = match self.phase {
            TenantMovePhase::Preparing | TenantMovePhase::Copying => {
                shards_of_all_origins(catalog, Some(self.target))
            }
            TenantMovePhase::Purging => self.source_shards(catalog),
            _ => Vec::new(),
        };
        shards.retain(|shard| !catalog.shard_has_ended(*shard));
        shards
    }
}

fn shards_of_all_origins(catalog: &Catalog, set: Option<ShardRange>) -> Vec<ShardId> {
    let mut shards = Vec::new();
    for origin in catalog.regions().flat_map(|region| region.origins()) {
        let numbers = catalog.shard_range(origin, set).into_iter().flat_map(ShardRange::iter);
        shards.extend(numbers.map(|no| ShardId { origin, no }));
    }
    shards
}
