//! Tests of log compaction: which streams it applies to, and how their horizons advance.

use meridian_types::settings::{CleanupPolicy, LogCompaction, Setting as _};
use meridian_wire::v1;

use super::homes_tests::apply;
use super::*;

const STREAM: StreamId = StreamId(1);

fn compact_settings(switch: Option<bool>) -> StreamSettings {
    let mut settings = settings(2);
    CleanupPolicy { compact: true, delete: false }.set(&mut settings.labels);
    if let Some(is_on) = switch {
        LogCompaction(is_on).set(&mut settings.labels);
    }
    settings
}

fn create(catalog: &mut Catalog, name: &str) {
    let (name, settings) = (StreamName::new(name).unwrap(), compact_settings(None));
    apply(catalog, CatalogChange::CreateStream(CreateStream { tenant: TenantId::DEFAULT, name, settings }))
        .unwrap();
}

fn switch(is_on: bool) -> CatalogChange {
    let settings = compact_settings(Some(is_on));
    CatalogChange::UpdateStream(UpdateStream { id: STREAM, settings, expected_version: None })
}

fn cursor(partition: u32, offset: u64) -> Cursor {
    let mut cursor = Cursor::start(STREAM);
    cursor.set(Origin::first(RegionId(1)), Partition(partition), Offset(offset));
    cursor
}

fn advance(catalog: &Catalog, to: &Cursor, purges: bool) -> CatalogChange {
    let advance = v1::CatalogHorizonAdvance {
        precondition: horizon_precondition(catalog, STREAM),
        compact_before: to.to_bytes().into(),
        newest_event_ms: 3,
        purges,
        fences_tiers: false,
    };
    CatalogChange::AdvanceHorizons(v1::CatalogAdvanceHorizons { streams: vec![advance] })
}

#[test]
fn index_of_compacted_streams_follows_changes_and_snapshots() {
    use prost::Message as _;

    let mut catalog = Catalog::default();
    let genesis = BootstrapCluster { feature_level: 14, ..genesis() };
    apply(&mut catalog, CatalogChange::BootstrapCluster(genesis)).unwrap();
    create(&mut catalog, "a");
    create(&mut catalog, "b");
    for (change, expected) in
        [(switch(false), "b"), (switch(true), "ab"), (CatalogChange::DeleteStream(STREAM), "b")]
    {
        apply(&mut catalog, change).unwrap();
        let names: String = catalog.compacted_or_tiered_streams().map(|row| row.name.as_str()).collect();
        assert_eq!(names, expected);
        let snapshot = catalog.to_bytes();
        let message = v1::CatalogState::decode(&snapshot[..]).unwrap();
        assert_eq!(message.streams.len(), catalog.streams().count());
        assert_eq!(snapshot, message.encode_to_vec());
        assert_eq!(Catalog::from_bytes(&snapshot).unwrap().streams, catalog.streams);
    }
}

#[test]
fn streams_from_before_level_14_must_opt_in() {
    let mut catalog = Catalog::default();
    let genesis = BootstrapCluster { feature_level: 13, ..genesis() };
    apply(&mut catalog, CatalogChange::BootstrapCluster(genesis)).unwrap();
    create(&mut catalog, "old");
    assert!(catalog.compaction_policy(STREAM).is_none());
    let too_early = advance(&catalog, &cursor(0, 1), false);
    assert!(apply(&mut catalog, too_early).unwrap_err().contains("feature level 14"));
    apply(&mut catalog, CatalogChange::RaiseFeatureLevel(14)).unwrap();
    create(&mut catalog, "new");
    create(&mut catalog, "old");
    apply(&mut catalog, CatalogChange::RaiseFeatureLevel(14)).unwrap();

    let mut catalog = Catalog::from_bytes(&catalog.to_bytes()).unwrap();
    assert!(catalog.compaction_policy(STREAM).is_none() && catalog.compaction_policy(StreamId(2)).is_some());
    apply(&mut catalog, switch(true)).unwrap();
    assert!(catalog.compaction_policy(STREAM).is_some());
}

#[test]
fn horizon_only_advances_and_lasts_as_long_as_its_stream() {
    let mut catalog = bootstrapped_catalog();
    create(&mut catalog, "users");
    let offset = |cursor: &Cursor| cursor.next(Origin::first(RegionId(1)), Partition(0)).0;
    for (to, purges, expected) in [
        (10, true, (1, 10, 0, Some(10))),
        (20, false, (2, 20, 0, Some(10))),
        (15, false, (2, 20, 0, Some(10))),
        (30, true, (3, 30, 10, Some(30))),
        (0, true, (4, 30, 30, None)),
        (30, true, (4, 30, 30, None)),
    ] {
        let change = advance(&catalog, &cursor(0, to), purges);
        apply(&mut catalog, change).unwrap();
        let row = catalog.compaction_horizon(STREAM).unwrap();
        let pending = row.pending_purge.as_ref().map(|purge| offset(&purge.cursor));
        assert_eq!(
            (row.generation, offset(&row.compact_before), offset(&row.purge_before), pending),
            expected
        );
        assert_eq!(Catalog::from_bytes(&catalog.to_bytes()).unwrap(), catalog);
    }
    let unknown_lane = advance(&catalog, &cursor(2, 1), false);
    assert!(apply(&mut catalog, unknown_lane).unwrap_err().contains("has no lane"));
    apply(&mut catalog, switch(false)).unwrap();
    let while_off = advance(&catalog, &cursor(0, 40), false);
    apply(&mut catalog, while_off).unwrap();
    assert_eq!(catalog.compaction_horizon(STREAM).unwrap().generation, 4);
    apply(&mut catalog, CatalogChange::DeleteStream(STREAM)).unwrap();
    assert_eq!(catalog.compaction_horizons().count(), 0);
}

#[test]
fn outdated_advance_is_ignored() {
    let mut initial = bootstrapped_catalog();
    let home = v1::HomeSettings { region: "us".to_owned(), ..Default::default() };
    let labels = compact_settings(None).labels;
    let settings = Some(v1::StreamSettings { partitions: 2, labels, home: Some(home), ..Default::default() });
    let create =
        v1::CatalogCreateHomeStream { tenant_id: TenantId::DEFAULT.0, name: "users".to_owned(), settings };
    apply(&mut initial, CatalogChange::from_home_change(HomeChange::CreateStream(create))).unwrap();
    let begin = v1::CatalogBeginMove { stream_id: STREAM.0, region: 2, ..Default::default() };
    let shard = ShardId { origin: Origin::first(RegionId(1)), no: ShardNo(0) };
    for changes in [
        vec![],
        vec![advance(&initial, &cursor(0, 1), false)],
        vec![switch(false), switch(true)],
        vec![CatalogChange::RegisterNode(node_row(3, 2, 0xD3))],
        vec![CatalogChange::from_home_change(HomeChange::BeginMove(begin))],
        vec![CatalogChange::RaiseShardEra(shard)],
        vec![CatalogChange::DeleteStream(STREAM)],
    ] {
        let mut catalog = initial.clone();
        for change in changes.iter().cloned().chain([advance(&initial, &cursor(0, 9), false)]) {
            apply(&mut catalog, change).unwrap();
        }
        let has_advanced =
            catalog.compaction_horizon(STREAM).is_some_and(|row| row.compact_before == cursor(0, 9));
        assert_eq!(has_advanced, changes.is_empty(), "{changes:?}");
    }
}
