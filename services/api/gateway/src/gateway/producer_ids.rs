//! Ids of idempotent producers, unique over all nodes and restarts.

use std::sync::atomic::{AtomicU64, Ordering};

use meridian_types::{Boot, NodeId, ProducerId};
use meridian_wire::{ApiError, Reason};

const PRODUCER_ID_COUNTER_BITS: u32 = 24;
const PRODUCER_ID_BOOT_BITS: u32 = 24;
const PRODUCER_ID_NODE_BITS: u32 = 15;

/// Allocates producer ids from 15 bits of node id, 24 bits of boot counter and a 24-bit sequence.
pub struct ProducerIdAllocator {
    node: NodeId,
    boot_number: Boot,
    /// Random, because a disk that was rolled back to a snapshot repeats boot numbers. A new producer with an old id
    /// would have its first batches acknowledged as duplicates.
    sequence_start: u64,
    issued_count: AtomicU64,
}

impl ProducerIdAllocator {
    /// Creates the allocator for one boot of a node.
    pub fn new(node: NodeId, boot_number: Boot) -> Self {
        let sequence_start = rand::random::<u64>() >> (64 - PRODUCER_ID_COUNTER_BITS);
        Self { node, boot_number, sequence_start, issued_count: AtomicU64::new(0) }
    }

    /// Returns the next unused producer ID.
    ///
    /// # Errors
    /// OVERLOADED if the node has used up the IDs available until its next restart.
    pub fn allocate_id(&self) -> Result<ProducerId, ApiError> {
        let sequence_number = self.issued_count.fetch_add(1, Ordering::Relaxed);
        let (node, boot) = (u64::from(self.node.0), self.boot_number.0);
        if sequence_number >> PRODUCER_ID_COUNTER_BITS != 0
            || boot >> PRODUCER_ID_BOOT_BITS != 0
            || node >> PRODUCER_ID_NODE_BITS != 0
        {
            return Err(ApiError::new(
                Reason::Overloaded,
                "this node has run out of producer ids; restart the node",
            ));
        }
        let id = node << (PRODUCER_ID_BOOT_BITS + PRODUCER_ID_COUNTER_BITS)
            | boot << PRODUCER_ID_COUNTER_BITS
            | ((self.sequence_start + sequence_number) % (1 << PRODUCER_ID_COUNTER_BITS));
        Ok(ProducerId(id as i64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_boot_number_does_not_repeat_ids() {
        let first_id = || ProducerIdAllocator::new(NodeId(1), Boot(2)).allocate_id().unwrap();
        assert_ne!([first_id(), first_id()], [first_id(), first_id()]);
    }

    #[test]
    fn ids_are_unique_and_positive() {
        let new_allocator = |node, boot| ProducerIdAllocator::new(NodeId(node), Boot(boot));
        let (first_boot, second_boot, other_node) =
            (new_allocator(1, 1), new_allocator(1, 2), new_allocator((1 << PRODUCER_ID_NODE_BITS) - 1, 1));
        let issued_ids = [&first_boot, &first_boot, &second_boot, &other_node]
            .map(|allocator| allocator.allocate_id().unwrap().0);
        assert!(issued_ids.iter().all(|id| *id > 0));
        assert_eq!(issued_ids.iter().collect::<std::collections::BTreeSet<_>>().len(), 4);
        first_boot.issued_count.store(1 << PRODUCER_ID_COUNTER_BITS, Ordering::Relaxed);
        assert_eq!(first_boot.allocate_id().unwrap_err().reason, Reason::Overloaded);
    }
}
