//! Tests of per-region retention, trims, and the retention of stray events.

use super::*;
use crate::catalog::FeatureLevel;

const US: RegionId = RegionId(1);
const EU: RegionId = RegionId(2);

fn cursor(stream: u64, lanes: &[(RegionId, u32, u64)]) -> Cursor {
    let mut cursor = Cursor::start(StreamId(stream));
    for (region, partition, next) in lanes {
        cursor.set(Origin::first(*region), Partition(*partition), Offset(*next));
    }
    cursor
}

fn with_retention(region_retention: &[(&str, RegionRetention)]) -> StreamSettings {
    StreamSettings {
        retention_ms: Some(7_000),
        retention_bytes: Some(10),
        region_retention: region_retention
            .iter()
            .map(|(name, own)| (RegionName::new(*name).unwrap(), *own))
            .collect(),
        ..settings(2)
    }
}

fn update(settings: StreamSettings) -> Change {
    Change::UpdateStream(UpdateStream { id: StreamId(1), settings, expected_version: None })
}

#[test]
fn a_region_keeps_what_the_others_do_unless_it_has_a_retention_of_its_own() {
    let mut catalog = founded();
    catalog.apply(at(1, create("orders", 2))).unwrap();
    let kept = |catalog: &Catalog, region| {
        let keeping = catalog.keeping(StreamId(1), region);
        assert!(!keeping.deleted && keeping.trimmed.is_none());
        (keeping.age.map(|age| age.as_millis()), keeping.bytes)
    };
    assert_eq!(kept(&catalog, EU), (None, None), "for ever");
    let own = RegionRetention { retention_ms: Some(1_000), retention_bytes: None };
    catalog.apply(at(2, update(with_retention(&[("eu", own)])))).unwrap();
    assert_eq!((kept(&catalog, US), kept(&catalog, EU)), ((Some(7_000), Some(10)), (Some(1_000), Some(10))));
    let all = RegionRetention { retention_ms: Some(u64::MAX), retention_bytes: Some(u64::MAX) };
    catalog.apply(at(3, update(with_retention(&[("eu", all)])))).unwrap();
    assert_eq!((kept(&catalog, US), kept(&catalog, EU)), ((Some(7_000), Some(10)), (None, None)));
    assert_eq!(Catalog::restore(&catalog.snapshot()).unwrap(), catalog);
    assert_eq!(
        code(catalog.apply(at(4, update(with_retention(&[("mars", own)]))))),
        RefusalCode::RegionNotFound
    );
    assert_eq!(catalog.keeping(StreamId(77), US), Keeping::default(), "not heard of yet is not deleted");
}

#[test]
fn a_trim_holds_in_every_region_and_is_not_taken_back() {
    let mut catalog = founded();
    catalog.apply(at(1, create("orders", 2))).unwrap();
    for before in [&[(US, 0, 5), (EU, 1, 7)][..], &[(US, 0, 3), (EU, 1, 9)]] {
        let trimmed = catalog.apply(at(2, Change::TrimStream(cursor(1, before))));
        assert_eq!(trimmed, Ok(Outcome::StreamTrimmed(StreamId(1))));
    }
    let expected = Some(cursor(1, &[(US, 0, 5), (EU, 1, 9)]));
    catalog = Catalog::restore(&catalog.snapshot()).unwrap();
    assert_eq!(catalog.keeping(StreamId(1), US).trimmed, expected);
    for (lane, before) in expected.iter().flat_map(|trimmed| trimmed.lanes()) {
        assert_eq!(catalog.trimmed_before(lane), before);
    }
    assert_eq!(catalog.keeping(StreamId(1), EU).trimmed, expected);
    let before = catalog.clone();
    for (lanes, refused) in [
        (cursor(1, &[(US, 2, 1)]), RefusalCode::Malformed),
        (cursor(1, &[(RegionId(9), 0, 1)]), RefusalCode::Malformed),
        (cursor(2, &[]), RefusalCode::StreamNotFound),
    ] {
        assert_eq!(code(catalog.apply(at(3, Change::TrimStream(lanes)))), refused);
    }
    assert_eq!(catalog, before);
    catalog.apply(at(4, Change::DeleteStream(StreamId(1)))).unwrap();
    assert!(catalog.trimmed.is_empty());
}

/// Node 2 of region 2 is partitioned when the stream is deleted.
#[test]
fn of_a_deleted_stream_only_that_is_kept_which_somebody_decides_about() {
    let mut catalog = founded();
    catalog.apply(at(1, create("orders", 2))).unwrap();
    catalog.apply(at(2, Change::DeleteStream(StreamId(1)))).unwrap();
    let settle = |catalog: &mut Catalog, heard: &[u32], decided: Cursor| {
        let heard = heard.iter().copied().map(NodeId).collect();
        let settle = SettleDeletion { stream: StreamId(1), heard, decided: Some(decided) };
        catalog.apply(at(3, Change::SettleDeletion(settle))).unwrap();
    };
    let next = |catalog: &Catalog, region, partition| {
        let keeping = catalog.keeping(StreamId(1), US);
        assert!(!keeping.deleted);
        keeping.trimmed.unwrap().next(Origin::first(region), Partition(partition)).0
    };
    assert_eq!((next(&catalog, US, 0), next(&catalog, EU, 1)), (0, 0), "nobody has heard of it");
    settle(&mut catalog, &[1], cursor(1, &[(EU, 0, 30)]));
    assert_eq!((next(&catalog, US, 0), next(&catalog, US, 1)), (u64::MAX, u64::MAX));
    assert_eq!((next(&catalog, EU, 0), next(&catalog, EU, 1)), (30, 0));
    settle(&mut catalog, &[2], cursor(1, &[]));
    assert_eq!(catalog.keeping(StreamId(1), EU), Keeping { deleted: true, ..Keeping::default() });
}

#[test]
fn nothing_is_dropped_where_some_nodes_could_not_read_what_is_left() {
    let mut catalog = founded();
    catalog.apply(at(1, create("orders", 2))).unwrap();
    catalog.apply(at(1, create("gone", 2))).unwrap();
    catalog.apply(at(1, Change::DeleteStream(StreamId(2)))).unwrap();
    let heard = vec![NodeId(1), NodeId(2)];
    let settle = SettleDeletion { stream: StreamId(2), heard, decided: None };
    catalog.apply(at(1, Change::SettleDeletion(settle))).unwrap();
    assert!(catalog.keeping(StreamId(2), US).deleted);
    catalog.feature_level = FeatureLevel::Retention.number() - 1;
    assert_eq!(catalog.keeping(StreamId(2), US), Keeping::default());
    for early in [update(with_retention(&[])), Change::TrimStream(cursor(1, &[]))] {
        assert_eq!(code(catalog.apply(at(2, early))), RefusalCode::FeatureLevel);
    }
    catalog.apply(at(2, update(settings(3)))).unwrap();
}
