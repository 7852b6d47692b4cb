//! Computes a group's lag: the events that its members have yet to receive.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt as _;
use meridian_coordination::group::Group;
use meridian_coordination::subscription::{OriginFilter, are_kafka_notes};
use meridian_gateway::late_events::resolve_late_batches;
use meridian_gateway::regional_history::hide_superseded_history;
use meridian_gateway::subscribe::next_event::hlc_at;
use meridian_metadata::catalog::{Catalog, StreamRow};
use meridian_storage::index::TransactionStatus;
use meridian_types::{Cursor, Hlc, Lane, Offset, Partition, Timestamp};
use meridian_wire::{ApiError, v1};

use crate::manager::GroupManager;
use meridian_reads::extents::StoredLaneExtent;
use meridian_reads::lane_read::{LaneBatch, read_with_permit};
use meridian_reads::reads::ReadRouter;
use meridian_reads::remote_ranges::{RemoteOffsetRange, RemoteOffsetRanges};
use meridian_reads::routed_read::read_lane_in_region;
use meridian_reads::visibility::quarantine_end;

/// Maximum number of lanes whose next event is looked up concurrently.
const MAX_CONCURRENT_LANE_LOOKUPS: usize = 16;
/// Size of each read when scanning past hidden batches for the next visible event.
const READ_BYTES_TO_FIND_VISIBLE_EVENT: usize = 1 << 20;
const MAX_READS_TO_FIND_VISIBLE_EVENT: usize = 16;
const MAX_REMEMBERED_LAG_SCANS: usize = 4096;
/// Timeout for asking other regions which events they hold.
const REMOTE_RANGE_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

impl GroupManager {
    /// Returns the lag of each partition and the total lag.
    pub async fn group_lag(
        &self,
        row: &StreamRow,
        cursor: &Cursor,
        origins: &OriginFilter,
    ) -> Result<(BTreeMap<Partition, v1::GroupLag>, v1::GroupLag), ApiError> {
        let extents = self.readable_offset_ranges(row, &[cursor], origins).await?;
        let mut lag_by_partition: BTreeMap<Partition, v1::GroupLag> = BTreeMap::new();
        let mut lagging_lanes = Vec::new();
        for extent in extents {
            let next_offset = cursor.next(extent.lane.origin, extent.lane.partition).max(extent.start_offset);
            let (Ok(next_offset) | Err(next_offset)) = self.first_lagging_offset(&extent, next_offset).await;
            let (events, bytes) = unread_events_and_bytes(&self.catalog().state(), &extent, next_offset);
            let lag = lag_by_partition.entry(extent.lane.partition).or_default();
            (lag.events, lag.bytes) = (lag.events + events, lag.bytes + bytes);
            if events > 0 {
                lagging_lanes.push((extent.lane, next_offset));
            }
        }
        let now = self.clock().now();
        let oldest_event_ages = futures::stream::iter(lagging_lanes).map(|(lane, next_offset)| async move {
            let stored_at = match self.event_stored_at(lane, next_offset).await {
                Ok(Some(stored_at)) => Some(stored_at),
                Ok(None) => Some(self.retention_cutoff(row).unwrap_or(now)),
                Err(_) => None,
            };
            (lane.partition, stored_at.map_or(0, |stored_at| age_ms(now, stored_at)))
        });
        let oldest_event_ages: Vec<(Partition, u64)> =
            oldest_event_ages.buffer_unordered(MAX_CONCURRENT_LANE_LOOKUPS).collect().await;
        for (partition, age) in oldest_event_ages {
            let lag = lag_by_partition.entry(partition).or_default();
            lag.oldest_ms = lag.oldest_ms.max(age);
        }
        let total_lag =
            lag_by_partition.values().fold(v1::GroupLag::default(), |total_lag, lag| v1::GroupLag {
                events: total_lag.events + lag.events,
                bytes: total_lag.bytes + lag.bytes,
                oldest_ms: total_lag.oldest_ms.max(lag.oldest_ms),
                gone_in_ms: None,
            });
        Ok((lag_by_partition, total_lag))
    }

    /// Returns when the event at `offset` was stored, or `None` if this region has deleted it. In a gap, another region
    /// supplies the time. If no reachable region has the event, returns the time of the gap's newest event.
    pub(crate) async fn event_stored_at(
        &self,
        lane: Lane,
        offset: Offset,
    ) -> Result<Option<Timestamp>, ApiError> {
        if let Some(hlc) = hlc_at(self.gateway(), lane, offset).await? {
            return Ok(Some(hlc.time()));
        }
        let gaps = self.reads().gaps_of_streams(|stream| stream == lane.stream);
        let Some((gap, _)) = gaps.iter().find(|(gap, _)| gap.lane == lane && gap.offsets().contains(&offset))
        else {
            return Ok(None);
        };
        // Spawn the lookup for the same reason as in `readable_offset_ranges`.
        let lookup = tokio::spawn(hlc_in_other_region(self.reads().clone(), lane, offset));
        match tokio::time::timeout(REMOTE_RANGE_LOOKUP_TIMEOUT, lookup).await {
            Ok(Ok(hlc)) => Ok(Some(hlc.map_or(gap.newest_event_received_at, Hlc::time))),
            _ => Err(self.gateway().not_ready_error()),
        }
    }

    /// Returns the time before which this region's age limit has expired the stream's events. `None` if the region also
    /// limits the stream's size, because newer events may then have been deleted too.
    pub(crate) fn retention_cutoff(&self, row: &StreamRow) -> Option<Timestamp> {
        let retention =
            self.catalog().state().retention_policy(row.id, self.shard_host().local_origin().region);
        self.reads().retention_cutoff_time(row.id).filter(|_| retention.max_bytes_per_lane.is_none())
    }

    /// Returns each lane's readable offset range. If a cursor is before the local start, the range includes earlier
    /// events that only other regions retain.
    pub(super) async fn readable_offset_ranges(
        &self,
        row: &StreamRow,
        cursors: &[&Cursor],
        origins: &OriginFilter,
    ) -> Result<Vec<StoredLaneExtent>, ApiError> {
        let (stream, shards) = (row.id, self.reads().shards_of_stream(row));
        let mut extents = self.reads().expected_lane_extents(stream, shards.clone()).await?;
        extents.retain(|extent| origins.matches(extent.lane));
        if !self.needs_remote_events(&extents, cursors) {
            return Ok(extents);
        }
        // Spawn the lookup so that it outlives the timeout and records which nodes are unreachable. Later callers then
        // do not wait for those nodes.
        let manager = self.clone();
        let remote_lookup =
            tokio::spawn(async move { manager.reads().remote_offset_ranges(stream, &shards, None).await });
        let Ok(Ok(remote_ranges)) = tokio::time::timeout(REMOTE_RANGE_LOOKUP_TIMEOUT, remote_lookup).await
        else {
            return Ok(extents);
        };
        self.extend_ranges_to_remote_starts(&mut extents, &remote_ranges);
        Ok(extents)
    }

    /// Whether any cursor still has to read events that this region has deleted but another region may retain.
    pub(crate) fn needs_remote_events(&self, extents: &[StoredLaneExtent], cursors: &[&Cursor]) -> bool {
        extents.iter().any(|extent| {
            let is_before_start = |cursor: &&Cursor| {
                cursor.next(extent.lane.origin, extent.lane.partition) < extent.start_offset
            };
            cursors.iter().any(is_before_start)
                && self.reads().first_untrimmed_offset(extent.lane) < extent.start_offset
        })
    }

    /// Extends each lane's stored offset range back to the first untrimmed offset that another region still stores.
    pub(crate) fn extend_ranges_to_remote_starts(
        &self,
        extents: &mut [StoredLaneExtent],
        remote_ranges: &RemoteOffsetRanges,
    ) {
        for extent in extents {
            if let Some(ranges) = remote_ranges.get(&extent.lane) {
                let first_untrimmed_offset = self.reads().first_untrimmed_offset(extent.lane);
                extend_range_to_remote_start(extent, ranges, first_untrimmed_offset);
            }
        }
    }

    /// Advances `next_offset` past holes, transaction markers, aborted events and hidden late events, which consumers
    /// never commit and so do not count as lag.
    pub(super) async fn next_visible_offset(&self, extent: &StoredLaneExtent, next_offset: Offset) -> Offset {
        let (Ok(offset) | Err(offset)) =
            self.skip_hidden_batches(extent, next_offset, LaneBatch::is_marker_or_aborted).await;
        offset
    }

    /// Like [`Self::next_visible_offset`], but also passes skipped transactions, which consumers receive only as gaps.
    /// An unfinished search returns the offset that it has reached as an error, and the next call continues there.
    pub(crate) async fn first_lagging_offset(
        &self,
        extent: &StoredLaneExtent,
        position: Offset,
    ) -> Result<Offset, Offset> {
        let key = (extent.lane, position);
        let start = self.lag_scan_progress().lock().get(&key).copied().unwrap_or(position);
        let result = self.skip_hidden_batches(extent, start, is_undeliverable).await;
        if let Err(reached) = result
            && reached > start
            && !self.precedes_skipped_transaction(extent.lane, position)
        {
            let mut progress = self.lag_scan_progress().lock();
            if progress.len() >= MAX_REMEMBERED_LAG_SCANS {
                progress.clear();
            }
            progress.insert(key, reached);
        }
        result
    }

    /// The origin may still commit such a transaction, so a search that has passed it must not be reused.
    pub(crate) fn precedes_skipped_transaction(&self, lane: Lane, position: Offset) -> bool {
        position < self.region().placement().skipped_transactions_end_offset(lane)
    }

    /// Returns how many events a reset from `before` to `after` replays and skips.
    pub(super) async fn count_reset_events(
        &self,
        row: &StreamRow,
        mut before: Cursor,
        mut after: Cursor,
        origins: &OriginFilter,
    ) -> Result<(u64, u64), ApiError> {
        let extents = self.readable_offset_ranges(row, &[&before, &after], origins).await?;
        for extent in &extents {
            let Lane { origin, partition, .. } = extent.lane;
            // The distance from an offset that a restore has lost is not a number of events.
            if before.next(origin, partition).era() != after.next(origin, partition).era() {
                for cursor in [&mut before, &mut after] {
                    let next = cursor.next(origin, partition).max(extent.start_offset);
                    let visible = self.next_visible_offset(extent, next).await;
                    cursor.set(origin, partition, visible);
                }
            }
        }
        Ok(count_replayed_and_skipped(&extents, &before, &after))
    }

    /// Returns the offset reached so far as an error if a read fails, or if the limit on reads is reached.
    async fn skip_hidden_batches(
        &self,
        extent: &StoredLaneExtent,
        mut next_offset: Offset,
        is_hidden: fn(&LaneBatch) -> bool,
    ) -> Result<Offset, Offset> {
        let (catalog, lane) = (self.catalog().state(), extent.lane);
        // Skip hidden batches to find the next visible event. The first read asks for only one byte, because the first
        // batch is usually visible.
        for read_bytes in
            [1].into_iter().chain([READ_BYTES_TO_FIND_VISIBLE_EVENT; MAX_READS_TO_FIND_VISIBLE_EVENT])
        {
            while let Some(end) = quarantine_end(&catalog, lane, next_offset) {
                next_offset = end;
            }
            // A late transaction counts as aborted even if it is open.
            let may_be_hidden = is_late_event(&catalog, lane, next_offset)
                || next_offset.era() < extent.end_offset.era()
                || (self.gateway().transactions_enabled() && next_offset < extent.last_stable_offset);
            if !may_be_hidden {
                return Ok(next_offset);
            }
            let read_batches = || read_lane_in_region(self.reads(), extent.lane, next_offset, read_bytes);
            let Ok((mut batches, ..)) =
                read_with_permit(&self.gateway().memory_budgets().delivery_memory, read_bytes, read_batches)
                    .await
            else {
                return Err(next_offset);
            };
            if batches.first().is_some_and(|batch| batch.previous_end() > next_offset) {
                // Stop searching, because the next events are stored only in another region.
                return Ok(next_offset);
            }
            if let Some(home) = catalog.homes().get(lane.stream) {
                let resolved =
                    Box::pin(resolve_late_batches(self.gateway(), home, lane, next_offset, batches));
                batches = resolved.await.ok().flatten().ok_or(next_offset)?;
            }
            let visible = Box::pin(hide_superseded_history(self.gateway(), lane, next_offset, batches));
            batches = visible.await.ok().flatten().ok_or(next_offset)?;
            let hidden_count = batches.iter().take_while(|batch| is_hidden(batch)).count();
            next_offset = batches[..hidden_count].last().map_or(next_offset, LaneBatch::next_offset);
            if let Some(visible) =
                batches.get(hidden_count).filter(|batch| batch.previous_end() <= next_offset)
            {
                next_offset = next_offset.max(visible.base_offset);
            }
            if hidden_count < batches.len().max(1) {
                return Ok(next_offset);
            }
        }
        Err(next_offset)
    }
}

/// Returns the HLC of the batch at `offset`, if a reachable node of another region has it.
async fn hlc_in_other_region(reads: ReadRouter, lane: Lane, offset: Offset) -> Option<Hlc> {
    let shards = BTreeSet::from([reads.shard_of(lane)?]);
    let ranges = reads.remote_offset_ranges(lane.stream, &shards, None).await.remove(&lane)?;
    for range in ranges {
        if (range.start_offset..range.end_offset).contains(&offset)
            && let Ok((batches, _)) = reads.peers().read_lane(range.node, lane, offset, 1).await
            && let Some(batch) = batches.first().filter(|batch| batch.previous_end() <= offset)
        {
            return Some(Hlc(batch.hlc));
        }
    }
    None
}

fn is_undeliverable(batch: &LaneBatch) -> bool {
    batch.is_marker_or_aborted() || batch.transaction_status == TransactionStatus::Unknown
}

/// Returns the origins that count as a group's lag. As in Kafka, a topic counts for as long as it has committed offsets.
pub fn lag_origins(catalog: &Catalog, group: &Group) -> OriginFilter {
    let notes = || group.committed_lane_positions().map(|position| position.offset_metadata);
    match &group.subscription {
        _ if !has_topic_per_origin(catalog, group) => OriginFilter::default(),
        Some(subscribed) if !subscribed.0.is_empty() => {
            OriginFilter(&subscribed.0 | &committed_origins(group).0)
        }
        None if group.members.is_empty() && are_kafka_notes(notes()) => committed_origins(group),
        _ => OriginFilter::default(),
    }
}

/// A home stream or an ordered stream is a single topic.
pub(crate) fn has_topic_per_origin(catalog: &Catalog, group: &Group) -> bool {
    catalog.homes().home_of_any_stream(group.start_cursor.stream).is_none()
}

pub(crate) fn committed_origins(group: &Group) -> OriginFilter {
    OriginFilter(group.committed_lane_positions().map(|position| position.lane.origin).collect())
}

/// Extends a lane's stored offset range (`extent`) back to the first untrimmed offset that another region still stores.
/// The size of the added events is estimated from the range's average event size.
fn extend_range_to_remote_start(
    extent: &mut StoredLaneExtent,
    ranges: &[RemoteOffsetRange],
    first_untrimmed: Offset,
) {
    let start = ranges
        .iter()
        .map(|range| range.start_offset.max(first_untrimmed))
        .fold(extent.start_offset, Offset::min);
    (extent.retained_bytes, extent.start_offset) = (remaining_events_and_bytes(extent, start).1, start);
}

/// Returns the number of events from `next_offset` to the end of the extent, and their estimated size in bytes.
pub(crate) fn remaining_events_and_bytes(extent: &StoredLaneExtent, next_offset: Offset) -> (u64, u64) {
    let retained_events = extent.end_offset.count_since(extent.start_offset);
    let events = extent.end_offset.count_since(next_offset);
    let estimated_bytes =
        u128::from(extent.retained_bytes) * u128::from(events) / u128::from(retained_events.max(1));
    (events, u64::try_from(estimated_bytes).unwrap_or(u64::MAX))
}

/// Like [`remaining_events_and_bytes`], but without quarantined events.
pub(crate) fn unread_events_and_bytes(
    catalog: &Catalog,
    extent: &StoredLaneExtent,
    next_offset: Offset,
) -> (u64, u64) {
    let ranges = catalog.homes().quarantined_ranges(extent.lane);
    let lengths =
        ranges.map(|range| range.end.min(extent.end_offset).count_since(range.start.max(next_offset)));
    remaining_events_and_bytes(extent, Offset(next_offset.0.saturating_add(lengths.sum())))
}

pub(crate) fn is_late_event(catalog: &Catalog, lane: Lane, offset: Offset) -> bool {
    let home = catalog.homes().get(lane.stream);
    home.and_then(|home| home.span_of(lane.partition, lane.origin, offset)).is_some_and(|span| span.is_late)
}

/// Reduces `lag` by the events after a work queue's cursor that the queue has already finished with.
pub(crate) fn subtract_settled_events(lag: &mut v1::GroupLag, settled_events: u64) {
    let events = lag.events.saturating_sub(settled_events);
    let remaining_bytes = u128::from(lag.bytes) * u128::from(events) / u128::from(lag.events.max(1));
    (lag.events, lag.bytes) = (events, u64::try_from(remaining_bytes).unwrap_or(u64::MAX));
    if events == 0 {
        lag.oldest_ms = 0;
    }
}

/// Returns a work queue's lag, given the lag at its cursor. `requeued_events` are the redriven events and the scheduled
/// ones that are due. They are added, because the cursor counts them as settled.
#[must_use]
pub fn queue_lag(mut lag: v1::GroupLag, settled_events: u64, requeued_events: u64) -> v1::GroupLag {
    subtract_settled_events(&mut lag, settled_events);
    v1::GroupLag { events: lag.events + requeued_events, ..lag }
}

/// Returns the age of an event. The minimum is 1, because 0 means that there is no event.
pub(crate) fn age_ms(now: Timestamp, stored_at: Timestamp) -> u64 {
    now.0.saturating_sub(stored_at.0).max(1)
}

/// Returns how many events are replayed and how many are skipped when a consumer moves from `before` to `after`.
fn count_replayed_and_skipped(extents: &[StoredLaneExtent], before: &Cursor, after: &Cursor) -> (u64, u64) {
    extents.iter().fold((0, 0), |(replayed, skipped), extent| {
        let clamp_cursor_offset = |cursor: &Cursor| {
            cursor
                .next(extent.lane.origin, extent.lane.partition)
                .clamp(extent.start_offset, extent.end_offset)
        };
        let (before, after) = (clamp_cursor_offset(before), clamp_cursor_offset(after));
        (replayed + before.count_since(after), skipped + after.count_since(before))
    })
}

#[cfg(test)]
mod tests {
    use meridian_types::{Origin, RegionId, StreamId};

    use super::*;

    fn build_extent(partition: u32, start: u64, end: u64) -> StoredLaneExtent {
        let origin = Origin::first(RegionId(1));
        let lane = Lane { stream: StreamId(1), partition: Partition(partition), origin };
        StoredLaneExtent {
            lane,
            start_offset: Offset(start),
            end_offset: Offset(end),
            retained_bytes: 1000,
            offset_at_time: Offset(end),
            last_stable_offset: Offset(end),
            ..StoredLaneExtent::empty(lane)
        }
    }

    #[test]
    fn queue_lag_excludes_settled_and_includes_redriven() {
        let lag = |events, bytes, oldest_ms| v1::GroupLag { events, bytes, oldest_ms, gone_in_ms: None };
        assert_eq!(queue_lag(lag(7, 70, 2_500), 0, 0), lag(7, 70, 2_500));
        assert_eq!(queue_lag(lag(7, 70, 2_500), 5, 0), lag(2, 20, 2_500));
        assert_eq!(queue_lag(lag(7, 70, 2_500), 7, 3), lag(3, 0, 0));
    }

    #[test]
    fn counts_only_retained_events_as_replayed_or_skipped() {
        let (mut before, mut after) = (Cursor::start(StreamId(1)), Cursor::start(StreamId(1)));
        let origin = Origin::first(RegionId(1));
        before.set(origin, Partition(0), Offset(90));
        after.set(origin, Partition(0), Offset(10));
        after.set(origin, Partition(1), Offset(500));
        let extents = [build_extent(0, 50, 100), build_extent(1, 0, 100), build_extent(2, 0, 100)];
        assert_eq!(count_replayed_and_skipped(&extents, &before, &after), (40, 100));
        assert_eq!(remaining_events_and_bytes(&extents[0], Offset(75)), (25, 500));
        assert_eq!(remaining_events_and_bytes(&extents[0], Offset(200)), (0, 0));
    }
}
