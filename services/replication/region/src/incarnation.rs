//! Detects that a region was restored. A process writes only as the incarnation that it found at startup, so it must
//! restart to serve a new incarnation.

use meridian_metadata::CatalogHandle;
use meridian_types::{Origin, RegionName};

/// Waits until the region's incarnation differs from that of `local_origin`, and returns the new origin.
pub async fn wait_until_region_restored(
    catalog: &CatalogHandle,
    region: &RegionName,
    local_origin: Origin,
) -> Origin {
    let mut catalog_changes = catalog.watch_applied_entry_count();
    loop {
        catalog_changes.mark_unchanged();
        match catalog.state().region_by_name(region) {
            Some(row) if row.incarnation != local_origin.incarnation => {
                tracing::warn!(now = %row.origin(), "the region was restored: this process must restart");
                return row.origin();
            }
            _ => {}
        }
        if catalog_changes.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}
