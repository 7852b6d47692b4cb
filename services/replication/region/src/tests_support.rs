//! Builds catalogs for this crate's tests.

use std::ops::Range;

use meridian_metadata::catalog::{
    BootstrapCluster, Catalog, CatalogChange, Command, CreateStream, MAX_FEATURE_LEVEL, MoveChange, NodeRow,
    RegionRow, StreamSettings, TenantKey, TierChange, TierLane, UpdateStream,
};
use meridian_types::settings::{LocalRetention, Setting as _};
use meridian_types::{
    ClusterUuid, DiskUuid, Lane, NodeId, Offset, Origin, Partition, RegionId, RegionName, StreamId,
    StreamName, TenantId, Timestamp,
};
use meridian_wire::v1;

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

pub const TIERED_LANE: Lane =
    Lane { stream: StreamId(1), partition: Partition(0), origin: Origin::first(RegionId(1)) };

/// Builds a catalog with the regions us, eu and ap, and a tiered stream with a total retention of one day.
pub fn build_tiered_catalog() -> Catalog {
    let mut catalog = build_catalog(&["us", "eu", "ap"]);
    let settings = StreamSettings {
        partitions: 1,
        retention_ms: Some(24 * 3_600_000),
        labels: [(LocalRetention::LABEL.to_owned(), "0".to_owned())].into(),
        ..StreamSettings::default()
    };
    let create =
        CreateStream { tenant: TenantId::DEFAULT, name: StreamName::new("orders").unwrap(), settings };
    catalog.apply(Command::new(Timestamp(1), CatalogChange::CreateStream(create))).unwrap();
    catalog
}

/// Gives a region a bucket that holds these offsets of [`TIERED_LANE`].
pub fn upload(catalog: &mut Catalog, region: u16, offsets: Range<u64>) {
    let (region, mut changes) = (RegionId(region), Vec::new());
    if catalog.tiers().store_id(region).is_none() {
        let key = TenantKey { tenant_id: TenantId::DEFAULT.0, version: 1, ..TenantKey::default() };
        let setup = [TierChange::RegisterStore("1".to_owned()), TierChange::PutKey(key)];
        changes.extend(setup.map(|change| CatalogChange::from_tier_change(region, change)));
    }
    let current = catalog.tier_or_empty(catalog.stream(TIERED_LANE.stream).unwrap(), region);
    let mut next = (*current).clone();
    let lane = TierLane { start: Offset(offsets.start), end: Offset(offsets.end), ..TierLane::default() };
    (next.manifest, next.key_version, next.lanes) = ("manifest".into(), 1, [(TIERED_LANE, lane)].into());
    changes.push(CatalogChange::commit_tier(&current, &next));
    for change in changes {
        catalog.apply(Command::new(Timestamp(1), change)).unwrap();
    }
}

/// Starts to move the stream of [`TIERED_LANE`] to `regions`.
pub fn restrict(catalog: &mut Catalog, regions: &[&str]) {
    let row = catalog.stream(TIERED_LANE.stream).unwrap().clone();
    let regions = regions.iter().map(|name| region_name(name)).collect();
    let settings = StreamSettings { regions, ..row.settings.clone() };
    let update = UpdateStream { id: row.id, settings, expected_version: None };
    catalog.apply(Command::new(Timestamp(1), CatalogChange::UpdateStream(update))).unwrap();
    assert!(catalog.moves().is_copying(row.id));
}

/// Ends that move.
pub fn switch(catalog: &mut Catalog) {
    let stream = TIERED_LANE.stream;
    let command = |change| Command::new(Timestamp(1), CatalogChange::from_move_change(stream, change));
    let generation = catalog.target_row(stream).unwrap().generation();
    catalog.apply(command(MoveChange::BeginSwitch(generation))).unwrap();
    let end = v1::CatalogEndSwitch { revision: catalog.homes().write_revision(stream), ..Default::default() };
    catalog.apply(command(MoveChange::EndSwitch(end))).unwrap();
    assert_eq!(catalog.active_generation(stream).number, generation);
}
