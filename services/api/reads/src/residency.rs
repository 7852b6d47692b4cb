//! Enforces data residency for clients and for the nodes of other regions. The mirror feed has its own check.
//!
//! A request for data that this region does not store is rejected, never forwarded. The error names the regions that
//! do store the data.

use std::time::Duration;

use meridian_metadata::catalog::{Catalog, StreamRow};
use meridian_types::{
    NodeId, RegionId, RegionName, ShardId, ShardNo, ShardRange, StreamId, TenantId, listed,
};
use meridian_wire::{ALLOWED_REGIONS_DETAIL_KEY, ApiError, Reason};

use crate::context::NodeContext;
use crate::extents::StoredLaneExtent;
use crate::reads::ReadRouter;

const JOINING_RETRY_DELAY: Duration = Duration::from_millis(250);

/// Returns the first shard of a stream's or tenant's range. All shards of a range are stored in the same regions.
pub fn first_shard_in_range(shards: Option<ShardRange>) -> ShardNo {
    ShardNo(shards.map_or(0, |shards| shards.first))
}

/// Whether `region` may store the stream's events.
pub fn stores_stream(catalog: &Catalog, region: RegionId, stream: &StreamRow) -> bool {
    catalog.may_store_shard(region, first_shard_in_range(stream.shard_set_shards))
}

/// Returns the other nodes of a stream's regions, grouped by region, with this region first.
pub fn other_nodes_of_stream(local: &NodeContext, stream: StreamId) -> Vec<(RegionId, NodeId)> {
    let (catalog, local_region) = (local.catalog().state(), local.shard_host().local_origin().region);
    let mut nodes: Vec<_> = catalog.nodes().map(|node| (node.region, node.id)).collect();
    nodes.retain(|&(region, node)| {
        node != local.local_node().node
            && catalog.region(region).is_some_and(|region| !region.is_removed())
            && catalog.stream(stream).is_some_and(|row| stores_stream(&catalog, region, row))
    });
    nodes.sort_by_key(|&(region, _)| (region != local_region, region));
    nodes
}

/// Whether `region` may store the state of a tenant's groups, queues and transactions.
pub fn stores_tenant(catalog: &Catalog, region: RegionId, tenant: TenantId) -> bool {
    catalog.may_store_shard(
        region,
        first_shard_in_range(catalog.tenant(tenant).and_then(|row| row.shard_set_shards)),
    )
}

/// Whether a node of `region` may be sent a stream's events or offsets. A stream that the catalog does not know is
/// treated as restricted, unless the cluster has no shard sets.
pub fn may_send_stream_to_region(catalog: &Catalog, region: RegionId, stream: StreamId) -> bool {
    match catalog.stream(stream).or_else(|| catalog.stream_deletion(stream).map(|row| &row.stream)) {
        Some(row) => stores_stream(catalog, region, row),
        None => catalog.shard_sets().next().is_none(),
    }
}

/// Returns the lanes of a stream on this node's disk, whether or not this region may store them.
pub async fn extents_on_this_node(
    reads: &ReadRouter,
    stream: &StreamRow,
) -> Result<Vec<StoredLaneExtent>, ApiError> {
    let (catalog, mut shards) = (reads.catalog().state(), Vec::new());
    for origin in catalog.origins_of(stream) {
        let numbers =
            catalog.shard_range(origin, stream.shard_set_shards).into_iter().flat_map(ShardRange::iter);
        shards.extend(numbers.map(|no| ShardId { origin, no }));
    }
    shards.retain(|shard| crate::generations::has_whole_copy(reads, stream.id, *shard));
    reads.local_lane_extents(stream.id, shards, None).await
}

fn not_stored_error(subject: &str, region: &RegionName, allowed: &[RegionName]) -> ApiError {
    if allowed.is_empty() {
        let message = format!(
            "{subject} is restricted to regions that were removed from the cluster; update its regions, or delete it"
        );
        return ApiError::new(Reason::PlacementRefused, message).with(ALLOWED_REGIONS_DETAIL_KEY, "");
    }
    let message = format!(
        "{subject} is not stored in region {region}: it is restricted to {}. Connect to a node there",
        listed(allowed)
    );
    let names: Vec<&str> = allowed.iter().map(RegionName::as_str).collect();
    ApiError::new(Reason::PlacementRefused, message).with(ALLOWED_REGIONS_DETAIL_KEY, names.join(","))
}

impl NodeContext {
    /// Checks that this region stores the stream.
    ///
    /// # Errors
    /// PLACEMENT_REFUSED, with the detail `allowed_regions`. NOT_LEADER while a move adds this region.
    pub fn check_stores_stream(&self, stream: &StreamRow) -> Result<(), ApiError> {
        if stream.shard_set_shards.is_none() {
            return Ok(());
        }
        let catalog = self.catalog().state();
        if stores_stream(&catalog, self.shard_host().local_origin().region, stream) {
            return Ok(());
        }
        if catalog.is_joining_stream(stream.id, self.shard_host().local_origin().region) {
            let (name, region) = (&stream.name, &self.local_node().region);
            let message = format!(
                "stream {name} is still being copied to region {region}; try again, or use another region"
            );
            return Err(ApiError::new(Reason::NotLeader, message).retry_after(JOINING_RETRY_DELAY));
        }
        let subject = format!("stream {}", stream.name);
        Err(not_stored_error(&subject, &self.local_node().region, &catalog.regions_of(stream)))
    }

    /// Checks that this region stores the state of a tenant's groups, queues and transactions.
    ///
    /// # Errors
    /// PLACEMENT_REFUSED, with the detail `allowed_regions`.
    pub fn check_stores_tenant(&self, tenant: TenantId) -> Result<(), ApiError> {
        let catalog = self.catalog().state();
        let is_stored = stores_tenant(&catalog, self.shard_host().local_origin().region, tenant);
        let Some(row) = catalog.tenant(tenant).filter(|_| !is_stored) else { return Ok(()) };
        let allowed = catalog.tenant_regions(tenant).unwrap_or_default();
        Err(not_stored_error(&format!("tenant {}", row.name), &self.local_node().region, &allowed))
    }
}
