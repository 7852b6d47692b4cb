//! The placement state and its read accessors.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{ClusterUuid, DiskUuid, Lane, NodeId, Offset, ShardId};

use super::rows::{NodeRow, NodeState, RegionInfo, ShardRow, SkippedTransaction};
use crate::zones::Zones;

/// The placement of a region. It is small, with one row per node and one per shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Placement {
    pub(crate) region_info: Option<RegionInfo>,
    pub(crate) nodes: BTreeMap<NodeId, NodeRow>,
    pub(crate) zones: Zones,
    /// The ids of removed nodes. They are never accepted again, because a returning node may store data that the region
    /// abandoned.
    pub(crate) removed_nodes: BTreeSet<NodeId>,
    pub(crate) removed_disks: BTreeSet<DiskUuid>,
    pub(crate) shards: BTreeMap<ShardId, ShardRow>,
    /// Skipped transactions, by lane and first offset.
    pub(crate) skipped_transactions: BTreeMap<(Lane, Offset), SkippedTransaction>,
    /// Whether any transaction was ever skipped. It remains set after the last record is removed, because the Raft log
    /// may still contain changes that older builds cannot apply.
    pub(crate) has_ever_skipped_transactions: bool,
    pub(crate) is_balancing_paused: bool,
    /// Shards that an operator has moved, and whose replicas the balancer therefore leaves in place.
    pub(crate) pinned_shards: BTreeSet<ShardId>,
}

impl Placement {
    /// The region's identity and replication factor. `None` before the region is bootstrapped.
    pub fn region_info(&self) -> Option<RegionInfo> {
        self.region_info
    }

    /// The cluster's UUID. `None` before the region is bootstrapped.
    pub fn cluster(&self) -> Option<ClusterUuid> {
        self.region_info.map(|info| info.cluster)
    }

    /// The replication factor, or 0 before the region is bootstrapped.
    pub fn replication_factor(&self) -> usize {
        self.region_info.map_or(0, |info| usize::from(info.replication_factor))
    }

    pub fn node(&self, id: NodeId) -> Option<&NodeRow> {
        self.nodes.get(&id)
    }

    /// Iterates over nodes in id order.
    pub fn nodes(&self) -> impl Iterator<Item = (NodeId, &NodeRow)> {
        self.nodes.iter().map(|(id, row)| (*id, row))
    }

    pub fn zones(&self) -> &Zones {
        &self.zones
    }

    /// Whether the node exists and is not draining.
    pub fn is_node_active(&self, id: NodeId) -> bool {
        self.node(id).is_some_and(|row| row.state == NodeState::Active)
    }

    /// Whether the node was permanently removed.
    pub fn is_node_removed(&self, id: NodeId) -> bool {
        self.removed_nodes.contains(&id)
    }

    /// Whether the disk belonged to a permanently removed node.
    pub fn is_removed_disk(&self, disk: DiskUuid) -> bool {
        self.removed_disks.contains(&disk)
    }

    pub fn shard(&self, id: ShardId) -> Option<&ShardRow> {
        self.shards.get(&id)
    }

    /// Iterates over shards in id order.
    pub fn shards(&self) -> impl Iterator<Item = (ShardId, &ShardRow)> {
        self.shards.iter().map(|(id, row)| (*id, row))
    }
}
