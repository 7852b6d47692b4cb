//! Computes a consumer group's position in a restored stream from its position in the backup.
//!
//! A restore merges all lanes of a partition into one, so handled and unhandled events may end up interleaved. The
//! group's new position is its first unhandled event, so that no event is skipped.

use std::collections::BTreeMap;
use std::ops::Range;

use meridian_sdk::v1;
use meridian_types::{Lane, Partition};

use crate::pack::LaneKey;

/// Sorted offset ranges that neither overlap nor touch.
type OffsetRanges = Vec<Range<u64>>;

/// Adds a range that starts at or after all earlier ones.
fn append_range(ranges: &mut OffsetRanges, range: Range<u64>) {
    match ranges.last_mut() {
        _ if range.is_empty() => {}
        Some(last) if range.start <= last.end => last.end = last.end.max(range.end),
        _ => ranges.push(range),
    }
}

/// Returns the ranges that overlap `bounds`, clipped to it.
fn clip_ranges(ranges: &[Range<u64>], bounds: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let Range { start, end } = bounds;
    let candidate_ranges = &ranges[ranges.partition_point(|range| range.end <= start)..];
    candidate_ranges
        .iter()
        .take_while(move |range| range.start < end)
        .map(move |range| range.start.max(start)..range.end.min(end))
}

fn lane_key(lane: &v1::Lane) -> Option<LaneKey> {
    Lane::try_from(lane).ok().map(LaneKey::from)
}

fn group_by_lane(ranges: &[v1::OffsetRange]) -> BTreeMap<LaneKey, OffsetRanges> {
    let to_tuple = |range: &v1::OffsetRange| Some((lane_key(range.lane.as_ref()?)?, range.first, range.next));
    let mut sorted_ranges: Vec<(LaneKey, u64, u64)> = ranges.iter().filter_map(to_tuple).collect();
    sorted_ranges.sort_unstable();
    let mut lanes: BTreeMap<LaneKey, OffsetRanges> = BTreeMap::new();
    for (lane, first, next) in sorted_ranges {
        append_range(lanes.entry(lane).or_default(), first..next);
    }
    lanes
}

fn lane_ranges(lanes: &BTreeMap<LaneKey, OffsetRanges>, lane: LaneKey) -> &[Range<u64>] {
    lanes.get(&lane).map_or(&[], Vec::as_slice)
}

/// Translates one group's progress in a backup to the restored stream. Restored events are numbered from 0 in each
/// partition.
#[derive(Default)]
pub(crate) struct GroupProgressTranslator {
    handled_ranges_in_backup: BTreeMap<LaneKey, OffsetRanges>,
    jobs_in_backup: BTreeMap<(LaneKey, u64), v1::StoredJob>,
    handled_ranges_after_restore: BTreeMap<Partition, OffsetRanges>,
    /// Unfinished jobs in restore order. Each job's `offset` is the index of its event among the restored events of its
    /// partition.
    pub restored_jobs: Vec<v1::StoredJob>,
}

impl GroupProgressTranslator {
    pub fn new(state: &v1::GroupState) -> Self {
        let (mut progress, lost_ranges) = (Self::default(), group_by_lane(&state.lost));
        // Treat the offsets of lost jobs as unhandled, so that their events are delivered after the restore if the
        // backup contains those events.
        for (lane, handled_ranges) in group_by_lane(&state.handled) {
            let (ranges, lost_ranges) =
                (progress.handled_ranges_in_backup.entry(lane).or_default(), lane_ranges(&lost_ranges, lane));
            for range in handled_ranges {
                let mut range_start = range.start;
                for gap in clip_ranges(lost_ranges, range.clone()) {
                    append_range(ranges, range_start..gap.start);
                    range_start = gap.end;
                }
                append_range(ranges, range_start..range.end);
            }
        }
        for job in &state.jobs {
            let lane = v1::Lane { stream_id: 1, partition: job.partition, origin: job.origin };
            let Some(lane) = lane_key(&lane) else { continue };
            let handled_ranges = lane_ranges(&progress.handled_ranges_in_backup, lane);
            if job.again == clip_ranges(handled_ranges, job.offset..job.offset + 1).next().is_some() {
                progress.jobs_in_backup.insert((lane, job.offset), job.clone());
            }
        }
        progress
    }

    /// Records a restored batch: the events at `offsets` of `lane` in the backup get consecutive numbers in the
    /// restored partition, starting at `first_event_number`.
    pub fn add_batch(&mut self, lane: LaneKey, offsets: Range<u64>, first_event_number: u64) {
        let to_event_number = |offset: u64| offset - offsets.start + first_event_number;
        for range in clip_ranges(lane_ranges(&self.handled_ranges_in_backup, lane), offsets.clone()) {
            append_range(
                self.handled_ranges_after_restore.entry(lane.partition).or_default(),
                to_event_number(range.start)..to_event_number(range.end),
            );
        }
        for (_, job) in self.jobs_in_backup.range((lane, offsets.start)..(lane, offsets.end)) {
            self.restored_jobs.push(v1::StoredJob { offset: to_event_number(job.offset), ..job.clone() });
        }
    }

    /// Counts the dead letters, redriven or not, whose events are not in the backup.
    pub fn orphaned_dead_letter_count(&self) -> usize {
        let saved_dead_letter_count = self.jobs_in_backup.values().filter(|job| job.again).count();
        saved_dead_letter_count.saturating_sub(self.restored_jobs.iter().filter(|job| job.again).count())
    }

    /// Returns the index of the first restored event in `partition` that the group has not handled.
    pub fn first_unhandled_index(&self, partition: Partition) -> u64 {
        let first_range = self.handled_ranges_after_restore.get(&partition).and_then(|ranges| ranges.first());
        first_range.filter(|range| range.start == 0).map_or(0, |range| range.end)
    }

    /// Returns the ranges of handled events that lie after their partition's position.
    pub fn handled_ranges_after_position(&self) -> impl Iterator<Item = (Partition, &Range<u64>)> {
        let handled_ranges = self
            .handled_ranges_after_restore
            .iter()
            .flat_map(|(partition, ranges)| ranges.iter().map(|range| (*partition, range)));
        handled_ranges.filter(|(_, range)| range.start > 0)
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Incarnation, RegionId, StreamId};

    use super::*;

    fn lane(region: u16) -> LaneKey {
        LaneKey { partition: Partition(0), region: RegionId(region), incarnation: Incarnation(1) }
    }

    #[test]
    fn progress_follows_events_into_the_merged_lane() {
        let new_offset_range = |region, first, next| v1::OffsetRange {
            lane: Some(lane(region).to_lane(StreamId(7)).into()),
            first,
            next,
        };
        let new_job = |region, offset, again| v1::StoredJob {
            origin: Some(lane(region).origin().into()),
            offset,
            again,
            ..Default::default()
        };
        let mut progress = GroupProgressTranslator::new(&v1::GroupState {
            handled: vec![
                new_offset_range(1, 0, 999),
                new_offset_range(2, 3, 5),
                new_offset_range(2, 0, 2),
                new_offset_range(1, 0, 5),
            ],
            lost: vec![new_offset_range(2, 4, 5)],
            // An open job, a dead letter, two outdated entries, and the dead letter of a trimmed event.
            jobs: vec![
                new_job(2, 2, false),
                new_job(1, 111, true),
                new_job(1, 100, false),
                new_job(2, 4, true),
                new_job(1, 7, true),
            ],
            ..Default::default()
        });
        // The first lane was trimmed, and has a transaction marker at offset 109.
        for (region, offsets, number) in [(1, 100..109, 0), (2, 0..5, 9), (1, 110..113, 14)] {
            progress.add_batch(lane(region), offsets, number);
        }
        assert_eq!([0, 1].map(|partition| progress.first_unhandled_index(Partition(partition))), [11, 0]);
        let handled_ranges_ahead: Vec<_> =
            progress.handled_ranges_after_position().map(|(_, range)| range.clone()).collect();
        assert_eq!(handled_ranges_ahead, [12..13, 14..17]);
        assert_eq!(progress.restored_jobs.iter().map(|job| job.offset).collect::<Vec<_>>(), [11, 15]);
        assert_eq!(progress.orphaned_dead_letter_count(), 1);
    }
}
