//! Assigns partitions that can share a key to one member, until the group has committed past a partition increase.
//!
//! A key's partition is its hash modulo the partition count, so it stays the same modulo the greatest common divisor of
//! the counts. Partitions that are congruent modulo that divisor are assigned as one *unit*, and the subscription of
//! the unit's member merges them.

use meridian_types::Timestamp;

/// The catalog keeps only this many earlier partition counts.
const MAX_COUNT_HISTORY: usize = 16;

/// An increase of a stream's partition count. It is pending until the group has committed all events published before
/// it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartitionIncrease {
    /// The partition count before the increase.
    pub old_count: u32,
    /// Time at which the coordinator discovered the increase.
    pub observed_at: Timestamp,
}

/// A group's pending partition increases. Only [`Colocation::oldest_count`] is stored: the next coordinator derives the
/// rest from the catalog.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Colocation {
    /// The last recorded partition count, or 0 if there is none.
    partition_count: u32,
    /// Partition increases, oldest first, for which the group has not yet committed all earlier events.
    pending_increases: Vec<PartitionIncrease>,
    /// The catalog keeps a limited history of a stream's partition counts, and may have dropped counts below this one.
    history_truncated_below: u32,
    /// Whether a background task is waiting for the group to commit all events published before the oldest partition
    /// increase.
    pub has_watch_task: bool,
}

impl Colocation {
    /// Creates the state of a group that has `partition_count` partitions and no pending partition increase.
    pub(crate) fn starting_at(partition_count: u32) -> Self {
        Self { partition_count, ..Self::default() }
    }

    /// Returns the lowest partition count under which uncommitted events may have been published, or 0 if unknown.
    pub(crate) fn oldest_count(&self) -> u32 {
        self.oldest_increase().map_or(self.partition_count, |increase| increase.old_count)
    }

    /// Records the increases of the stream's partition count since the last call.
    pub(crate) fn record_increases(&mut self, partitions: u32, previous_counts: &[u32], now: Timestamp) {
        if partitions <= self.partition_count {
            return;
        }
        let last_count = std::mem::replace(&mut self.partition_count, partitions);
        if previous_counts.len() >= MAX_COUNT_HISTORY {
            self.history_truncated_below = previous_counts[0];
        }
        let new_counts = previous_counts.iter().filter(|old_count| **old_count >= last_count.max(1));
        self.pending_increases
            .extend(new_counts.map(|&old_count| PartitionIncrease { old_count, observed_at: now }));
    }

    /// Returns the number of units (sets of partitions that must go to one member), or `None` if each partition is
    /// assigned separately.
    pub(crate) fn unit_count(&self) -> Option<u32> {
        if self.oldest_increase()?.old_count <= self.history_truncated_below {
            return Some(1);
        }
        Some(self.pending_increases.iter().map(|increase| increase.old_count).fold(self.partition_count, gcd))
    }

    /// Returns the oldest pending increase.
    pub fn oldest_increase(&self) -> Option<PartitionIncrease> {
        self.pending_increases.first().copied()
    }

    /// Removes a partition increase once the group has committed all events published before it.
    pub fn complete(&mut self, increase: PartitionIncrease) {
        self.pending_increases.retain(|pending| *pending != increase);
    }
}

fn gcd(a: u32, b: u32) -> u32 {
    if b == 0 { a } else { gcd(b, a % b) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of units (sets of partitions that go to one member) initially, and after each partition
    /// increase completes.
    fn unit_count_history(counts: &[u32]) -> Vec<Option<u32>> {
        let (partitions, previous_counts) = counts.split_last().unwrap();
        let mut colocation = Colocation::default();
        colocation.record_increases(*partitions, previous_counts, Timestamp(1));
        let mut units = vec![colocation.unit_count()];
        while let Some(increase) = colocation.oldest_increase() {
            colocation.complete(increase);
            units.push(colocation.unit_count());
        }
        units
    }

    #[test]
    fn colocated_sets_shrink_as_partition_increases_complete() {
        assert_eq!(unit_count_history(&[4, 8]), [Some(4), None]);
        assert_eq!(unit_count_history(&[4, 6]), [Some(2), None]);
        assert_eq!(unit_count_history(&[3, 5]), [Some(1), None]);
        assert_eq!(unit_count_history(&[3, 4, 6, 12]), [Some(1), Some(2), Some(6), None]);
    }

    #[test]
    fn assigns_all_partitions_together_while_count_history_may_be_truncated() {
        let even_counts: Vec<u32> = (1..=17).map(|half| half * 2).collect();
        assert_eq!(unit_count_history(&even_counts)[..2], [Some(1), Some(2)]);
        assert_eq!(unit_count_history(&even_counts[1..])[0], Some(2));
    }
}
