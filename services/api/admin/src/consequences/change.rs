//! Two versions of the catalog, and cheap tests for what may differ between them.

use meridian_metadata::catalog::{Catalog, CommandOutcome};
use meridian_types::RegionId;

#[derive(Clone, Copy)]
pub(super) struct Change<'a> {
    pub before: &'a Catalog,
    /// The result of applying commands to `before`.
    pub after: &'a Catalog,
}

impl Change<'_> {
    /// Whether a command may have had such an outcome. This only saves scanning tables that cannot have changed.
    pub fn may_include(self, is_match: fn(&CommandOutcome) -> bool) -> bool {
        self.after.outcomes_since(self.before).is_none_or(|outcomes| outcomes.into_iter().any(is_match))
    }

    pub fn begins_restore_of(self, region: RegionId) -> bool {
        self.before.region(region).zip(self.after.region(region)).is_some_and(|(old, new)| {
            old.pending_restore.is_none()
                && (new.pending_restore.is_some() || new.incarnation > old.incarnation)
        })
    }

    pub fn forces_removal_of(self, region: RegionId) -> bool {
        self.before.region(region).zip(self.after.region(region)).is_some_and(|(old, new)| {
            let [was_forced, is_forced] =
                [old.removal, new.removal].map(|removal| removal.unwrap_or_default().is_forced);
            is_forced && (!was_forced || new.is_removed() != old.is_removed())
        })
    }

    pub fn affects_topology(self) -> bool {
        !self.before.regions_and_witnesses().eq(self.after.regions_and_witnesses())
            || !self.before.nodes_and_witnesses().eq(self.after.nodes_and_witnesses())
    }
}

/// Returns the keys that were added, removed or changed between two tables, which must be in key order.
pub(super) fn changed_keys<K: Ord, V: PartialEq>(
    old: impl Iterator<Item = (K, V)>,
    new: impl Iterator<Item = (K, V)>,
) -> Vec<K> {
    let (mut new, mut keys) = (new.peekable(), Vec::new());
    for (key, value) in old {
        while let Some((added, _)) = new.next_if(|row| row.0 < key) {
            keys.push(added);
        }
        if new.next_if(|row| row.0 == key).is_none_or(|row| row.1 != value) {
            keys.push(key);
        }
    }
    keys.extend(new.map(|row| row.0));
    keys
}
