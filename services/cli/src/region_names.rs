//! Looks up the names of regions, which cursors and positions identify by number.

use meridian_ingest::row::Regions;
use meridian_sdk::Admin;
use meridian_terminal::exit::Failure;
use meridian_types::RegionId;

/// Fetches the names of all regions by ID.
pub async fn region_names(admin: &Admin) -> Result<Regions, Failure> {
    let named = admin.topology().await?.regions.into_iter();
    Ok(named.filter_map(|region| Some((RegionId(region.id.try_into().ok()?), region.name))).collect())
}
