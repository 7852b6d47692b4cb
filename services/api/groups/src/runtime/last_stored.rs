//! Looks up the HLC of the newest event in a partition.

use std::sync::Arc;

use meridian_metadata::CatalogHandle;
use meridian_shard::ShardHost;
use meridian_types::{Hlc, Lane, Partition, StreamId};

/// Reads the latest HLCs from this node's shard replicas.
pub struct LatestHlcReader {
    host: Arc<ShardHost>,
    catalog: CatalogHandle,
}

impl LatestHlcReader {
    pub fn new(host: Arc<ShardHost>, catalog: CatalogHandle) -> Self {
        Self { host, catalog }
    }

    /// Returns an upper bound on the HLC of all locally readable events of the partition, from any origin.
    pub fn hlc_upper_bound(&self, stream: StreamId, partition: Partition) -> Hlc {
        let state = self.catalog.state();
        let origins = state.regions().flat_map(|region| region.origins());
        let shards = origins.filter_map(|origin| state.shard_of(Lane { stream, partition, origin }));
        shards
            .filter_map(|shard| Some(self.host.get(shard)?.progress().applied_hlc))
            .max()
            .unwrap_or_default()
    }
}
