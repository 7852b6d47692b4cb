//! Limits the memory that all of a node's links use together (docs/internals/mirroring.md#memory).
//!
//! A received message passes from its connection's HTTP/2 window to a decoding buffer, and its frames then wait to be
//! stored. Each stage has its own budget, and waits only for a later stage, so the stages cannot deadlock.

use std::collections::BTreeMap;

use meridian_storage::{FRAME_HEADER_BYTES, MAX_FRAME_PAYLOAD_BYTES};
use meridian_types::RegionName;
use parking_lot::Mutex;

use crate::budget::Budget;
use crate::protocol::MAX_MESSAGE_BYTES;
use crate::sources::SourceNode;

/// The most that one read of a shard's log returns.
pub(crate) const MAX_READ_BYTES: usize = FRAME_HEADER_BYTES + MAX_FRAME_PAYLOAD_BYTES;
/// Number of regions that can use their whole share of a budget at the same time.
const REGION_SHARES: usize = 4;
/// All HTTP/2 windows together are at most this multiple of a link's credit.
const WINDOW_SHARES: usize = 8;
const MIN_WINDOW_BYTES: usize = 64 << 10;
/// Fits two reads in flight, and the results of a few earlier ones.
const SEND_BYTES_PER_CONNECTION: usize = 40 << 20;
const SEND_BYTES_PER_REGION: usize = 96 << 20;
const SEND_BYTES_FOR_RANGES: usize = 64 << 20;
/// Memory of the connections to and from one node that no shared budget covers: two zstd contexts, the buffers of
/// HTTP/2 and TLS, control messages, and the budgets' private bytes.
const FIXED_BYTES_PER_REMOTE_NODE: usize = 5 << 20;

/// The budgets that all of a node's links share.
pub struct LinkMemory {
    credit_bytes: usize,
    receive: ReceiveBudgets,
    send: Budget,
    send_by_region: Mutex<BTreeMap<RegionName, Budget>>,
    /// Serves searches and repairs. A link may stop reading until its search ends, so they cannot share its budget.
    send_ranges: Budget,
}

#[derive(Clone)]
pub(crate) struct ReceiveBudgets {
    /// Covers a message from its first byte until it is decoded.
    pub decoding: Budget,
    /// Covers uncompressed frames until they are durable.
    pub storing: Budget,
}

/// A link's sources may overdraw its credit, because they send whole frames.
fn storing_bytes_per_link(credit_bytes: usize) -> usize {
    credit_bytes.saturating_add(MAX_MESSAGE_BYTES)
}

impl LinkMemory {
    /// Creates the budgets of a node whose links each have `credit_bytes` of credit.
    pub fn new(credit_bytes: usize) -> Self {
        Self {
            credit_bytes,
            receive: ReceiveBudgets {
                decoding: Budget::new(REGION_SHARES * MAX_MESSAGE_BYTES),
                storing: Budget::new(storing_bytes_per_link(credit_bytes).saturating_mul(REGION_SHARES)),
            },
            send: Budget::new(REGION_SHARES * SEND_BYTES_PER_REGION),
            send_by_region: Mutex::default(),
            send_ranges: Budget::new(SEND_BYTES_FOR_RANGES),
        }
    }

    /// Returns the most memory that links use with this many other regions, and nodes in them.
    pub fn upper_bound_bytes(credit_bytes: usize, region_count: usize, node_count: usize) -> usize {
        let shares = region_count.min(REGION_SHARES);
        let decoding_bytes = (shares * MAX_MESSAGE_BYTES).min(node_count * MAX_FRAME_PAYLOAD_BYTES);
        let overdraft_bytes = decoding_bytes;
        let parts = [
            credit_bytes.saturating_mul(node_count.min(WINDOW_SHARES)),
            decoding_bytes,
            // Frames are copied when they are written.
            credit_bytes.saturating_mul(2 * shares),
            overdraft_bytes,
            (shares * SEND_BYTES_PER_REGION + SEND_BYTES_FOR_RANGES)
                .min(node_count * SEND_BYTES_PER_CONNECTION),
            node_count * FIXED_BYTES_PER_REMOTE_NODE,
        ];
        parts.into_iter().fold(0, usize::saturating_add)
    }

    /// Returns the bytes that are reserved for messages being received, stored or sent.
    pub fn reserved_bytes(&self) -> usize {
        let budgets = [&self.receive.decoding, &self.receive.storing, &self.send, &self.send_ranges];
        budgets.into_iter().map(Budget::reserved_bytes).sum()
    }

    /// Returns the HTTP/2 window of each link connection. Every link may connect to all nodes of the largest region,
    /// which can be its relay. The result changes only when that number doubles, because connections must be renewed.
    pub(crate) fn window_bytes(&self, remote_nodes: &[SourceNode]) -> usize {
        let mut region_sizes: BTreeMap<&RegionName, usize> = BTreeMap::new();
        for node in remote_nodes {
            *region_sizes.entry(&node.region).or_default() += 1;
        }
        let connection_count = region_sizes.len() * region_sizes.values().copied().max().unwrap_or(0);
        (self.credit_bytes / connection_count.div_ceil(WINDOW_SHARES).next_power_of_two())
            .max(MIN_WINDOW_BYTES)
    }

    pub(crate) fn budgets_for_link(&self) -> ReceiveBudgets {
        ReceiveBudgets {
            decoding: self.receive.decoding.child(MAX_MESSAGE_BYTES),
            storing: self.receive.storing.child(storing_bytes_per_link(self.credit_bytes)),
        }
    }

    /// Creates the budget of a connection over which a node of `region` follows shards.
    pub(crate) fn budget_for_feed(&self, region: &RegionName) -> Budget {
        let mut budgets = self.send_by_region.lock();
        let budget = budgets.entry(region.clone()).or_insert_with(|| self.send.child(SEND_BYTES_PER_REGION));
        budget.child(SEND_BYTES_PER_CONNECTION)
    }

    /// Creates the budget of a connection that fetches fixed ranges of frames.
    pub(crate) fn budget_for_ranges(&self) -> Budget {
        self.send_ranges.child(SEND_BYTES_PER_CONNECTION)
    }
}

#[cfg(test)]
#[path = "memory_tests.rs"]
mod tests;
