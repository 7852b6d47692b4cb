//! Looks up the names of regions, which cursors and positions identify by number.

use meridian_ingest::event_json::RegionNames;
use meridian_sdk::Admin;
use meridian_terminal::exit::CommandFailure;
use meridian_types::RegionId;

/// Fetches the names of all regions by ID.
pub async fn region_names(admin: &Admin) -> Result<RegionNames, CommandFailure> {
    let topology = admin.topology().await?;
    let regions = topology.regions.into_iter().chain(topology.removed_regions);
    Ok(regions.filter_map(|region| Some((RegionId(region.id.try_into().ok()?), region.name))).collect())
}
