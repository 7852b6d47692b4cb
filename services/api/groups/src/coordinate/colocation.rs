//! Detects when a group has committed past a partition increase, and then lets it spread all partitions over its
//! members.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use meridian_coordination::colocation::PartitionIncrease;
use meridian_coordination::stored::GroupId;
use meridian_metadata::catalog::StreamRow;
use meridian_types::{Cursor, Lane, Offset, Origin, Partition, Timestamp};
use meridian_wire::v1;

use crate::manager::GroupManager;
use crate::runtime::coordinator::{Coordinator, GroupCell};

const COLOCATION_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Publishes that were in flight during a partition increase are stored within this time.
const MAX_PUBLISH_FLIGHT_MS: u64 = 2000;

/// The end offset of each lane.
type LaneEnds = BTreeMap<Lane, Offset>;

/// Runs while a group with several members has not yet committed past a partition increase.
pub(super) async fn run_colocation_watch(
    manager: GroupManager,
    coordinator: Arc<Coordinator>,
    cell: Arc<GroupCell>,
    id: GroupId,
) {
    let mut target_ends = LaneEnds::new();
    while !coordinator.is_stale()
        && let Some((increase, term, committed_cursor)) = next_check(&cell)
    {
        if Box::pin(check_increase_passed(&manager, increase, &committed_cursor, &mut target_ends)).await
            != Some(true)
        {
            tokio::time::sleep(COLOCATION_CHECK_INTERVAL).await;
            continue;
        }
        target_ends.clear();
        let Some(mut state) = cell.lock() else { return };
        let partitions = state.partition_count;
        if let Some(group) = state.group.as_mut().filter(|group| group.term == term) {
            group.colocation.complete(increase);
            group.resume(partitions, manager.now());
            coordinator.persist_group(&id, &mut state, &cell);
        }
    }
}

/// Returns the partition increase to check, with the group's term (its ownership generation) and cursor, or `None` if
/// the task should exit.
fn next_check(cell: &GroupCell) -> Option<(PartitionIncrease, u64, Cursor)> {
    let mut state = cell.lock()?;
    let group = state.group.as_mut()?;
    let increase = group.colocation.oldest_increase().filter(|_| group.members.len() > 1);
    group.colocation.has_watch_task = increase.is_some();
    Some((increase?, group.term, group.cursor(|_| true)))
}

/// Whether the group has committed all retained events that were stored before a partition increase. Returns `None` if
/// that cannot be determined now.
///
/// Waits for the events of reachable regions to be mirrored, but not for unreachable regions. `target_ends` remembers
/// the end offsets first seen after the increase, so that the check also finishes on a busy lane.
async fn check_increase_passed(
    manager: &GroupManager,
    increase: PartitionIncrease,
    committed_cursor: &Cursor,
    target_ends: &mut LaneEnds,
) -> Option<bool> {
    let row = manager.gateway().readable_stream(committed_cursor.stream, false)?;
    let (now, local_origin) = (manager.clock().now(), manager.host().local_origin());
    let origin_ends = ends_at_origins(manager, &row).await;
    let extents = manager.reads().extents(row.id, manager.reads().shards_of_stream(&row), None).await.ok()?;
    // Check each origin separately, because a region behind a network partition applies the partition increase later
    // than the others.
    let origins: BTreeSet<Origin> =
        extents.iter().map(|extent| extent.lane.origin).chain([local_origin]).collect();
    for origin in origins {
        let mut cursor = Cursor::start(committed_cursor.stream);
        for extent in &extents {
            let (lane, partition) = (extent.lane, extent.lane.partition);
            if lane.origin != origin {
                cursor.set(lane.origin, partition, Offset(u64::MAX));
            } else if partition.0 < increase.old_count {
                let next = committed_cursor.next(origin, partition);
                // Do not wait for an open transaction of an unreachable region, because subscriptions do not wait for
                // one either.
                let is_stalled = extent.last_stable_offset < extent.end_offset
                    && origin.region != local_origin.region
                    && !origin_ends.contains_key(&lane)
                    && manager.next_visible_offset(extent, next.max(extent.start_offset)).await
                        >= extent.last_stable_offset;
                cursor.set(origin, partition, if is_stalled { extent.end_offset } else { next });
            }
        }
        // The cursor starts the added partitions at their first events, so their lag shows how long ago they were
        // added.
        let (lags, _) = manager.group_lag(&row, &cursor).await.ok()?;
        if !is_lag_past_increase(increase, &lags, now) {
            return Some(false);
        }
    }
    let local_ends = extents.iter().map(|extent| (extent.lane, extent.end_offset)).collect();
    Some(is_mirrored(increase, &local_ends, &origin_ends, target_ends))
}

/// Returns the ends of remote lanes as reported by their origin regions, if those are reachable.
async fn ends_at_origins(manager: &GroupManager, row: &StreamRow) -> LaneEnds {
    let remote_holdings =
        manager.reads().remote_ranges(row.id, &manager.reads().shards_of_stream(row), None).await;
    let catalog = manager.catalog().state();
    let ends = remote_holdings
        .into_iter()
        .filter(|(lane, _)| manager.reads().has_live_origin(*lane))
        .filter_map(|(lane, holdings)| {
            let origin = &catalog.region(lane.origin.region)?.name;
            let origin_ranges = holdings.iter().filter(|holding| holding.region == *origin);
            Some((lane, origin_ranges.map(|holding| holding.end_offset).max()?))
        });
    ends.collect()
}

/// Whether this region has mirrored the original partitions up to the end offsets that their origins first reported.
fn is_mirrored(
    increase: PartitionIncrease,
    local_ends: &LaneEnds,
    origin_ends: &LaneEnds,
    target_ends: &mut LaneEnds,
) -> bool {
    let mut is_mirrored = true;
    for (&lane, &end) in origin_ends.iter().filter(|(lane, _)| lane.partition.0 < increase.old_count) {
        let end = *target_ends.entry(lane).or_insert(end);
        is_mirrored &= local_ends.get(&lane).is_some_and(|local_ends| *local_ends >= end);
    }
    is_mirrored
}

fn is_lag_past_increase(
    increase: PartitionIncrease,
    lags: &BTreeMap<Partition, v1::GroupLag>,
    now: Timestamp,
) -> bool {
    let added_partition_ages = lags.range(Partition(increase.old_count)..).map(|(_, lag)| lag.oldest_ms);
    let age_ms = added_partition_ages.fold(now.0.saturating_sub(increase.observed_at.0), u64::max);
    let Some(settled_ms) = age_ms.checked_sub(MAX_PUBLISH_FLIGHT_MS) else { return false };
    // An `oldest_ms` of 0 means that the event's age could not be looked up.
    lags.range(..Partition(increase.old_count))
        .all(|(_, lag)| lag.events == 0 || (1..settled_ms).contains(&lag.oldest_ms))
}

#[cfg(test)]
mod tests {
    use meridian_types::{RegionId, StreamId};

    use super::*;

    #[test]
    fn waits_only_for_mirrors_of_reachable_regions() {
        let origin = Origin::first(RegionId(2));
        let ends = |end| {
            LaneEnds::from([(Lane { stream: StreamId(1), partition: Partition(0), origin }, Offset(end))])
        };
        let (increase, target_ends) =
            (PartitionIncrease { old_count: 1, observed_at: Timestamp(0) }, &mut LaneEnds::new());
        assert!(!is_mirrored(increase, &ends(3), &ends(5), target_ends));
        assert!(is_mirrored(increase, &ends(3), &LaneEnds::new(), target_ends), "the region is down");
        assert!(is_mirrored(increase, &ends(5), &ends(9), target_ends), "later events do not count");
    }

    #[test]
    fn increase_is_passed_once_older_events_are_committed() {
        let build_lag = |events, oldest_ms| v1::GroupLag { events, oldest_ms, ..v1::GroupLag::default() };
        let increase = PartitionIncrease { old_count: 1, observed_at: Timestamp(100_000) };
        let is_increase_passed = |old, added_partition_ages, now| {
            is_lag_past_increase(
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
