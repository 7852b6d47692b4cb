//! Caches which other regions store the events that this region is missing. Those regions can serve the events to
//! readers.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use meridian_metadata::catalog::{Catalog, RegionRow, ShardSetMembership};
use meridian_reads::remote_ranges::RemoteOffsetRange;
use meridian_region::Gap;
use meridian_region::tier_coverage::subtract_ranges;
use meridian_types::{Lane, Offset, RegionName};
use parking_lot::Mutex;

/// The other regions that store the events of one gap.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct GapHolders {
    /// The regions that have all of the events.
    whole: BTreeSet<RegionName>,
    /// The regions that have some of them, or did not answer.
    possible: BTreeSet<RegionName>,
    /// The regions that did not answer for the gap's lane.
    unreachable: BTreeSet<RegionName>,
}

impl GapHolders {
    /// A region has all of the gap if it has the offsets from `required_start`. `silent` lists the regions with a node
    /// that did not report its `ranges`.
    pub fn new(
        gap: Range<Offset>,
        required_start: Offset,
        ranges: &[RemoteOffsetRange],
        silent: BTreeSet<RegionName>,
    ) -> Self {
        let mut holders = Self { whole: BTreeSet::new(), possible: silent.clone(), unreachable: silent };
        for range in ranges {
            holders.unreachable.remove(&range.region);
            let stored = subtract_ranges(Some(range.start_offset..range.end_offset), &range.gaps);
            if stored.iter().any(|part| part.start <= required_start && part.end >= gap.end) {
                holders.whole.insert(range.region.clone());
            } else if stored.iter().any(|part| part.start < gap.end && part.end > gap.start) {
                holders.possible.insert(range.region.clone());
            }
        }
        holders
    }
}

/// The holders of each gap, by the gap's lane and first offset.
type RegionsByGap = BTreeMap<(Lane, Offset), GapHolders>;

/// Caches which other regions store the events that this region is missing.
#[derive(Default)]
pub struct RegionsByGapCache(Mutex<RegionsByGap>);

impl RegionsByGapCache {
    /// Returns the regions from which readers can fetch every event missing in `gap`.
    pub fn reachable_holders(&self, catalog: &Catalog, gap: &Gap) -> BTreeSet<RegionName> {
        let mut holders = self.regions_holding(catalog, gap);
        // Any entry of the lane will do, because a fill moves the gap's start.
        let cache = self.0.lock();
        if let Some((_, cached)) = cache.range((gap.lane, Offset::ZERO)..=(gap.lane, Offset(u64::MAX))).next()
        {
            holders.retain(|region| !cached.unreachable.contains(region));
        }
        holders
    }

    /// Returns the regions that store every event missing in `gap`. A region's bucket counts even if it is unreachable.
    fn regions_holding(&self, catalog: &Catalog, gap: &Gap) -> BTreeSet<RegionName> {
        let cached = self.0.lock().get(&(gap.lane, gap.start_offset)).map(|holders| holders.whole.clone());
        let mut holders = cached.unwrap_or_default();
        // A gap that is being filled changes faster than the cache.
        let has_in_bucket = |region| {
            let tier = catalog.tiers().lane(gap.lane, region);
            tier.is_some_and(|tier| tier.covered_until(gap.start_offset) >= gap.end_offset)
        };
        holders.extend(
            catalog.event_storing_regions().filter(|row| has_in_bucket(row.id)).map(|row| row.name.clone()),
        );
        holders
    }

    /// Returns the regions whose departure might lose events of `gap`. Until the first answers arrive, that is any region.
    pub fn possible_sole_holders(&self, catalog: &Catalog, gap: &Gap) -> BTreeSet<RegionName> {
        let holders = self.regions_holding(catalog, gap);
        let is_member = |row: &&Arc<RegionRow>| {
            let membership =
                catalog.shard_of(gap.lane).and_then(|shard| catalog.shard_set_membership(row.id, shard.no));
            row.removal.is_none() && membership == Some(ShardSetMembership::Active)
        };
        let members = catalog.event_storing_regions().filter(is_member).map(|row| row.name.clone());
        let staying: BTreeSet<RegionName> = members.filter(|name| holders.contains(name)).collect();
        match (staying.len(), self.0.lock().get(&(gap.lane, gap.start_offset))) {
            (0, None) => catalog.event_storing_regions().map(|row| row.name.clone()).collect(),
            (0, Some(cached)) => &holders | &cached.possible,
            (1, _) => staying,
            _ => BTreeSet::new(),
        }
    }

    /// Replaces all cached entries with the regions' latest reports.
    pub fn replace_all(&self, holders: RegionsByGap) {
        *self.0.lock() = holders;
    }
}

#[cfg(test)]
mod tests {
    use meridian_metadata::catalog::{
        CatalogChange, RegionRemovalStep, StreamSettings, TenantKey, TierChange, TierLane,
    };
    use meridian_region::GapCause;
    use meridian_types::settings::{LocalRetention, Setting as _};
    use meridian_types::{NodeId, Origin, Partition, RegionId, StreamId, TenantId, Timestamp};

    use super::*;
    use crate::consequences::tests::{applied, create, plain, three_regions};

    fn names(names: &[&str]) -> BTreeSet<RegionName> {
        names.iter().map(|name| RegionName::new(*name).unwrap()).collect()
    }

    fn gap_from_10_to_20() -> Gap {
        Gap {
            lane: Lane { stream: StreamId(1), partition: Partition(0), origin: Origin::first(RegionId(1)) },
            start_offset: Offset(10),
            end_offset: Offset(20),
            skipped_at: Timestamp(2),
            newest_event_received_at: Timestamp(1),
            unreachable_regions: Vec::new(),
            cause: GapCause::NeverReceived,
        }
    }

    #[test]
    fn unreachable_bucket_serves_no_reader_but_must_not_leave() {
        let (gap, us) = (gap_from_10_to_20(), RegionId(1));
        let labels = [(LocalRetention::LABEL.to_owned(), "0".to_owned())].into();
        let key = TenantKey { tenant_id: TenantId::DEFAULT.0, version: 1, ..TenantKey::default() };
        let setup = [
            create(StreamSettings { labels, ..plain() }),
            CatalogChange::from_tier_change(us, TierChange::RegisterStore("1".to_owned())),
            CatalogChange::from_tier_change(us, TierChange::PutKey(key)),
        ];
        let catalog = applied(&three_regions(), &setup);
        let current = catalog.tier_or_empty(catalog.stream(gap.lane.stream).unwrap(), us);
        let mut next = (*current).clone();
        let tiered = TierLane { end: Offset(30), ..TierLane::default() };
        (next.manifest, next.key_version, next.lanes) = ("manifest".into(), 1, [(gap.lane, tiered)].into());
        let catalog = applied(&catalog, &[CatalogChange::commit_tier(&current, &next)]);

        let cache = RegionsByGapCache::default();
        assert_eq!(cache.reachable_holders(&catalog, &gap), names(&["us"]), "no answer yet");
        let poll_with_silent_node = |ranges: &[RemoteOffsetRange]| {
            let holders = GapHolders::new(Offset(5)..Offset(20), Offset(5), ranges, names(&["us"]));
            cache.replace_all([((gap.lane, Offset(5)), holders)].into());
        };
        poll_with_silent_node(&[]);
        assert_eq!(cache.reachable_holders(&catalog, &gap), names(&[]));
        assert_eq!(cache.possible_sole_holders(&catalog, &gap), names(&["us"]));
        poll_with_silent_node(&[RemoteOffsetRange {
            region: RegionName::new("us").unwrap(),
            node: NodeId(1),
            start_offset: Offset::ZERO,
            end_offset: Offset(30),
            gaps: Vec::new(),
        }]);
        assert_eq!(cache.reachable_holders(&catalog, &gap), names(&["us"]), "another node serves the lane");
    }

    #[test]
    fn holder_that_is_leaving_does_not_let_the_other_holder_leave() {
        let catalog = applied(&three_regions(), &[create(plain())]);
        let gap = gap_from_10_to_20();
        let cache = RegionsByGapCache::default();
        assert_eq!(cache.possible_sole_holders(&catalog, &gap), names(&["us", "eu", "uk"]), "no answer yet");

        let holders = GapHolders { whole: names(&["eu", "uk"]), ..GapHolders::default() };
        cache.replace_all([((gap.lane, gap.start_offset), holders)].into());
        assert_eq!(cache.possible_sole_holders(&catalog, &gap), names(&[]));
        let begin = RegionRemovalStep::Begin { discard_history: false };
        let catalog = applied(&catalog, &[CatalogChange::RemoveRegion(RegionId(3), begin)]);
        assert_eq!(cache.possible_sole_holders(&catalog, &gap), names(&["eu"]));
    }

    #[test]
    fn region_holds_only_the_offsets_outside_its_own_gaps() {
        let range = |region: &str, start, gap: Range<u64>| RemoteOffsetRange {
            region: RegionName::new(region).unwrap(),
            node: NodeId(1),
            start_offset: Offset(start),
            end_offset: Offset(30),
            gaps: vec![Offset(gap.start)..Offset(gap.end)],
        };
        let ranges = [
            range("earlier-gap", 0, 5..10),
            range("same-gap", 0, 10..20),
            range("shorter-gap", 0, 10..15),
            range("starts-inside", 19, 25..26),
            range("starts-after", 20, 25..26),
        ];
        assert_eq!(
            GapHolders::new(Offset(10)..Offset(20), Offset(10), &ranges, names(&["silent"])),
            GapHolders {
                whole: names(&["earlier-gap"]),
                possible: names(&["shorter-gap", "silent", "starts-inside"]),
                unreachable: names(&["silent"]),
            }
        );
    }
}
