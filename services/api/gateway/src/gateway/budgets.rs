//! The memory budgets of a node. Each kind of memory has its own budget, so that users of one never wait for another.

use std::sync::Arc;

use meridian_transport::byte_budget::ByteBudget;

/// The sizes, in bytes, of the budgets that have no setting of their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InternalBudgets {
    /// Memory for the decoded events of large publishes.
    pub decoded_events: u64,
    /// Memory for large cursors, and for batches that a subscription holds back until other lanes catch up. Both are
    /// long-lived, so they do not share the delivery budget.
    pub cursors: u64,
    /// Memory for unpacking batches for subscribers. The batches in their packed form are counted separately.
    pub unpacking: u64,
    /// Memory for responses that are cached for other readers, across all streams.
    pub response_cache: u64,
}

impl InternalBudgets {
    pub const DEFAULT: Self =
        Self { decoded_events: 64 << 20, cursors: 48 << 20, unpacking: 64 << 20, response_cache: 16 << 20 };

    /// The smallest sizes at which every valid request can still succeed:
    ///
    /// - `decoded_events` fits a publish with the most events and headers;
    /// - half of `cursors` fits the largest cursor, because held-back batches may use the other half;
    /// - `unpacking` fits two of the largest splits, so that one stalled subscriber does not block all others.
    pub const MIN: Self =
        Self { decoded_events: 24 << 20, cursors: 16 << 20, unpacking: 32 << 20, response_cache: 2 << 20 };

    pub fn total_bytes(&self) -> u64 {
        self.decoded_events + self.cursors + self.unpacking + self.response_cache
    }
}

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
    /// Creates the memory budgets. The first three arguments are the sizes of the `request_messages`, `delivery_memory`
    /// and `latest_by_key_budget` budgets.
    pub fn new(request_bytes: u64, delivery_bytes: u64, key_bytes: u64, internal: InternalBudgets) -> Self {
        Self {
            request_messages: ByteBudget::new(request_bytes),
            decoded_events: ByteBudget::new(internal.decoded_events),
            delivery_memory: ByteBudget::new(delivery_bytes),
            cursor_budget: ByteBudget::new(internal.cursors),
            unpacking_memory: ByteBudget::new(internal.unpacking),
            latest_by_key_budget: ByteBudget::new(key_bytes),
        }
    }
}
