//! The byte budgets of a node. Each kind of memory has its own, so that holders of one never wait for another.

use std::sync::Arc;

use meridian_transport::byte_budget::ByteBudget;

/// Memory for the decoded events of large publishes, over all of them: several of the largest.
pub const DECODED_BYTES: u64 = 64 << 20;

/// Memory for large cursors and for batches that wait for other lanes, over all subscriptions. Apart from delivery, as they stay.
pub const CURSOR_BYTES: u64 = 48 << 20;

/// Memory for batches that are split for subscribers, besides the batches themselves: several of the largest.
pub const OPENED_BYTES: u64 = 64 << 20;

/// Memory for metering, but for the books: reports that wait for a second region, and frames that are written and read.
pub const USAGE_BYTES: u64 = 32 << 20;

/// See the module.
pub struct Budgets {
    /// Messages of requests, until the shard is done with them.
    pub requests: Arc<ByteBudget>,
    /// Decoded events of large publishes.
    pub decoded: Arc<ByteBudget>,
    /// Batches on their way to subscribers.
    pub delivery: Arc<ByteBudget>,
    /// Large cursors.
    pub cursors: Arc<ByteBudget>,
    /// Batches that are split.
    pub opened: Arc<ByteBudget>,
    /// The keys of readers that want the latest event of each.
    pub keys: Arc<ByteBudget>,
}

impl Budgets {
    /// Three of them are configured.
    pub fn new(request_bytes: u64, delivery_bytes: u64, key_bytes: u64) -> Self {
        Self {
            requests: ByteBudget::new(request_bytes),
            decoded: ByteBudget::new(DECODED_BYTES),
            delivery: ByteBudget::new(delivery_bytes),
            cursors: ByteBudget::new(CURSOR_BYTES),
            opened: ByteBudget::new(OPENED_BYTES),
            keys: ByteBudget::new(key_bytes),
        }
    }
}
