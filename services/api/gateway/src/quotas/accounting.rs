//! Counts callers' usage, for quotas and for billing.

use meridian_shard::ShardPublishRequest;
use meridian_types::TenantId;
use meridian_types::home::ORDER_PARTITION;

use crate::gateway::Gateway;
use crate::gateway::caller::Caller;
use crate::gateway::quota_table::limit::QuotaLimitKind;
use crate::gateway::usage_counters::{PendingBatchUsage, UsageAmounts, UsageKey};

fn is_metered(gateway: &Gateway, tenant: TenantId) -> bool {
    gateway
        .usage_counters()
        .should_count(tenant, || gateway.catalog().state().billing().metering_settings().is_some())
}

/// Starts metering a batch that is being sent to its shard. The usage is attributed to the caller if `from_client` is
/// set, and otherwise to the node. Returns `None` if the tenant is not metered.
pub(crate) fn meter_publish(
    gateway: &Gateway,
    publish: &ShardPublishRequest,
    from_client: bool,
) -> Option<PendingBatchUsage> {
    let (key, bytes) = ((publish.tenant, publish.stream), publish.batch.len() as u64);
    let caller = if from_client { gateway.caller() } else { &Caller::Internal };
    (is_metered(gateway, publish.tenant) && publish.partition != ORDER_PARTITION)
        .then(|| gateway.usage_counters().track_batch(key, bytes, caller))
}

/// Charges the caller for the bytes and requests of a read from a stream.
pub fn charge_for_read(gateway: &Gateway, key @ (tenant, _): UsageKey, egress_bytes: u64, requests: u64) {
    let quotas = gateway.caller_quotas(tenant);
    quotas.consume(QuotaLimitKind::EgressRate, egress_bytes);
    quotas.consume(QuotaLimitKind::RequestRate, requests);
    meter_read(gateway, key, egress_bytes, requests);
}

/// Records a read for billing, without consuming any quota.
pub fn meter_read(gateway: &Gateway, key @ (tenant, _): UsageKey, egress_bytes: u64, request_count: u64) {
    if (egress_bytes, request_count) != (0, 0) && !gateway.is_internal_caller() && is_metered(gateway, tenant)
    {
        gateway.usage_counters().add(
            key,
            gateway.principal(),
            UsageAmounts { egress_bytes, request_count, ..UsageAmounts::default() },
        );
    }
}
