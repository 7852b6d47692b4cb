//! Throttles callers that are over a quota: unary calls are rejected, and streams wait.

use std::time::Duration;

use meridian_types::TenantId;
use meridian_wire::ApiError;
use tokio::time::sleep_until;

use crate::gateway::Gateway;
use crate::gateway::caller::Caller;
use crate::gateway::quota_table::account::{Payer, TurnIs};
use crate::gateway::quota_table::limit::{Limit, PUBLISHING};
use meridian_transport::call_limits::Call;

/// A unary call is admitted if its wait would be at most this long. Otherwise streams, which resume as soon as they
/// may, would starve it.
pub(crate) const GRACE: Duration = Duration::from_millis(250);
/// A publisher that would have to wait longer gets an error, because clients treat a long silence as a dead node.
pub const HELD_AT_MOST: Duration = Duration::from_secs(10);

impl Gateway {
    /// Returns the quotas that apply to the caller in a tenant.
    pub fn payer(&self, tenant: TenantId) -> Payer {
        if tenant == TenantId::SYSTEM || self.acts_for_itself() {
            return self.quota_table().payer(None, None);
        }
        self.quota_table().payer(Some(tenant), self.principal())
    }

    /// Returns whether the node acts for itself. Its own reads, such as a queue's prefetch, are neither limited nor
    /// billed: workers are charged on delivery.
    pub(super) fn acts_for_itself(&self) -> bool {
        matches!(self.caller(), Caller::Nobody)
    }

    /// Admits or rejects a call without waiting.
    ///
    /// # Errors
    /// QUOTA_EXCEEDED.
    pub(crate) fn check_quotas(
        &self,
        payer: &Payer,
        rates: &[Limit],
        grace: Duration,
    ) -> Result<(), ApiError> {
        payer.seat(self.caller().connection())?;
        payer.check(rates, grace)
    }

    /// Rejects a Publish before its message is read, if the principal alone shows that it is over a quota.
    ///
    /// # Errors
    /// QUOTA_EXCEEDED.
    pub(crate) fn check_unread(&self, path: &str) -> Result<(), ApiError> {
        let Some(principal) = self.principal() else { return Ok(()) };
        if self.quota_table().is_empty() || Call::of(path) != Call::Publish {
            return Ok(());
        }
        let state = self.catalog().state();
        let tenant = match state.access().grants().tenants_of(principal).as_deref() {
            Some([only]) => state.tenant_named(only).map(|row| row.id),
            _ => None,
        };
        self.quota_table().payer(tenant, Some(principal)).check(PUBLISHING, GRACE)
    }

    /// Waits until the caller's quotas in a tenant allow it to continue.
    ///
    /// # Errors
    /// QUOTA_EXCEEDED, immediately, if the wait would exceed about `max_wait`. NOT_READY if the node is stopping.
    pub async fn until_turn(
        &self,
        tenant: TenantId,
        rates: &[Limit],
        patience: Duration,
    ) -> Result<(), ApiError> {
        loop {
            let payer = self.payer(tenant);
            self.check_quotas(&payer, rates, patience)?;
            let Some(mut turn) = payer.turn(rates) else { return Ok(()) };
            loop {
                match turn.look() {
                    TurnIs::Come => return Ok(()),
                    TurnIs::Void => break,
                    TurnIs::Ahead(_) if self.is_draining() => return Err(self.not_ready()),
                    TurnIs::Ahead(at) => sleep_until(at).await,
                }
            }
        }
    }
}
