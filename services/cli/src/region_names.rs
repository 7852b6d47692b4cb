//! What regions are called, by their numbers in positions and places.

use meridian_ingest::row::Regions;
use meridian_sdk::Admin;
use meridian_terminal::exit::Failure;
use meridian_types::RegionId;

/// All regions of the cluster.
pub async fn region_names(admin: &Admin) -> Result<Regions, Failure> {
    let named = admin.topology().await?.regions.into_iter();
    Ok(named.filter_map(|region| Some((RegionId(region.id.try_into().ok()?), region.name))).collect())
}
