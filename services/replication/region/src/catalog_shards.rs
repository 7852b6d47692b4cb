//! Reads a region's current shards from the catalog.

use std::collections::BTreeMap;

use meridian_metadata::CatalogHandle;
use meridian_types::{NodeId, Origin, Seq, ShardId};

use crate::inputs::ShardCatalog;

/// A `ShardCatalog` that is backed by the cluster's catalog, for a node whose origin is `local_origin`.
pub struct CatalogShards {
    pub catalog: CatalogHandle,
    /// The region and incarnation that this process serves.
    pub local_origin: Origin,
}

impl ShardCatalog for CatalogShards {
    fn desired_shards(&self) -> Vec<ShardId> {
        self.catalog.state().servable_shards(self.local_origin)
    }

    fn recovery_targets(&self, shard: ShardId) -> Vec<(ShardId, Seq)> {
        let state = self.catalog.state();
        state.region(shard.origin.region).map(|region| region.recovery_targets(shard)).unwrap_or_default()
    }

    fn may_store(&self, region: &meridian_types::RegionName, shard: ShardId) -> bool {
        let state = self.catalog.state();
        state.region_by_name(region).is_some_and(|region| state.may_store(region.id, shard.no))
    }

    fn revision(&self) -> u64 {
        self.catalog.state().revision()
    }

    fn past_shard_holders(&self) -> BTreeMap<ShardId, BTreeMap<NodeId, Seq>> {
        let state = self.catalog.state();
        let region =
            state.region(self.local_origin.region).filter(|region| region.origin() == self.local_origin);
        region.map(|region| region.past_shard_holders()).unwrap_or_default()
    }
}
