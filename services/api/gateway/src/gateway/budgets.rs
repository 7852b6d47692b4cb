//! The memory budgets of a node. Each kind of memory has its own budget, so that users of one never wait for another.

use std::sync::Arc;

use meridian_transport::byte_budget::ByteBudget;

/// Total memory for the decoded events of large publishes. It fits several publishes of the maximum size.
pub const DECODED_EVENTS_BUDGET_BYTES: u64 = 64 << 20;

/// Total memory for large cursors, and for batches that a subscription holds back until other lanes catch up. Both are
/// long-lived, so they do not share the delivery budget.
pub const CURSOR_BUDGET_BYTES: u64 = 48 << 20;

/// Total memory for unpacking batches for subscribers, which is enough for several batches of the maximum size. The
/// memory of the batches in their packed form is counted separately.
pub const UNPACK_BUDGET_BYTES: u64 = 64 << 20;

/// Memory for usage metering, excluding the ledger. It covers usage reports that wait to reach a second region, and
/// frames being written or read.
pub const USAGE_METERING_BUDGET_BYTES: u64 = 32 << 20;

/// The memory budgets shared by all calls on a node.
pub struct Budgets {
    /// Memory for request messages, reserved until the shard has processed them.
    pub request_messages: Arc<ByteBudget>,
    /// Memory for the decoded events of large publishes.
    pub decoded_events: Arc<ByteBudget>,
    /// Memory for batches being sent to subscribers.
    pub delivery_memory: Arc<ByteBudget>,
    /// Memory for large subscription cursors.
    pub cursor_budget: Arc<ByteBudget>,
    /// Memory for batches being unpacked for subscribers.
    pub unpacking_memory: Arc<ByteBudget>,
    /// Memory for the event keys tracked by latest-by-key reads.
    pub latest_by_key_budget: Arc<ByteBudget>,
}

impl Budgets {
    /// Creates the memory budgets. The arguments are the sizes of the `request_messages`, `delivery_memory` and
    /// `latest_by_key_budget` budgets. The other budgets have fixed sizes.
    pub fn new(request_bytes: u64, delivery_bytes: u64, key_bytes: u64) -> Self {
        Self {
            request_messages: ByteBudget::new(request_bytes),
            decoded_events: ByteBudget::new(DECODED_EVENTS_BUDGET_BYTES),
            delivery_memory: ByteBudget::new(delivery_bytes),
            cursor_budget: ByteBudget::new(CURSOR_BUDGET_BYTES),
            unpacking_memory: ByteBudget::new(UNPACK_BUDGET_BYTES),
            latest_by_key_budget: ByteBudget::new(key_bytes),
        }
    }
}
