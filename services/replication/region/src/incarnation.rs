//! Which incarnation of its region a process writes as: the one that it finds as it starts. A later one is another process's.

use meridian_metadata::CatalogHandle;
use meridian_types::{Origin, RegionName};

/// Waits until the region writes as another than `home`; gives that one.
pub async fn until_restored(catalog: &CatalogHandle, region: &RegionName, home: Origin) -> Origin {
    let mut changed = catalog.changed();
    loop {
        changed.mark_unchanged();
        match catalog.state().region_named(region) {
            Some(row) if row.origin() != home => {
                tracing::warn!(now = %row.origin(), "the region was restored: this process must restart");
                return row.origin();
            }
            _ => {}
        }
        if changed.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}
