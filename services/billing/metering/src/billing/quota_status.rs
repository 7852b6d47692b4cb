//! Reports the usage of a quota, as this node sees it.

use meridian_access::PrincipalName;
use meridian_types::TenantName;
use meridian_wire::v1;

use crate::billing::state::Billing;

/// Returns the names of the catalog-enforced limits that are exhausted.
fn used_up(quota: &v1::Quota, used: &v1::Quota) -> Vec<String> {
    let both =
        [("streams", quota.streams.zip(used.streams)), ("partitions", quota.partitions.zip(used.partitions))];
    let full = both.into_iter().filter(|(_, both)| both.is_some_and(|(limit, used)| used >= limit));
    full.map(|(name, _)| name.to_owned()).collect()
}

/// Returns a quota's usage and the limits that have been reached.
pub(crate) fn quota_standing(billing: &Billing, quota: &v1::Quota) -> v1::QuotaStanding {
    let (state, accounts) = (billing.catalog().state(), billing.gateway().quota_table().accounts());
    let tenant = TenantName::new(quota.tenant.as_str()).ok();
    let tenant = tenant.and_then(|name| state.tenant_named(&name).map(|row| row.id));
    let account = match tenant {
        Some(tenant) => accounts.tenants.get(&tenant),
        None => PrincipalName::new(&quota.principal).ok().and_then(|name| accounts.principals.get(&name)),
    };
    let mut used = v1::Quota {
        tenant: quota.tenant.clone(),
        principal: quota.principal.clone(),
        streams: quota.streams.and(tenant).map(|tenant| state.streams_of(tenant, None).count() as u64),
        partitions: quota.partitions.and(tenant).map(|tenant| state.partition_count(tenant)),
        ..v1::Quota::default()
    };
    let mut reached = used_up(quota, &used);
    // The quota table may briefly lag behind the catalog.
    let allowances = account.into_iter().flat_map(|account| account.allowances());
    for allowance in allowances.filter(|allowance| allowance.which.of(quota).is_some()) {
        let standing = allowance.standing();
        *allowance.which.in_quota(&mut used) = standing.used;
        if standing.is_reached {
            reached.push(allowance.which.name().to_owned());
        }
    }
    v1::QuotaStanding { quota: Some(quota.clone()), used: Some(used), reached }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_and_partitions_are_reached_at_their_limits() {
        let of = |streams, partitions| v1::Quota { streams, partitions, ..v1::Quota::default() };
        assert_eq!(used_up(&of(Some(1), Some(8)), &of(Some(1), Some(7))), ["streams"]);
        assert_eq!(used_up(&of(None, Some(8)), &of(None, Some(9))), ["partitions"]);
    }
}
