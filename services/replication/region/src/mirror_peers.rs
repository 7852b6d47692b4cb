//! Answers the mirror server's questions about this region and its peers.

use std::sync::Arc;

use meridian_mirror::{DurableMark, HistoryLimit, KnownSchemas, RegionPeers};
use meridian_types::{NodeId, RegionName, ShardId};

use crate::region::{Region, durable_mark_to_wire};

impl RegionPeers for Region {
    fn schemas(&self) -> Option<Arc<dyn KnownSchemas>> {
        Some(self.0.mirrored_schemas.get()?.clone())
    }

    fn share_durable_mark(&self, shard: ShardId, region: &RegionName, mark: DurableMark) {
        self.0.broadcast(&durable_mark_to_wire(shard, region, mark));
    }

    fn is_placed_elsewhere(&self, shard: ShardId) -> bool {
        let (state, local_node) = (self.0.placement.state(), self.0.identity.node);
        state.shard(shard).is_some_and(|row| !row.is_voter(local_node) && row.learner != Some(local_node))
    }

    fn replica_nodes(&self, shard: ShardId) -> Vec<NodeId> {
        let (state, local_node) = (self.0.placement.state(), self.0.identity.node);
        let mut other_voters = state.shard(shard).map(|row| row.voters()).unwrap_or_default();
        other_voters.retain(|node| *node != local_node);
        // Omit unresponsive nodes, so that links from other regions do not dial them, unless no replica is responsive.
        if other_voters.iter().any(|node| self.is_responsive(*node)) {
            other_voters.retain(|node| self.is_responsive(*node));
        }
        other_voters
    }

    fn is_up_to_date(&self, shard: ShardId) -> bool {
        self.has_all_acked_frames(shard)
    }

    fn may_send(&self, region: &RegionName, shard: ShardId) -> bool {
        self.0.shard_catalog.may_store(region, shard)
    }

    fn is_joining(&self, region: &RegionName) -> bool {
        self.0.shard_catalog.is_joining(region)
    }

    fn history_limit(&self, region: &RegionName) -> Option<HistoryLimit> {
        self.0.shard_catalog.history_limit(region)
    }
}
