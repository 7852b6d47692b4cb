//! Decides which streams and shards a node of another region may read.

use meridian_reads::residency::may_send_stream_to_region;
use meridian_types::{NodeId, ShardId, StreamId};
use meridian_wire::{ApiError, Reason};

use crate::admin::Admin;

/// Whether `node` may be sent data of `stream`. Nodes of this region always may.
pub(crate) fn may_read_stream(admin: &Admin, node: NodeId, stream: StreamId) -> bool {
    let state = admin.catalog().state();
    match state.node(node).map(|row| row.region) {
        Some(region) if region == admin.shard_host().local_origin().region => true,
        Some(region) => may_send_stream_to_region(&state, region, stream),
        // The node has just registered, so its region is unknown. Allow the read only if there are no shard sets, which
        // could restrict the stream.
        None => state.shard_sets().next().is_none(),
    }
}

/// The error is retryable, because this node's catalog may merely be behind.
pub(crate) fn region_may_not_store_error(node: NodeId) -> ApiError {
    let message = format!("this node's catalog does not allow the region of node {node} to store the data");
    ApiError::new(Reason::NotReady, message)
}

pub(crate) fn check_may_read_stream(admin: &Admin, node: NodeId, stream: StreamId) -> Result<(), ApiError> {
    if may_read_stream(admin, node, stream) { Ok(()) } else { Err(region_may_not_store_error(node)) }
}

/// Whether all `stream_ids` are home streams of tenants that have a forced move to the region of `node`. That move needs
/// their end offsets, even if its region may not store their events.
pub(crate) fn is_cutting_commits_of(admin: &Admin, node: NodeId, stream_ids: &[u64]) -> bool {
    let catalog = admin.catalog().state();
    let (homes, region) = (catalog.homes(), catalog.node(node).map(|row| row.region));
    let tenant_of = |stream: StreamId| catalog.stream(stream).map(|row| row.tenant);
    let is_being_cut = |stream: StreamId| {
        homes.iter().any(|(other, home)| {
            home.pending_move.is_some_and(|pending| pending.is_forced && Some(pending.to) == region)
                && tenant_of(other) == tenant_of(stream)
        })
    };
    homes.has_moving_streams()
        && stream_ids.iter().all(|id| homes.has_journal(StreamId(*id)) && is_being_cut(StreamId(*id)))
}

/// A node of another region may read the index and the rows of only those shards that its region may store.
pub(crate) fn check_may_mirror(admin: &Admin, node: NodeId, shards: &[ShardId]) -> Result<(), ApiError> {
    let (catalog, local) = (admin.catalog().state(), admin.reads().shard_host().local_origin().region);
    let is_allowed = catalog.node(node).is_some_and(|row| {
        // `may_store_shard` is true of an unrestricted shard even for a witness.
        row.region != local
            && catalog.event_storing_regions().any(|region| region.id == row.region)
            && shards.iter().all(|shard| catalog.may_store_shard(row.region, shard.no))
    });
    if is_allowed { Ok(()) } else { Err(region_may_not_store_error(node)) }
}
