//! Tests of the commands that convert a stream to a home stream.

use meridian_types::settings::{CleanupPolicy, Setting as _};
use meridian_types::{Cursor, Offset, Origin, Partition};
use meridian_wire::v1;

use super::homes_tests::{apply, catalog_with};
use super::*;

const STREAM: StreamId = StreamId(1);
const US: Origin = Origin::first(RegionId(1));
const EU: Origin = Origin::first(RegionId(2));

fn with_ordinary_stream(compact: bool) -> Catalog {
    let (mut catalog, mut settings, name) =
        (catalog_with(3), settings(1), StreamName::new("orders").unwrap());
    CleanupPolicy { compact, delete: true }.set(&mut settings.labels);
    apply(
        &mut catalog,
        CatalogChange::CreateStream(CreateStream { tenant: TenantId::DEFAULT, name, settings }),
    )
    .unwrap();
    catalog
}

fn with_ordered_stream() -> Catalog {
    let home = Some(v1::HomeSettings { region: "us".into(), global_order: true, ..Default::default() });
    let settings = Some(v1::StreamSettings { partitions: 1, home, ..Default::default() });
    let create =
        v1::CatalogCreateHomeStream { tenant_id: TenantId::DEFAULT.0, name: "orders".into(), settings };
    let mut catalog = catalog_with(3);
    change(&mut catalog, HomeChange::CreateStream(create)).unwrap();
    catalog
}

fn change(catalog: &mut Catalog, change: HomeChange) -> Result<bool, String> {
    Ok(apply(catalog, CatalogChange::from_home_change(change))? == CommandOutcome::HomesChanged(true))
}

fn begin(catalog: &mut Catalog, home: Origin) -> Result<bool, String> {
    let begin =
        v1::CatalogBeginConversion { stream_id: STREAM.0, region: home.region.0.into(), ordered: false };
    change(catalog, HomeChange::BeginConversion(begin))
}

fn cursor(us: u64, eu: u64) -> bytes::Bytes {
    let mut cursor = Cursor::start(STREAM);
    cursor.set(US, Partition(0), Offset(us));
    cursor.set(EU, Partition(0), Offset(eu));
    cursor.to_bytes().into()
}

/// Ends the conversion with four events of us. An ordered stream's last cut has three of them, and one of eu.
fn end(catalog: &mut Catalog, revision: u64, eu_end: u64, failure: &str) -> bool {
    let order =
        v1::CatalogFrozenOrder { order_ends: cursor(2, 0), last_cut: cursor(3, 1), ..Default::default() };
    let (ends, frozen_order, failure) = (cursor(4, eu_end), Some(order), failure.to_owned());
    let end = v1::CatalogEndConversion { stream_id: STREAM.0, revision, ends, frozen_order, failure };
    change(catalog, HomeChange::EndConversion(end)).unwrap()
}

fn stream_offset(catalog: &Catalog, origin: Origin, offset: u64) -> u64 {
    catalog.homes().get(STREAM).unwrap().stream_offset(Partition(0), origin, Offset(offset)).unwrap().0
}

#[test]
fn converted_ordinary_stream_can_join_a_failover_domain() {
    let mut catalog = with_ordinary_stream(false);
    let may_survive = |catalog: &Catalog| check_may_survive(catalog, TenantId::DEFAULT, &[].into()).is_ok();
    assert_eq!([begin(&mut catalog, EU), begin(&mut catalog, EU)], [Ok(true), Ok(false)]);
    assert!(begin(&mut catalog, US).unwrap_err().contains("another conversion is in progress"));
    assert!(!may_survive(&catalog));
    assert!(end(&mut catalog, 1, 2, "") && may_survive(&catalog));
    assert_eq!(
        [(EU, 1), (US, 0), (EU, 2)].map(|(origin, at)| stream_offset(&catalog, origin, at)),
        [1, 2, 6]
    );
    assert_eq!(begin(&mut catalog, EU), Ok(false));
}

#[test]
fn cut_of_a_cancelled_conversion_does_not_end_the_next_one() {
    for mut catalog in [with_ordinary_stream(false), with_ordered_stream()] {
        begin(&mut catalog, US).unwrap();
        assert!(end(&mut catalog, 1, 2, "timed out"));
        assert_eq!((catalog.homes().get(STREAM), catalog.homes().write_revision(STREAM)), (None, 2));
        begin(&mut catalog, US).unwrap();
        assert!(!end(&mut catalog, 1, 2, "") && end(&mut catalog, 3, 2, ""));
        assert_eq!(catalog.homes().get(STREAM).unwrap().revision, 4);
    }
}

#[test]
fn conversion_suspends_purges_until_all_nodes_have_compacted_across_regions() {
    let mut catalog = with_ordinary_stream(true);
    let purge = |catalog: &mut Catalog| {
        let (precondition, compact_before) = (horizon_precondition(catalog, STREAM), cursor(4, 1));
        let advance =
            v1::CatalogHorizonAdvance { precondition, compact_before, purges: true, ..Default::default() };
        apply(catalog, CatalogChange::AdvanceHorizons(v1::CatalogAdvanceHorizons { streams: vec![advance] }))
            .unwrap();
    };
    let generations = |catalog: &Catalog| {
        let horizon = catalog.compaction_horizon(STREAM).unwrap();
        (horizon.generation, horizon.purge_generation, horizon.min_purge_generation)
    };
    purge(&mut catalog);
    purge(&mut catalog);
    assert_eq!(generations(&catalog), (2, 1, 0));
    begin(&mut catalog, EU).unwrap();
    assert!(end(&mut catalog, 1, 1, "") && catalog.homes().get(STREAM).is_some());
    assert_eq!(generations(&Catalog::from_bytes(&catalog.to_bytes()).unwrap()), (3, 1, 3));
    purge(&mut catalog);
    assert_eq!(generations(&catalog), (4, 3, 3));
}

#[test]
fn restored_ordered_stream_keeps_its_leader_epoch_and_regional_history() {
    let mut catalog = with_ordered_stream();
    let segment =
        |origin: Origin, end| v1::SavedSegment { origin: Some(origin.into()), term: 2, ends: vec![end] };
    let saved = v1::SavedOrder {
        term: 5,
        regional_segments: vec![segment(EU, 9), segment(US, 2)],
        ..Default::default()
    };
    let order = v1::CatalogRestoredOrder { saved: Some(saved), ends: cursor(3, 1), ..Default::default() };
    let row = catalog.stream(STREAM).unwrap().clone();
    crate::catalog::restored_homes::install_order(&mut catalog, &row, &order, meridian_types::Timestamp(1))
        .unwrap();
    assert_eq!(catalog.homes().former_home(STREAM).unwrap().term, 5);
    begin(&mut catalog, US).unwrap();
    assert!(end(&mut catalog, 1, 2, ""));
    assert_eq!(catalog.homes().get(STREAM).unwrap().term, 6);
    let history = catalog.homes().regional_history(STREAM).unwrap();
    assert_eq!([US, EU].map(|origin| history.regional_end(Partition(0), origin).0), [2, 1]);
}

#[test]
fn ordered_stream_continues_after_its_last_cut_as_a_home_stream() {
    let mut catalog = with_ordered_stream();
    begin(&mut catalog, US).unwrap();
    assert!(end(&mut catalog, 1, 2, ""));
    assert_eq!(
        [(US, 3), (EU, 1), (US, 4)].map(|(origin, at)| stream_offset(&catalog, origin, at)),
        [4, 5, 6]
    );
    let homes = catalog.homes();
    assert!(homes.home_of_cuts(STREAM).is_some() && !homes.was_created_as_ordered(STREAM));
    assert!(homes.quarantined_terms(STREAM).is_empty() && homes.regional_history(STREAM).is_none());
}

#[test]
fn only_a_forced_move_interrupts_a_conversion() {
    let mut catalog = with_ordered_stream();
    begin(&mut catalog, US).unwrap();
    let move_to_eu = |forced| {
        HomeChange::BeginMove(v1::CatalogBeginMove {
            stream_id: STREAM.0,
            region: 2,
            forced,
            ..Default::default()
        })
    };
    assert!(change(&mut catalog, move_to_eu(false)).unwrap_err().contains("a conversion is in progress"));
    assert_eq!(change(&mut catalog, move_to_eu(true)), Ok(true));
    assert!(!end(&mut catalog, 1, 2, ""));
    assert_eq!(catalog.homes().pending_conversions().count(), 0);
    assert!(begin(&mut catalog, US).unwrap_err().contains("a move is in progress"));
}

#[test]
fn deleting_a_stream_ends_its_conversion() {
    let mut catalog = with_ordinary_stream(false);
    begin(&mut catalog, US).unwrap();
    apply(&mut catalog, CatalogChange::DeleteStream(STREAM)).unwrap();
    assert!(!end(&mut catalog, 1, 2, ""));
    assert_eq!(catalog.homes().last_conversion(STREAM), None);
}
