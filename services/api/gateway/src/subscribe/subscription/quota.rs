//! Applies egress quotas to a subscription. A throttled subscription reads nothing, so it holds no memory and is not
//! treated as a slow reader.

use std::sync::Arc;

use tokio::time::Instant;

use super::Subscription;
use crate::gateway::quota_table::account::{CallerQuotas, ThrottleStatus};
use crate::gateway::quota_table::limit::QuotaLimitKind;
use meridian_transport::byte_budget::ByteBudget;

/// Limits a single read to a fraction of the per-second egress quota (the quota divided by this number), so that the
/// tenant's other readers get a share.
const MIN_READS_PER_SECOND_OF_QUOTA: u64 = 4;

impl Subscription {
    pub(super) fn caller_quotas(&self) -> CallerQuotas {
        self.gateway.caller_quotas(self.stream_row.tenant)
    }

    /// Returns when to check the quota again, or `None` if the subscription may read now.
    pub(super) fn throttled_until(&mut self) -> Option<Instant> {
        loop {
            if self.quota_throttle.is_none() {
                self.quota_throttle = self.caller_quotas().throttle(&[QuotaLimitKind::EgressRate]);
            }
            match self.quota_throttle.as_mut()?.poll() {
                ThrottleStatus::WaitUntil(recheck_at) => return Some(recheck_at),
                ThrottleStatus::Ready => return None,
                ThrottleStatus::LimitChanged => self.quota_throttle = None,
            }
        }
    }

    /// Returns the memory budget for reads and the maximum bytes of one read.
    pub(super) fn memory_budget_and_max_read_bytes(&self) -> (Arc<ByteBudget>, usize) {
        let quotas = self.caller_quotas();
        let budget = quotas
            .reader_memory_budgets()
            .map_or(&self.gateway.memory_budgets().delivery_memory, |budgets| &budgets.delivery_memory);
        let egress_quota_share_bytes = quotas
            .limit(QuotaLimitKind::EgressRate)
            .map_or(u64::MAX, |limit| limit / MIN_READS_PER_SECOND_OF_QUOTA);
        let max_bytes = self
            .credit_bytes
            .max(0)
            .unsigned_abs()
            .min(budget.capacity_bytes())
            .min(egress_quota_share_bytes);
        let max_bytes = usize::try_from(max_bytes).unwrap_or(usize::MAX);
        (budget.clone(), self.gateway.config().subscriber_buffer_bytes.min(max_bytes).max(1))
    }

    /// Returns the memory budget for decompressing and splitting batches.
    pub(super) fn batch_splitting_memory_budget(&self) -> Arc<ByteBudget> {
        self.caller_quotas()
            .reader_memory_budgets()
            .map_or(&self.gateway.memory_budgets().batch_unpacking_memory, |budgets| {
                &budgets.batch_unpacking_memory
            })
            .clone()
    }
}
