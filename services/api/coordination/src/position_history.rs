//! Keeps a group's transactional positions in step with a cut. The group's rows and the commit journal are in different
//! shards, so a mirror of either can be ahead of the other.

use meridian_types::{Lane, Offset, Partition, Timestamp};
use meridian_wire::v1::{CommitId, CommitPart, CommittedLane, PartitionCommit, PositionHistory};

use crate::group::Group;

/// Whether the numbers of the two commits are comparable.
fn is_same_series(one: &CommitId, other: &CommitId) -> bool {
    one.origin == other.origin && one.group_term == other.group_term && one.domain_term == other.domain_term
}

impl Group {
    /// Iterates over the partitions whose positions a transaction changed last.
    pub fn transactional_commits(&self) -> impl Iterator<Item = (Partition, CommitId)> {
        self.committed_positions.iter().filter_map(|(partition, positions)| {
            let history = positions.history.as_ref()?;
            Some((*partition, history.last.filter(|last| last.number > history.base_number)?))
        })
    }

    /// Applies the positions that belong to the group's term and that it lacks. Returns the changed partitions.
    pub fn apply_commits(&mut self, commits: &CommitPart, now: Timestamp) -> Vec<Partition> {
        let mut changed = Vec::new();
        for (&partition, PartitionCommit { id, lanes, .. }) in &commits.positions {
            let Some(id) = id.filter(|id| id.group_term == self.term) else { continue };
            let (stream, partition) = (self.start_cursor.stream, Partition(partition));
            let positions = self.committed_positions.entry(partition).or_default();
            let last = positions.history.as_ref().and_then(|history| history.last);
            let last_number = last.filter(|last| is_same_series(last, &id)).map_or(0, |last| last.number);
            if id.number <= last_number || last.is_some_and(|last| id.domain_term < last.domain_term) {
                continue;
            }
            let history = positions.history.get_or_insert_default();
            if last_number <= history.base_number {
                let base = positions.next_offsets.iter().map(|(&origin, next)| CommittedLane {
                    lane: Some(Lane { stream, partition, origin }.into()),
                    next: next.0,
                    note: positions.offset_metadata.get(&origin).cloned().unwrap_or_default(),
                    committed_ms: 0,
                });
                (history.base, history.base_number) = (base.collect(), last_number);
            }
            (history.last, positions.committed_at) = (Some(id), now);
            self.set_positions(partition, lanes);
            changed.push(partition);
        }
        changed
    }

    /// Undoes a partition's transactional commits that follow those in `kept`.
    pub fn undo_commits(&mut self, partition: Partition, kept: Option<&CommitPart>) {
        let Some(positions) = self.committed_positions.get_mut(&partition) else { return };
        let Some(PositionHistory { last: Some(last), base_number, base }) = &mut positions.history else {
            return;
        };
        let mut lanes = base.clone();
        match kept.and_then(|kept| kept.positions.get(&partition.0)) {
            Some(PartitionCommit { id: Some(id), lanes: kept, .. })
                if is_same_series(id, last) && id.number > *base_number =>
            {
                *last = *id;
                lanes.extend_from_slice(kept);
            }
            _ => positions.end_transactional_commits(),
        }
        positions.next_offsets.clear();
        self.offset_metadata_bytes -=
            std::mem::take(&mut positions.offset_metadata).values().map(String::len).sum::<usize>();
        self.set_positions(partition, &lanes);
    }

    fn set_positions(&mut self, partition: Partition, lanes: &[CommittedLane]) {
        let positions = self.committed_positions.entry(partition).or_default();
        for CommittedLane { lane, next, note, .. } in lanes {
            let Some(Ok(Lane { origin, .. })) = lane.as_ref().map(Lane::try_from) else { continue };
            self.offset_metadata_bytes += note.len();
            self.offset_metadata_bytes -= positions.set(origin, Offset(*next), note);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use meridian_types::{Cursor, Origin, RegionId, StreamId};

    use super::*;
    use crate::group::CommitRequest;

    const LANE: Lane =
        Lane { stream: StreamId(1), partition: Partition(0), origin: Origin::first(RegionId(1)) };

    /// Commit `number` moves the group to offset `10 * number`.
    fn commit(number: u64) -> CommitPart {
        let id = Some(CommitId { number, group_term: 1, ..CommitId::default() });
        let lane = CommittedLane {
            lane: Some(LANE.into()),
            next: 10 * number,
            note: "note".into(),
            committed_ms: 0,
        };
        CommitPart {
            positions: [(0, PartitionCommit { id, lanes: vec![lane], input_end: 0 })].into(),
            ..CommitPart::default()
        }
    }

    /// A step of 0 is an ordinary commit of offset 5, and 9 is a transaction that commits only that offset.
    fn group_after(steps: &[u64]) -> Group {
        let mut cursor = Cursor::start(LANE.stream);
        let mut group = Group::new(1, true, Timestamp(0), cursor.clone());
        cursor.set(LANE.origin, LANE.partition, Offset(5));
        let ordinary = CommitRequest {
            owned_partition_epochs: &[(LANE.partition, 0)],
            cursor: &cursor,
            offset_metadata: &BTreeMap::new(),
            allow_rewind: true,
        };
        for &step in steps {
            match step {
                0 => group.commit("", ordinary, 1, Timestamp(0)).1,
                9 => group.store_positions(ordinary, |_| true, Timestamp(0)),
                number => group.apply_commits(&commit(number), Timestamp(0)),
            };
        }
        group
    }

    fn offset(group: &Group) -> u64 {
        group.resume_cursor(|_| true).next(LANE.origin, LANE.partition).0
    }

    #[test]
    fn repeated_commit_changes_nothing() {
        assert_eq!(offset(&group_after(&[1, 2, 1])), 20);
        assert_eq!(offset(&group_after(&[1, 0, 1])), 5);
        let mut reset = group_after(&[1]);
        reset.reset_to(Cursor::start(LANE.stream));
        assert!(reset.apply_commits(&commit(2), Timestamp(0)).is_empty());
    }

    #[test]
    fn commit_of_an_earlier_domain_term_does_not_rewind_the_group() {
        let (mut group, mut later) = (group_after(&[1, 2]), commit(3));
        later.positions.get_mut(&0).unwrap().id.as_mut().unwrap().domain_term = 9;
        group.apply_commits(&later, Timestamp(0));
        assert!(group.apply_commits(&commit(1), Timestamp(0)).is_empty());
        group.undo_commits(LANE.partition, Some(&commit(1)));
        assert_eq!(offset(&group), 20);
    }

    #[test]
    fn undo_returns_to_the_last_kept_or_ordinary_commit() {
        for (steps, kept, expected) in [
            (&[1, 2, 3][..], Some(1), 10),
            (&[1, 2], None, 0),
            (&[1, 9], None, 0),
            (&[0, 1], None, 5),
            (&[1, 0, 2], Some(1), 5),
            (&[1, 0, 2, 3], Some(2), 20),
        ] {
            let mut group = group_after(steps);
            group.undo_commits(LANE.partition, kept.map(commit).as_ref());
            assert_eq!(offset(&group), expected, "{steps:?}");
            assert!(group.transactional_commits().all(|(_, id)| Some(id.number) == kept));
            assert_eq!(group.offset_metadata_bytes, if expected < 10 { 0 } else { 4 });
        }
    }
}
