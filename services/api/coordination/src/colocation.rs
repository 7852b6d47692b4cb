//! Preserves key order in a consumer group after partitions are added. Partitions that may hold the same key are
//! assigned to one member, until the group has committed all events from before the increase.
//!
//! A key's partition is its hash modulo the partition count. The key's old and new partition numbers are therefore
//! congruent modulo the greatest common divisor of the old and new counts. Congruent partitions are assigned as one
//! *unit*, and the member's subscription merges the unit's partitions.

use meridian_types::Timestamp;

/// The catalog keeps only this many earlier partition counts.
const MAX_PAST_PARTITION_COUNTS: usize = 16;

/// An increase of a stream's partition count. It is pending until the group has committed all events published before
/// it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartitionIncrease {
    /// The partition count before the increase.
    pub old_count: u32,
    /// Time at which the coordinator discovered that the stream's partition count had increased.
    pub observed_at: Timestamp,
}

/// Tracks the increases of a stream's partition count for which a group has not yet committed all earlier events. Only
/// [`PartitionColocation::partition_count_before_increases`] is persisted: the next coordinator derives the other state from the catalog.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PartitionColocation {
    /// The stream's partition count as last recorded for the group, or 0 if no count has been recorded.
    partition_count: u32,
    /// Partition increases, oldest first, for which the group has not yet committed all earlier events.
    pending_increases: Vec<PartitionIncrease>,
    /// Partition counts below this value may be unknown, because the catalog keeps only a limited history of a stream's
    /// partition counts.
    min_known_partition_count: u32,
    /// Whether a background task is waiting for the group to commit all events published before the oldest partition
    /// increase.
    pub is_watch_task_running: bool,
}

impl PartitionColocation {
    /// Creates the state of a group that has `partition_count` partitions and no pending partition increase.
    pub(crate) fn starting_at(partition_count: u32) -> Self {
        Self { partition_count, ..Self::default() }
    }

    /// Returns the stream's partition count before the oldest increase that may still affect uncommitted events, or the
    /// current count if there is no such increase. Returns 0 if the count is unknown.
    pub(crate) fn partition_count_before_increases(&self) -> u32 {
        self.oldest_increase().map_or(self.partition_count, |increase| increase.old_count)
    }

    /// Records the increases of the stream's partition count since the last call.
    pub(crate) fn record_partition_increases(
        &mut self,
        partitions: u32,
        previous_counts: &[u32],
        now: Timestamp,
    ) {
        if partitions <= self.partition_count {
            return;
        }
        let previous_partition_count = std::mem::replace(&mut self.partition_count, partitions);
        if previous_counts.len() >= MAX_PAST_PARTITION_COUNTS {
            self.min_known_partition_count = previous_counts[0];
        }
        let unrecorded_counts =
            previous_counts.iter().filter(|old_count| **old_count >= previous_partition_count.max(1));
        self.pending_increases
            .extend(unrecorded_counts.map(|&old_count| PartitionIncrease { old_count, observed_at: now }));
    }

    /// Returns the number of units (sets of partitions that must go to one member), or `None` if each partition is
    /// assigned separately.
    pub(crate) fn assignment_unit_count(&self) -> Option<u32> {
        if self.oldest_increase()?.old_count <= self.min_known_partition_count {
            return Some(1);
        }
        Some(self.pending_increases.iter().map(|increase| increase.old_count).fold(self.partition_count, gcd))
    }

    /// Whether an earlier coordinator, which assigned `assigned_count` partitions, knew of an increase that this node's
    /// catalog lacks. Any two partitions may then share keys.
    pub(crate) fn lacks_increase_to(&self, assigned_count: usize) -> bool {
        (1..assigned_count).contains(&(self.partition_count as usize))
    }

    /// Returns the oldest partition increase for which the group has not yet committed all earlier events.
    pub fn oldest_increase(&self) -> Option<PartitionIncrease> {
        self.pending_increases.first().copied()
    }

    /// Stops tracking a partition increase. Called once the group has committed all events that were published before
    /// the increase.
    pub fn complete_increase(&mut self, increase: PartitionIncrease) {
        self.pending_increases.retain(|pending| *pending != increase);
    }
}

fn gcd(a: u32, b: u32) -> u32 {
    if b == 0 { a } else { gcd(b, a % b) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of colocated partition sets at the start, and after each partition increase completes. All
    /// partitions of a set go to the same member. `counts` lists the stream's successive partition counts.
    fn unit_count_history(counts: &[u32]) -> Vec<Option<u32>> {
        let (partitions, previous_counts) = counts.split_last().unwrap();
        let mut colocation = PartitionColocation::default();
        colocation.record_partition_increases(*partitions, previous_counts, Timestamp(1));
        let mut unit_counts = vec![colocation.assignment_unit_count()];
        while let Some(increase) = colocation.oldest_increase() {
            colocation.complete_increase(increase);
            unit_counts.push(colocation.assignment_unit_count());
        }
        unit_counts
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
