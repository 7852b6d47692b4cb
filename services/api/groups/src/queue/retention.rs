//! Checks which of a work queue's events retention has not deleted yet, in this region or another.

use std::collections::{BTreeMap, BTreeSet};

use meridian_coordination::stored::GroupId;
use meridian_gateway::subscribe::subscription::may_be_compacted;
use meridian_types::{Cursor, Lane, Offset, ShardId, StreamId};
use meridian_wire::ApiError;

use crate::manager::GroupManager;
use crate::runtime::coordinator::{Coordinator, GroupCell};
use meridian_reads::extents::StoredLaneExtent;

impl GroupManager {
    /// Returns each lane's lowest offset that any reachable region retains. Other regions are queried only if this
    /// region's copy of the lane starts after `needed_from`.
    pub(super) async fn first_retained_offsets(
        &self,
        needed_from: &Cursor,
    ) -> Result<BTreeMap<Lane, Offset>, ApiError> {
        let extents = self.stream_extents(needed_from.stream).await?;
        let extents_missing_needed_events = extents.iter().filter(|extent| {
            extent.start_offset > needed_from.next(extent.lane.origin, extent.lane.partition)
        });
        let shards: BTreeSet<ShardId> =
            extents_missing_needed_events.filter_map(|extent| self.reads().shard_of(extent.lane)).collect();
        let remote_ranges = match shards.is_empty() {
            true => BTreeMap::new(),
            false => self.reads().remote_offset_ranges(needed_from.stream, &shards, None).await,
        };
        let lane_start = |extent: &StoredLaneExtent| {
            let starts =
                remote_ranges.get(&extent.lane).into_iter().flatten().map(|range| range.start_offset);
            (
                extent.lane,
                starts
                    .fold(extent.start_offset, Offset::min)
                    .max(self.reads().first_untrimmed_offset(extent.lane)),
            )
        };
        Ok(extents.iter().map(lane_start).collect())
    }

    pub(crate) fn compaction_generation(&self, stream: StreamId) -> u64 {
        self.catalog().state().compaction_horizon(stream).map_or(0, |horizon| horizon.generation)
    }

    /// Whether a compacted hole that ends at `end` is a loss for the queue in `cell`. It is not if compaction has not run
    /// since the queue was created or reset: its events were superseded before then.
    pub(super) fn is_compacted_hole_lost(&self, cell: &GroupCell, lane: Lane, end: Offset) -> bool {
        let start = cell.lock().and_then(|state| Some(state.group.as_ref()?.start_compaction_generation));
        end > self.reads().compacted_before(lane) || start != Some(self.compaction_generation(lane.stream))
    }

    /// Returns the extents of all lanes of a stream, or none if it was deleted.
    pub(super) async fn stream_extents(&self, stream: StreamId) -> Result<Vec<StoredLaneExtent>, ApiError> {
        let Some(row) = self.catalog().state().stream(stream).cloned() else { return Ok(Vec::new()) };
        self.reads().lane_extents(row.id, self.reads().shards_of_stream(&row), None).await
    }

    /// Sets the lanes that are missing from `start` to their first retained event, so that a new group or queue does not
    /// count earlier events as lost.
    pub(crate) async fn advance_to_retained_events(&self, start: &Cursor) -> Result<Cursor, ApiError> {
        let mut start = start.clone();
        for (lane, first_offset) in self.first_retained_offsets(&start).await? {
            if first_offset > Offset::ZERO && !start.has(lane.origin, lane.partition) {
                start.set(lane.origin, lane.partition, first_offset);
            }
        }
        Ok(start)
    }

    /// Advances a queue that has no workers past transaction markers and aborted events. Otherwise those offsets would
    /// count as lost events once retention deletes them.
    pub async fn skip_markers_and_aborted_events(
        &self,
        coordinator: &Coordinator,
        id: &GroupId,
        cell: &GroupCell,
    ) {
        let read_cursor = cell.lock().and_then(|state| {
            state
                .queue_state
                .as_ref()
                .filter(|queue_state| !queue_state.has_reader_task)
                .map(|queue_state| queue_state.queue.read_cursor())
        });
        let Some(read_cursor) = read_cursor.filter(|_| self.gateway().transactions_enabled()) else { return };
        for extent in self.stream_extents(id.stream).await.unwrap_or_default() {
            let first_offset = read_cursor.next(extent.lane.origin, extent.lane.partition);
            let next_visible_offset = if first_offset < extent.start_offset {
                first_offset
            } else {
                self.next_visible_offset(&extent, first_offset).await
            };
            // Only the reader can tell a marker from a compacted event, which it must count as lost.
            if next_visible_offset > first_offset
                && !Box::pin(may_be_compacted(self.gateway(), extent.lane, first_offset)).await
                && let Some(mut state) = cell.lock()
                && let Some(queue_state) = &mut state.queue_state
            {
                queue_state.queue.skip_markers_and_aborted_events(
                    extent.lane,
                    first_offset,
                    next_visible_offset,
                );
                coordinator.persist_queue(id, &mut state);
            }
        }
    }

    /// Updates the first retained offsets of the queue in `cell`, if there is one. If the lookup fails, the previous
    /// values stay.
    pub async fn refresh_first_retained_offsets(&self, cell: &GroupCell) {
        let cursor =
            cell.lock().and_then(|state| Some(state.queue_state.as_ref()?.queue.unfinished_cursor()));
        let Some(cursor) = cursor else { return };
        let Ok(retained) = self.first_retained_offsets(&cursor).await else { return };
        let Some(mut state) = cell.lock() else { return };
        let Some(queue_state) = &mut state.queue_state else { return };
        for (lane, first_offset) in
            retained.into_iter().filter(|(_, first_offset)| *first_offset > Offset::ZERO)
        {
            queue_state.queue.set_first_retained_offsets(
                lane,
                first_offset,
                self.reads().first_untrimmed_offset(lane),
            );
        }
    }
}
