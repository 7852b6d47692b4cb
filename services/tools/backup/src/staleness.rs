//! Tells a principal that has lost a permission from one that never had it. Several may back up to one location.

use std::collections::{BTreeMap, BTreeSet};

/// For each item that needs its own permission, the principals that have backed it up.
pub(crate) type ItemReaders = BTreeMap<String, BTreeSet<String>>;

/// An item that was copied from an earlier backup, because the credentials cannot read it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StaleItem {
    /// `grants`, `billing`, `usage`, `links` or `audit`. Manifests store these names.
    pub name: &'static str,
    /// Whether the same principal could read it for an earlier backup.
    pub was_readable: bool,
}

/// Records that `principal` has read the current items, and returns the stale ones. Each item has its name and whether it
/// is current, or `None` if the backup lacks it.
pub(crate) fn record_readers(
    readers: &mut ItemReaders,
    principal: &str,
    items: &[(&'static str, Option<bool>)],
) -> Vec<StaleItem> {
    let mut stale = Vec::new();
    for &(name, is_current) in items {
        let Some(is_current) = is_current else { continue };
        let principals = readers.entry(name.to_owned()).or_default();
        if is_current {
            principals.insert(principal.to_owned());
        } else {
            stale.push(StaleItem { name, was_readable: principals.contains(principal) });
        }
    }
    stale
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_earlier_reader_has_lost_its_permission() {
        let mut readers = ItemReaders::new();
        let mut back_up = |principal, is_current| {
            record_readers(&mut readers, principal, &[("grants", is_current)])
                .pop()
                .map(|item| item.was_readable)
        };
        assert_eq!(back_up("hourly", None), None);
        assert_eq!(back_up("weekly", Some(true)), None);
        assert_eq!(back_up("hourly", Some(false)), Some(false));
        assert_eq!(back_up("weekly", Some(false)), Some(true));
        assert_eq!(back_up("weekly", Some(false)), Some(true), "until the permission is back");
    }
}
