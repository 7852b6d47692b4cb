//! Decides the outcome of the transactions that a move has cut (docs/internals/transactions.md).

use std::collections::BTreeSet;

use meridian_types::home::{Segment, SegmentKind};
use meridian_types::{Lane, Offset, Origin, ProducerId, StreamId, TenantId};
use meridian_wire::v1::{CatalogRevokedCommit, CatalogTransactionCut, CommitId, LaneCommits};

use super::cut_lanes::CutTransaction;
use super::homes::StreamHomes;

/// The `last_commit` of a cut that stands for a discarded journal.
const ALL_COMMITS: u64 = u64::MAX;

/// The outcome of a transactional batch after moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CutOutcome {
    /// The transaction's marker decides.
    AsMarked,
    /// The transaction has committed, unless it has an abort marker.
    CommittedIfOpen,
    /// The transaction has aborted, unless it has a commit marker.
    AbortedIfOpen,
    /// The transaction counts as aborted, whatever its marker says.
    Excluded,
}

impl StreamHomes {
    /// Whether the commits to a stream are recorded in the commit journal.
    pub fn has_journal(&self, stream: StreamId) -> bool {
        self.transaction_cuts.contains_key(&stream) && self.home_of_ordered_stream(stream).is_none()
    }

    /// Identifies the set of streams that share transactions with `stream`, directly or through other streams.
    pub fn coupled_set(&self, stream: StreamId) -> StreamId {
        self.transaction_cuts.get(&stream).and_then(|history| history.coupled_set).map_or(stream, StreamId)
    }

    /// Whether a transaction has written to `stream` and to another stream, which need not be a home stream.
    pub fn is_coupled(&self, stream: StreamId) -> bool {
        self.transaction_cuts.get(&stream).is_some_and(|history| history.coupled_set.is_some())
    }

    /// Returns the other streams that are coupled with one of `streams`, and have the same home as that one.
    pub fn coupled_streams(&self, streams: &BTreeSet<StreamId>) -> Vec<StreamId> {
        let key = |stream: &StreamId| Some((self.coupled_set(*stream), self.get(*stream)?.origin));
        let keys: BTreeSet<_> = streams.iter().filter_map(key).collect();
        let others = self.transaction_cuts.keys().copied().filter(|stream| !streams.contains(stream));
        others.filter(|stream| key(stream).is_some_and(|key| keys.contains(&key))).collect()
    }

    /// Merges the streams' coupled sets. Returns whether anything changed.
    pub(super) fn couple_streams(&mut self, stream_ids: &[u64]) -> bool {
        let sets: BTreeSet<StreamId> = stream_ids.iter().map(|id| self.coupled_set(StreamId(*id))).collect();
        let mut members: Vec<StreamId> = self.transaction_cuts.keys().copied().collect();
        members.retain(|stream| {
            (sets.len() > 1 || !self.is_coupled(*stream)) && sets.contains(&self.coupled_set(*stream))
        });
        for stream in &members {
            if let Some(history) = self.transaction_cuts.get_mut(stream) {
                history.coupled_set = sets.first().map(|set| set.0);
            }
        }
        !members.is_empty()
    }

    /// Iterates over the cuts of a stream's forced moves from `origin`, oldest first.
    pub fn transaction_cuts(
        &self,
        stream: StreamId,
        origin: Origin,
    ) -> impl Iterator<Item = &CatalogTransactionCut> {
        let cuts = self.transaction_cuts.get(&stream).into_iter().flat_map(|history| &history.cuts);
        cuts.filter(move |cut| cut.origin == Some(origin.into()))
    }

    /// Records that a tenant move has discarded the journal of an earlier home. If `origin` can return, a cut that keeps
    /// everything closes its terms, because a cut of its next journal would exclude their commits.
    pub(super) fn forget_journal(&mut self, stream: StreamId, origin: Origin, can_return: bool) {
        let current_term =
            self.get(stream).or(self.former_home(stream)).map_or(0, |home| u32::from(home.term));
        let Some(history) = self.transaction_cuts.get_mut(&stream) else { return };
        let origin = Some(origin.into());
        history.cuts.iter_mut().filter(|cut| cut.origin == origin).for_each(|cut| cut.journal_end = 0);
        if can_return && current_term > 1 {
            let term = current_term - 1;
            history.cuts.push(CatalogTransactionCut {
                origin,
                term,
                last_commit: ALL_COMMITS,
                ..Default::default()
            });
        }
    }

    /// Iterates over the cuts that decide transactions of a lane, oldest first.
    pub fn lane_cuts(&self, lane: Lane) -> impl Iterator<Item = &LaneCommits> {
        self.transaction_cuts(lane.stream, lane.origin)
            .filter_map(move |cut| cut.lanes.get(&lane.partition.0))
    }

    /// Returns the offset from which a new cut depends on the journal. Markers or earlier cuts decide what precedes it.
    pub fn journal_start(&self, lane: Lane) -> Offset {
        let first_term = self.transaction_cuts.get(&lane.stream).map_or(0, |history| history.first_term);
        let discarded =
            self.transaction_cuts(lane.stream, lane.origin).filter(|cut| cut.last_commit == ALL_COMMITS);
        let first_term = discarded.map(|cut| cut.term + 1).fold(first_term, u32::max);
        let is_decided = |segment: &&Segment| {
            segment.origin == lane.origin
                && (u32::from(segment.term) < first_term || segment.kind == SegmentKind::Forced)
        };
        let segment = self.get(lane.stream).and_then(|home| home.segments.iter().rfind(is_decided));
        segment.and_then(|segment| segment.ends.get(lane.partition.0 as usize).copied()).unwrap_or_default()
    }

    /// `stored_end` is the lane's end in the replica that knows the batch's marker. A replica that ends before the cut
    /// may still receive an abort marker.
    pub fn cut_outcome(
        &self,
        lane: Lane,
        producer: ProducerId,
        offset: Offset,
        stored_end: Offset,
    ) -> CutOutcome {
        let has_batch = |commit: &CatalogRevokedCommit| {
            commit.producer_id == producer.0
                && commit.lane == Some(lane.into())
                && (commit.first..commit.end).contains(&offset.0)
        };
        if self
            .transaction_cuts
            .get(&lane.stream)
            .is_some_and(|history| history.revoked.iter().any(has_batch))
            || self.cut_lanes.is_aborted_after_loss(lane, producer, offset)
        {
            return CutOutcome::Excluded;
        }
        match self.lane_cuts(lane).find(|cut| offset.0 < cut.end) {
            Some(cut) if cut.producer_ends.get(&producer.0).is_some_and(|end| offset.0 < *end) => {
                if stored_end.0 >= cut.end {
                    CutOutcome::CommittedIfOpen
                } else {
                    CutOutcome::AsMarked
                }
            }
            Some(cut) if offset.0 >= *cut.open_starts.get(&producer.0).unwrap_or(&cut.stable) => {
                CutOutcome::Excluded
            }
            _ => {
                match self.cut_lanes.transaction(lane, producer, offset).filter(|(_, end)| stored_end >= *end)
                {
                    Some((CutTransaction::Committed, _)) => CutOutcome::CommittedIfOpen,
                    Some((CutTransaction::Aborted, _)) => CutOutcome::AbortedIfOpen,
                    Some((CutTransaction::Undecided, _)) | None => CutOutcome::AsMarked,
                }
            }
        }
    }

    /// Returns the offset before which the cuts have decided all transactions, in a replica that ends at `stored_end`.
    pub fn decided_end(&self, lane: Lane, stored_end: Offset) -> Offset {
        // The cut of a lost home does not decide the transactions that began in its earlier terms.
        let undecided = self.cut_lanes.get(lane).filter(|row| !row.undecided.is_empty());
        self.lane_cuts(lane)
            .filter(|cut| undecided.is_none_or(|row| cut.end < row.end))
            .map(|cut| Offset(cut.end))
            .chain(self.cut_lanes.get(lane).filter(|row| row.undecided.is_empty()).map(|row| Offset(row.end)))
            .filter(|end| *end <= stored_end)
            .max()
            .unwrap_or_default()
    }

    /// Whether the cut of a domain's `lost_home` has excluded its commit `number`, which wrote to `stream`.
    pub fn is_commit_lost(&self, stream: StreamId, lost_home: Origin, number: u64) -> bool {
        self.transaction_cuts(stream, lost_home).last().is_some_and(|cut| number > cut.last_commit)
    }

    /// At the end of a domain's term, revokes the commits that it recorded for earlier cuts and then lost. The others
    /// become final.
    pub(super) fn settle_recorded_commits(&mut self, tenant: TenantId, lost_home: Option<Origin>) {
        let cut_lanes = self.cut_lanes.clone();
        for (lane, row) in cut_lanes.of_tenant(tenant).filter(|(_, row)| !row.commit_numbers.is_empty()) {
            let mut row = row.clone();
            for (producer_id, number) in std::mem::take(&mut row.commit_numbers) {
                if lost_home.is_some_and(|home| self.is_commit_lost(lane.stream, home, number))
                    && let Some(&first) = row.first_offsets.get(&producer_id)
                    && let Some(history) = self.transaction_cuts.get_mut(&lane.stream)
                {
                    history.revoked.push(CatalogRevokedCommit {
                        lane: row.lane,
                        producer_id,
                        first,
                        end: row.end,
                    });
                }
            }
            self.cut_lanes.insert(tenant, lane, row);
        }
    }

    /// Whether a forced move has excluded the commit from the stream that `id` names.
    pub fn excludes_commit(&self, id: &CommitId) -> bool {
        let mut cuts =
            self.transaction_cuts.get(&StreamId(id.stream_id)).into_iter().flat_map(|history| &history.cuts);
        cuts.find(|cut| cut.origin == id.origin && u64::from(cut.term) >= id.home_term)
            .is_some_and(|cut| id.number > cut.last_commit)
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Partition, RegionId};
    use meridian_wire::v1::CatalogTransactionCuts;

    use super::CutOutcome::*;
    use super::*;

    const LANE: Lane =
        Lane { stream: StreamId(1), partition: Partition(0), origin: Origin::first(RegionId(1)) };

    fn homes() -> StreamHomes {
        let lanes = [(
            0,
            LaneCommits {
                stable: 3,
                producer_ends: [(7, 6)].into(),
                end: 9,
                open_starts: [(6, 1), (7, 0)].into(),
            },
        )]
        .into();
        let cut = CatalogTransactionCut {
            origin: Some(LANE.origin.into()),
            term: 2,
            last_commit: 4,
            journal_end: 5,
            lanes,
        };
        let mut homes = StreamHomes::default();
        homes.transaction_cuts.insert_mut(
            LANE.stream,
            CatalogTransactionCuts { first_term: 1, cuts: vec![cut], ..Default::default() },
        );
        homes
    }

    #[test]
    fn each_transaction_is_decided_separately() {
        let outcome = |producer, offset, end| {
            homes().cut_outcome(LANE, ProducerId(producer), Offset(offset), Offset(end))
        };
        assert_eq!([outcome(8, 2, 9), outcome(8, 3, 9), outcome(8, 9, 10)], [AsMarked, Excluded, AsMarked]);
        assert_eq!(
            [outcome(7, 5, 9), outcome(7, 5, 8), outcome(7, 6, 9)],
            [CommittedIfOpen, AsMarked, Excluded]
        );
        assert_eq!([8, 9, 10].map(|end| homes().decided_end(LANE, Offset(end)).0), [0, 9, 9]);
    }

    #[test]
    fn transaction_from_before_the_journal_is_excluded_alone() {
        let outcome =
            |(producer, offset)| homes().cut_outcome(LANE, ProducerId(producer), Offset(offset), Offset(9));
        assert_eq!(
            [(6, 0), (6, 1), (8, 2), (7, 0)].map(outcome),
            [AsMarked, Excluded, AsMarked, CommittedIfOpen]
        );
    }

    #[test]
    fn cut_does_not_exclude_commits_of_later_terms() {
        let origin = Some(LANE.origin.into());
        let excludes = |(number, home_term)| {
            homes().excludes_commit(&CommitId {
                origin,
                number,
                stream_id: 1,
                home_term,
                ..Default::default()
            })
        };
        assert_eq!([(4, 2), (5, 1), (5, 2), (5, 3)].map(excludes), [false, true, true, false]);
    }
}
