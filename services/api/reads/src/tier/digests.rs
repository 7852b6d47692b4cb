//! Computes the digests of a stream that some region tiers.
//!
//! Segments have no frame headers, so every region, with or without a bucket, hashes such a stream's batches. It takes
//! them from the bucket wherever that has them, bypassing the caches, and so finds every lost or corrupt object.

use std::ops::Range;
use std::sync::Arc;

use futures::{StreamExt as _, TryStreamExt as _};
use meridian_batch::{BatchError, TransactionMarker, clear_transactional_flag};
use meridian_region::tier_coverage::{intersect_ranges, ranges_tiered_elsewhere};
use meridian_segments::{Seek, SegmentStore};
use meridian_shard::{DigestTotals, LaneDigest, LaneRange};
use meridian_types::{Cursor, Lane, Offset, StreamId, Timestamp};
use meridian_wire::{ApiError, Reason};
use tokio::time::{Instant, sleep};

use super::batches::from_tiered;
use super::catalog_sync::ExplainedLosses;
use super::chunks::TieredLane;
use crate::blocking::run_blocking;
use crate::digest_progress::DigestProgress;
use crate::lane_read::{LaneBatch, damaged_batch_error, is_gap_marker};
use crate::local_batches::{expand_batches, stored_batch};
use crate::reads::ReadRouter;

const BYTES_PER_READ: usize = 1 << 20;
const MAX_CONCURRENT_RANGES: usize = 4;
const METADATA_CACHE_BYTES: u64 = 8 << 20;
/// A read briefly has both the encrypted and the decrypted bytes.
const MEMORY_BYTES: u64 = METADATA_CACHE_BYTES + 2 * (MAX_CONCURRENT_RANGES * BYTES_PER_READ) as u64;

/// Whether all regions digest the stream with [`digest_tiered_ranges`].
pub(crate) async fn is_tiered_anywhere(reads: &ReadRouter, stream: StreamId) -> bool {
    if reads.catalog().state().tiers().is_empty() {
        return false;
    }
    // During an outage, the regions that can still compare have the same catalog.
    let _ = Box::pin(reads.catalog().confirm_state_current()).await;
    let catalog = reads.catalog().state();
    catalog.tiers().of_stream(stream).next().is_some()
        || catalog.event_storing_regions().any(|region| {
            catalog.tiering_policy(stream, region.id).is_some()
                || catalog.tiers().fill(stream, region.id).is_some()
        })
}

/// Digests `ranges`, and returns the results in the same order. Damage is part of a digest, so an error is transient.
pub(crate) async fn digest_tiered_ranges(
    reads: &ReadRouter,
    ranges: Vec<LaneRange>,
    horizon: Option<&Cursor>,
    progress: &Arc<DigestProgress>,
) -> Result<Vec<LaneDigest>, ApiError> {
    let _permit = reads.digest_memory_budget().acquire(MEMORY_BYTES).await;
    let store = reads.tier().map(|tier| SegmentStore::new(tier.bucket().clone(), METADATA_CACHE_BYTES));
    let store = store.as_ref();
    let digests = futures::stream::iter(ranges).map(|range: LaneRange| {
        let compact_before = match horizon {
            Some(horizon) => horizon.next(range.lane.origin, range.lane.partition),
            None => reads.compacted_before(range.lane),
        };
        Box::pin(digest_range(reads, store, RangeHasher::new(range, compact_before), progress))
    });
    digests.buffered(MAX_CONCURRENT_RANGES).try_collect().await
}

async fn digest_range(
    reads: &ReadRouter,
    store: Option<&SegmentStore>,
    mut hasher: Box<RangeHasher>,
    progress: &DigestProgress,
) -> Result<LaneDigest, ApiError> {
    let (lane, end, part) = (hasher.range.lane, hasher.range.end_offset, progress.add_part());
    hasher.current_era = reads.catalog().state().era_of(lane);
    while hasher.next < end && hasher.digest.first_damage.is_none() {
        match read_stored_batches(reads, store, lane, hasher.next, end).await {
            Ok(batches) if batches.is_empty() => break,
            Ok(batches) => {
                hasher.digest.first_damage = find_recovery_gap(reads, lane, hasher.next..end, &batches);
                let add_batches = move || {
                    if let Err(error) = batches.iter().try_for_each(|batch| hasher.add(batch)) {
                        hasher.digest.first_damage = Some((hasher.next, error.to_string()));
                    }
                    Ok(hasher)
                };
                hasher = run_blocking(add_batches).await?;
            }
            Err(error) if error.reason == Reason::Damaged => {
                hasher.digest.first_damage = Some((hasher.next, error.message));
            }
            Err(error) => return Err(error),
        }
        let LaneDigest { event_count, bytes, .. } = hasher.digest;
        progress.set_progress(part, DigestTotals { event_count, bytes });
    }
    Ok(hasher.finish())
}

/// Describes the first events in `range` that `batches` report as lost, although another region's bucket has them.
fn find_recovery_gap(
    reads: &ReadRouter,
    lane: Lane,
    range: Range<Offset>,
    batches: &[LaneBatch],
) -> Option<(Offset, String)> {
    let markers = batches.iter().filter(|batch| batch.marker() == Some(TransactionMarker::LOST_EVENTS));
    let holes =
        markers.map(|marker| marker.previous_end().max(range.start)..marker.base_offset.min(range.end));
    let region = reads.shard_host().local_origin().region;
    let missing = intersect_ranges(holes, &ranges_tiered_elsewhere(&reads.catalog().state(), lane, region));
    let message = "this region lacks events that a restore recovered from another region's bucket; it copies them \
                   once it has a bucket of its own";
    missing.first().map(|missing| (missing.start, message.to_owned()))
}

/// Returns the region's next consecutive batches, whether or not readers may see them.
async fn read_stored_batches(
    reads: &ReadRouter,
    store: Option<&SegmentStore>,
    lane: Lane,
    from: Offset,
    end: Offset,
) -> Result<Vec<LaneBatch>, ApiError> {
    let start_of = |batches: &[LaneBatch]| batches.first().map_or(Offset(u64::MAX), LaneBatch::previous_end);
    let mut local: Option<Vec<LaneBatch>> = None;
    loop {
        let mut batches = Vec::new();
        let tiered = TieredLane::open(reads, &reads.catalog().state(), lane, from, end)?;
        if let Some((tiered, store)) = tiered.zip(store) {
            match store.read(&tiered.root, Seek::offset(lane, from), BYTES_PER_READ).await {
                Ok(stored) => batches.extend(stored.into_iter().map(from_tiered)),
                Err(error) => {
                    tiered.retry_if_replaced(
                        from,
                        Timestamp(0),
                        tiered.tier().diagnose(reads, error).await,
                    )?;
                    continue;
                }
            }
        }
        match local {
            Some(local) if start_of(&local) < start_of(&batches) => return Ok(local),
            None if start_of(&batches) > from => {}
            _ => return Ok(batches),
        }
        let mut stored = read_volume_batches(reads, lane, from).await?;
        stored.truncate(stored.partition_point(|batch| batch.base_offset < start_of(&batches)).max(1));
        if start_of(&stored) <= from {
            return Ok(stored);
        }
        // The missing batches may have been evicted since the catalog was read.
        let missing =
            from.max(reads.catalog().state().trimmed_before_offset(lane))..start_of(&stored).min(end);
        ExplainedLosses::find(reads, lane.stream).await?.check(lane, missing)?;
        local = Some(stored);
    }
}

async fn read_volume_batches(
    reads: &ReadRouter,
    lane: Lane,
    from: Offset,
) -> Result<Vec<LaneBatch>, ApiError> {
    let (reader, started_at) = (reads.shard_host().reader(), Instant::now());
    let read = move || {
        let read = reader.lane_frames(lane, from, BYTES_PER_READ)?;
        if read.frames.is_empty() && from < read.lane_end_offset {
            let hole =
                LaneBatch { hole_len: read.trailing_hole_len, ..LaneBatch::gap_before(read.lane_end_offset) };
            return Ok(Ok(vec![hole]));
        }
        let stored =
            read.frames.into_iter().map(|frame| (stored_batch(frame.clone()), frame.header.is_compacted()));
        Ok(expand_batches(stored.collect(), from, BYTES_PER_READ))
    };
    let mut batches =
        run_blocking(read).await?.map_err(|(offset, error)| damaged_batch_error(lane, offset, &error))?;
    let last = batches.windows(2).position(|pair| pair[0].next_offset() < pair[1].previous_end());
    batches.truncate(last.map_or(batches.len(), |last| last + 1));
    // Leave the disk to publishes for most of the time.
    sleep(started_at.elapsed() * MAX_CONCURRENT_RANGES as u32).await;
    Ok(batches)
}

/// Hashes a range in a way that does not depend on how its holes are stored.
struct RangeHasher {
    range: LaneRange,
    compact_before: Offset,
    current_era: u32,
    next: Offset,
    hasher: blake3::Hasher,
    digest: LaneDigest,
}

impl RangeHasher {
    fn new(range: LaneRange, compact_before: Offset) -> Box<Self> {
        let (hasher, digest) = Default::default();
        Box::new(Self { range, compact_before, current_era: 0, next: range.start_offset, hasher, digest })
    }

    fn add(&mut self, batch: &LaneBatch) -> Result<(), BatchError> {
        let LaneRange { start_offset, end_offset, hashes_batches_only, .. } = self.range;
        let is_compacted = batch.next_offset() <= self.compact_before;
        if batch.event_count > 0 && (start_offset..end_offset).contains(&batch.base_offset) {
            if hashes_batches_only {
                if !(is_compacted && batch.is_filler()) {
                    self.hasher
                        .update(&batch.hlc.to_le_bytes())
                        .update(&clear_transactional_flag(batch.batch.clone()));
                    self.digest.event_count += u64::from(batch.event_count);
                }
            } else if is_compacted {
                LaneDigest::hash_events(&mut self.hasher, batch.hlc, &batch.batch, false)?;
            } else if !batch.is_filler() && !is_gap_marker(&batch.batch) {
                self.hasher.update(&batch.base_offset.0.to_le_bytes());
                self.hasher.update(&batch.hlc.to_le_bytes()).update(&batch.batch);
            }
            self.digest.frame_count += 1;
            self.digest.bytes += batch.batch.len() as u64;
        }
        if !hashes_batches_only {
            // Clients expect one event for each offset. Segments omit the markers for the gaps of a restored backup.
            let start = if self.next.era() < self.current_era {
                self.next
            } else {
                batch.previous_end().max(self.next)
            };
            self.digest.event_count += batch.next_offset().min(end_offset).0.saturating_sub(start.0);
        }
        self.next = batch.next_offset();
        Ok(())
    }

    fn finish(&self) -> LaneDigest {
        LaneDigest { blake3_hash: *self.hasher.finalize().as_bytes(), ..self.digest.clone() }
    }
}
