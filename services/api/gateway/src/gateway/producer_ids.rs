//! Ids of idempotent producers, unique over all nodes and restarts.

use std::sync::atomic::{AtomicU64, Ordering};

use meridian_types::{Boot, NodeId, ProducerId};
use meridian_wire::{ApiError, Reason};

const COUNTER_BITS: u32 = 24;
const BOOT_NUMBER_BITS: u32 = 24;
const NODE_ID_BITS: u32 = 15;

/// Allocates producer ids from 15 bits of node id, 24 bits of boot counter and a 24-bit sequence.
pub struct ProducerIds {
    node: NodeId,
    boot: Boot,
    issued_count: AtomicU64,
}

impl ProducerIds {
    /// Creates the allocator for one boot of a node.
    pub fn new(node: NodeId, boot: Boot) -> Self {
        Self { node, boot, issued_count: AtomicU64::new(0) }
    }

    /// Returns the next unused producer ID.
    ///
    /// # Errors
    /// OVERLOADED if the node has used up the IDs available until its next restart.
    pub fn allocate_id(&self) -> Result<ProducerId, ApiError> {
        let sequence_number = self.issued_count.fetch_add(1, Ordering::Relaxed);
        let (node, boot) = (u64::from(self.node.0), self.boot.0);
        if sequence_number >> COUNTER_BITS != 0 || boot >> BOOT_NUMBER_BITS != 0 || node >> NODE_ID_BITS != 0
        {
            return Err(ApiError::new(
                Reason::Overloaded,
                "this node has run out of producer ids; restart the node",
            ));
        }
        let id = node << (BOOT_NUMBER_BITS + COUNTER_BITS) | boot << COUNTER_BITS | sequence_number;
        Ok(ProducerId(id as i64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_unique_and_positive() {
        let new_allocator = |node, boot| ProducerIds::new(NodeId(node), Boot(boot));
        let (first_boot, second_boot, other_node) =
            (new_allocator(1, 1), new_allocator(1, 2), new_allocator((1 << NODE_ID_BITS) - 1, 1));
        let issued_ids = [&first_boot, &first_boot, &second_boot, &other_node]
            .map(|allocator| allocator.allocate_id().unwrap().0);
        assert!(issued_ids.iter().all(|id| *id > 0));
        assert_eq!(issued_ids.iter().collect::<std::collections::BTreeSet<_>>().len(), 4);
        first_boot.issued_count.store(1 << COUNTER_BITS, Ordering::Relaxed);
        assert_eq!(first_boot.allocate_id().unwrap_err().reason, Reason::Overloaded);
    }
}
