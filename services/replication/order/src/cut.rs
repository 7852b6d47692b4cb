//! Defines [`Cut`], a point in an ordered stream's order. It holds one offset for each lane.

use std::collections::BTreeMap;

use meridian_types::home::{HOLE_LENGTH, HOLE_ORIGIN};
use meridian_types::{Offset, Origin, Partition};

/// Separates the numbers of a stream's losses from those in the cuts that it was restored with.
const LOSS_NUMBERS_PER_ERA: u64 = 1_000_000;

/// An offset in each lane of a stream. As a point in the order, it says how many events of each lane precede it.
///
/// The offsets of [`HOLE_ORIGIN`] are the total length of each partition's holes. They are not lanes.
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
        self.offsets_and_holes().filter(|(origin, _)| *origin != HOLE_ORIGIN)
    }

    /// Like [`Cut::offsets_by_origin`], but includes [`HOLE_ORIGIN`].
    pub fn offsets_and_holes(&self) -> impl Iterator<Item = (Origin, &[Offset])> {
        self.0.iter().map(|(origin, offsets)| (*origin, offsets.as_slice()))
    }

    /// Returns the total length of a partition's holes before the cut.
    pub fn hole_length(&self, partition: Partition) -> u64 {
        self.get(HOLE_ORIGIN, partition).0
    }

    /// Adds a hole to each partition that gets its first events since decided cuts may have been lost. The hole covers
    /// the stream offsets that those cuts gave to other events. No partition ends with a hole.
    ///
    /// `loss_count` counts the stream's losses, and `first_era` is the era in which it was created or restored.
    /// `lane_eras` returns the sum of the current eras of a partition's lanes.
    pub fn skip_lost_offsets(
        &mut self,
        previous: &Self,
        (first_era, loss_count): (u32, u64),
        lane_eras: impl Fn(Partition) -> u32,
    ) {
        let advanced: Vec<Partition> = self
            .lane_offsets()
            .filter(|&(origin, partition, end)| previous.get(origin, partition) < end)
            .map(|(_, partition, _)| partition)
            .collect();
        let first_number = u64::from(first_era) * LOSS_NUMBERS_PER_ERA;
        let last_number = first_number + loss_count;
        for partition in advanced {
            // The remainder of the length numbers the last loss that it covers.
            let mut length = previous.hole_length(partition);
            if length % HOLE_LENGTH / LOSS_NUMBERS_PER_ERA > u64::from(Offset::MAX_ERA) {
                // This is no loss number. The holes of a former home stream can have any length.
                length = length.next_multiple_of(HOLE_LENGTH);
            }
            let covered_number = length % HOLE_LENGTH;
            let new_losses = last_number.saturating_sub(covered_number.max(first_number));
            if new_losses > 0 {
                // The lost cuts may have had an earlier hole, or a lane's jump to its era.
                let ordered_eras: u32 =
                    previous.offsets_in_partition(partition).map(|(_, end)| end.era()).sum();
                let jumps = u64::from(lane_eras(partition).saturating_sub(ordered_eras)) * Offset::ERA_LENGTH;
                let added = new_losses * (HOLE_LENGTH + jumps) + (last_number - covered_number);
                self.advance(HOLE_ORIGIN, partition, Offset(length + added));
            }
        }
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
            .plus(self.hole_length(partition))
    }

    /// Returns the number of events before the cut in all partitions.
    pub fn event_count(&self) -> u64 {
        self.lane_offsets().map(|(.., offset)| offset.count_since(Offset::ZERO)).sum()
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
