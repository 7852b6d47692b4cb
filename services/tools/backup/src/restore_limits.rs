//! Finds the parts of a backup that a cluster with other regions cannot hold. Performs no I/O.

use std::collections::BTreeSet;

use meridian_sdk::v1;

use super::{StreamRestorePlan, StreamRestoreState};
use crate::manifest::Manifest;
use crate::residency::RestoreRegions;

/// Whether a majority of the regions and witnesses remains if one of them fails.
pub(super) fn survives_region_loss(topology: &v1::GetTopologyResponse) -> bool {
    topology.regions.len() + topology.witnesses.len() >= 3
}

/// Removes the tenants whose regions the cluster lacks, except for their streams. Returns a message for each.
pub(super) fn remove_unsupported_tenants(manifest: &mut Manifest, regions: &RestoreRegions) -> Vec<String> {
    let mut messages = Vec::new();
    for tenant in std::mem::take(&mut manifest.tenants) {
        let Err(reason) = regions.check_tenant_regions(&tenant) else {
            manifest.tenants.push(tenant);
            continue;
        };
        messages.push(format!("tenant {tenant} is skipped: {reason}"));
        manifest.share_groups.remove(&tenant);
        manifest.kafka_defaults.remove(&tenant);
        manifest.survival.remove(&tenant);
        manifest.schemas.remove(&tenant);
        if let Some(access) = &mut manifest.access_control {
            access
                .grants
                .retain(|grant| grant.resource.split_once('/').is_none_or(|(name, _)| name != tenant));
            access.home_tenants.retain(|_, home| home.tenant != tenant);
        }
    }
    messages
}

/// Returns a message for each group or setting that the cluster will reject because of its regions.
pub(super) fn expected_rejections(
    manifest: &Manifest,
    streams: &[StreamRestorePlan],
    tenants: &[v1::Tenant],
    topology: &v1::GetTopologyResponse,
    unreachable_regions: &BTreeSet<String>,
) -> Vec<String> {
    let (mut messages, mut failover_settings) = (Vec::new(), Vec::new());
    for (stream, entry) in
        streams.iter().zip(&manifest.streams).filter(|(stream, _)| stream.state.is_restorable())
    {
        let name = format!("{}/{}", stream.tenant, stream.name);
        let fails_over =
            stream.settings.home.as_ref().is_some_and(|home| home.automatic_failover && !home.global_order);
        if fails_over && stream.state == StreamRestoreState::Missing {
            failover_settings.push(format!("automatic failover for {name}"));
        }
        for group in &entry.groups {
            let (region, settings) = (&group.region, group.settings());
            let has_region =
                *region == manifest.region || topology.nodes.iter().any(|node| node.region == *region);
            if settings.scope() != v1::GroupScope::Global
                && (!has_region || unreachable_regions.contains(region))
            {
                messages.push(format!("cannot restore group {} of {name}: the cluster has no reachable nodes in region {region}", group.name));
            }
            if settings.majority_lease && stream.state.needs_events() {
                failover_settings.push(format!("the majority lease of group {} of {name}", group.name));
            }
        }
    }
    for name in &manifest.tenants {
        let existing = tenants.iter().find(|tenant| tenant.name == *name);
        if manifest.survival.contains_key(name) && existing.is_none_or(|tenant| tenant.survival.is_none()) {
            failover_settings.push(format!("--survive region for tenant {name}"));
        }
        if manifest.kafka_defaults.get(name).is_some_and(|defaults| defaults.0.automatic_failover)
            && existing.is_none_or(|tenant| tenant.kafka_defaults.is_none())
        {
            failover_settings.push(format!("automatic failover for the Kafka topics of tenant {name}"));
        }
    }
    if !survives_region_loss(topology) {
        messages.extend(
            failover_settings
                .iter()
                .map(|setting| format!("cannot restore {setting}: it needs three regions or witnesses")),
        );
    }
    messages
}
