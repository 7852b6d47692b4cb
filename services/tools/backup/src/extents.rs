//! The offset range that a backup has of each lane, and comparisons with other backups and regions.

use std::collections::BTreeMap;

use meridian_sdk::v1;
use meridian_types::{Cursor, Lane, Offset};

use crate::manifest::{LaneEntry, StreamEntry};
use crate::pack::{Lack, LaneName, Reached};

/// The half-open offset range of each lane.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Extents(BTreeMap<LaneName, (Offset, Offset)>);

impl FromIterator<(LaneName, (Offset, Offset))> for Extents {
    fn from_iter<I: IntoIterator<Item = (LaneName, (Offset, Offset))>>(lanes: I) -> Self {
        Self(lanes.into_iter().collect())
    }
}

impl Extents {
    /// Returns the ranges that a backup has of a stream.
    pub fn of(entry: &StreamEntry) -> Self {
        entry.lanes.iter().map(|of| (of.lane, (first_of(of, &entry.lacking), of.reached.next))).collect()
    }

    /// Counts the offsets that are not in `others`, which is an upper bound on the number of events.
    pub fn beyond(&self, others: &Self) -> u64 {
        let beyond = self.0.iter().map(|(lane, (first, next))| {
            let (from, to) = others.0.get(lane).copied().unwrap_or((*next, *next));
            let before = from.0.min(next.0).saturating_sub(first.0);
            before + next.0.saturating_sub(to.0.max(first.0))
        });
        beyond.sum()
    }

    /// Returns whether every lane starts at offset 0, so that no region can have older events. `end` is the end of each
    /// lane.
    pub fn are_from_the_start(&self, end: &Cursor) -> bool {
        end.lanes().all(|(lane, next)| self.first(lane).unwrap_or(next) == Offset::ZERO)
    }

    /// Counts the events that a region retains before these ranges. `end` stands in for the start of lanes that have no
    /// range here.
    pub fn kept_before(&self, end: &Cursor, kept: &[v1::KeptLane]) -> u64 {
        let before = kept.iter().filter_map(|kept| {
            let lane = Lane::try_from(kept.lane.as_ref()?).ok()?;
            let first = self.first(lane).unwrap_or_else(|| end.next(lane.origin, lane.partition));
            // Events that are about to be deleted do not count.
            Some(first.0.min(kept.next).saturating_sub(kept.kept_from))
        });
        before.sum()
    }

    fn first(&self, lane: Lane) -> Option<Offset> {
        self.0.get(&LaneName::from(lane)).map(|(first, _)| *first)
    }
}

/// The lowest offset from which each lane was read while copying a stream.
#[derive(Debug, Default)]
pub(crate) struct Beginnings(BTreeMap<LaneName, Offset>);

impl Beginnings {
    /// Returns the lane starts of an earlier backup.
    pub fn of(entry: &StreamEntry) -> Self {
        Self(entry.lanes.iter().map(|of| (of.lane, first_of(of, &entry.lacking))).collect())
    }

    /// Records that a lane was read from `from`, unless an earlier start is known.
    pub fn note(&mut self, lane: LaneName, from: Offset) {
        let first = self.0.entry(lane).or_insert(from);
        *first = from.min(*first);
    }

    /// Returns the start of a lane in the backup, after any leading gaps.
    pub fn first(&self, lane: LaneName, lacking: &[Lack]) -> Option<Offset> {
        let behind = |at: Offset, lack: &Lack| if lack.first <= at { at.max(lack.next) } else { at };
        Some(lacking.iter().filter(|lack| lack.lane == lane).fold(*self.0.get(&lane)?, behind))
    }
}

fn first_of(entry: &LaneEntry, lacking: &[Lack]) -> Offset {
    entry.first.unwrap_or_else(|| first(entry.lane, entry.reached, lacking))
}

/// Infers a lane's start from its end, its event count and its gaps, assuming that it has no transactions.
fn first(lane: LaneName, reached: Reached, lacking: &[Lack]) -> Offset {
    let (mut at, mut left) = (reached.next.0, reached.events);
    for lack in lacking.iter().rev().filter(|lack| lack.lane == lane) {
        let run = at.saturating_sub(lack.next.0);
        if run >= left {
            break;
        }
        (at, left) = (lack.first.0, left - run);
    }
    Offset(at.saturating_sub(left))
}

#[cfg(test)]
mod tests {
    use meridian_types::{Incarnation, Partition, RegionId, StreamId};

    use super::*;

    fn lane(partition: u32) -> LaneName {
        LaneName { partition: Partition(partition), region: RegionId(1), incarnation: Incarnation(1) }
    }

    fn extents(lanes: &[(u32, u64, u64)]) -> Extents {
        lanes.iter().map(|(of, first, next)| (lane(*of), (Offset(*first), Offset(*next)))).collect()
    }

    #[test]
    fn a_lane_begins_behind_what_it_never_had() {
        let lack = |first, next| {
            let (first, next) = (Offset(first), Offset(next));
            Lack { lane: lane(0), first, next, reason: "gone".into() }
        };
        let first = |next, events, lacking: &[Lack]| {
            first(lane(0), Reached { next: Offset(next), events }, lacking).0
        };
        assert_eq!(first(100, 100, &[]), 0);
        assert_eq!(first(100, 40, &[]), 60);
        assert_eq!(first(102, 2, &[lack(0, 100)]), 100);
        assert_eq!(first(100, 90, &[lack(50, 60)]), 0);
        assert_eq!(first(110, 2, &[lack(0, 100), lack(102, 110)]), 100);
        assert_eq!(first(100, 0, &[lack(0, 100)]), 100);
        let other = Lack { lane: lane(1), ..lack(50, 60) };
        assert_eq!(first(100, 90, &[other]), 10);
    }

    #[test]
    fn a_lane_begins_where_it_was_first_read_or_behind_what_was_gone_there() {
        let lack = |of, first, next| Lack {
            lane: lane(of),
            first: Offset(first),
            next: Offset(next),
            reason: "gone".into(),
        };
        let mut beginnings = Beginnings::default();
        for from in [7, 5, 60] {
            beginnings.note(lane(0), Offset(from));
        }
        assert_eq!(beginnings.first(lane(0), &[lack(1, 0, 9), lack(0, 50, 60)]), Some(Offset(5)));
        assert_eq!(
            beginnings.first(lane(0), &[lack(0, 5, 9), lack(0, 9, 20), lack(0, 50, 60)]),
            Some(Offset(20))
        );
        assert_eq!(beginnings.first(lane(1), &[]), None);
    }

    #[test]
    fn what_one_has_beyond_another_is_counted() {
        let beyond =
            |one: &[(u32, u64, u64)], other: &[(u32, u64, u64)]| extents(one).beyond(&extents(other));
        assert_eq!(beyond(&[(0, 0, 10)], &[(0, 0, 20)]), 0, "it has grown");
        assert_eq!(beyond(&[(0, 0, 10)], &[(0, 4, 20)]), 4, "it was copied anew");
        assert_eq!(beyond(&[(0, 0, 10)], &[(0, 30, 40)]), 10);
        assert_eq!(beyond(&[(0, 10, 20)], &[(0, 0, 15)]), 5);
        assert_eq!(beyond(&[(0, 0, 10), (1, 5, 8)], &[(0, 0, 10)]), 3);
    }

    #[test]
    fn another_region_may_keep_what_is_before() {
        let stream = StreamId(7);
        let mut end = Cursor::start(stream);
        for (partition, next) in [(0, 100), (1, 50), (2, 0)] {
            let lane = lane(partition);
            end.set(lane.origin(), lane.partition, Offset(next));
        }
        let kept = |partition: u32, kept_from, next| v1::KeptLane {
            lane: Some(lane(partition).of(stream).into()),
            kept_from,
            next,
            ..v1::KeptLane::default()
        };
        assert!(extents(&[(0, 0, 100), (1, 0, 50)]).are_from_the_start(&end));
        assert!(!extents(&[(0, 0, 100)]).are_from_the_start(&end), "nothing is left of the other one");
        let copied = extents(&[(0, 60, 100)]);
        assert_eq!(copied.kept_before(&end, &[kept(0, 60, 100)]), 0);
        assert_eq!(copied.kept_before(&end, &[kept(0, 20, 130), kept(1, 0, 50)]), 40 + 50);
        // These events have not been mirrored here yet, so they do not count.
        assert_eq!(copied.kept_before(&end, &[kept(1, 50, 70), kept(2, 0, 9)]), 0);
    }
}
