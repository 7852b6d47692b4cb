//! The lock that keeps a restricted tenant from gaining regions.
//!
//! A stream's regions are always among its tenant's, and a new region joins no restricted shard set. The lock therefore
//! has to guard only the command that sets a tenant's regions.

use std::collections::BTreeSet;

use meridian_types::{RegionName, TenantId, listed};

use super::error::{CatalogError, CatalogErrorCode as Code, catalog_error};
use super::rows::TenantRow;
use super::state::Catalog;

/// Returns the regions that a restricted tenant has once any pending move has ended.
fn requested_regions(catalog: &Catalog, tenant: TenantId) -> Option<BTreeSet<RegionName>> {
    match catalog.tenant_move(tenant) {
        Some(pending) => Some(pending.regions.clone()).filter(|regions| !regions.is_empty()),
        None => catalog.tenant_regions(tenant).map(BTreeSet::from_iter),
    }
}

/// Locks or unlocks a tenant's regions. Returns whether anything changed.
pub(super) fn set_region_lock(
    catalog: &mut Catalog,
    tenant: TenantId,
    regions_locked: bool,
) -> Result<bool, CatalogError> {
    let Some(row) = catalog.tenant(tenant).cloned() else {
        return Err(catalog_error(Code::TenantNotFound, format!("tenant {tenant} does not exist")));
    };
    if regions_locked && requested_regions(catalog, tenant).is_none() {
        let message = format!(
            "cannot lock the regions of tenant {}: it is not restricted; set its regions first",
            row.name
        );
        return Err(catalog_error(Code::ShardSet, message));
    }
    catalog.insert_tenant(TenantRow { regions_locked, ..TenantRow::clone(&row) });
    Ok(row.regions_locked != regions_locked)
}

/// Checks that a tenant's lock allows it to be stored in `regions`. No regions means all.
pub(super) fn check_region_lock(
    catalog: &Catalog,
    tenant: TenantId,
    regions: &BTreeSet<RegionName>,
) -> Result<(), CatalogError> {
    let Some(row) = catalog.tenant(tenant).filter(|row| row.regions_locked) else { return Ok(()) };
    let current = requested_regions(catalog, tenant).unwrap_or_default();
    let added = if regions.is_empty() {
        "all regions".to_owned()
    } else if regions.is_subset(&current) {
        return Ok(());
    } else {
        listed(regions.difference(&current))
    };
    let message = format!(
        "cannot store tenant {0} in {added}: its regions are locked; first unlock them in a separate change, with \
         `meridian tenant update {0} --unlock-regions`",
        row.name
    );
    Err(catalog_error(Code::ShardSet, message))
}
