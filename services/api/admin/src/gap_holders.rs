//! Caches which other regions store the events that this region is missing. Those regions can serve the events to
//! readers.

use std::collections::{BTreeMap, BTreeSet};

use meridian_metadata::catalog::Catalog;
use meridian_region::Gap;
use meridian_types::{Lane, Offset, RegionName};
use parking_lot::Mutex;

/// The regions that store the events missing in each gap, keyed by the gap's lane and first offset.
type RegionsByGap = BTreeMap<(Lane, Offset), BTreeSet<RegionName>>;

/// Caches which other regions store the events that this region is missing.
#[derive(Default)]
pub struct RegionsByGapCache(Mutex<RegionsByGap>);

impl RegionsByGapCache {
    /// Returns the regions that store every event missing in `gap`.
    pub fn regions_holding(&self, catalog: &Catalog, gap: &Gap) -> BTreeSet<RegionName> {
        let mut holders = self.0.lock().get(&(gap.lane, gap.start_offset)).cloned().unwrap_or_default();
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

    /// Replaces all cached entries with the regions' latest reports.
    pub fn replace_all(&self, holders: RegionsByGap) {
        *self.0.lock() = holders;
    }
}
