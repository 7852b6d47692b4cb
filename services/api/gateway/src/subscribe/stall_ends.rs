//! Decides which batches may overtake a stalled transaction in a key-order merge: those that this region had when it
//! reported the stall. A later batch shows that the origin is back, so it waits for the transaction's outcome.

use std::collections::{BTreeMap, BTreeSet};

use meridian_reads::lane_read::LaneBatch;
use meridian_types::{Lane, Offset, RegionId};

/// For each region with a stalled transaction, the ends of its lanes when the stall was found.
#[derive(Default)]
pub(crate) struct StallEnds(BTreeMap<RegionId, BTreeMap<Lane, Offset>>);

impl StallEnds {
    /// Forgets the regions that are no longer stalled, and returns those whose ends must be recorded.
    pub fn update_regions(&mut self, mut stalled: BTreeSet<RegionId>) -> BTreeSet<RegionId> {
        self.0.retain(|region, _| stalled.remove(region));
        stalled
    }

    pub fn record(&mut self, region: RegionId, ends: BTreeMap<Lane, Offset>) {
        self.0.insert(region, ends);
    }

    /// Returns how many of `batches` may overtake, or `None` if the lane's batch at `next_offset` may not.
    pub fn overtaking_count(&self, lane: Lane, next_offset: Offset, batches: &[LaneBatch]) -> Option<usize> {
        let end = *self.0.get(&lane.origin.region)?.get(&lane)?;
        // The first batch counts even after a gap, or the reader would poll it without progress.
        let count = batches.partition_point(|batch| batch.previous_end() < end).max(1);
        (next_offset < end).then_some(count.min(batches.len()))
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Hlc, Origin, Partition, StreamId};

    use super::*;
    use crate::subscribe::lane_merge::KeyOrderMerge;

    #[test]
    fn only_batches_from_before_a_stall_overtake_its_transaction() {
        let (stream, origin) = (StreamId(1), Origin::first(RegionId(2)));
        let [blocked, lane] = [0, 1].map(|number| Lane { stream, partition: Partition(number), origin });
        let batches = [0, 1, 2].map(|offset| LaneBatch {
            event_count: 1,
            hlc: 20 + offset,
            ..LaneBatch::gap_before(Offset(offset))
        });
        let (mut merge, mut ends) = (KeyOrderMerge::default(), StallEnds::default());
        merge.update_lanes(stream, &[origin], 2, &[1]);
        let mut release = |ends: &StallEnds, from: usize| {
            let unread = &batches[from..];
            let count = ends.overtaking_count(lane, unread[0].base_offset, unread);
            merge.release_deliverable_batches(
                lane,
                &unread[..count.unwrap_or(unread.len())],
                usize::MAX,
                |other| (other == blocked && count.is_none()).then_some(Hlc(10)),
            )
        };
        assert_eq!(release(&ends, 0), 0, "the transaction is open");

        let stalled = BTreeSet::from([origin.region]);
        assert_eq!(ends.update_regions(stalled.clone()), stalled);
        ends.record(origin.region, [(lane, Offset(2))].into());
        assert_eq!(release(&ends, 0), 2);
        assert!(ends.update_regions(stalled.clone()).is_empty(), "the ends stay fixed during a stall");
        assert_eq!(release(&ends, 2), 0, "the origin is back, although the stall is still reported");

        ends.update_regions(BTreeSet::new());
        assert_eq!(ends.update_regions(stalled.clone()), stalled);
        ends.record(origin.region, [(lane, Offset(3))].into());
        assert_eq!(release(&ends, 2), 1, "the origin has failed again");
    }
}
