//! Keeps the copies of a moved stream apart in storage.
//!
//! Each move copies a stream's lanes into a new *generation*. Storage knows a copy by its *stored lane*, whose origin is
//! that of its shard, and whose partition has these bits. In generation 0, it equals the logical lane.
//!
//! ```text
//! 0..11   the logical partition
//! 11..25  the generation
//! 25..32  0, or one more than the index of an adopted lane's origin among the generation's custodians
//! ```

use crate::{Lane, Origin, Partition};

const GENERATION_SHIFT: u32 = 11;
const ADOPTION_SHIFT: u32 = 25;
/// Limit on the copies that a stream can start in its lifetime.
pub const MAX_GENERATION: u32 = (1 << (ADOPTION_SHIFT - GENERATION_SHIFT)) - 1;
/// Limit on the origins that have a custodian in one generation.
pub const MAX_ADOPTED_ORIGINS: usize = (1 << (u32::BITS - ADOPTION_SHIFT)) - 1;
const _: () = assert!(crate::home::ORDER_PARTITION.0 < 1 << GENERATION_SHIFT);

impl Partition {
    /// Returns the partition that clients know, given that of a stored lane.
    pub const fn logical(self) -> Self {
        Self(self.0 & ((1 << GENERATION_SHIFT) - 1))
    }

    /// Returns the generation of a stored lane's partition.
    pub const fn generation(self) -> u32 {
        (self.0 >> GENERATION_SHIFT) & MAX_GENERATION
    }
}

/// One copy of a stream's lanes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Generation {
    /// At most [`MAX_GENERATION`].
    pub number: u32,
    /// Each adopted origin, and the origin whose shards store its lanes. The list has at most [`MAX_ADOPTED_ORIGINS`]
    /// entries, and must never change or be reordered.
    pub custodians: Vec<(Origin, Origin)>,
}

impl Generation {
    /// Returns the stored lane of a logical lane. A stored lane of a generation above 0 is returned unchanged.
    pub fn stored_lane(&self, lane: Lane) -> Lane {
        if self.number == 0 || lane.partition != lane.partition.logical() {
            return lane;
        }
        assert!(
            self.number <= MAX_GENERATION && self.custodians.len() <= MAX_ADOPTED_ORIGINS,
            "invalid {self:?}"
        );
        let adoption = (1_u32..).zip(&self.custodians).find(|(_, (adopted, _))| *adopted == lane.origin);
        let (slot, origin) = adoption.map_or((0, lane.origin), |(slot, (_, custodian))| (slot, *custodian));
        let partition =
            Partition(lane.partition.0 | (self.number << GENERATION_SHIFT) | (slot << ADOPTION_SHIFT));
        Lane { partition, origin, ..lane }
    }

    /// Returns the logical lane of a stored lane, or `None` if that belongs to another generation.
    pub fn logical_lane(&self, stored: Lane) -> Option<Lane> {
        let origin = match (stored.partition.0 >> ADOPTION_SHIFT).checked_sub(1) {
            Some(index) => self.custodians.get(index as usize)?.0,
            None => stored.origin,
        };
        let lane = Lane { partition: stored.partition.logical(), origin, ..stored };
        (stored.partition.generation() == self.number).then_some(lane)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::home::ORDER_PARTITION;
    use crate::{RegionId, StreamId};

    #[test]
    fn stored_lanes_have_stable_and_distinct_partitions() {
        let [own, adopted] = [1, 2].map(|id| Origin::first(RegionId(id)));
        let generation = Generation { number: 3, custodians: vec![(adopted, own)] };
        for (origin, bits) in [(own, 0x1c00), (adopted, 0x200_1c00)] {
            let lane = Lane { stream: StreamId(5), partition: ORDER_PARTITION, origin };
            let stored = generation.stored_lane(lane);
            assert_eq!((stored.origin, stored.partition), (own, Partition(bits)));
            assert_eq!((generation.logical_lane(stored), generation.logical_lane(lane)), (Some(lane), None));
            assert_eq!(generation.stored_lane(stored), stored);
            assert_eq!(Generation::default().stored_lane(lane), lane);
            assert_eq!(Generation::default().logical_lane(stored), None);
        }
    }
}
