//! Decides which state rows (key-value records of groups) survive when a shard's log is compacted.
//!
//! Rows must be added in key order. A live group retains all its rows, and rows that this release cannot parse are
//! retained too.

use std::collections::{BTreeMap, BTreeSet};

use meridian_storage::StateRow;
use meridian_storage::partition_barrier::{BarrierRowKind, parse_barrier_key};
use meridian_types::{Partition, StreamId};

use super::content_key::stream_of_key_row;
use super::domain_terms::stored_domain_term;
use super::stored::{GroupId, ROW_KIND_GROUP, decode_group};

/// Compaction rewrites all retained rows, so it runs to save space only if at least this many rows are obsolete.
const MIN_OBSOLETE_ROWS_TO_COMPACT: usize = 1000;
/// It also needs at least `1 / MAX_TOTAL_TO_OBSOLETE_ROW_RATIO` of the stored state rows to be obsolete.
const MAX_TOTAL_TO_OBSOLETE_ROW_RATIO: usize = 3;

/// The live groups, tombstones and row counts found by a scan of all rows.
#[derive(Debug, Default)]
pub struct CompactionPlan {
    live_groups: BTreeSet<GroupId>,
    deleted_groups: BTreeSet<GroupId>,
    /// The deleted streams whose groups' settings a new stream of the same name would inherit.
    inheritable_streams: BTreeSet<StreamId>,
    /// Whether rows of a deleted group, or of a deleted stream's group, remain to be erased.
    has_rows_to_erase: bool,
    /// The deleted streams that have seals or partition barriers.
    deleted_streams: BTreeSet<StreamId>,
    streams_with_keys: BTreeSet<StreamId>,
    streams_with_dropped_keys: BTreeSet<StreamId>,
    /// The stream and stored partition of each discarded copy that has rows.
    discarded_copies: BTreeSet<(StreamId, u32)>,
    /// Each stream's highest copy fence, which implies the others.
    last_copy_fences: BTreeMap<StreamId, u32>,
    total_rows: usize,
    retained_rows: usize,
}

impl CompactionPlan {
    /// Returns an empty plan that retains the main rows of the groups of `inheritable_streams`.
    pub fn new(inheritable_streams: BTreeSet<StreamId>) -> Self {
        Self { inheritable_streams, ..Self::default() }
    }

    /// Adds the next scanned row to the plan. Rows must come in key order.
    pub fn add_row(&mut self, row: &StateRow, is_stream_deleted: impl Fn(StreamId) -> bool) {
        self.total_rows += 1;
        // A group's main row sorts before its other rows.
        let group = GroupId::parse_row_key(&row.key);
        if let Some((ROW_KIND_GROUP, id)) = group.clone()
            && !is_stream_deleted(id.stream)
        {
            // A failover domain's tombstone is retained like a live group, because the group can still arrive from an old home.
            let is_deleted = decode_group(&row.value)
                .is_some_and(|group| group.deleted && stored_domain_term(&group) == 0);
            let groups = if is_deleted { &mut self.deleted_groups } else { &mut self.live_groups };
            groups.insert(id);
        }
        if let Some((stream, _)) = parse_barrier_key(&row.key)
            && is_stream_deleted(stream)
        {
            self.deleted_streams.insert(stream);
        }
        self.streams_with_keys.extend(stream_of_key_row(&row.key));
        let is_retained = self.retains(row);
        self.retained_rows += usize::from(is_retained);
        self.has_rows_to_erase |=
            !is_retained && group.is_some_and(|(_, id)| !self.live_groups.contains(&id));
        if let Some((stream, revision)) = parse_key_of_kind(row, BarrierRowKind::CopyFence)
            && self.retains(row)
        {
            self.retained_rows -= usize::from(self.last_copy_fences.insert(stream, revision).is_some());
        }
    }

    /// Drops a row that belongs to a stream's discarded generation. Call this before [`Self::add_row`].
    pub fn drop_if_discarded(&mut self, row: &StateRow, is_discarded: impl Fn(StreamId, u32) -> bool) {
        let copy = parse_key_of_kind(row, BarrierRowKind::CopiedState);
        self.discarded_copies
            .extend(copy.filter(|(stream, stored)| is_discarded(*stream, Partition(*stored).generation())));
    }

    /// Returns the streams that have a content key.
    pub fn streams_with_keys(&self) -> Vec<StreamId> {
        self.streams_with_keys.iter().copied().collect()
    }

    /// Removes a stream's content keys, however few other rows are obsolete.
    pub fn drop_keys(&mut self, stream: StreamId) {
        self.streams_with_dropped_keys.insert(stream);
    }

    /// Returns the groups that have a tombstone, or none if dropping all tombstones would save too little.
    pub fn deleted_groups(&self) -> Vec<GroupId> {
        let is_worthwhile = self.saves_enough_with(self.deleted_groups.len());
        self.deleted_groups.iter().filter(|_| is_worthwhile).cloned().collect()
    }

    /// Lets compaction remove the tombstones of groups that no other region's log still stores. A tombstone keeps a
    /// group's term, so they are removed only to save space.
    pub fn drop_tombstones(&mut self, ids: &[GroupId]) {
        if self.saves_enough_with(ids.len()) {
            self.retained_rows -= ids.iter().filter(|id| self.deleted_groups.remove(id)).count();
        }
    }

    /// Whether rows of a deleted group or stream must be erased, or enough rows are obsolete to justify rewriting the live ones.
    pub fn should_compact(&self) -> bool {
        self.has_rows_to_erase || !self.streams_with_dropped_keys.is_empty() || self.saves_enough_with(0)
    }

    fn saves_enough_with(&self, dropped_tombstones: usize) -> bool {
        let obsolete_rows = self.total_rows - self.retained_rows + dropped_tombstones;
        obsolete_rows >= MIN_OBSOLETE_ROWS_TO_COMPACT
            && obsolete_rows * MAX_TOTAL_TO_OBSOLETE_ROW_RATIO >= self.total_rows
    }

    /// Returns what to write for a row before the purge marker. Purges skip partition barriers, so a barrier keeps its
    /// place in the log, and an obsolete one needs a tombstone.
    pub fn rewrite(&self, row: StateRow) -> Option<StateRow> {
        let is_retained = self.retains(&row);
        if row.key.starts_with(&[BarrierRowKind::Barrier as u8]) && !row.value.is_empty() {
            return (!is_retained).then(|| StateRow { key: row.key, value: bytes::Bytes::new() });
        }
        is_retained.then_some(row)
    }

    /// Whether a row survives compaction. Rows written after the scan started always survive, whatever this returns.
    pub fn retains(&self, row: &StateRow) -> bool {
        if row.value.is_empty() || row.purge_through_seq().is_some() {
            return false;
        }
        if let Some(stream) = stream_of_key_row(&row.key) {
            return !self.streams_with_dropped_keys.contains(&stream);
        }
        let is_superseded = |(stream, revision): (StreamId, u32)| {
            self.last_copy_fences.get(&stream).is_some_and(|last| revision < *last)
        };
        if parse_key_of_kind(row, BarrierRowKind::CopyFence).is_some_and(is_superseded)
            || parse_key_of_kind(row, BarrierRowKind::CopiedState)
                .is_some_and(|copy| self.discarded_copies.contains(&copy))
        {
            return false;
        }
        match GroupId::parse_row_key(&row.key) {
            Some((kind, id)) => {
                self.live_groups.contains(&id)
                    || (kind == ROW_KIND_GROUP
                        && (self.deleted_groups.contains(&id)
                            || self.inheritable_streams.contains(&id.stream)))
            }
            None => {
                parse_barrier_key(&row.key).is_none_or(|(stream, _)| !self.deleted_streams.contains(&stream))
            }
        }
    }
}

fn parse_key_of_kind(row: &StateRow, kind: BarrierRowKind) -> Option<(StreamId, u32)> {
    parse_barrier_key(&row.key).filter(|_| row.key.starts_with(&[kind as u8]))
}

#[cfg(test)]
mod tests {
    use meridian_types::{Cursor, Seq, TenantId, Timestamp};

    use super::super::domain_terms::first_group_term;
    use super::super::group::{Group, PartitionPositions};
    use super::*;

    const DELETED_STREAM: StreamId = StreamId(9);

    fn id(name: &str, stream: StreamId) -> GroupId {
        GroupId { tenant: TenantId(1), name: name.into(), stream }
    }

    fn group_rows(id: &GroupId) -> Vec<StateRow> {
        let mut group = Group::new(1, false, Timestamp(1), Cursor::start(id.stream));
        group.committed_positions.insert(Partition(0), PartitionPositions::default());
        vec![group.encode_row(id), group.positions_row(id, Partition(0)).unwrap()]
    }

    fn group_tombstone_row(id: &GroupId, term: u64, is_global: bool) -> StateRow {
        Group::new(term, is_global, Timestamp(1), Cursor::start(id.stream)).tombstone_row(id)
    }

    /// Returns deleted rows of Kafka groups' membership.
    fn empty_rows(count: u32) -> impl Iterator<Item = StateRow> {
        let key = |number: u32| [[6].as_slice(), &number.to_be_bytes()].concat();
        (0..count).map(move |number| StateRow { key: key(number).into(), value: Default::default() })
    }

    fn build_plan(rows: &mut [StateRow]) -> CompactionPlan {
        rows.sort();
        let mut plan = CompactionPlan::default();
        rows.iter().for_each(|row| plan.add_row(row, |stream| stream == DELETED_STREAM));
        plan
    }

    #[test]
    fn drops_rows_of_discarded_copies_and_superseded_fences() {
        use BarrierRowKind::{CopiedState, CopyFence};
        let rows = [(CopiedState, 1 << 11), (CopiedState, 2 << 11), (CopyFence, 1), (CopyFence, 3)].map(
            |(kind, number)| StateRow { key: kind.key(StreamId(1), number).into(), value: vec![1].into() },
        );
        let mut plan = CompactionPlan::default();
        for row in &rows {
            plan.drop_if_discarded(row, |_, generation| generation == 1);
            plan.add_row(row, |_| false);
        }
        assert_eq!((rows.map(|row| plan.retains(&row)), plan.retained_rows), ([false, true, false, true], 2));
    }

    #[test]
    fn retains_live_groups_and_needed_tombstones() {
        let [live, orphaned, tombstoned, purged] =
            [("a", StreamId(1)), ("b", DELETED_STREAM), ("c", StreamId(1)), ("d", StreamId(1))]
                .map(|(n, s)| id(n, s));
        let unknown_kind = StateRow { key: vec![200, 1].into(), value: vec![1].into() };
        let mut retained =
            [group_rows(&live), vec![group_tombstone_row(&tombstoned, 1, true), unknown_kind]].concat();
        let positions_row_of = |id: &GroupId| group_rows(id).remove(1);
        let positions_key = [&live.positions_key_prefix()[..], &[0, 0, 0, 1]].concat();
        let empty_row = StateRow { key: positions_key.into(), value: Default::default() };
        let obsolete_rows = [
            group_rows(&orphaned),
            vec![
                positions_row_of(&tombstoned),
                group_tombstone_row(&purged, 1, true),
                positions_row_of(&purged),
                empty_row,
            ],
            vec![group_tombstone_row(&id("e", DELETED_STREAM), 1, false), StateRow::purge_marker(Seq(7))],
        ]
        .concat();
        let mut rows = [&retained[..], &obsolete_rows].concat();
        let mut plan = build_plan(&mut rows);
        plan.drop_tombstones(std::slice::from_ref(&purged));
        assert!(plan.deleted_groups().is_empty() && plan.retains(&group_tombstone_row(&purged, 1, true)));

        let obsolete_rows = [obsolete_rows, empty_rows(1000).collect()].concat();
        let mut rows = [&retained[..], &obsolete_rows].concat();
        let mut plan = build_plan(&mut rows);
        assert_eq!(plan.deleted_groups(), [tombstoned, purged.clone()]);
        plan.drop_tombstones(&[purged]);
        rows.retain(|row| plan.retains(row));
        retained.sort();
        assert_eq!(rows, retained);
        assert_eq!(
            (plan.total_rows, plan.retained_rows),
            (retained.len() + obsolete_rows.len(), retained.len())
        );
    }

    #[test]
    fn barriers_are_deleted_but_never_rewritten() {
        let row = |kind: BarrierRowKind, stream: StreamId| StateRow {
            key: kind.key(stream, 3).into(),
            value: vec![1].into(),
        };
        let mut rows = [
            row(BarrierRowKind::Seal, StreamId(1)),
            row(BarrierRowKind::Barrier, StreamId(1)),
            row(BarrierRowKind::Barrier, DELETED_STREAM),
        ];
        let plan = build_plan(&mut rows);
        let tombstone = StateRow { key: rows[2].key.clone(), value: Default::default() };
        let expected = [Some(rows[0].clone()), None, Some(tombstone.clone())];
        assert_eq!(rows.map(|row| plan.rewrite(row)), expected);
        assert_eq!(plan.rewrite(tombstone), None);
    }

    #[test]
    fn one_dropped_content_key_causes_a_compaction() {
        let key = crate::content_key::ContentKey::new([1; 8], [2; 32]);
        let mut rows = [key.to_row(StreamId(1)), key.to_row(DELETED_STREAM)];
        let mut plan = build_plan(&mut rows);
        assert_eq!(
            (plan.streams_with_keys(), plan.should_compact()),
            (vec![StreamId(1), DELETED_STREAM], false)
        );
        plan.drop_keys(DELETED_STREAM);
        assert!(plan.should_compact() && plan.retains(&rows[0]) && !plan.retains(&rows[1]));
    }

    #[test]
    fn retains_tombstone_of_failover_domain() {
        let mut rows = [group_tombstone_row(&id("a", StreamId(1)), first_group_term(9), true)];
        let plan = build_plan(&mut rows);
        assert!(plan.deleted_groups.is_empty() && plan.retains(&rows[0]));
    }

    #[test]
    fn one_group_of_a_deleted_stream_causes_a_compaction() {
        let should_compact = |stream| build_plan(&mut group_rows(&id("a", stream))).should_compact();
        assert!(should_compact(DELETED_STREAM) && !should_compact(StreamId(1)));
    }

    #[test]
    fn recently_deleted_stream_keeps_only_the_settings_of_its_groups() {
        let rows = group_rows(&id("a", DELETED_STREAM));
        let mut plan = CompactionPlan::new([DELETED_STREAM].into());
        plan.add_row(&rows[0], |_| true);
        assert!(plan.retains(&rows[0]) && !plan.should_compact());
        plan.add_row(&rows[1], |_| true);
        assert!(!plan.retains(&rows[1]) && plan.should_compact());
    }

    #[test]
    fn progress_of_a_deleted_group_causes_one_compaction() {
        let id = id("a", StreamId(1));
        let positions = StateRow { key: group_rows(&id).remove(1).key, value: Default::default() };
        let mut rows = [group_tombstone_row(&id, 1, true), positions];
        assert!(build_plan(&mut rows).should_compact() && !build_plan(&mut rows[..1]).should_compact());
    }

    #[test]
    fn compacts_to_save_space_only_with_enough_obsolete_rows() {
        let should_compact = |live_count: usize, obsolete_count: u32| {
            let rows_of = |index: usize| group_rows(&id(&format!("group-{index}"), StreamId(1)));
            let mut rows: Vec<StateRow> =
                (0..live_count).flat_map(rows_of).chain(empty_rows(obsolete_count)).collect();
            build_plan(&mut rows).should_compact()
        };
        assert!(!should_compact(0, 999));
        assert!(should_compact(0, 1000));
        assert!(should_compact(1000, 1000));
        assert!(!should_compact(1001, 1000));
    }
}
