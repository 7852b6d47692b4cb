//! Counts what callers use: against their quotas, and for their bills.

use meridian_shard::Publish;
use meridian_types::TenantId;

use crate::gateway::Gateway;
use crate::gateway::caller::Caller;
use crate::gateway::quota_table::limit::Limit;
use crate::gateway::tally::{Handed, Place, Used};

impl Gateway {
    fn is_tallied(&self, tenant: TenantId) -> bool {
        self.tally().counts(tenant, || self.catalog().state().billing().metering().is_some())
    }

    /// A batch is handed to its shard: the caller's, or else the node's own. None: it is not metered.
    pub(crate) fn count_handed(&self, publish: &Publish, is_callers: bool) -> Option<Handed> {
        let (place, bytes) = ((publish.tenant, publish.stream), publish.batch.len() as u64);
        let caller = if is_callers { self.caller() } else { &Caller::Nobody };
        self.is_tallied(publish.tenant).then(|| self.tally().hand(place, bytes, caller))
    }

    /// The caller is given so many bytes of a stream, for so many requests.
    pub(crate) fn count_read(&self, place @ (tenant, _): Place, egress_bytes: u64, requests: u64) {
        let payer = self.payer(tenant);
        payer.take(Limit::Egress, egress_bytes);
        payer.take(Limit::Requests, requests);
        if (egress_bytes, requests) != (0, 0) && !self.acts_for_itself() && self.is_tallied(tenant) {
            self.tally().add(place, self.principal(), Used { egress_bytes, requests, ..Used::default() });
        }
    }
}
