//! Throttles callers that are over a quota: unary calls are rejected, and streams wait.

use std::time::Duration;

use meridian_types::TenantId;
use meridian_wire::ApiError;
use tokio::time::sleep_until;

use crate::gateway::Gateway;
use crate::gateway::caller::Caller;
use crate::gateway::quota_table::account::{CallerQuotas, ThrottleStatus};
use crate::gateway::quota_table::limit::{PUBLISH_RATE_LIMIT_KINDS, QuotaLimitKind};
use meridian_transport::call_limits::CallKind;

/// A unary call is admitted without waiting if its quota would be available within this time. Without this grace
/// period, streaming calls would use the whole quota and starve unary calls.
pub(crate) const UNARY_CALL_QUOTA_GRACE_PERIOD: Duration = Duration::from_millis(250);
/// The longest quota wait before a publisher gets an error instead, because clients treat a long silence as a dead
/// node.
pub const MAX_THROTTLE_WAIT: Duration = Duration::from_secs(10);

impl Gateway {
    /// Returns the quotas that apply to the caller in a tenant.
    pub fn caller_quotas(&self, tenant: TenantId) -> CallerQuotas {
        if tenant == TenantId::SYSTEM || self.is_internal_caller() {
            return self.quota_table().quotas_for(None, None);
        }
        self.quota_table().quotas_for(Some(tenant), self.principal())
    }

    /// Returns whether the caller is the node itself rather than a client. The node's own reads, such as a queue's
    /// prefetch, are neither limited nor billed, because workers are charged when the events are delivered.
    pub(super) fn is_internal_caller(&self) -> bool {
        matches!(self.caller(), Caller::Internal)
    }

    /// Checks the caller's connection quota and the given rate limits, and rejects the call instead of throttling it.
    ///
    /// # Errors
    /// QUOTA_EXCEEDED if a quota is exceeded.
    pub(crate) fn check_quotas(
        &self,
        quotas: &CallerQuotas,
        rate_limits: &[QuotaLimitKind],
        grace: Duration,
    ) -> Result<(), ApiError> {
        quotas.admit_connection(self.caller().connection())?;
        quotas.check_rate_limits(rate_limits, grace)
    }

    /// Rejects an over-quota Publish call before its message is read. The stream is not known yet, so this checks only
    /// the principal's quotas, and the tenant's if the principal has grants in exactly one tenant.
    ///
    /// # Errors
    /// QUOTA_EXCEEDED.
    pub(crate) fn precheck_publish_quota(&self, path: &str) -> Result<(), ApiError> {
        let Some(identity) = self.identity() else { return Ok(()) };
        if self.quota_table().is_empty() || CallKind::from_path(path) != CallKind::Publish {
            return Ok(());
        }
        let state = self.catalog().state();
        let tenant = match state.access().grants().tenants_with_grants_for(identity).as_deref() {
            Some([only_tenant]) => state.tenant_by_name(only_tenant).map(|row| row.id),
            _ => None,
        };
        self.quota_table()
            .quotas_for(tenant, self.principal())
            .check_rate_limits(PUBLISH_RATE_LIMIT_KINDS, UNARY_CALL_QUOTA_GRACE_PERIOD)
    }

    /// Waits until the caller's quotas in a tenant allow it to continue.
    ///
    /// # Errors
    /// QUOTA_EXCEEDED, immediately, if the wait would exceed about `max_wait`. NOT_READY if the node is stopping.
    pub async fn wait_for_quota(
        &self,
        tenant: TenantId,
        rate_limits: &[QuotaLimitKind],
        max_wait: Duration,
    ) -> Result<(), ApiError> {
        loop {
            let quotas = self.caller_quotas(tenant);
            self.check_quotas(&quotas, rate_limits, max_wait)?;
            let Some(mut throttle) = quotas.throttle(rate_limits) else { return Ok(()) };
            loop {
                match throttle.poll() {
                    ThrottleStatus::Ready => return Ok(()),
                    ThrottleStatus::LimitChanged => break,
                    ThrottleStatus::WaitUntil(_) if self.is_draining() => return Err(self.not_ready_error()),
                    ThrottleStatus::WaitUntil(wake_at) => sleep_until(wake_at).await,
                }
            }
        }
    }
}
