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
const READS_PER_SECOND: u64 = 4;

impl Subscription {
    pub(super) fn payer(&self) -> CallerQuotas {
        self.gateway.payer(self.row.tenant)
    }

    /// Returns when to check the quota again, or `None` if the subscription may read now.
    pub(super) fn throttled_until(&mut self) -> Option<Instant> {
        loop {
            if self.quota_ticket.is_none() {
                self.quota_ticket = self.payer().throttle(&[LimitKind::Egress]);
            }
            match self.quota_ticket.as_mut()?.poll() {
                ThrottleStatus::WaitUntil(at) => return Some(at),
                ThrottleStatus::Ready => return None,
                ThrottleStatus::LimitChanged => self.quota_ticket = None,
            }
        }
    }

    /// Returns the memory budget for reads and the maximum bytes of one read.
    pub(super) fn read_budget(&self) -> (Arc<ByteBudget>, usize) {
        let payer = self.payer();
        let budget =
            payer.reader_budgets().map_or(&self.gateway.budgets().delivery, |budgets| &budgets.delivery);
        let allowed = payer.limit(LimitKind::Egress).map_or(u64::MAX, |limit| limit / READS_PER_SECOND);
        let max_bytes = self.credit.max(0).unsigned_abs().min(budget.capacity()).min(allowed);
        let max_bytes = usize::try_from(max_bytes).unwrap_or(usize::MAX);
        (budget.clone(), self.gateway.config().subscriber_buffer_bytes.min(max_bytes).max(1))
    }

    /// Returns the memory budget for decompressing and splitting batches.
    pub(super) fn split_budget(&self) -> Arc<ByteBudget> {
        self.payer()
            .reader_budgets()
            .map_or(&self.gateway.budgets().unpacked, |budgets| &budgets.unpacked)
            .clone()
    }
}
