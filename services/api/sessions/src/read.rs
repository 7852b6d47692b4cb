//! Reads lanes for a protocol session, and waits for new events in them.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::{FuturesOrdered, FuturesUnordered};
use meridian_batch::{BatchLimits, BatchView, clear_transactional_flag, decode_batch};
use meridian_metadata::catalog::StreamRow;
use meridian_region::Gap;
use meridian_shard::ReadError;
use meridian_storage::index::TransactionStatus;
use meridian_types::limits::BATCH_BYTES;
use meridian_types::{Lane, Offset, Partition, Seq, ShardId, StreamId, Timestamp};
use meridian_wire::v1::stalled_transaction::State;
use meridian_wire::{ApiError, Reason};
use parking_lot::Mutex;

use super::session::ProtocolSession;
use meridian_gateway::Gateway;
use meridian_gateway::gateway::observed_clients::ClientRole;
use meridian_gateway::gateway::quota_table::limit::FETCH_RATE_LIMIT_KINDS;
use meridian_gateway::quotas::throttle::MAX_THROTTLE_WAIT;
use meridian_gateway::subscribe::delivery_tracker::count_delivered_events;
use meridian_reads::acknowledged_ends::acknowledged_extents;
use meridian_reads::extents::StoredLaneExtent;
use meridian_reads::gap_search::{LocalGap, ReadMode};
use meridian_reads::gather::ShardQueryResponses;
use meridian_reads::generations::{MoveRetry, ReadGeneration, has_whole_copy};
use meridian_reads::lane_read::{LaneBatch, damaged_batch_error, read_with_permit};
use meridian_reads::lane_reader::LaneReader;
use meridian_reads::lane_watch::{LaneWatch, LanesWithNewEvents};
use meridian_reads::local_replicas::run_blocking;
use meridian_reads::lost_tails::final_segment_end;
use meridian_reads::peers::PeerError;
use meridian_reads::read_source::ReadSource;
use meridian_reads::remote_ranges::MissingOlderEvents;
use meridian_reads::tier::bucket_wait::{BucketWait, unless_waiting_for_bucket};
use meridian_reads::tier::extents::retained_range;
use meridian_reads::tier_fallback::read_lane_with_fallback;
use meridian_reads::visibility::{lane_visibility, visible_seq};

/// Maximum size of one read of a lane.
const MAX_BYTES_PER_LANE_READ: usize = 4 << 20;
/// Maximum number of lanes that one call reads concurrently. Each read reserves its full size limit while it runs.
const MAX_CONCURRENT_READS: usize = 4;
/// Poll interval for lanes of which this node has no replica.
const REMOTE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of lanes whose last read position a session tracks.
const MAX_TRACKED_LANES_PER_SESSION: usize = 4096;
/// Maximum number of lanes in which a timestamp is looked up concurrently.
const MAX_CONCURRENT_TIME_LOOKUPS: usize = 16;
/// The size and maximum number of the reads that look for a timestamp after compacted events.
const BYTES_PER_TIME_LOOKUP_READ: usize = 256 << 10;
const MAX_READS_PER_TIME_LOOKUP: usize = 64;
/// How long readers are still told that a transaction committed, after this region had skipped that transaction.
const LATE_COMMIT_NOTICE_TTL_MS: u64 = 60 * 60 * 1000;

/// A request to read from one lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LaneFetch {
    pub lane: Lane,
    /// The first offset to read.
    pub from_offset: Offset,
    /// Batches that start at or after this offset are not returned.
    pub stop_before_offset: Offset,
    /// Approximate size limit. The first batch is returned even if it is larger. With 0, only the lane's bounds are
    /// returned.
    pub max_bytes: usize,
    /// Whether to stop before the first open transaction.
    pub read_committed: bool,
}

impl LaneFetch {
    /// Returns a request for a lane's bounds only.
    pub(crate) const fn bounds_only(lane: Lane) -> Self {
        Self {
            lane,
            from_offset: Offset(u64::MAX),
            stop_before_offset: Offset(u64::MAX),
            max_bytes: 0,
            read_committed: false,
        }
    }
}

/// The result of reading one lane.
pub struct FetchedLane {
    /// Stored batches. The first one may start before the requested offset.
    pub batches: Vec<Bytes>,
    /// Whether batches are missing because they are still being loaded from a bucket.
    pub is_loading: bool,
    /// If only a hole separates the result from `stop_before_offset`, the end of that hole. Otherwise 0.
    pub(crate) hole_end: Offset,
    /// The first retained offset. If it is past the requested offset, no reachable region has the events in between.
    pub start_offset: Offset,
    /// The offset after the last event.
    pub end_offset: Offset,
    /// The first offset of the oldest open transaction, or `end_offset` if no transaction is open.
    pub stable_offset: Offset,
    /// Base offsets of the batches whose transactions were not committed.
    pub aborted_batch_offsets: Vec<Offset>,
    /// Notices for a read-committed reader about transactions that block the lane (stalled), or that readers have
    /// passed without knowing the outcome (skipped). The offset is the transaction's first offset in the lane, or zero
    /// if the transaction is stalled or that offset is unknown. A skipped transaction that is later found to have
    /// committed gets a notice too. For any reader, expired events from before a conversion count as skipped.
    pub stalled_transactions: Vec<(State, Offset)>,
    /// Reserves the memory of `batches` in the node's budget until it is dropped.
    pub memory_permit: Box<dyn Any + Send + Sync>,
}

/// The range of a lane that this region stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LaneExtent {
    pub lane: Lane,
    /// The first retained offset.
    pub start_offset: Offset,
    /// The offset after the last event.
    pub end_offset: Offset,
    /// The first offset of the oldest open transaction, or `end_offset` if no transaction is open.
    pub stable_offset: Offset,
    /// The offset of the first event whose timestamp is at or after the requested time, or `None` if there is no such
    /// event.
    pub offset_at_time: Option<Offset>,
    /// Size of the batches that this region retains.
    pub retained_bytes: u64,
    /// Whether the end may lie past the cut of a planned move, at offsets that the new home reuses.
    pub is_end_provisional: bool,
    /// Earlier events are only in the bucket. 0 if the bucket has none.
    pub local_start: Offset,
    /// The offset after the last uploaded event, or 0.
    pub tiered_end: Offset,
}

/// A lane's start offset, last stable offset (as in Kafka) and end offset, or the error from looking them up.
type LaneBounds = Result<(Offset, Offset, Offset), ApiError>;

type BucketWaits = Mutex<Vec<BucketWait>>;

impl ProtocolSession {
    /// Returns no batches for the lanes that are being loaded from a bucket, but a wait for each of them.
    pub(crate) async fn read_available_lanes(
        &self,
        fetches: &[LaneFetch],
        holds_memory_permit: bool,
    ) -> (Vec<Result<FetchedLane, ApiError>>, Vec<BucketWait>) {
        let bucket_waits = &BucketWaits::default();
        let mut results = Vec::with_capacity(fetches.len());
        let mut remaining = fetches.iter().zip(self.lane_bounds(fetches).await);
        // Read one lane at a time until one returns batches, because only a caller that holds no memory permit may wait
        // for one. The later lanes therefore cannot starve that first lane.
        for (fetch, bounds) in remaining.by_ref() {
            let result = self.fetch_lane(fetch, bounds, holds_memory_permit, bucket_waits).await;
            let has_batches = result.as_ref().is_ok_and(|lane| !lane.batches.is_empty());
            results.push(result);
            if has_batches {
                break;
            }
        }
        let mut reads = FuturesOrdered::new();
        for (fetch, bounds) in remaining {
            reads.push_back(self.fetch_lane(fetch, bounds, true, bucket_waits));
            if reads.len() == MAX_CONCURRENT_READS {
                results.extend(reads.next().await);
            }
        }
        while let Some(result) = reads.next().await {
            results.push(result);
        }
        let waits = std::mem::take(&mut *bucket_waits.lock());
        let results = results
            .into_iter()
            .map(|result| result.map_err(|error| self.0.read_call.record_rejection(error)));
        (results.collect(), waits)
    }

    /// Returns the bounds of each lane, or an error if the session may not read it.
    async fn lane_bounds(&self, fetches: &[LaneFetch]) -> Vec<LaneBounds> {
        let gateway = match self.0.read_call.authenticated_gateway() {
            Ok(gateway) => gateway,
            Err(error) => return fetches.iter().map(|_| Err(error.clone())).collect(),
        };
        let streams: BTreeSet<StreamId> = fetches.iter().map(|fetch| fetch.lane.stream).collect();
        let generations: BTreeMap<StreamId, ReadGeneration> =
            streams.iter().map(|id| (*id, ReadGeneration::current(gateway.reads(), *id))).collect();
        let stream_errors: BTreeMap<StreamId, ApiError> = streams
            .into_iter()
            .filter_map(|stream| {
                let stream_row =
                    gateway.check_serves_reads().and_then(|()| self.0.read_call.authorized_stream(stream));
                let admission_result = stream_row.and_then(|stream_row| {
                    gateway.observe_client(stream, ClientRole::Consumer);
                    gateway.caller_quotas(stream_row.tenant).admit_connection(gateway.caller().connection())
                });
                Some((stream, admission_result.err()?))
            })
            .collect();
        let allowed_lanes =
            fetches.iter().map(|fetch| fetch.lane).filter(|lane| !stream_errors.contains_key(&lane.stream));
        let (local_lanes, remote_lanes): (Vec<Lane>, Vec<Lane>) =
            allowed_lanes.partition(|lane| serves_lane(gateway, *lane));
        self.record_read_seqs(gateway, &local_lanes);
        let mut bounds_by_lane = local_lane_bounds(gateway, local_lanes).await;
        if !remote_lanes.is_empty() {
            bounds_by_lane.extend(remote_lane_bounds(gateway, remote_lanes).await);
        }
        let unreachable_error = |lane: Lane| Err(lane_unreachable_error(gateway, lane));
        let lane_bounds_for = |fetch: &LaneFetch| match stream_errors.get(&fetch.lane.stream) {
            Some(error) => Err(error.clone()),
            None => {
                generations[&fetch.lane.stream].check(gateway.reads())?;
                let bounds =
                    bounds_by_lane.get(&fetch.lane).cloned().unwrap_or_else(|| unreachable_error(fetch.lane));
                bounds.map(|(start, stable, end)| {
                    let start = first_readable_offset(gateway, fetch.lane, start, end);
                    let stable = gateway.reads().last_stable_offset(fetch.lane, stable, end).max(start);
                    // Only a read shows whether the rest of an ended lane's segments is lost.
                    let final_end = final_segment_end(&gateway.catalog().state(), fetch.lane).max(end);
                    (start, if stable < end { stable } else { final_end }, final_end)
                })
            }
        };
        fetches.iter().map(lane_bounds_for).collect()
    }

    /// Remembers how far each lane's shard is visible, so that `wait_for_stored_lanes` can detect events appended
    /// after this read.
    fn record_read_seqs(&self, gateway: &Gateway, lanes: &[Lane]) {
        let mut last_read_seqs = self.0.last_read_seqs.lock();
        if last_read_seqs.len() > MAX_TRACKED_LANES_PER_SESSION {
            // Clearing the last read seqs is safe: at worst, a reader that waits on one of these lanes wakes up early
            // and finds no events.
            last_read_seqs.clear();
        }
        let catalog = gateway.catalog().state();
        last_read_seqs.extend(lanes.iter().filter_map(|lane| {
            let shard = catalog.shard_of(*lane)?;
            let applied_seq = gateway.shard_host().get(shard)?.progress().applied_seq;
            Some((*lane, visible_seq(gateway.reads(), &catalog, lane.stream, shard, applied_seq)))
        }));
    }

    async fn fetch_lane(
        &self,
        fetch: &LaneFetch,
        bounds: LaneBounds,
        holds_memory_permit: bool,
        bucket_waits: &BucketWaits,
    ) -> Result<FetchedLane, ApiError> {
        let (start_offset, mut stable_offset, end_offset) = bounds?;
        let LaneFetch { lane, from_offset, stop_before_offset, max_bytes, read_committed } = *fetch;
        let blocked_at = Some(stable_offset).filter(|offset| *offset <= from_offset && *offset < end_offset);
        let notices_for = |batches: &[LaneBatch]| match read_committed {
            true => stalled_transactions_to_report(self.0.read_call.gateway(), lane, blocked_at, batches),
            false => Vec::new(),
        };
        let make_empty_result = move |start_offset| FetchedLane {
            batches: Vec::new(),
            hole_end: Offset::ZERO,
            start_offset,
            end_offset,
            stable_offset,
            aborted_batch_offsets: Vec::new(),
            stalled_transactions: notices_for(&[]),
            memory_permit: Box::new(()),
            is_loading: false,
        };
        // With a bucket, the bounds can miss a recent upload, so only a read proves a gap.
        let reads = self.0.read_call.gateway().reads();
        let is_start_exact = reads.tier().is_none();
        if from_offset < start_offset && from_offset < reads.first_untrimmed_offset(lane) {
            let untrimmed = reads.first_untrimmed_offset(lane).min(start_offset);
            return Ok(make_empty_result(if is_start_exact { start_offset } else { untrimmed }));
        }
        // Events that this region has deleted may still be readable from another region.
        let mut gap = (is_start_exact && from_offset < start_offset).then_some(LocalGap {
            end_offset: start_offset,
            lane_end_offset: end_offset,
            has_unknown_transaction_outcome: false,
        });
        let start_offset = start_offset.min(from_offset);
        let readable_end = if read_committed { stable_offset } else { end_offset };
        if max_bytes == 0 || from_offset >= readable_end {
            return Ok(make_empty_result(start_offset));
        }
        let gateway = self.0.read_call.authenticated_gateway()?;
        if gateway.catalog().state().is_restoring(lane.stream) {
            return Ok(make_empty_result(start_offset));
        }
        let quotas = self.caller_quotas();
        if quotas.as_ref().is_some_and(|quotas| {
            quotas.check_rate_limits(FETCH_RATE_LIMIT_KINDS, MAX_THROTTLE_WAIT).is_err()
        }) {
            return Ok(make_empty_result(start_offset));
        }
        let reader_budgets = quotas.as_ref().and_then(|quotas| quotas.reader_memory_budgets());
        let memory_budget = reader_budgets
            .map_or(&gateway.memory_budgets().delivery_memory, |reader_budgets| {
                &reader_budgets.delivery_memory
            });
        let reader = LaneReader {
            read_router: gateway.reads(),
            lane,
            start_offset: from_offset,
            max_bytes: max_bytes.min(MAX_BYTES_PER_LANE_READ),
            read_mode: if read_committed { ReadMode::Committed } else { ReadMode::Uncommitted },
            source: if serves_lane(gateway, lane) { ReadSource::Local } else { ReadSource::Unavailable },
            remote_ranges_cache: Some(&self.0.shared_state.remote_ranges_cache),
            memory_budget,
            holds_memory_permit,
        };
        let read_result = match unless_waiting_for_bucket(pin!(reader.read_preferring_zone(&mut gap))).await {
            Ok(read_result) => read_result,
            Err(wait) => {
                bucket_waits.lock().push(wait);
                return Ok(FetchedLane { is_loading: true, ..make_empty_result(start_offset) });
            }
        };
        let read_result = read_result.map_err(|error| match error {
            PeerError::Unreachable(message) => ApiError::new(Reason::ShardUnreachable, message),
            PeerError::Rejected(error) => error,
        })?;
        let Some((mut batches, end_after_read, permit)) = read_result else {
            return Ok(make_empty_result(start_offset));
        };
        if let Some(first) = batches.first().filter(|first| first.previous_end() > from_offset) {
            // Return only the new start offset, because Kafka clients would mistake a jump in offsets for compaction
            // and not report the missing events.
            return Ok(make_empty_result(first.previous_end()));
        }
        // Adjust `stable_offset` and `end_offset` to match the batches, which may have been read later than those
        // offsets, or from another node.
        let first_open_offset = batches
            .iter()
            .find(|batch| batch.transaction_status == TransactionStatus::Open)
            .map(LaneBatch::previous_end);
        if stable_offset == end_offset {
            stable_offset = batches.last().map_or(end_offset, LaneBatch::next_offset).max(end_offset);
        }
        let (stable_offset, end_offset) = (
            first_open_offset.map_or(stable_offset, |first| first.min(stable_offset)),
            end_after_read.max(stable_offset),
        );
        let returned_count = batches.partition_point(|batch| {
            batch.base_offset < stop_before_offset && (!read_committed || batch.base_offset < stable_offset)
        });
        let next_base_offset = batches.get(returned_count).map(|batch| batch.base_offset);
        let hole_end = next_base_offset.filter(|offset| *offset >= stop_before_offset).unwrap_or_default();
        batches.truncate(returned_count);
        let is_aborted = |batch: &&LaneBatch| {
            matches!(batch.transaction_status, TransactionStatus::Aborted | TransactionStatus::Unknown)
        };
        let aborted_batch_offsets =
            batches.iter().filter(is_aborted).map(|batch| batch.base_offset).collect();
        let stalled_transactions = notices_for(&batches);
        let (mut events, mut max_bytes) = (0, 0);
        let count_and_extract_batch = |batch: LaneBatch| {
            events += u64::from(batch.event_count);
            max_bytes += batch.batch.len() as u64;
            batch.batch
        };
        let batches = batches.into_iter().map(count_and_extract_batch).collect();
        count_delivered_events(gateway, lane.stream, events, max_bytes);
        Ok(FetchedLane {
            batches,
            hole_end,
            start_offset,
            end_offset,
            stable_offset,
            aborted_batch_offsets,
            stalled_transactions,
            memory_permit: Box::new(permit),
            is_loading: false,
        })
    }

    /// Waits until one of `lanes` has new events since this session last read it. May return spuriously.
    pub(crate) async fn wait_for_stored_lanes(&self, lanes: &[Lane]) {
        let Ok(gateway) = self.0.read_call.authenticated_gateway() else { return };
        let watched_lanes: BTreeSet<Lane> = lanes.iter().copied().collect();
        let mut resume_seqs: BTreeMap<(StreamId, ShardId), Seq> = BTreeMap::new();
        let mut has_remote_lanes = false;
        {
            let last_read_seqs = self.0.last_read_seqs.lock();
            for lane in &watched_lanes {
                match gateway.reads().shard_of(*lane).filter(|_| serves_lane(gateway, *lane)) {
                    Some(shard) => {
                        let seq = last_read_seqs.get(lane).copied().unwrap_or(Seq::ZERO);
                        let lowest_seq = resume_seqs.entry((lane.stream, shard)).or_insert(seq);
                        *lowest_seq = seq.min(*lowest_seq);
                    }
                    None => has_remote_lanes = true,
                }
            }
        }
        let mut watches: BTreeMap<StreamId, LaneWatch> = BTreeMap::new();
        for ((stream, shard), seq) in resume_seqs {
            if let Some(shard) = gateway.shard_host().get(shard) {
                let watch = watches.entry(stream).or_insert_with(|| LaneWatch::new(stream, gateway.reads()));
                watch.watch_shard_after_seq(&shard, seq);
            }
        }
        let mut pending_watches: FuturesUnordered<_> =
            watches.into_values().map(|watch| wait_for_any_lane(watch, &watched_lanes)).collect();
        let wait_for_append = async {
            if pending_watches.next().await.is_none() {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            () = wait_for_append => {}
            () = tokio::time::sleep(REMOTE_POLL_INTERVAL), if has_remote_lanes => {}
        }
    }

    /// Start and end offsets of a stream's lanes in this region, including closed incarnations. The region's own lanes include every event
    /// acknowledged before the call. Lanes that no reachable node serves are omitted.
    ///
    /// # Errors
    /// STREAM_NOT_FOUND, PERMISSION_DENIED, NOT_READY, NOT_LEADER, DAMAGED.
    pub async fn stored_lane_extents(
        &self,
        stream: StreamId,
        since: Option<Timestamp>,
    ) -> Result<Vec<LaneExtent>, ApiError> {
        let extents_lookup = async {
            let gateway = self.0.describe_call.authenticated_gateway()?;
            let mut retry = MoveRetry::default();
            loop {
                let stream_row = self.0.describe_call.authorized_stream(stream)?;
                gateway.check_ready()?;
                match current_lane_extents(gateway, &stream_row, since).await {
                    Err(error) => retry.wait(error).await?,
                    extents => return extents,
                }
            }
        };
        extents_lookup.await.map_err(|error| self.0.describe_call.record_rejection(error))
    }
}

async fn wait_for_any_lane(mut watch: LaneWatch, watched_lanes: &BTreeSet<Lane>) {
    loop {
        match watch.next().await {
            Some(LanesWithNewEvents::Listed(lanes))
                if !lanes.iter().any(|lane| watched_lanes.contains(lane)) => {}
            Some(_) => return,
            None => return std::future::pending().await,
        }
    }
}

/// Returns whether this node's replica serves readers of a lane.
fn serves_lane(gateway: &Gateway, lane: Lane) -> bool {
    let shard = gateway.reads().shard_of(lane).filter(|shard| gateway.region().serves_reads(*shard));
    shard.is_some_and(|shard| has_whole_copy(gateway.reads(), lane.stream, shard))
}

/// Returns the notices about stalled or skipped transactions that a read-committed reader should receive together with
/// `batches`. `blocked_at` is the start of the open transaction that the reader has reached, if any.
fn stalled_transactions_to_report(
    gateway: &Gateway,
    lane: Lane,
    blocked_at: Option<Offset>,
    batches: &[LaneBatch],
) -> Vec<(State, Offset)> {
    let (placement, now) = (gateway.region().placement(), gateway.clock().now());
    let mut notices = Vec::new();
    if let Some(first_offset) = blocked_at.filter(|_| is_lane_stalled(gateway, lane)) {
        notices.push((State::Stalled, first_offset));
    }
    for batch in batches.iter().filter(|batch| batch.transaction_status == TransactionStatus::Unknown) {
        // Placement may not list the skipped transaction, if the transaction's end marker was lost or the origin
        // region was restored.
        let skipped_transaction = placement.skipped_transactions_in_lane(lane).find(|skipped_transaction| {
            (skipped_transaction.first_offset..skipped_transaction.lane_end_offset)
                .contains(&batch.base_offset)
        });
        notices.push((
            State::Skipped,
            skipped_transaction.map_or(Offset::ZERO, |skipped_transaction| skipped_transaction.first_offset),
        ));
    }
    notices.dedup();
    for skipped_transaction in placement.skipped_transactions_in_lane(lane) {
        if skipped_transaction
            .commit_discovered_at
            .is_some_and(|committed_at| now.0.saturating_sub(committed_at.0) < LATE_COMMIT_NOTICE_TTL_MS)
        {
            notices.push((State::Committed, skipped_transaction.first_offset));
        }
    }
    notices
}

/// Whether the lane's open transactions cannot finish because their origin region is unreachable. A node without a
/// replica of the lane checks only reachability, because that node cannot tell whether the lane's events still arrive
/// through a relay region.
fn is_lane_stalled(gateway: &Gateway, lane: Lane) -> bool {
    let (overview, has_replica) = (gateway.reads().overview_state(), serves_lane(gateway, lane));
    let now = overview.now();
    let stalls = overview.stall_tracker.lock();
    match has_replica {
        true => stalls.stall_duration(lane, now).is_some(),
        false => stalls.is_unreachable(lane.origin.region, now),
    }
}

/// Returns a lane's start offset for readers. Trimmed events disappear immediately, although their space is freed
/// later.
fn first_readable_offset(gateway: &Gateway, lane: Lane, start: Offset, end: Offset) -> Offset {
    start.max(gateway.reads().first_untrimmed_offset(lane).min(end))
}

fn lane_unreachable_error(gateway: &Gateway, lane: Lane) -> ApiError {
    gateway
        .reads()
        .shard_of(lane)
        .map_or_else(|| gateway.not_ready_error(), |shard| gateway.reads().shard_unreachable_error(shard))
}

/// Fails if the visible end is uncertain, because the client would take it for the end of the partition.
fn bounds_of(extent: &StoredLaneExtent) -> LaneBounds {
    if extent.visibility.is_some_and(|visibility| visibility.is_uncertain) {
        let message = format!(
            "this region does not know yet which events of lane {} are confirmed; try again",
            extent.lane
        );
        return Err(ApiError::new(Reason::NotLeader, message));
    }
    Ok((extent.start_offset, extent.last_stable_offset, extent.end_offset))
}

/// Returns the bounds of lanes in this node's replicas.
async fn local_lane_bounds(gateway: &Gateway, lanes: Vec<Lane>) -> BTreeMap<Lane, LaneBounds> {
    let (reads, reader, requested_lanes) =
        (gateway.reads().clone(), gateway.shard_host().reader(), lanes.clone());
    let bounds_future = run_blocking(move || {
        let read_lane_bounds = |lane: Lane| {
            // A lane that is not in the index has never been written to.
            let Some(state) = reader.lane_state(lane)? else { return Ok((lane, Ok(Default::default()))) };
            let (catalog, region) = (reads.catalog().state(), reads.shard_host().local_origin().region);
            let extent = StoredLaneExtent {
                start_offset: retained_range(&state, catalog.tiers().lane(lane, region)).0,
                end_offset: state.end_offset,
                last_stable_offset: reader.last_stable_offset(lane, &state)?,
                visibility: lane_visibility(&reads, &catalog, lane, state.end_offset)?,
                ..StoredLaneExtent::empty(lane)
            };
            Ok((lane, bounds_of(&extent.visible())))
        };
        requested_lanes
            .into_iter()
            .map(read_lane_bounds)
            .collect::<Result<BTreeMap<Lane, LaneBounds>, ReadError>>()
    });
    bounds_future
        .await
        .unwrap_or_else(|error| lanes.into_iter().map(|lane| (lane, Err(error.clone()))).collect())
}

/// Returns the bounds of lanes on other nodes. Lanes that no reachable node serves are omitted.
async fn remote_lane_bounds(gateway: &Gateway, lanes: Vec<Lane>) -> BTreeMap<Lane, LaneBounds> {
    let mut lanes_by_stream: BTreeMap<StreamId, Vec<Lane>> = BTreeMap::new();
    lanes.into_iter().for_each(|lane| lanes_by_stream.entry(lane.stream).or_default().push(lane));
    let mut bounds = BTreeMap::new();
    for (stream, lanes) in lanes_by_stream {
        let shards: BTreeSet<ShardId> =
            lanes.iter().filter_map(|lane| gateway.reads().shard_of(*lane)).collect();
        match gateway.reads().reachable_lane_extents(stream, shards, None, Duration::ZERO).await {
            Ok(gathered_extents) => {
                let extents = extents_by_lane(gathered_extents, |lane| gateway.reads().shard_of(lane), lanes);
                bounds.extend(extents.into_iter().map(|(lane, extent)| (lane, bounds_of(&extent))));
            }
            Err(error) => bounds.extend(lanes.into_iter().map(|lane| (lane, Err(error.clone())))),
        }
    }
    bounds
}

async fn current_lane_extents(
    gateway: &Gateway,
    stream_row: &StreamRow,
    since: Option<Timestamp>,
) -> Result<Vec<LaneExtent>, ApiError> {
    let (state, local_origin) = (gateway.catalog().state(), gateway.shard_host().local_origin());
    let partitions = || (0..stream_row.settings.partitions).map(Partition);
    let lanes: Vec<Lane> = state
        .origins_of(stream_row)
        .flat_map(|origin| {
            partitions().map(move |partition| Lane { stream: stream_row.id, partition, origin })
        })
        .collect();
    let shards = lanes.iter().filter_map(|lane| gateway.reads().shard_of(*lane));
    let (origin_shards, mirror_shards): (BTreeSet<ShardId>, BTreeSet<ShardId>) =
        shards.partition(|shard| shard.origin == local_origin);
    let gathered_extents =
        if let Some(extents) = acknowledged_extents(gateway.reads(), stream_row.id, since).await? {
            ShardQueryResponses { responses: vec![extents], unreachable_shards: BTreeSet::new() }
        } else {
            let mut origin_extents =
                gateway.reads().leader_confirmed_extents(stream_row.id, origin_shards.clone()).await?;
            if since.is_some() {
                origin_extents = gateway.reads().lane_extents(stream_row.id, origin_shards, since).await?;
            }
            let mut gathered_extents = gateway
                .reads()
                .reachable_lane_extents(stream_row.id, mirror_shards, since, Duration::ZERO)
                .await?;
            gathered_extents.responses.push(origin_extents);
            gathered_extents
        };
    let extents = extents_by_lane(gathered_extents, |lane| gateway.reads().shard_of(lane), lanes);
    ReadGeneration::of(stream_row).check(gateway.reads())?;
    // Check for gaps in this region's mirror before the reader's start position. The reader would otherwise skip those
    // events without notice.
    let is_affected_by_gap = |(lane, extent): &(Lane, StoredLaneExtent), missed: &Gap| {
        missed.lane == *lane && (since.is_some() || missed.start_offset < extent.start_offset)
    };
    let has_gaps = gateway
        .reads()
        .gaps_within_retention(stream_row.id)
        .iter()
        .any(|gap| extents.iter().any(|entry| is_affected_by_gap(entry, gap)));
    let missing_history = &if has_gaps {
        gateway.reads().missing_older_events(stream_row.id, since).await
    } else {
        MissingOlderEvents::default()
    };
    let home_revision = state.homes().write_revision(stream_row.id);
    let (tiers, region) = (state.tiers(), gateway.reads().shard_host().local_origin().region);
    let resolved_extents = futures::stream::iter(extents).map(
        |(
            lane,
            StoredLaneExtent {
                start_offset,
                end_offset,
                offset_at_time,
                last_stable_offset,
                retained_bytes,
                local_start,
                fenced_revision,
                ..
            },
        )| async move {
            let readable_start = first_readable_offset(gateway, lane, start_offset, end_offset);
            let (start_offset, offset_at_time) = (
                missing_history.first_available_offset(lane, readable_start),
                offset_at_time.max(readable_start),
            );
            let offset_at_time =
                match (since, missing_history.reader_start_offset(lane, offset_at_time).max(start_offset)) {
                    (Some(_), earlier) if earlier < offset_at_time => Some(earlier),
                    (Some(since), _) if offset_at_time < end_offset => {
                        let offset =
                            Box::pin(skip_older_survivors(gateway, lane, offset_at_time, since)).await?;
                        match offset < end_offset {
                            true => Some(offset_for_time_in_batch(gateway, lane, offset, since).await?),
                            false => None,
                        }
                    }
                    _ => None,
                };
            let tier = tiers.lane(lane, region).filter(|tier| !tier.is_empty());
            Ok::<_, ApiError>(LaneExtent {
                lane,
                start_offset,
                end_offset,
                stable_offset: last_stable_offset.max(readable_start),
                offset_at_time,
                retained_bytes,
                is_end_provisional: fenced_revision > 0 && u64::from(fenced_revision) >= home_revision,
                local_start: tier.map_or(Offset::ZERO, |_| local_start),
                tiered_end: tier.map_or(Offset::ZERO, |tier| tier.end),
            })
        },
    );
    resolved_extents.buffered(MAX_CONCURRENT_TIME_LOOKUPS).collect::<Vec<_>>().await.into_iter().collect()
}

/// Advances `offset` to the first batch that has an event at or after `since`, because the index still has the times of
/// compacted events. Stops early at a gap or after many reads.
async fn skip_older_survivors(
    gateway: &Gateway,
    lane: Lane,
    mut offset: Offset,
    since: Timestamp,
) -> Result<Offset, ApiError> {
    if offset >= gateway.reads().compacted_before(lane) {
        return Ok(offset);
    }
    for _ in 0..MAX_READS_PER_TIME_LOOKUP {
        let read = move || read_lane_with_fallback(gateway.reads(), lane, offset, BYTES_PER_TIME_LOOKUP_READ);
        let (batches, _, _permit) =
            read_with_permit(&gateway.memory_budgets().delivery_memory, BYTES_PER_TIME_LOOKUP_READ, read)
                .await?;
        if batches.is_empty() {
            break;
        }
        for batch in batches {
            if batch.previous_end() > offset || batch.transaction_status == TransactionStatus::Unknown {
                return Ok(offset);
            }
            let is_older =
                BatchView::new(&batch.batch).is_ok_and(|view| view.max_timestamp().unsigned_abs() < since.0);
            if !is_older && !batch.is_marker_or_aborted() {
                return Ok(offset.max(batch.base_offset));
            }
            offset = batch.next_offset();
        }
    }
    Ok(offset)
}

/// Returns the offset of the first event with a timestamp of at least `since`. `batch_offset` must be an offset in the
/// first batch that contains such an event.
async fn offset_for_time_in_batch(
    gateway: &Gateway,
    lane: Lane,
    batch_offset: Offset,
    since: Timestamp,
) -> Result<Offset, ApiError> {
    let read_batch = || read_lane_with_fallback(gateway.reads(), lane, batch_offset, 1);
    let (batches, _, _permit) =
        read_with_permit(&gateway.memory_budgets().delivery_memory, 1, read_batch).await?;
    let Some(LaneBatch { base_offset, batch, .. }) =
        batches.into_iter().find(|batch| batch.event_count > 0 && !batch.is_marker_or_aborted())
    else {
        return Ok(batch_offset);
    };
    let _decode_permit = gateway.memory_budgets().batch_unpacking_memory.acquire(BATCH_BYTES as u64).await;
    let find_offset = move || {
        let mut records = decode_batch(clear_transactional_flag(batch), &BatchLimits::FOR_STORED_BATCHES)
            .map_err(|error| damaged_batch_error(lane, base_offset, &error))?;
        let matching_record =
            records.find(|record| record.offset >= batch_offset && record.event.timestamp >= since);
        Ok::<_, ApiError>(matching_record.map_or(batch_offset, |record| record.offset))
    };
    tokio::task::spawn_blocking(find_offset).await.map_err(|_| gateway.not_ready_error())?
}

/// Pairs each lane with its offset range from `gathered_extents`. A lane without a reported range gets an empty range
/// if its shard responded, and is omitted if the shard did not.
fn extents_by_lane(
    gathered_extents: ShardQueryResponses<Vec<StoredLaneExtent>>,
    shard_of: impl Fn(Lane) -> Option<ShardId>,
    lanes: Vec<Lane>,
) -> Vec<(Lane, StoredLaneExtent)> {
    let ShardQueryResponses { responses, unreachable_shards } = gathered_extents;
    let extents: BTreeMap<Lane, StoredLaneExtent> =
        responses.into_iter().flatten().map(|extent| (extent.lane, extent)).collect();
    let has_shard_responded =
        |lane: &Lane| shard_of(*lane).is_some_and(|shard| !unreachable_shards.contains(&shard));
    let lane_with_extent =
        |lane: Lane| (lane, extents.get(&lane).copied().unwrap_or_else(|| StoredLaneExtent::empty(lane)));
    lanes.into_iter().filter(has_shard_responded).map(lane_with_extent).collect()
}
