//! Tracks which offsets of each lane a backup contains, to count the events that it lacks compared with another backup
//! or a region.

use std::collections::BTreeMap;

use meridian_sdk::v1;
use meridian_types::{Cursor, Lane, Offset};

use crate::manifest::{LaneEntry, StreamEntry};
use crate::pack::{LaneGap, LaneKey, LanePosition};

/// The half-open offset range of each lane.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LaneRanges(BTreeMap<LaneKey, (Offset, Offset)>);

impl FromIterator<(LaneKey, (Offset, Offset))> for LaneRanges {
    fn from_iter<I: IntoIterator<Item = (LaneKey, (Offset, Offset))>>(lanes: I) -> Self {
        Self(lanes.into_iter().collect())
    }
}

impl LaneRanges {
    /// Returns the ranges that a backup has of a stream.
    pub fn from_entry(entry: &StreamEntry) -> Self {
        entry
            .lanes
            .iter()
            .map(|lane_entry| {
                (
                    lane_entry.lane,
                    (lane_start_offset(lane_entry, &entry.gaps), lane_entry.end_position.next_offset),
                )
            })
            .collect()
    }

    /// Counts the offsets in these ranges that `others` does not cover. The result is an upper bound on the number of
    /// missing events.
    pub fn count_offsets_not_in(&self, others: &Self) -> u64 {
        let missing_offsets = self.0.iter().map(|(lane, (first, next))| {
            let (from, to) = others.0.get(lane).copied().unwrap_or((*next, *next));
            let count_before_other_range = from.min(*next).count_since(*first);
            count_before_other_range + next.count_since(to.max(*first))
        });
        missing_offsets.sum()
    }

    /// Returns whether every lane starts at offset 0, so that no region can have older events. For a lane without a
    /// range, its offset in `end` counts as the start.
    pub fn all_start_at_zero(&self, end: &Cursor) -> bool {
        end.lanes().all(|(lane, next)| self.start(lane).unwrap_or(next) == Offset::ZERO)
    }

    /// Counts the events that a region still retains and that are older than these ranges. For a lane without a range,
    /// counts the retained events before the lane's offset in `end`. The region does not have the events of its `gaps`.
    pub fn count_older_retained_events(
        &self,
        end: &Cursor,
        retained: &[v1::KeptLane],
        gaps: &[v1::RegionGap],
    ) -> u64 {
        let older_event_counts = retained.iter().filter_map(|retained| {
            let lane = Lane::try_from(retained.lane.as_ref()?).ok()?;
            let start_offset = self.start(lane).unwrap_or_else(|| end.next(lane.origin, lane.partition));
            // Count only the events that are still retained, not those that are about to be deleted.
            let (first, next) = (Offset(retained.kept_from), start_offset.min(Offset(retained.next)));
            let lane_gaps = gaps.iter().filter(|gap| gap.lane == retained.lane);
            let missing =
                lane_gaps.map(|gap| next.min(Offset(gap.next)).count_since(first.max(Offset(gap.first))));
            Some(next.count_since(first).saturating_sub(missing.sum()))
        });
        older_event_counts.sum()
    }

    fn start(&self, lane: Lane) -> Option<Offset> {
        self.0.get(&LaneKey::from(lane)).map(|(first, _)| *first)
    }
}

/// The lowest offset from which each lane was read while copying a stream.
#[derive(Debug, Default)]
pub(crate) struct LaneStarts(BTreeMap<LaneKey, Offset>);

impl LaneStarts {
    /// Returns the start offset of each lane in `entry`, which describes a stream in an earlier backup.
    pub fn from_entry(entry: &StreamEntry) -> Self {
        Self(
            entry
                .lanes
                .iter()
                .map(|lane_entry| (lane_entry.lane, lane_start_offset(lane_entry, &entry.gaps)))
                .collect(),
        )
    }

    /// Records that a lane was read from `from`, unless an earlier start is known.
    pub fn record_start(&mut self, lane: LaneKey, from: Offset) {
        let first_offset = self.0.entry(lane).or_insert(from);
        *first_offset = from.min(*first_offset);
    }

    /// Returns the first offset of `lane` in the backup, skipping any gaps at the start of the lane.
    pub fn start_after_gaps(&self, lane: LaneKey, gaps: &[LaneGap]) -> Option<Offset> {
        let skip_gap = |offset: Offset, gap: &LaneGap| {
            if gap.first_offset <= offset { offset.max(gap.next_offset) } else { offset }
        };
        Some(gaps.iter().filter(|gap| gap.lane == lane).fold(*self.0.get(&lane)?, skip_gap))
    }
}

pub(crate) fn lane_start_offset(entry: &LaneEntry, gaps: &[LaneGap]) -> Offset {
    entry.first_offset.unwrap_or_else(|| infer_lane_start(entry.lane, entry.end_position, gaps))
}

/// Infers a lane's start from its end, its event count and its gaps, assuming that it has no transactions.
fn infer_lane_start(lane: LaneKey, position: LanePosition, gaps: &[LaneGap]) -> Offset {
    let (mut offset, mut remaining_events) = (position.next_offset.0, position.event_count);
    for gap in gaps.iter().rev().filter(|gap| gap.lane == lane) {
        let events_after_gap = offset.saturating_sub(gap.next_offset.0);
        if events_after_gap >= remaining_events {
            break;
        }
        (offset, remaining_events) = (gap.first_offset.0, remaining_events - events_after_gap);
    }
    Offset(offset.saturating_sub(remaining_events))
}

#[cfg(test)]
mod tests {
    use meridian_types::{Incarnation, Partition, RegionId, StreamId};

    use super::*;

    fn lane(partition: u32) -> LaneKey {
        LaneKey { partition: Partition(partition), region: RegionId(1), incarnation: Incarnation(1) }
    }

    fn lane_ranges(lanes: &[(u32, u64, u64)]) -> LaneRanges {
        lanes
            .iter()
            .map(|(partition, first, next)| (lane(*partition), (Offset(*first), Offset(*next))))
            .collect()
    }

    #[test]
    fn infers_lane_start_from_event_count_and_gaps() {
        let new_gap = |first, next| {
            let (first, next) = (Offset(first), Offset(next));
            LaneGap { lane: lane(0), first_offset: first, next_offset: next, reason: "gone".into() }
        };
        let inferred_start = |next, event_count, gaps: &[LaneGap]| {
            infer_lane_start(lane(0), LanePosition { next_offset: Offset(next), event_count }, gaps).0
        };
        assert_eq!(inferred_start(100, 100, &[]), 0);
        assert_eq!(inferred_start(100, 40, &[]), 60);
        assert_eq!(inferred_start(102, 2, &[new_gap(0, 100)]), 100);
        assert_eq!(inferred_start(100, 90, &[new_gap(50, 60)]), 0);
        assert_eq!(inferred_start(110, 2, &[new_gap(0, 100), new_gap(102, 110)]), 100);
        assert_eq!(inferred_start(100, 0, &[new_gap(0, 100)]), 100);
        let other_lane_gap = LaneGap { lane: lane(1), ..new_gap(50, 60) };
        assert_eq!(inferred_start(100, 90, &[other_lane_gap]), 10);
    }

    #[test]
    fn lane_starts_at_first_read_or_after_leading_gaps() {
        let new_gap = |partition, first, next| LaneGap {
            lane: lane(partition),
            first_offset: Offset(first),
            next_offset: Offset(next),
            reason: "gone".into(),
        };
        let mut starts = LaneStarts::default();
        for from in [7, 5, 60] {
            starts.record_start(lane(0), Offset(from));
        }
        assert_eq!(
            starts.start_after_gaps(lane(0), &[new_gap(1, 0, 9), new_gap(0, 50, 60)]),
            Some(Offset(5))
        );
        assert_eq!(
            starts.start_after_gaps(lane(0), &[new_gap(0, 5, 9), new_gap(0, 9, 20), new_gap(0, 50, 60)]),
            Some(Offset(20))
        );
        assert_eq!(starts.start_after_gaps(lane(1), &[]), None);
    }

    #[test]
    fn counts_offsets_missing_from_other_ranges() {
        let count_missing_offsets = |one: &[(u32, u64, u64)], other: &[(u32, u64, u64)]| {
            lane_ranges(one).count_offsets_not_in(&lane_ranges(other))
        };
        assert_eq!(count_missing_offsets(&[(0, 0, 10)], &[(0, 0, 20)]), 0, "the lane has grown");
        assert_eq!(count_missing_offsets(&[(0, 0, 10)], &[(0, 4, 20)]), 4, "the lane was copied again");
        assert_eq!(count_missing_offsets(&[(0, 0, 10)], &[(0, 30, 40)]), 10);
        assert_eq!(count_missing_offsets(&[(0, 10, 20)], &[(0, 0, 15)]), 5);
        assert_eq!(count_missing_offsets(&[(0, 0, 10), (1, 5, 8)], &[(0, 0, 10)]), 3);
    }

    #[test]
    fn counts_older_events_retained_in_other_region() {
        let stream = StreamId(7);
        let mut end_cursor = Cursor::start(stream);
        for (partition, next) in [(0, 100), (1, 50), (2, 0)] {
            let lane = lane(partition);
            end_cursor.set(lane.origin(), lane.partition, Offset(next));
        }
        let retained_lane = |partition: u32, kept_from, next| v1::KeptLane {
            lane: Some(lane(partition).to_lane(stream).into()),
            kept_from,
            next,
            ..v1::KeptLane::default()
        };
        assert!(lane_ranges(&[(0, 0, 100), (1, 0, 50)]).all_start_at_zero(&end_cursor));
        assert!(
            !lane_ranges(&[(0, 0, 100)]).all_start_at_zero(&end_cursor),
            "nothing is left of the other one"
        );
        let backed_up_ranges = lane_ranges(&[(0, 60, 100)]);
        assert_eq!(
            backed_up_ranges.count_older_retained_events(&end_cursor, &[retained_lane(0, 60, 100)], &[]),
            0
        );
        assert_eq!(
            backed_up_ranges.count_older_retained_events(
                &end_cursor,
                &[retained_lane(0, 20, 130), retained_lane(1, 0, 50)],
                &[]
            ),
            40 + 50
        );
        let gap = |partition, first, next| v1::RegionGap {
            lane: Some(lane(partition).to_lane(stream).into()),
            first,
            next,
            ..v1::RegionGap::default()
        };
        let gaps = [gap(0, 10, 25), gap(0, 50, 90), gap(1, 0, 50)];
        assert_eq!(
            backed_up_ranges.count_older_retained_events(&end_cursor, &[retained_lane(0, 20, 130)], &gaps),
            25
        );
        // Events after the backup's end cursor, which were mirrored too late for the backup, are not counted by
        // `count_older_retained_events`.
        assert_eq!(
            backed_up_ranges.count_older_retained_events(
                &end_cursor,
                &[retained_lane(1, 50, 70), retained_lane(2, 0, 9)],
                &[]
            ),
            0
        );
    }
}
