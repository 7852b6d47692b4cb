//! Decides which rows survive when a shard's stored group state is compacted.
//!
//! Rows must be added in key order. A live group retains all its rows, and rows that this release cannot parse are
//! retained too.

use std::collections::BTreeSet;

use meridian_storage::KeptRow;
use meridian_types::StreamId;

use super::stored::{GROUP, GroupId, read_group};

/// Minimum number of obsolete rows for a compaction, which rewrites all retained rows.
const WORTH: usize = 1000;
/// A compaction also requires that at least one in this many rows is obsolete.
const PART: usize = 3;

/// The live groups, tombstones and row counts found by a scan of all rows.
#[derive(Debug, Default)]
pub struct Census {
    there: BTreeSet<GroupId>,
    deleted: BTreeSet<GroupId>,
    rows: usize,
    stay: usize,
}

impl Census {
    /// Counts the next row.
    pub fn add(&mut self, row: &KeptRow, is_gone: impl Fn(StreamId) -> bool) {
        self.rows += 1;
        // A group's main row sorts before its other rows.
        if let Some((GROUP, id)) = GroupId::of_row(&row.key)
            && !is_gone(id.stream)
        {
            let is_deleted = read_group(&row.value).is_some_and(|group| group.deleted);
            let groups = if is_deleted { &mut self.deleted } else { &mut self.there };
            groups.insert(id);
        }
        self.stay += usize::from(self.stays(row));
    }

    /// Returns the groups that have a tombstone.
    pub fn deleted(&self) -> Vec<GroupId> {
        self.deleted.iter().cloned().collect()
    }

    /// Marks a group's tombstone as obsolete. Call it once no other log has the group.
    pub fn forget(&mut self, id: &GroupId) {
        self.stay -= usize::from(self.deleted.remove(id));
    }

    /// Whether enough rows are obsolete to justify rewriting the rest.
    pub fn is_worth_it(&self) -> bool {
        let goes = self.rows - self.stay;
        goes >= WORTH && goes * PART >= self.rows
    }

    /// Whether a row survives compaction. Rows written after the scan started always survive, whatever this returns.
    pub fn stays(&self, row: &KeptRow) -> bool {
        if row.value.is_empty() || row.forgets().is_some() {
            return false;
        }
        match GroupId::of_row(&row.key) {
            Some((kind, id)) => self.there.contains(&id) || (kind == GROUP && self.deleted.contains(&id)),
            None => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Cursor, Partition, Seq, TenantId, Timestamp};

    use super::super::group::{Group, Positions};
    use super::super::stored::deleted;
    use super::*;

    const GONE: StreamId = StreamId(9);

    fn id(name: &str, stream: StreamId) -> GroupId {
        GroupId { tenant: TenantId(1), name: name.into(), stream }
    }

    fn rows_of(id: &GroupId) -> Vec<KeptRow> {
        let mut group = Group::new(1, false, Timestamp(1), Cursor::start(id.stream));
        group.positions.insert(Partition(0), Positions::default());
        vec![group.row(id), group.positions_row(id, Partition(0)).unwrap()]
    }

    fn census(rows: &mut [KeptRow]) -> Census {
        rows.sort();
        let mut census = Census::default();
        rows.iter().for_each(|row| census.add(row, |stream| stream == GONE));
        census
    }

    #[test]
    fn groups_that_are_there_stay_and_deletions_as_long_as_they_must_be_known() {
        let [there, gone, known, forgotten] =
            [("a", StreamId(1)), ("b", GONE), ("c", StreamId(1)), ("d", StreamId(1))].map(|(n, s)| id(n, s));
        let later = KeptRow { key: vec![200, 1].into(), value: vec![1].into() };
        let mut stay = [rows_of(&there), vec![deleted(&known, 1, true), later]].concat();
        let positions = |id: &GroupId| rows_of(id).remove(1);
        let key = [&there.positions_key()[..], &[0, 0, 0, 1]].concat();
        let emptied = KeptRow { key: key.into(), value: Default::default() };
        let go = [
            rows_of(&gone),
            vec![positions(&known), deleted(&forgotten, 1, true), positions(&forgotten), emptied],
            vec![deleted(&id("e", GONE), 1, false), KeptRow::forget(Seq(7))],
        ]
        .concat();
        let mut rows = [&stay[..], &go].concat();
        let mut census = census(&mut rows);
        assert_eq!(census.deleted(), [known, forgotten.clone()]);
        census.forget(&forgotten);
        rows.retain(|row| census.stays(row));
        stay.sort();
        assert_eq!(rows, stay);
        assert_eq!((census.rows, census.stay), (stay.len() + go.len(), stay.len()));
    }

    #[test]
    fn what_stays_is_written_again_only_for_much_that_goes() {
        let is_worth_it = |there: usize, gone: usize| {
            let there = (0..there).map(|no| id(&format!("there-{no}"), StreamId(1)));
            let gone = (0..gone).map(|no| id(&format!("gone-{no}"), GONE));
            let mut rows: Vec<KeptRow> = there.chain(gone).flat_map(|id| rows_of(&id)).collect();
            census(&mut rows).is_worth_it()
        };
        assert!(!is_worth_it(0, 499));
        assert!(is_worth_it(0, 500));
        assert!(is_worth_it(1000, 500));
        assert!(!is_worth_it(1001, 500));
    }
}
