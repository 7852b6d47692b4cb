//! Computes what is lost if a region is removed by force, from the catalog and the log ends that all nodes report.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use futures::future::join_all;
use meridian_metadata::catalog::{
    Catalog, CatalogChange, CatalogError, Command, FeatureLevel, RegionRemovalStep,
};
use meridian_reads::log_ends::SURVEY_TIMEOUT;
use meridian_reads::reads::ReadRouter;
use meridian_reads::skipped_history::uncovered_ranges;
use meridian_reads::state_rows::StateRowQuery;
use meridian_region::tier_coverage::{intersect_ranges, subtract_ranges, tiered_ranges};
use meridian_types::{Hlc, Lane, NodeId, Offset, Partition, RegionId, Seq, ShardId, Timestamp, writer_name};
use meridian_wire::v1;
use meridian_wire::v1::consequence::Kind;
use tokio::time::timeout;

use super::drain::{LogEndsByNode, gaps_held_only_by, node_log_reports_from_wire};
use super::tier_drain::{TierGaps, is_archived_in, may_lose_end, retains_less_history};
use crate::consequences::of_change;

/// Maximum number of lanes in a report, so that it fits in one message.
const MAX_LANES_PER_LOSS_REPORT: usize = 5000;

/// The offsets of a lane in the leaving region and in the others.
#[derive(Default)]
struct LaneOffsetsAtRemoval {
    /// `None` if no node of the leaving region has reported the lane.
    leaving_region_range: Option<Range<u64>>,
    surviving_ranges: Vec<Range<u64>>,
    surviving_end_offset: u64,
    last_surviving_hlc: u64,
    /// Gaps of the other regions that only the leaving region may be able to serve.
    unshared_gaps: Vec<Range<Offset>>,
}

/// Forces the removal in a copy of the catalog, and returns its refusal or its consequences.
pub(super) fn forced_removal_consequences(
    catalog: &Catalog,
    region: RegionId,
    now: Timestamp,
) -> Result<Vec<v1::Consequence>, CatalogError> {
    let command = |step| Command::new(now, CatalogChange::RemoveRegion(region, step));
    let mut before = catalog.clone();
    for level in catalog.feature_level() + 1..=FeatureLevel::V0_3.number() {
        before.apply(Command::new(now, CatalogChange::RaiseFeatureLevel(level)))?;
    }
    if before.has_feature_level(FeatureLevel::V0_4) {
        // Include the effects of the drain that an earlier attempt began, unless the region is closed already.
        let _ = before.apply(command(RegionRemovalStep::Cancel));
    }
    let mut after = before.clone();
    after.apply(command(RegionRemovalStep::Force { surviving_seqs: BTreeMap::new() }))?;
    Ok(of_change(&before, &after))
}

/// Reports everything that forcing the removal of `region` loses or weakens.
pub(super) async fn removal_report(
    reads: &ReadRouter,
    catalog: &Catalog,
    region: RegionId,
    survey: &LogEndsByNode,
    now: Timestamp,
) -> Result<v1::RemovalLosses, CatalogError> {
    let mut consequences = forced_removal_consequences(catalog, region, now)?;
    consequences.splice(0..0, Box::pin(incomplete_copies(reads, catalog, region, survey)).await);
    Ok(v1::RemovalLosses { consequences, ..compute_removal_losses(catalog, region, survey) })
}

/// Reports the regions that refuse to use their copy of the group state of `region`, because the removal ends that refusal.
async fn incomplete_copies(
    reads: &ReadRouter,
    catalog: &Catalog,
    region: RegionId,
    survey: &LogEndsByNode,
) -> Vec<v1::Consequence> {
    let (query, mut checks) =
        (&StateRowQuery { max_rows_per_shard: 1, ..StateRowQuery::default() }, Vec::new());
    for (node, report) in node_log_reports_from_wire(survey) {
        let Some(holder) = catalog.node(node).and_then(|node| catalog.region(node.region)) else { continue };
        for shard in report.shards.into_keys().filter(|shard| shard.origin.region == region) {
            checks.push(Box::pin(async move {
                let replica =
                    timeout(SURVEY_TIMEOUT, reads.read_replica(Some(node), shard, query)).await.ok()?.ok()?;
                replica.check_complete(catalog, holder.origin()).err().map(|_| &holder.name)
            }));
        }
    }
    let holders: BTreeSet<_> = join_all(checks).await.into_iter().flatten().collect();
    let name = catalog.region(region).map(|row| row.name.to_string()).unwrap_or_default();
    let consequence = |holder| v1::Consequence {
        kind: Kind::DataErased.into(),
        object: format!("region {holder}"),
        message: format!(
            "region {holder} will use its incomplete copy of the groups, queues and transactions of region {name}, so \
             they can skip or repeat events and jobs"
        ),
    };
    holders.into_iter().map(consequence).collect()
}

fn compute_removal_losses(catalog: &Catalog, region: RegionId, survey: &LogEndsByNode) -> v1::RemovalLosses {
    let mut ends: BTreeMap<Lane, LaneOffsetsAtRemoval> = BTreeMap::new();
    let tier_gaps = TierGaps::from_reports(catalog, survey);
    for (node, response) in survey {
        let Some(node_region) = catalog.node(*node).map(|node| node.region) else { continue };
        for row in response.lanes.iter().filter(|row| !row.outside_replica_set) {
            let Some(Ok(lane)) = row.lane.as_ref().map(Lane::try_from) else { continue };
            let ends = ends.entry(lane).or_default();
            let in_leaving_bucket = tiered_ranges(catalog, lane, region);
            if node_region == region {
                let start = in_leaving_bucket.first().map_or(row.start, |first| first.start.0.min(row.start));
                let known = ends.leaving_region_range.take().unwrap_or(row.start..row.end);
                ends.leaving_region_range = Some(known.start.min(start)..known.end.max(row.end));
                continue;
            }
            let start = if retains_less_history(catalog, node_region, region, lane) { row.start } else { 0 };
            let unfilled =
                intersect_ranges(in_leaving_bucket, &tier_gaps.missing_in(catalog, lane, node_region));
            let mut surviving = subtract_ranges(Some(Offset(start)..Offset(row.end)), &unfilled);
            surviving.extend(tiered_ranges(catalog, lane, node_region));
            ends.surviving_ranges.extend(surviving.iter().map(|range| range.start.0..range.end.0));
            // This empty range marks the end up to which offsets can be missing.
            ends.surviving_ranges.push(row.end..row.end);
            if row.end > ends.surviving_end_offset {
                (ends.surviving_end_offset, ends.last_surviving_hlc) = (row.end, row.hlc);
            }
        }
    }
    let (silent_nodes, silent_other_nodes): (Vec<NodeId>, Vec<NodeId>) = catalog
        .nodes()
        .map(|node| node.id)
        .filter(|node| !survey.contains_key(node))
        .partition(|node| is_node_in_region(catalog, *node, region));
    let is_exact = silent_nodes.is_empty();
    let unmirrored = unmirrored_lanes(catalog, region, &ends);
    ends.extend(unmirrored.iter().map(|lane| (*lane, LaneOffsetsAtRemoval::default())));
    for gap in gaps_held_only_by(catalog, region, survey) {
        ends.entry(gap.lane).or_default().unshared_gaps.push(gap.offsets());
    }
    let mut lanes = Vec::new();
    for (lane, offsets) in ends {
        let (Some(stream), Some(origin)) = (catalog.stream(lane.stream), catalog.region(lane.origin.region))
        else {
            continue;
        };
        let leaving = offsets.leaving_region_range.clone().unwrap_or_default();
        let loss = |first_offset: u64, end_offset: Option<u64>, last_surviving_ms: u64| v1::LaneLoss {
            tenant: catalog.tenant(stream.tenant).map(|row| row.name.to_string()).unwrap_or_default(),
            stream: stream.name.to_string(),
            partition: lane.partition.0,
            origin: writer_name(origin.name.as_str(), lane.origin.incarnation, origin.incarnation),
            first_offset,
            end_offset,
            events: Offset(leaving.end.min(end_offset.unwrap_or(u64::MAX))).count_since(Offset(first_offset)),
            last_surviving_ms,
        };
        let mut counted = Vec::new();
        for missing in uncovered_ranges(offsets.surviving_ranges) {
            counted.push(Offset(missing.start)..Offset(missing.end));
            let older = loss(missing.start.max(leaving.start), Some(missing.end), 0);
            if older.events > 0 || (!is_exact && offsets.leaving_region_range.is_none()) {
                lanes.push(older);
            }
        }
        for gap in offsets.unshared_gaps {
            for part in subtract_ranges(Some(gap), &counted) {
                let events = if is_exact { part.end.count_since(part.start) } else { 0 };
                lanes.push(v1::LaneLoss { events, ..loss(part.start.0, Some(part.end.0), 0) });
                counted.push(part);
            }
        }
        let newest = loss(offsets.surviving_end_offset, None, Hlc(offsets.last_surviving_hlc).time().0);
        // The origin may have published more since it answered.
        if is_archived_in(catalog, region, lane) {
            continue;
        }
        if newest.events > 0 || (!is_exact && (origin.id == region || unmirrored.contains(&lane))) {
            lanes.push(newest);
        }
    }
    lanes.sort_by_key(|row| std::cmp::Reverse((row.events, row.first_offset == 0, row.last_surviving_ms)));
    let events = lanes.iter().map(|lane| lane.events).sum();
    let omitted_lanes = lanes.len().saturating_sub(MAX_LANES_PER_LOSS_REPORT) as u64;
    lanes.truncate(MAX_LANES_PER_LOSS_REPORT);
    v1::RemovalLosses {
        events,
        lanes,
        omitted_lanes,
        unreachable_nodes: silent_nodes.into_iter().map(|node| node.0).collect(),
        unreachable_other_nodes: silent_other_nodes.into_iter().map(|node| node.0).collect(),
        ..v1::RemovalLosses::default()
    }
}

/// Returns the possible lanes of `region` in restricted streams for which no node reported any lane. This happens if
/// only `region` stored a stream, and another region was added to the stream after `region` went down.
fn unmirrored_lanes(
    catalog: &Catalog,
    region: RegionId,
    ends: &BTreeMap<Lane, LaneOffsetsAtRemoval>,
) -> BTreeSet<Lane> {
    let surveyed = ends.keys().filter(|lane| !is_archived_in(catalog, region, **lane));
    let reported: BTreeSet<_> = surveyed.map(|lane| lane.stream).collect();
    let is_surveyed = |shard| may_lose_end(catalog, region, shard);
    let mut lanes = BTreeSet::new();
    let Some(leaving) = catalog.region(region) else { return lanes };
    for stream in catalog.streams().filter(|stream| !reported.contains(&stream.id)) {
        let is_restricted = catalog.shard_set_of(stream).is_some_and(|set| set.regions.is_some());
        if !is_restricted || !catalog.regions_of(stream).contains(&leaving.name) {
            continue;
        }
        for origin in catalog.regions_and_witnesses().flat_map(|row| row.origins()) {
            let partitions = (0..stream.settings.partitions).map(Partition);
            let candidates = partitions.map(|partition| Lane { stream: stream.id, partition, origin });
            lanes.extend(candidates.filter(|lane| catalog.shard_of(*lane).is_some_and(is_surveyed)));
        }
    }
    lanes
}

/// Finds the shards that a restored region is still recovering, and returns the last seq of each that survives outside
/// `region`.
pub(super) fn last_surviving_seqs(
    catalog: &Catalog,
    region: RegionId,
    survey: &LogEndsByNode,
) -> BTreeMap<ShardId, Seq> {
    let mut reports = node_log_reports_from_wire(survey);
    reports.retain(|node, _| !is_node_in_region(catalog, *node, region));
    let mut seqs = BTreeMap::new();
    for row in catalog.event_storing_regions().filter(|row| row.id != region) {
        for (shard, target) in catalog.recovery_targets(row.origin()) {
            let may_send =
                |id| catalog.node(id).is_some_and(|node| catalog.may_store_shard(node.region, shard.no));
            let sources = reports.iter().filter(|(node, _)| may_send(**node));
            let logs = sources.filter_map(|(_, report)| report.shards.get(&shard));
            let surviving = logs.map(|log| log.end_seq).max().unwrap_or_default();
            if surviving < target {
                seqs.insert(shard, surviving);
            }
        }
    }
    seqs
}

pub(super) fn is_node_in_region(catalog: &Catalog, node: NodeId, region: RegionId) -> bool {
    catalog.node(node).is_some_and(|row| row.region == region)
}

#[cfg(test)]
mod tests {
    use meridian_metadata::catalog::{
        AddRegion, BootstrapCluster, CreateStream, MAX_FEATURE_LEVEL, NodeRow, RegionChange, RegionRow,
        StreamSettings,
    };
    use meridian_types::{Origin, RegionName, StreamName, TenantId};

    use super::*;

    const US: RegionId = RegionId(1);

    /// Returns a catalog with one stream, and with node N in region N: us, eu, and ap, which was added with `--from`.
    fn catalog() -> Catalog {
        let node = |id: u16| NodeRow {
            id: NodeId(id.into()),
            region: RegionId(id),
            disk: format!("00000000-0000-0000-0000-0000000000d{id}").parse().unwrap(),
            peer_address: format!("http://n{id}:1"),
            client_address: format!("http://n{id}:2"),
            max_feature_level: MAX_FEATURE_LEVEL,
            added_after_bootstrap: false,
            replaced_node: None,
        };
        let name = |name: &str| RegionName::new(name).unwrap();
        let region = |id, text| RegionRow::at_first_incarnation(RegionId(id), name(text), 16);
        let changes = [
            CatalogChange::BootstrapCluster(BootstrapCluster {
                cluster: "00000000-0000-0000-0000-0000000000c1".parse().unwrap(),
                feature_level: MAX_FEATURE_LEVEL,
                regions: vec![region(1, "us"), region(2, "eu")],
                founders: vec![node(1), node(2)],
            }),
            CatalogChange::CreateStream(CreateStream {
                tenant: TenantId::DEFAULT,
                name: StreamName::new("orders").unwrap(),
                settings: StreamSettings { partitions: 1, ..StreamSettings::default() },
            }),
            CatalogChange::Region(RegionChange::Add(AddRegion {
                name: name("ap"),
                shard_count: 16,
                founders: vec![NodeId(3)],
                copy_history_from: Some(Timestamp(3)),
                is_witness: false,
                replaces_incomplete_region: false,
            })),
            CatalogChange::RegisterNode(node(3)),
        ];
        let mut catalog = Catalog::default();
        for (ms, change) in (1..).zip(changes) {
            catalog.apply(Command::new(Timestamp(ms), change)).unwrap();
        }
        catalog
    }

    /// Returns the first offset, end offset and event count of each loss with us. Each report is a node, its offsets
    /// of the lane of us, and whether it is outside the replica set.
    fn lost(reports: &[(u32, Range<u64>, bool)]) -> Vec<(u64, Option<u64>, u64)> {
        let catalog = catalog();
        let stream = catalog.streams().find(|stream| stream.tenant == TenantId::DEFAULT).unwrap().id;
        let lane = Some(Lane { stream, partition: Partition(0), origin: Origin::first(US) }.into());
        let mut survey = LogEndsByNode::new();
        for (node, Range { start, end }, outside_replica_set) in reports.iter().cloned() {
            let lanes = vec![v1::LaneLogEnd { lane, start, end, hlc: 0, outside_replica_set }];
            survey.insert(NodeId(node), v1::ReadLogEndsResponse { lanes, ..Default::default() });
        }
        let lanes = compute_removal_losses(&catalog, US, &survey).lanes;
        lanes.iter().map(|row| (row.first_offset, row.end_offset, row.events)).collect()
    }

    #[test]
    fn evicted_events_block_a_drain_and_count_as_lost_until_another_region_has_them() {
        use meridian_metadata::catalog::{TenantKey, TierChange, TierLane};
        let mut catalog = catalog();
        let stream = catalog.streams().find(|stream| stream.tenant == TenantId::DEFAULT).unwrap().clone();
        let lane = Lane { stream: stream.id, partition: Partition(0), origin: Origin::first(US) };
        let ends = v1::LaneLogEnd { lane: Some(lane.into()), start: 8, end: 9, ..Default::default() };
        let us = v1::ReadLogEndsResponse { lanes: vec![ends], ..Default::default() };
        let gap = v1::RegionGap { lane: Some(lane.into()), first: 3, next: 8, ..Default::default() };
        let eu = v1::ReadLogEndsResponse { tier_gaps: vec![gap], ..us.clone() };
        let survey = LogEndsByNode::from([(NodeId(1), us), (NodeId(2), eu)]);
        for (region, lost_events) in [(US, 5), (RegionId(2), 0)] {
            let current = catalog.tier_or_empty(&stream, region);
            let mut next = (*current).clone();
            (next.manifest, next.key_version) = ("manifest".into(), 1);
            next.lanes.insert(lane, TierLane { end: Offset(8), ..TierLane::default() });
            let key = TenantKey { tenant_id: stream.tenant.0, version: 1, ..TenantKey::default() };
            for change in [
                CatalogChange::from_tier_change(region, TierChange::RegisterStore("1".to_owned())),
                CatalogChange::from_tier_change(region, TierChange::PutKey(key)),
                CatalogChange::commit_tier(&current, &next),
            ] {
                catalog.apply(Command::new(Timestamp(9), change)).unwrap();
            }
            assert_eq!(compute_removal_losses(&catalog, US, &survey).events, lost_events);
            let drained = TierGaps::from_reports(&catalog, &survey).check_drained(&catalog, US, |_| true);
            assert_eq!(drained.is_ok(), lost_events == 0, "{drained:?}");
        }
    }

    #[test]
    fn copy_outside_the_replica_set_does_not_survive() {
        assert!(lost(&[(1, 0..9, false), (2, 0..9, false)]).is_empty());
        assert_eq!(lost(&[(1, 0..9, false), (2, 0..9, true), (3, 0..4, false)]), [(4, None, 5)]);
    }

    #[test]
    fn skipped_events_are_lost_unless_another_region_has_them() {
        let (us, ap) = ((1, 2..10, false), (3, 8..9, false));
        assert_eq!(lost(&[us.clone(), ap.clone()]), [(2, Some(8), 6), (9, None, 1)]);
        assert_eq!(lost(&[us.clone(), (2, 0..5, false), ap.clone()]), [(5, Some(8), 3), (9, None, 1)]);
        assert!(lost(&[us, (2, 3..10, false), ap.clone()]).is_empty(), "eu has only deleted an event sooner");
        assert_eq!(lost(&[ap]), [(0, Some(8), 0), (9, None, 0)], "us is down");
    }
}
