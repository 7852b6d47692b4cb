//! The state of tenant moves, which take a tenant's groups, queues and transactions to a new shard set of the tenant's
//! own. See docs/internals/tenant-moves.md.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{NodeId, RegionName, Seq, ShardId, ShardNo, ShardRange, TenantId};
use meridian_wire::v1;
pub use meridian_wire::v1::catalog_tenant_move::Phase as TenantMovePhase;

/// A pending change of a tenant's regions that its current shards cannot follow.
#[derive(Clone, Debug, PartialEq)]
pub struct TenantMove {
    pub tenant: TenantId,
    /// The regions that the tenant gets once its state has moved. Empty means all.
    pub regions: BTreeSet<RegionName>,
    /// `None` for the regions' default shards.
    pub source: Option<ShardRange>,
    /// Has the source's active regions until the move ends.
    pub target: ShardRange,
    pub phase: TenantMovePhase,
    /// Identifies this run of the phase. Increases over all moves.
    pub step: u64,
    pub confirmed_nodes: BTreeSet<NodeId>,
    pub abandoned_copies: u32,
    /// Why the move cannot continue, or empty.
    pub blocked_by: String,
    /// The step is void once these have changed.
    pub(super) logs: v1::CatalogTenantLogs,
    /// For each target shard, a seq that covers the copy of this step.
    pub(super) copy_ends: BTreeMap<ShardId, Seq>,
}

impl TenantMove {
    /// Returns a command for the current step that reports nothing.
    pub fn command(&self) -> v1::CatalogAdvanceTenantMove {
        v1::CatalogAdvanceTenantMove { tenant_id: self.tenant.0, step: self.step, ..Default::default() }
    }

    /// Whether the target has the tenant's current state.
    pub fn has_switched(&self) -> bool {
        !matches!(self.phase, TenantMovePhase::Preparing | TenantMovePhase::Copying)
    }

    pub(super) fn first_source_shard(&self) -> ShardNo {
        ShardNo(self.source.map_or(0, |shards| shards.first))
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct TenantMoves {
    pub pending: BTreeMap<TenantId, TenantMove>,
    /// By tenant ID.
    pub moved: BTreeMap<u32, v1::CatalogMovedTenant>,
    /// By tenant ID, for the failover domains that have such regions.
    pub joining_regions: BTreeMap<u32, v1::CatalogJoiningRegions>,
    pub last_step: u64,
}

impl Eq for TenantMoves {}
