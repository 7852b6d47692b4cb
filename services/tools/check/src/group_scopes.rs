//! Collects the scopes and leases of a cluster's consumer groups and queues.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use meridian_connect::target::ConnectionFlags;
use meridian_sdk::v1::{GroupScope, GroupSummary, Tenant};
use meridian_types::TenantName;
use meridian_types::feature_level::FeatureLevel;

use super::facts::{ClusterDiagnostics, GroupScopes};

/// Number of tenants whose groups are read at the same time.
const MAX_CONCURRENT_TENANTS: usize = 16;
/// Number of regions and witnesses that a majority lease needs.
const MIN_LEASE_VOTERS: usize = 3;

/// Collects [`ClusterDiagnostics::group_scopes`]. A support bundle omits it, because it names streams.
pub async fn gather_group_scopes(
    target: &ConnectionFlags,
    timeout: Duration,
    facts: &ClusterDiagnostics,
) -> GroupScopes {
    let mut scopes = GroupScopes::default();
    if facts.overview.regions.len() < 2 {
        return scopes;
    }
    for tenants in facts.tenants.chunks(MAX_CONCURRENT_TENANTS) {
        let requests = tenants.iter().map(|tenant| gather_tenant(target, timeout, facts, tenant));
        for tenant in join_all(requests).await.into_iter().flatten() {
            scopes.regional.extend(tenant.regional);
            scopes.without_lease.extend(tenant.without_lease);
            scopes.streams_with_global.extend(tenant.streams_with_global);
        }
    }
    scopes
}

async fn gather_tenant(
    target: &ConnectionFlags,
    timeout: Duration,
    facts: &ClusterDiagnostics,
    tenant: &Tenant,
) -> Option<GroupScopes> {
    let tenant_name = TenantName::new(&tenant.name).ok()?;
    let admin = target.with_tenant(tenant_name).any_region_client(timeout).ok()?.admin();
    let regions = &facts.overview.regions;
    let listings = join_all(regions.iter().map(|region| admin.list_groups_of_region(&region.name))).await;
    let (mut scopes, mut global) = (GroupScopes::default(), BTreeMap::new());
    for group in listings.into_iter().flatten().flatten() {
        let is_global = group.scope() == GroupScope::Global;
        let GroupSummary { stream: Some(stream), group, active_region, .. } = group else { continue };
        let name = format!("{}/{}@{group}", stream.tenant, stream.stream);
        if is_global {
            scopes.streams_with_global.insert((stream.tenant, stream.stream.clone()));
            global.insert(name, (stream.stream, group, active_region));
        } else {
            let regions = scopes.regional.entry(name).or_default();
            // A node before release 0.3.0 lists its own region's groups for every region.
            if !regions.contains(&active_region) {
                regions.push(active_region);
            }
        }
    }
    // A regional group can exist beside a global one if their regions were disconnected when one was created.
    for (name, (.., active_region)) in &global {
        if let Some(regions) =
            scopes.regional.get_mut(name).filter(|regions| !regions.contains(active_region))
        {
            regions.push(active_region.clone());
        }
    }
    let can_lease = facts.overview.feature_level >= FeatureLevel::V0_4.number()
        && regions.len() + facts.overview.witnesses.len() >= MIN_LEASE_VOTERS;
    // The groups of a tenant that survives a region are fenced without the setting.
    if can_lease && tenant.survival_status.is_none() {
        for (name, (stream, group, _)) in global {
            if Box::pin(admin.get_group(&stream, &group)).await.is_ok_and(|group| !group.majority_lease) {
                scopes.without_lease.push(name);
            }
        }
    }
    Some(scopes)
}
