//! Holds callers back that are over a quota: calls are refused, streams wait.

use std::time::Duration;

use meridian_types::TenantId;
use meridian_wire::ApiError;
use tokio::time::sleep_until;

use crate::gateway::Gateway;
use crate::gateway::caller::Caller;
use crate::gateway::quota_table::account::{Payer, TurnIs};
use crate::gateway::quota_table::limit::{Limit, PUBLISHING};
use meridian_transport::call_limits::Call;

/// A call passes that would have to wait for no longer. Else streams, which are let go on the moment that they may, would leave it no chance.
pub(crate) const GRACE: Duration = Duration::from_millis(250);
/// A publisher that would have to wait longer is told so: clients take long silence for a node that is gone.
pub const HELD_AT_MOST: Duration = Duration::from_secs(10);

impl Gateway {
    /// The quotas that hold for what the caller does in a tenant.
    pub fn payer(&self, tenant: TenantId) -> Payer {
        if tenant == TenantId::SYSTEM || self.acts_for_itself() {
            return self.quota_table().payer(None, None);
        }
        self.quota_table().payer(Some(tenant), self.principal())
    }

    /// What a node reads for itself, as a queue ahead of its workers, is neither limited nor billed: they pay when they get it.
    pub(super) fn acts_for_itself(&self) -> bool {
        matches!(self.caller(), Caller::Nobody)
    }

    /// Lets a call in, or not, that waits for nothing.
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

    /// Refuses a Publish before its message is read, where the caller's name tells enough.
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

    /// Waits until the caller may go on in a tenant, if that takes no longer than about `patience`.
    ///
    /// # Errors
    /// QUOTA_EXCEEDED, at once. NOT_READY: the node stops.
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
