//! Computes a consumer group's position in a restored stream from its position in the backup.
//!
//! A merging restore joins all lanes of a partition, so handled and unhandled events may end up interleaved. The
//! group's new position is its first unhandled event, so that no event is skipped.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use meridian_sdk::v1;
use meridian_types::{Cursor, Lane, Offset, Partition, StreamId};

use crate::dead_letters::{ExactStream, SavedPosition};
use crate::manifest::StreamEntry;
use crate::pack::LaneKey;

/// The number of offsets after its oldest unfinished event that a queue can mark as completed.
const MAX_COMPLETED_RANGE_LENGTH: u64 = 1 << 20;

/// A group's state in the restored stream.
pub(crate) struct RestoredProgress {
    pub position: Cursor,
    /// The part of `position` that a consumer group has committed.
    pub committed: Cursor,
    pub notes: Vec<v1::LaneNote>,
    /// The handled events after `position`.
    pub handled: Vec<v1::OffsetRange>,
    /// The number of handled events that are too far ahead to be in `handled`.
    pub omitted_handled_count: u64,
    pub jobs: Vec<v1::StoredJob>,
    pub letters: Option<v1::RestoredLetters>,
    pub orphaned_dead_letter_count: usize,
    /// The orphaned dead letters that have a position in the restored stream, by their position in the backup.
    pub jobs_without_events: BTreeMap<SavedPosition, v1::StoredJob>,
}

impl RestoredProgress {
    pub fn new(stream: StreamId) -> Self {
        Self {
            position: Cursor::start(stream),
            committed: Cursor::start(stream),
            notes: Vec::new(),
            handled: Vec::new(),
            omitted_handled_count: 0,
            jobs: Vec::new(),
            letters: None,
            orphaned_dead_letter_count: 0,
            jobs_without_events: BTreeMap::new(),
        }
    }
}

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

/// Whether a job is a dead letter, or was redriven from one.
fn is_dead_letter(job: &v1::StoredJob) -> bool {
    job.again && !job.scheduled
}

fn lane_key(lane: &v1::Lane) -> Option<LaneKey> {
    Lane::try_from(lane).ok().map(LaneKey::from)
}

/// Returns the offsets that the backup has of a lane.
fn saved_offsets(stream: ExactStream<'_>, lane: LaneKey) -> Range<u64> {
    let saved = stream.entry.lanes.iter().find(|saved| saved.lane == lane);
    saved.map_or(0..0, |saved| saved.first_offset.map_or(0, |first| first.0)..stream.entry.cut_end(lane).0)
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

/// Counts the offsets that a queue has not finished, and for which the backup has no event. The count is an upper bound
/// on the missing jobs, because a backup does not tell compacted events from transaction markers and aborted events.
pub(crate) struct MissingJobCounter {
    handled_ranges: BTreeMap<LaneKey, OffsetRanges>,
    pub count: u64,
}

impl MissingJobCounter {
    /// Every unfinished offset counts as missing until [`Self::add_batch`] covers it.
    pub fn new(state: &v1::GroupState, entry: &StreamEntry) -> Self {
        let empty = Self { handled_ranges: group_by_lane(&state.handled), count: 0 };
        let lanes = entry.lanes.iter().map(|saved| saved.lane);
        let count = lanes.map(|lane| empty.unfinished_count(lane, 0..entry.cut_end(lane).0)).sum();
        Self { count, ..empty }
    }

    pub fn add_batch(&mut self, lane: LaneKey, offsets: Range<u64>) {
        self.count = self.count.saturating_sub(self.unfinished_count(lane, offsets));
    }

    fn unfinished_count(&self, lane: LaneKey, offsets: Range<u64>) -> u64 {
        let total = offsets.end - offsets.start;
        let handled = clip_ranges(lane_ranges(&self.handled_ranges, lane), offsets);
        total - handled.map(|range| range.end - range.start).sum::<u64>()
    }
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

    /// Like [`Self::new`], but lost events that precede the backup stay handled, so that the position does not go back.
    pub fn for_exact_restore(state: &v1::GroupState, stream: ExactStream<'_>) -> Self {
        let mut state = state.clone();
        for range in &mut state.lost {
            if let Some(lane) = range.lane.as_ref().and_then(lane_key) {
                range.first = range.first.max(saved_offsets(stream, lane).start);
            }
        }
        Self::new(&state)
    }

    /// Returns the events whose dead letters were not redriven.
    pub fn dead_events(&self) -> BTreeSet<SavedPosition> {
        let jobs = self.jobs_in_backup.iter().filter(|(_, job)| job.state() == v1::stored_job::State::Dying);
        jobs.filter(|(_, job)| is_dead_letter(job)).map(|(position, _)| *position).collect()
    }

    /// Returns the progress in a stream that has kept its offsets. The events `with_letters` need no jobs.
    pub fn to_exact_progress(
        &self,
        state: &v1::GroupState,
        stream: ExactStream<'_>,
        with_letters: &BTreeSet<SavedPosition>,
    ) -> RestoredProgress {
        let mut progress = RestoredProgress::new(stream.id);
        let target_lane = |key: LaneKey| {
            stream.plan.target_lane(stream.id, key).filter(|_| key.partition.0 < stream.entry.partitions)
        };
        for (&key, ranges) in &self.handled_ranges_in_backup {
            let Some(lane) = target_lane(key) else { continue };
            let mut position = Offset::ZERO;
            // A group of another region can be ahead of the backup.
            for Range { start: first, end } in clip_ranges(ranges, 0..saved_offsets(stream, key).end) {
                if first == 0 {
                    position = Offset(end);
                } else {
                    let next = end.min(first + MAX_COMPLETED_RANGE_LENGTH);
                    progress.handled.push(v1::OffsetRange { lane: Some(lane.into()), first, next });
                    progress.omitted_handled_count += Offset(end).count_since(Offset(next));
                }
            }
            progress.position.set(lane.origin, lane.partition, position);
            if state.committed_partitions.contains(&lane.partition.0) {
                progress.committed.set(lane.origin, lane.partition, position);
            }
        }
        for note in &state.notes {
            if let Some(lane) = note.lane.as_ref().and_then(lane_key).and_then(target_lane) {
                progress.notes.push(v1::LaneNote { lane: Some(lane.into()), note: note.note.clone() });
            }
        }
        for (&(key, offset), job) in
            self.jobs_in_backup.iter().filter(|(event, _)| !with_letters.contains(*event))
        {
            let saved = saved_offsets(stream, key);
            let Some(lane) = target_lane(key).filter(|_| offset < saved.end) else {
                progress.orphaned_dead_letter_count += usize::from(is_dead_letter(job));
                continue;
            };
            let job = v1::StoredJob { origin: Some(lane.origin.into()), ..job.clone() };
            let mut gaps = stream.entry.gaps.iter().filter(|gap| gap.lane == key);
            let is_in_gap = gaps.any(|gap| (gap.first_offset.0..gap.next_offset.0).contains(&offset));
            if is_dead_letter(&job) && (offset < saved.start || is_in_gap) {
                progress.orphaned_dead_letter_count += 1;
                progress.jobs_without_events.insert((key, offset), job);
            } else if offset >= saved.start || job.scheduled {
                progress.jobs.push(job);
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
        let saved_dead_letter_count = self.jobs_in_backup.values().filter(|job| is_dead_letter(job)).count();
        saved_dead_letter_count
            .saturating_sub(self.restored_jobs.iter().filter(|job| is_dead_letter(job)).count())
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
    use meridian_types::{Incarnation, RegionId};

    use super::*;
    use crate::exact_restore::ExactRestore;
    use crate::manifest::LaneEntry;
    use crate::pack::LanePosition;

    fn lane(region: u16) -> LaneKey {
        LaneKey { partition: Partition(0), region: RegionId(region), incarnation: Incarnation(1) }
    }

    #[test]
    fn exact_progress_keeps_offsets_up_to_the_end_of_the_backup() {
        let (old, new) = (lane(1).to_lane(StreamId(7)), lane(2).to_lane(StreamId(9)));
        let end_position = LanePosition { next_offset: Offset(30), event_count: 20 };
        let lanes = vec![LaneEntry { lane: lane(1), end_position, first_offset: Some(Offset(10)) }];
        let entry = StreamEntry { partitions: 1, lanes, ..Default::default() };
        let plan = ExactRestore { origins: [(old.origin, new.origin)].into(), ..Default::default() };
        let stream = ExactStream { id: new.stream, entry: &entry, plan: &plan };
        let range = |lane: Lane, first, next| v1::OffsetRange { lane: Some(lane.into()), first, next };
        let note = |lane: Lane| v1::LaneNote { lane: Some(lane.into()), note: "checkpoint".into() };
        let redriven_job = |offset| v1::StoredJob {
            origin: Some(old.origin.into()),
            offset,
            again: true,
            ..Default::default()
        };
        let state = v1::GroupState {
            handled: vec![range(old, 0, 15), range(old, 20, 99)],
            lost: vec![range(old, 2, 10)],
            committed_partitions: vec![0],
            notes: vec![note(old)],
            jobs: [7, 12, 40].map(redriven_job).to_vec(),
            ..Default::default()
        };
        let progress = GroupProgressTranslator::for_exact_restore(&state, stream).to_exact_progress(
            &state,
            stream,
            &BTreeSet::new(),
        );
        assert_eq!(Vec::from_iter(progress.committed.lanes()), [(new, Offset(15))]);
        assert_eq!(Vec::from_iter(progress.jobs_without_events.keys()), [&(lane(1), 7)]);
        assert_eq!((progress.jobs.len(), progress.orphaned_dead_letter_count), (1, 2));
        assert_eq!((progress.handled, progress.notes), (vec![range(new, 20, 30)], vec![note(new)]));
    }

    #[test]
    fn only_unfinished_offsets_without_events_are_missing_jobs() {
        let end_position = LanePosition { next_offset: Offset(30), event_count: 13 };
        let lanes = vec![LaneEntry { lane: lane(1), end_position, first_offset: Some(Offset::ZERO) }];
        let entry = StreamEntry { partitions: 1, lanes, ..Default::default() };
        let missing_count = |handled: &[(u64, u64)]| {
            let saved_lane = Some(lane(1).to_lane(StreamId(7)).into());
            let handled =
                handled.iter().map(|&(first, next)| v1::OffsetRange { lane: saved_lane, first, next });
            let state = v1::GroupState { handled: handled.collect(), ..Default::default() };
            let mut counter = MissingJobCounter::new(&state, &entry);
            counter.add_batch(lane(1), 5..10);
            counter.add_batch(lane(1), 20..28);
            counter.count
        };
        assert_eq!(missing_count(&[]), 17);
        assert_eq!(missing_count(&[(0, 7), (12, 15)]), 9);
        assert_eq!(missing_count(&[(0, 99)]), 0);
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
