//! The part of a subscription that reads a home stream or an ordered stream. It reads the ranges that [`OrderReader`]
//! allows, and follows moves of the home.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use meridian_batch::is_after_home_revision;
use meridian_metadata::catalog::{FeatureLevel, StreamRow};
use meridian_reads::extents::StoredLaneExtent;
use meridian_reads::lane_read::LaneBatch;
use meridian_reads::lost_tails::final_segment_end;
use meridian_reads::visibility::{quarantine_end, started_domain};
use meridian_sequencer::reader::{
    OrderReader, ReadableRange, cuts_passed, follows_planned_cut, hole_across, is_cursor_from_newer_home,
    truncate_batches_at, without_lost_offsets,
};
use meridian_sequencer::{StreamOrder, stage_of};
use meridian_storage::index::TransactionStatus;
use meridian_types::home::Span;
use meridian_types::mutant::NodeMutant;
use meridian_types::{Cursor, Lane, Offset, Partition, ShardId, StreamId};
use meridian_wire::{ApiError, Reason};

use super::{DeliveryOrder, Subscription};
use crate::gateway::Gateway;
use crate::late_events::resolve_late_batches;
use crate::regional_history::hide_superseded_history;
use crate::subscribe::read_plan::PlannedRead;
use crate::subscribe::searched_gaps::SearchedGaps;

/// How long a subscription waits for its node to apply a conversion, before the reader must try another node.
const CONVERSION_LAG_TIMEOUT: Duration = Duration::from_secs(2);

/// A subscription's state for reading a stream in its order.
pub(super) struct OrderState {
    pub reader: OrderReader,
    searched_gaps: SearchedGaps,
    /// Whether a read found that this region does not yet have the events of a loaded range.
    pub region_lacks_events: bool,
    /// The lanes that this region stores only up to the middle of a segment. Once such a lane has ended, it is polled,
    /// because no append announces that the rest is lost.
    incomplete_lanes: BTreeSet<Lane>,
    /// Tells a group member that it has read past a cut.
    pub unsent_warning: Option<String>,
    /// The end offsets of this region's own lanes of an ordered stream when the subscription started. The reader has not
    /// caught up until the events before them are ordered.
    end_offsets_at_start: Vec<(Lane, Offset)>,
    /// Whether the reader's cursor comes from a home move that this node has not applied yet. The reader must then wait
    /// for this node to catch up.
    reader_knows_newer_home: bool,
    /// The lanes whose next batch follows a move that this node has not applied yet.
    lanes_awaiting_move: BTreeSet<Lane>,
    /// The shards for which [`Subscription::expect_unconfirmed_events`] has run since the last move.
    shards_with_expected_ends: Vec<ShardId>,
}

impl OrderState {
    /// Returns `None` for an ordinary stream.
    pub fn new(gateway: &Gateway, row: &StreamRow, delivery_order: DeliveryOrder) -> Option<Self> {
        let order = gateway.sequencer().order_without_cuts(row.id)?;
        let has_added_partitions = !row.past_partition_counts.is_empty();
        Some(Self {
            reader: OrderReader::new(order, delivery_order == DeliveryOrder::ByKey, has_added_partitions),
            searched_gaps: SearchedGaps::default(),
            region_lacks_events: false,
            incomplete_lanes: BTreeSet::new(),
            unsent_warning: None,
            end_offsets_at_start: Vec::new(),
            reader_knows_newer_home: false,
            lanes_awaiting_move: BTreeSet::new(),
            shards_with_expected_ends: Vec::new(),
        })
    }

    /// Reloads the order if a home stream has moved, or the stream was converted. Returns whether it did.
    fn reload_order(&mut self, gateway: &Gateway, stream: StreamId) -> bool {
        let revision = gateway.catalog().state().homes().get(stream).map(|home| home.revision);
        if revision == self.reader.order.home().map(|home| home.revision) {
            return false;
        }
        let Some(order) = gateway.sequencer().order_without_cuts(stream) else { return false };
        self.reader.may_have_more_ranges |= order.cuts().is_some();
        self.reader_knows_newer_home &= order.home().is_some();
        self.reader.order = order;
        self.end_offsets_at_start.clear();
        self.lanes_awaiting_move.clear();
        self.shards_with_expected_ends.clear();
        true
    }

    pub fn has_caught_up(&self) -> bool {
        let (reader, mut ends) = (&self.reader, self.end_offsets_at_start.iter());
        reader.loaded_ranges.is_empty()
            && !reader.may_have_more_ranges
            && ends.all(|(lane, end)| reader.order.ordered_end(lane.origin, lane.partition) >= *end)
    }
}

impl Subscription {
    pub(super) fn order(&self) -> Option<&StreamOrder> {
        self.order_state.as_ref().map(|state| &state.reader.order)
    }

    /// Returns `None` unless cuts order the read. A home stream has few ranges, and needs the lane's end from every read.
    pub(super) fn searched_gaps(&mut self, read: PlannedRead) -> Option<&mut SearchedGaps> {
        let state = self.order_state.as_mut()?;
        state.reader.order.cuts_at(read.lane, read.from_offset)?;
        Some(&mut state.searched_gaps)
    }

    pub(super) fn current_span(&self) -> Option<Span> {
        self.current_range?.span()
    }

    /// Returns the stage with which the batch at `offset`, in the current range, is ranked.
    pub(super) fn current_stage(&self, lane: Lane, offset: Offset) -> u64 {
        let span = self.current_span().filter(|_| self.key_index.is_some());
        span.filter(|_| offset >= self.gateway.catalog().state().homes().regional_end(lane))
            .map_or(0, stage_of)
    }

    /// Whether `batches` of a stream that this reader knows as ordinary may follow its conversion.
    pub(super) fn may_follow_conversion(&self, batches: &[LaneBatch]) -> bool {
        self.order_state.is_none()
            && !self.reads_deleted_stream
            && batches.iter().any(|batch| is_after_home_revision(&batch.batch, 0))
    }

    /// Waits until this node knows the conversion that precedes `batches`, and switches to the stream's order unless it
    /// was cancelled. Returns whether it switched, in which case the lane must be read again.
    ///
    /// # Errors
    /// NOT_READY if this node's catalog lags.
    pub(super) async fn follow_conversion(&mut self, batches: &[LaneBatch]) -> Result<bool, ApiError> {
        let (gateway, stream) = (self.gateway.clone(), self.stream);
        let is_known = |_: &u64| {
            let revision = gateway.catalog().state().homes().write_revision(stream);
            !batches.iter().any(|batch| is_after_home_revision(&batch.batch, revision))
        };
        let mut applied = gateway.catalog().watch_applied_entry_count();
        let is_known = tokio::time::timeout(CONVERSION_LAG_TIMEOUT, applied.wait_for(is_known))
            .await
            .is_ok_and(|result| result.is_ok());
        let Some(row) = gateway.catalog().state().stream(stream).filter(|_| is_known).cloned() else {
            let message = format!(
                "this node has not learnt of the conversion of stream {} yet; resume from your cursor",
                self.stream_row.name
            );
            return Err(ApiError::new(Reason::NotReady, message));
        };
        self.order_state = OrderState::new(&gateway, &row, self.delivery_order);
        if self.order_state.is_some() {
            self.restart_merge();
            self.update_lanes(&row);
            self.plan.requeue_lagging_lanes();
        }
        Ok(self.order_state.is_some())
    }

    /// Reloads the stream's home from the catalog, and updates the lanes to read if the home has moved.
    ///
    /// # Errors
    /// BAD_CURSOR if the reader has read past a forced cut.
    pub(super) fn refresh_home(&mut self) -> Result<(), ApiError> {
        let Some(state) = &mut self.order_state else { return Ok(()) };
        let catalog = self.gateway.catalog().state();
        let Some(row) =
            catalog.homes().home_of_any_stream(self.stream).and_then(|_| catalog.stream(self.stream))
        else {
            return Ok(());
        };
        state.region_lacks_events |= state.incomplete_lanes.iter().any(|lane| catalog.lane_has_ended(*lane));
        // While ranges are loaded, the flag records how they were loaded.
        if state.reader.loaded_ranges.is_empty() && catalog.homes().get(self.stream).is_some() {
            state.reader.is_lockstep = !row.past_partition_counts.is_empty();
        }
        if state.reload_order(&self.gateway, self.stream) {
            self.restart_merge();
            self.update_lanes(row);
            self.plan.resume_paused_lanes();
            self.plan.requeue_lagging_lanes();
            return self.check_cursor_not_past_cut();
        }
        Ok(())
    }

    /// Starts at a position that was computed for each lane separately, after moving it to a point in the stream's order.
    pub(super) fn start_in_stream_order(&mut self, mut cursor: Cursor) {
        // The home may have moved while the position was looked up.
        if let Some(state) = self.order_state.as_mut().filter(|state| state.reader.delivers_in_order) {
            state.reload_order(&self.gateway, self.stream);
            if let Some(home) = state.reader.order.home() {
                cursor = home.longest_prefix(&cursor);
            }
        }
        self.plan.start_at(cursor);
    }

    /// Moves `cursor` from each lane's first retained offset back to its partition's start in the stream's order. If
    /// this region has deleted events after that start, the reader gets them from another region, or gets a gap.
    pub(super) async fn rewind_to_partition_starts(
        &self,
        extents: &[StoredLaneExtent],
        cursor: &mut Cursor,
    ) -> Result<(), ApiError> {
        let Some(order) = self.order().filter(|order| order.cuts().is_some()) else { return Ok(()) };
        let mut by_partition: BTreeMap<Partition, BTreeMap<_, _>> = BTreeMap::new();
        for extent in extents.iter().filter(|extent| self.plan.is_partition_selected(extent.lane.partition)) {
            by_partition
                .entry(extent.lane.partition)
                .or_default()
                .insert(extent.lane.origin, (extent.start_offset, extent.retained_bytes));
        }
        for (partition, lanes) in
            by_partition.iter().filter(|(_, lanes)| lanes.values().any(|(start, _)| *start > Offset::ZERO))
        {
            let positions =
                order.lane_offsets_at(*partition, order.start_offset(*partition, lanes).await?).await?;
            for origin in lanes.keys() {
                let lane = Lane { stream: self.stream, partition: *partition, origin: *origin };
                let trimmed = self.gateway.reads().first_untrimmed_offset(lane);
                // Regional events expire in the middle of the order, which is no gap for a new reader.
                let regional_end = self.gateway.catalog().state().homes().regional_end(lane);
                let position = positions.get(*origin, *partition).max(trimmed).max(regional_end);
                cursor.set(*origin, *partition, position.min(cursor.next(*origin, *partition)));
            }
        }
        Ok(())
    }

    /// Records in `end_offsets_at_start` the ends of this region's own lanes that the reader has not reached yet.
    async fn record_local_end_offsets(&mut self) {
        let reads = self.gateway.reads();
        let Some(state) = self.order_state.as_mut().filter(|_| reads.is_ready()) else { return };
        let shards = reads.shards_of_stream(&self.stream_row).into_iter();
        let own_shards = shards.filter(|shard| shard.origin == reads.shard_host().local_origin());
        for extent in reads.lane_extents(self.stream, own_shards, None).await.unwrap_or_default() {
            let (lane, end) = (extent.lane, extent.last_stable_offset);
            if self.plan.is_partition_selected(lane.partition)
                && self.plan.cursor().next(lane.origin, lane.partition) < end
            {
                state.end_offsets_at_start.push((lane, end));
            }
        }
    }

    /// Compares the start cursor with the stream's order, before the first read.
    ///
    /// # Errors
    /// Same as [`Subscription::refresh_home`].
    pub(super) async fn check_start_in_order(&mut self) -> Result<(), ApiError> {
        let Some(state) = &mut self.order_state else { return Ok(()) };
        let Some(home) = state.reader.order.home() else {
            self.record_local_end_offsets().await;
            return Ok(());
        };
        if state.reader.delivers_in_order && cuts_passed(home, self.plan.cursor()).next().is_some() {
            // Update the catalog first, because the cursor may come from a node that has applied more home moves than
            // this one. If the update fails, assume that it does until the cursor is checked.
            state.reader_knows_newer_home =
                self.gateway.catalog().read_barrier_failing_on_outage().await.is_err();
            self.refresh_home()?;
        }
        self.check_cursor_not_past_cut()
    }

    /// Fails if the reader has read past the cut of a forced home move, and so has received events that are now late
    /// events. A group member continues instead, because it cannot choose its position. The member still receives every
    /// event once.
    fn check_cursor_not_past_cut(&mut self) -> Result<(), ApiError> {
        let Some(OrderState { reader, reader_knows_newer_home, unsent_warning, .. }) = &mut self.order_state
        else {
            return Ok(());
        };
        let Some(home) = reader.order.home().filter(|_| reader.delivers_in_order) else { return Ok(()) };
        let (catalog, may_be_stale) = (self.gateway.catalog().state(), *reader_knows_newer_home);
        let restored_before = catalog.restores().restored_before(self.stream);
        let cursor =
            without_lost_offsets(home, self.plan.cursor(), restored_before, |lane| catalog.era_of(lane));
        // No reader passes the cut of a failover domain, so such a cursor comes from after a failback.
        let is_after_failback = may_be_stale
            && started_domain(&catalog, self.stream).is_some()
            && cursor.lanes().any(|(lane, next)| {
                lane.origin != home.origin && next > home.ordered_end(lane.partition, lane.origin)
            });
        *reader_knows_newer_home =
            is_after_failback || is_cursor_from_newer_home(home, &cursor, may_be_stale);
        if *reader_knows_newer_home || NodeMutant::ReaderNotToldOfCut.is_enabled() {
            return Ok(());
        }
        let has_move_fences = catalog.has_feature_level(FeatureLevel::V0_4);
        let has_late_events = |&(lane, cut): &(Lane, Offset)| {
            quarantine_end(&catalog, lane, cut).is_none()
                && !(has_move_fences && follows_planned_cut(home, lane, cut))
        };
        let Some((lane, cut)) = cuts_passed(home, &cursor).find(has_late_events) else {
            return Ok(());
        };
        let (stream, partition) = (&self.stream_row.name, lane.partition);
        let region = catalog.origin_name(lane.origin);
        if self.partition_count_at_assignment > 0 {
            tracing::warn!(%stream, %partition, region, %cut, "a consumer group read past a forced move of the stream's home, so it received some events earlier than other readers do");
            *unsent_warning = Some(format!(
                "this group is past a forced move of the home of stream {stream}: it received events of region {region} \
                 from offset {cut} of partition {partition}, which other readers receive later. It still receives every \
                 event; rebuild any state that depends on their order"
            ));
            return Ok(());
        }
        let cursor = home.longest_prefix(self.plan.cursor());
        let message = format!(
            "this reader is past a forced move of the home of stream {stream}: it received events of region {region} \
             from offset {cut} of partition {partition}, which other readers receive later, marked as late. To continue \
             in the same order as they do, resume from cursor {cursor}"
        );
        Err(ApiError::new(Reason::BadCursor, message).with("cursor", cursor))
    }

    /// Loads the ranges to read next, and queues their lanes.
    ///
    /// # Errors
    /// The order cannot be read now.
    pub(super) async fn load_ranges(&mut self) -> Result<(), ApiError> {
        let Some(OrderState { reader, .. }) = &mut self.order_state else { return Ok(()) };
        reader.order.load_decided_cuts().await?;
        let (plan, row) = (&self.plan, self.gateway.readable_stream(self.stream, self.reads_deleted_stream));
        reader.is_lockstep = self.key_index.is_some()
            || self.gateway.reads().barrier_counts().get(self.stream) > 0
            || row.as_ref().is_some_and(|row| !row.past_partition_counts.is_empty());
        reader.load_ranges(plan.cursor(), |partition| plan.is_partition_selected(partition)).await?;
        let lanes: Vec<Lane> = reader.loaded_ranges.keys().copied().collect();
        if let Some(row) = row.filter(|_| lanes.iter().any(|lane| self.plan.shard(*lane).is_none())) {
            self.update_lanes(&row);
        }
        lanes.into_iter().for_each(|lane| self.plan.resume_lane(lane));
        Ok(())
    }

    /// Discards an ordered stream's ranges if they were loaded before this node knew of added partitions. Returns whether
    /// it did.
    pub(super) fn discard_ranges_without_lockstep(&mut self, row: &StreamRow) -> bool {
        let Some(OrderState { reader, .. }) = &mut self.order_state else { return false };
        if reader.is_lockstep || !reader.delivers_in_order || reader.loaded_ranges.is_empty() {
            return false;
        }
        reader.loaded_ranges.clear();
        reader.may_have_more_ranges = true;
        self.restart_merge();
        self.update_lanes(row);
        self.plan.requeue_lagging_lanes();
        true
    }

    /// If this region lacked the events of a readable range, queues the ranges' lanes for another read, which may go to
    /// another region.
    pub(super) fn retry_loaded_ranges(&mut self) {
        if let Some(state) = self.order_state.as_mut().filter(|state| state.region_lacks_events) {
            state.region_lacks_events = false;
            state.reader.loaded_ranges.keys().for_each(|lane| self.plan.requeue_lane(*lane));
            std::mem::take(&mut state.incomplete_lanes)
                .into_iter()
                .for_each(|lane| self.plan.requeue_lane(lane));
        }
    }

    /// Sets `current_range` to the lane's next range, and returns it.
    fn select_range(&mut self, lane: Lane) -> Option<ReadableRange> {
        let state = self.order_state.as_mut()?;
        let partitions = self.plan.partitions(lane.origin).map(Partition);
        self.current_range =
            match state.reader_knows_newer_home && !NodeMutant::LaggingNodeDelivers.is_enabled() {
                true => None,
                false if state.lanes_awaiting_move.contains(&lane) => None,
                false => state.reader.next_range(self.plan.cursor(), lane, partitions),
            };
        self.current_range
    }

    /// Selects the lane's next range. Pauses the lane and returns false if it must wait for other lanes or for a move.
    pub(super) fn select_range_or_pause(&mut self, lane: Lane) -> bool {
        let (None, Some(state)) = (self.select_range(lane), &self.order_state) else { return true };
        self.plan.pause_lane(lane);
        if state.reader.order.home().is_some_and(|home| home.pauses_readers())
            || state.lanes_awaiting_move.contains(&lane)
            || (state.reader_knows_newer_home
                && started_domain(&self.gateway.catalog().state(), self.stream).is_some())
        {
            self.plan.mark_lane_lagging(lane);
        }
        false
    }

    /// Keeps the reader of a failover domain from catching up before it has the events that the lane's shard stored at its
    /// first read. They may be acknowledged, although this node lacks their receipts.
    async fn expect_unconfirmed_events(&mut self, lane: Lane) -> Result<(), ApiError> {
        let (Some(state), Some(shard)) = (&mut self.order_state, self.plan.shard(lane)) else {
            return Ok(());
        };
        if lane.origin != state.reader.order.writer() || state.shards_with_expected_ends.contains(&shard) {
            return Ok(());
        }
        if started_domain(&self.gateway.catalog().state(), self.stream).is_some() {
            for extent in self.gateway.reads().expected_lane_extents(self.stream, [shard]).await? {
                self.plan.expect_end(extent.lane, extent.end_offset);
            }
        }
        state.shards_with_expected_ends.push(shard);
        Ok(())
    }

    /// Limits the batches of a read to the lane's next range, fetches the ordered events that this region lacks, and
    /// prepares late events. Returns the end offset to report, or `None` if the lane must be read again.
    ///
    /// # Errors
    /// Same as [`Subscription::refresh_home`] and [`resolve_late_batches`].
    pub(super) async fn restrict_to_order(
        &mut self,
        lane: Lane,
        batches: &mut Vec<LaneBatch>,
        mut end: Offset,
        max_bytes: usize,
    ) -> Result<Option<Offset>, ApiError> {
        // The home may have moved during the read.
        self.refresh_home()?;
        match self.expect_unconfirmed_events(lane).await {
            Err(error) if error.reason == Reason::ShardUnreachable => return Ok(None),
            result => result?,
        }
        let range =
            self.select_range(lane).filter(|range| !matches!(range, ReadableRange::QuarantinedUpTo(_)));
        let (Some(range), Some(state)) = (range, &mut self.order_state) else { return Ok(None) };
        let from = self.plan.cursor().next(lane.origin, lane.partition);
        let mut compacted_hole = None;
        if let Some(stream) = state.reader.order.cuts_at(lane, from) {
            let ordered_end = state
                .reader
                .order
                .cuts()
                .map_or(from, |(_, decided)| decided.end_cut.get(lane.origin, lane.partition));
            let compacted_before = self.gateway.reads().compacted_before(lane).min(ordered_end);
            let mut event_count: u64 = batches.iter().map(|batch| u64::from(batch.event_count)).sum();
            if from < compacted_before {
                // The estimate is applied to the offsets of a span, which include the compacted ones.
                event_count += batches.iter().skip(1).map(|batch| batch.hole_len).sum::<u64>();
            }
            let bytes = batches.iter().map(|batch| batch.batch.len()).sum();
            stream.update_event_size_estimate(event_count, batches.len(), bytes);
            // Only finished transactions are ordered, so a transaction looks open only because its marker has not been
            // mirrored yet. Stop before it.
            let open = batches.iter().position(|batch| {
                batch.transaction_status == TransactionStatus::Open && batch.base_offset < range.end()
            });
            batches.truncate(open.unwrap_or(usize::MAX));
            if batches.is_empty() {
                *batches = stream.read_missing_events(lane, from, end, max_bytes).await;
                state.region_lacks_events |= batches.is_empty();
            }
            end = range.end();
            compacted_hole = hole_across(end, compacted_before, batches);
        } else if state
            .reader
            .order
            .home()
            .is_some_and(|home| end < home.ordered_end(lane.partition, lane.origin))
        {
            state.incomplete_lanes.insert(lane);
            let final_end = final_segment_end(&self.gateway.catalog().state(), lane);
            state.region_lacks_events |= end < final_end;
            end = end.max(final_end);
        } else {
            state.incomplete_lanes.remove(&lane);
        }
        let end = truncate_batches_at(range.end(), from, batches, end);
        batches.extend(compacted_hole);
        if let Some(home) = state.reader.order.home()
            && !NodeMutant::LaggingNodeDelivers.is_enabled()
            && let Some(index) =
                batches.iter().position(|batch| is_after_home_revision(&batch.batch, home.revision))
        {
            batches.truncate(index);
            if index == 0 {
                state.lanes_awaiting_move.insert(lane);
                return Ok(None);
            }
        }
        if range.span().is_some_and(|span| span.is_late)
            && let Some(home) = state.reader.order.home()
        {
            let resolved =
                resolve_late_batches(&self.gateway, home, lane, from, std::mem::take(batches)).await?;
            let Some(resolved) = resolved else { return Ok(None) };
            *batches = resolved;
        }
        let visible = hide_superseded_history(&self.gateway, lane, from, std::mem::take(batches)).await?;
        let Some(visible) = visible else { return Ok(None) };
        *batches = visible;
        Ok(Some(end))
    }

    /// Lets the next lanes in the order continue, if `lane` has reached the end of `current_range`.
    pub(super) fn advance_order(&mut self, lane: Lane) {
        let (Some(state), Some(range)) = (&mut self.order_state, self.current_range) else { return };
        let next = self.plan.cursor().next(lane.origin, lane.partition);
        if next < range.end() {
            return;
        }
        if state.reader.loaded_ranges.remove(&lane).is_some()
            && state.reader.order.cuts_at(lane, next).is_some()
        {
            self.plan.pause_lane(lane);
        } else {
            self.plan.resume_paused_lanes();
            self.plan.requeue_lane(lane);
        }
    }
}
