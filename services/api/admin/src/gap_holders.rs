//! Tracks which regions can serve readers the events that this region is missing.

use std::collections::{BTreeMap, BTreeSet};

use meridian_region::Gap;
use meridian_types::{Lane, Offset, RegionName};
use parking_lot::Mutex;

/// Regions that hold each gap, keyed by the gap's lane and first offset.
type HoldersByGap = BTreeMap<(Lane, Offset), BTreeSet<RegionName>>;

/// The latest known holders of this region's gaps.
#[derive(Default)]
pub struct GapHolders(Mutex<HoldersByGap>);

impl GapHolders {
    /// Returns the regions that hold the whole gap.
    pub fn regions_for(&self, gap: &Gap) -> BTreeSet<RegionName> {
        self.0.lock().get(&(gap.lane, gap.first)).cloned().unwrap_or_default()
    }

    /// Replaces the table with the regions' latest reports.
    pub fn replace(&self, holders: HoldersByGap) {
        *self.0.lock() = holders;
    }
}
