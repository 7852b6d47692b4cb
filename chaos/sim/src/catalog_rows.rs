//! Builds the region IDs, region names and node rows of the simulated catalog.

use meridian_metadata::catalog::{MAX_FEATURE_LEVEL, NodeRow};
use meridian_types::{NodeId, RegionId, RegionName};

use crate::node::disk_uuid;

/// Converts a region index to its ID.
pub fn region_id(region: usize) -> RegionId {
    RegionId(region as u16 + 1)
}

/// Converts a region's ID to its index.
pub fn region_index(id: RegionId) -> usize {
    usize::from(id.0) - 1
}

pub fn region_name(region: usize) -> RegionName {
    RegionName::new(format!("r{region}")).expect("the region name is valid")
}

/// Returns the IDs of a region's first `count` nodes.
pub fn first_node_ids(region: usize, count: u32) -> impl Iterator<Item = NodeId> {
    (1..=count).map(move |n| NodeId((region as u32 + 1) * 100 + n))
}

/// Builds a node's catalog row.
pub fn node_row(id: NodeId, region: usize) -> NodeRow {
    NodeRow {
        id,
        region: region_id(region),
        disk: disk_uuid(id),
        peer_address: format!("n{id}:1"),
        client_address: format!("n{id}:2"),
        max_feature_level: MAX_FEATURE_LEVEL,
        added_after_bootstrap: false,
        replaced_node: None,
    }
}
