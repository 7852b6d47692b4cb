//! Reads a lane from an offset for subscriptions and Kafka fetches, and fetches the events that this region lacks from
//! other regions.
//!
//! [`crate::gap_search`] finds the gaps and chooses the region that fills each gap.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use meridian_batch::TransactionMarker;
use meridian_storage::index::TransactionStatus;
use meridian_transport::byte_budget::{ByteBudget, BytePermit};
use meridian_types::{Lane, Offset, StreamId};
use meridian_wire::ApiError;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::bucket::errors::is_tier_error;
use crate::gap_search::{GapFallback, GapSearch, LocalGap, ReadMode, split_at_gap};
use crate::generations::{MoveRetry, ReadGeneration, moved_error};
use crate::lane_read::{LaneBatch, LaneRead, read_with_permit};
use crate::peers::PeerError;
use crate::read_source::ReadSource;
use crate::reads::ReadRouter;
use crate::remote_ranges::RemoteOffsetRanges;
use crate::routed_read::read_lane_in_region;
use crate::tier_fallback::read_from_other_copy;

/// How long the offset ranges of other regions are cached, so that a read of many lanes queries those regions only
/// once.
const REMOTE_RANGES_TTL: Duration = Duration::from_secs(5);

/// Caches the offset ranges that other regions hold of each stream.
#[derive(Default)]
pub struct RemoteRangesCache(Mutex<HashMap<StreamId, CachedRanges>>);

type CachedRanges = (Instant, ReadGeneration, Arc<RemoteOffsetRanges>);

impl RemoteRangesCache {
    async fn get(&self, reads: &ReadRouter, stream: StreamId) -> Arc<RemoteOffsetRanges> {
        let generation = ReadGeneration::current(reads, stream);
        if let Some(remote_ranges) = self.get_unexpired(stream, generation) {
            return remote_ranges;
        }
        let shards = reads.catalog().state().stream(stream).map(|row| reads.shards_of_stream(row));
        let remote_ranges =
            Arc::new(reads.remote_offset_ranges(stream, &shards.unwrap_or_default(), None).await);
        self.0.lock().insert(stream, (Instant::now(), generation, remote_ranges.clone()));
        remote_ranges
    }

    fn get_unexpired(&self, stream: StreamId, generation: ReadGeneration) -> Option<Arc<RemoteOffsetRanges>> {
        let mut cache = self.0.lock();
        cache.retain(|_, (queried_at, ..)| queried_at.elapsed() < REMOTE_RANGES_TTL);
        cache
            .get(&stream)
            .filter(|(_, cached, _)| *cached == generation)
            .map(|(.., remote_ranges)| remote_ranges.clone())
    }
}

/// The parameters of a read of one lane. The read fetches events that this region lacks from other regions.
#[derive(Clone, Copy)]
pub struct LaneReader<'a> {
    pub read_router: &'a ReadRouter,
    pub lane: Lane,
    pub start_offset: Offset,
    /// Bytes to read; the first batch may be larger.
    pub max_bytes: usize,
    pub read_mode: ReadMode,
    /// The replica to read in this region. If it is `Unavailable`, the read searches for a replica.
    pub source: ReadSource,
    /// Cache of the offset ranges that other regions store. `None` if the read must stay in this region.
    pub remote_ranges_cache: Option<&'a RemoteRangesCache>,
    pub memory_budget: &'a ByteBudget,
    /// Whether the caller already holds a permit from `memory_budget`. If so, the read never waits for more memory,
    /// because two callers that each hold a permit could wait for each other forever.
    pub holds_memory_permit: bool,
}

impl LaneReader<'_> {
    /// Reads consecutive batches, and returns them with the lane's end in this region. Returns `None` if `holds_memory_permit`
    /// is set and the memory budget is exhausted.
    ///
    /// If the first batch's hole starts after `start_offset`, no reachable region has the offsets in between, and the
    /// caller must report that gap to its client.
    ///
    /// A caller that knows that `start_offset` is in a local gap can pass the gap in `known_gap`, to avoid a local
    /// read. On return, `known_gap` is set if the batches came from another region.
    pub async fn read(&self, known_gap: &mut Option<LocalGap>) -> Result<Option<LaneRead>, PeerError> {
        let (mut reader, mut retry) = (*self, MoveRetry::default());
        loop {
            match reader.read_once(known_gap).await {
                Err(PeerError::Rejected(error)) => retry.wait(error).await.map_err(PeerError::Rejected)?,
                result => return result,
            }
            // The stream may have left the source.
            reader.source = ReadSource::Unavailable;
        }
    }

    async fn read_once(&self, known_gap: &mut Option<LocalGap>) -> Result<Option<LaneRead>, PeerError> {
        let (gap, remote_ranges) = match (known_gap.take(), self.remote_ranges_cache) {
            (Some(gap), Some(remote_ranges)) if self.start_offset < gap.end_offset => (gap, remote_ranges),
            _ => match (self.read_local().await?, self.remote_ranges_cache) {
                // Drop the result of the local read here, to free its memory before the gap is fetched from another
                // region.
                (Some((_, Some(gap))), Some(remote_ranges)) => (gap, remote_ranges),
                (local, _) => return Ok(local.map(|(read, _)| read)),
            },
        };
        Box::pin(self.fill_gap(gap, remote_ranges, known_gap)).await
    }

    /// Like [`Self::read`], but if no source is set, first tries a replica in this node's zone. Only batches are accepted
    /// from it: any error, gap or end of the lane comes from the usual source.
    pub async fn read_preferring_zone(
        &self,
        known_gap: &mut Option<LocalGap>,
    ) -> Result<Option<LaneRead>, PeerError> {
        if self.source == ReadSource::Unavailable
            && known_gap.is_none()
            && let Some(shard) = self.read_router.shard_of(self.lane)
            && let Some(node) = self.read_router.region().readable_replicas(shard).zone_peer
        {
            let reader = LaneReader { source: ReadSource::Peer(node), remote_ranges_cache: None, ..*self };
            if let Ok(Some((read, None))) = Box::pin(reader.read_local()).await
                && !read.0.is_empty()
            {
                return Ok(Some(read));
            }
        }
        self.read(known_gap).await
    }

    /// Reads in this region, and also returns the gap at `start_offset`, if there is one.
    async fn read_local(&self) -> Result<Option<(LaneRead, Option<LocalGap>)>, PeerError> {
        let read = match (self.read_within_budget(self.source).await, self.remote_ranges_cache) {
            (Err(PeerError::Rejected(error)), Some(cache)) if is_tier_error(&error) => {
                self.read_other_copy(cache, error).boxed().await?
            }
            (read, _) => read?,
        };
        let Some((mut batches, end, memory)) = read else { return Ok(None) };
        let has_unknown_outcome =
            || batches.iter().any(|batch| batch.transaction_status == TransactionStatus::Unknown);
        let has_gaps = || {
            self.read_router.gaps_within_retention(self.lane.stream).iter().any(|gap| gap.lane == self.lane)
                // Filling a gap does not update the outcomes in the volume.
                || self.read_router.catalog().state().tiers().lane(self.lane, self.read_router.shard_host().local_origin().region).is_some_and(|tiered| tiered.filled_bytes > 0)
        };
        // Kafka readers ask other regions for a transaction's outcome only if its commit or abort marker may be in a
        // gap.
        let skips_outcome_search =
            self.read_mode == ReadMode::Committed && !(has_unknown_outcome() && has_gaps());
        // Every reader needs the lost events that another region has recovered from its bucket.
        let reports_loss =
            |batch: &LaneBatch| batch.hole_len > 0 && batch.marker() == Some(TransactionMarker::LOST_EVENTS);
        let mode = match self.read_mode {
            _ if skips_outcome_search => ReadMode::Uncommitted,
            ReadMode::Uncommitted if batches.iter().any(reports_loss) && has_gaps() => ReadMode::Committed,
            mode => mode,
        };
        let gap = split_at_gap(&mut batches, self.start_offset, end, mode);
        Ok(Some(((batches, end, memory), gap)))
    }

    /// Reads from another region what this region's bucket has failed to return, or else returns its `error`.
    pub async fn read_other_copy(
        &self,
        cache: &RemoteRangesCache,
        error: ApiError,
    ) -> Result<Option<LaneRead>, PeerError> {
        let Self { read_router, lane, start_offset, max_bytes, .. } = *self;
        let ranges = &cache.get(read_router, lane.stream).await;
        self.with_memory(|| async move {
            read_from_other_copy(read_router, ranges, lane, start_offset, max_bytes).await.ok_or(())
        })
        .await
        .map_err(|()| PeerError::Rejected(error))
    }

    async fn fill_gap(
        &self,
        gap: LocalGap,
        remote_ranges: &RemoteRangesCache,
        known_gap: &mut Option<LocalGap>,
    ) -> Result<Option<LaneRead>, PeerError> {
        let Self { read_router, lane, start_offset, read_mode, .. } = *self;
        let (cache, generation) = (remote_ranges, ReadGeneration::current(read_router, lane.stream));
        let remote_ranges = remote_ranges.get(read_router, lane.stream).await;
        let lane_ranges = remote_ranges.get(&lane).map_or(&[][..], Vec::as_slice);
        let (mut search, first_untrimmed) =
            (GapSearch::new(start_offset, gap, read_mode), read_router.first_untrimmed_offset(lane));
        let mut bucket_error = None;
        for remote_range in lane_ranges {
            if !search.should_fetch(remote_range, first_untrimmed) {
                continue;
            }
            match self.read_within_budget(ReadSource::Peer(remote_range.node)).await {
                // The node stores the events, but does not know yet that they are confirmed.
                Ok(Some((_, end, _))) if end <= start_offset => search.record_failure(remote_range),
                Ok(Some((mut batches, _, memory))) => {
                    if search.accept_batches(&mut batches) {
                        debug_assert!(
                            (batches[0].previous_end()..batches[0].next_offset()).contains(&start_offset),
                            "the first batch that fills a gap contains the requested offset"
                        );
                        *known_gap = Some(gap);
                        return Ok(Some((batches, gap.lane_end_offset, memory)));
                    }
                }
                Ok(None) => return Ok(None),
                Err(PeerError::Rejected(error)) if is_tier_error(&error) => bucket_error = Some(error),
                Err(error) => {
                    tracing::debug!(%lane, node = %remote_range.node, ?error, "failed to read events from another region");
                    search.record_failure(remote_range);
                }
            }
        }
        if let Some(error) = bucket_error {
            return Err(PeerError::Rejected(error));
        }
        let is_switching = read_router.catalog().state().moves().is_switching(lane.stream);
        if is_switching || generation.check(read_router).is_err() {
            // The events may have moved to other nodes, so their absence proves no gap.
            cache.0.lock().remove(&lane.stream);
            return Err(PeerError::Rejected(moved_error(lane.stream)));
        }
        match search.finish() {
            GapFallback::SkipTo(resume_offset) => {
                *known_gap = Some(gap);
                Ok(Some((
                    vec![LaneBatch::gap_before(resume_offset)],
                    gap.lane_end_offset,
                    BytePermit::default(),
                )))
            }
            GapFallback::ReadLocalBatches => Ok(self.read_local().await?.map(|(read, _)| read)),
            GapFallback::RetryFetchFrom(region) => Err(PeerError::Unreachable(format!(
                "failed to fetch offset {start_offset} of lane {lane} from region {region}; try again"
            ))),
        }
    }

    async fn read_within_budget(&self, source: ReadSource) -> Result<Option<LaneRead>, PeerError> {
        let Self { read_router, lane, start_offset, max_bytes, .. } = *self;
        let read_batches = || async move {
            match source {
                ReadSource::Local => {
                    read_router.read_local(lane, start_offset, max_bytes).await.map_err(PeerError::Rejected)
                }
                ReadSource::Peer(node) => {
                    read_router.peers().read_lane(node, lane, start_offset, max_bytes as u64).await
                }
                ReadSource::Unavailable => {
                    Box::pin(read_lane_in_region(read_router, lane, start_offset, max_bytes))
                        .await
                        .map_err(PeerError::Rejected)
                }
            }
        };
        self.with_memory(read_batches).await
    }

    async fn with_memory<E, F>(&self, read_batches: impl Fn() -> F) -> Result<Option<LaneRead>, E>
    where
        F: Future<Output = Result<(Vec<LaneBatch>, Offset), E>>,
    {
        let Self { max_bytes, memory_budget, .. } = *self;
        if !self.holds_memory_permit {
            return read_with_permit(memory_budget, max_bytes, read_batches).await.map(Some);
        }
        let Some(mut memory) = memory_budget.try_acquire(max_bytes as u64) else { return Ok(None) };
        let (batches, end) = read_batches().await?;
        let read_bytes: u64 = batches.iter().map(|batch| batch.batch.len() as u64).sum();
        let Some(extra_permit) = memory_budget.try_acquire(read_bytes.saturating_sub(memory.bytes())) else {
            return Ok(None);
        };
        memory.merge(extra_permit);
        Ok(Some((batches, end, memory.split(read_bytes))))
    }
}
