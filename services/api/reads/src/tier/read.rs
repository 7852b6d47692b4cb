//! Completes a read of the volume with the bucket's batches.
//!
//! The volume is read before the catalog, and a node evicts only what its catalog lists. An eviction during the read
//! therefore shows as a gap or an unknown outcome that the row covers.

use std::ops::Range;

use meridian_segments::BLOCK_BYTES;
use meridian_storage::index::TransactionStatus;
use meridian_types::{Lane, Offset, Timestamp};
use meridian_wire::ApiError;

use super::catalog_sync::{ExplainedLosses, is_untiered};
use super::chunks::TieredLane;
use crate::blocking::run_blocking;
use crate::bucket::bucket_wait::unless_waiting_for_bucket;
use crate::gap_search::{ReadMode, split_at_gap};
use crate::lane_read::LaneBatch;
use crate::local_batches::{abort_quarantined_batches, clip_before, transactional_producer_id};
use crate::read_source::ReadSource;
use crate::reads::ReadRouter;

/// Whether the region has a bucket, as far as this node's configuration or catalog says.
pub(crate) fn has_bucket(reads: &ReadRouter) -> bool {
    reads.tier().is_some()
        || reads.catalog().state().tiers().store_id(reads.shard_host().local_origin().region).is_some()
}

/// Whether `offset` is within the lane's range in the region's bucket.
pub(crate) fn is_tiered(reads: &ReadRouter, lane: Lane, offset: Offset) -> bool {
    let (catalog, region) = (reads.catalog().state(), reads.shard_host().local_origin().region);
    catalog.tiers().lane(lane, region).is_some_and(|tiered| (tiered.start..tiered.end).contains(&offset))
}

/// Replaces the volume's batches if they start with a gap or an unknown outcome that the bucket can fill. Otherwise
/// ends them before the next one. `end` is the lane's visible end.
pub(crate) async fn complete_read(
    reads: &ReadRouter,
    lane: Lane,
    from: Offset,
    max_bytes: usize,
    (mut local, end): (Vec<LaneBatch>, Offset),
) -> Result<Vec<LaneBatch>, ApiError> {
    let Some(gap) = split_at_gap(&mut local, from, end, ReadMode::Subscription) else { return Ok(local) };
    let (before, region) = (gap.end_offset.min(end), reads.shard_host().local_origin().region);
    let mut is_catalog_checked = false;
    loop {
        let catalog = reads.catalog().state();
        let from = from.max(catalog.trimmed_before_offset(lane));
        let tiered = match TieredLane::open(reads, &catalog, lane, from, before)? {
            Some(tiered) => match tiered.read(from, before, max_bytes).await {
                Ok(batches) => batches,
                Err(error) => {
                    tiered.retry_if_replaced(from, Timestamp(0), error)?;
                    continue;
                }
            },
            None => Vec::new(),
        };
        if tiered.first().is_some_and(|first| first.previous_end() <= local[0].previous_end().max(from)) {
            let mut batches = clip(tiered, before);
            reads.apply_transaction_cuts(lane, &mut batches, end);
            abort_quarantined_batches(&reads.catalog().state(), lane, &mut batches);
            return Ok(batches);
        }
        if let Some(first) = tiered.first() {
            // The bucket may know the outcomes of the later batches.
            local.truncate(local.partition_point(|batch| batch.next_offset() <= first.previous_end()).max(1));
            return Ok(local);
        }
        let tiered_end = catalog.tiers().lane(lane, region).map_or(Offset::ZERO, |tiered| tiered.end);
        if is_catalog_checked || before <= from.max(tiered_end) {
            return Ok(local);
        }
        let has_lost_outcome =
            gap.has_unknown_transaction_outcome && has_lost_outcome(reads, lane, &local, before).await?;
        let missing =
            from.max(tiered_end)..if has_lost_outcome { before } else { local[0].previous_end().min(before) };
        if missing.is_empty() {
            return Ok(local);
        }
        ExplainedLosses::find(reads, lane.stream).await?.check(lane, missing)?;
        is_catalog_checked = true;
    }
}

/// Returns the first consecutive batches that the region's bucket has among `offsets`. Applies no trim, cut or quarantine.
///
/// # Errors
/// The bucket is unavailable, or an object is damaged.
pub async fn read_bucket(
    reads: &ReadRouter,
    lane: Lane,
    offsets: Range<Offset>,
    max_bytes: usize,
) -> Result<Vec<LaneBatch>, ApiError> {
    loop {
        let tiered = TieredLane::open(reads, &reads.catalog().state(), lane, offsets.start, offsets.end)?;
        let Some(tiered) = tiered else { return Ok(Vec::new()) };
        match tiered.read(offsets.start, offsets.end, max_bytes).await {
            Ok(batches) if batches.is_empty() => return Ok(batches),
            Ok(batches) => {
                return Ok(clip(batches, offsets.end)
                    .into_iter()
                    .filter(|batch| batch.event_count > 0)
                    .collect());
            }
            Err(error) => tiered.retry_if_replaced(offsets.start, Timestamp(0), error)?,
        }
    }
}

/// Whether missing frames cause any of the unknown outcomes before `before`. A transaction that readers have skipped, or
/// whose origin has ended, is instead still open in the index.
async fn has_lost_outcome(
    reads: &ReadRouter,
    lane: Lane,
    batches: &[LaneBatch],
    before: Offset,
) -> Result<bool, ApiError> {
    let (reader, from) = (reads.shard_host().reader(), batches[0].base_offset);
    let outcomes = run_blocking(move || reader.transaction_outcomes(lane, from, before)).await?;
    Ok(batches.iter().take_while(|batch| batch.base_offset < before).any(|batch| {
        match transactional_producer_id(batch) {
            Some(producer) => outcomes.status(producer, batch.base_offset) != TransactionStatus::Open,
            // This is a marker for lost events, whose hole a bucket can fill.
            None => !is_untiered(reads, lane.stream),
        }
    }))
}

/// Starts to load the evicted batches that a reader will next need from a lane. The read reports any error.
pub fn prefetch_lane(reads: &ReadRouter, source: ReadSource, lane: Lane, from: Offset, max_bytes: usize) {
    let catalog = reads.catalog().state();
    let from = from.max(catalog.trimmed_before_offset(lane));
    let Ok(Some(tiered)) = TieredLane::open(reads, &catalog, lane, from, Offset(u64::MAX)) else { return };
    let (reads, reader) = (reads.clone(), reads.shard_host().reader());
    tokio::spawn(async move {
        if let ReadSource::Peer(node) = source {
            // The other node keeps loading after the call has ended.
            let read = reads.peers().read_lane(node, lane, from, BLOCK_BYTES as u64);
            drop(unless_waiting_for_bucket(Box::pin(read)).await);
        } else if let Ok(Some(state)) = run_blocking(move || reader.lane_state(lane)).await {
            let window_bytes = tiered.tier().loads.bytes_per_lane().min(max_bytes as u64);
            tiered.read_ahead(from, state.start_offset, window_bytes).await;
        }
    });
}

/// Ends a read at `before`, which must be after the start of the first batch or of its hole.
pub(crate) fn clip(mut batches: Vec<LaneBatch>, before: Offset) -> Vec<LaneBatch> {
    if batches[0].base_offset >= before {
        return vec![clip_before(&batches[0], before)];
    }
    batches.retain(|batch| batch.base_offset < before);
    batches
}
