//! The state of tenant moves, which take a tenant's groups, queues and transactions from the regions' default shards
//! to a shard set of the tenant's own. See docs/internals/tenant-moves.md.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{NodeId, RegionName, ShardRange, TenantId};
use meridian_wire::v1;
pub use meridian_wire::v1::catalog_tenant_move::Phase as TenantMovePhase;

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
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TenantMoves {
    pub pending: BTreeMap<TenantId, TenantMove>,
    /// For each tenant that has switched, the origins that had ended by then. Their state stays in the default shards.
    pub unmoved_origins: BTreeMap<TenantId, Vec<v1::Origin>>,
    pub coordinator_generation: u64,
    pub last_step: u64,
}
