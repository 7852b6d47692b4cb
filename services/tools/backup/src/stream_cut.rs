//! The part of a stream's packs that belongs to a backup. Packs can also have later batches, which the next backup
//! includes without copying them again.

use std::collections::BTreeMap;

use meridian_types::{Cursor, Offset, StreamId};
use serde::{Deserialize, Serialize};

use crate::pack::{LaneKey, LanePositions};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct LaneCut {
    lane: LaneKey,
    end: Offset,
    /// The producer ID and first offset of each transaction that was open.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    open: Vec<(i64, Offset)>,
}

/// The cuts of a stream's lanes, sorted by lane. Other lanes were empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StreamCut(Vec<LaneCut>);

impl StreamCut {
    pub fn new(ends: &Cursor) -> Self {
        let mut lanes: Vec<LaneCut> =
            ends.lanes().map(|(lane, end)| LaneCut { lane: lane.into(), end, open: Vec::new() }).collect();
        lanes.sort_unstable_by_key(|cut| cut.lane);
        Self(lanes)
    }

    fn index_of(&self, lane: LaneKey) -> Option<usize> {
        self.0.binary_search_by_key(&lane, |cut| cut.lane).ok()
    }

    pub fn exclude_transaction(&mut self, lane: LaneKey, producer_id: i64, first: Offset) {
        if let Some(index) = self.index_of(lane) {
            self.0[index].open.push((producer_id, first));
        }
    }

    pub fn end(&self, lane: LaneKey) -> Offset {
        self.index_of(lane).map_or(Offset::ZERO, |index| self.0[index].end)
    }

    /// Returns the offset below which the cut contains every batch.
    pub fn complete_below(&self, lane: LaneKey) -> Offset {
        let open = self.index_of(lane).into_iter().flat_map(|index| &self.0[index].open);
        open.map(|(_, first)| *first).fold(self.end(lane), Ord::min)
    }

    pub fn ends(&self, stream: StreamId) -> Cursor {
        let mut ends = Cursor::start(stream);
        for cut in self.0.iter().filter(|cut| cut.end > Offset::ZERO) {
            ends.set(cut.lane.origin(), cut.lane.partition, cut.end);
        }
        ends
    }

    /// Whether the cut contains the producer's batch at `offset`.
    pub fn contains(&self, lane: LaneKey, producer_id: i64, offset: Offset) -> bool {
        self.index_of(lane).is_some_and(|index| {
            let cut = &self.0[index];
            offset < cut.end && !cut.open.iter().any(|&(id, first)| id == producer_id && first <= offset)
        })
    }

    /// Adds the contents of an earlier backup, whose packs end at `copied`. It can be ahead of a mirror that lags.
    pub fn include_earlier(&mut self, earlier: &Self, copied: &LanePositions) {
        let mut lanes: BTreeMap<LaneKey, LaneCut> = self.0.drain(..).map(|cut| (cut.lane, cut)).collect();
        for old in &earlier.0 {
            let end =
                copied.0.get(&old.lane).map_or(Offset::ZERO, |position| position.next_offset).min(old.end);
            if lanes.get(&old.lane).is_none_or(|new| new.end < end) {
                lanes.insert(old.lane, LaneCut { end, ..old.clone() });
            }
        }
        self.0 = lanes.into_values().collect();
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Incarnation, Partition, RegionId};

    use super::*;
    use crate::pack::LanePosition;

    const LANE: LaneKey =
        LaneKey { partition: Partition(0), region: RegionId(1), incarnation: Incarnation(1) };

    fn copied(end: u64) -> LanePositions {
        LanePositions([(LANE, LanePosition { next_offset: Offset(end), event_count: end })].into())
    }

    fn cut_at(end: u64) -> StreamCut {
        StreamCut::new(&copied(end).cursor(StreamId(1)))
    }

    /// Never change this text: existing backups must stay readable.
    const STORED_CUT: &str =
        r#"[{"lane":{"partition":0,"region":1,"incarnation":1},"end":10,"open":[[7,4]]}]"#;

    #[test]
    fn cut_omits_open_transactions_and_later_batches() {
        let mut cut = cut_at(10);
        cut.exclude_transaction(LANE, 7, Offset(4));
        assert_eq!(serde_json::to_string(&cut).unwrap(), STORED_CUT);
        let found = [(7, 3), (7, 4), (7, 9), (8, 9), (8, 10)]
            .map(|(id, offset)| cut.contains(LANE, id, Offset(offset)));
        assert_eq!(found, [true, false, false, true, false]);
        assert!(!cut.contains(LaneKey { partition: Partition(1), ..LANE }, 8, Offset::ZERO));
    }

    #[test]
    fn next_cut_adds_the_open_transaction_and_never_goes_back() {
        let earlier: StreamCut = serde_json::from_str(STORED_CUT).unwrap();
        for (mut cut, expected) in [(cut_at(12), cut_at(12)), (cut_at(2), earlier.clone())] {
            cut.include_earlier(&earlier, &copied(20));
            assert_eq!(cut, expected);
        }
    }
}
