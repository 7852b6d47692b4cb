//! Regions from which readers get what this one misses.

use std::collections::{BTreeMap, BTreeSet};

use meridian_region::Gap;
use meridian_types::{Lane, Offset, RegionName};
use parking_lot::Mutex;

/// By lane and first offset.
type Holders = BTreeMap<(Lane, Offset), BTreeSet<RegionName>>;

/// See the module.
#[derive(Default)]
pub struct GapHolders(Mutex<Holders>);

impl GapHolders {
    /// Those that have all of a gap.
    pub fn of(&self, gap: &Gap) -> BTreeSet<RegionName> {
        self.0.lock().get(&(gap.lane, gap.first)).cloned().unwrap_or_default()
    }

    /// What all of them said just now.
    pub fn know(&self, holders: Holders) {
        *self.0.lock() = holders;
    }
}
