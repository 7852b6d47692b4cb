//! Builds catalogs for this crate's tests.

use meridian_metadata::catalog::{
    BootstrapCluster, Catalog, CatalogChange, Command, MAX_FEATURE_LEVEL, NodeRow, RegionRow,
};
use meridian_types::{ClusterUuid, DiskUuid, NodeId, RegionId, RegionName, Timestamp};

pub fn region_name(region: &str) -> RegionName {
    RegionName::new(region).unwrap()
}

/// Builds a catalog with one node per region. Regions and nodes are numbered from 1 in the given order.
pub fn build_catalog(regions: &[&str]) -> Catalog {
    let node = |(id, _): (u16, _)| NodeRow {
        id: NodeId(id.into()),
        region: RegionId(id),
        disk: DiskUuid(
            meridian_wire::parse_uuid("disk", &format!("00000000-0000-4000-8000-00000000000{id}")).unwrap(),
        ),
        peer_address: format!("http://127.0.0.1:{}", 100 + id),
        client_address: format!("http://127.0.0.1:{}", 200 + id),
        max_feature_level: MAX_FEATURE_LEVEL,
        added_after_bootstrap: false,
        replaced_node: None,
    };
    let to_region_row =
        |(id, region): (u16, &&str)| RegionRow::at_first_incarnation(RegionId(id), region_name(region), 4);
    let genesis = BootstrapCluster {
        cluster: ClusterUuid::default(),
        feature_level: MAX_FEATURE_LEVEL,
        regions: (1..).zip(regions).map(to_region_row).collect(),
        founders: (1..).zip(regions).map(node).collect(),
    };
    let mut catalog = Catalog::default();
    catalog.apply(Command::new(Timestamp(1), CatalogChange::BootstrapCluster(genesis))).unwrap();
    catalog
}
