//! Applies egress quotas to a subscription. A throttled subscription reads nothing, so it holds no memory and is not
//! treated as a slow reader.

use std::sync::Arc;

use tokio::time::Instant;

use super::Subscription;
use crate::gateway::quota_table::account::{Payer, TurnIs};
use crate::gateway::quota_table::limit::Limit;
use meridian_transport::byte_budget::ByteBudget;

/// One read uses at most this fraction (1/n) of the per-second quota, so that the tenant's other readers get a share.
const READS_A_SECOND: u64 = 4;

impl Subscription {
    pub(super) fn payer(&self) -> Payer {
        self.gateway.payer(self.row.tenant)
    }

    /// Returns when to check the quota again, or `None` if the subscription may read now.
    pub(super) fn held_until(&mut self) -> Option<Instant> {
        loop {
            if self.turn.is_none() {
                self.turn = self.payer().turn(&[Limit::Egress]);
            }
            match self.turn.as_mut()?.look() {
                TurnIs::Ahead(at) => return Some(at),
                TurnIs::Come => return None,
                TurnIs::Void => self.turn = None,
            }
        }
    }

    /// Returns the memory budget for reads and the maximum bytes of one read.
    pub(super) fn read_at_once(&self) -> (Arc<ByteBudget>, usize) {
        let payer = self.payer();
        let budget = payer.reader_budgets().map_or(&self.gateway.budgets().delivery, |own| &own.delivery);
        let allowed = payer.limit(Limit::Egress).map_or(u64::MAX, |limit| limit / READS_A_SECOND);
        let most = self.credit.max(0).unsigned_abs().min(budget.capacity()).min(allowed);
        let most = usize::try_from(most).unwrap_or(usize::MAX);
        (budget.clone(), self.gateway.config().subscriber_buffer_bytes.min(most).max(1))
    }

    /// Returns the memory budget for decompressing and splitting batches.
    pub(super) fn opened_budget(&self) -> Arc<ByteBudget> {
        self.payer().reader_budgets().map_or(&self.gateway.budgets().opened, |own| &own.opened).clone()
    }
}
