//! Reads the next batches of a subscription and sends them.

use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use meridian_batch::is_restored_batch;
use meridian_sequencer::StreamOrder;
use meridian_sequencer::reader::ReadableRange;
use meridian_storage::index::TransactionStatus;
use meridian_types::{Lane, Offset};
use meridian_wire::{ApiError, Reason, v1};
use tokio::sync::mpsc::Permit;
use tokio::time::Instant;
use v1::subscribe_response::Response as ResponseKind;

use super::key_scan::KeyIndex;
use super::{CATALOG_POLL_INTERVAL, CloseReason, GAP_REASON_REMOVED, Subscription, saturating_i64};
use crate::gateway::quota_table::limit::QuotaLimitKind;
use crate::quotas::accounting::charge_for_read;
use crate::subscribe::delivery_format::{self, BatchSplitter, RESPONSE_OVERHEAD_BYTES};
use crate::subscribe::delivery_tracker::{DeliveryTracker, count_delivered_events};
use crate::subscribe::read_plan::{Gap, PlannedRead, UndeliveredBatches};
use crate::subscribe::response_packer::ResponseChunk;
use crate::subscribe::time_filter::BatchSelection;
use meridian_reads::gap_search::ReadMode;
use meridian_reads::lane_read::{LaneBatch, LaneRead, damaged_batch_error, to_read_committed_view};
use meridian_reads::lane_reader::LaneReader;
use meridian_reads::peers::PeerError;
use meridian_reads::read_source::ReadSource;
use meridian_reads::tier::bucket_wait::unless_waiting_for_bucket;
use meridian_reads::tier::errors::is_tier_error;
use meridian_reads::tier::read::prefetch_lane;
use meridian_transport::byte_budget::BytePermit;
use meridian_transport::response_stream::ResponseStream;

/// Number of further lanes that a subscription starts to load while it waits for the bucket.
const MAX_PREFETCHED_LANES: usize = 16;
/// The gap reason for events that are no longer retained.
const GAP_REASON_NOT_RETAINED: &str = "no reachable node has these events any more, because of retention, trimming, a full disk or a long outage";
/// The gap reason for events of a transaction whose outcome is unknown.
const GAP_REASON_UNKNOWN_TRANSACTION: &str = "this region does not know whether the transaction of these events was committed. Either the transaction \
 was skipped while its origin was unreachable, or its end marker was lost. If the transaction turns out \
 to be committed, these offsets can be read again";
/// The gap reason for a latest-by-key reader that may have missed tombstones.
const GAP_REASON_PURGED_TOMBSTONES: &str = "log compaction may have removed tombstones that this reader has not received, so its table may \
 contain deleted keys. Read from the start into an empty table. To allow longer pauses, raise delete.retention.ms";
/// How often a subscription sends the cursor to a reader that receives individual events. Such a reader cannot work out
/// the cursor itself.
pub(super) const CURSOR_SEND_INTERVAL: Duration = Duration::from_secs(1);
/// How often an idle subscription sends a keepalive message. Many proxies close streams that are idle for a minute.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(25);
/// Limits the lanes per send, so that the subscription stays responsive to its other inputs.
const MAX_LANES_PER_SEND: usize = 16;
/// Reads up to this size are sent together with the reads of other lanes. A larger read is sent immediately.
const MAX_COALESCED_READ_BYTES: u64 = 32 * 1024;
/// Uncompressed batches up to this size are split on the async thread.
const MAX_INLINE_SPLIT_BYTES: usize = 64 * 1024;

impl Subscription {
    /// Reads and sends the lanes that may have new events. The results of small reads are sent together, because each
    /// send costs a wake-up of two other tasks and of the subscriber.
    pub(super) async fn deliver_queued_lanes(
        &mut self,
        out: &ResponseStream<ResponseChunk>,
    ) -> Result<(), CloseReason> {
        self.drain_local_appends();
        for _ in 0..self.plan.lanes_to_read_count().min(MAX_LANES_PER_SEND) {
            match self.deliver_next_lane(out).await {
                Ok(true)
                    if self.credit_bytes > 0
                        && self.caller_quotas().throttle_time(&[QuotaLimitKind::EgressRate]).is_zero() => {}
                Ok(_) => break,
                Err(CloseReason::Error(error)) => {
                    // Deliver the events read before the error.
                    self.flush(out).await?;
                    return Err(error.into());
                }
                Err(reason) => return Err(reason),
            }
        }
        self.flush(out).await?;
        if self.format.delivers_individual_events() && self.last_mark_at.elapsed() >= CURSOR_SEND_INTERVAL {
            let mark = self.build_mark();
            self.send(out, mark).await?;
        }
        Ok(())
    }

    /// Returns whether partitions were added since the group's assignment. If so, another group member may have a key's
    /// earlier events.
    fn is_assignment_stale(&self) -> bool {
        let assigned_partitions = self.partition_count_at_assignment;
        let read_row = || self.gateway.readable_stream(self.stream, self.reads_deleted_stream);
        assigned_partitions > 0 && read_row().is_some_and(|row| row.settings.partitions > assigned_partitions)
    }

    pub(super) fn is_restoring(&self) -> bool {
        let catalog = self.gateway.catalog().state();
        catalog.is_restoring(self.stream) && catalog.stream(self.stream).is_some()
    }

    /// Sends only keepalive marks until a restore ends, because it fills the lanes independently. The reader must then
    /// resume, since the restore replaces the stream's order and partition history.
    pub(super) async fn wait_for_restore(&mut self, out: &ResponseStream<ResponseChunk>) -> CloseReason {
        self.has_sent_caught_up_mark = false;
        while self.is_restoring() {
            if let Err(reason) = self.with_keepalive(out, tokio::time::sleep(CATALOG_POLL_INTERVAL)).await {
                return reason;
            }
        }
        // The mark counts as progress, so the wait does not use up the client's retry timeout.
        let mark = self.build_mark();
        let message =
            format!("the restore of stream {} has ended; resume from your cursor", self.stream_row.name);
        self.send(out, mark).await.err().unwrap_or_else(|| ApiError::new(Reason::NotReady, message).into())
    }

    /// Reads the next due lane and packs its new events. Returns whether another lane may be added before flushing.
    async fn deliver_next_lane(&mut self, out: &ResponseStream<ResponseChunk>) -> Result<bool, CloseReason> {
        let Some(due_read) = self.plan.next_read() else { return Ok(false) };
        if self.pending_repairs.has_retry_scheduled(due_read.lane) {
            return Ok(false);
        }
        if !self.select_range_or_pause(due_read.lane) {
            self.advance_merge(due_read.lane);
            return Ok(true);
        }
        if let Some(ReadableRange::QuarantinedUpTo(end)) = self.current_range {
            Box::pin(self.skip_quarantined_range(due_read, end, out)).await?;
            return Ok(true);
        }
        if self.waits_for_other_lane(due_read.lane) {
            return Ok(true);
        }
        let buffered_read = self.take_deliverable_batches(due_read);
        let is_new_read = buffered_read.is_none();
        let read_result = match buffered_read {
            Some((batches, end)) => {
                let (budget, _) = self.memory_budget_and_max_read_bytes();
                let bytes: usize = batches.iter().map(|batch| batch.batch.len()).sum();
                let permit = self.with_keepalive(out, budget.acquire(bytes as u64)).await?;
                Some((batches, end, permit.unwrap_or_default()))
            }
            None => self.read_lane(due_read, out).await?,
        };
        let Some((mut batches, end, permit)) = read_result else { return Ok(false) };
        // Check the group's assignment after the read, because the read may have returned events stored after a
        // partition increase.
        // A restore may also have begun meanwhile.
        self.awaits_restore |= self.is_restoring();
        if self.is_assignment_stale() || self.awaits_restore {
            self.plan.mark_lane_lagging(due_read.lane);
            return Ok(false);
        }
        // A mirror can be ahead of its node's catalog. Restored batches precede all others of their lane.
        let first_stored = batches.iter().find(|batch| !batch.batch.is_empty());
        if !self.knows_of_restore && first_stored.is_some_and(|first| is_restored_batch(&first.batch)) {
            let message = format!(
                "this node has not learnt of the restore of stream {} yet; resume from your cursor",
                self.stream_row.name
            );
            return Err(ApiError::new(Reason::NotReady, message).into());
        }
        let stage = self.current_stage(due_read.lane, due_read.from_offset);
        if self.key_index.as_mut().is_some_and(|keys| keys.schedule_scan_for(&batches, stage)) {
            // Drop these batches and read them again later, because the key scan needs their memory.
            self.plan.requeue_lane(due_read.lane);
            return Ok(false);
        }
        if is_new_read && !self.hold_back_batches(due_read, &mut batches, end).await? {
            return Ok(false);
        }
        if let Some(warning) = self.key_order_warning(due_read.lane, &batches) {
            let cursor = self.plan.cursor().to_bytes().into();
            let stalled = self.reported_stalled_transactions.clone();
            let mark = v1::Mark { cursor, caught_up: false, stalled, warning };
            self.send(out, ResponseKind::Mark(mark)).await?;
        }
        let is_small_read = permit.bytes() <= MAX_COALESCED_READ_BYTES;
        let lacks_tombstones = self.insert_gap_for_purged_tombstones(due_read.lane, &mut batches).await;
        self.hole_reports.inspect_read(&self.gateway, due_read.lane, due_read.from_offset, &batches).await;
        let first_new_batch = batches.iter().find(|batch| batch.next_offset() > due_read.from_offset);
        let reason =
            if first_new_batch.is_some_and(|batch| batch.transaction_status == TransactionStatus::Unknown) {
                GAP_REASON_UNKNOWN_TRANSACTION
            } else if lacks_tombstones {
                GAP_REASON_PURGED_TOMBSTONES
            } else {
                GAP_REASON_NOT_RETAINED
            };
        debug_assert_eq!(
            self.plan.cursor().next(due_read.lane.origin, due_read.lane.partition),
            due_read.from_offset,
            "a lane's cursor does not move during a read"
        );
        let UndeliveredBatches { batches, gap } = self.plan.apply_read(due_read.lane, batches, end);
        if self.gaps_read_remotely.contains_key(&due_read.lane) {
            // Read the lane again, because it may have grown since its local gap was found.
            self.plan.requeue_lane(due_read.lane);
        }
        self.advance_order(due_read.lane);
        self.advance_merge(due_read.lane);
        if let Some(Gap { first_offset, next_offset }) = gap {
            self.has_sent_caught_up_mark = false;
            let (lane, reason) = (Some(due_read.lane.into()), reason.to_owned());
            self.send(
                out,
                ResponseKind::Gap(v1::Gap { lane, first: first_offset.0, next: next_offset.0, reason }),
            )
            .await?;
        }
        self.hole_reports.find_holes(&self.gateway, due_read.lane, &batches).await;
        let batch_selections = self.format.time_filter().select(batches);
        let selection_bytes = |selection: &BatchSelection| match selection {
            BatchSelection::Deliver(batch, _) => batch.batch.len(),
            BatchSelection::Skipped { .. } => 0,
        };
        let bytes = batch_selections
            .iter()
            .map(|selection| selection_bytes(selection) + RESPONSE_OVERHEAD_BYTES)
            .sum();
        self.response_packer.start_lane(permit, bytes);
        self.pack_batches(due_read.lane, batch_selections, out).await?;
        self.response_packer.finish_lane();
        Ok(is_small_read)
    }

    /// Advances a lane to `next_offset` without reading it, so that there is no gap even if the range was deleted.
    async fn skip_quarantined_range(
        &mut self,
        due_read: PlannedRead,
        next_offset: Offset,
        out: &ResponseStream<ResponseChunk>,
    ) -> Result<(), CloseReason> {
        let (lane, first_offset) = (due_read.lane, due_read.from_offset);
        self.plan.apply_read(lane, vec![LaneBatch::gap_before(next_offset)], next_offset);
        self.advance_order(lane);
        self.advance_merge(lane);
        self.response_packer.start_lane(BytePermit::default(), RESPONSE_OVERHEAD_BYTES);
        self.pack_batches(lane, vec![BatchSelection::Skipped { first_offset, next_offset }], out).await?;
        self.response_packer.finish_lane();
        Ok(())
    }

    /// Packs a lane's batches in the reader's format.
    async fn pack_batches(
        &mut self,
        lane: Lane,
        selections: Vec<BatchSelection>,
        out: &ResponseStream<ResponseChunk>,
    ) -> Result<(), CloseReason> {
        let mut tracker =
            DeliveryTracker::new(lane, self.format.min_event_time(), self.gateway.step_tracer());
        // Do not share cached responses for batches that may be late events. Another reader may have encoded them
        // before they became late.
        let may_be_late = self.order().and_then(StreamOrder::home).is_some_and(|home| {
            lane.origin != home.origin || home.ordered_end(lane.partition, lane.origin) > Offset::ZERO
        });
        if let Some(state) = &mut self.filter_state {
            state.runner.start_read();
        }
        let is_shared = self.key_index.is_none()
            && self.filter_state.is_none()
            && (self.order_state.is_none() || self.current_span().is_some())
            && !may_be_late
            && self.response_cache.should_share_responses();
        let cache_key =
            self.format.shareable_response_encoding().filter(|_| is_shared).map(|encoding| (lane, encoding));
        let mut selections = selections.into_iter();
        loop {
            if let Some(cache_key) = cache_key {
                let copied_responses = self.response_packer.add_cached_responses(
                    &self.response_cache,
                    cache_key,
                    selections.as_slice(),
                );
                if copied_responses.batch_count > 0 {
                    self.credit_bytes = self
                        .credit_bytes
                        .saturating_sub(saturating_i64(copied_responses.flow_control_credit));
                    self.record_copied_batches(
                        lane,
                        selections.by_ref().take(copied_responses.batch_count),
                        &mut tracker,
                    );
                }
            }
            let Some(next) = selections.next() else { break };
            self.has_sent_caught_up_mark = false;
            let (batch, first) = match next {
                BatchSelection::Deliver(batch, first) => (batch, first),
                BatchSelection::Skipped { first_offset, next_offset } => {
                    while let Some(hole) = self.hole_reports.take_hole_before(next_offset) {
                        let gap =
                            delivery_format::gap_response(lane, hole.start, hole.end, GAP_REASON_REMOVED);
                        self.pack_response(out, gap).await?;
                    }
                    if let Some(reason) =
                        self.hole_reports.gap_reason(&self.gateway, lane, first_offset, next_offset)
                    {
                        let gap = delivery_format::gap_response(lane, first_offset, next_offset, reason);
                        self.pack_response(out, gap).await?;
                    } else if self.is_search || !self.format.delivers_individual_events() {
                        self.pack_response(
                            out,
                            delivery_format::skipped_offsets_response(lane, first_offset, next_offset),
                        )
                        .await?;
                    }
                    continue;
                }
            };
            if self.filter_state.is_some() {
                if Box::pin(self.pack_filtered_batch(out, lane, &batch, first)).await? {
                    tracker.add_batch(&batch, first);
                }
                continue;
            }
            let bytes = batch.batch.len() as u64;
            let split_output = self.split_batch(out, lane, &batch, first).await?;
            let total_events = batch.next_offset().0 - first.0;
            let events =
                split_output.as_ref().map_or(total_events, |(parts, _)| parts.delivered_event_count());
            if events > 0 {
                self.record_delivery(lane, events, bytes * events / total_events);
                tracker.add_batch(&batch, first);
            }
            let shared_entry = cache_key
                .filter(|_| first == batch.base_offset)
                .map(|key_prefix| (key_prefix, (first, batch.next_offset())));
            if shared_entry.is_some() {
                self.response_packer.begin_shared_responses();
            }
            match split_output {
                None => self.pack_response(out, delivery_format::batch_response(lane, batch, first)).await?,
                Some((parts, _permit)) => {
                    for response_part in parts {
                        let response_part =
                            response_part.map_err(|error| damaged_batch_error(lane, first, &error))?;
                        self.pack_response(out, response_part).await?;
                    }
                }
            }
            if let Some((cache_key, batch)) = shared_entry {
                self.response_packer.share_buffered_responses(&self.response_cache, cache_key, batch);
            }
            self.response_packer.add_packed_bytes(bytes);
        }
        if !self.is_search {
            self.delivery_trackers.push(tracker);
        }
        Ok(())
    }

    /// Records the delivery of whole batches whose encoded responses were copied from another reader of the stream.
    fn record_copied_batches(
        &mut self,
        lane: Lane,
        batches: impl Iterator<Item = BatchSelection>,
        tracker: &mut DeliveryTracker,
    ) {
        let (mut events, mut bytes) = (0, 0);
        for selections in batches {
            if let BatchSelection::Deliver(batch, first) = selections {
                events += u64::from(batch.event_count);
                bytes += batch.batch.len() as u64;
                tracker.add_batch(&batch, first);
            }
        }
        self.has_sent_caught_up_mark = false;
        self.record_delivery(lane, events, bytes);
        self.response_packer.add_packed_bytes(bytes);
    }

    pub(super) fn record_delivery(&self, lane: Lane, events: u64, bytes: u64) {
        if self.is_search {
            self.caller_quotas().consume(QuotaLimitKind::EgressRate, bytes);
        } else {
            count_delivered_events(&self.gateway, lane.stream, events, bytes);
            charge_for_read(&self.gateway, (self.stream_row.tenant, lane.stream), bytes, 0);
        }
    }

    pub(super) async fn pack_response(
        &mut self,
        out: &ResponseStream<ResponseChunk>,
        mut part: delivery_format::ResponseWithCreditCost,
    ) -> Result<(), CloseReason> {
        if let ResponseKind::Batch(v1::Batch { stream_offset_delta, .. })
        | ResponseKind::Events(v1::Events { stream_offset_delta, .. }) = &mut part.response
        {
            *stream_offset_delta = self.current_span().map(|span| span.stream_start.0 - span.lane_start.0);
        }
        self.credit_bytes = self.credit_bytes.saturating_sub(saturating_i64(part.credit_bytes));
        let part_bytes = usize::try_from(part.credit_bytes).unwrap_or(usize::MAX);
        match self.response_packer.add(part.response, part_bytes) {
            Some(chunk) => self.enqueue_chunk(out, chunk).await,
            None => Ok(()),
        }
    }

    /// Sends the packed responses.
    async fn flush(&mut self, out: &ResponseStream<ResponseChunk>) -> Result<(), CloseReason> {
        if let Some(chunk) = self.response_packer.take_chunk() {
            self.enqueue_chunk(out, chunk).await?;
        }
        for tracker in self.delivery_trackers.drain(..) {
            tracker.record_sent(self.started_at, self.gateway.clock(), self.gateway.metrics());
        }
        Ok(())
    }

    /// Prepares a batch for splitting and reserves the memory that splitting needs. Returns `None` if the batch is sent
    /// unchanged.
    ///
    /// The reservation cannot cause a deadlock, because its holder never waits for the delivery budget.
    async fn split_batch(
        &self,
        out: &ResponseStream<ResponseChunk>,
        lane: Lane,
        batch: &LaneBatch,
        first: Offset,
    ) -> Result<Option<(BatchSplitter, BytePermit)>, CloseReason> {
        let sends_whole_batch = self.format.sends_whole_batch(batch);
        if sends_whole_batch && self.key_index.is_none() {
            return Ok(None);
        }
        let (format, max_bytes, bytes) =
            (self.format, self.format.max_split_memory_bytes(batch), batch.batch.len());
        let budget = self.batch_splitting_memory_budget();
        let mut permit = tokio::select! {
            () = out.sender.closed() => return Err(CloseReason::Disconnected),
            permit = budget.acquire(max_bytes) => permit.unwrap_or_default(),
        };
        let (batch, newest_by_key) = (batch.clone(), self.key_index.as_ref().map(KeyIndex::newest_by_key));
        let stage = self.current_stage(lane, first);
        let run_split = move || -> Result<BatchSplitter, ApiError> {
            let mut parts = format
                .split_batch(lane, batch, first)
                .map_err(|error| damaged_batch_error(lane, first, &error))?;
            if let Some(newest_by_key) = newest_by_key {
                parts.filter_superseded(&mut newest_by_key.lock(), stage)?;
            }
            Ok(parts)
        };
        let parts = if max_bytes == 0 && bytes <= MAX_INLINE_SPLIT_BYTES {
            run_split()?
        } else {
            // Decompress on a blocking thread.
            let split_result = tokio::task::spawn_blocking(run_split).await;
            split_result.map_err(|_| CloseReason::Error(self.gateway.not_ready_error()))??
        };
        if sends_whole_batch && parts.delivers_all_events() {
            return Ok(None);
        }
        // Release the unused part of the permit.
        drop(permit.split(max_bytes.saturating_sub(parts.memory_bytes())));
        Ok(Some((parts, permit)))
    }

    /// Reads the next batches of a lane, and returns them with the permit for their memory. Returns `None` if the lane
    /// must be read later or from another source.
    async fn read_lane(
        &mut self,
        due_read: PlannedRead,
        out: &ResponseStream<ResponseChunk>,
    ) -> Result<Option<LaneRead>, CloseReason> {
        let (gateway, holdings) = (self.gateway.clone(), self.remote_ranges.clone());
        let (budget, limit) = self.memory_budget_and_max_read_bytes();
        let PlannedRead { lane, shard, from_offset, source } = due_read;
        if let Some(ReadableRange::OrderDeletedUpTo(end)) = self.current_range {
            return Ok(Some((vec![LaneBatch::gap_before(end)], end, BytePermit::default())));
        }
        let mut max_bytes = self.cap_read_bytes_for_merge(lane, limit);
        if let Some((order, range)) = self.order().zip(self.current_range) {
            max_bytes = order.limit_read_bytes(range.end().count_since(from_offset), max_bytes);
        }
        let reader = LaneReader {
            read_router: gateway.reads(),
            lane,
            start_offset: from_offset,
            max_bytes,
            read_mode: ReadMode::Subscription,
            source,
            remote_ranges_cache: (self.can_read_remote() && self.plan.has_known_start_offset(lane))
                .then_some(&*holdings),
            memory_budget: &budget,
            holds_memory_permit: false,
        };
        let mut gap = self.gaps_read_remotely.remove(&lane);
        let searched_gap = self.searched_gaps(due_read).and_then(|gaps| gaps.read(lane, from_offset));
        let searches_regions = searched_gap.is_none() && reader.remote_ranges_cache.is_some();
        let read_result = match searched_gap {
            Some(end) => Ok(Ok(Some((vec![LaneBatch::gap_before(end)], end, BytePermit::default())))),
            None => self.with_keepalive(out, unless_waiting_for_bucket(pin!(reader.read(&mut gap)))).await?,
        };
        let read_result = match read_result {
            Ok(read_result) => read_result,
            Err(_) => {
                // Lanes are read one at a time, so their waits for the bucket would add up.
                let max_bytes = gateway.config().subscriber_buffer_bytes;
                for next in self.plan.queued_reads().take(MAX_PREFETCHED_LANES) {
                    prefetch_lane(gateway.reads(), next.source, next.lane, next.from_offset, max_bytes);
                }
                self.with_keepalive(out, Box::pin(reader.read(&mut gap))).await?
            }
        };
        let read_result = match read_result {
            // A reader that fills no gaps still needs what this region's bucket holds.
            Err(PeerError::Rejected(error))
                if is_tier_error(&error)
                    && reader.remote_ranges_cache.is_none()
                    && !self.reads_deleted_stream =>
            {
                self.with_keepalive(out, Box::pin(reader.read_other_copy(&holdings, error))).await?
            }
            read_result => read_result,
        };
        if self.follow_move()? {
            return Ok(None);
        }
        self.gaps_read_remotely.extend(gap.map(|gap| (lane, gap)));
        match (read_result, source) {
            (Ok(None), _) => {
                self.plan.requeue_lane(lane);
                Ok(None)
            }
            (Ok(Some((mut stored, mut end, permit))), _) => {
                self.pending_repairs.clear(lane);
                if self.may_follow_conversion(&stored) && Box::pin(self.follow_conversion(&stored)).await? {
                    self.plan.requeue_lane(lane);
                    return Ok(None);
                }
                if searches_regions && let Some(gaps) = self.searched_gaps(due_read) {
                    gaps.record(lane, from_offset, &stored);
                }
                if self.order_state.is_some() {
                    let Some(span_end) =
                        Box::pin(self.restrict_to_order(lane, &mut stored, end, limit)).await?
                    else {
                        self.plan.requeue_lane(lane);
                        return Ok(None);
                    };
                    end = span_end;
                }
                self.plan.update_blocking_transaction(lane, &stored);
                let (batches, end) = to_read_committed_view((stored, end));
                Ok(Some((batches, end, permit)))
            }
            (Err(PeerError::Rejected(error)), _) if error.reason == Reason::Damaged => {
                if !self.pending_repairs.record_damage(lane, Instant::now()) {
                    return Err(error.into());
                }
                tracing::debug!(%lane, %error, "a subscription is waiting for damaged events to be repaired");
                self.plan.mark_lane_lagging(lane);
                Ok(None)
            }
            (Err(PeerError::Rejected(error)), _) => {
                // Clients resubscribe without reporting a transient error, but they log a warning.
                if is_tier_error(&error)
                    && let ResponseKind::Mark(mark) = self.build_mark()
                {
                    let mark = v1::Mark { warning: error.message.clone(), caught_up: false, ..mark };
                    Box::pin(self.send(out, ResponseKind::Mark(mark))).await?;
                }
                Err(error.into())
            }
            (Err(PeerError::Unreachable(reason)), source) => {
                tracing::debug!(%shard, reason, "cannot read from a node because it is unreachable; trying another node");
                if let ReadSource::Peer(node) = source {
                    if let Some(watch) = self.peer_watches.get(&node) {
                        watch.remove_shard(shard);
                    }
                    self.plan.on_shard_not_served(shard, node);
                }
                self.update_read_sources();
                Ok(None)
            }
        }
    }

    /// Awaits `future`, which may wait a long time for memory, and sends keepalive marks meanwhile.
    async fn with_keepalive<T>(
        &mut self,
        out: &ResponseStream<ResponseChunk>,
        future: impl Future<Output = T>,
    ) -> Result<T, CloseReason> {
        tokio::pin!(future);
        if let Poll::Ready(read) = futures::poll!(future.as_mut()) {
            return Ok(read);
        }
        // Send the packed responses instead of delaying them behind a slow read.
        self.flush(out).await?;
        loop {
            tokio::select! {
                biased;
                read = &mut future => return Ok(read),
                () = out.sender.closed() => return Err(CloseReason::Disconnected),
                () = tokio::time::sleep_until(self.next_keepalive_at()) => {
                    let cursor = self.plan.cursor().to_bytes().into();
                    let mark = v1::Mark { cursor, caught_up: false, stalled: self.reported_stalled_transactions.clone(), warning: String::new() };
                    self.send_keepalive(out, ResponseKind::Mark(mark));
                }
            }
        }
    }

    /// Returns whether gaps may be filled from other regions. Subscriptions to deleted streams, and latest-by-key
    /// reads, use only the events stored in this region.
    fn can_read_remote(&self) -> bool {
        !self.reads_deleted_stream && self.key_index.is_none()
    }

    /// Builds a mark: a progress message with the cursor and whether the reader has caught up.
    pub(super) fn build_mark(&mut self) -> ResponseKind {
        self.last_mark_at = Instant::now();
        let caught_up =
            self.has_sent_caught_up_mark && self.has_sent_deliverable_events() && self.gateway.is_ready();
        self.reported_stalled_transactions = self.stalled_transactions();
        let cursor = self.plan.cursor().to_bytes().into();
        ResponseKind::Mark(v1::Mark {
            cursor,
            caught_up,
            stalled: self.reported_stalled_transactions.clone(),
            warning: String::new(),
        })
    }

    /// Returns when an idle subscription's next keepalive message is due.
    pub(super) fn next_keepalive_at(&self) -> Instant {
        self.last_sent_at + KEEPALIVE_INTERVAL
    }

    /// Sends `mark` as a keepalive, but only if the response queue is empty. A reader with pending responses needs no
    /// keepalive.
    pub(super) fn send_keepalive(&mut self, out: &ResponseStream<ResponseChunk>, mark: ResponseKind) {
        let _ = out.sender.try_send((encode_response(mark), BytePermit::default()));
        self.last_sent_at = Instant::now();
    }

    /// Flushes the packed responses, then sends `response`.
    pub(super) async fn send(
        &mut self,
        out: &ResponseStream<ResponseChunk>,
        response: ResponseKind,
    ) -> Result<(), CloseReason> {
        self.flush(out).await?;
        self.enqueue_chunk(out, (encode_response(response), BytePermit::default())).await
    }

    /// Queues a chunk of responses. A reader that consumes nothing for `slow_reader_timeout` is disconnected.
    async fn enqueue_chunk(
        &mut self,
        out: &ResponseStream<ResponseChunk>,
        chunk: ResponseChunk,
    ) -> Result<(), CloseReason> {
        self.last_sent_at = Instant::now();
        self.reserve_response_slot(out).await?.send(chunk);
        Ok(())
    }

    /// Waits until the queue of responses to the reader has room again.
    pub(super) async fn wait_for_response_capacity(
        &self,
        out: &ResponseStream<ResponseChunk>,
    ) -> Result<(), CloseReason> {
        self.reserve_response_slot(out).await.map(drop)
    }

    async fn reserve_response_slot<'a>(
        &self,
        out: &'a ResponseStream<ResponseChunk>,
    ) -> Result<Permit<'a, ResponseChunk>, CloseReason> {
        match tokio::time::timeout(self.gateway.config().slow_reader_timeout, out.sender.reserve()).await {
            Ok(Ok(permit)) => Ok(permit),
            Ok(Err(_)) => Err(CloseReason::Disconnected),
            Err(_) => Err(CloseReason::SlowReader),
        }
    }
}

fn encode_response(response: ResponseKind) -> Bytes {
    meridian_wire::encode_grpc_frame(&v1::SubscribeResponse { response: Some(response) })
}
