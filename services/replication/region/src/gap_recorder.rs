//! Records gaps, so that a mirror never skips events silently.
//!
//! A gap arises when frames are dropped before this region has mirrored them, or are dropped early because a disk is
//! full. This module also decides whether the region's retention would have kept the missing events. Gaps are shared
//! with all nodes of the region.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use meridian_metadata::CatalogHandle;
use meridian_metadata::catalog::{Catalog, RegionRow, RetentionPolicy};
use meridian_mirror::DroppedFramesHandler;
use meridian_shard::{EarlyDeletion, LogReader, ReadError};
use meridian_storage::index::LaneState;
use meridian_storage::{DroppedFrameRun, DroppedLaneSummary, Frame};
use meridian_types::generation::Generation;
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{Clock, Lane, Offset, RegionId, RegionName, Seq, ShardId, Timestamp};
use meridian_wire::v1::word::Word;
use parking_lot::Mutex;

use crate::gaps::{self, Gap, GapCause};
use crate::region::Region;
use crate::sources::{history_limit, needs_whole_history};
use crate::tier_coverage::{
    intersect_ranges, is_tiered_elsewhere, ranges_tiered_elsewhere, subtract_ranges, tiered_or_expired_ranges,
};
use crate::tier_recovery::missing_offsets;

/// How long an expired gap stays listed, so that an operator can find out why the gap was reported to readers.
const EXPIRED_GAP_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);

/// Events that were dropped because a disk was full are grouped into periods by arrival time. A period's length is the
/// stream's retention time divided by this number.
const GAP_TIME_BUCKETS_PER_RETENTION: u64 = 16;

/// Whether the events in a gap would still be retained by this region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GapStatus {
    /// The events are missing, and are still within the local region's retention.
    WithinRetention,
    /// The region's own retention would have deleted the events by now.
    Expired,
    /// The gap no longer matters: the stream was deleted, or the gap's events were trimmed or expired long ago.
    NoLongerRelevant,
}

impl GapStatus {
    /// Determines whether the retention policy of `local_region` would still keep the gap's events.
    pub fn evaluate(gap: &Gap, state: &Catalog, local_region: RegionId, now: Timestamp) -> Self {
        let (retention, lane) = (state.retention_policy(gap.lane.stream, local_region), gap.lane);
        let trim_offset = retention
            .trim_cursor
            .as_ref()
            .map_or(Offset::ZERO, |cursor| cursor.next(lane.origin, lane.partition));
        if retention.is_stream_deleted || trim_offset >= gap.end_offset {
            return Self::NoLongerRelevant;
        }
        let is_expired = has_gap_expired(gap, &retention, now);
        let is_within_list_retention =
            now.0 < gap.skipped_at.0.saturating_add(duration_to_millis_saturating(EXPIRED_GAP_RETENTION));
        if gap.cause != GapCause::NeverReceived {
            // The events were dropped because a disk was full. To decide whether retention would have deleted them
            // anyway, use only the age limit: it is unknown when a size limit would have applied.
            return if is_expired || retention.max_age.is_none() && !is_within_list_retention {
                Self::NoLongerRelevant
            } else {
                Self::WithinRetention
            };
        }
        // The events do not count as missed if this region would have deleted them anyway: either they have expired
        // here, or this region's retention is at least as strict as the origin's and they were not merely evicted.
        let evicted =
            intersect_ranges(Some(gap.offsets()), &ranges_tiered_elsewhere(state, lane, local_region));
        if is_expired
            || evicted.is_empty()
                && is_retention_at_least_as_strict(
                    &retention,
                    &state.retention_policy(lane.stream, lane.origin.region),
                )
        {
            if is_within_list_retention { Self::Expired } else { Self::NoLongerRelevant }
        } else {
            Self::WithinRetention
        }
    }
}

/// Returns the parts of a gap that still matter and that the region's bucket does not fill, each with its status. A
/// part is either wholly in the buckets of other regions, or not at all.
pub fn unfilled_gaps(gap: &Gap, state: &Catalog, region: RegionId, now: Timestamp) -> Vec<(Gap, GapStatus)> {
    // A move can take the stream away from the region, or be cancelled before it arrives.
    if state.stream(gap.lane.stream).is_some_and(|row| !state.may_store_shard(region, row.first_shard())) {
        return Vec::new();
    }
    let missing = subtract_ranges(Some(gap.offsets()), &tiered_or_expired_ranges(state, gap.lane, region));
    let elsewhere = ranges_tiered_elsewhere(state, gap.lane, region);
    let mut parts =
        [intersect_ranges(missing.clone(), &elsewhere), subtract_ranges(missing, &elsewhere)].concat();
    parts.sort_by_key(|part| part.start);
    let evaluated = parts.into_iter().map(|part| {
        let part = Gap { start_offset: part.start, end_offset: part.end, ..gap.clone() };
        let status = GapStatus::evaluate(&part, state, region, now);
        (part, status)
    });
    evaluated.filter(|(_, status)| *status != GapStatus::NoLongerRelevant).collect()
}

/// Returns a lane's start offset, advanced past the `gaps` at that start whose events the region's own limits would have
/// deleted. Retention deletes only stored frames, so it stops before such a gap. `gaps` must be sorted by offset.
///
/// [`GapStatus::Expired`] is not enough, because the origin may have dropped those events early.
pub fn start_after_expired_gaps(
    gaps: &[Gap],
    (lane, stored): (Lane, &LaneState),
    state: &Catalog,
    region: RegionId,
    now: Timestamp,
) -> Offset {
    let mut start = stored.start_offset;
    for gap in gaps.iter().filter(|gap| gap.lane == lane) {
        if !gap.offsets().contains(&start) {
            continue;
        }
        let retention = state.retention_policy(lane.stream, region);
        let retained_bytes = stored.total_bytes.saturating_sub(stored.dropped_bytes);
        let exceeds_size_limit = gap.end_offset >= retention.size_counts_from
            && retention.max_bytes_per_lane.is_some_and(|limit| retained_bytes >= limit);
        // The recorded time of evicted events can be too early.
        let evicted =
            intersect_ranges(Some(start..gap.end_offset), &ranges_tiered_elsewhere(state, lane, region));
        if exceeds_size_limit || evicted.is_empty() && has_gap_expired(gap, &retention, now) {
            start = gap.end_offset;
        }
    }
    start
}

/// Returns the part of a gap that other regions may have evicted and that `region` wants. Unlike deleted events, it
/// counts as a gap even if it is older than the region's mirror.
fn evicted_history(gap: &Gap, state: &Catalog, region: &RegionRow, now: Timestamp) -> Option<Gap> {
    let lane = gap.lane;
    if !is_tiered_elsewhere(state, lane.stream, region.id)
        || has_gap_expired(gap, &state.retention_policy(lane.stream, region.id), now)
    {
        return None;
    }
    let is_excluded = region.history_start().is_some_and(|start| gap.newest_event_received_at < start)
        && lane.origin.region != region.id
        && !needs_whole_history(state, state.stream(lane.stream)?, &region.name);
    let others = state.tiers().of_stream(lane.stream).filter(|tier| tier.region != region.id);
    let tier_start = others.filter_map(|tier| Some(tier.lanes.get(&lane)?.start)).min();
    let start_offset = gap.start_offset.max(tier_start.unwrap_or_default());
    (!is_excluded && start_offset < gap.end_offset).then(|| Gap { start_offset, ..gap.clone() })
}

fn has_gap_expired(gap: &Gap, retention: &RetentionPolicy, now: Timestamp) -> bool {
    retention.max_age_at(now).is_some_and(|age| {
        now.0 >= gap.newest_event_received_at.0.saturating_add(duration_to_millis_saturating(age))
    })
}

/// Whether a gap's events are worth fetching from other nodes, because `local_region` would still keep them. The node
/// that deleted them can be in any region, including one with a shorter retention or a limited history.
fn is_gap_worth_searching(gap: &Gap, state: &Catalog, local_region: RegionId, now: Timestamp) -> bool {
    let retention = state.retention_policy(gap.lane.stream, local_region);
    let keeps_less = |region: &Arc<RegionRow>| {
        let other = state.retention_policy(gap.lane.stream, region.id);
        let has_limit = other.max_age.is_some() || other.max_bytes_per_lane.is_some();
        has_limit && !is_retention_at_least_as_strict(&retention, &other)
            || region.history_start().is_some_and(|start| gap.newest_event_received_at < start)
    };
    match GapStatus::evaluate(gap, state, local_region, now) {
        GapStatus::WithinRetention => true,
        GapStatus::Expired => {
            !has_gap_expired(gap, &retention, now)
                && state.event_storing_regions().filter(|region| region.id != local_region).any(keeps_less)
        }
        GapStatus::NoLongerRelevant => false,
    }
}

/// Whether a lane's deleted events are older than `region` and unwanted there: its history limit excludes them, or its
/// retention would have deleted them.
fn is_history_region_would_not_keep(
    state: &Catalog,
    region: &RegionRow,
    lane: Lane,
    dropped: &DroppedLaneSummary,
    now: Timestamp,
) -> bool {
    let gap = never_received_gap(lane, Offset::ZERO, dropped, now);
    if evicted_history(&gap, state, region, now).is_some() {
        return false;
    }
    history_limit(region).is_some_and(|limit| limit.excludes(lane.origin, dropped.tenant, dropped.last_hlc))
        || region.added_at.is_some_and(|added_at| gap.newest_event_received_at < added_at)
            && !is_gap_worth_searching(&gap, state, region.id, now)
}

/// Returns the logical lane of a stored lane with `dropped` frames, unless no region can miss them.
fn lane_of_needed_copy(state: &Catalog, stored: Lane, dropped: &DroppedLaneSummary) -> Option<Lane> {
    let number = stored.partition.generation();
    // A copy starts with an empty frame for the events that were deleted or evicted before the move.
    let is_deleted_prefix =
        number > 0 && dropped.payload_bytes == 0 && state.tiers().of_stream(stored.stream).next().is_none();
    if is_deleted_prefix
        || number < state.active_generation(stored.stream).number
        || state.is_generation_discarded(stored.stream, number)
    {
        return None;
    }
    state.active_generation(stored.stream).logical_lane(stored).or_else(|| {
        // This node may not know yet that the move has ended.
        let target = state.moves().get(stored.stream).filter(|pending| pending.target.generation == number);
        let unknown = Generation { number, custodians: Vec::new() };
        target.map_or(unknown, |pending| pending.target.to_generation()).logical_lane(stored)
    })
}

/// Returns the tiered events that a move's gap frame or a marker for lost events skips, if `region` gets the stream's
/// history from the frame's copy.
fn skipped_tiered_events(frame: &Frame, state: &Catalog, region: &RegionRow, now: Timestamp) -> Option<Gap> {
    let (header, mut offsets) = (&frame.header, missing_offsets(frame)?);
    let (lane, generation) = (header.lane(), header.partition.generation());
    let row = state.stream(lane.stream)?;
    let has_source = generation > row.generation() && state.may_store_shard(region.id, row.first_shard());
    if has_source || generation < row.generation() || lane.partition == ORDER_PARTITION {
        return None;
    }
    if !header.is_gap() {
        // The marker itself reports the events that no bucket has.
        let tiered =
            intersect_ranges(Some(offsets.clone()), &ranges_tiered_elsewhere(state, lane, region.id));
        offsets.end = tiered.iter().map(|range| range.end).max()?;
    }
    let gap = Gap {
        lane,
        start_offset: offsets.start,
        end_offset: offsets.end,
        skipped_at: now,
        newest_event_received_at: header.received_hlc().time(),
        unreachable_regions: Vec::new(),
        cause: GapCause::NeverReceived,
    };
    evicted_history(&gap, state, region, now)
}

/// Records the tiered events that `frames` skip. Must precede their append, because readers
/// would take an unrecorded prefix for expired.
pub async fn record_gap_frames(region: &Region, state: &Catalog, frames: &[Frame], now: Timestamp) {
    let Some(row) = state.region_by_name(&region.0.identity.region) else { return };
    let gaps: Vec<Gap> =
        frames.iter().filter_map(|frame| skipped_tiered_events(frame, state, row, now)).collect();
    if !gaps.is_empty() {
        region.0.broadcast(&Word::Gaps(gaps::gaps_to_wire(&gaps)));
        let region = region.clone();
        let _ = tokio::task::spawn_blocking(move || region.gaps().add(gaps)).await;
    }
}

fn never_received_gap(lane: Lane, start_offset: Offset, dropped: &DroppedLaneSummary, now: Timestamp) -> Gap {
    Gap {
        lane,
        start_offset,
        end_offset: dropped.deleted_end,
        skipped_at: now,
        newest_event_received_at: dropped.last_hlc.time(),
        unreachable_regions: Vec::new(),
        cause: GapCause::NeverReceived,
    }
}

/// Whether `other` has a retention limit and `retention` is at least as strict.
fn is_retention_at_least_as_strict(retention: &RetentionPolicy, other: &RetentionPolicy) -> bool {
    let has_limit = other.max_age.is_some() || other.max_bytes_per_lane.is_some();
    has_limit
        && retention.max_age.unwrap_or(Duration::MAX) <= other.max_age.unwrap_or(Duration::MAX)
        && retention.max_bytes_per_lane.unwrap_or(u64::MAX) <= other.max_bytes_per_lane.unwrap_or(u64::MAX)
}

/// Divides time into periods, `GAP_TIME_BUCKETS_PER_RETENTION` of which make up the stream's retention `age`, and returns the
/// start of the period that contains `received_at`. Returns 0 if the stream has no age limit.
fn gap_time_bucket_start(received_at: Timestamp, age: Option<Duration>) -> Timestamp {
    Timestamp(age.map_or(0, |age| {
        received_at.0
            - received_at.0 % (duration_to_millis_saturating(age) / GAP_TIME_BUCKETS_PER_RETENTION).max(1)
    }))
}

fn duration_to_millis_saturating(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Handles frames that a link's source has already deleted: decides whether this region needed those frames, and
/// records the resulting gaps.
pub struct GapRecorder {
    region: Region,
    /// Provides each stream's retention.
    catalog: CatalogHandle,
    clock: Arc<dyn Clock>,
    mirror_start_times: Mutex<HashMap<ShardId, Timestamp>>,
}

impl GapRecorder {
    pub fn new(region: Region, catalog: CatalogHandle, clock: Arc<dyn Clock>) -> Self {
        Self { region, catalog, clock, mirror_start_times: Mutex::default() }
    }

    /// Returns a gap for each lane in which this region never received some of the events of `dropped_run`, a run of
    /// deleted frames.
    fn find_gaps(
        state: &Catalog,
        reader: &LogReader,
        shard: ShardId,
        dropped_run: &DroppedFrameRun,
        now: Timestamp,
    ) -> Result<Vec<Gap>, ReadError> {
        let mut gaps = Vec::new();
        for (stream, partition, dropped_lane) in dropped_run.lanes() {
            let stored = Lane { stream, partition, origin: shard.origin };
            let Some(lane) = lane_of_needed_copy(state, stored, dropped_lane) else { continue };
            let start_offset =
                reader.stored().lane_state(stored)?.map_or(Offset::ZERO, |state| state.end_offset);
            if start_offset < dropped_lane.deleted_end && lane.partition != ORDER_PARTITION {
                gaps.push(never_received_gap(lane, start_offset, dropped_lane, now));
            }
        }
        Ok(gaps)
    }

    /// Returns the gaps, each with its status, that the mirror would have after skipping the deleted frames in
    /// `dropped_run`. Also returns the time when mirroring of the shard began, or `None` if it began when the
    /// cluster was bootstrapped.
    async fn evaluate_gaps(
        &self,
        shard: ShardId,
        dropped_run: DroppedFrameRun,
    ) -> (Vec<(Gap, GapStatus)>, Option<Timestamp>) {
        let Some(host) = self.region.0.shard_host.get() else { return (Vec::new(), None) };
        let (reader, now, local_region) = (host.reader(), self.clock.now(), host.local_origin().region);
        let started_at = {
            let mut started_at = self.mirror_start_times.lock();
            if host.get(shard).is_none_or(|mirror| mirror.progress().appended_seq == Seq::ZERO) {
                started_at.entry(shard).or_insert(now);
            }
            started_at.get(&shard).copied()
        };
        let state = self.catalog.state();
        let lookup_result =
            tokio::task::spawn_blocking(move || Self::find_gaps(&state, &reader, shard, &dropped_run, now))
                .await;
        let gaps = match lookup_result {
            Ok(Ok(gaps)) => gaps,
            Ok(Err(error)) => {
                tracing::error!(%shard, %error, "this region could not mirror some of the shard's events, and failed to determine which ones");
                Vec::new()
            }
            // The node is shutting down.
            Err(_) => Vec::new(),
        };
        let state = self.catalog.state();
        let started_at = started_at.or_else(|| state.region(local_region)?.added_at);
        let gaps = gaps.into_iter().map(|gap| {
            let status = GapStatus::evaluate(&gap, &state, local_region, now);
            (gap, status)
        });
        (gaps.filter(|(_, status)| *status != GapStatus::NoLongerRelevant).collect(), started_at)
    }

    async fn record_skipped_frames(
        &self,
        shard: ShardId,
        dropped_run: DroppedFrameRun,
        unreachable_regions: Vec<RegionName>,
    ) {
        let (evaluated_gaps, started_at) = self.evaluate_gaps(shard, dropped_run).await;
        let (state, now) = (self.catalog.state(), self.clock.now());
        let local_region = state.region_by_name(&self.region.0.identity.region);
        let (mut gaps, mut events) = (Vec::new(), 0);
        for (mut gap, _) in evaluated_gaps {
            gap.unreachable_regions.clone_from(&unreachable_regions);
            let evicted = local_region.and_then(|region| evicted_history(&gap, &state, region, now));
            // Deleted events from before this region began to mirror the shard do not count as a gap.
            if started_at.is_none_or(|started_at| gap.newest_event_received_at >= started_at) {
                events += gap.event_count().saturating_sub(evicted.as_ref().map_or(0, Gap::event_count));
                gaps.push(gap);
            } else {
                gaps.extend(evicted);
            }
        }
        if gaps.is_empty() {
            return;
        }
        if events > 0 {
            tracing::warn!(%shard, events, lanes = gaps.len(), "this region cannot mirror some events, because every other region has already deleted them");
        }
        self.store_and_broadcast_gaps(gaps).await;
    }

    /// Records gaps for events that were dropped because a disk was full.
    pub async fn record_early_deletions(&self, early_drops: Vec<EarlyDeletion>) {
        let Some(local_origin) = self.region.0.local_origin() else { return };
        let (state, now) = (self.catalog.state(), self.clock.now());
        let to_gap = |EarlyDeletion {
                          lane,
                          start_offset,
                          end_offset,
                          first_event_received_at,
                          last_event_received_at,
                          ..
                      }| {
            let cause = GapCause::DroppedBeforeExpiry {
                earliest_received_at: gap_time_bucket_start(
                    first_event_received_at,
                    state.retention_policy(lane.stream, local_origin.region).max_age,
                ),
            };
            Gap {
                lane,
                start_offset,
                end_offset,
                skipped_at: now,
                newest_event_received_at: last_event_received_at,
                unreachable_regions: Vec::new(),
                cause,
            }
        };
        self.store_and_broadcast_gaps(early_drops.into_iter().map(to_gap).collect()).await;
    }

    /// Stores gaps locally and broadcasts them to the region's other nodes.
    async fn store_and_broadcast_gaps(&self, gaps: Vec<Gap>) {
        let (region, state, now) = (self.region.clone(), self.catalog.state(), self.clock.now());
        region.0.broadcast(&Word::Gaps(gaps::gaps_to_wire(&gaps)));
        let update_task = tokio::task::spawn_blocking(move || {
            let local_region = region.0.local_origin().map(|origin| origin.region);
            let is_obsolete = |gap: &Gap| {
                local_region.is_some_and(|local_region| {
                    GapStatus::evaluate(gap, &state, local_region, now) == GapStatus::NoLongerRelevant
                })
            };
            region.gaps().remove_expired(is_obsolete);
            region.gaps().add(gaps)
        });
        let _ = update_task.await;
    }
}

impl DroppedFramesHandler for GapRecorder {
    fn is_unwanted_history(&self, shard: ShardId, dropped_run: &DroppedFrameRun) -> bool {
        let (state, now) = (self.catalog.state(), self.clock.now());
        let region = state.region_by_name(&self.region.0.identity.region);
        region.filter(|region| region.added_at.is_some()).is_some_and(|region| {
            dropped_run.lanes().all(|(stream, partition, dropped)| {
                dropped.deleted_end == Offset::ZERO
                    || lane_of_needed_copy(&state, Lane { stream, partition, origin: shard.origin }, dropped)
                        .is_none_or(|lane| {
                            is_history_region_would_not_keep(&state, region, lane, dropped, now)
                        })
            })
        })
    }

    fn are_frames_needed(&self, shard: ShardId, dropped_run: DroppedFrameRun) -> BoxFuture<'_, bool> {
        async move {
            let (evaluated_gaps, started_at) = self.evaluate_gaps(shard, dropped_run).await;
            // Events received after the mirror started are always needed, because readers may wait for them. Older
            // events are needed only if this region would retain them.
            let is_after_start =
                |gap: &Gap| started_at.is_none_or(|started_at| gap.newest_event_received_at >= started_at);
            let (state, now) = (self.catalog.state(), self.clock.now());
            self.region.0.local_origin().is_some_and(|local_origin| {
                let mut gaps = evaluated_gaps.iter().map(|(gap, _)| gap);
                gaps.any(|gap| {
                    is_after_start(gap) || is_gap_worth_searching(gap, &state, local_origin.region, now)
                })
            })
        }
        .boxed()
    }

    fn report_gap_frames(&self, frames: Vec<Frame>) -> BoxFuture<'_, ()> {
        async move { record_gap_frames(&self.region, &self.catalog.state(), &frames, self.clock.now()).await }
            .boxed()
    }

    fn report_skipped_frames(
        &self,
        shard: ShardId,
        dropped_run: DroppedFrameRun,
        unreachable_regions: Vec<RegionName>,
    ) -> BoxFuture<'_, ()> {
        self.record_skipped_frames(shard, dropped_run, unreachable_regions).boxed()
    }
}

#[cfg(test)]
mod tests {
    use meridian_metadata::catalog::{
        AddRegion, CatalogChange, Command, CreateStream, RegionChange, RegionRetention, StreamSettings,
    };
    use meridian_types::{Cursor, Hlc, NodeId, Origin, Partition, StreamId, StreamName, TenantId};

    use super::*;
    use crate::tests_support::{
        TIERED_LANE, build_catalog, build_tiered_catalog, region_name, restrict, switch, upload,
    };

    const DAY_MS: u64 = 24 * 3_600_000;

    fn tiered_gap() -> Gap {
        Gap {
            lane: TIERED_LANE,
            start_offset: Offset::ZERO,
            end_offset: Offset(50),
            skipped_at: Timestamp(20),
            newest_event_received_at: Timestamp(10),
            unreachable_regions: vec![],
            cause: GapCause::NeverReceived,
        }
    }

    #[test]
    fn lane_start_passes_only_expired_gaps_that_contain_it() {
        let mut state = build_tiered_catalog();
        let later_gap = Gap {
            start_offset: Offset(50),
            end_offset: Offset(60),
            newest_event_received_at: Timestamp(1000),
            ..tiered_gap()
        };
        let gaps = [Gap { start_offset: Offset(10), ..tiered_gap() }, later_gap];
        let start = |state: &Catalog, start_offset, now_ms| {
            let stored = LaneState {
                shard: state.shard_of(TIERED_LANE).unwrap(),
                tenant: TenantId::DEFAULT,
                start_offset: Offset(start_offset),
                end_offset: Offset(70),
                last_hlc: Hlc::ZERO,
                last_batch_max_timestamp: Timestamp(0),
                max_timestamp: Timestamp(0),
                total_bytes: 700,
                total_events: 70,
                dropped_bytes: 600,
                trailing_hole_len: 0,
            };
            start_after_expired_gaps(&gaps, (TIERED_LANE, &stored), state, RegionId(2), Timestamp(now_ms)).0
        };
        assert_eq!(start(&state, 10, DAY_MS), 10, "the origin deleted the events early");
        assert_eq!(start(&state, 10, DAY_MS + 10), 50);
        assert_eq!(start(&state, 10, DAY_MS + 1000), 60);
        assert_eq!(start(&state, 9, DAY_MS + 1000), 9, "an event precedes the gaps");
        upload(&mut state, 1, 10..70);
        assert_eq!(start(&state, 10, DAY_MS + 1000), 10, "another bucket has the events");
    }

    #[test]
    fn evicted_events_are_missing_until_the_local_bucket_has_them() {
        use GapStatus::{Expired, WithinRetention};
        let mut state = build_tiered_catalog();
        let parts = |state: &Catalog| -> Vec<_> {
            let parts = unfilled_gaps(&tiered_gap(), state, RegionId(2), Timestamp(30)).into_iter();
            parts.map(|(gap, status)| (gap.start_offset.0..gap.end_offset.0, status)).collect()
        };
        assert_eq!(parts(&state), [(0..50, Expired)]);
        upload(&mut state, 1, 10..90);
        assert_eq!(parts(&state), [(0..10, Expired), (10..50, WithinRetention)]);
        upload(&mut state, 2, 10..30);
        assert_eq!(parts(&state), [(0..10, Expired), (30..50, WithinRetention)]);
        upload(&mut state, 2, 0..60);
        assert_eq!(parts(&state), []);
    }

    #[test]
    fn returning_region_records_the_evicted_prefix_and_reports_it_after_the_switch() {
        let mut state = build_tiered_catalog();
        upload(&mut state, 1, 10..90);
        restrict(&mut state, &["us"]);
        switch(&mut state);
        restrict(&mut state, &["us", "eu"]);
        let mut frame =
            meridian_shard::gap_frame(TenantId::DEFAULT, TIERED_LANE, Offset(0)..Offset(50), Hlc(1));
        let target = state.moves().get(TIERED_LANE.stream).unwrap().target.to_generation();
        frame.header.partition = target.stored_lane(TIERED_LANE).partition;
        let recorded = |state: &Catalog, id| {
            skipped_tiered_events(&frame, state, state.region(RegionId(id)).unwrap(), Timestamp(30))
        };
        let gap = recorded(&state, 2).unwrap();
        assert_eq!((gap.offsets(), recorded(&state, 1)), (Offset(10)..Offset(50), None));
        assert!(unfilled_gaps(&gap, &state, RegionId(2), Timestamp(30)).is_empty());
        switch(&mut state);
        assert_eq!(recorded(&state, 2).as_ref(), Some(&gap), "a restored region mirrors the copy later");
        let unfilled = unfilled_gaps(&gap, &state, RegionId(2), Timestamp(30));
        assert_eq!(unfilled, [(gap, GapStatus::WithinRetention)]);
    }

    #[test]
    fn marker_for_lost_events_records_the_part_that_another_bucket_has() {
        use meridian_batch::TransactionMarker;

        let mut state = build_tiered_catalog();
        let mut header =
            meridian_shard::gap_frame(TenantId::DEFAULT, TIERED_LANE, Offset(0)..Offset(51), Hlc(1)).header;
        header.extension.source = None;
        let recorded = |state: &Catalog, marker: TransactionMarker| {
            let frame = Frame { header, payload: marker.to_batch(Timestamp(1)).unwrap() };
            skipped_tiered_events(&frame, state, state.region(RegionId(2)).unwrap(), Timestamp(30))
                .map(|gap| gap.offsets())
        };
        assert_eq!(recorded(&state, TransactionMarker::LOST_EVENTS), None);
        upload(&mut state, 1, 10..40);
        assert_eq!(recorded(&state, TransactionMarker::LOST_EVENTS), Some(Offset(10)..Offset(40)));
        assert_eq!(recorded(&state, TransactionMarker::FILLER), None);
    }

    #[test]
    fn added_region_records_evicted_history_that_it_wants() {
        let mut state = build_tiered_catalog();
        let recorded = |state: &Catalog, from: Option<u64>, now: u64| {
            let region = RegionRow {
                added_at: Some(Timestamp(20)),
                copy_history_from: from.map(Timestamp),
                ..RegionRow::clone(state.region(RegionId(3)).unwrap())
            };
            evicted_history(&tiered_gap(), state, &region, Timestamp(now)).map(|gap| gap.offsets())
        };
        assert_eq!(recorded(&state, None, 30), None, "no region has a bucket");
        upload(&mut state, 1, 10..20);
        assert_eq!(
            recorded(&state, None, 30),
            Some(Offset(10)..Offset(50)),
            "the catalog may lack an upload"
        );
        assert_eq!(recorded(&state, Some(15), 30), None, "excluded by --from");
        assert_eq!(recorded(&state, None, 2 * DAY_MS), None, "expired");
    }

    #[test]
    fn added_region_skips_old_events_unless_its_source_may_keep_less() {
        let mut state = build_catalog(&["us", "eu"]);
        let one_day = RegionRetention { retention_ms: Some(DAY_MS), retention_bytes: None };
        for (name, region_retention) in
            [("same", Default::default()), ("short-in-eu", [(region_name("eu"), one_day)].into())]
        {
            let settings = StreamSettings {
                partitions: 1,
                retention_ms: Some(7 * DAY_MS),
                region_retention,
                ..StreamSettings::default()
            };
            let create =
                CreateStream { tenant: TenantId::DEFAULT, name: StreamName::new(name).unwrap(), settings };
            state.apply(Command::new(Timestamp(1), CatalogChange::CreateStream(create))).unwrap();
        }
        let now = Timestamp(10 * DAY_MS);
        let full = RegionRow::at_first_incarnation(RegionId(3), region_name("ap"), 4);
        let full = RegionRow { added_at: Some(now), ..full };
        let limited = RegionRow { copy_history_from: Some(Timestamp(9 * DAY_MS)), ..full.clone() };
        // `retention_policy` needs the region's row.
        let add = AddRegion {
            name: full.name.clone(),
            shard_count: 4,
            founders: vec![NodeId(3)],
            copy_history_from: None,
            is_witness: false,
            replaces_incomplete_region: false,
        };
        state.apply(Command::new(now, CatalogChange::Region(RegionChange::Add(add)))).unwrap();
        let is_unwanted = |region: &RegionRow, stream: u64, day: u64| {
            let lane = Lane {
                stream: StreamId(stream),
                partition: Partition(0),
                origin: Origin::first(RegionId(1)),
            };
            let dropped = DroppedLaneSummary {
                tenant: TenantId::DEFAULT,
                start_offset: Offset(5),
                end_offset: Offset(5),
                deleted_end: Offset(5),
                event_count: 5,
                payload_bytes: 50,
                last_hlc: Hlc((day * DAY_MS) << 16),
                last_timestamp: Timestamp(0),
            };
            is_history_region_would_not_keep(&state, region, lane, &dropped, now)
        };
        assert!(is_unwanted(&full, 1, 8));
        assert!(!is_unwanted(&full, 1, 11), "published after the region was added");
        assert!(!is_unwanted(&full, 2, 8), "the checkpoint may come from eu while us has the events");
        assert!(is_unwanted(&full, 2, 2), "expired everywhere");
        assert!(is_unwanted(&limited, 2, 8));
    }

    #[test]
    fn events_beyond_local_retention_are_not_missed() {
        let mut state = build_catalog(&["us", "eu", "ap"]);
        let region_retention_of = |retention_ms| RegionRetention { retention_ms, retention_bytes: None };
        let settings = StreamSettings {
            partitions: 1,
            retention_ms: Some(DAY_MS),
            region_retention: [(region_name("eu"), region_retention_of(Some(7 * DAY_MS)))].into(),
            ..StreamSettings::default()
        };
        let stream = StreamName::new("orders").unwrap();
        let create_request = CreateStream { tenant: TenantId::DEFAULT, name: stream, settings };
        state.apply(Command::new(Timestamp(1), CatalogChange::CreateStream(create_request))).unwrap();
        let lane = Lane { stream: StreamId(1), partition: Partition(0), origin: Origin::first(RegionId(1)) };
        let gap = Gap {
            lane,
            start_offset: Offset(10),
            end_offset: Offset(20),
            skipped_at: Timestamp(3 * DAY_MS),
            newest_event_received_at: Timestamp(2 * DAY_MS),
            unreachable_regions: vec![],
            cause: GapCause::NeverReceived,
        };
        let status = |state: &Catalog, region, day| {
            GapStatus::evaluate(&gap, state, RegionId(region), Timestamp(day * DAY_MS))
        };
        assert_eq!(status(&state, 2, 3), GapStatus::WithinRetention, "eu keeps a week");
        assert_eq!(status(&state, 2, 9), GapStatus::Expired);
        assert_eq!(
            status(&state, 3, 2),
            GapStatus::Expired,
            "ap keeps no more than the origin, which has dropped it"
        );
        let early_drop_gap = Gap {
            cause: GapCause::DroppedBeforeExpiry { earliest_received_at: Timestamp(2 * DAY_MS) },
            ..gap.clone()
        };
        let status_at = |time| GapStatus::evaluate(&early_drop_gap, &state, RegionId(1), Timestamp(time));
        assert_eq!(
            [status_at(3 * DAY_MS - 1), status_at(3 * DAY_MS)],
            [GapStatus::WithinRetention, GapStatus::NoLongerRelevant],
            "it was to keep them"
        );
        assert_eq!(
            gap_time_bucket_start(Timestamp(2 * DAY_MS + 7), Some(Duration::from_millis(DAY_MS))),
            Timestamp(2 * DAY_MS)
        );
        let mut trim_cursor = Cursor::start(StreamId(1));
        trim_cursor.set(lane.origin, lane.partition, Offset(19));
        state.apply(Command::new(Timestamp(2), CatalogChange::TrimStream(trim_cursor.clone()))).unwrap();
        assert_eq!(status(&state, 2, 3), GapStatus::WithinRetention);
        trim_cursor.set(lane.origin, lane.partition, Offset(20));
        state.apply(Command::new(Timestamp(3), CatalogChange::TrimStream(trim_cursor))).unwrap();
        assert_eq!(status(&state, 2, 3), GapStatus::NoLongerRelevant, "nobody wants it any more");
    }
}
