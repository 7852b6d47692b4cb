//! Looks up when the event at a reader's position was stored.

use meridian_reads::tier_fallback::read_lane_with_fallback;
use meridian_types::{Hlc, Lane, Offset};
use meridian_wire::ApiError;

use crate::gateway::Gateway;

/// Returns the HLC of the batch that contains `offset`, or that follows the hole at `offset`.
///
/// # Errors
/// NOT_READY, SHARD_UNREACHABLE, DAMAGED.
pub async fn hlc_at(gateway: &Gateway, lane: Lane, offset: Offset) -> Result<Option<Hlc>, ApiError> {
    // The frames of a restored lane are newer than their events.
    let was_restored = offset.era() < gateway.catalog().state().era_of(lane);
    if !was_restored && let Some((_, hlc)) = gateway.find_frame(lane, offset).await? {
        return Ok(Some(hlc));
    }
    let (batches, _) = Box::pin(read_lane_with_fallback(gateway.reads(), lane, offset, 1)).await?;
    Ok(batches.first().filter(|batch| batch.previous_end() <= offset).map(|batch| Hlc(batch.hlc)))
}
