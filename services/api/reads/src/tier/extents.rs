//! Adds the bucket's offsets to the extents and time lookups of the volume. Only lookups of times read the bucket.

use futures::{StreamExt as _, TryStreamExt as _};
use meridian_metadata::catalog::TierLane;
use meridian_region::tier_recovery::TieredHlcLookup;
use meridian_storage::index::LaneState;
use meridian_types::{Hlc, Lane, Offset, StreamId, Timestamp};
use meridian_wire::{ApiError, Reason};

use super::catalog_sync::ExplainedLosses;
use super::chunks::TieredLane;
use crate::blocking::run_blocking;
use crate::extents::StoredLaneExtent;
use crate::reads::ReadRouter;

const MAX_CONCURRENT_TIME_LOOKUPS: usize = 32;

/// Returns the first offset and the size of what the volume and the bucket retain of a lane together. The size of the
/// part that both have is estimated from its offsets.
pub fn retained_range(local: &LaneState, tiered: Option<&TierLane>) -> (Offset, u64) {
    let bytes = local.total_bytes.saturating_sub(local.dropped_bytes);
    combine(local.start_offset, local.end_offset, bytes, tiered)
}

fn combine(start: Offset, end: Offset, bytes: u64, tiered: Option<&TierLane>) -> (Offset, u64) {
    let Some(tiered) = tiered.filter(|tiered| !tiered.is_empty()) else { return (start, bytes) };
    let shared_events = tiered.end.clamp(start, end).count_since(tiered.start.clamp(start, end));
    let shared_bytes =
        u128::from(bytes) * u128::from(shared_events) / u128::from(end.count_since(start).max(1));
    (start.min(tiered.start), bytes.max(tiered.bytes + bytes.saturating_sub(shared_bytes as u64)))
}

/// Extends the volume's extents of one stream. If the catalog may be behind, a start is too early rather than too late.
pub(crate) async fn extend_extents(
    reads: &ReadRouter,
    stream: StreamId,
    mut extents: Vec<StoredLaneExtent>,
    time: Option<Timestamp>,
) -> Result<Vec<StoredLaneExtent>, ApiError> {
    if time.is_none()
        && extents.iter().all(|extent| extent.start_offset == Offset::ZERO)
        && reads.catalog().state().tiers().of_stream(stream).next().is_none()
    {
        return Ok(extents);
    }
    let losses = &ExplainedLosses::find(reads, stream).await?;
    let (catalog, region) = (reads.catalog().state(), reads.shard_host().local_origin().region);
    for extent in &mut extents {
        let (lane, tiered) = (extent.lane, catalog.tiers().lane(extent.lane, region));
        let (start, bytes) = combine(extent.start_offset, extent.end_offset, extent.retained_bytes, tiered);
        let trimmed = catalog.trimmed_before_offset(lane);
        let unlisted = tiered.map_or(trimmed, |tiered| tiered.end.max(trimmed));
        let start = start.min(losses.first_unexplained(lane, unlisted)).max(trimmed);
        (extent.start_offset, extent.retained_bytes) = (start.min(extent.start_offset), bytes);
    }
    let Some(time) = time else { return Ok(extents) };
    let lookups = futures::stream::iter(extents).map(|extent: StoredLaneExtent| async move {
        let earlier = find_earlier_offset(reads, losses, extent.lane, time, extent.offset_at_time).await?;
        let offset_at_time = earlier.unwrap_or(extent.offset_at_time).max(extent.start_offset);
        Ok(StoredLaneExtent { offset_at_time, ..extent })
    });
    lookups.buffered(MAX_CONCURRENT_TIME_LOOKUPS).try_collect().await
}

/// Corrects the offset that the volume's index has for `time`.
pub(crate) async fn extend_time_lookup(
    reads: &ReadRouter,
    lane: Lane,
    time: Timestamp,
    local: Offset,
) -> Result<Offset, ApiError> {
    let losses = ExplainedLosses::find(reads, lane.stream).await?;
    Ok(find_earlier_offset(reads, &losses, lane, time, local).await?.unwrap_or(local))
}

/// Returns the first tiered batch before the volume's answer, `local`, that has an event at or after `time`.
async fn find_earlier_offset(
    reads: &ReadRouter,
    losses: &ExplainedLosses,
    lane: Lane,
    time: Timestamp,
    local: Offset,
) -> Result<Option<Offset>, ApiError> {
    // The index keeps the highest timestamp of deleted events, and maps it to the offset after them.
    let reader = reads.shard_host().reader();
    if run_blocking(move || reader.seq_before_offset(lane, local)).await?.is_some() {
        return Ok(None);
    }
    loop {
        let catalog = reads.catalog().state();
        let from = catalog.trimmed_before_offset(lane);
        let summary = catalog.tiers().lane(lane, reads.shard_host().local_origin().region);
        if summary.is_some_and(|summary| summary.max_timestamp >= time)
            && let Some(tiered) = TieredLane::open(reads, &catalog, lane, from, local)?
        {
            match tiered.offset_at_time(from, time).await {
                Ok(Some(offset)) => return Ok(Some(offset.min(local))),
                Ok(None) => {}
                Err(error) => {
                    tiered.retry_if_replaced(from, time, error)?;
                    continue;
                }
            }
        }
        losses.check(lane, summary.map_or(from, |summary| summary.end.max(from))..local)?;
        return Ok(None);
    }
}

/// A lost object has no batches, so that it does not hold up a recovery.
pub fn tiered_hlc_lookup(reads: ReadRouter) -> TieredHlcLookup {
    Box::new(move |lane, offset| Box::pin(find_tiered_hlc(reads.clone(), lane, offset)))
}

async fn find_tiered_hlc(reads: ReadRouter, lane: Lane, offset: Offset) -> Result<Option<Hlc>, ApiError> {
    loop {
        let tiered = TieredLane::open(&reads, &reads.catalog().state(), lane, offset, offset.plus(1))?;
        let Some(tiered) = tiered else { return Ok(None) };
        match tiered.read(offset, offset.plus(1), 1).await {
            Ok(batches) => {
                let batch = batches.first().filter(|batch| batch.base_offset <= offset && !batch.is_filler());
                return Ok(batch.map(|batch| Hlc(batch.hlc)));
            }
            Err(error) => match tiered.retry_if_replaced(offset, Timestamp(0), error) {
                Err(error) if error.reason == Reason::Damaged => return Ok(None),
                result => result?,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_in_both_places_count_once() {
        let with_tier = |start, end| {
            let bytes = 10 * (end - start);
            let tiered = TierLane { start: Offset(start), end: Offset(end), bytes, ..TierLane::default() };
            combine(Offset(50), Offset(100), 500, Some(&tiered))
        };
        assert_eq!(with_tier(10, 80), (Offset(10), 900));
        assert_eq!(with_tier(10, 20), (Offset(10), 600));
        assert_eq!(with_tier(60, 100), (Offset(50), 500));
        assert_eq!(with_tier(10, 10), (Offset(50), 500));
    }
}
