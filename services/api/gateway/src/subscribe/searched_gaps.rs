//! Remembers the gaps that no region could fill. A reader of an ordered stream crosses a gap in many small ranges, and would
//! otherwise ask every other region for each of them.
//!
//! The number of reads between searches doubles, so a search that fails briefly at most doubles the ranges that are
//! reported as lost. For comparison, a reader of an ordinary stream skips a whole gap after one search.

use std::collections::BTreeMap;

use meridian_reads::lane_read::LaneBatch;
use meridian_storage::index::TransactionStatus;
use meridian_types::{Lane, Offset};

struct SearchedGap {
    end: Offset,
    read_count: u64,
}

#[derive(Default)]
pub(crate) struct SearchedGaps(BTreeMap<Lane, SearchedGap>);

impl SearchedGaps {
    /// Records the result of a read at `from` that has searched the other regions.
    pub fn record(&mut self, lane: Lane, from: Offset, batches: &[LaneBatch]) {
        let previous = self.0.remove(&lane);
        // The outcome of a transaction can arrive at any time.
        let first = batches.first().filter(|first| first.transaction_status != TransactionStatus::Unknown);
        if let Some(end) = first.map(LaneBatch::previous_end).filter(|end| *end > from) {
            let read_count = previous.filter(|gap| gap.end == end).map_or(0, |gap| gap.read_count) + 1;
            self.0.insert(lane, SearchedGap { end, read_count });
        }
    }

    /// Returns the end of the gap that contains `from`, unless a search is due.
    pub fn read(&mut self, lane: Lane, from: Offset) -> Option<Offset> {
        let gap = self.0.get_mut(&lane).filter(|gap| from < gap.end && !gap.read_count.is_power_of_two())?;
        gap.read_count += 1;
        Some(gap.end)
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Origin, Partition, StreamId};

    use super::*;

    /// Returns the offsets at which a reader searches, if it crosses `0..20` one by one and each search returns `first`.
    fn searched_offsets(first: &LaneBatch) -> Vec<u64> {
        let lane = Lane { stream: StreamId(1), partition: Partition(0), origin: Origin::default() };
        let (mut gaps, mut searched) = (SearchedGaps::default(), Vec::new());
        for from in 0..=20 {
            match gaps.read(lane, Offset(from)) {
                Some(end) => assert_eq!(end, Offset(20)),
                None => {
                    searched.push(from);
                    gaps.record(lane, Offset(from), std::slice::from_ref(first));
                }
            }
        }
        searched
    }

    #[test]
    fn searches_of_a_gap_become_rarer_until_its_end() {
        let after_gap = LaneBatch { event_count: 5, ..LaneBatch::gap_before(Offset(20)) };
        assert_eq!(searched_offsets(&after_gap), [0, 1, 2, 4, 8, 16, 20]);
    }

    #[test]
    fn holes_and_unknown_outcomes_are_always_read() {
        let gap = LaneBatch::gap_before(Offset(20));
        let unknown = LaneBatch { transaction_status: TransactionStatus::Unknown, ..gap.clone() };
        for first in [LaneBatch { hole_len: 20, ..gap }, unknown] {
            assert_eq!(searched_offsets(&first).len(), 21);
        }
    }
}
