//! The stored form of shard sets.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use meridian_types::{NodeId, Priority, RegionId, ShardNo, ShardRange, StreamId, TenantId};
use rpds::RedBlackTreeMapSync;

use super::tenant_move_rows::TenantMoves;

/// The state of a region in a shard set. A region that has started erasing cannot rejoin the set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShardSetMembership {
    Active,
    /// The region rejects publishes, and waits until the active regions have its events.
    Draining,
    Erasing,
    Erased,
}

impl ShardSetMembership {
    /// Whether the region may store the set's events.
    pub const fn may_store_events(self) -> bool {
        matches!(self, Self::Active | Self::Draining)
    }
}

/// The streams or tenant that use a shard set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ShardSetOwner {
    /// The set belongs to one stream with its own regions or priority. The list has that stream first, and then its
    /// dead-letter streams.
    Streams(Vec<StreamId>),
    /// The set belongs to a restricted tenant. It stores the tenant's group state, and the tenant's streams that have
    /// no set of their own.
    Tenant(TenantId),
    /// The set is shared by the streams that were created while it was the default, from `min_stream_id` on, and by
    /// those that have moved there.
    Shared { min_stream_id: StreamId },
    /// The set is shared by any streams and tenants that need its regions and priority, which therefore never change.
    Pool,
    /// The set is shared by a restricted tenant's streams of one priority. Its regions change with the tenant's.
    TenantPool(TenantId),
    /// The set is unused. Its row is removed once every region has erased it.
    Retired,
}

/// Shards that are stored in the same regions, with the same priority.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardSetRow {
    pub shards: ShardRange,
    /// Each region's membership in the set, or `None` if all regions store the set. Entries of regions that were
    /// removed from the cluster no longer change.
    pub regions: Option<BTreeMap<RegionId, ShardSetMembership>>,
    pub priority: Priority,
    pub owner: ShardSetOwner,
    /// Increases when a region joins the set or starts to leave it.
    pub version: u64,
    /// The nodes that have finished erasing this set, in the regions that are still erasing it.
    pub nodes_done_erasing: BTreeSet<NodeId>,
    /// The nodes that could not erase the set, because a volume file is corrupt. Some may have been removed since.
    pub nodes_with_corrupt_volume: BTreeSet<NodeId>,
}

impl ShardSetRow {
    /// The number of the set's first shard, which identifies the set.
    pub const fn id(&self) -> ShardNo {
        ShardNo(self.shards.first)
    }

    /// Returns the region's state. `None` if the region never stored the set.
    pub fn membership(&self, region: RegionId) -> Option<ShardSetMembership> {
        self.regions
            .as_ref()
            .map_or(Some(ShardSetMembership::Active), |regions| regions.get(&region).copied())
    }

    /// Whether the set's regions change with those of a tenant.
    pub const fn follows_tenant(&self) -> bool {
        matches!(self.owner, ShardSetOwner::Tenant(_) | ShardSetOwner::TenantPool(_))
    }

    /// Whether the set's shards exist for the origins of `region`.
    pub fn has_lanes_of(&self, region: RegionId) -> bool {
        self.owner != ShardSetOwner::Retired && self.membership(region).is_some()
    }
}

/// All shard sets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ShardSets {
    pub rows: RedBlackTreeMapSync<ShardNo, Arc<ShardSetRow>>,
    /// How many shard numbers have been allocated to shard sets. Shard numbers are never reused.
    pub allocated_shard_count: u16,
    /// The shards for new streams. `None` if these are the regions' own shards.
    pub default_shards: Option<ShardRange>,
    pub tenant_moves: Arc<TenantMoves>,
}
