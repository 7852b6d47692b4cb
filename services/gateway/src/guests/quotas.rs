//! A guest under its quotas. Its protocol has no flow control: whoever speaks it asks here how long to read nothing of its connection.

use std::time::Duration;

use meridian_types::{StreamId, TenantId};

use super::guest::Guest;
use crate::gateway::quota_table::account::Payer;
use crate::gateway::quota_table::limit::{FETCHING, Limit, PUBLISHING};
use crate::quotas::holding::HELD_AT_MOST;

/// A guest that is going to be refused hears so after this, so that it asks no faster.
const REFUSE_AFTER: Duration = Duration::from_secs(1);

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

    /// Waits until its next such request may be read.
    pub async fn until_turn(&self, traffic: Traffic) {
        let Some(tenant) = self.limited_in() else { return };
        if self.0.looks.gateway().until_turn(tenant, traffic.rates(), HELD_AT_MOST).await.is_err() {
            tokio::time::sleep(REFUSE_AFTER).await;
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
            gateway.count_read((row.tenant, stream), bytes, 1);
        }
    }
}
