//! Tells a region which shards it must store, based on the catalog.

use std::collections::BTreeMap;

use meridian_metadata::CatalogHandle;
use meridian_metadata::catalog::RegionState;
use meridian_mirror::HistoryLimit;
use meridian_types::{Incarnation, NodeId, Origin, RegionName, Seq, ShardId};

use crate::inputs::ShardCatalog;
use crate::sources::{history_limit, needs_whole_history};

/// A `ShardCatalog` that is backed by the cluster's catalog.
pub struct CatalogBackedShardCatalog {
    pub catalog: CatalogHandle,
    /// The region that this process serves. Held by name, because a node of an added region learns the region's id only
    /// when it receives the catalog.
    pub region: RegionName,
    /// The incarnation that this process serves.
    pub incarnation: Incarnation,
}

impl CatalogBackedShardCatalog {
    fn local_origin(&self) -> Origin {
        let region = self.catalog.state().region_by_name(&self.region).map(|region| region.id);
        Origin { region: region.unwrap_or_default(), incarnation: self.incarnation }
    }
}

impl ShardCatalog for CatalogBackedShardCatalog {
    fn desired_shards(&self) -> Vec<ShardId> {
        self.catalog.state().servable_shards(self.local_origin())
    }

    fn recovery_target_seqs(&self, shard: ShardId) -> Vec<(ShardId, Seq)> {
        let state = self.catalog.state();
        state.region(shard.origin.region).map(|region| region.recovery_targets(shard)).unwrap_or_default()
    }

    fn may_store(&self, region: &RegionName, shard: ShardId) -> bool {
        let state = self.catalog.state();
        state.region_by_name(region).is_some_and(|region| state.may_store_shard(region.id, shard.no))
    }

    fn is_joining(&self, region: &RegionName) -> bool {
        self.catalog.state().region_by_name(region).is_some_and(|region| region.state == RegionState::Joining)
    }

    fn history_limit(&self, region: &RegionName) -> Option<HistoryLimit> {
        let state = self.catalog.state();
        let limit = history_limit(state.region_by_name(region)?)?;
        let compact_only =
            state.compacted_or_tiered_streams().filter(|row| needs_whole_history(&state, row, region));
        Some(HistoryLimit { compact_only_streams: compact_only.map(|row| row.id).collect(), ..limit })
    }

    fn revision(&self) -> u64 {
        self.catalog.state().revision()
    }

    fn past_incarnation_replicas(&self) -> BTreeMap<ShardId, BTreeMap<NodeId, Seq>> {
        let state = self.catalog.state();
        let region =
            state.region_by_name(&self.region).filter(|region| region.incarnation == self.incarnation);
        region.map(|region| region.past_shard_seqs_by_node()).unwrap_or_default()
    }
}
