//! Region IDs and node rows, as the simulated catalog stores them.

use meridian_metadata::catalog::{MAX_FEATURE_LEVEL, NodeRow};
use meridian_types::{NodeId, RegionId};

use crate::node::disk_uuid;

/// Converts a region index to its ID.
pub fn region_id(region: usize) -> RegionId {
    RegionId(region as u16 + 1)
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
        added_after_genesis: false,
        replaces: None,
    }
}
