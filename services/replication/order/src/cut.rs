//! Defines [`Cut`], a point in an ordered stream's order. It holds one offset for each lane.

use std::collections::BTreeMap;

use meridian_types::{Offset, Origin, Partition};

/// An offset in each lane of a stream. As a point in the order, it says how many events of each lane precede it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cut(BTreeMap<Origin, Vec<Offset>>);

impl Cut {
    /// Returns the offset in a lane.
    pub fn get(&self, origin: Origin, partition: Partition) -> Offset {
        self.0.get(&origin).and_then(|offsets| offsets.get(partition.0 as usize)).copied().unwrap_or_default()
    }

    /// Raises the offset in a lane. A lower offset changes nothing.
    pub fn advance(&mut self, origin: Origin, partition: Partition, offset: Offset) {
        if offset > self.get(origin, partition) {
            let (offsets, index) = (self.0.entry(origin).or_default(), partition.0 as usize);
            offsets.resize(offsets.len().max(index + 1), Offset::ZERO);
            offsets[index] = offset;
        }
    }

    /// Iterates over the origins in ascending order, each with its offsets by partition.
    pub fn offsets_by_origin(&self) -> impl Iterator<Item = (Origin, &[Offset])> {
        self.0.iter().map(|(origin, offsets)| (*origin, offsets.as_slice()))
    }

    /// Iterates over the lanes whose offset is not 0.
    pub fn lane_offsets(&self) -> impl Iterator<Item = (Origin, Partition, Offset)> {
        let lanes = self.offsets_by_origin().flat_map(|(origin, offsets)| {
            offsets.iter().zip(0..).map(move |(offset, partition)| (origin, Partition(partition), *offset))
        });
        lanes.filter(|(.., offset)| *offset > Offset::ZERO)
    }

    /// Iterates over the offsets in one partition's lanes, by ascending origin.
    pub fn offsets_in_partition(&self, partition: Partition) -> impl Iterator<Item = (Origin, Offset)> {
        let index = partition.0 as usize;
        self.offsets_by_origin()
            .map(move |(origin, offsets)| (origin, offsets.get(index).copied().unwrap_or_default()))
    }

    /// Returns the stream offset of the first event of a partition after the cut.
    pub fn stream_offset(&self, partition: Partition) -> Offset {
        Offset(self.offsets_in_partition(partition).map(|(_, offset)| offset.0).sum())
    }

    /// Returns the number of events before the cut in all partitions.
    pub fn event_count(&self) -> u64 {
        self.0.values().flatten().map(|offset| offset.count_since(Offset::ZERO)).sum()
    }

    /// Returns the number of offsets that the cut stores.
    pub fn lane_count(&self) -> usize {
        self.0.values().map(Vec::len).sum()
    }

    /// Whether this cut is at or past `other` in every lane.
    pub fn has_reached(&self, other: &Self) -> bool {
        other.lane_offsets().all(|(origin, partition, offset)| self.get(origin, partition) >= offset)
    }
}

impl FromIterator<(Origin, Partition, Offset)> for Cut {
    fn from_iter<I: IntoIterator<Item = (Origin, Partition, Offset)>>(lanes: I) -> Self {
        let mut cut = Self::default();
        lanes.into_iter().for_each(|(origin, partition, offset)| cut.advance(origin, partition, offset));
        cut
    }
}
