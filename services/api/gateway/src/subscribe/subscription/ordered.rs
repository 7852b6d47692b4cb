//! The part of a subscription that reads an ordered stream. It reads the lanes range by range, in the stream's order.

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_order::Cut;
use meridian_reads::extents::StoredLaneExtent;
use meridian_reads::lane_read::LaneBatch;
use meridian_sequencer::OrderedStream;
use meridian_storage::index::TransactionStatus;
use meridian_types::{Cursor, Lane, Offset, Partition};
use meridian_wire::ApiError;

use super::{DeliveryOrder, Subscription};
use crate::subscribe::home_order::truncate_batches_at;
use crate::subscribe::ordered_ranges::{ReadableRange, next_readable_ranges, unread_lanes};

/// A subscription's state for reading an ordered stream in order.
pub(super) struct OrderedStreamReadState {
    pub order: OrderedStream,
    /// Whether each partition's events are delivered in the stream's order. False for a work queue, which orders the
    /// events itself.
    delivers_in_order: bool,
    decided_cut: Arc<Cut>,
    /// The offset range that is being read in each lane. The next ranges are chosen when all of these are finished.
    readable_ranges: BTreeMap<Lane, ReadableRange>,
    /// Whether the stream may have ordered events beyond `readable_ranges`.
    pub may_have_more_ranges: bool,
    /// Whether a read found that this region does not yet have the events of a readable range.
    pub region_lacks_events: bool,
    /// The end offsets of this region's own lanes when the subscription started. The reader has not caught up until the
    /// events before them are ordered.
    end_offsets_at_start: Cut,
}

impl OrderedStreamReadState {
    pub fn new(order: OrderedStream, delivery_order: DeliveryOrder) -> Self {
        Self {
            order,
            delivers_in_order: delivery_order == DeliveryOrder::ByKey,
            decided_cut: Arc::default(),
            readable_ranges: BTreeMap::new(),
            may_have_more_ranges: true,
            region_lacks_events: false,
            end_offsets_at_start: Cut::default(),
        }
    }

    pub fn needs_next_ranges(&self) -> bool {
        self.may_have_more_ranges && (self.readable_ranges.is_empty() || !self.delivers_in_order)
    }

    pub fn has_caught_up(&self) -> bool {
        self.readable_ranges.is_empty()
            && !self.may_have_more_ranges
            && self.decided_cut.has_reached(&self.end_offsets_at_start)
    }
}

impl Subscription {
    /// Moves `cursor` from each lane's first retained offset back to its partition's start in the stream's order. If
    /// this region has deleted events after that start, the reader gets them from another region, or gets a gap.
    pub(super) async fn rewind_to_partition_starts(
        &self,
        extents: &[StoredLaneExtent],
        cursor: &mut Cursor,
    ) -> Result<(), ApiError> {
        let Some(OrderedStreamReadState { order, .. }) = &self.order_state else { return Ok(()) };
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
                let trimmed = self.gateway.reads().first_untrimmed_offset(Lane {
                    stream: self.stream,
                    partition: *partition,
                    origin: *origin,
                });
                let position = positions.get(*origin, *partition).max(trimmed);
                cursor.set(*origin, *partition, position.min(cursor.next(*origin, *partition)));
            }
        }
        Ok(())
    }

    /// Records in `end_offsets_at_start` the ends of this region's own lanes that the reader has not reached yet.
    pub(super) async fn record_local_end_offsets(&mut self) {
        let reads = self.gateway.reads();
        let Some(state) = self.order_state.as_mut().filter(|_| reads.is_ready()) else { return };
        let shards = reads.shards_of_stream(&self.stream_row).into_iter();
        let own_shards = shards.filter(|shard| shard.origin == reads.shard_host().local_origin());
        let extents = reads.lane_extents(self.stream, own_shards, None).await.unwrap_or_default();
        let ends: Cut = extents
            .iter()
            .map(|extent| (extent.lane.origin, extent.lane.partition, extent.last_stable_offset))
            .collect();
        let unread =
            unread_lanes(&ends, self.plan.cursor(), |partition| self.plan.is_partition_selected(partition));
        state.end_offsets_at_start = unread.map(|(lane, end)| (lane.origin, lane.partition, end)).collect();
    }

    /// Chooses the ranges to read next, and queues their lanes.
    ///
    /// # Errors
    /// The order cannot be read now.
    pub(super) async fn choose_ordered_ranges(&mut self) -> Result<(), ApiError> {
        let Some(state) = &mut self.order_state else { return Ok(()) };
        let (decided, cursor) = (state.order.decided_order().await?, self.plan.cursor());
        let is_read = |partition| self.plan.is_partition_selected(partition);
        let row = self.gateway.readable_stream(self.stream, self.reads_deleted_stream);
        state.readable_ranges = if state.delivers_in_order {
            let has_unread = |cut: &Cut| unread_lanes(cut, cursor, is_read).next().is_some();
            let window = state.order.cut_window(&decided, has_unread).await?;
            let has_grown = row.as_ref().is_some_and(|row| !row.past_partition_counts.is_empty());
            next_readable_ranges(&window, cursor, is_read, has_grown || self.key_index.is_some())
        } else {
            unread_lanes(&decided.end_cut, cursor, is_read)
                .map(|(lane, end)| (lane, ReadableRange::AnyOrderUpTo(end)))
                .collect()
        };
        state.may_have_more_ranges = state.delivers_in_order && !state.readable_ranges.is_empty();
        state.decided_cut = decided.end_cut;
        let lanes: Vec<Lane> = state.readable_ranges.keys().copied().collect();
        if let Some(row) = row.filter(|_| lanes.iter().any(|lane| self.plan.shard(*lane).is_none())) {
            self.update_lanes(&row);
        }
        lanes.into_iter().for_each(|lane| self.plan.resume_lane(lane));
        Ok(())
    }

    /// If this region lacked the events of a readable range, queues the ranges' lanes for another read, which may go to
    /// another region.
    pub(super) fn retry_ordered_ranges(&mut self) {
        if let Some(state) = self.order_state.as_mut().filter(|state| state.region_lacks_events) {
            state.region_lacks_events = false;
            state.readable_ranges.keys().for_each(|lane| self.plan.requeue_lane(*lane));
        }
    }

    pub(super) fn ordered_range(&self, lane: Lane) -> Option<ReadableRange> {
        self.order_state.as_ref()?.readable_ranges.get(&lane).copied()
    }

    /// Pauses a lane of an ordered stream if its readable range is finished or missing. Returns whether the lane was
    /// paused.
    pub(super) fn pause_lane_for_order(&mut self, lane: Lane) -> bool {
        let Some(state) = &mut self.order_state else { return false };
        let next_offset = self.plan.cursor().next(lane.origin, lane.partition);
        if state.readable_ranges.get(&lane).is_some_and(|range| next_offset < range.end()) {
            return false;
        }
        state.readable_ranges.remove(&lane);
        self.plan.pause_lane(lane);
        true
    }

    /// Lowers the byte limit of a read from an ordered stream, so that the read returns little more than the lane's
    /// readable range.
    pub(super) fn ordered_read_limit(&self, lane: Lane, from: Offset, limit: usize) -> usize {
        let range = self.order_state.as_ref().zip(self.ordered_range(lane));
        range.map_or(limit, |(state, range)| {
            limit.min(state.order.estimate_read_bytes(range.end().0.saturating_sub(from.0)))
        })
    }

    /// Limits the batches read from an ordered stream to the lane's readable range. Fetches them from another region if
    /// this one lacks them. Returns the end offset to report.
    pub(super) async fn restrict_to_ordered_range(
        &mut self,
        lane: Lane,
        batches: &mut Vec<LaneBatch>,
        end: Offset,
    ) -> Offset {
        let (Some(range), limit) = (self.ordered_range(lane), self.memory_budget_and_max_read_bytes().1)
        else {
            return end;
        };
        let Some(state) = &mut self.order_state else { return end };
        let from = self.plan.cursor().next(lane.origin, lane.partition);
        let (event_count, bytes) = batches.iter().fold((0, 0), |(events, bytes), batch| {
            (events + u64::from(batch.event_count), bytes + batch.batch.len())
        });
        state.order.update_event_size_estimate(event_count, batches.len(), bytes);
        // Only finished transactions are ordered, so a transaction looks open only because its marker has not been
        // mirrored yet. Stop before it.
        if let Some(index) =
            batches.iter().position(|batch| batch.transaction_status == TransactionStatus::Open)
        {
            batches.truncate(index);
        }
        if batches.is_empty() {
            *batches = state.order.read_missing_events(lane, from, end, limit).await;
            state.region_lacks_events |= batches.is_empty();
        }
        truncate_batches_at(range.end(), from, batches, range.end())
    }
}
