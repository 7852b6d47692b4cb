//! Holds back a tenant's commits while a backup takes its cut.
//!
//! A hold only helps the cut to succeed. The cut is correct if its *token* is still valid afterwards: a token is issued
//! while no commit is in progress, and is lost with the next commit, adoption or change of the coordinator.

use std::time::{Duration, Instant};

use meridian_types::TenantId;
use meridian_wire::v1::stored_transaction::State;
use meridian_wire::v1::transaction_request::Hold;
use meridian_wire::v1::transaction_response::Refusal;

use super::TransactionTable;

const MAX_HOLD_DURATION: Duration = Duration::from_secs(5);
const MAX_PARTIAL_HOLD_DURATION: Duration = Duration::from_secs(3);
/// A partial hold uses up the budget of a period this many times as long, which limits such holds to 2% of the time.
const PARTIAL_HOLD_COST_FACTOR: u32 = 50;
/// How far ahead partial holds may use the budget, so that a cut can be retried.
const PARTIAL_HOLD_CREDIT: Duration = Duration::from_secs(100);

#[derive(Debug)]
pub(super) struct CommitHold {
    cut_id: u64,
    started_at: Instant,
    ends_at: Instant,
    /// The time up to which earlier holds have used the budget.
    charged_from: Instant,
}

impl CommitHold {
    fn duration(&self) -> Duration {
        self.ends_at.duration_since(self.started_at)
    }
}

impl TransactionTable {
    /// Whether the caller should wait before it commits a transaction of the tenant.
    pub fn are_commits_held(&self, tenant: TenantId, now: Instant) -> bool {
        self.holds.range((tenant, false)..=(tenant, true)).any(|(_, hold)| now < hold.ends_at)
    }

    /// Returns a token once the decided commits are complete. The pause between two holds of a kind is at least as
    /// long as the first.
    pub(super) fn hold_commits(
        &mut self,
        tenant: TenantId,
        request: &Hold,
        now: Instant,
    ) -> Result<u64, Refusal> {
        let last = self.holds.get(&(tenant, request.is_partial));
        let charged_from = last
            .filter(|_| request.is_partial)
            .map_or(now, |last| now.max(last.charged_from + last.duration() * PARTIAL_HOLD_COST_FACTOR));
        if last.is_none_or(|last| last.cut_id != request.cut_id && now >= last.ends_at + last.duration())
            && charged_from <= now + PARTIAL_HOLD_CREDIT
        {
            let ends_at =
                now + if request.is_partial { MAX_PARTIAL_HOLD_DURATION } else { MAX_HOLD_DURATION };
            let hold = CommitHold { cut_id: request.cut_id, started_at: now, ends_at, charged_from };
            self.holds.insert((tenant, request.is_partial), hold);
        }
        let ending = self.ending_transactions.keys().filter(|key| key.0 == tenant);
        if ending.filter_map(|key| self.get(key)).any(|stored| stored.state() == State::Committing) {
            return Err(Refusal::Ending);
        }
        let token = self.valid_hold_token(tenant).unwrap_or(request.token);
        let revision = self.version(tenant).revision;
        self.hold_tokens.insert(tenant, (token, revision));
        Ok(token)
    }

    /// Ends the cut's hold. Fails if a commit may have been decided since its token was issued.
    pub(super) fn release_commits(
        &mut self,
        tenant: TenantId,
        request: &Hold,
        now: Instant,
    ) -> Result<(), Refusal> {
        if let Some(hold) =
            self.holds.get_mut(&(tenant, request.is_partial)).filter(|hold| hold.cut_id == request.cut_id)
        {
            hold.ends_at = hold.ends_at.min(now);
        }
        if self.valid_hold_token(tenant) == Some(request.token) { Ok(()) } else { Err(Refusal::WrongState) }
    }

    fn valid_hold_token(&self, tenant: TenantId) -> Option<u64> {
        let &(token, revision) = self.hold_tokens.get(&tenant)?;
        (revision == self.version(tenant).revision).then_some(token)
    }
}
