//! Finds the parts of a backup that a cluster with other regions cannot hold. Performs no I/O.

use std::collections::BTreeSet;

use meridian_sdk::v1;

use super::{StreamRestorePlan, StreamRestoreState};
use crate::cluster_settings::find_paused_link;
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
            if group.settings().majority_lease && stream.state.needs_events() {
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

/// Returns how many of a stream's regions must store its events before its restore can finish.
pub(super) fn required_region_count(
    stream: &StreamRestorePlan,
    tenants: &[v1::Tenant],
    region_count: usize,
) -> usize {
    let min_regions = stream.existing_settings.as_ref().unwrap_or(&stream.settings).min_regions as usize;
    let survival = tenants
        .iter()
        .find(|tenant| tenant.name == stream.tenant)
        .and_then(|tenant| tenant.survival.as_ref());
    let survives = survival.is_some_and(|survival| !survival.excluded_streams.contains(&stream.name));
    if stream.exact.is_some() && (survives || min_regions > 1) {
        min_regions.max(region_count / 2 + 1)
    } else {
        min_regions
    }
}

/// Describes a paused link, if such links let fewer than `required` of `regions` receive the events of `origins`.
pub(super) fn find_blocking_pause(
    links: &[v1::LinkSettings],
    origins: &[String],
    regions: &[String],
    required: usize,
) -> Option<String> {
    let pauses: Vec<String> =
        regions.iter().filter_map(|region| find_paused_link(links, origins, region)).collect();
    let pause = pauses.first().filter(|_| regions.len() - pauses.len() < required)?;
    Some(format!("{required} regions must store the stream's events, but {pause}"))
}

/// Describes the `unreachable` regions, if they leave fewer than `required` of `regions`.
pub(super) fn find_lost_quorum(
    unreachable: &BTreeSet<String>,
    regions: &[String],
    required: usize,
) -> Option<String> {
    let down: Vec<&str> =
        regions.iter().filter(|region| unreachable.contains(*region)).map(String::as_str).collect();
    (!down.is_empty() && regions.len() - down.len() < required).then(|| {
        format!(
            "{required} regions must store its events, but these are unreachable: {}; bring them back first",
            down.join(", ")
        )
    })
}

/// Whether the `unreachable` regions keep the catalog from accepting changes.
pub(super) fn lacks_catalog_quorum(
    unreachable: &BTreeSet<String>,
    topology: &v1::GetTopologyResponse,
) -> bool {
    !unreachable.is_empty() && topology.nodes.iter().any(|node| node.cut_off)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn down_regions_block_only_the_quorums_that_need_them() {
        let regions = ["eu", "ap", "us"].map(str::to_owned);
        let down = |count: usize| BTreeSet::from_iter(regions[..count].iter().cloned());
        assert!(find_lost_quorum(&down(2), &regions, 2).unwrap().contains("eu, ap"));
        assert_eq!(find_lost_quorum(&down(1), &regions, 2), None);
        assert_eq!(find_lost_quorum(&down(2), &regions, 1), None);
        for (cut_off, expected) in [(false, [false; 3]), (true, [false, true, true])] {
            let nodes = vec![v1::Node { cut_off, ..Default::default() }];
            let topology = v1::GetTopologyResponse { nodes, ..Default::default() };
            assert_eq!([0, 1, 2].map(|count| lacks_catalog_quorum(&down(count), &topology)), expected);
        }
    }

    #[test]
    fn pause_blocks_only_a_stream_that_needs_its_destination() {
        let links = [v1::LinkSettings {
            origin: "us".into(),
            region: "eu".into(),
            paused: true,
            ..Default::default()
        }];
        let regions = ["us", "eu"].map(str::to_owned);
        assert!(
            find_blocking_pause(&links, &regions[..1], &regions, 2).unwrap().contains("link resume us eu")
        );
        assert_eq!(find_blocking_pause(&links, &regions[..1], &regions, 1), None);
        assert_eq!(find_blocking_pause(&links, &regions[1..], &regions, 2), None);
    }
}
