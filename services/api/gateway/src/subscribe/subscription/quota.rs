//! A subscription under a quota: it reads nothing while it waits for its turn, so it holds no memory then, and is not taken for slow.

use std::sync::Arc;

use tokio::time::Instant;

use super::Subscription;
use crate::gateway::quota_table::account::{Payer, TurnIs};
use crate::gateway::quota_table::limit::Limit;
use meridian_transport::byte_budget::ByteBudget;

/// It reads no more at once than one of so many parts of what it may in a second, so that others of its tenant get their turns.
const READS_A_SECOND: u64 = 4;

impl Subscription {
    pub(super) fn payer(&self) -> Payer {
        self.gateway.payer(self.row.tenant)
    }

    /// When it is to ask again whether it may read; none: it may now.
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

    /// The budget for what it reads, and how many bytes that may be at once.
    pub(super) fn read_at_once(&self) -> (Arc<ByteBudget>, usize) {
        let payer = self.payer();
        let budget = payer.reader_budgets().map_or(&self.gateway.budgets().delivery, |own| &own.delivery);
        let allowed = payer.limit(Limit::Egress).map_or(u64::MAX, |limit| limit / READS_A_SECOND);
        let most = self.credit.max(0).unsigned_abs().min(budget.capacity()).min(allowed);
        let most = usize::try_from(most).unwrap_or(usize::MAX);
        (budget.clone(), self.gateway.config().subscriber_buffer_bytes.min(most).max(1))
    }

    /// The budget for the batches that it opens.
    pub(super) fn opened_budget(&self) -> Arc<ByteBudget> {
        self.payer().reader_budgets().map_or(&self.gateway.budgets().opened, |own| &own.opened).clone()
    }
}
