//! Runs one search: opens its subscription, filters the responses, and sends matches and progress.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use meridian_gateway::Gateway;
use meridian_gateway::gateway::quota_table::limit::QuotaLimitKind;
use meridian_gateway::quotas::accounting::meter_read;
use meridian_gateway::schemas::{wait_for_latest_schemas, with_schemas};
use meridian_gateway::subscribe::delivery_tracker::count_delivered_events;
use meridian_gateway::subscribe::event_filter::compile_filter;
use meridian_gateway::subscribe::latest::latest_cursor_and_blocking_offsets;
use meridian_gateway::subscribe::subscription::open_search_subscription;
use meridian_metadata::catalog::StreamRow;
use meridian_transport::byte_budget::BytePermit;
use meridian_transport::response_stream::{ResponseStream, append_final_status};
use meridian_types::{Cursor, Lane, Offset};
use meridian_wire::v1::search_events_response::Response;
use meridian_wire::v1::search_progress::End;
use meridian_wire::v1::subscribe_start::{Format, From as StartPosition};
use meridian_wire::{ApiError, Message as _, Reason, append_grpc_frame, encode_grpc_frame, v1};
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout};
use tonic::Status;

use crate::chunk_filter::{ChunkPosition, FilteredChunk, filter_chunk, start_cursor};
use crate::limiter::{SearchLimiter, SearchPermit};
use crate::matcher::EventMatcher;
use crate::scan::{ScanProgress, SearchEndPosition};

const DEFAULT_MATCH_LIMIT: usize = 100;
const MAX_MATCH_LIMIT: usize = 10_000;
const PROGRESS_REPORT_INTERVAL: Duration = Duration::from_millis(200);
const SCHEMA_SYNC_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of the second lookup of the stream's end, after a shard did not respond to the first.
const END_POSITION_RETRY_TIMEOUT: Duration = Duration::from_secs(1);

/// Encoded responses with their gRPC prefixes, and the permit for their memory.
pub(crate) type ResponseChunk = (Bytes, BytePermit);

/// The reason that a search stops before its end.
enum SearchInterruption {
    Disconnected,
    SlowReader,
    Failed(Status),
}

pub(crate) struct Search {
    gateway: Gateway,
    stream: Arc<StreamRow>,
    matcher: Arc<EventMatcher>,
    scan_progress: ScanProgress,
    /// Dropping this stream ends the subscription.
    subscription: BoxStream<'static, Result<ResponseChunk, Status>>,
    has_synced_schemas: bool,
    permit: SearchPermit,
}

impl Search {
    /// Authorizes and validates a request, and opens its subscription.
    ///
    /// # Errors
    /// INVALID_ARGUMENT, OVERLOADED if too many searches are running, and the errors of a subscription.
    pub async fn open(
        gateway: Gateway,
        limiter: &SearchLimiter,
        request: v1::SearchEventsRequest,
    ) -> Result<Self, ApiError> {
        gateway.check_serves_reads()?;
        let stream = Box::pin(gateway.resolve_locally_stored_stream(request.stream.as_ref(), 0)).await?;
        let (mut matcher, limit) = (EventMatcher::new(&request)?, match_limit(request.limit)?);
        check_partitions(&stream, &request.partitions)?;
        let permit = limiter.try_acquire(stream.tenant)?;
        matcher.filter = Box::pin(compile_filter(&gateway, &request.filter)).await?;
        let matcher = Arc::new(matcher);
        let end = Box::pin(find_search_end(&gateway, &stream, &request.partitions)).await?;
        let from = match request.from_ms {
            _ if !request.cursor.is_empty() => StartPosition::Cursor(request.cursor),
            // Seek to the start time only if all shards responded, because seeking needs every shard.
            Some(time_ms) if !end.may_omit_events => StartPosition::TimeMs(time_ms),
            _ => StartPosition::Earliest(v1::Earliest {}),
        };
        let start = v1::SubscribeStart {
            stream: request.stream,
            stream_id: stream.id.0,
            from: Some(from),
            not_before_ms: request.from_ms,
            only_partitions: request.partitions,
            format: Format::Events.into(),
            ..v1::SubscribeStart::default()
        };
        let (mut chunks, final_status) = Box::pin(open_search_subscription(gateway.clone(), start)).await?;
        let (first_chunk, _) = chunks.next().await.ok_or_else(|| gateway.not_ready_error())?;
        let mut scan_progress = ScanProgress::new(start_cursor(first_chunk)?, end, limit);
        scan_progress.has_filter = matcher.filter.is_some();
        let subscription = append_final_status(chunks, final_status).boxed();
        Ok(Self { gateway, stream, matcher, scan_progress, subscription, has_synced_schemas: false, permit })
    }

    /// Runs the search until it ends or the client cancels the call.
    pub async fn run(mut self, out: ResponseStream<ResponseChunk>) {
        let result = tokio::select! {
            biased;
            () = out.sender.closed() => Err(SearchInterruption::Disconnected),
            result = self.scan_to_end(&out) => result,
        };
        // Stop reading and release the slot first, so that the client can start its next search immediately.
        let Self { gateway, scan_progress, subscription, permit, .. } = self;
        drop((subscription, permit));
        let slow_reader_timeout = gateway.config().slow_reader_timeout;
        let result = match result {
            Ok(end) => send_chunk(&gateway, &out, progress_chunk(&scan_progress, end)).await,
            // Send the cursor before the error, so that the client can continue without repeating a match.
            Err(SearchInterruption::Failed(status)) => {
                send_chunk(&gateway, &out, progress_chunk(&scan_progress, End::Unspecified))
                    .await
                    .and(Err(SearchInterruption::Failed(status)))
            }
            Err(interruption) => Err(interruption),
        };
        match result {
            Ok(()) | Err(SearchInterruption::Disconnected) => {}
            Err(SearchInterruption::SlowReader) => {
                out.end_as_slow_reader(slow_reader_timeout, gateway.metrics())
            }
            Err(SearchInterruption::Failed(status)) => out.end_with_status(status),
        }
    }

    async fn scan_to_end(&mut self, out: &ResponseStream<ResponseChunk>) -> Result<End, SearchInterruption> {
        send_chunk(&self.gateway, out, progress_chunk(&self.scan_progress, End::Unspecified)).await?;
        let mut progress_ticker =
            interval_at(Instant::now() + PROGRESS_REPORT_INTERVAL, PROGRESS_REPORT_INTERVAL);
        // Do not catch up on ticks missed while the client reads slowly, because each tick counts as time without
        // progress.
        progress_ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            if let Some(end) = self.scan_progress.end_reason() {
                return Ok(end);
            }
            // `select!` picks a ready branch at random, so slow progress messages cannot starve the scan, or the
            // reverse.
            tokio::select! {
                _ = progress_ticker.tick() => {
                    if self.gateway.caller_quotas(self.stream.tenant).throttle_time(&[QuotaLimitKind::EgressRate]).is_zero() {
                        self.scan_progress.add_stall_time(PROGRESS_REPORT_INTERVAL);
                    }
                    send_chunk(&self.gateway, out, progress_chunk(&self.scan_progress, End::Unspecified)).await?;
                }
                next = self.subscription.next() => {
                    let next = next.unwrap_or_else(|| Err(self.gateway.not_ready_error().into()));
                    self.send_matches(out, next.map_err(SearchInterruption::Failed)?).await?;
                }
            }
        }
    }

    /// Sends the matches and gaps of one chunk of the subscription.
    async fn send_matches(
        &mut self,
        out: &ResponseStream<ResponseChunk>,
        (chunk, mut permit): ResponseChunk,
    ) -> Result<(), SearchInterruption> {
        let mut start = ChunkPosition::default();
        loop {
            let (mut responses, resume_at) = self.encode_matches(&chunk, start).await?;
            let resume_at = resume_at.filter(|_| self.scan_progress.end_reason().is_none());
            if resume_at.is_some() {
                responses.extend(progress_chunk(&self.scan_progress, End::Unspecified).0);
            }
            if !responses.is_empty() {
                let permit =
                    if resume_at.is_some() { BytePermit::default() } else { std::mem::take(&mut permit) };
                send_chunk(&self.gateway, out, (responses.into(), permit)).await?;
            }
            let Some(resume_at) = resume_at else { return Ok(()) };
            start = resume_at;
        }
    }

    /// Filters a chunk for one turn. Returns the encoded responses, and where to continue.
    async fn encode_matches(
        &mut self,
        chunk: &Bytes,
        start: ChunkPosition,
    ) -> Result<(Vec<u8>, Option<ChunkPosition>), SearchInterruption> {
        let mut filtered = self.filter_chunk(chunk.clone(), start).await?;
        if filtered.has_unknown_schema && !self.has_synced_schemas {
            // The schema may have just been registered on another node. If it stays unknown, its events are counted as undecodable.
            self.has_synced_schemas = true;
            let _ = timeout(SCHEMA_SYNC_TIMEOUT, Box::pin(wait_for_latest_schemas(&self.gateway))).await;
            filtered = self.filter_chunk(chunk.clone(), start).await?;
        }
        let mut buffer = Vec::new();
        for step in filtered.scan_updates {
            let Some(response) = self.scan_progress.apply(step) else { continue };
            if let Response::Matches(matches) = &response {
                let bytes = matches.encoded_len() as u64;
                count_delivered_events(&self.gateway, self.stream.id, matches.events.len() as u64, bytes);
                meter_read(&self.gateway, (self.stream.tenant, self.stream.id), bytes, 0);
            }
            append_grpc_frame(&v1::SearchEventsResponse { response: Some(response) }, &mut buffer);
        }
        Ok((buffer, filtered.resume_at))
    }

    // Takes `&mut self` because `Search` is not `Sync`, and the future must be `Send`.
    async fn filter_chunk(
        &mut self,
        chunk: Bytes,
        start: ChunkPosition,
    ) -> Result<FilteredChunk, SearchInterruption> {
        let (gateway, matcher) = (self.gateway.clone(), self.matcher.clone());
        let stream = self.stream.clone();
        let work = move || {
            with_schemas(&gateway, stream.tenant, |schemas| {
                filter_chunk(chunk, start, &matcher, schemas, &stream)
            })
        };
        let result = self.permit.run_blocking(work).await;
        result
            .unwrap_or_else(|_| Err(self.gateway.not_ready_error()))
            .map_err(|error| SearchInterruption::Failed(error.into()))
    }
}

fn progress_chunk(scan: &ScanProgress, end: End) -> ResponseChunk {
    (
        encode_grpc_frame(&v1::SearchEventsResponse { response: Some(scan.to_progress_response(end)) }),
        BytePermit::default(),
    )
}

async fn send_chunk(
    gateway: &Gateway,
    out: &ResponseStream<ResponseChunk>,
    chunk: ResponseChunk,
) -> Result<(), SearchInterruption> {
    match timeout(gateway.config().slow_reader_timeout, out.sender.send(chunk)).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(_)) => Err(SearchInterruption::Disconnected),
        Err(_) => Err(SearchInterruption::SlowReader),
    }
}

fn match_limit(requested: u32) -> Result<usize, ApiError> {
    match requested as usize {
        0 => Ok(DEFAULT_MATCH_LIMIT),
        limit @ 1..=MAX_MATCH_LIMIT => Ok(limit),
        limit => Err(ApiError::new(
            Reason::InvalidArgument,
            format!(
                "invalid limit {limit}: a search returns at most {MAX_MATCH_LIMIT} matches; continue from its cursor to get more"
            ),
        )),
    }
}

fn check_partitions(stream: &StreamRow, partitions: &[u32]) -> Result<(), ApiError> {
    let count = stream.settings.partitions;
    let Some(partition) = partitions.iter().find(|partition| **partition >= count) else { return Ok(()) };
    let message = format!("stream {} has no partition {partition}: use a number below {count}", stream.name);
    Err(ApiError::new(Reason::InvalidArgument, message))
}

/// Finds the current end of `partitions`, or of all partitions if that is empty.
async fn find_search_end(
    gateway: &Gateway,
    stream: &StreamRow,
    partitions: &[u32],
) -> Result<SearchEndPosition, ApiError> {
    let (lane_ends, open_transactions, may_omit_events) =
        match latest_cursor_and_blocking_offsets(gateway, stream).await {
            Ok((cursor, open_transactions)) => (cursor.lanes().collect::<Vec<_>>(), open_transactions, false),
            Err(error) if matches!(error.reason, Reason::ShardUnreachable | Reason::NotLeader) => {
                let shards = gateway.reads().shards_of_stream(stream);
                let reachable = gateway
                    .reads()
                    .reachable_lane_extents(stream.id, shards, None, END_POSITION_RETRY_TIMEOUT)
                    .await?;
                let extents = reachable.responses.concat();
                let lane_ends: Vec<(Lane, Offset)> =
                    extents.iter().map(|extent| (extent.lane, extent.end_offset)).collect();
                let may_lack_receipts = gateway.catalog().state().domain_of(stream.id).is_some();
                (
                    lane_ends,
                    Vec::new(),
                    may_lack_receipts || !reachable.unreachable_shards.is_empty() || !gateway.is_ready(),
                )
            }
            Err(error) => return Err(error),
        };
    let partitions: BTreeSet<u32> = partitions.iter().copied().collect();
    let mut cursor = Cursor::start(stream.id);
    for (lane, end) in lane_ends {
        if partitions.is_empty() || partitions.contains(&lane.partition.0) {
            cursor.set(lane.origin, lane.partition, end);
        }
    }
    let mut stable_cursor = cursor.clone();
    for (lane, first) in open_transactions {
        stable_cursor.set(lane.origin, lane.partition, first.min(cursor.next(lane.origin, lane.partition)));
    }
    Ok(SearchEndPosition { cursor, stable_cursor, may_omit_events })
}
