//! The memory budgets of a node. Each kind of memory has its own budget, so that users of one never wait for another.

use std::sync::Arc;

use meridian_transport::byte_budget::ByteBudget;

/// Total memory for the decoded events of large publishes. It fits several publishes of the maximum size.
pub const DECODED_EVENTS_BUDGET_BYTES: u64 = 64 << 20;

/// Total memory for large cursors and for batches that wait for other lanes. They are long-lived, so they do not share
/// the delivery budget.
pub const CURSOR_BUDGET_BYTES: u64 = 48 << 20;

/// Total memory for unpacking batches for subscribers, in addition to the packed batches. It fits several batches of
/// the maximum size.
pub const UNPACK_BUDGET_BYTES: u64 = 64 << 20;

/// Memory for usage metering, excluding the ledger. It covers usage reports that wait to reach a second region, and
/// frames being written or read.
pub const USAGE_METERING_BUDGET_BYTES: u64 = 32 << 20;

/// The memory budgets shared by all calls on a node.
pub struct Budgets {
    /// Memory for request messages, reserved until the shard has processed them.
    pub requests: Arc<ByteBudget>,
    /// Memory for the decoded events of large publishes.
    pub decoded_events: Arc<ByteBudget>,
    /// Memory for batches being sent to subscribers.
    pub delivery: Arc<ByteBudget>,
    /// Memory for large subscription cursors.
    pub cursors: Arc<ByteBudget>,
    /// Memory for batches being unpacked for subscribers.
    pub unpacked_batches: Arc<ByteBudget>,
    /// Memory for the event keys tracked by latest-by-key reads.
    pub latest_by_key: Arc<ByteBudget>,
}

impl Budgets {
    /// Creates the budgets. Three sizes are configurable, and the rest are constants.
    pub fn new(request_bytes: u64, delivery_bytes: u64, key_bytes: u64) -> Self {
        Self {
            requests: ByteBudget::new(request_bytes),
            decoded_events: ByteBudget::new(DECODED_EVENTS_BUDGET_BYTES),
            delivery: ByteBudget::new(delivery_bytes),
            cursors: ByteBudget::new(CURSOR_BUDGET_BYTES),
            unpacked_batches: ByteBudget::new(UNPACK_BUDGET_BYTES),
            latest_by_key: ByteBudget::new(key_bytes),
        }
    }
}
