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

#[derive(Debug)]
pub(super) struct CommitHold {
    cut_id: u64,
    started_at: Instant,
    ends_at: Instant,
}

impl TransactionTable {
    /// Whether the caller should wait before it commits a transaction of the tenant.
    pub fn are_commits_held(&self, tenant: TenantId, now: Instant) -> bool {
        self.holds.get(&tenant).is_some_and(|hold| now < hold.ends_at)
    }

    /// Returns a token once the decided commits are complete. Between two holds, commits run for at least as long as
    /// they were held.
    pub(super) fn hold_commits(
        &mut self,
        tenant: TenantId,
        request: &Hold,
        now: Instant,
    ) -> Result<u64, Refusal> {
        let allows_next = |last: &CommitHold| {
            last.cut_id != request.cut_id
                && now >= last.ends_at + last.ends_at.duration_since(last.started_at)
        };
        if self.holds.get(&tenant).is_none_or(allows_next) {
            let hold =
                CommitHold { cut_id: request.cut_id, started_at: now, ends_at: now + MAX_HOLD_DURATION };
            self.holds.insert(tenant, hold);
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
        if let Some(hold) = self.holds.get_mut(&tenant).filter(|hold| hold.cut_id == request.cut_id) {
            hold.ends_at = hold.ends_at.min(now);
        }
        if self.valid_hold_token(tenant) == Some(request.token) { Ok(()) } else { Err(Refusal::WrongState) }
    }

    fn valid_hold_token(&self, tenant: TenantId) -> Option<u64> {
        let &(token, revision) = self.hold_tokens.get(&tenant)?;
        (revision == self.version(tenant).revision).then_some(token)
    }
}
