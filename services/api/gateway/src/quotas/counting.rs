//! Counts callers' usage, for quotas and for billing.

use meridian_shard::Publish;
use meridian_types::TenantId;

use crate::gateway::Gateway;
use crate::gateway::caller::Caller;
use crate::gateway::quota_table::limit::Limit;
use crate::gateway::tally::{Handed, Place, Used};

fn is_tallied(gateway: &Gateway, tenant: TenantId) -> bool {
    gateway.tally().counts(tenant, || gateway.catalog().state().billing().metering().is_some())
}

/// Starts metering a batch that is sent to its shard, for the caller or for the node itself. Returns `None` if the
/// tenant is not metered.
pub(crate) fn count_handed(gateway: &Gateway, publish: &Publish, is_callers: bool) -> Option<Handed> {
    let (place, bytes) = ((publish.tenant, publish.stream), publish.batch.len() as u64);
    let caller = if is_callers { gateway.caller() } else { &Caller::Nobody };
    is_tallied(gateway, publish.tenant).then(|| gateway.tally().hand(place, bytes, caller))
}

/// Charges the caller for the bytes and requests of a read from a stream.
pub fn count_read(gateway: &Gateway, place @ (tenant, _): Place, egress_bytes: u64, requests: u64) {
    let payer = gateway.payer(tenant);
    payer.take(Limit::Egress, egress_bytes);
    payer.take(Limit::Requests, requests);
    if (egress_bytes, requests) != (0, 0) && !gateway.acts_for_itself() && is_tallied(gateway, tenant) {
        gateway.tally().add(place, gateway.principal(), Used { egress_bytes, requests, ..Used::default() });
    }
}
