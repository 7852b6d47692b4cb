//! Reads a lane from an offset for subscriptions and Kafka fetches, and fetches what this region lacks from other regions.
//!
//! The decisions are in [`crate::gap_search`].

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_storage::index::TransactionStatus;
use meridian_transport::byte_budget::{ByteBudget, BytePermit};
use meridian_types::{Lane, Offset, StreamId};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::gap_search::{GapFallback, GapSearch, LocalGap, ReadMode, split_at_gap};
use crate::lane_read::{LaneBatch, LaneRead, read_with_permit};
use crate::peers::PeerError;
use crate::read_source::ReadSource;
use crate::reads::Reads;
use crate::remote_ranges::RemoteRanges;
use crate::routed_read::read_in_region;

/// How long other regions' offset ranges are reused, so that a read of many lanes queries them once.
const REMOTE_RANGES_TTL: Duration = Duration::from_secs(5);

/// Caches the offset ranges that other regions hold of each stream.
#[derive(Default)]
pub struct RemoteRangesCache(Mutex<HashMap<StreamId, (Instant, Arc<RemoteRanges>)>>);

impl RemoteRangesCache {
    async fn get(&self, reads: &Reads, stream: StreamId) -> Arc<RemoteRanges> {
        if let Some(remote_ranges) = self.cached(stream) {
            return remote_ranges;
        }
        let shards = reads.catalog().state().stream(stream).map(|row| reads.shards_of_stream(row));
        let remote_ranges = Arc::new(reads.remote_ranges(stream, &shards.unwrap_or_default(), None).await);
        self.0.lock().insert(stream, (Instant::now(), remote_ranges.clone()));
        remote_ranges
    }

    fn cached(&self, stream: StreamId) -> Option<Arc<RemoteRanges>> {
        let mut cache = self.0.lock();
        cache.retain(|_, (queried_at, _)| queried_at.elapsed() < REMOTE_RANGES_TTL);
        cache.get(&stream).map(|(_, remote_ranges)| remote_ranges.clone())
    }
}

/// One read of a lane.
pub struct LaneReader<'a> {
    pub reads: &'a Reads,
    pub lane: Lane,
    pub start_offset: Offset,
    /// Bytes to read; the first batch may be larger.
    pub max_bytes: usize,
    pub read_mode: ReadMode,
    /// The replica to read in this region. If it is `Unavailable`, the read searches for a replica.
    pub source: ReadSource,
    /// Cache of the offset ranges that other regions store. `None` if the read must stay in this region.
    pub remote_ranges: Option<&'a RemoteRangesCache>,
    pub memory_budget: &'a ByteBudget,
    /// Whether the caller already has a permit from `budget`. If so, the read never waits for memory, because two such
    /// callers would deadlock.
    pub holds_memory: bool,
}

impl LaneReader<'_> {
    /// Returns consecutive batches and the lane's end in this region, or `None` if `holds_memory` is set and the budget
    /// is exhausted. If the first batch starts after `start_offset`, no reachable region has the offsets in between,
    /// and the caller must report that to its client.
    ///
    /// `known_gap` saves a local read if the caller knows that `start_offset` is in a gap. On return, it is set if the
    /// result did not come from this region.
    pub async fn read(&self, known_gap: &mut Option<LocalGap>) -> Result<Option<LaneRead>, PeerError> {
        let (gap, remote_ranges) = match (known_gap.take(), self.remote_ranges) {
            (Some(gap), Some(remote_ranges)) if self.start_offset < gap.end_offset => (gap, remote_ranges),
            _ => match (self.read_local().await?, self.remote_ranges) {
                // The local read is dropped here, which frees its memory for the fetch.
                (Some((_, Some(gap))), Some(remote_ranges)) => (gap, remote_ranges),
                (local, _) => return Ok(local.map(|(read, _)| read)),
            },
        };
        Box::pin(self.fill_gap(gap, remote_ranges, known_gap)).await
    }

    /// Reads in this region, and also returns the gap at `start_offset`, if there is one.
    async fn read_local(&self) -> Result<Option<(LaneRead, Option<LocalGap>)>, PeerError> {
        let Some((mut batches, end, memory)) = self.read_within_budget(self.source).await? else {
            return Ok(None);
        };
        let has_unknown_outcome =
            || batches.iter().any(|batch| batch.transaction_status == TransactionStatus::Unknown);
        let has_gaps = || self.reads.missed_gaps(self.lane.stream).iter().any(|gap| gap.lane == self.lane);
        // Kafka readers ask other regions for a transaction's outcome only if its commit or abort marker may be in a
        // gap.
        let skips_outcome_search =
            self.read_mode == ReadMode::Committed && !(has_unknown_outcome() && has_gaps());
        let mode = if skips_outcome_search { ReadMode::Uncommitted } else { self.read_mode };
        let gap = split_at_gap(&mut batches, self.start_offset, end, mode);
        Ok(Some(((batches, end, memory), gap)))
    }

    async fn fill_gap(
        &self,
        gap: LocalGap,
        remote_ranges: &RemoteRangesCache,
        known_gap: &mut Option<LocalGap>,
    ) -> Result<Option<LaneRead>, PeerError> {
        let Self { reads, lane, start_offset, read_mode, .. } = *self;
        let remote_ranges = remote_ranges.get(reads, lane.stream).await;
        let lane_ranges = remote_ranges.get(&lane).map_or(&[][..], Vec::as_slice);
        let (mut search, first_untrimmed) =
            (GapSearch::new(start_offset, gap, read_mode), reads.first_untrimmed(lane));
        for remote_range in lane_ranges {
            if !search.should_fetch(remote_range, first_untrimmed) {
                continue;
            }
            match self.read_within_budget(ReadSource::Peer(remote_range.node)).await {
                Ok(Some((mut batches, _, memory))) => {
                    if search.accept_batches(&mut batches) {
                        *known_gap = Some(gap);
                        return Ok(Some((batches, gap.lane_end, memory)));
                    }
                }
                Ok(None) => return Ok(None),
                Err(error) => {
                    tracing::debug!(%lane, node = %remote_range.node, ?error, "failed to read events from another region");
                    search.record_failure(remote_range);
                }
            }
        }
        match search.finish() {
            GapFallback::SkipTo(resume_offset) => {
                *known_gap = Some(gap);
                Ok(Some((vec![LaneBatch::gap_before(resume_offset)], gap.lane_end, BytePermit::default())))
            }
            GapFallback::ReadLocal => Ok(self.read_local().await?.map(|(read, _)| read)),
            GapFallback::Retry(region) => Err(PeerError::Unreachable(format!(
                "failed to fetch offset {start_offset} of lane {lane} from region {region}; try again"
            ))),
        }
    }

    async fn read_within_budget(&self, source: ReadSource) -> Result<Option<LaneRead>, PeerError> {
        let Self { reads, lane, start_offset, max_bytes, memory_budget, .. } = *self;
        let read = || async move {
            match source {
                ReadSource::Local => {
                    reads.read_local(lane, start_offset, max_bytes).await.map_err(PeerError::Rejected)
                }
                ReadSource::Peer(node) => {
                    reads.peers().read_lane(node, lane, start_offset, max_bytes as u64).await
                }
                ReadSource::Unavailable => Box::pin(read_in_region(reads, lane, start_offset, max_bytes))
                    .await
                    .map_err(PeerError::Rejected),
            }
        };
        if !self.holds_memory {
            return read_with_permit(memory_budget, max_bytes, read).await.map(Some);
        }
        let Some(mut memory) = memory_budget.try_acquire(max_bytes as u64) else { return Ok(None) };
        let (batches, end) = read().await?;
        let read_bytes: u64 = batches.iter().map(|batch| batch.batch.len() as u64).sum();
        let Some(extra_permit) = memory_budget.try_acquire(read_bytes.saturating_sub(memory.bytes())) else {
            return Ok(None);
        };
        memory.merge(extra_permit);
        Ok(Some((batches, end, memory.split(read_bytes))))
    }
}
