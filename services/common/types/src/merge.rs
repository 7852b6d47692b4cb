//! Merges lanes by the rank of their batches, for subscriptions, work queues and restores
//! (docs/internals/stream-order.md).

use std::collections::BTreeMap;
use std::ops::Bound;

use crate::Hlc;

/// How long a publisher may keep using the old partition count after an increase: twice Kafka's default
/// `metadata.max.age.ms`.
pub const MAX_PUBLISHER_METADATA_AGE_MS: u64 = 10 * 60 * 1000;

/// A batch's place among the batches of other lanes. It never decreases within a lane.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    /// The part of the order that is known without a clock. All lanes finish a stage before any starts the next.
    pub stage: u64,
    /// When the batch was stored.
    pub hlc: Hlc,
}

impl From<Hlc> for Rank {
    fn from(hlc: Hlc) -> Self {
        Self { stage: 0, hlc }
    }
}

/// The next batch of a lane.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Head {
    /// Only a lower bound, unless the batch was read.
    pub rank: Rank,
    /// Whether the batch was read. If not, it may precede the batches of all later lanes, which must wait for it.
    pub is_read: bool,
}

/// Lanes in the order of their next batches. The order of `L` breaks ties.
#[derive(Debug, Default)]
pub struct LaneMerge<L> {
    heads: BTreeMap<L, Head>,
    heads_by_rank: BTreeMap<(Rank, L), Head>,
}

impl<L: Copy + Ord> LaneMerge<L> {
    /// Replaces a lane's head. `None` removes the lane.
    pub fn set_head(&mut self, lane: L, head: Option<Head>) {
        let previous = match head {
            Some(head) => self.heads.insert(lane, head),
            None => self.heads.remove(&lane),
        };
        if previous != head {
            if let Some(previous) = previous {
                self.heads_by_rank.remove(&(previous.rank, lane));
            }
            self.heads_by_rank.extend(head.map(|head| ((head.rank, lane), head)));
        }
    }

    /// Returns a lane's head.
    pub fn head(&self, lane: L) -> Option<Head> {
        self.heads.get(&lane).copied()
    }

    /// Iterates over the lanes in order.
    pub fn lanes(&self) -> impl ExactSizeIterator<Item = (L, Head)> {
        self.heads_by_rank.iter().map(|((_, lane), head)| (*lane, *head))
    }

    /// Returns the first lane, ignoring those up to `skipped`.
    pub fn first_after(&self, skipped: Option<(Rank, L)>) -> Option<(L, Head)> {
        let range = (skipped.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        self.heads_by_rank.range::<(Rank, L), _>(range).next().map(|((_, lane), head)| (*lane, *head))
    }
}
