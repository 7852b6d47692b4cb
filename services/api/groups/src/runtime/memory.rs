//! Tracks and limits the estimated memory of the groups and queues that this node coordinates.
//!
//! At the limit, queues stop reading and no further queue is loaded. Consumer groups are small, so they may exceed the
//! limit by `CONSUMER_GROUP_HEADROOM_BYTES`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use meridian_coordination::group::Group;
use meridian_wire::{ApiError, Reason};

/// Extra memory that consumer groups may use once the memory limit for groups and queues is reached.
const CONSUMER_GROUP_HEADROOM_BYTES: u64 = 32 << 20;
/// How far the groups' memory use can exceed the memory limit: `CONSUMER_GROUP_HEADROOM_BYTES`, plus an allowance for rows that
/// are waiting to be written.
pub const MAX_MEMORY_OVERSHOOT_BYTES: u64 = CONSUMER_GROUP_HEADROOM_BYTES + (64 << 20);

/// Fixed cost of a group in memory, including its tasks.
const GROUP_OVERHEAD_BYTES: usize = 2 << 10;
/// Estimated size of a member with names of maximum length.
const ESTIMATED_BYTES_PER_MEMBER: usize = 1 << 10;
/// Estimated memory for a group's positions and start offsets in one partition, assuming that the cluster has only a
/// few regions.
const ESTIMATED_BYTES_PER_PARTITION: usize = 512;

/// Retry delay suggested to clients when memory is full.
const MEMORY_FULL_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Estimates a group's memory, excluding the events of its queue.
pub(super) fn estimate_group_bytes(group: Option<&Group>) -> usize {
    GROUP_OVERHEAD_BYTES
        + group.map_or(0, |group| {
            group.members.len() * ESTIMATED_BYTES_PER_MEMBER
                + group.partition_ownership.len() * ESTIMATED_BYTES_PER_PARTITION
                + group.offset_metadata_bytes
        })
}

/// The memory budget for groups and queues across all shards of a node.
pub struct GroupMemoryBudget {
    limit_bytes: u64,
    used_bytes: AtomicU64,
}

impl GroupMemoryBudget {
    pub fn new(limit_bytes: u64) -> Arc<Self> {
        Arc::new(Self { limit_bytes, used_bytes: AtomicU64::new(0) })
    }

    /// Whether the limit is reached, so that queues must not read more events.
    pub fn is_full(&self) -> bool {
        self.used_bytes.load(Ordering::Relaxed) >= self.limit_bytes
    }

    /// Whether memory use has reached the limit plus `CONSUMER_GROUP_HEADROOM_BYTES`, the extra memory that consumer groups may
    /// use.
    pub fn is_full_including_headroom(&self) -> bool {
        self.used_bytes.load(Ordering::Relaxed)
            >= self.limit_bytes.saturating_add(CONSUMER_GROUP_HEADROOM_BYTES)
    }

    /// Checks that there is memory for another group or member.
    ///
    /// # Errors
    /// OVERLOADED if the node's memory limit for groups has been reached.
    pub fn check_room_for_group(&self) -> Result<(), ApiError> {
        if self.is_full_including_headroom() { Err(self.memory_limit_error()) } else { Ok(()) }
    }

    /// Returns the OVERLOADED error for a request that needs more memory.
    pub fn memory_limit_error(&self) -> ApiError {
        let limit_bytes = self.limit_bytes;
        let message = format!(
            "this node has reached its memory limit of {limit_bytes} bytes for consumer groups and work \
             queues; try again, reduce the number of leased and delayed events, or raise \
             limits.group_bytes"
        );
        ApiError::new(Reason::Overloaded, message)
            .with("limit_bytes", limit_bytes)
            .retry_after(MEMORY_FULL_RETRY_DELAY)
    }
}

/// A reserved part of the [`GroupMemoryBudget`] budget, released on drop.
pub(crate) struct MemoryReservation {
    memory_budget: Arc<GroupMemoryBudget>,
    reserved_bytes: u64,
}

impl MemoryReservation {
    pub fn new(memory: &Arc<GroupMemoryBudget>) -> Self {
        Self { memory_budget: memory.clone(), reserved_bytes: 0 }
    }

    pub fn resize(&mut self, bytes: usize) {
        let previous_bytes = std::mem::replace(&mut self.reserved_bytes, bytes as u64);
        // Wrapping arithmetic turns the addition into a subtraction when the reservation shrinks.
        let previous_total = self
            .memory_budget
            .used_bytes
            .fetch_add(self.reserved_bytes.wrapping_sub(previous_bytes), Ordering::Relaxed);
        debug_assert!(previous_total >= previous_bytes, "the used bytes include every reservation");
    }

    /// Returns whether this reservation may grow. A reservation that holds all the used memory may exceed the limit,
    /// because lowering the limit could otherwise block the reservation's queue permanently.
    pub fn can_grow(&self) -> bool {
        !self.memory_budget.is_full()
            || self.memory_budget.used_bytes.load(Ordering::Relaxed) <= self.reserved_bytes
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_limit_applies_to_sum_of_reservations() {
        let memory = GroupMemoryBudget::new(1000);
        let (mut first, mut second) = (MemoryReservation::new(&memory), MemoryReservation::new(&memory));
        first.resize(900);
        assert!(first.can_grow() && !memory.is_full());
        first.resize(1100);
        assert!(first.can_grow() && memory.is_full(), "nobody else takes anything");
        second.resize(10);
        assert!(!first.can_grow() && !second.can_grow());
        assert!(memory.check_room_for_group().is_ok(), "they take little");
        assert!(memory.memory_limit_error().message.contains("limits.group_bytes"));
        first.resize(50);
        assert!(second.can_grow() && !memory.is_full());
        first.resize(usize::try_from(CONSUMER_GROUP_HEADROOM_BYTES).unwrap() + 1000);
        assert_eq!(memory.check_room_for_group().unwrap_err().reason, Reason::Overloaded);
        drop(first);
        assert!(memory.check_room_for_group().is_ok());
        drop(second);
        assert_eq!(memory.used_bytes.load(Ordering::Relaxed), 0);
    }
}
