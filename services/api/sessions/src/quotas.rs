//! Applies quotas to the session of a non-native client, such as Kafka. Such protocols have no flow control, so the
//! server throttles by pausing reads on the connection.

use std::time::Duration;

use meridian_types::{StreamId, TenantId};
use meridian_wire::Reason;

use super::session::ProtocolSession;
use meridian_gateway::gateway::quota_table::account::CallerQuotas;
use meridian_gateway::gateway::quota_table::limit::{
    FETCH_RATE_LIMIT_KINDS, PUBLISH_RATE_LIMIT_KINDS, QuotaLimitKind,
};
use meridian_gateway::quotas::accounting::charge_for_read;
use meridian_gateway::quotas::throttle::MAX_THROTTLE_WAIT;

/// Delay before the next check for a session that is far over a rate quota or over the connection quota.
const QUOTA_RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The direction of a session's event traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrafficDirection {
    /// The client publishes.
    Ingress,
    /// The client reads.
    Egress,
}

impl TrafficDirection {
    const fn rate_limits(self) -> &'static [QuotaLimitKind] {
        match self {
            Self::Ingress => PUBLISH_RATE_LIMIT_KINDS,
            Self::Egress => FETCH_RATE_LIMIT_KINDS,
        }
    }
}

impl ProtocolSession {
    /// Returns the session's tenant. `None` if no quotas are configured or the session has no tenant.
    fn quota_tenant(&self) -> Option<TenantId> {
        let gateway = self.0.describe_call.gateway();
        if gateway.quota_table().is_empty() {
            return None;
        }
        gateway.catalog().state().tenant_by_name(&gateway.default_tenant().ok()?).map(|row| row.id)
    }

    pub(super) fn caller_quotas(&self) -> Option<CallerQuotas> {
        self.quota_tenant().map(|tenant| self.0.describe_call.gateway().caller_quotas(tenant))
    }

    /// Returns how long the client should pause requests in this direction.
    pub fn throttle_time(&self, traffic: TrafficDirection) -> Duration {
        self.caller_quotas().map_or(Duration::ZERO, |quotas| {
            quotas.throttle_time(traffic.rate_limits()).min(MAX_THROTTLE_WAIT)
        })
    }

    /// Waits until the quota allows the next request in the direction `traffic` to be read.
    ///
    /// A publisher waits indefinitely, because its requests are pipelined and rejecting one would reorder its events. A
    /// consumer's wait is limited, to keep its connection usable: a consumer that is far over its quota gets empty
    /// responses.
    pub async fn wait_for_quota(&self, traffic: TrafficDirection) {
        let gateway = self.0.describe_call.gateway();
        let max_wait = if traffic == TrafficDirection::Ingress { Duration::MAX } else { MAX_THROTTLE_WAIT };
        while let Some(tenant) = self.quota_tenant() {
            let Err(error) = gateway.wait_for_quota(tenant, traffic.rate_limits(), max_wait).await else {
                return;
            };
            tokio::time::sleep(QUOTA_RECHECK_INTERVAL).await;
            if traffic == TrafficDirection::Egress || error.reason != Reason::QuotaExceeded {
                return;
            }
        }
    }

    /// Returns the egress quota in bytes per second, or `None` if unlimited.
    pub fn egress_limit_bytes_per_sec(&self) -> Option<u64> {
        self.caller_quotas()?.limit(QuotaLimitKind::EgressRate)
    }

    /// Records that a response carried `bytes` of the data that [`ProtocolSession::read`] returned for a stream.
    pub fn record_egress(&self, stream: StreamId, bytes: u64) {
        let gateway = self.0.read_call.gateway();
        if let Some(row) = gateway.catalog().state().stream(stream) {
            charge_for_read(gateway, (row.tenant, stream), bytes, 1);
        }
    }
}
