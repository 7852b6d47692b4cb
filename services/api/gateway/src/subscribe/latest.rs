//! Latest: a cursor behind everything that this region acknowledged before the call, on whichever node.
//!
//! Other regions acknowledge the events of their own lanes, so those end where this region holds them.

use std::collections::BTreeSet;

use meridian_metadata::catalog::StreamRow;
use meridian_types::{Cursor, Lane, Offset, ShardId};
use meridian_wire::ApiError;

use crate::gateway::Gateway;

/// Where a stream ends now.
///
/// # Errors
/// NOT_LEADER: a shard has no leader that a majority confirms. SHARD_UNREACHABLE: nobody in reach has a copy.
pub async fn latest(gateway: &Gateway, row: &StreamRow) -> Result<Cursor, ApiError> {
    Ok(latest_and_open(gateway, row).await?.0)
}

/// The same, and where open transactions hold up its readers.
///
/// # Errors
/// As [`Gateway::latest`].
pub(crate) async fn latest_and_open(
    gateway: &Gateway,
    row: &StreamRow,
) -> Result<(Cursor, Vec<(Lane, Offset)>), ApiError> {
    let home = gateway.host().home();
    // All of them: that the stream has more partitions by now may be known elsewhere, and not here.
    let state = gateway.catalog().state();
    let now = state.region(home.region).into_iter().flat_map(|region| region.shards_of(home));
    let (own, held): (BTreeSet<ShardId>, BTreeSet<ShardId>) = gateway
        .reads()
        .shards_of_stream(row)
        .into_iter()
        .partition(|shard| shard.origin.region == home.region);
    let written = gateway.reads().confirmed(row.id, now.chain(own).collect());
    let (written, held) = tokio::try_join!(written, gateway.reads().extents(row.id, held, None))?;
    let (mut cursor, mut open) = (Cursor::start(row.id), Vec::new());
    for extent in written.into_iter().chain(held) {
        cursor.set(extent.lane.origin, extent.lane.partition, extent.end);
        open.extend(gateway.reads().held_up_at(&extent).map(|first| (extent.lane, first)));
    }
    Ok((cursor, open))
}
