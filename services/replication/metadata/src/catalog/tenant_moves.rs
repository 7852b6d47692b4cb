//! The shards and regions that take part in a tenant move.

use meridian_types::{RegionId, ShardId, ShardNo, ShardRange};

use super::state::Catalog;
use super::tenant_move_rows::{TenantMove, TenantMovePhase};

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
