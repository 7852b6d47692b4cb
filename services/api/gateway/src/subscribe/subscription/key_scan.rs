//! Builds the key index of a subscription that delivers only the latest event of each key. All unread events are
//! scanned first. When a lane's events arrive late, some events that were already read are scanned too.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_metadata::catalog::CompactionHorizon;
use meridian_sequencer::{Ranker, StreamOrder};
use meridian_storage::index::TransactionStatus;
use meridian_types::limits::BATCH_BYTES;
use meridian_types::merge::Rank;
use meridian_types::{Cursor, Hlc, Lane, Offset};
use meridian_wire::{ApiError, Reason};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::hole_reports::purge_offset;
use super::{CloseReason, Subscription};
use crate::gateway::Gateway;
use crate::late_events::resolve_late_batches;
use crate::subscribe::newest_by_key::NewestEventByKey;
use crate::subscribe::pending_repairs::PendingRepairs;
use crate::subscribe::purged_tombstones::PurgedTombstones;
use crate::subscribe::response_packer::ResponseChunk;
use meridian_reads::acknowledged_ends::extents_for_seek;
use meridian_reads::extents::StoredLaneExtent;
use meridian_reads::lane_read::{LaneBatch, read_with_permit, to_read_committed_view};
use meridian_reads::tier_fallback::read_lane_with_fallback;
use meridian_transport::byte_budget::BytePermit;
use meridian_transport::response_stream::ResponseStream;

/// How long to wait for this region to receive events that the reader already read in another region.
const MIRROR_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
const KEY_SCAN_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A lane's batches, each with the rank that decides which event of a key is newest, and the permit for their memory.
type RankedBatches = (Vec<(Rank, LaneBatch)>, BytePermit);

/// The index of event keys, and the scan progress, of a latest-by-key subscription.
pub(super) struct KeyIndex {
    newest_by_key: Arc<Mutex<NewestEventByKey>>,
    /// For each lane, the events before the subscription's start cursor whose keys have not been indexed yet.
    unindexed_ranges: Vec<UnindexedRange>,
    /// The scan that must finish before more events are delivered.
    pending_scan: Option<KeyScanRange>,
    purged_tombstones: PurgedTombstones,
    /// The last purge before the reader started with an empty table, or 0. It never received the values that this deleted.
    pub initial_purge_generation: u64,
}

/// The events `[start, indexed_from)` of a lane, which the reader has already read but whose keys are not yet in the
/// [`KeyIndex`].
struct UnindexedRange {
    lane: Lane,
    start_offset: Offset,
    end_offset: Offset,
    /// The end of the events that the first scan has indexed.
    scanned_end: Offset,
}

enum KeyScanRange {
    /// Scans the events after the reader's cursor.
    AfterCursor,
    /// Scans the events that the subscription has already read and that have at least this rank.
    AlreadyReadSince(Rank),
}

impl KeyIndex {
    /// `resumed_generation` is the `initial_purge_generation` of the reader's previous subscription.
    pub fn new(
        newest: NewestEventByKey,
        horizon: Option<&CompactionHorizon>,
        resumed_generation: u64,
    ) -> Self {
        Self {
            initial_purge_generation: match newest.reader_starts_empty() {
                true => horizon.map_or(0, |horizon| horizon.purge_generation),
                false => resumed_generation,
            },
            newest_by_key: Arc::new(Mutex::new(newest)),
            unindexed_ranges: Vec::new(),
            pending_scan: Some(KeyScanRange::AfterCursor),
            purged_tombstones: PurgedTombstones::default(),
        }
    }

    pub fn newest_by_key(&self) -> Arc<Mutex<NewestEventByKey>> {
        self.newest_by_key.clone()
    }

    pub fn needs_scan(&self) -> bool {
        self.pending_scan.is_some()
    }

    /// Schedules a scan of earlier events' keys, if the key index must reach further back before `batches` can be
    /// delivered. Returns whether a scan was scheduled.
    pub fn schedule_scan_for(&mut self, batches: &[LaneBatch], stage: u64) -> bool {
        let first_batch = batches.iter().find(|batch| batch.event_count > 0);
        let since = first_batch.and_then(|first_batch| {
            self.newest_by_key.lock().required_index_start(Rank { stage, hlc: Hlc(first_batch.hlc) })
        });
        self.pending_scan = since.map(KeyScanRange::AlreadyReadSince);
        self.needs_scan()
    }
}

impl Subscription {
    /// Applies [`PurgedTombstones::insert_gap`] to a read of a latest-by-key subscription.
    pub(super) async fn insert_gap_for_purged_tombstones(
        &mut self,
        lane: Lane,
        batches: &mut Vec<LaneBatch>,
    ) -> bool {
        let Some(KeyIndex { purged_tombstones, initial_purge_generation, .. }) = &mut self.key_index else {
            return false;
        };
        let from = self.plan.cursor().next(lane.origin, lane.partition);
        let purge_before =
            purge_offset(&self.gateway, purged_tombstones, *initial_purge_generation, lane, from, batches)
                .await;
        purged_tombstones.insert_gap(lane, from, purge_before, batches)
    }

    /// Runs the pending scan, sending keepalive marks meanwhile.
    pub(super) async fn scan_keys(&mut self, out: &ResponseStream<ResponseChunk>) -> Result<(), CloseReason> {
        let Some(key_index) = &mut self.key_index else { return Ok(()) };
        let Some(scan) = key_index.pending_scan.take() else { return Ok(()) };
        let scanner = KeyScanner { gateway: self.gateway.clone(), newest_by_key: key_index.newest_by_key() };
        let (unindexed_ranges, cursor) =
            (std::mem::take(&mut key_index.unindexed_ranges), self.plan.cursor().clone());
        // A reader without state never receives the values that the scanned tombstones delete.
        let has_no_state = matches!(scan, KeyScanRange::AfterCursor)
            && (key_index.newest_by_key.lock().reader_starts_empty()
                || cursor.lanes().all(|(_, next)| next == Offset::ZERO));
        let mut scan_future = Box::pin(async move {
            match scan {
                KeyScanRange::AfterCursor => scanner.scan_unread(cursor).await,
                KeyScanRange::AlreadyReadSince(since) => {
                    scanner.index_events_since(since, unindexed_ranges).await
                }
            }
        });
        let unindexed_ranges = loop {
            tokio::select! {
                result = &mut scan_future => break result?,
                () = out.sender.closed() => return Err(CloseReason::Disconnected),
                () = tokio::time::sleep_until(self.next_keepalive_at()) => {
                    let mark = self.build_mark();
                    self.send_keepalive(out, mark);
                }
            }
        };
        if let Some(key_index) = &mut self.key_index {
            for range in unindexed_ranges.iter().filter(|_| has_no_state) {
                key_index.purged_tombstones.ignore_before(range.lane, range.scanned_end);
            }
            key_index.unindexed_ranges = unindexed_ranges;
        }
        Ok(())
    }
}

struct KeyScanner {
    gateway: Gateway,
    newest_by_key: Arc<Mutex<NewestEventByKey>>,
}

impl KeyScanner {
    /// Indexes the events of each lane from `cursor` up to the lane's first open transaction, or else to its end. Later
    /// events are treated as not yet published. Returns the ranges before `cursor`, which remain unindexed.
    async fn scan_unread(self, cursor: Cursor) -> Result<Vec<UnindexedRange>, ApiError> {
        let mut unindexed_ranges = Vec::new();
        let extents = self.wait_for_lanes_to_reach(&cursor).await?;
        let order = self.gateway.sequencer().order_of(cursor.stream).await?;
        for extent in extents {
            let StoredLaneExtent { lane, start_offset, end_offset, .. } = extent;
            let indexed_from = cursor.next(lane.origin, lane.partition).max(start_offset);
            let mut end = self.gateway.reads().transaction_blocking_offset(&extent).unwrap_or(end_offset);
            if let Some(order) = &order {
                end = end.min(order.ordered_end(lane.origin, lane.partition));
            }
            self.index_range(lane, indexed_from, end).await?;
            unindexed_ranges.push(UnindexedRange {
                lane,
                start_offset,
                end_offset: indexed_from.min(end_offset),
                scanned_end: end,
            });
        }
        Ok(unindexed_ranges)
    }

    /// Extends the key index back to `since`, by indexing the events in `unindexed` that have at least that
    /// rank. Returns the ranges that remain unindexed.
    async fn index_events_since(
        self,
        since: Rank,
        mut unindexed: Vec<UnindexedRange>,
    ) -> Result<Vec<UnindexedRange>, ApiError> {
        for UnindexedRange { lane, start_offset, end_offset, .. } in &mut unindexed {
            let first_offset = self.first_offset_since(since, *lane, *start_offset, *end_offset).await?;
            self.index_range(*lane, first_offset, *end_offset).await?;
            *end_offset = first_offset;
        }
        self.newest_by_key.lock().set_indexed_since(since);
        Ok(unindexed)
    }

    /// Waits until this region has every event before `cursor`, then returns the stored offset range of each lane.
    /// Without the wait, the reader could be sent an event older than one it has already received.
    async fn wait_for_lanes_to_reach(&self, cursor: &Cursor) -> Result<Vec<StoredLaneExtent>, ApiError> {
        let mut wait_started_at = Instant::now();
        loop {
            // If the stream was deleted, return no lanes. The subscription reports the deletion separately.
            let Some(row) = self.gateway.readable_stream(cursor.stream, false) else { return Ok(Vec::new()) };
            let extents = match extents_for_seek(self.gateway.reads(), &row, None).await {
                Err(error) if error.reason == Reason::ShardUnreachable => {
                    // Wait indefinitely for an unreachable shard, as all readers do.
                    wait_started_at = Instant::now();
                    continue;
                }
                extents => extents?,
            };
            let ends: BTreeMap<Lane, Offset> =
                extents.iter().map(|extent| (extent.lane, extent.end_offset)).collect();
            let is_within_lane_end = |(lane, next): &(Lane, Offset)| {
                ends.get(lane).is_some_and(|end| end >= next)
                    || next.era() < self.gateway.catalog().state().era_of(*lane)
            };
            let missing_position = cursor
                .lanes()
                .filter(|(_, next)| *next > Offset::ZERO)
                .find(|read| !is_within_lane_end(read));
            let Some((lane, next)) = missing_position else { return Ok(extents) };
            if wait_started_at.elapsed() >= MIRROR_CATCH_UP_TIMEOUT {
                let message = format!(
                    "cannot resume reading with latest_by_key: your cursor is at offset {next} of lane \
                     {lane}, and this region does not have all events up to that offset. Resume in the \
                     region where you got the cursor, or read from the start"
                );
                return Err(ApiError::new(Reason::BadCursor, message));
            }
            tokio::time::sleep(KEY_SCAN_RETRY_INTERVAL).await;
        }
    }

    /// Returns the first offset in `[start, end)` whose rank is at least `since`, or `end`.
    async fn first_offset_since(
        &self,
        since: Rank,
        lane: Lane,
        start: Offset,
        end: Offset,
    ) -> Result<Offset, ApiError> {
        let (mut start, mut end) = (start, end);
        // Start the binary search at the last offset, because usually no event is as recent as `since`, and one read
        // then ends the search.
        let mut probe_offset = end.0.saturating_sub(1);
        while start < end {
            let (batches, _permit) = self.read(lane, Offset(probe_offset)).await?;
            match batches.iter().find(|(_, batch)| batch.event_count > 0) {
                Some((rank, batch)) if *rank < since => start = batch.next_offset(),
                Some((_, batch)) => end = batch.base_offset.min(Offset(probe_offset)),
                None => end = Offset(probe_offset),
            }
            probe_offset = start.0 + end.0.saturating_sub(start.0) / 2;
        }
        Ok(end)
    }

    /// Adds the keys of the batches that cover the offsets `[next, end)` to the `newest_by_key` index.
    async fn index_range(&self, lane: Lane, mut next: Offset, end: Offset) -> Result<(), ApiError> {
        while next < end {
            let (batches, _permit) = self.read(lane, next).await?;
            next = batches.last().map_or(end, |(_, batch)| batch.next_offset());
            // Batches are decompressed one at a time, so one batch's worth of memory is enough.
            let _decompress_permit =
                self.gateway.memory_budgets().batch_unpacking_memory.acquire(BATCH_BYTES as u64).await;
            let key_index = self.newest_by_key.clone();
            let task = tokio::task::spawn_blocking(move || {
                let mut key_index = key_index.lock();
                let mut events = batches
                    .into_iter()
                    .filter(|(_, batch)| batch.event_count > 0 && !batch.is_marker_or_aborted());
                events.try_for_each(|(rank, batch)| key_index.index_batch(lane, rank, batch))
            });
            task.await.map_err(|_| self.gateway.not_ready_error())??;
        }
        Ok(())
    }

    /// Reads a lane's next batches from any node that serves it, waiting for unreachable nodes and repairs.
    async fn read(&self, lane: Lane, from: Offset) -> Result<RankedBatches, ApiError> {
        let mut repairs = PendingRepairs::default();
        loop {
            match self.try_read(lane, from).await {
                Ok((batches, permit)) if !batches.is_empty() => return Ok((batches, permit)),
                // Retry shortly, because the replica that served the read lags slightly or still has an open
                // transaction, or because late events are not decided yet.
                Ok(_) => tokio::time::sleep(KEY_SCAN_RETRY_INTERVAL).await,
                Err(error) if error.reason == Reason::ShardUnreachable => {}
                Err(error)
                    if error.reason == Reason::Damaged && repairs.record_damage(lane, Instant::now()) =>
                {
                    tokio::time::sleep_until(repairs.next_retry_at().unwrap_or_else(Instant::now)).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    async fn try_read(&self, lane: Lane, from: Offset) -> Result<RankedBatches, ApiError> {
        let gateway = &self.gateway;
        let max_bytes = gateway.config().subscriber_buffer_bytes;
        let read_batches = || read_lane_with_fallback(gateway.reads(), lane, from, max_bytes);
        let (mut batches, end, permit) =
            read_with_permit(&gateway.memory_budgets().delivery_memory, max_bytes, read_batches).await?;
        let order = gateway.sequencer().order_of(lane.stream).await?;
        let ordered_end =
            order.as_ref().map_or(Offset(u64::MAX), |order| order.ordered_end(lane.origin, lane.partition));
        if let Some(home) = order.as_ref().and_then(StreamOrder::home) {
            batches = resolve_late_batches(gateway, home, lane, from, batches).await?.unwrap_or_default();
            // Events past a cut must not supersede others before they have a place in the stream's order.
            for batch in batches.iter_mut().filter(|batch| batch.base_offset >= ordered_end) {
                batch.transaction_status = TransactionStatus::Aborted;
            }
        } else {
            batches.retain(|batch| batch.event_count == 0 || batch.base_offset < ordered_end);
        }
        let (mut ranker, mut ranked) = (Ranker::new(order), Vec::new());
        for batch in to_read_committed_view((batches, end)).0 {
            ranked.push((ranker.rank(lane, batch.base_offset, Hlc(batch.hlc)).await?, batch));
        }
        Ok((ranked, permit))
    }
}
