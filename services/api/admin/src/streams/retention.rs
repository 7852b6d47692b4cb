//! Implements `TrimStream` and `GetRetention`. `GetRetention` reports the events that age limits, size limits or a trim
//! will drop.
//!
//! This module drops no events. Each region drops its own, according to the catalog.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use meridian_metadata::catalog::FeatureLevel;
use meridian_metadata::catalog::{CatalogChange, StreamRow, TrimTimes};
use meridian_types::settings::TieringPolicy;
use meridian_types::{Cursor, Hlc, Lane, Offset, ShardId, Timestamp};
use meridian_wire::v1::get_retention_request::WhatIf;
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::Instant;

use crate::admin::Admin;
use crate::operate::diverged_mirrors::check_no_divergence;
use crate::streams::disk_forecast;
use crate::streams::disk_forecast::forecast_disk_full_time;
use crate::streams::settings::parse_settings;
use crate::tiering_messages::tiered_range;
use meridian_gateway::cursors::parse_stream_cursor;
use meridian_gateway::subscribe::latest::latest_cursor;
use meridian_gateway::subscribe::uneven_drops::record_newest_trimmed_hlcs;
use meridian_reads::digests::unknown_origin_error;
use meridian_reads::extents::StoredLaneExtent;
use meridian_reads::lane_read::LaneBatch;
use meridian_reads::routed_read::read_lane_in_region;

const MAX_CONCURRENT_LANE_LOOKUPS: usize = 16;
pub(crate) const MAX_LANES_PER_TRIM_COMMAND: usize = 2000;
/// How long to wait for this region to catch up with a cursor from another region.
const REGION_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Tolerance for comparing event ages with receive times, which come from different clocks.
const CLOCK_SKEW_TOLERANCE_MS: u64 = 1000;

/// The offset range of a stored batch and the time at which it was received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct BatchOffsetsAndTime {
    previous_end: Offset,
    base_offset: Offset,
    next_offset: Offset,
    received_at: Timestamp,
}

impl BatchOffsetsAndTime {
    fn from_batch(batch: &LaneBatch) -> Self {
        Self {
            previous_end: batch.previous_end(),
            base_offset: batch.base_offset,
            next_offset: batch.next_offset(),
            received_at: Hlc(batch.hlc).time(),
        }
    }
}

/// Binary search for the first batch of a lane received at or after a given time. Batches are stored in the order
/// received.
struct OffsetByTimeSearch {
    /// Offsets below this were received before the target time.
    lower_bound: Offset,
    /// Events at or above this offset were received at or after the target time.
    upper_bound: Offset,
}

impl OffsetByTimeSearch {
    /// Returns the next offset to probe, or `None` if the search has finished. The result of the search is then `lower_bound`.
    fn next_offset_to_probe(&self) -> Option<Offset> {
        (self.lower_bound < self.upper_bound)
            .then(|| Offset(self.lower_bound.0 + (self.upper_bound.0 - self.lower_bound.0) / 2))
    }

    /// Narrows the range, given the batch at or after `offset`. `position` is `None` if there is no such batch.
    fn narrow_range(&mut self, offset: Offset, position: Option<BatchOffsetsAndTime>, time: Timestamp) {
        match position {
            Some(position) if position.received_at < time => {
                self.lower_bound = position.next_offset.max(Offset(offset.0 + 1))
            }
            Some(position) => self.upper_bound = position.base_offset.min(offset),
            None => self.upper_bound = offset,
        }
    }
}

/// Treats a damaged batch as absent, because damaged events must remain trimmable.
fn ignore_damage<T>(read: Result<Option<T>, ApiError>) -> Result<Option<T>, ApiError> {
    match read {
        Err(error) if error.reason == Reason::Damaged => Ok(None),
        read => read,
    }
}

/// Moves a lane's start to the era of its first batch.
fn start_in_era_of(start: Offset, first_batch: Offset) -> Offset {
    start.advanced_to_era(first_batch.era()).min(first_batch).max(start)
}

/// Estimates a lane's start offset under a size limit, using its mean event size.
fn start_offset_for_size_limit(extent: &StoredLaneExtent, max_bytes: Option<u64>) -> Offset {
    let excess_bytes = max_bytes.map_or(0, |max_bytes| extent.retained_bytes.saturating_sub(max_bytes));
    let events = extent.end_offset.count_since(extent.start_offset);
    let dropped_events =
        u128::from(events) * u128::from(excess_bytes) / u128::from(extent.retained_bytes.max(1));
    Offset(extent.start_offset.0 + u64::try_from(dropped_events).unwrap_or(events))
}

impl Admin {
    /// Returns the batch that contains `offset`, or else the next batch. Returns `None` if the lane ends before
    /// `offset`.
    async fn batch_at(&self, lane: Lane, offset: Offset) -> Result<Option<BatchOffsetsAndTime>, ApiError> {
        Ok(self.read_batch_at(lane, offset).await?.as_ref().map(BatchOffsetsAndTime::from_batch))
    }

    async fn read_batch_at(&self, lane: Lane, offset: Offset) -> Result<Option<LaneBatch>, ApiError> {
        self.reads().shard_of(lane).ok_or_else(|| unknown_origin_error(lane))?;
        let (batches, _) = Box::pin(read_lane_in_region(self.reads(), lane, offset, 1)).await?;
        Ok(batches.into_iter().find(|batch| batch.event_count > 0))
    }

    /// Returns the offset of the lane's first event that was received at or after `time`.
    async fn first_offset_since(
        &self,
        extent: StoredLaneExtent,
        time: Timestamp,
    ) -> Result<Offset, ApiError> {
        let mut search =
            OffsetByTimeSearch { lower_bound: extent.start_offset, upper_bound: extent.end_offset };
        while let Some(offset) = search.next_offset_to_probe() {
            search.narrow_range(offset, self.batch_at(extent.lane, offset).await?, time);
        }
        Ok(search.lower_bound)
    }

    /// Returns the lane's start offset once all whole batches below `drop_before` are dropped.
    async fn start_offset_after_drop(
        &self,
        extent: StoredLaneExtent,
        drop_before: Offset,
    ) -> Result<Offset, ApiError> {
        if drop_before <= extent.start_offset || drop_before >= extent.end_offset {
            return Ok(drop_before.clamp(extent.start_offset, extent.end_offset));
        }
        let batch_position = self.batch_at(extent.lane, drop_before).await?;
        Ok(batch_position
            .map_or(drop_before, |batch_position| batch_position.previous_end.min(drop_before))
            .max(extent.start_offset))
    }

    /// Implements `TrimStream`, which makes every region drop the events before a cursor.
    pub(crate) async fn trim_before_cursor(
        &self,
        request: v1::TrimStreamRequest,
    ) -> Result<v1::TrimStreamResponse, ApiError> {
        let row = self.gateway().resolve_locally_stored_stream(request.stream.as_ref(), 0).await?;
        let drop_before = parse_stream_cursor(&self.catalog().state(), &row, &request.before)?;
        let trimmed_lanes: Vec<Lane> = drop_before.lanes().map(|(lane, _)| lane).collect();
        let action = format!("trim stream {}", row.name);
        Box::pin(check_no_divergence(self, &trimmed_lanes, &action)).await?;
        let ends = self.check_cursor_in_range(&row, &drop_before).await?;
        let drop_before = Box::pin(self.rewind_lost_offsets(drop_before, &ends)).await?;
        self.gateway().raise_feature_level(FeatureLevel::Retention).await?;
        if self.gateway().is_proposed_stream(row.id) {
            return Ok(v1::TrimStreamResponse {});
        }
        Box::pin(record_newest_trimmed_hlcs(self.gateway(), &row, &drop_before)).await?;
        let trim_offsets: Vec<(Lane, Offset)> = drop_before.lanes().collect();
        let mut chunks = trim_offsets.chunks(MAX_LANES_PER_TRIM_COMMAND).peekable();
        while let Some(lanes) = chunks.next() {
            Box::pin(self.record_trim_anchors(&row, lanes.to_vec())).await?;
            let mut chunk_cursor = Cursor::start(row.id);
            lanes.iter().for_each(|(lane, next)| chunk_cursor.set(lane.origin, lane.partition, *next));
            // Wait for the other nodes to apply only the last chunk. Nodes apply chunks in order, so the earlier
            // chunks are then applied too.
            if chunks.peek().is_some() {
                self.gateway().propose_change(CatalogChange::TrimStream(chunk_cursor)).await?;
            } else {
                self.gateway().commit_change(CatalogChange::TrimStream(chunk_cursor)).await?;
            }
        }
        Ok(v1::TrimStreamResponse {})
    }

    /// Records which history a trim refers to, so that a diverged replica keeps its events for a repair.
    async fn record_trim_anchors(
        &self,
        row: &StreamRow,
        mut trims: Vec<(Lane, Offset)>,
    ) -> Result<(), ApiError> {
        let catalog = self.catalog().state();
        if !catalog.has_feature_level(FeatureLevel::V0_4) {
            return Ok(());
        }
        trims.retain(|(lane, next)| *next > catalog.trimmed_before_offset(*lane));
        let read = |(lane, next): (Lane, Offset)| async move {
            (lane, self.read_batch_at(lane, Offset(next.0 - 1)).await)
        };
        let mut batches = stream::iter(trims).map(read).buffered(MAX_CONCURRENT_LANE_LOOKUPS);
        let mut times = TrimTimes { stream: row.id, ..TrimTimes::default() };
        while let Some((lane, result)) = batches.next().await {
            times
                .anchors
                .extend(ignore_damage(result)?.map(|batch| (lane, (batch.base_offset, Hlc(batch.hlc)))));
        }
        for part in times.into_parts() {
            self.gateway().propose_change(CatalogChange::RecordTrimTimes(part)).await?;
        }
        Ok(())
    }

    /// Moves each position that a restore has lost back to the restored end of its lane. A stream's order places the
    /// lost offsets with the lane's next event, so trimming them would put a gap among the retained events.
    async fn rewind_lost_offsets(&self, mut cursor: Cursor, ends: &Cursor) -> Result<Cursor, ApiError> {
        let positions: Vec<(Lane, Offset)> = cursor.lanes().collect();
        for (lane, next) in positions {
            if next.era() < ends.next(lane.origin, lane.partition).era()
                && let Some(batch) = self.batch_at(lane, next).await?
                && next.era() < batch.base_offset.era()
            {
                cursor.set(lane.origin, lane.partition, next.min(batch.previous_end));
            }
        }
        Ok(cursor)
    }

    /// Returns the end of the stream, or rejects a cursor beyond it. Waits briefly first, because a cursor from another
    /// region may be ahead of this one.
    async fn check_cursor_in_range(&self, row: &StreamRow, cursor: &Cursor) -> Result<Cursor, ApiError> {
        let deadline = Instant::now() + REGION_CATCH_UP_TIMEOUT;
        loop {
            let ends = latest_cursor(self.gateway(), row).await?;
            let end_offset_of = |lane: Lane| ends.next(lane.origin, lane.partition);
            let Some((lane, next)) = cursor.lanes().find(|(lane, next)| *next > end_offset_of(*lane)) else {
                return Ok(ends);
            };
            if Instant::now() >= deadline {
                let message = format!(
                    "cannot trim beyond the end of lane {lane}: the cursor is at offset {next}, but in \
                     region {} the lane ends at offset {}",
                    self.local_node().region,
                    end_offset_of(lane)
                );
                return Err(ApiError::new(Reason::InvalidArgument, message));
            }
            tokio::time::sleep(CATCH_UP_POLL_INTERVAL).await;
        }
    }

    /// Reports what this region retains of a stream and what it is about to drop.
    pub(crate) async fn retention_report(
        &self,
        request: v1::GetRetentionRequest,
    ) -> Result<v1::GetRetentionResponse, ApiError> {
        self.check_serves_reads()?;
        let row = self.gateway().resolve_locally_stored_stream(request.stream.as_ref(), 0).await?;
        let (state, now) = (self.catalog().state(), self.clock().now());
        let region = self.shard_host().local_origin().region;
        let policy = state.retention_policy(row.id, region);
        let mut tiering = state.tiering_policy(row.id, region).unwrap_or_default();
        let (retention_ms, bytes) =
            (policy.max_age.and_then(|age| u64::try_from(age.as_millis()).ok()), policy.max_bytes_per_lane);
        let trim_cursor = policy.trim_cursor.clone().unwrap_or_else(|| Cursor::start(row.id));
        let mut bounds = RetentionBounds::new(retention_ms, bytes, policy.trim_cursor, now);
        bounds.size_counts_from = policy.size_counts_from;
        // Deletion by age or size limit waits until other regions have mirrored the events. An explicit trim does not
        // wait.
        let waits_for_mirroring = self.shard_host().reader().retention_holds().max_held_bytes() > 0
            && matches!(request.what_if, None | Some(WhatIf::Settings(_)));
        let mut age_and_size_limits = Some((retention_ms, bytes));
        match request.what_if {
            None => {}
            Some(WhatIf::Settings(settings)) => {
                let settings = parse_settings(Some(settings), &state)?;
                if state.tiers().store_id(region).is_some() {
                    tiering = TieringPolicy::from_labels(&settings.labels).unwrap_or_default();
                }
                let (retention_ms, bytes) = settings.retention_ms_and_bytes_in(&self.local_node().region);
                bounds = RetentionBounds::new(retention_ms, bytes, bounds.trim_before, now);
                age_and_size_limits = Some((retention_ms, bytes));
            }
            Some(WhatIf::TrimmedBefore(bytes)) => {
                age_and_size_limits = None;
                bounds = RetentionBounds {
                    trim_before: Some(parse_stream_cursor(&state, &row, &bytes)?),
                    ..RetentionBounds::default()
                };
            }
            Some(WhatIf::ReceivedBeforeMs(time)) if time > now.0 => {
                let message =
                    format!("time {time} is in the future: the current time on this node is {}", now.0);
                return Err(ApiError::new(Reason::InvalidArgument, message));
            }
            Some(WhatIf::ReceivedBeforeMs(time)) => {
                age_and_size_limits = None;
                bounds =
                    RetentionBounds { expire_before: Some(Timestamp(time)), ..RetentionBounds::default() };
            }
        }
        if age_and_size_limits.is_some() && bounds.expire_before < policy.restored_at {
            bounds.expire_before = None;
        }
        let extents =
            self.reads().stored_lane_extents(row.id, self.reads().shards_of_stream(&row), None).await?;
        let lane_retention =
            stream::iter(extents).map(|extent| self.lane_retention_effect(extent, &bounds, now));
        let lane_retention: Vec<LaneRetentionEffect> =
            lane_retention.buffered(MAX_CONCURRENT_LANE_LOOKUPS).try_collect().await?;
        let lagging_regions_by_shard = self.lagging_regions(&lane_retention, now).await?;
        let disk_full_at_ms = match age_and_size_limits {
            Some((max_age_ms, max_lane_bytes)) => {
                let oldest_received_at =
                    lane_retention.iter().filter_map(|effect| effect.oldest_local_event_time).min();
                let usage = disk_forecast::StreamSizeAndRetention {
                    bytes_per_node: lane_retention.iter().map(|effect| effect.stored_range.local_bytes).sum(),
                    oldest_event_age_ms: oldest_received_at
                        .map_or(0, |oldest_received_at| now.0.saturating_sub(oldest_received_at.0)),
                    max_age_ms,
                    max_bytes: max_lane_bytes
                        .map(|lane_bytes| lane_bytes.saturating_mul(lane_retention.len() as u64)),
                };
                let usage = usage.with_local_retention(tiering, lane_retention.len() as u64);
                forecast_disk_full_time(self, usage, &row, now).await
            }
            None => None,
        };
        let lanes = lane_retention.into_iter().map(
            |LaneRetentionEffect {
                 stored_range: extent,
                 oldest_event_time: oldest_received_at,
                 new_start_offset,
                 newest_dropped_event_time,
                 ..
             }| {
                let origin_region = state.region(extent.lane.origin.region);
                let shard_lagging_regions =
                    self.reads().shard_of(extent.lane).and_then(|shard| lagging_regions_by_shard.get(&shard));
                let will_drop = |first: Timestamp| {
                    newest_dropped_event_time.is_some_and(|last| first.0 <= last.0 + CLOCK_SKEW_TOLERANCE_MS)
                };
                let shard_lagging_regions =
                    shard_lagging_regions.into_iter().flatten().filter(|(_, first)| will_drop(*first));
                let lagging_regions: Vec<String> =
                    shard_lagging_regions.map(|(region, _)| region.clone()).collect();
                v1::KeptLane {
                    lane: Some(extent.lane.into()),
                    origin_region: origin_region.map(|row| row.name.to_string()).unwrap_or_default(),
                    first: extent.start_offset.0,
                    next: extent.end_offset.0,
                    bytes: extent.retained_bytes,
                    oldest_ms: oldest_received_at.map(|time| time.0),
                    kept_from: new_start_offset.0,
                    is_held: waits_for_mirroring && !lagging_regions.is_empty(),
                    unread_by: lagging_regions,
                    tiered: state
                        .tiers()
                        .lane(extent.lane, region)
                        .and_then(|tier| tiered_range(tier, &extent)),
                }
            },
        );
        Ok(v1::GetRetentionResponse {
            stream_id: row.id.0,
            region: self.local_node().region.to_string(),
            retention_ms,
            retention_bytes: bytes,
            lanes: lanes.collect(),
            now_ms: now.0,
            disk_full_at_ms,
            trimmed_before: trim_cursor.to_bytes().into(),
        })
    }

    /// Returns the offset and receive time of a lane's first batch. Avoids the bucket if the catalog has them.
    async fn first_batch_start(
        &self,
        extent: StoredLaneExtent,
    ) -> Result<Option<(Offset, Timestamp)>, ApiError> {
        if extent.start_offset >= extent.end_offset {
            return Ok(None);
        }
        let catalog = self.catalog().state();
        if let Some(tier) = catalog.tiers().lane(extent.lane, self.shard_host().local_origin().region)
            && tier.events > 0
            && tier.start == extent.start_offset
            && tier.start.era() == tier.end.era()
        {
            return Ok(Some((tier.start, tier.first_hlc.time())));
        }
        let batch = ignore_damage(self.batch_at(extent.lane, extent.start_offset).await)?;
        Ok(batch.map(|batch| (batch.base_offset, batch.received_at)))
    }

    async fn lane_retention_effect(
        &self,
        stored_range: StoredLaneExtent,
        bounds: &RetentionBounds,
        now: Timestamp,
    ) -> Result<LaneRetentionEffect, ApiError> {
        let lane = stored_range.lane;
        let first_batch = self.first_batch_start(stored_range).await?;
        let trim_offset = bounds
            .trim_before
            .as_ref()
            .map_or(Offset::ZERO, |cursor| cursor.next(lane.origin, lane.partition));
        let mut size_offset = start_offset_for_size_limit(&stored_range, bounds.max_lane_bytes);
        // The estimate counts events, so it must follow the lane's jumps between eras.
        while size_offset > stored_range.start_offset
            && size_offset.era() < stored_range.end_offset.era()
            && let Some(batch) = self.batch_at(lane, size_offset).await?
            && batch.base_offset.era() > size_offset.era()
        {
            size_offset = size_offset.advanced_to_era(batch.base_offset.era());
        }
        if size_offset < bounds.size_counts_from {
            size_offset = Offset::ZERO;
        }
        let mut new_start_offset =
            self.start_offset_after_drop(stored_range, trim_offset.max(size_offset)).await?;
        if let Some(expire_before) = bounds.expire_before
            && first_batch.is_none_or(|(_, received_at)| received_at < expire_before)
        {
            new_start_offset =
                new_start_offset.max(self.first_offset_since(stored_range, expire_before).await?);
        }
        let newest_dropped_event_time = match new_start_offset > stored_range.start_offset {
            true => {
                let last_dropped_batch =
                    ignore_damage(self.batch_at(lane, Offset(new_start_offset.0 - 1)).await)?;
                Some(last_dropped_batch.map_or(now, |last_dropped_batch| last_dropped_batch.received_at))
            }
            false => None,
        };
        // Clients of release 0.3.0 would count a jump between eras before the first batch as stored events.
        let start_offset = first_batch.map_or(stored_range.start_offset, |(base_offset, _)| {
            start_in_era_of(stored_range.start_offset, base_offset)
        });
        new_start_offset = new_start_offset.max(start_offset);
        let first_local_batch = if stored_range.local_start > stored_range.start_offset {
            let local_range = StoredLaneExtent { start_offset: stored_range.local_start, ..stored_range };
            self.first_batch_start(local_range).await?
        } else {
            first_batch
        };
        Ok(LaneRetentionEffect {
            stored_range: StoredLaneExtent { start_offset, ..stored_range },
            oldest_event_time: first_batch.map(|(_, received_at)| received_at),
            oldest_local_event_time: first_local_batch.map(|(_, received_at)| received_at),
            new_start_offset,
            newest_dropped_event_time,
        })
    }

    /// For each shard of this region that is about to drop events, returns the regions whose mirrors of the shard lag.
    /// Each region is paired with the time of the oldest event that the region has not mirrored.
    async fn lagging_regions(
        &self,
        lane_retention: &[LaneRetentionEffect],
        now: Timestamp,
    ) -> Result<BTreeMap<ShardId, Vec<(String, Timestamp)>>, ApiError> {
        let local_origin = self.shard_host().local_origin();
        let lanes_dropping_events = lane_retention.iter().filter(|effect| {
            effect.new_start_offset > effect.stored_range.start_offset
                && effect.stored_range.lane.origin == local_origin
        });
        let shards: BTreeSet<ShardId> = lanes_dropping_events
            .filter_map(|effect| self.reads().shard_of(effect.stored_range.lane))
            .collect();
        let mut lagging_regions_by_shard = BTreeMap::new();
        for shard in shards {
            let (links, _) = self.shard_data_at_risk([shard]).await?;
            let oldest_unmirrored = |link: v1::Link| {
                let backlog = link.backlog.filter(|backlog| backlog.events > 0)?;
                let backlog_age_ms = if backlog.age_unknown { now.0 } else { backlog.oldest_ms };
                Some((link.region, Timestamp(now.0.saturating_sub(backlog_age_ms))))
            };
            lagging_regions_by_shard.insert(shard, links.into_iter().filter_map(oldest_unmirrored).collect());
        }
        Ok(lagging_regions_by_shard)
    }
}

/// The limits that determine which events are dropped.
#[derive(Default)]
struct RetentionBounds {
    /// Events received before this time are dropped.
    expire_before: Option<Timestamp>,
    max_lane_bytes: Option<u64>,
    /// Events before this cursor are dropped.
    trim_before: Option<Cursor>,
    /// The size limit drops nothing until it drops the events before this offset.
    size_counts_from: Offset,
}

impl RetentionBounds {
    fn new(
        max_age_ms: Option<u64>,
        max_lane_bytes: Option<u64>,
        trim_before: Option<Cursor>,
        now: Timestamp,
    ) -> Self {
        Self {
            expire_before: max_age_ms.and_then(|max_age_ms| now.0.checked_sub(max_age_ms)).map(Timestamp),
            max_lane_bytes,
            trim_before,
            size_counts_from: Offset::ZERO,
        }
    }
}

/// The effect of retention on one lane.
struct LaneRetentionEffect {
    stored_range: StoredLaneExtent,
    /// Receive time of the oldest stored event.
    oldest_event_time: Option<Timestamp>,
    /// Receive time of the oldest event that is not evicted.
    oldest_local_event_time: Option<Timestamp>,
    /// Events before this offset are about to be dropped.
    new_start_offset: Offset,
    /// Receive time of the newest event that is about to be dropped.
    newest_dropped_event_time: Option<Timestamp>,
}

#[cfg(test)]
mod tests {
    use meridian_types::{Origin, Partition, RegionId, StreamId};

    use super::*;

    fn extent(start: u64, end: u64, retained_bytes: u64) -> StoredLaneExtent {
        let lane = Lane { stream: StreamId(1), partition: Partition(0), origin: Origin::first(RegionId(1)) };
        StoredLaneExtent {
            lane,
            start_offset: Offset(start),
            end_offset: Offset(end),
            retained_bytes,
            offset_at_time: Offset(end),
            last_stable_offset: Offset(end),
            ..StoredLaneExtent::empty(lane)
        }
    }

    /// Builds consecutive batches, starting at offset 10, from `(event count, receive time)` pairs.
    fn batches(sizes: &[(u64, u64)]) -> Vec<BatchOffsetsAndTime> {
        let mut next_batch_offset = 10;
        let batches = sizes.iter().map(|(events, received)| {
            let batch_base_offset = next_batch_offset;
            next_batch_offset += events;
            BatchOffsetsAndTime {
                previous_end: Offset(batch_base_offset),
                base_offset: Offset(batch_base_offset),
                next_offset: Offset(next_batch_offset),
                received_at: Timestamp(*received),
            }
        });
        batches.collect()
    }

    #[test]
    fn finds_first_batch_at_or_after_time() {
        let batches = batches(&[(1, 5), (7, 5), (100, 6), (1, 9), (1, 9), (30, 12)]);
        let end = batches.last().unwrap().next_offset;
        for time in 0..15 {
            for start in [10, 12, 18, 119] {
                let remaining_batches = || batches.iter().filter(|batch| batch.next_offset > Offset(start));
                let expected = remaining_batches()
                    .find(|batch| batch.received_at.0 >= time)
                    .map_or(end, |batch| batch.base_offset);
                let mut search = OffsetByTimeSearch { lower_bound: Offset(start), upper_bound: end };
                let mut probe_count = 0;
                while let Some(offset) = search.next_offset_to_probe() {
                    search.narrow_range(
                        offset,
                        remaining_batches().find(|batch| batch.next_offset > offset).copied(),
                        Timestamp(time),
                    );
                    probe_count += 1;
                }
                assert_eq!(search.lower_bound, expected.max(Offset(start)), "{time} from {start}");
                assert!(probe_count <= 8, "{probe_count} looks among 140 offsets");
            }
        }
    }

    #[test]
    fn oversized_lane_drops_proportional_share() {
        let compute_new_start =
            |extent: StoredLaneExtent, max_bytes| start_offset_for_size_limit(&extent, max_bytes).0;
        assert_eq!(compute_new_start(extent(100, 200, 1000), None), 100);
        assert_eq!(compute_new_start(extent(100, 200, 1000), Some(1000)), 100);
        assert_eq!(compute_new_start(extent(100, 200, 1000), Some(750)), 125);
        assert_eq!(compute_new_start(extent(100, 100, 0), Some(1)), 100);
        let most_events = Offset::ERA_LENGTH - 1;
        assert_eq!(compute_new_start(extent(0, most_events, u64::MAX), Some(1)), most_events - 1);
    }
}
