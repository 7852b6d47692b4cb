//! Answers reads from other regions while this region's bucket fails. A gap there is never passed on.

use std::collections::BTreeSet;

use meridian_storage::index::TransactionStatus;
use meridian_types::{Lane, Offset};
use meridian_wire::ApiError;

use crate::bucket::errors::is_tier_error;
use crate::gap_search::{ReadMode, split_at_gap};
use crate::lane_read::LaneBatch;
use crate::reads::ReadRouter;
use crate::remote_ranges::RemoteOffsetRanges;
use crate::routed_read::read_lane_in_region;
use crate::tier::read::clip;

/// Like [`read_lane_in_region`], but tries other regions if the bucket fails.
pub async fn read_lane_with_fallback(
    reads: &ReadRouter,
    lane: Lane,
    from: Offset,
    max_bytes: usize,
) -> Result<(Vec<LaneBatch>, Offset), ApiError> {
    let error = match Box::pin(read_lane_in_region(reads, lane, from, max_bytes)).await {
        Err(error) if is_tier_error(&error) => error,
        read => return read,
    };
    let shards = BTreeSet::from_iter(reads.shard_of(lane));
    let remote_ranges = Box::pin(reads.remote_offset_ranges(lane.stream, &shards, None)).await;
    read_from_other_copy(reads, &remote_ranges, lane, from, max_bytes).await.ok_or(error)
}

/// Returns another region's batches at `from`, and the lane's end in this region.
pub(crate) async fn read_from_other_copy(
    reads: &ReadRouter,
    remote_ranges: &RemoteOffsetRanges,
    lane: Lane,
    from: Offset,
    max_bytes: usize,
) -> Option<(Vec<LaneBatch>, Offset)> {
    let ranges = remote_ranges.get(&lane)?;
    let (_, end) = Box::pin(read_lane_in_region(reads, lane, Offset(u64::MAX), 1)).await.ok()?;
    let catalog = reads.catalog().state();
    let tiered = catalog.tiers().lane(lane, reads.shard_host().local_origin().region);
    // A reader before the region's first offset would get a gap from the bucket too.
    let from = from.max(catalog.trimmed_before_offset(lane));
    let first_retained = tiered.map_or(from, |tiered| tiered.start.max(from));
    for range in ranges {
        let from = from.max(range.start_offset);
        if from > first_retained || from >= range.end_offset.min(end) {
            continue;
        }
        let read = Box::pin(reads.peers().read_lane(range.node, lane, from, max_bytes as u64)).await;
        let Ok((mut batches, _)) = read else { continue };
        let first_open = batches.iter().position(|batch| batch.transaction_status == TransactionStatus::Open);
        batches.truncate(first_open.unwrap_or(batches.len()));
        if split_at_gap(&mut batches, from, end, ReadMode::Subscription).is_none() && !batches.is_empty() {
            return Some((clip(batches, end), end));
        }
    }
    None
}
