//! Applies egress quotas to a subscription. A throttled subscription reads nothing, so it holds no memory and is not
//! treated as a slow reader.

use std::sync::Arc;

use tokio::time::Instant;

use super::Subscription;
use crate::gateway::quota_table::account::{CallerQuotas, ThrottleStatus};
use crate::gateway::quota_table::limit::LimitKind;
use meridian_transport::byte_budget::ByteBudget;

/// One read uses at most the per-second egress quota divided by this number, so that the tenant's other readers get a
/// share.
const READ_QUOTA_DIVISOR: u64 = 4;

impl Subscription {
    pub(super) fn caller_quotas(&self) -> CallerQuotas {
        self.gateway.caller_quotas(self.row.tenant)
    }

    /// Returns when to check the quota again, or `None` if the subscription may read now.
    pub(super) fn throttled_until(&mut self) -> Option<Instant> {
        loop {
            if self.quota_throttle.is_none() {
                self.quota_throttle = self.caller_quotas().throttle(&[LimitKind::Egress]);
            }
            match self.quota_throttle.as_mut()?.poll() {
                ThrottleStatus::WaitUntil(recheck_at) => return Some(recheck_at),
                ThrottleStatus::Ready => return None,
                ThrottleStatus::LimitChanged => self.quota_throttle = None,
            }
        }
    }

    /// Returns the memory budget for reads and the maximum bytes of one read.
    pub(super) fn read_budget(&self) -> (Arc<ByteBudget>, usize) {
        let quotas = self.caller_quotas();
        let budget =
            quotas.reader_budgets().map_or(&self.gateway.budgets().delivery, |budgets| &budgets.delivery);
        let quota_bytes =
            quotas.limit(LimitKind::Egress).map_or(u64::MAX, |limit| limit / READ_QUOTA_DIVISOR);
        let max_bytes = self.credit_bytes.max(0).unsigned_abs().min(budget.capacity()).min(quota_bytes);
        let max_bytes = usize::try_from(max_bytes).unwrap_or(usize::MAX);
        (budget.clone(), self.gateway.config().subscriber_buffer_bytes.min(max_bytes).max(1))
    }

    /// Returns the memory budget for decompressing and splitting batches.
    pub(super) fn split_budget(&self) -> Arc<ByteBudget> {
        self.caller_quotas()
            .reader_budgets()
            .map_or(&self.gateway.budgets().unpacked_batches, |budgets| &budgets.unpacked)
            .clone()
    }
}
