//! How much memory the groups and queues take that this node coordinates, by their own word, and how much they may.
//!
//! Once that is reached, queues are read no further, and no other one comes into memory. Consumer groups take little: they go on for somewhat longer.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use meridian_coordination::group::Group;
use meridian_wire::{ApiError, Reason};

/// What consumer groups may take beyond the limit.
const FOR_GROUPS: u64 = 32 << 20;
/// The most that groups and queues take beyond their limit: that, and rows on their way into the logs.
pub const GROUPS_BEYOND_LIMIT: u64 = FOR_GROUPS + (64 << 20);

/// A group in memory, and whoever looks after it.
const GROUP: usize = 2 << 10;
/// With the longest names.
const MEMBER: usize = 1 << 10;
/// Its positions and its start, in a few regions.
const PARTITION: usize = 512;

/// When it may be better.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// What a group takes besides the events of its queue.
pub(super) fn memory_of(group: Option<&Group>) -> usize {
    GROUP
        + group.map_or(0, |group| group.members.len() * MEMBER + group.owned.len() * PARTITION + group.noted)
}

/// Of a node, over all shards.
pub struct Memory {
    limit: u64,
    taken: AtomicU64,
}

impl Memory {
    pub fn new(limit: u64) -> Arc<Self> {
        Arc::new(Self { limit, taken: AtomicU64::new(0) })
    }

    /// Whether queues may get no more events.
    pub fn is_full(&self) -> bool {
        self.taken.load(Ordering::Relaxed) >= self.limit
    }

    /// Whether nobody may get anything more.
    pub fn is_over(&self) -> bool {
        self.taken.load(Ordering::Relaxed) >= self.limit.saturating_add(FOR_GROUPS)
    }

    /// For whoever wants one more group, or member.
    ///
    /// # Errors
    /// OVERLOADED.
    pub fn check_for_groups(&self) -> Result<(), ApiError> {
        if self.is_over() { Err(self.full()) } else { Ok(()) }
    }

    /// What is said instead of an event that there is no room for.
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

/// What one of them takes, until it is dropped.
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
        // Wraps around where it has become less.
        self.memory.taken.fetch_add(self.bytes.wrapping_sub(before), Ordering::Relaxed);
    }

    /// Whether it may take more. What is there alone may always: otherwise a lower limit would shut it out for good.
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
