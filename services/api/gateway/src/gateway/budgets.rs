//! The memory budgets of a node. Each kind of memory has its own budget, so that users of one never wait for another.

use std::sync::Arc;

use meridian_transport::byte_budget::ByteBudget;

/// Total memory for the decoded events of large publishes. Fits several of the maximum size.
pub const DECODED_BYTES: u64 = 64 << 20;

/// Total memory for large cursors and for batches that wait for other lanes. Separate from the delivery budget, because
/// these are long-lived.
pub const CURSOR_BYTES: u64 = 48 << 20;

/// Memory for unpacking batches for subscribers, in addition to the batches themselves. Fits several of the maximum
/// size.
pub const UNPACKED_BYTES: u64 = 64 << 20;

/// Memory for metering, excluding the ledger: reports that wait for a second region, and frames being written or read.
pub const USAGE_BYTES: u64 = 32 << 20;

/// The memory budgets shared by all calls on a node.
pub struct Budgets {
    /// Request messages, until the shard has processed them.
    pub requests: Arc<ByteBudget>,
    /// Decoded events of large publishes.
    pub decoded: Arc<ByteBudget>,
    /// Batches being sent to subscribers.
    pub delivery: Arc<ByteBudget>,
    /// Large cursors.
    pub cursors: Arc<ByteBudget>,
    /// Batches being unpacked for subscribers.
    pub unpacked: Arc<ByteBudget>,
    /// The keys of latest-by-key reads.
    pub keys: Arc<ByteBudget>,
}

impl Budgets {
    /// Creates the budgets. Three sizes are configurable, and the rest are constants.
    pub fn new(request_bytes: u64, delivery_bytes: u64, key_bytes: u64) -> Self {
        Self {
            requests: ByteBudget::new(request_bytes),
            decoded: ByteBudget::new(DECODED_BYTES),
            delivery: ByteBudget::new(delivery_bytes),
            cursors: ByteBudget::new(CURSOR_BYTES),
            unpacked: ByteBudget::new(UNPACKED_BYTES),
            keys: ByteBudget::new(key_bytes),
        }
    }
}
