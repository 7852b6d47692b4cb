//! Detects when a latest-by-key reader may have missed a tombstone that log compaction has purged. Performs no I/O.
//!
//! Nothing records which offsets had tombstones. A reader that may have older values therefore gets a gap in place of
//! the first hole that it passes below a lane's purge offset. It still receives every surviving event.

use std::collections::BTreeMap;
use std::ops::Range;

use meridian_reads::lane_read::LaneBatch;
use meridian_types::{Lane, Offset};

/// For each lane, the offset below which a reader needs no tombstones, or has been told that they may be missing.
#[derive(Debug, Default)]
pub(crate) struct PurgedTombstones(BTreeMap<Lane, Offset>);

impl PurgedTombstones {
    pub fn ignore_before(&mut self, lane: Lane, offset: Offset) {
        self.0.insert(lane, offset);
    }

    /// Returns the index of the first batch whose hole may have had a needed tombstone within `offsets`.
    pub fn first_needed_hole(
        &self,
        lane: Lane,
        offsets: Range<Offset>,
        batches: &[LaneBatch],
    ) -> Option<usize> {
        let needed_from = self.0.get(&lane).map_or(offsets.start, |ignored| offsets.start.max(*ignored));
        batches
            .iter()
            .position(|batch| batch.previous_end().max(needed_from) < batch.hole().end.min(offsets.end))
    }

    /// Ends a read from `from` before the first hole that may have had a needed tombstone. If the read starts in that
    /// hole, replaces the read with a gap and returns true.
    pub fn insert_gap(
        &mut self,
        lane: Lane,
        from: Offset,
        purge_before: Offset,
        batches: &mut Vec<LaneBatch>,
    ) -> bool {
        let Some(index) = self.first_needed_hole(lane, from..purge_before, batches) else { return false };
        if index > 0 {
            batches.truncate(index);
            return false;
        }
        *batches = vec![LaneBatch::gap_before(batches[0].hole().end.min(purge_before))];
        self.ignore_before(lane, purge_before);
        true
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::LogEpoch;

    use super::*;

    /// Reads a lane of ten offsets in which 0, 4 and 8 survive. Returns the gaps.
    fn gaps(mut from: u64, ignored: u64, purge_before: u64) -> Vec<(u64, u64)> {
        let event =
            |hole_len, base| LaneBatch { hole_len, event_count: 1, ..LaneBatch::gap_before(Offset(base)) };
        let (mut tombstones, mut gaps) = (PurgedTombstones::default(), Vec::new());
        tombstones.ignore_before(Lane::default(), Offset(ignored));
        while from < 10 {
            let filler = LaneBatch::filler(Offset(9)..Offset(10), 0, LogEpoch(0));
            let mut batches = vec![event(0, 0), event(3, 4), event(3, 8), filler];
            batches.retain(|batch| batch.next_offset().0 > from);
            let is_gap =
                tombstones.insert_gap(Lane::default(), Offset(from), Offset(purge_before), &mut batches);
            let next = batches.last().unwrap().next_offset().0;
            gaps.extend(is_gap.then_some((from, next)));
            from = next;
        }
        gaps
    }

    #[test]
    fn first_purged_hole_is_a_gap() {
        assert_eq!(gaps(0, 0, 10), [(1, 4)]);
        assert_eq!(gaps(6, 0, 7), [(6, 7)]);
        assert_eq!(gaps(8, 0, 10), [(9, 10)]);
        assert_eq!(gaps(0, 5, 10), [(5, 8)], "a purge has overtaken a running reader");
    }

    #[test]
    fn reader_that_missed_nothing_gets_no_gap() {
        for (from, ignored, purge_before) in [(0, 0, 0), (0, 10, 10), (4, 0, 5), (6, 0, 6)] {
            assert!(gaps(from, ignored, purge_before).is_empty());
        }
    }
}
