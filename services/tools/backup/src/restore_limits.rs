//! Finds the parts of a backup that a cluster with other regions cannot hold. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use meridian_sdk::v1;

use super::{StreamRestorePlan, StreamRestoreState};
use crate::cluster_settings::find_paused_link;
use crate::homes::is_ordered_stream;
use crate::manifest::{Manifest, StreamEntry};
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
        manifest.tenant_settings.remove(&tenant);
        manifest.schemas.remove(&tenant);
        if let Some(access) = &mut manifest.access_control {
            access
                .grants
                .retain(|grant| grant.0.resource.split_once('/').is_none_or(|(name, _)| name != tenant));
            access.home_tenants.retain(|_, home| home.0.tenant != tenant);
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
    find_down_region: impl Fn(&str) -> Option<String>,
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
    for (name, saved) in &manifest.tenant_settings {
        let existing = tenants.iter().find(|tenant| tenant.name == *name);
        if saved.0.survival.is_some() && existing.is_none_or(|tenant| tenant.survival.is_none()) {
            let setting = format!("--survive region for tenant {name}");
            match find_down_region(name) {
                Some(region) => {
                    messages.push(format!("cannot restore {setting}: region {region} is unreachable"))
                }
                None => failover_settings.push(setting),
            }
        }
        if saved.0.kafka_defaults.is_some_and(|defaults| defaults.automatic_failover)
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
    if stream.exact.is_some() {
        regions_to_end_restore(stream, tenants, region_count)
    } else {
        min_regions(stream)
    }
}

/// Returns how many regions `EndStreamRestore` needs. Of a surviving tenant's two regions, the home continues alone.
pub(super) fn regions_to_end_restore(
    stream: &StreamRestorePlan,
    tenants: &[v1::Tenant],
    region_count: usize,
) -> usize {
    let min_regions = min_regions(stream);
    if min_regions > 1 || (survives(stream, tenants) && region_count > 2) {
        min_regions.max(region_count / 2 + 1)
    } else {
        min_regions
    }
}

pub(super) fn min_regions(stream: &StreamRestorePlan) -> usize {
    stream.existing_settings.as_ref().unwrap_or(&stream.settings).min_regions as usize
}

/// Returns a warning if a merge cannot record the stream's past partition counts, which readers need for each key's order.
pub(super) fn find_lost_key_order(
    stream: &StreamRestorePlan,
    entry: &StreamEntry,
    existing: Option<&v1::Stream>,
) -> Option<String> {
    let is_recorded =
        stream.merge_source.is_some() || existing.is_some_and(|row| !row.past_partition_counts.is_empty());
    (stream.state.needs_events() && !entry.past_partition_counts.is_empty() && !is_recorded).then(|| {
        format!(
            "{}/{} has added partitions, and this merge cannot record that, so consumers can receive a key's events out \
             of order; see \"Merged streams\" in the backup reference",
            stream.tenant, stream.name
        )
    })
}

fn survives(stream: &StreamRestorePlan, tenants: &[v1::Tenant]) -> bool {
    let tenant = tenants.iter().find(|tenant| tenant.name == stream.tenant);
    let survival = tenant.and_then(|tenant| tenant.survival.as_ref());
    survival.is_some_and(|survival| !survival.excluded_streams.contains(&stream.name))
}

/// Returns how many regions must be reachable to order a stream's events. Of two voters, one takes over alone.
pub(super) fn required_voter_count(stream: &StreamRestorePlan, region_count: usize) -> usize {
    let is_ordered = is_ordered_stream(stream.existing_settings.as_ref().unwrap_or(&stream.settings));
    if is_ordered && region_count > 2 { region_count / 2 + 1 } else { 0 }
}

/// Returns the size of the packs of each tenant's streams that still need events.
pub(super) fn bytes_by_tenant(manifest: &Manifest, streams: &[StreamRestorePlan]) -> BTreeMap<String, u64> {
    let mut bytes: BTreeMap<String, u64> = BTreeMap::new();
    for (stream, entry) in streams.iter().zip(&manifest.streams) {
        if stream.state.needs_events() && stream.event_count > 0 {
            *bytes.entry(stream.tenant.clone()).or_default() +=
                entry.packs.iter().map(|pack| pack.size_bytes).sum::<u64>();
        }
    }
    bytes
}

/// Returns a rejection for each byte quota that is used up, and a warning for each that the restore may use up. Usage is
/// measured at intervals, so a short restore can exceed a quota and still finish.
pub(super) fn check_byte_quotas(
    quotas: &[v1::QuotaStanding],
    bytes_by_tenant: &BTreeMap<String, u64>,
    region_count: usize,
) -> (Vec<String>, Vec<String>) {
    let (mut rejections, mut warnings) = (Vec::new(), Vec::new());
    for standing in quotas {
        let Some(quota) = &standing.quota else { continue };
        let Some(&bytes) = bytes_by_tenant.get(&quota.tenant) else { continue };
        let usage = standing.used.clone().unwrap_or_default();
        let mirrored = bytes.saturating_mul(region_count.saturating_sub(1) as u64);
        for (kind, limit, used, added) in [
            ("stored", quota.stored_bytes, usage.stored_bytes, bytes),
            ("mirrored", quota.mirrored_bytes, usage.mirrored_bytes, mirrored),
        ] {
            let (Some(limit), used) = (limit, used.unwrap_or(0)) else { continue };
            let reason = format!(
                "tenant {}: it has used {used} of its {limit} {kind} bytes, and needs about {added} more; raise the \
                 quota with `meridian quota set`",
                quota.tenant
            );
            if used >= limit {
                rejections.push(format!("the restore would stop at {reason}"));
            } else if added > limit - used {
                warnings.push(format!("the restore may stop at {reason}"));
            }
        }
    }
    (rejections, warnings)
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
    fn byte_quota_rejects_if_used_up_and_warns_if_too_small() {
        let stored =
            |bytes| v1::Quota { tenant: "shop".into(), stored_bytes: Some(bytes), ..Default::default() };
        let bytes = BTreeMap::from([("shop".to_owned(), 50)]);
        for (used, expected) in [(10, (0, 0)), (60, (0, 1)), (120, (1, 0))] {
            let quotas = [v1::QuotaStanding {
                quota: Some(stored(100)),
                used: Some(stored(used)),
                ..Default::default()
            }];
            let (rejections, warnings) = check_byte_quotas(&quotas, &bytes, 3);
            assert_eq!((rejections.len(), warnings.len()), expected);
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
