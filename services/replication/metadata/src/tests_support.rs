//! Fixtures shared by this crate's tests.

use meridian_types::{ClusterUuid, DiskUuid, NodeId, RegionId, RegionName};
use uuid::Uuid;

use crate::catalog::{BootstrapCluster, MAX_FEATURE_LEVEL, NodeRow, RegionRow};

pub(crate) const TEST_CLUSTER_UUID: ClusterUuid = ClusterUuid(Uuid::from_u128(0xC1));

pub(crate) fn disk_uuid(node: u32) -> DiskUuid {
    DiskUuid(Uuid::from_u128(0xD0 + u128::from(node)))
}

/// Returns a node row for registration.
pub(crate) fn node_row(id: u32, region: u16) -> NodeRow {
    NodeRow {
        id: NodeId(id),
        region: RegionId(region),
        disk: disk_uuid(id),
        peer_address: format!("127.0.0.1:{}", 7000 + id),
        client_address: format!("http://127.0.0.1:{}", 8000 + id),
        max_feature_level: MAX_FEATURE_LEVEL,
        added_after_bootstrap: false,
        replaced_node: None,
    }
}

/// Returns a `BootstrapCluster` (the catalog's initial contents) in which each of `nodes` has its own region.
pub(crate) fn bootstrap_command(nodes: &[u32]) -> BootstrapCluster {
    BootstrapCluster {
        cluster: TEST_CLUSTER_UUID,
        feature_level: MAX_FEATURE_LEVEL,
        regions: nodes
            .iter()
            .map(|&id| {
                RegionRow::at_first_incarnation(
                    RegionId(id as u16),
                    RegionName::new(format!("r{id}")).unwrap(),
                    16,
                )
            })
            .collect(),
        founders: nodes.iter().map(|&id| node_row(id, id as u16)).collect(),
    }
}
