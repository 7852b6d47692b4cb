//! Converts the stored rows of a group into the state that a backup saves.

use meridian_storage::StateRow;
use meridian_types::{Cursor, Lane, Offset, Origin, Partition};
use meridian_wire::{Message as _, v1};
use v1::group_state_page::Part;

use crate::queue::schedule_page::decode_entries;
use crate::stored::GroupId;

/// Number of events covered by one `StoredSettled` row, which is a bitmap of settled (finished) events.
const EVENTS_PER_SETTLED_BITMAP: u64 = 4096;

fn offset_range(lane: Lane, first: u64, next: u64) -> v1::OffsetRange {
    v1::OffsetRange { lane: Some(lane.into()), first, next }
}

/// Returns the offset ranges before a group's start position.
pub fn offset_ranges_before_start(group: &v1::StoredGroup) -> Vec<v1::OffsetRange> {
    let Ok(start) = Cursor::from_bytes(&group.start) else { return Vec::new() };
    start.lanes().map(|(lane, next)| offset_range(lane, 0, next.0)).collect()
}

/// Adds to `state` the offset ranges that a consumer group has handled. `rows` are the stored records of its committed
/// offsets. A committed offset overrides the group's start position, even if the offset is lower. Events that were
/// deleted before the group started count as handled, so that the restored group does not report them as gaps.
pub fn add_committed_positions(
    state: &mut v1::GroupState,
    id: &GroupId,
    group: &v1::StoredGroup,
    rows: &[StateRow],
) {
    let mut cursor = Cursor::from_bytes(&group.first_retained).unwrap_or_else(|_| Cursor::start(id.stream));
    for (lane, next) in Cursor::from_bytes(&group.start).iter().flat_map(Cursor::lanes) {
        cursor.set(lane.origin, lane.partition, next);
    }
    for row in rows {
        let partition = row.key.last_chunk::<4>().map(|last| u32::from_be_bytes(*last));
        let stored_positions =
            v1::StoredPositions::decode(&row.value[..]).ok().filter(|row| row.term == group.term);
        let (Some(partition), Some(stored_positions)) = (partition, stored_positions) else { continue };
        state.committed_partitions.push(partition);
        for position in stored_positions.lanes {
            if let Ok(origin) = meridian_wire::parse_origin(position.origin.as_ref()) {
                cursor.set(origin, Partition(partition), Offset(position.next));
                if !position.note.is_empty() {
                    let lane = Lane { stream: id.stream, partition: Partition(partition), origin };
                    state.notes.push(v1::LaneNote { lane: Some(lane.into()), note: position.note });
                }
            }
        }
    }
    state.handled.extend(cursor.lanes().map(|(lane, next)| offset_range(lane, 0, next.0)));
}

/// Adds to `state` the settled (finished) and lost events that one of a queue's state rows records. Returns `None` if
/// the row was written in a term other than `term`.
pub fn add_settled_events(state: &mut v1::GroupState, id: &GroupId, term: u64, row: &StateRow) -> Option<()> {
    let stored_settled = v1::StoredSettled::decode(&row.value[..]).ok().filter(|row| row.term == term)?;
    let (partition, rest) =
        row.key.strip_prefix(&id.settled_rows_key_prefix()[..])?.split_first_chunk::<4>()?;
    let origin = Origin::from_u32(u32::from_be_bytes(*rest.first_chunk::<4>()?));
    let lane = Lane { stream: id.stream, partition: Partition(u32::from_be_bytes(*partition)), origin };
    let settled_bits =
        stored_settled.settled.iter().flat_map(|byte| (0..8).map(move |bit| (*byte >> bit) & 1 == 1));
    let mut settled_ranges = vec![offset_range(lane, 0, stored_settled.floor)];
    for (offset, _) in
        (stored_settled.chunk * EVENTS_PER_SETTLED_BITMAP..).zip(settled_bits).filter(|(_, is_set)| *is_set)
    {
        match settled_ranges.last_mut() {
            Some(last) if offset <= last.next => last.next = last.next.max(offset + 1),
            _ => settled_ranges.push(offset_range(lane, offset, offset + 1)),
        }
    }
    state.handled.extend(settled_ranges);
    let lost_ranges = stored_settled.losses.unwrap_or_default().ranges;
    state.lost.extend(lost_ranges.as_chunks().0.iter().map(|&[start, end]| offset_range(lane, start, end)));
    Some(())
}

/// Decodes the jobs that one row of a queue has for `part`. Returns `None` if the row is invalid or was written under another `term`
/// (ownership generation) of the group.
pub fn decode_queue_jobs(part: Part, term: u64, row: &StateRow) -> Option<Vec<v1::StoredJob>> {
    let page = v1::StoredJobs::decode(&row.value[..]).ok().filter(|row| row.term == term)?;
    if part != Part::Schedule {
        return Some(page.jobs.into_iter().filter(|job| part == Part::Jobs || job.scheduled).collect());
    }
    let v1::StoredSchedulePage { origin, partition, times, keys } = page.schedule?;
    let jobs = decode_entries(&times, &keys).map(|entry| v1::StoredJob {
        origin,
        partition,
        offset: entry.offset.0,
        state: v1::stored_job::State::Scheduled.into(),
        until_ms: entry.due_at.0,
        key: entry.key.map(|key| key.hash.get()),
        key_check: entry.key.map_or(0, |key| key.check),
        again: true,
        scheduled: true,
        ..v1::StoredJob::default()
    });
    Some(jobs.collect())
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use meridian_types::{RegionId, StreamId, TenantId, Timestamp};
    use v1::stored_job::State;

    use super::*;
    use crate::group::CurrentTime;
    use crate::queue::Queue;
    use crate::queue::jobs::EventPosition;
    use crate::queue_settings::QueueSettings;

    #[test]
    fn events_deleted_before_the_group_started_count_as_handled() {
        let id = GroupId { tenant: TenantId(1), name: "billing".into(), stream: StreamId(9) };
        let origin = Origin::first(RegionId(2));
        let lane = |partition| Lane { stream: id.stream, partition: Partition(partition), origin };
        let mut first_retained = Cursor::start(id.stream);
        first_retained.set(origin, Partition(0), Offset(3));
        first_retained.set(origin, Partition(1), Offset(4));
        let group =
            v1::StoredGroup { first_retained: first_retained.to_bytes().into(), ..Default::default() };
        let commit = v1::StoredPosition { origin: Some(origin.into()), next: 7, note: String::new() };
        let value = v1::StoredPositions { lanes: vec![commit], ..Default::default() }.encode_to_vec().into();
        let mut state = v1::GroupState::default();
        add_committed_positions(&mut state, &id, &group, &[StateRow { key: vec![0; 4].into(), value }]);
        assert_eq!(state.handled, [offset_range(lane(0), 0, 7), offset_range(lane(1), 0, 4)]);
        assert_eq!(state.committed_partitions, [0]);
    }

    #[test]
    fn export_matches_restored_state() {
        let id = GroupId { tenant: TenantId(1), name: "mails".into(), stream: StreamId(9) };
        let lane = Lane { stream: id.stream, partition: Partition(3), origin: Origin::first(RegionId(2)) };
        let mut queue = Queue::new(
            QueueSettings::from_message(&v1::QueueSettings::default()),
            1,
            Cursor::start(id.stream),
        );
        let now = CurrentTime { instant: Instant::now(), wall_time: Timestamp(50) };
        let new_job = |offset, state: State| {
            let job =
                v1::StoredJob { state: state.into(), tries: 2, reason: "no".into(), ..Default::default() };
            (EventPosition { lane, offset: Offset(offset) }, job)
        };
        let completed_ranges = [(lane, 0..5), (lane, 6..9), (lane, 9_000_000..9_000_004)];
        for _ in 0..2 {
            let unsettleable_count =
                queue.restore(&completed_ranges, &[new_job(5, State::Leased), new_job(7, State::Dying)], now);
            assert_eq!(unsettleable_count, 4);
        }
        let rows = queue.take_changed_rows(&id);
        let find_row = |prefix: Vec<u8>| rows.iter().find(|row| row.key.starts_with(&prefix)).unwrap();
        let mut state = v1::GroupState::default();
        assert_eq!(
            [1, 2].map(|term| add_settled_events(
                &mut state,
                &id,
                term,
                find_row(id.settled_rows_key_prefix())
            )),
            [Some(()), None]
        );
        assert_eq!(state.handled, [offset_range(lane, 0, 5), offset_range(lane, 6, 9)]);
        let jobs = decode_queue_jobs(Part::Jobs, 1, find_row(id.jobs_key_prefix())).unwrap();
        let jobs: Vec<_> = jobs.iter().map(|job| (job.offset, job.state(), job.tries, job.again)).collect();
        assert_eq!(jobs, [(5, State::Waiting, 2, false), (7, State::Dying, 2, true)]);
    }
}
