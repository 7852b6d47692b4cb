//! Makes the regions' digests of a compacted stream comparable, without any help from the client.
//!
//! A client asks all regions at once. Each holds the horizon, lets an advance that is under way finish, and reads only
//! replicas that are compacted up to the horizon. A region fails the call instead of returning a digest of another state.

use std::time::Duration;

use meridian_shard::LaneRange;
use meridian_types::{Cursor, StreamId};
use meridian_wire::{ApiError, Reason};
use tokio::time::{Instant, sleep};

use crate::compaction_holds::CompactionHoldGuard;
use crate::compaction_progress::LaneProgress;
use crate::local_replicas::run_blocking;
use crate::reads::ReadRouter;

/// Time for the coordinator to commit an advance that it began before the hold.
const HORIZON_SETTLE_TIME: Duration = Duration::from_secs(1);
const CATALOG_SYNC_TIMEOUT: Duration = Duration::from_secs(5);
const COMPACTION_WAIT_TIMEOUT: Duration = Duration::from_secs(300);
const PROGRESS_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The horizon at which a region computes digests.
pub(crate) struct HeldHorizon {
    stream: StreamId,
    generation: Option<u64>,
    _guard: CompactionHoldGuard,
}

/// Clients must not retry on their own, because the other regions may have answered at an earlier horizon.
fn not_comparable_error(problem: &str) -> ApiError {
    ApiError::new(
        Reason::CatalogRefused,
        format!("cannot compare the compacted stream: {problem}; verify it again later"),
    )
}

/// Returns the stream of `ranges`, if it is compacted and its regions are being compared.
fn compacted_stream_of(reads: &ReadRouter, ranges: &[LaneRange]) -> Option<StreamId> {
    let stream = ranges.iter().find(|range| !range.hashes_batches_only)?.lane.stream;
    let catalog = reads.catalog().state();
    (catalog.compaction_policy(stream).is_some() || catalog.compaction_horizon(stream).is_some())
        .then_some(stream)
}

/// Returns the generation and the cursor of the latest committed horizon.
async fn committed_horizon(reads: &ReadRouter, stream: StreamId) -> Result<Option<(u64, Cursor)>, ApiError> {
    Box::pin(reads.catalog().read_barrier(CATALOG_SYNC_TIMEOUT))
        .await
        .map_err(|_| not_comparable_error("the catalog is unavailable"))?;
    let catalog = reads.catalog().state();
    Ok(catalog.compaction_horizon(stream).map(|horizon| (horizon.generation, horizon.compact_before.clone())))
}

pub(crate) async fn hold_horizon(
    reads: &ReadRouter,
    ranges: &[LaneRange],
) -> Result<Option<HeldHorizon>, ApiError> {
    let Some(stream) = compacted_stream_of(reads, ranges) else { return Ok(None) };
    let guard = reads.compaction_holds().hold(stream, Duration::ZERO);
    sleep(HORIZON_SETTLE_TIME).await;
    let generation = committed_horizon(reads, stream).await?.map(|(generation, _)| generation);
    Ok(Some(HeldHorizon { stream, generation, _guard: guard }))
}

/// Ends a hold, and fails if the horizon has advanced in spite of it.
pub(crate) async fn release_horizon(reads: &ReadRouter, held: Option<HeldHorizon>) -> Result<(), ApiError> {
    if let Some(held) = held
        && committed_horizon(reads, held.stream).await?.map(|(generation, _)| generation) != held.generation
    {
        return Err(not_comparable_error("log compaction advanced during the read"));
    }
    Ok(())
}

/// Waits until this node and its bucket have compacted `ranges` up to their stream's horizon, which it returns.
pub(crate) async fn wait_until_compacted(
    reads: &ReadRouter,
    ranges: &[LaneRange],
) -> Result<Option<Cursor>, ApiError> {
    let Some(stream) = compacted_stream_of(reads, ranges) else { return Ok(None) };
    let Some((generation, horizon)) = committed_horizon(reads, stream).await? else { return Ok(None) };
    let deadline = Instant::now() + COMPACTION_WAIT_TIMEOUT;
    for &LaneRange { lane, start_offset, end_offset, .. } in ranges {
        let before = horizon.next(lane.origin, lane.partition);
        if start_offset >= end_offset.min(before) {
            continue;
        }
        loop {
            let reader = reads.shard_host().reader();
            let (state, progress) =
                run_blocking(move || Ok((reader.lane_state(lane)?, LaneProgress::load(&reader, lane)?)))
                    .await?;
            let Some(state) = state.filter(|state| state.end_offset >= before) else {
                return Err(not_comparable_error(&format!("the region is still copying lane {lane}")));
            };
            let (catalog, region) = (reads.catalog().state(), reads.shard_host().local_origin().region);
            let is_tier_compacted = catalog.tiers().get(stream, region).is_none_or(|row| {
                row.compacted_generation >= generation
                    || row.lanes.get(&lane).is_none_or(|tiered| tiered.start >= tiered.end.min(before))
            });
            if is_tier_compacted && (state.start_offset >= before || progress.has_reached(generation, before))
            {
                break;
            }
            if Instant::now() >= deadline {
                return Err(not_comparable_error(&format!("the region is still compacting lane {lane}")));
            }
            sleep(PROGRESS_POLL_INTERVAL).await;
        }
    }
    Ok(Some(horizon))
}
