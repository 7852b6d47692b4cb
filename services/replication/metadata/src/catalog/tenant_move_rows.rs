//! The state of tenant moves, which take a tenant's groups, queues and transactions from the regions' default shards
//! to a shard set of the tenant's own. See docs/internals/tenant-moves.md.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{NodeId, Origin, RegionName, ShardId, ShardRange, TenantId};
use meridian_wire::v1;
pub use meridian_wire::v1::catalog_tenant_move::Phase as TenantMovePhase;

use super::error::CatalogError;
use super::shard_set_wire::{region_names_from_wire, shard_range_from_wire, shard_range_to_wire};
use super::state::Catalog;

/// The pending first restriction of a tenant that has streams.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TenantMove {
    pub tenant: TenantId,
    /// The regions that the tenant is restricted to once its state has moved.
    pub regions: BTreeSet<RegionName>,
    pub target: ShardRange,
    pub phase: TenantMovePhase,
    /// Identifies this run of the phase. Increases over all moves.
    pub step: u64,
    pub confirmed_nodes: BTreeSet<NodeId>,
    pub abandoned_copies: u32,
    /// Why the restriction cannot be applied, or empty.
    pub blocked_by: String,
    /// The origins that could write when the step began.
    pub(super) writers: Vec<v1::Origin>,
    /// The number of the last shard restore before the step.
    pub(super) last_shard_restore: u32,
}

impl TenantMove {
    /// Returns a command for the current step that reports nothing.
    pub fn command(&self) -> v1::CatalogAdvanceTenantMove {
        v1::CatalogAdvanceTenantMove { tenant_id: self.tenant.0, step: self.step, ..Default::default() }
    }

    /// Returns the shards, of all regions, whose leaders have a part in the current step.
    pub fn shards_of_step(&self, catalog: &Catalog) -> Vec<ShardId> {
        let sets = match self.phase {
            TenantMovePhase::Preparing => vec![Some(self.target)],
            TenantMovePhase::Copying => vec![None, Some(self.target)],
            TenantMovePhase::Purging => vec![None],
            _ => Vec::new(),
        };
        let mut shards = Vec::new();
        for origin in catalog.event_storing_regions().map(|region| region.origin()) {
            let ranges = sets.iter().filter_map(|set| catalog.shard_range(origin, *set));
            shards.extend(ranges.flat_map(ShardRange::iter).map(|no| ShardId { origin, no }));
        }
        shards
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TenantMoves {
    pub pending: BTreeMap<TenantId, TenantMove>,
    /// For each tenant that has switched, the origins that had ended by then. Their state stays in the default shards.
    pub unmoved_origins: BTreeMap<TenantId, Vec<v1::Origin>>,
    pub coordinator_generation: u64,
    pub last_step: u64,
}

impl Catalog {
    pub fn tenant_move(&self, tenant: TenantId) -> Option<&TenantMove> {
        self.shard_sets.tenant_moves.pending.get(&tenant)
    }

    pub fn tenant_moves(&self) -> impl Iterator<Item = &TenantMove> {
        self.shard_sets.tenant_moves.pending.values()
    }

    /// Returns the move that the nodes work on. There is at most one, because each shard has one fence row.
    pub fn active_tenant_move(&self) -> Option<&TenantMove> {
        self.tenant_moves()
            .find(|row| !matches!(row.phase, TenantMovePhase::Queued | TenantMovePhase::Restricting))
    }

    /// Increases whenever a copy of a tenant's state begins or ends. Coordinators then reload their state.
    pub fn coordinator_generation(&self) -> u64 {
        self.shard_sets.tenant_moves.coordinator_generation
    }

    /// Whether the leader of `shard` may serve the tenant's groups called `name`.
    pub fn may_coordinate(&self, shard: ShardId, tenant: TenantId, name: &str) -> bool {
        self.tenant_move(tenant).is_none_or(|row| row.phase != TenantMovePhase::Copying)
            && !self.has_unused_copy(shard, tenant, name)
    }

    /// Whether any rows that `shard` has of the groups called `name` are a tenant move's staged or replaced copy.
    pub fn has_unused_copy(&self, shard: ShardId, tenant: TenantId, name: &str) -> bool {
        (shard.no.is_in_set() || self.shard_sets.tenant_moves.unmoved_origins.contains_key(&tenant))
            && self.shard_of_group(shard.origin, tenant, name) != Some(shard)
    }

    /// Returns the shard set that has the state which `origin` wrote for a tenant. `None` for the default shards.
    pub(super) fn group_state_set(&self, origin: Origin, tenant: TenantId) -> Option<ShardRange> {
        let unmoved = self.shard_sets.tenant_moves.unmoved_origins.get(&tenant);
        let has_moved = unmoved.is_none_or(|origins| !origins.contains(&origin.into()));
        self.tenant(tenant)?.shard_set_shards.filter(|_| has_moved)
    }
}

impl TenantMoves {
    pub(super) fn to_wire(&self) -> Option<v1::CatalogTenantMoves> {
        let pending = self.pending.values().map(|row| v1::CatalogTenantMove {
            tenant_id: row.tenant.0,
            regions: row.regions.iter().map(ToString::to_string).collect(),
            target: Some(shard_range_to_wire(row.target)),
            phase: row.phase.into(),
            step: row.step,
            confirmed_nodes: row.confirmed_nodes.iter().map(|node| node.0).collect(),
            abandoned_copies: row.abandoned_copies,
            blocked_by: row.blocked_by.clone(),
            writers: row.writers.clone(),
            last_shard_restore: row.last_shard_restore,
        });
        let moved = self.unmoved_origins.iter().map(|(tenant, origins)| v1::CatalogMovedTenant {
            tenant_id: tenant.0,
            unmoved_origins: origins.clone(),
        });
        (self.last_step > 0).then(|| v1::CatalogTenantMoves {
            pending: pending.collect(),
            moved: moved.collect(),
            coordinator_generation: self.coordinator_generation,
            last_step: self.last_step,
        })
    }

    pub(super) fn from_wire(wire: v1::CatalogTenantMoves) -> Result<Self, CatalogError> {
        let mut pending = BTreeMap::new();
        for row in wire.pending {
            let row = TenantMove {
                tenant: TenantId(row.tenant_id),
                phase: row.phase(),
                regions: region_names_from_wire(row.regions)?,
                target: shard_range_from_wire(row.target.unwrap_or_default())?,
                step: row.step,
                confirmed_nodes: row.confirmed_nodes.into_iter().map(NodeId).collect(),
                abandoned_copies: row.abandoned_copies,
                blocked_by: row.blocked_by,
                writers: row.writers,
                last_shard_restore: row.last_shard_restore,
            };
            pending.insert(row.tenant, row);
        }
        Ok(Self {
            pending,
            unmoved_origins: wire
                .moved
                .into_iter()
                .map(|row| (TenantId(row.tenant_id), row.unmoved_origins))
                .collect(),
            coordinator_generation: wire.coordinator_generation,
            last_step: wire.last_step,
        })
    }
}
