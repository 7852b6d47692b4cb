//! Tracks and limits the estimated memory of the groups and queues that this node coordinates.
//!
//! At the limit, queues stop reading and no further queue is loaded. Consumer groups are small, so they get some
//! headroom above it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use meridian_coordination::group::Group;
use meridian_wire::{ApiError, Reason};

/// Memory that consumer groups may use above the limit.
const FOR_GROUPS: u64 = 32 << 20;
/// Maximum memory use above the limit: the headroom for groups plus rows waiting to be written.
pub const GROUPS_BEYOND_LIMIT: u64 = FOR_GROUPS + (64 << 20);

/// Fixed cost of a group in memory, including its tasks.
const GROUP: usize = 2 << 10;
/// Estimated size of a member with names of maximum length.
const MEMBER: usize = 1 << 10;
/// Estimated size of a partition's positions and start offsets, for a few regions.
const PARTITION: usize = 512;

/// Retry delay suggested to clients when memory is full.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Estimates a group's memory, excluding the events of its queue.
pub(super) fn memory_of(group: Option<&Group>) -> usize {
    GROUP
        + group.map_or(0, |group| group.members.len() * MEMBER + group.owned.len() * PARTITION + group.noted)
}

/// The memory budget for groups and queues across all shards of a node.
pub struct Memory {
    limit: u64,
    taken: AtomicU64,
}

impl Memory {
    pub fn new(limit: u64) -> Arc<Self> {
        Arc::new(Self { limit, taken: AtomicU64::new(0) })
    }

    /// Whether the limit is reached, so that queues must not read more events.
    pub fn is_full(&self) -> bool {
        self.taken.load(Ordering::Relaxed) >= self.limit
    }

    /// Whether the headroom for consumer groups is used up too.
    pub fn is_over(&self) -> bool {
        self.taken.load(Ordering::Relaxed) >= self.limit.saturating_add(FOR_GROUPS)
    }

    /// Checks that there is memory for another group or member.
    ///
    /// # Errors
    /// OVERLOADED.
    pub fn check_for_groups(&self) -> Result<(), ApiError> {
        if self.is_over() { Err(self.full()) } else { Ok(()) }
    }

    /// Returns the OVERLOADED error for a request that needs more memory.
    pub fn full(&self) -> ApiError {
        let limit = self.limit;
        let message = format!(
            "this node has reached its memory limit of {limit} bytes for consumer groups and work \
             queues; try again, reduce the number of leased and delayed events, or raise \
             limits.group_bytes"
        );
        ApiError::new(Reason::Overloaded, message).with("limit_bytes", limit).retry_after(RETRY_AFTER)
    }
}

/// One user's part of the [`GroupMemory`], released on drop.
pub(crate) struct Share {
    memory: Arc<Memory>,
    bytes: u64,
}

impl Share {
    pub fn new(memory: &Arc<Memory>) -> Self {
        Self { memory: memory.clone(), bytes: 0 }
    }

    pub fn set(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.bytes, bytes as u64);
        // Wrapping arithmetic turns the addition into a subtraction when the reservation shrinks.
        self.memory.taken.fetch_add(self.bytes.wrapping_sub(before), Ordering::Relaxed);
    }

    /// Whether this reservation may grow. A sole user always may, because a lowered limit would otherwise block it
    /// permanently.
    pub fn has_room(&self) -> bool {
        !self.memory.is_full() || self.memory.taken.load(Ordering::Relaxed) <= self.bytes
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_all_take_together_has_a_limit() {
        let memory = Memory::new(1000);
        let (mut one, mut other) = (Share::new(&memory), Share::new(&memory));
        one.set(900);
        assert!(one.has_room() && !memory.is_full());
        one.set(1100);
        assert!(one.has_room() && memory.is_full(), "nobody else takes anything");
        other.set(10);
        assert!(!one.has_room() && !other.has_room());
        assert!(memory.check_for_groups().is_ok(), "they take little");
        assert!(memory.full().message.contains("limits.group_bytes"));
        one.set(50);
        assert!(other.has_room() && !memory.is_full());
        one.set(usize::try_from(FOR_GROUPS).unwrap() + 1000);
        assert_eq!(memory.check_for_groups().unwrap_err().reason, Reason::Overloaded);
        drop(one);
        assert!(memory.check_for_groups().is_ok());
        drop(other);
        assert_eq!(memory.taken.load(Ordering::Relaxed), 0);
    }
}
