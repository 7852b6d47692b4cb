//! Detects when a consumer group has committed all events from before a partition increase. Until then, partitions that
//! can share a key must be assigned to the same member.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use meridian_coordination::colocation::PartitionIncrease;
use meridian_coordination::stored::GroupId;
use meridian_coordination::subscription::OriginFilter;
use meridian_metadata::catalog::StreamRow;
use meridian_reads::extents::StoredLaneExtent;
use meridian_reads::known_barriers::{KnownBarriers, can_still_write, uses_barriers};
use meridian_types::{Cursor, Lane, Offset, Origin, Partition, StreamId, Timestamp};
use meridian_wire::v1;

use crate::manager::GroupManager;
use crate::runtime::coordinator::{Coordinator, GroupCell};

const PARTITION_INCREASE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The longest time that a publish is assumed to stay in flight after a stream's partition count increases.
const MAX_PUBLISH_LATENCY_MS: u64 = 2000;

/// The end offset of each lane.
type LaneEndOffsets = BTreeMap<Lane, Offset>;

/// Watches a group after its stream has gained partitions, and lifts the colocation of partitions once the group has
/// committed all events stored before the increase. Exits when no increase is pending, or the group has fewer than two
/// members.
pub(super) async fn run_partition_increase_watch(
    manager: GroupManager,
    coordinator: Arc<Coordinator>,
    cell: Arc<GroupCell>,
    id: GroupId,
) {
    let mut target_lane_ends = LaneEndOffsets::new();
    while !coordinator.is_deposed_or_failed()
        && let Some((increase, term, committed_cursor)) = next_partition_increase_to_check(&cell)
    {
        if Box::pin(has_committed_past_partition_increase(
            &manager,
            increase,
            &committed_cursor,
            &mut target_lane_ends,
        ))
        .await
            != Some(true)
        {
            tokio::time::sleep(PARTITION_INCREASE_CHECK_INTERVAL).await;
            continue;
        }
        target_lane_ends.clear();
        let Some(mut state) = cell.lock() else { return };
        let partitions = state.partition_count;
        if let Some(group) = state.group.as_mut().filter(|group| group.term == term) {
            group.partition_colocation.complete_increase(increase);
            group.start_new_generation(partitions, manager.now());
            coordinator.persist_group(&id, &mut state, &cell);
        }
    }
}

/// Returns the group's oldest pending increase of the partition count, with the group's term (its ownership generation)
/// and cursor. Returns `None` if the task that watches these increases should exit.
fn next_partition_increase_to_check(cell: &GroupCell) -> Option<(PartitionIncrease, u64, Cursor)> {
    let mut state = cell.lock()?;
    let group = state.group.as_mut()?;
    let partition_increase = group.partition_colocation.oldest_increase().filter(|_| group.members.len() > 1);
    group.partition_colocation.is_watch_task_running = partition_increase.is_some();
    Some((partition_increase?, group.term, group.resume_cursor(|_| true)))
}

/// Whether the group has committed all retained events that were stored before a partition increase. Returns `None` if
/// that cannot be determined now.
///
/// Below feature level 14, does not wait for the events of unreachable regions. `target_ends` remembers
/// the end offsets first seen after the increase, so that the check also finishes on a busy lane.
async fn has_committed_past_partition_increase(
    manager: &GroupManager,
    partition_increase: PartitionIncrease,
    committed_cursor: &Cursor,
    target_ends: &mut LaneEndOffsets,
) -> Option<bool> {
    let stream_row = manager.gateway().readable_stream(committed_cursor.stream, false)?;
    let (now, local_origin) = (manager.clock().now(), manager.shard_host().local_origin());
    let origin_ends = origin_end_offsets(manager, &stream_row).await;
    let extents = manager
        .reads()
        .stored_lane_extents(stream_row.id, manager.reads().shards_of_stream(&stream_row), None)
        .await
        .ok()?;
    let local_ends: LaneEndOffsets = extents.iter().map(|extent| (extent.lane, extent.end_offset)).collect();
    let mut barriers = KnownBarriers::default();
    Box::pin(barriers.load_up_to(manager.reads(), &stream_row, Vec::from_iter(local_ends.clone())))
        .await
        .ok()?;
    // Check each origin separately, because a region that is cut off applies the partition increase later than the
    // others.
    let mut origins: BTreeSet<Origin> =
        extents.iter().map(|extent| extent.lane.origin).chain([local_origin]).collect();
    if uses_barriers(manager.reads(), &stream_row) {
        origins.extend(manager.catalog().state().event_storing_regions().map(|region| region.origin()));
    }
    for origin in origins {
        let mut cursor = Cursor::start(committed_cursor.stream);
        for extent in &extents {
            let (lane, partition) = (extent.lane, extent.lane.partition);
            if lane.origin != origin {
                cursor.set(lane.origin, partition, Offset(u64::MAX));
            } else if partition.0 < partition_increase.old_count {
                let committed_offset = committed_cursor.next(origin, partition);
                // Do not wait for an open transaction of an unreachable region, because subscriptions do not wait for
                // one either.
                let is_stalled = extent.last_stable_offset < extent.end_offset
                    && origin.region != local_origin.region
                    && !origin_ends.contains_key(&lane)
                    && manager.next_visible_offset(extent, committed_offset.max(extent.start_offset)).await
                        >= extent.last_stable_offset;
                cursor.set(origin, partition, if is_stalled { extent.end_offset } else { committed_offset });
            }
        }
        if uses_barriers(manager.reads(), &stream_row) {
            let old_count = partition_increase.old_count;
            let ends = ends_before_increase(&barriers, &local_ends, stream_row.id, origin, old_count);
            if may_lack_earlier_events(&barriers, &local_ends, origin, old_count)
                && Box::pin(has_all_events_of(manager, &stream_row, origin, old_count, &ends)).await
                    != Some(true)
            {
                return Some(false);
            }
            for (lane, end) in ends {
                if !Box::pin(has_reached(manager, &extents, &cursor, lane, end)).await {
                    return Some(false);
                }
            }
        }
        // `cursor` points at the first event of each added partition, so the lag of those partitions shows how long ago
        // they were added.
        let (lags, _) = manager.group_lag(&stream_row, &cursor, &OriginFilter::default()).await.ok()?;
        if !is_backlog_newer_than_increase(partition_increase, &lags, now) {
            return Some(false);
        }
    }
    Some(are_old_partitions_mirrored(partition_increase, &local_ends, &origin_ends, target_ends))
}

/// Returns the ends of an origin's events from before the increase from `old_count`. Without a barrier, these are all
/// stored events. Empty if the origin has used the added partitions without a barrier, as earlier releases do.
fn ends_before_increase(
    barriers: &KnownBarriers,
    local_ends: &LaneEndOffsets,
    stream: StreamId,
    origin: Origin,
    old_count: u32,
) -> LaneEndOffsets {
    let mut ends: LaneEndOffsets =
        match barriers.of_origin(origin).find(|barrier| barrier.partition_count() > old_count) {
            Some(barrier) => barrier
                .lane_ends()
                .map(|(partition, end)| (Lane { stream, partition, origin }, end))
                .collect(),
            None => local_ends.clone(),
        };
    ends.retain(|lane, end| lane.origin == origin && *end > Offset::ZERO);
    if ends.keys().any(|lane| lane.partition.0 >= old_count) {
        ends.clear();
    }
    ends
}

/// Whether this region has neither an origin's barrier for the increase from `old_count`, nor events in its added
/// partitions.
fn may_lack_earlier_events(
    barriers: &KnownBarriers,
    local_ends: &LaneEndOffsets,
    origin: Origin,
    old_count: u32,
) -> bool {
    barriers.of_origin(origin).all(|barrier| barrier.partition_count() <= old_count)
        && !local_ends
            .iter()
            .any(|(lane, end)| lane.origin == origin && lane.partition.0 >= old_count && *end > Offset::ZERO)
}

/// Makes an origin stop using `old_count` partitions, and returns whether `local_ends` cover all of its events. `None`
/// if it is unreachable or has not learnt of the increase.
async fn has_all_events_of(
    manager: &GroupManager,
    row: &StreamRow,
    origin: Origin,
    old_count: u32,
    local_ends: &LaneEndOffsets,
) -> Option<bool> {
    let is_past_home =
        manager.catalog().state().homes().get(row.id).is_some_and(|home| home.origin != origin);
    if is_past_home || !can_still_write(manager.reads(), row, origin) {
        return Some(true);
    }
    let request = v1::ReadOriginEndsRequest {
        call: None,
        stream_id: row.id.0,
        origin: Some(origin.into()),
        forwarded: false,
        outdated_partitions: old_count,
    };
    let response = Box::pin(manager.reads().handle_origin_ends(request)).await.ok()??;
    Some(covers_origin_ends(local_ends, &Cursor::from_bytes(&response.ends).ok()?))
}

fn covers_origin_ends(local_ends: &LaneEndOffsets, origin_ends: &Cursor) -> bool {
    origin_ends.lanes().all(|(lane, end)| local_ends.get(&lane).copied().unwrap_or_default() >= end)
}

/// Whether a group at `cursor` has no event left before `end`. Events past the cut of a home move do not count.
async fn has_reached(
    manager: &GroupManager,
    extents: &[StoredLaneExtent],
    cursor: &Cursor,
    lane: Lane,
    mut end: Offset,
) -> bool {
    if let Some(home) =
        manager.catalog().state().homes().get(lane.stream).filter(|home| home.origin != lane.origin)
    {
        end = end.min(home.ordered_end(lane.partition, lane.origin));
    }
    let next = cursor.next(lane.origin, lane.partition);
    let Some(extent) = extents.iter().find(|extent| extent.lane == lane) else { return next >= end };
    next >= end || manager.next_visible_offset(extent, next.max(extent.start_offset)).await >= end
}

/// Returns the ends of remote lanes as reported by their origin regions, if those are reachable.
async fn origin_end_offsets(manager: &GroupManager, row: &StreamRow) -> LaneEndOffsets {
    let remote_ranges =
        manager.reads().remote_offset_ranges(row.id, &manager.reads().shards_of_stream(row), None).await;
    let catalog = manager.catalog().state();
    let origin_end_offsets = remote_ranges
        .into_iter()
        .filter(|(lane, _)| manager.reads().has_live_origin(*lane))
        .filter_map(|(lane, holdings)| {
            let origin = &catalog.region(lane.origin.region)?.name;
            let origin_ranges = holdings.iter().filter(|holding| holding.region == *origin);
            Some((lane, origin_ranges.map(|holding| holding.end_offset).max()?))
        });
    origin_end_offsets.collect()
}

/// Whether this region has mirrored every partition that existed before `increase` up to `target_ends`. A lane without
/// a target gets its offset from `origin_ends` as the target, which is stored in `target_ends`.
fn are_old_partitions_mirrored(
    increase: PartitionIncrease,
    local_ends: &LaneEndOffsets,
    origin_ends: &LaneEndOffsets,
    target_ends: &mut LaneEndOffsets,
) -> bool {
    let mut is_mirrored = true;
    for (&lane, &origin_end) in origin_ends.iter().filter(|(lane, _)| lane.partition.0 < increase.old_count) {
        let target_end = *target_ends.entry(lane).or_insert(origin_end);
        is_mirrored &= local_ends.get(&lane).is_some_and(|local_ends| *local_ends >= target_end);
    }
    is_mirrored
}

fn is_backlog_newer_than_increase(
    partition_increase: PartitionIncrease,
    partition_lags: &BTreeMap<Partition, v1::GroupLag>,
    now: Timestamp,
) -> bool {
    let added_partition_ages =
        partition_lags.range(Partition(partition_increase.old_count)..).map(|(_, lag)| lag.oldest_ms);
    let increase_age_ms =
        added_partition_ages.fold(now.0.saturating_sub(partition_increase.observed_at.0), u64::max);
    let Some(settled_ms) = increase_age_ms.checked_sub(MAX_PUBLISH_LATENCY_MS) else { return false };
    // An `oldest_ms` of 0 means that the event's age could not be looked up.
    partition_lags
        .range(..Partition(partition_increase.old_count))
        .all(|(_, lag)| lag.events == 0 || (1..settled_ms).contains(&lag.oldest_ms))
}

#[cfg(test)]
mod tests {
    use meridian_storage::partition_barrier::PartitionBarrier;
    use meridian_types::{Hlc, RegionId};

    use super::*;

    #[test]
    fn barrier_defines_the_backlog_unless_it_was_written_after_an_upgrade() {
        let lane = Lane::default();
        for (barrier_ends, expected) in [(None, Some(3)), (Some([5, 0]), Some(5)), (Some([5, 1]), None)] {
            let mut barriers = KnownBarriers::default();
            if let Some(ends) = barrier_ends {
                barriers
                    .insert(lane.origin, PartitionBarrier { hlc: Hlc(1), ends: ends.map(Offset).to_vec() });
            }
            let local_ends = LaneEndOffsets::from([(lane, Offset(3))]);
            let ends = ends_before_increase(&barriers, &local_ends, lane.stream, lane.origin, 1);
            assert_eq!(ends.get(&lane).copied(), expected.map(Offset));
        }
    }

    #[test]
    fn origin_without_mirrored_events_is_asked_for_its_ends() {
        let (barriers, added) =
            (KnownBarriers::default(), Lane { partition: Partition(1), ..Lane::default() });
        assert!(may_lack_earlier_events(&barriers, &LaneEndOffsets::new(), added.origin, 1));
        assert!(!may_lack_earlier_events(
            &barriers,
            &LaneEndOffsets::from([(added, Offset(1))]),
            added.origin,
            1
        ));
    }

    #[test]
    fn origin_without_a_barrier_must_have_no_further_events() {
        let lane = Lane::default();
        for (partition, end, is_covered) in [(0, 3, true), (0, 4, false), (1, 0, true), (1, 1, false)] {
            let mut origin_ends = Cursor::start(lane.stream);
            origin_ends.set(lane.origin, Partition(partition), Offset(end));
            assert_eq!(
                covers_origin_ends(&LaneEndOffsets::from([(lane, Offset(3))]), &origin_ends),
                is_covered
            );
        }
    }

    #[test]
    fn waits_only_for_mirrors_of_reachable_regions() {
        let origin = Origin::first(RegionId(2));
        let make_lane_ends = |end| {
            LaneEndOffsets::from([(
                Lane { stream: StreamId(1), partition: Partition(0), origin },
                Offset(end),
            )])
        };
        let (increase, target_ends) =
            (PartitionIncrease { old_count: 1, observed_at: Timestamp(0) }, &mut LaneEndOffsets::new());
        assert!(!are_old_partitions_mirrored(increase, &make_lane_ends(3), &make_lane_ends(5), target_ends));
        assert!(
            are_old_partitions_mirrored(increase, &make_lane_ends(3), &LaneEndOffsets::new(), target_ends),
            "the region is down"
        );
        assert!(
            are_old_partitions_mirrored(increase, &make_lane_ends(5), &make_lane_ends(9), target_ends),
            "later events do not count"
        );
    }

    #[test]
    fn partition_increase_completes_once_older_events_are_committed() {
        let build_lag = |events, oldest_ms| v1::GroupLag { events, oldest_ms, ..v1::GroupLag::default() };
        let increase = PartitionIncrease { old_count: 1, observed_at: Timestamp(100_000) };
        let is_increase_passed = |old, added_partition_ages, now| {
            is_backlog_newer_than_increase(
                increase,
                &BTreeMap::from([(Partition(0), old), (Partition(1), added_partition_ages)]),
                Timestamp(now),
            )
        };
        assert!(!is_increase_passed(build_lag(0, 0), build_lag(0, 0), 101_000), "publishes may be under way");
        assert!(is_increase_passed(build_lag(0, 0), build_lag(0, 0), 103_000));
        assert!(!is_increase_passed(build_lag(5, 11_000), build_lag(0, 0), 110_000));
        assert!(is_increase_passed(build_lag(5, 1_000), build_lag(0, 0), 110_000));
        assert!(!is_increase_passed(build_lag(5, 0), build_lag(0, 0), 110_000), "the age is unknown");
        assert!(
            is_increase_passed(build_lag(5, 11_000), build_lag(9, 60_000), 100_000),
            "it grew long before it was noticed"
        );
    }
}
