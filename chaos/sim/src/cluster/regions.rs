//! Simulates `meridian region add`.

use meridian_metadata::catalog::{AddRegion, CatalogChange, RegionChange, RegionState};
use meridian_types::{NodeId, RegionId};

use super::{SimCluster, SimEvent};
use crate::catalog_rows::{first_node_ids, node_row, region_name};

/// Maximum number of regions in a run, including removed ones.
const MAX_REGIONS: usize = 4;

/// Adds a region whose nodes start one by one. Faults can interrupt the join at any point.
pub(super) fn add_region(cluster: &mut SimCluster) -> Option<()> {
    let region = Some(cluster.randomised_config.region_count).filter(|count| *count < MAX_REGIONS)?;
    let node_count = cluster.pick_random(&[1, 3])?;
    let founders: Vec<NodeId> = first_node_ids(region, node_count).collect();
    cluster.trace.write_line(cluster.now_us, format_args!("region {region} is added with {founders:?}"));
    cluster.commit_catalog_change(CatalogChange::Region(RegionChange::Add(AddRegion {
        name: region_name(region),
        shard_count: cluster.randomised_config.shard_count,
        founders: founders.clone(),
        copy_history_from: None,
        is_witness: false,
        replaces_incomplete_region: false,
    })))?;
    for id in founders {
        cluster.commit_catalog_change(CatalogChange::RegisterNode(node_row(id, region)))?;
        let start_delay_us = cluster.random_up_to(1_000_000);
        cluster.schedule_after(start_delay_us, SimEvent::StartNode(id));
    }
    cluster.randomised_config.region_count += 1;
    cluster.randomised_config.nodes_per_region.push(node_count);
    cluster.randomised_config.replication_factors.push(node_count);
    cluster.bootstrap_region(region);
    cluster.schedule_after(0, SimEvent::PlacementGroupTick(cluster.placement_group_index_by_region[region]));
    Some(())
}

/// Activates joining regions at random times. Production waits until a region has caught up, but no invariant may
/// depend on that, because the region can fall behind again at once.
pub(super) fn activate_joining_regions(cluster: &mut SimCluster) {
    let joining_rows = cluster.catalog.state.regions().filter(|row| row.state == RegionState::Joining);
    for id in joining_rows.map(|row| row.id).collect::<Vec<RegionId>>() {
        if cluster.percent_chance(8) {
            cluster.commit_catalog_change(CatalogChange::Region(RegionChange::Activate(id)));
        }
    }
}
