//! Applies quotas to a protocol session. Its protocol has no flow control, so the protocol server throttles by pausing
//! reads on the connection.

use std::time::Duration;

use meridian_types::{StreamId, TenantId};
use meridian_wire::Reason;

use super::guest::Guest;
use meridian_gateway::gateway::quota_table::account::Payer;
use meridian_gateway::gateway::quota_table::limit::{FETCHING, Limit, PUBLISHING};
use meridian_gateway::quotas::counting::count_read;
use meridian_gateway::quotas::holding::HELD_AT_MOST;

/// Delay before the next check for a session that is far over a rate quota or over the connection quota.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The direction of a session's event traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic {
    /// The client publishes.
    In,
    /// The client reads.
    Out,
}

impl Traffic {
    const fn rates(self) -> &'static [Limit] {
        match self {
            Self::In => PUBLISHING,
            Self::Out => FETCHING,
        }
    }
}

impl Guest {
    /// Returns the session's tenant. `None` if no quotas are configured or the session has no tenant.
    fn limited_in(&self) -> Option<TenantId> {
        let gateway = self.0.looks.gateway();
        if gateway.quota_table().is_empty() {
            return None;
        }
        gateway.catalog().state().tenant_named(&gateway.own_tenant().ok()?).map(|row| row.id)
    }

    pub(super) fn payer(&self) -> Option<Payer> {
        self.limited_in().map(|tenant| self.0.looks.gateway().payer(tenant))
    }

    /// Returns how long the client should pause requests in this direction.
    pub fn throttle(&self, traffic: Traffic) -> Duration {
        self.payer().map_or(Duration::ZERO, |payer| payer.wait(traffic.rates()).min(HELD_AT_MOST))
    }

    /// Waits until the next request in this direction may be read. A publisher waits indefinitely: its requests are
    /// pipelined, so rejecting one would reorder its events. A reader that is far over its quota gets empty responses,
    /// which keeps its connection usable.
    pub async fn until_turn(&self, traffic: Traffic) {
        let gateway = self.0.looks.gateway();
        let patience = if traffic == Traffic::In { Duration::MAX } else { HELD_AT_MOST };
        while let Some(tenant) = self.limited_in() {
            let Err(error) = gateway.until_turn(tenant, traffic.rates(), patience).await else { return };
            tokio::time::sleep(RECHECK_INTERVAL).await;
            if traffic == Traffic::Out || error.reason != Reason::QuotaExceeded {
                return;
            }
        }
    }

    /// Returns the egress quota in bytes per second, or `None` if unlimited.
    pub fn egress_limit(&self) -> Option<u64> {
        self.payer()?.limit(Limit::Egress)
    }

    /// Records that a response carried `bytes` of the data that [`ProtocolSession::read`] returned for a stream.
    pub fn count_answered(&self, stream: StreamId, bytes: u64) {
        let gateway = self.0.reads.gateway();
        if let Some(row) = gateway.catalog().state().stream(stream) {
            count_read(gateway, (row.tenant, stream), bytes, 1);
        }
    }
}
