//! Tests of adding regions to the catalog.

use meridian_types::{NodeId, RegionId, RegionName, Timestamp};

use crate::catalog::{
    AddRegion, BootstrapCluster, Catalog, CatalogChange, CatalogError, CatalogErrorCode as Code, Command,
    FeatureLevel, RegionChange, RegionState,
};
use crate::tests_support::{bootstrap_command, node_row};

fn apply(catalog: &mut Catalog, change: CatalogChange) -> Result<(), CatalogError> {
    catalog.apply(Command::new(Timestamp(1_000), change)).map(drop)
}

fn add(catalog: &mut Catalog, region: AddRegion) -> Result<(), CatalogError> {
    apply(catalog, CatalogChange::Region(RegionChange::Add(region)))
}

fn new_region(name: &str, founders: &[u32]) -> AddRegion {
    AddRegion {
        name: RegionName::new(name).unwrap(),
        shard_count: 4,
        founders: founders.iter().copied().map(NodeId).collect(),
        copy_history_from: None,
        is_witness: false,
        replaces_incomplete_region: false,
    }
}

/// Returns a catalog with region `r1` (node 1), and the joining region `eu`, whose founders 2 and 3 are not registered.
fn catalog_with_joining_region() -> Catalog {
    let mut catalog = Catalog::default();
    apply(&mut catalog, CatalogChange::BootstrapCluster(bootstrap_command(&[1]))).unwrap();
    add(&mut catalog, new_region("eu", &[2, 3])).unwrap();
    catalog
}

#[test]
fn added_region_joins_and_repeated_command_changes_nothing() {
    let mut catalog = catalog_with_joining_region();
    assert_eq!((catalog.event_storing_regions().count(), catalog.active_regions().count()), (2, 1));
    apply(&mut catalog, CatalogChange::Region(RegionChange::Activate(RegionId(2)))).unwrap();
    add(&mut catalog, new_region("eu", &[3, 2])).unwrap();
    let states: Vec<_> = catalog.regions_and_witnesses().map(|region| region.state).collect();
    assert_eq!(states, [RegionState::Active; 2]);
    assert!(catalog.regions_and_witnesses().map(|region| region.activated_at.is_some()).eq([false, true]));
}

#[test]
fn rejects_taken_names_taken_ids_and_invalid_settings() {
    let mut catalog = catalog_with_joining_region();
    let witness = |founders: &[u32]| AddRegion { is_witness: true, ..new_region("w", founders) };
    for (region, expected) in [
        (new_region("r1", &[5]), "region r1 already exists; choose another name"),
        (new_region("eu", &[5]), "you can change them with --replace"),
        (new_region("ap", &[1]), "node id 1 belongs to region r1"),
        (new_region("ap", &[3]), "node id 3 belongs to region eu"),
        (new_region("ap", &[]), "at least one founder"),
        (new_region("ap", &[5, 5]), "node 5 is listed twice"),
        (new_region("ap", &[0]), "invalid node id 0"),
        (AddRegion { shard_count: 0, ..new_region("ap", &[5]) }, "shards, not 0"),
        (witness(&[5, 6]), "exactly one node"),
        (AddRegion { copy_history_from: Some(Timestamp(1)), ..witness(&[5]) }, "a witness stores no events"),
    ] {
        let message = add(&mut catalog, region).unwrap_err().to_string();
        assert!(message.contains(expected), "{message}");
    }
    let error = apply(&mut catalog, CatalogChange::RegisterNode(node_row(2, 1))).unwrap_err();
    assert_eq!(error.code, Code::NodeChanged, "the id is reserved for eu");
}

#[test]
fn settings_can_be_replaced_until_all_founders_are_registered() {
    let mut catalog = catalog_with_joining_region();
    let replacement =
        |founders: &[u32]| AddRegion { replaces_incomplete_region: true, ..new_region("eu", founders) };
    apply(&mut catalog, CatalogChange::RegisterNode(node_row(2, 2))).unwrap();
    add(&mut catalog, replacement(&[2, 4])).unwrap();
    assert_eq!(catalog.region(RegionId(2)).unwrap().founders, [NodeId(2), NodeId(4)]);
    apply(&mut catalog, CatalogChange::RegisterNode(node_row(4, 2))).unwrap();
    assert_eq!(add(&mut catalog, replacement(&[2, 5])).unwrap_err().code, Code::RegionExists);
}

#[test]
fn history_starts_no_later_than_the_addition() {
    let mut catalog = catalog_with_joining_region();
    for (name, founder, from, expected) in [("ap", 5, 400, 400), ("uk", 6, 9_000, 1_000)] {
        let region = AddRegion { copy_history_from: Some(Timestamp(from)), ..new_region(name, &[founder]) };
        add(&mut catalog, region).unwrap();
        assert_eq!(
            catalog.regions_and_witnesses().last().unwrap().history_start(),
            Some(Timestamp(expected))
        );
    }
}

#[test]
fn needs_the_feature_level_of_this_release() {
    let mut catalog = Catalog::default();
    let feature_level = FeatureLevel::V0_3.number() - 1;
    apply(
        &mut catalog,
        CatalogChange::BootstrapCluster(BootstrapCluster { feature_level, ..bootstrap_command(&[1]) }),
    )
    .unwrap();
    assert_eq!(add(&mut catalog, new_region("eu", &[2])).unwrap_err().code, Code::FeatureLevel);
}
