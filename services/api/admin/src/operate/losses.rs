//! Computes from a survey of all nodes what the forced removal of a region loses.

use std::collections::{BTreeMap, BTreeSet};

use meridian_metadata::catalog::Catalog;
use meridian_types::{Hlc, Lane, NodeId, Partition, RegionId, Seq, ShardId, writer_name};
use meridian_wire::v1;

use super::drain::{Survey, to_logs};

/// Maximum number of lanes in a report, so that it fits in one message.
const MAX_REPORTED_LANES: usize = 5000;

/// The ends of a lane in the leaving region and in the others.
#[derive(Default)]
struct LaneEnds {
    leaving: u64,
    surviving: u64,
    surviving_hlc: u64,
}

pub(super) fn losses(catalog: &Catalog, region: RegionId, survey: &Survey) -> v1::RemovalLosses {
    let mut ends: BTreeMap<Lane, LaneEnds> = BTreeMap::new();
    for (node, response) in survey {
        for row in &response.lanes {
            let Some(Ok(lane)) = row.lane.as_ref().map(Lane::try_from) else { continue };
            let ends = ends.entry(lane).or_default();
            if is_in(catalog, *node, region) {
                ends.leaving = ends.leaving.max(row.end);
            } else if row.end > ends.surviving {
                (ends.surviving, ends.surviving_hlc) = (row.end, row.hlc);
            }
        }
    }
    let (silent_nodes, silent_other_nodes): (Vec<NodeId>, Vec<NodeId>) = catalog
        .nodes()
        .map(|node| node.id)
        .filter(|node| !survey.contains_key(node))
        .partition(|node| is_in(catalog, *node, region));
    let is_exact = silent_nodes.is_empty();
    let unmirrored = unmirrored_lanes(catalog, region, &ends);
    ends.extend(unmirrored.iter().map(|lane| (*lane, LaneEnds::default())));
    let mut lanes = Vec::new();
    for (lane, ends) in ends {
        let events = ends.leaving.saturating_sub(ends.surviving);
        let (Some(stream), Some(origin)) = (catalog.stream(lane.stream), catalog.region(lane.origin.region))
        else {
            continue;
        };
        if events > 0 || (!is_exact && (origin.id == region || unmirrored.contains(&lane))) {
            lanes.push(v1::LaneLoss {
                tenant: catalog.tenant(stream.tenant).map(|row| row.name.to_string()).unwrap_or_default(),
                stream: stream.name.to_string(),
                partition: lane.partition.0,
                origin: writer_name(origin.name.as_str(), lane.origin.incarnation, origin.incarnation),
                first_offset: ends.surviving,
                events,
                last_surviving_ms: Hlc(ends.surviving_hlc).time().0,
            });
        }
    }
    lanes.sort_by_key(|row| std::cmp::Reverse((row.events, row.first_offset == 0, row.last_surviving_ms)));
    let events = lanes.iter().map(|lane| lane.events).sum();
    let omitted_lanes = lanes.len().saturating_sub(MAX_REPORTED_LANES) as u64;
    lanes.truncate(MAX_REPORTED_LANES);
    v1::RemovalLosses {
        events,
        lanes,
        omitted_lanes,
        unreachable_nodes: silent_nodes.into_iter().map(|node| node.0).collect(),
        unreachable_other_nodes: silent_other_nodes.into_iter().map(|node| node.0).collect(),
    }
}

/// Returns the lanes that `region` may have of its restricted streams for which no node reported a lane. This covers a
/// stream that only `region` stored, and that got another region after `region` went down.
fn unmirrored_lanes(catalog: &Catalog, region: RegionId, ends: &BTreeMap<Lane, LaneEnds>) -> BTreeSet<Lane> {
    let reported: BTreeSet<_> = ends.keys().map(|lane| lane.stream).collect();
    let is_surveyed = |shard: ShardId| shard.origin.region == region || catalog.shard_has_ended(shard);
    let mut lanes = BTreeSet::new();
    let Some(leaving) = catalog.region(region) else { return lanes };
    for stream in catalog.streams().filter(|stream| !reported.contains(&stream.id)) {
        let is_restricted = catalog.set_of(stream).is_some_and(|set| set.regions.is_some());
        if !is_restricted || !catalog.regions_of(stream).contains(&leaving.name) {
            continue;
        }
        for origin in catalog.all_regions().flat_map(|row| row.origins()) {
            let partitions = (0..stream.settings.partitions).map(Partition);
            let candidates = partitions.map(|partition| Lane { stream: stream.id, partition, origin });
            lanes.extend(candidates.filter(|lane| catalog.shard_of(*lane).is_some_and(is_surveyed)));
        }
    }
    lanes
}

/// Returns the last seq outside `region` of each shard of which a restored region is waiting for more.
pub(super) fn surviving_seqs(catalog: &Catalog, region: RegionId, survey: &Survey) -> BTreeMap<ShardId, Seq> {
    let mut reports = to_logs(survey);
    reports.retain(|node, _| !is_in(catalog, *node, region));
    let mut seqs = BTreeMap::new();
    for row in catalog.live_regions().filter(|row| row.id != region) {
        for (shard, target) in catalog.shards_of(row.origin()).flat_map(|shard| row.recovery_targets(shard)) {
            let may_send = |id| catalog.node(id).is_some_and(|node| catalog.may_store(node.region, shard.no));
            let sources = reports.iter().filter(|(node, _)| may_send(**node));
            let logs = sources.filter_map(|(_, report)| report.shards.get(&shard));
            let surviving = logs.map(|log| log.end).max().unwrap_or_default();
            if surviving < target {
                seqs.insert(shard, surviving);
            }
        }
    }
    seqs
}

pub(super) fn is_in(catalog: &Catalog, node: NodeId, region: RegionId) -> bool {
    catalog.node(node).is_some_and(|row| row.region == region)
}
