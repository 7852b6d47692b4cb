//! Detects when a group has committed past a partition increase, and then lets it spread all partitions over its
//! members.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use meridian_coordination::colocation::Growth;
use meridian_coordination::stored::GroupId;
use meridian_metadata::catalog::StreamRow;
use meridian_types::{Cursor, Lane, Offset, Origin, Partition, Timestamp};
use meridian_wire::v1;

use crate::manager::GroupManager;
use crate::runtime::coordinator::{Cell, Coordinator};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Publishes that were in flight during a partition increase are stored within this time.
const IN_FLIGHT_MS: u64 = 2000;

/// The end of each lane.
type Ends = BTreeMap<Lane, Offset>;

/// Runs while a group with several members has not yet committed past a partition increase.
pub(super) async fn watch(
    manager: GroupManager,
    coordinator: Arc<Coordinator>,
    cell: Arc<Cell>,
    id: GroupId,
) {
    let mut awaited = Ends::new();
    while !coordinator.is_over()
        && let Some((growth, term, committed)) = next_check(&cell)
    {
        if Box::pin(has_passed(&manager, growth, &committed, &mut awaited)).await != Some(true) {
            tokio::time::sleep(CHECK_INTERVAL).await;
            continue;
        }
        awaited.clear();
        let Some(mut state) = cell.lock() else { return };
        let partitions = state.partitions;
        if let Some(group) = state.group.as_mut().filter(|group| group.term == term) {
            group.colocation.pass(growth);
            group.resume(partitions, manager.now());
            coordinator.keep_group(&id, &mut state, &cell);
        }
    }
}

/// Returns the increase to check, with the group's term and positions, or `None` if the task should exit.
fn next_check(cell: &Cell) -> Option<(Growth, u64, Cursor)> {
    let mut state = cell.lock()?;
    let group = state.group.as_mut()?;
    let growth = group.colocation.oldest().filter(|_| group.members.len() > 1);
    group.colocation.is_watched = growth.is_some();
    Some((growth?, group.term, group.cursor(|_| true)))
}

/// Whether all events that the old partitions stored before the increase are committed or deleted. Returns `None` if
/// that cannot be determined now.
///
/// Waits for the events of reachable regions to be mirrored, but not for unreachable regions. `target_ends` pins the
/// ends that their lanes had after the increase, so that a busy lane is not chased forever.
async fn has_passed(
    manager: &GroupManager,
    growth: Growth,
    committed: &Cursor,
    awaited: &mut Ends,
) -> Option<bool> {
    let row = manager.gateway().row_to_read(committed.stream, false)?;
    let (now, home) = (manager.clock().now(), manager.host().home());
    let at_origins = ends_at_origins(manager, &row).await;
    let extents = manager.reads().extents(row.id, manager.reads().shards_of_stream(&row), None).await.ok()?;
    // A region that was cut off applies an increase late, so each origin has its own time of increase.
    let origins: BTreeSet<Origin> = extents.iter().map(|extent| extent.lane.origin).chain([home]).collect();
    for origin in origins {
        let mut cursor = Cursor::start(committed.stream);
        for extent in &extents {
            let (lane, partition) = (extent.lane, extent.lane.partition);
            if lane.origin != origin {
                cursor.set(lane.origin, partition, Offset(u64::MAX));
            } else if partition.0 < growth.from {
                let next = committed.next(origin, partition);
                // Subscriptions do not wait for an open transaction of an unreachable region either.
                let is_stalled = extent.stable < extent.end
                    && origin.region != home.region
                    && !at_origins.contains_key(&lane)
                    && manager.past_hidden(extent, next.max(extent.start)).await >= extent.stable;
                cursor.set(origin, partition, if is_stalled { extent.end } else { next });
            }
        }
        // The added partitions are measured from their first events, so their lag shows how long they have existed.
        let (lags, _) = manager.group_lag(&row, &cursor).await.ok()?;
        if !is_past(growth, &lags, now) {
            return Some(false);
        }
    }
    let here = extents.iter().map(|extent| (extent.lane, extent.end)).collect();
    Some(is_mirrored(growth, &here, &at_origins, awaited))
}

/// Returns the ends of remote lanes as reported by their origin regions, if those are reachable.
async fn ends_at_origins(manager: &GroupManager, row: &StreamRow) -> Ends {
    let held = manager.reads().held_elsewhere(row.id, &manager.reads().shards_of_stream(row), None).await;
    let catalog = manager.catalog().state();
    let ends = held.into_iter().filter(|(lane, _)| manager.reads().is_written(*lane)).filter_map(
        |(lane, holdings)| {
            let origin = &catalog.region(lane.origin.region)?.name;
            let at_origin = holdings.iter().filter(|holding| holding.region == *origin);
            Some((lane, at_origin.map(|holding| holding.end).max()?))
        },
    );
    ends.collect()
}

/// Whether this region has the old partitions up to the ends that their origins first reported.
fn is_mirrored(growth: Growth, here: &Ends, at_origins: &Ends, awaited: &mut Ends) -> bool {
    let mut is_mirrored = true;
    for (&lane, &end) in at_origins.iter().filter(|(lane, _)| lane.partition.0 < growth.from) {
        let end = *awaited.entry(lane).or_insert(end);
        is_mirrored &= here.get(&lane).is_some_and(|here| *here >= end);
    }
    is_mirrored
}

fn is_past(growth: Growth, lags: &BTreeMap<Partition, v1::GroupLag>, now: Timestamp) -> bool {
    let added = lags.range(Partition(growth.from)..).map(|(_, lag)| lag.oldest_ms);
    let age_ms = added.fold(now.0.saturating_sub(growth.noticed.0), u64::max);
    let Some(settled_ms) = age_ms.checked_sub(IN_FLIGHT_MS) else { return false };
    // An age of 0 means that it could not be looked up.
    lags.range(..Partition(growth.from))
        .all(|(_, lag)| lag.events == 0 || (1..settled_ms).contains(&lag.oldest_ms))
}

#[cfg(test)]
mod tests {
    use meridian_types::{RegionId, StreamId};

    use super::*;

    #[test]
    fn a_growth_waits_for_the_mirrors_of_reachable_regions_only() {
        let origin = Origin::first(RegionId(2));
        let ends =
            |end| Ends::from([(Lane { stream: StreamId(1), partition: Partition(0), origin }, Offset(end))]);
        let (growth, awaited) = (Growth { from: 1, noticed: Timestamp(0) }, &mut Ends::new());
        assert!(!is_mirrored(growth, &ends(3), &ends(5), awaited));
        assert!(is_mirrored(growth, &ends(3), &Ends::new(), awaited), "the region is down");
        assert!(is_mirrored(growth, &ends(5), &ends(9), awaited), "later events do not count");
    }

    #[test]
    fn a_growth_is_passed_once_no_older_event_is_uncommitted() {
        let lag = |events, oldest_ms| v1::GroupLag { events, oldest_ms, ..v1::GroupLag::default() };
        let growth = Growth { from: 1, noticed: Timestamp(100_000) };
        let passed = |old, added, now| {
            is_past(growth, &BTreeMap::from([(Partition(0), old), (Partition(1), added)]), Timestamp(now))
        };
        assert!(!passed(lag(0, 0), lag(0, 0), 101_000), "publishes may be under way");
        assert!(passed(lag(0, 0), lag(0, 0), 103_000));
        assert!(!passed(lag(5, 11_000), lag(0, 0), 110_000));
        assert!(passed(lag(5, 1_000), lag(0, 0), 110_000));
        assert!(!passed(lag(5, 0), lag(0, 0), 110_000), "the age is unknown");
        assert!(passed(lag(5, 11_000), lag(9, 60_000), 100_000), "it grew long before it was noticed");
    }
}
