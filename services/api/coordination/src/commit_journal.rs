//! The journal of one tenant's commits to home streams in one origin (docs/internals/transactions.md).
//!
//! A record is *pending* until every possible cut contains it. It then *settles*: it is merged into one row per stream
//! and group. A forced move finds its cut by settling the complete records in a copy of the journal.
//!
//! A row's key is the kind byte 7, the tenant id as a `u32`, and one of these:
//!
//! - 0: the last number
//! - 1 and a slot: a pending record. Slots are reused, because a deleted row remains until the log is compacted
//! - 2, a stream id and a group name: the settled commits
//!
//! A scan in key order is consistent even while the rows change, because commits move only to later keys.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use meridian_storage::StateRow;
use meridian_types::{Offset, Partition, Seq, ShardId, StreamId, TenantId};
use meridian_wire::Message as _;
use meridian_wire::v1::{CommitPart, CommitRecord};

use crate::stored::{GroupId, encode_row};

pub const JOURNAL_KEY_PREFIX: [u8; 1] = [7];
const LAST_NUMBER_ROW: u8 = 0;
const PENDING_ROW: u8 = 1;
const SETTLED_ROW: u8 = 2;
/// Further commits are merged into the last record, so that the journal stays small during a long outage.
const MAX_PENDING_RECORDS: usize = 4096;
const MAX_MERGED_RECORD_BYTES: usize = 1 << 20;
const NUMBERS_PER_LOSS: u64 = 1 << 40;

pub fn journal_key_prefix(tenant: TenantId) -> Vec<u8> {
    [&JOURNAL_KEY_PREFIX[..], &tenant.0.to_be_bytes()].concat()
}

#[derive(Clone, Debug)]
pub struct PendingCommit {
    slot: u32,
    pub record: CommitRecord,
    /// The log positions that cover the record, its events, its input and its groups, once they have been looked up.
    pub log_ends: Option<BTreeMap<ShardId, Seq>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Keep,
    Wait,
    Exclude,
}

/// Something through which a commit affects later ones.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Dependency<'a> {
    Part(u64, &'a str),
    Producer(i64),
}

fn effects(record: &CommitRecord) -> impl Iterator<Item = Dependency<'_>> {
    record.parts.iter().flat_map(|part| {
        let producers = part.lanes.values().flat_map(|lane| lane.producer_ends.keys().copied());
        producers.map(Dependency::Producer).chain([Dependency::Part(part.stream_id, &part.group)])
    })
}

fn dependencies(record: &CommitRecord) -> impl Iterator<Item = Dependency<'_>> {
    effects(record).chain(record.parts.iter().map(|part| Dependency::Part(part.stream_id, "")))
}

/// Iterates over the parts that describe a record's events.
pub fn written_parts(record: &CommitRecord) -> impl Iterator<Item = &CommitPart> {
    record.parts.iter().filter(|part| part.group.is_empty())
}

#[derive(Debug)]
pub struct CommitJournal {
    tenant: TenantId,
    last_number: u64,
    pending: BTreeMap<u64, PendingCommit>,
    used_slots: BTreeSet<u32>,
    settled: BTreeMap<(u64, String), CommitPart>,
}

impl CommitJournal {
    pub fn new(tenant: TenantId) -> Self {
        let (pending, used_slots, settled) = Default::default();
        Self { tenant, last_number: 0, pending, used_slots, settled }
    }

    pub fn from_rows(tenant: TenantId, rows: &[StateRow]) -> Self {
        let mut journal = Self::new(tenant);
        rows.iter().for_each(|row| journal.restore_row(row));
        journal
    }

    /// Like [`Self::from_rows`], but keeps the records that were written during the scan, because earlier ones may have been
    /// merged into them. The result lists every unsettled commit, and must not be used for a cut.
    pub fn with_later_records(tenant: TenantId, rows: &[StateRow]) -> Self {
        let mut journal = Self { last_number: u64::MAX, ..Self::new(tenant) };
        let last_number_key = journal.key(LAST_NUMBER_ROW, &[]);
        rows.iter().filter(|row| row.key != last_number_key).for_each(|row| journal.restore_row(row));
        journal
    }

    /// Rows must come in key order.
    pub(crate) fn restore_row(&mut self, row: &StateRow) {
        let Ok(record) = CommitRecord::decode(&row.value[..]) else { return };
        match row.key.strip_prefix(&journal_key_prefix(self.tenant)[..]) {
            Some([LAST_NUMBER_ROW]) => self.last_number = record.number,
            // A later record was written during the scan, which may have missed its predecessors.
            Some(&[PENDING_ROW, a, b, c, d]) if (1..=self.last_number).contains(&record.number) => {
                self.insert_pending(u32::from_be_bytes([a, b, c, d]), record);
            }
            Some([SETTLED_ROW, ..]) => {
                self.settled.extend(
                    record.parts.into_iter().map(|part| ((part.stream_id, part.group.clone()), part)),
                );
            }
            _ => {}
        }
    }

    pub fn last_number(&self) -> u64 {
        self.last_number
    }

    pub fn pending(&self) -> impl Iterator<Item = &PendingCommit> {
        self.pending.values()
    }

    /// Returns the settled positions of a group or, if `group` is empty, the settled events of the stream.
    pub fn settled(&self, stream: StreamId, group: &str) -> Option<&CommitPart> {
        self.settled.get(&(stream.0, group.to_owned()))
    }

    /// Iterates over the groups that have pending or settled positions. A group can occur more than once.
    pub fn groups(&self) -> impl Iterator<Item = GroupId> {
        let parts = self.pending().flat_map(|commit| &commit.record.parts).chain(self.settled.values());
        parts.filter(|part| !part.group.is_empty()).map(|part| GroupId {
            tenant: self.tenant,
            name: part.group.clone(),
            stream: StreamId(part.stream_id),
        })
    }

    /// Returns an offset at or before the events of all pending commits in a partition, or `None` if it has none.
    pub fn unsettled_start(&self, stream: StreamId, partition: Partition) -> Option<Offset> {
        let mut parts = self.pending().flat_map(|commit| written_parts(&commit.record));
        let is_pending =
            parts.any(|part| part.stream_id == stream.0 && part.lanes.contains_key(&partition.0));
        // A merged record has only the stable offset of its last commit, so the pending records give no bound.
        let settled = self.settled(stream, "").and_then(|part| part.lanes.get(&partition.0));
        is_pending.then(|| Offset(settled.map_or(0, |lane| lane.stable)))
    }

    /// Whether the commit `number`, which wrote to `stream`, is pending. It may have been merged into a later record.
    pub fn is_unsettled(&self, stream: StreamId, number: u64) -> bool {
        self.pending.range(number..).next().is_some()
            && self.settled(stream, "").is_none_or(|part| part.number < number)
    }

    pub fn into_settled(self) -> impl Iterator<Item = CommitPart> {
        self.settled.into_values()
    }

    pub fn set_log_ends(&mut self, number: u64, log_ends: BTreeMap<ShardId, Seq>) {
        if let Some(commit) = self.pending.get_mut(&number) {
            commit.log_ends.get_or_insert(log_ends);
        }
    }

    pub(crate) fn forget_log_ends(&mut self) {
        self.pending.values_mut().for_each(|commit| commit.log_ends = None);
    }

    /// Skips the numbers of the records that shard restores may have lost, or tenant moves discarded, because groups ignore
    /// a repeated number. `loss_count` counts those events.
    pub fn skip_lost_numbers(&mut self, loss_count: u32) {
        self.last_number = self.last_number.max(u64::from(loss_count) * NUMBERS_PER_LOSS);
    }

    /// Gives the record the next number, and returns the rows to write.
    pub(crate) fn append(&mut self, mut record: CommitRecord) -> [StateRow; 2] {
        self.last_number += 1;
        let number = self.last_number;
        record.number = number;
        for part in &mut record.parts {
            part.number = number;
            part.positions
                .values_mut()
                .filter_map(|commit| commit.id.as_mut())
                .for_each(|id| id.number = number);
        }
        let is_full = self.pending.len() >= MAX_PENDING_RECORDS;
        let slot = match self
            .pending
            .last_entry()
            .filter(|last| is_full && can_merge(&last.get().record, &record))
        {
            Some(last) => {
                let last = last.remove();
                for part in std::mem::replace(&mut record.parts, last.record.parts) {
                    match record.parts.iter_mut().find(|earlier| has_same_subject(earlier, &part)) {
                        Some(earlier) => merge_part(earlier, part),
                        None => record.parts.push(part),
                    }
                }
                last.slot
            }
            None => (0..).zip(&self.used_slots).take_while(|(index, slot)| index == *slot).count() as u32,
        };
        let rows = [
            encode_row(self.key(LAST_NUMBER_ROW, &[]), &CommitRecord { number, ..CommitRecord::default() }),
            encode_row(self.key(PENDING_ROW, &slot.to_be_bytes()), &record),
        ];
        self.insert_pending(slot, record);
        rows
    }

    /// Settles each record that `judge` keeps, unless it depends on one that is not kept, and deletes the excluded
    /// records. Returns the rows to write, and the `waiting_id` and verdict of each removed record.
    pub fn settle(
        &mut self,
        judge: impl Fn(&PendingCommit) -> Verdict,
    ) -> (Vec<StateRow>, Vec<(String, Verdict)>) {
        let (mut blocked, mut verdicts) = (BTreeSet::new(), Vec::new());
        for (&number, commit) in &self.pending {
            let verdict = match judge(commit) {
                Verdict::Keep if dependencies(&commit.record).any(|it| blocked.contains(&it)) => {
                    Verdict::Wait
                }
                verdict => verdict,
            };
            if verdict != Verdict::Keep {
                blocked.extend(effects(&commit.record));
            }
            if verdict != Verdict::Wait {
                verdicts.push((number, verdict));
            }
        }
        let (mut deletions, mut changed, mut removed) = (Vec::new(), BTreeSet::new(), Vec::new());
        for (number, verdict) in verdicts {
            let PendingCommit { slot, record, .. } =
                self.pending.remove(&number).expect("the record was just judged");
            self.used_slots.remove(&slot);
            deletions.push(deletion(self.key(PENDING_ROW, &slot.to_be_bytes())));
            removed.push((record.waiting_id, verdict));
            for part in record.parts.into_iter().filter(|_| verdict == Verdict::Keep) {
                let subject = (part.stream_id, part.group.clone());
                merge_part(self.settled.entry(subject.clone()).or_default(), part);
                changed.insert(subject);
            }
        }
        if removed.iter().any(|(_, verdict)| *verdict == Verdict::Exclude) {
            // A cut excludes the dependants of an excluded record until that record's deletion is mirrored too.
            self.forget_log_ends();
        }
        let settled_rows = changed.iter().map(|subject| {
            let record =
                CommitRecord { parts: vec![self.settled[subject].clone()], ..CommitRecord::default() };
            encode_row(self.settled_key(subject), &record)
        });
        (settled_rows.chain(deletions).collect(), removed)
    }

    /// Returns the rows to write.
    pub(crate) fn forget_streams(&mut self, is_deleted: impl Fn(StreamId) -> bool) -> Vec<StateRow> {
        let deleted: Vec<_> =
            self.settled.extract_if(.., |(stream, _), _| is_deleted(StreamId(*stream))).collect();
        deleted.iter().map(|(subject, _)| deletion(self.settled_key(subject))).collect()
    }

    fn insert_pending(&mut self, slot: u32, record: CommitRecord) {
        self.used_slots.insert(slot);
        self.pending.insert(record.number, PendingCommit { slot, record, log_ends: None });
    }

    fn key(&self, row: u8, suffix: &[u8]) -> Vec<u8> {
        [&journal_key_prefix(self.tenant)[..], &[row], suffix].concat()
    }

    fn settled_key(&self, (stream, group): &(u64, String)) -> Vec<u8> {
        self.key(SETTLED_ROW, &[&stream.to_be_bytes(), group.as_bytes()].concat())
    }
}

fn deletion(key: Vec<u8>) -> StateRow {
    StateRow { key: key.into(), value: Bytes::new() }
}

fn has_same_subject(one: &CommitPart, other: &CommitPart) -> bool {
    one.stream_id == other.stream_id && one.group == other.group
}

fn can_merge(earlier: &CommitRecord, later: &CommitRecord) -> bool {
    let changes_term = |part: &CommitPart| {
        earlier.parts.iter().any(|other| has_same_subject(other, part) && other.term != part.term)
    };
    earlier.waiting_id.is_empty()
        && later.waiting_id.is_empty()
        && earlier.encoded_len() < MAX_MERGED_RECORD_BYTES
        && !later.parts.iter().any(changes_term)
}

fn merge_part(merged: &mut CommitPart, later: CommitPart) {
    // A scan can find a commit both pending and settled.
    if later.number <= merged.number {
        return;
    }
    for (partition, commits) in later.lanes {
        let lane = merged.lanes.entry(partition).or_default();
        // Concurrent commits can be numbered in another order than that in which they looked at the lane.
        (lane.stable, lane.end) = (lane.stable.max(commits.stable), lane.end.max(commits.end));
        lane.producer_ends.extend(commits.producer_ends);
        lane.producer_ends.retain(|_, end| *end > lane.stable);
    }
    for (partition, mut commit) in later.positions {
        // In an ordinary stream, a commit can name only some of a partition's lanes.
        let earlier = merged
            .positions
            .remove(&partition)
            .filter(|earlier| earlier.id.is_some_and(|id| id.group_term == later.term));
        // Another home may have moved the group between two terms of a domain.
        let earlier = earlier
            .filter(|earlier| earlier.id.map(|id| id.domain_term) == commit.id.map(|id| id.domain_term));
        let mut other_lanes = earlier.map(|earlier| earlier.lanes).unwrap_or_default();
        other_lanes.retain(|other| commit.lanes.iter().all(|position| position.lane != other.lane));
        commit.lanes.extend(other_lanes);
        merged.positions.insert(partition, commit);
    }
    (merged.stream_id, merged.group, merged.term, merged.number) =
        (later.stream_id, later.group, later.term, later.number);
}

#[cfg(test)]
#[path = "commit_journal_tests.rs"]
mod tests;
