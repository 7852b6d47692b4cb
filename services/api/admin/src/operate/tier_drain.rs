//! Finds the events that only the bucket of a leaving region holds.
//!
//! A mirror that has skipped evicted events still reaches the end of the log, so the ends of the logs do not show them.

use std::collections::BTreeMap;
use std::ops::Range;

use meridian_metadata::catalog::{Catalog, ShardSetMembership, TierLane};
use meridian_reads::local_replicas::run_blocking;
use meridian_region::Gap;
use meridian_region::tier_coverage::{
    intersect_ranges, subtract_ranges, tiered_or_expired_ranges, tiered_ranges,
};
use meridian_shard::expired_prefixes;
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{Lane, NodeId, Offset, RegionId, ShardId, ShardNo, TenantId, counted};
use meridian_wire::{ApiError, v1};

use crate::admin::Admin;

/// Returns the prefixes of tiered order lanes that this node lacks but has not expired. No gap is recorded for them.
pub(super) async fn missing_order_prefixes(admin: &Admin) -> Result<Vec<v1::RegionGap>, ApiError> {
    let (catalog, region) = (admin.catalog().state(), admin.shard_host().local_origin().region);
    if catalog.tiers().is_empty() || catalog.region(region).is_none_or(|row| row.history_start().is_some()) {
        return Ok(Vec::new());
    }
    let (admin, reader) = (admin.clone(), admin.shard_host().reader());
    run_blocking(move || {
        let expired = expired_prefixes(&reader, |lane| lane.partition.logical() == ORDER_PARTITION);
        let expired = BTreeMap::from_iter(expired.iter().map(|prefix| (prefix.lane, prefix.before_offset.0)));
        let mut gaps = Vec::new();
        for tier in catalog.homes().streams_with_cuts().flat_map(|stream| catalog.tiers().of_stream(stream)) {
            for &lane in tier.lanes.keys().filter(|lane| lane.partition == ORDER_PARTITION) {
                if let Some(state) =
                    reader.lane_state(lane)?.filter(|state| !admin.is_placed_elsewhere(state.shard))
                {
                    let first = expired.get(&reader.stored_lane(lane)).copied().unwrap_or_default();
                    let next = reader.first_stored_offset(lane, &state)?.0;
                    gaps.push(v1::RegionGap { lane: Some(lane.into()), first, next, ..Default::default() });
                }
            }
        }
        Ok(gaps)
    })
    .await
}

/// The gaps that each region has reported in tiered lanes.
pub(super) struct TierGaps(BTreeMap<RegionId, BTreeMap<Lane, Vec<Range<Offset>>>>);

impl TierGaps {
    pub fn from_reports(catalog: &Catalog, reports: &BTreeMap<NodeId, v1::ReadLogEndsResponse>) -> Self {
        let mut gaps: BTreeMap<_, BTreeMap<_, Vec<_>>> = BTreeMap::new();
        for (node, report) in reports {
            let Some(node) = catalog.node(*node) else { continue };
            let lanes = gaps.entry(node.region).or_default();
            for gap in report.tier_gaps.iter().filter_map(Gap::from_wire) {
                lanes.entry(gap.lane).or_default().push(gap.offsets());
            }
        }
        Self(gaps)
    }

    /// Returns the offsets that a region has skipped or lost, and that its bucket does not fill.
    pub fn missing_in(&self, catalog: &Catalog, lane: Lane, region: RegionId) -> Vec<Range<Offset>> {
        let in_bucket = catalog.tiers().lane(lane, region).map(|tier| &tier.gaps);
        let gaps = self
            .0
            .get(&region)
            .and_then(|lanes| lanes.get(&lane))
            .into_iter()
            .chain(in_bucket)
            .flatten()
            .cloned();
        subtract_ranges(gaps, &tiered_or_expired_ranges(catalog, lane, region))
    }

    /// Checks that the remaining regions have the tiered events of `region` in the shards that `is_included` selects.
    ///
    /// # Errors
    /// The unmet condition, as a phrase that follows "waiting for".
    pub fn check_drained(
        &self,
        catalog: &Catalog,
        region: RegionId,
        is_included: impl Fn(ShardId) -> bool,
    ) -> Result<(), String> {
        for tier in catalog.tiers().in_region(region) {
            let Some(stream) = catalog.stream(tier.stream) else { continue };
            let mut events = 0;
            for &lane in tier.lanes.keys() {
                let Some(shard) = catalog.shard_of(lane).filter(|shard| is_included(*shard)) else {
                    continue;
                };
                let mut holders: Vec<RegionId> = catalog
                    .active_regions()
                    .filter(|row| row.id != region && self.0.contains_key(&row.id))
                    .filter(|row| {
                        catalog.shard_set_membership(row.id, shard.no) == Some(ShardSetMembership::Active)
                    })
                    .map(|row| row.id)
                    .collect();
                // A region records no gap for the history that it does not want.
                let keeps_all = |other: &RegionId| !retains_less_history(catalog, *other, region, lane);
                if holders.iter().any(keeps_all) {
                    holders.retain(keeps_all);
                }
                let trimmed = Offset::ZERO..catalog.trimmed_before_offset(lane);
                let mut sole = subtract_ranges(tiered_ranges(catalog, lane, region), &[trimmed]);
                for holder in holders {
                    sole = intersect_ranges(sole, &self.missing_in(catalog, lane, holder));
                }
                events += sole.iter().map(|range| range.end.count_since(range.start)).sum::<u64>();
            }
            if events > 0 {
                return Err(format!(
                    "another region to copy {} of stream {} from this region's bucket (see `meridian gap list`); that \
                     region needs a bucket of its own",
                    counted(events, "event"),
                    stream.name
                ));
            }
        }
        Ok(())
    }
}

/// Returns the ranges of a lane that no bucket holds once its stream has moved to the shard set `target`, but that one may
/// hold now. They can overlap.
pub(crate) fn ranges_erased_by_move(catalog: &Catalog, lane: Lane, target: ShardNo) -> Vec<Range<Offset>> {
    let (staying, leaving): (Vec<RegionId>, Vec<RegionId>) = catalog
        .event_storing_regions()
        .map(|row| row.id)
        .partition(|id| catalog.may_store_shard(*id, target));
    let mut erased = Vec::new();
    for region in leaving {
        let Some(tier) = catalog.tiers().lane(lane, region) else { continue };
        // Merged gaps contain events too.
        let gaps = if tier.gaps.len() < TierLane::MAX_GAPS { &tier.gaps[..] } else { &[] };
        let start = tier.start.max(tier.expired_before).max(catalog.trimmed_before_offset(lane));
        let mut sole = subtract_ranges(Some(start..tier.end), gaps);
        for &other in &staying {
            let covered = match retains_less_history(catalog, other, region, lane) {
                true => tiered_ranges(catalog, lane, other),
                false => tiered_or_expired_ranges(catalog, lane, other),
            };
            sole = subtract_ranges(sole, &covered);
        }
        erased.extend(sole);
    }
    erased
}

/// Whether the loss of `region` can lose the newest frames of `shard`.
pub(super) fn may_lose_end(catalog: &Catalog, region: RegionId, shard: ShardId) -> bool {
    shard.origin.region == region || catalog.shard_has_ended(shard)
}

/// Whether another region writes `lane`, and `region` is configured to keep more of its history than any other.
pub(super) fn is_archived_in(catalog: &Catalog, region: RegionId, lane: Lane) -> bool {
    catalog.shard_of(lane).is_some_and(|shard| {
        let mut others = catalog.event_storing_regions().map(|row| row.id).filter(|other| *other != region);
        !may_lose_end(catalog, region, shard)
            && catalog.may_store_shard(region, shard.no)
            && others.all(|other| {
                !catalog.may_store_shard(other, shard.no)
                    || retains_less_history(catalog, other, region, lane)
            })
    })
}

/// Returns whether region `other` is configured to keep less of the lane's history than `region`. If not, their start
/// offsets differ only until both have deleted the same expired events.
pub(super) fn retains_less_history(catalog: &Catalog, other: RegionId, region: RegionId, lane: Lane) -> bool {
    let rows = (catalog.region(other), catalog.region(region), catalog.stream(lane.stream));
    let (Some(other), Some(region), Some(stream)) = rows else { return false };
    let may_skip = other.id != lane.origin.region && stream.tenant != TenantId::SYSTEM;
    let retention = stream.settings.retention_ms_and_bytes_in(&other.name);
    let (millis, bytes) = stream.settings.retention_ms_and_bytes_in(&region.name);
    let is_lower =
        |limit: Option<u64>, than: Option<u64>| limit.unwrap_or(u64::MAX) < than.unwrap_or(u64::MAX);
    (may_skip && other.history_start().is_some_and(|start| start > stream.created_at))
        || is_lower(retention.0, millis)
        || is_lower(retention.1, bytes)
}
