//! A guest under its quotas. Its protocol has no flow control: whoever speaks it asks here how long to read nothing of its connection.

use std::time::Duration;

use meridian_types::{StreamId, TenantId};
use meridian_wire::Reason;

use super::guest::Guest;
use meridian_gateway::gateway::quota_table::account::Payer;
use meridian_gateway::gateway::quota_table::limit::{FETCHING, Limit, PUBLISHING};
use meridian_gateway::quotas::counting::count_read;
use meridian_gateway::quotas::holding::HELD_AT_MOST;

/// How long a guest that is far over a quota, or has one connection too many, waits before the next check.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Which way a guest's events go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic {
    /// It publishes.
    In,
    /// It reads.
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
    /// Its tenant; none: nobody has a quota, or it has no tenant.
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

    /// For how long it is to send no such request.
    pub fn throttle(&self, traffic: Traffic) -> Duration {
        self.payer().map_or(Duration::ZERO, |payer| payer.wait(traffic.rates()).min(HELD_AT_MOST))
    }

    /// Waits until its next such request may be read. A publisher waits for as long as it takes: its requests are pipelined, so refusing
    /// one would reorder its events. A reader that is far over its quota gets empty answers, which keeps its connection usable.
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

    /// How many bytes of events it may be given in a second; none: any number.
    pub fn egress_limit(&self) -> Option<u64> {
        self.payer()?.limit(Limit::Egress)
    }

    /// An answer gives it so many bytes of what [`Guest::read`] has read of a stream.
    pub fn count_answered(&self, stream: StreamId, bytes: u64) {
        let gateway = self.0.reads.gateway();
        if let Some(row) = gateway.catalog().state().stream(stream) {
            count_read(gateway, (row.tenant, stream), bytes, 1);
        }
    }
}
