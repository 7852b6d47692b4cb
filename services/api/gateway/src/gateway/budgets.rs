//! A node's memory budgets. Each use of memory, such as publishing or delivery, has its own budget, so that one use
//! never waits for another.

use std::sync::Arc;

use meridian_transport::byte_budget::ByteBudget;

/// The sizes, in bytes, of the budgets that have no setting of their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InternalMemoryLimits {
    /// Memory for the decoded events of large publishes.
    pub decoded_event_bytes: u64,
    /// Memory for large cursors, and for batches that a subscription holds back until other lanes catch up. Both are
    /// long-lived, so they do not share the delivery budget.
    pub cursor_bytes: u64,
    /// Memory for unpacking batches for subscribers. The batches in their packed form are counted separately.
    pub batch_unpacking_bytes: u64,
    /// Memory for responses that are cached for other readers, across all streams.
    pub response_cache_bytes: u64,
}

impl InternalMemoryLimits {
    pub const DEFAULT: Self = Self {
        decoded_event_bytes: 64 << 20,
        cursor_bytes: 48 << 20,
        batch_unpacking_bytes: 64 << 20,
        response_cache_bytes: 16 << 20,
    };

    /// The smallest sizes at which every valid request can still succeed:
    ///
    /// - `decoded_event_bytes` fits a publish with the most events and headers;
    /// - half of `cursor_bytes` fits the largest cursor, because held-back batches may use the other half;
    /// - `batch_unpacking_bytes` fits two of the largest splits, so that one stalled subscriber does not block all others.
    pub const MIN: Self = Self {
        decoded_event_bytes: 24 << 20,
        cursor_bytes: 16 << 20,
        batch_unpacking_bytes: 32 << 20,
        response_cache_bytes: 2 << 20,
    };

    pub fn total_bytes(&self) -> u64 {
        self.decoded_event_bytes + self.cursor_bytes + self.batch_unpacking_bytes + self.response_cache_bytes
    }
}

/// Memory for usage metering, excluding the ledger. It covers usage reports that wait to reach a second region, and
/// frames being written or read.
pub const USAGE_METERING_BUDGET_BYTES: u64 = 32 << 20;

/// The memory budgets shared by all calls on a node.
pub struct MemoryBudgets {
    /// Memory for request messages, reserved until the shard has processed them.
    pub request_message_memory: Arc<ByteBudget>,
    /// Memory for the decoded events of large publishes.
    pub decoded_event_memory: Arc<ByteBudget>,
    /// Memory for batches being sent to subscribers.
    pub delivery_memory: Arc<ByteBudget>,
    /// Memory for large subscription cursors.
    pub cursor_memory: Arc<ByteBudget>,
    /// Memory for batches being unpacked for subscribers.
    pub batch_unpacking_memory: Arc<ByteBudget>,
    /// Memory for the event keys tracked by latest-by-key reads.
    pub latest_by_key_memory: Arc<ByteBudget>,
}

impl MemoryBudgets {
    /// Creates the memory budgets. The first three arguments are the sizes of the `request_message_memory`, `delivery_memory`
    /// and `latest_by_key_memory` budgets.
    pub fn new(
        request_bytes: u64,
        delivery_bytes: u64,
        key_bytes: u64,
        internal: InternalMemoryLimits,
    ) -> Self {
        Self {
            request_message_memory: ByteBudget::new(request_bytes),
            decoded_event_memory: ByteBudget::new(internal.decoded_event_bytes),
            delivery_memory: ByteBudget::new(delivery_bytes),
            cursor_memory: ByteBudget::new(internal.cursor_bytes),
            batch_unpacking_memory: ByteBudget::new(internal.batch_unpacking_bytes),
            latest_by_key_memory: ByteBudget::new(key_bytes),
        }
    }
}
