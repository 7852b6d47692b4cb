//! Tests of per-region retention, trims, and the retention of stray events.

use super::*;
use crate::catalog::FeatureLevel;

const US: RegionId = RegionId(1);
const EU: RegionId = RegionId(2);

fn build_cursor(stream: u64, lanes: &[(RegionId, u32, u64)]) -> Cursor {
    let mut cursor = Cursor::start(StreamId(stream));
    for (region, partition, next_offset) in lanes {
        cursor.set(Origin::first(*region), Partition(*partition), Offset(*next_offset));
    }
    cursor
}

fn settings_with_retention(region_retention: &[(&str, RegionRetention)]) -> StreamSettings {
    StreamSettings {
        retention_ms: Some(7_000),
        retention_bytes: Some(10),
        region_retention: region_retention
            .iter()
            .map(|(name, region_override)| (RegionName::new(*name).unwrap(), *region_override))
            .collect(),
        ..settings(2)
    }
}

fn update_stream_change(settings: StreamSettings) -> CatalogChange {
    CatalogChange::UpdateStream(UpdateStream { id: StreamId(1), settings, expected_version: None })
}

#[test]
fn region_retention_overrides_stream_retention() {
    let mut catalog = bootstrapped_catalog();
    catalog.apply(command_at(1, create_stream_change("orders", 2))).unwrap();
    let retention_limits_in = |catalog: &Catalog, region| {
        let policy = catalog.retention_policy(StreamId(1), region);
        assert!(!policy.is_stream_deleted && policy.trim_cursor.is_none());
        (policy.max_age.map(|age| age.as_millis()), policy.max_bytes_per_lane)
    };
    assert_eq!(retention_limits_in(&catalog, EU), (None, None), "for ever");
    let region_override = RegionRetention { retention_ms: Some(1_000), retention_bytes: None };
    catalog
        .apply(command_at(2, update_stream_change(settings_with_retention(&[("eu", region_override)]))))
        .unwrap();
    assert_eq!(
        (retention_limits_in(&catalog, US), retention_limits_in(&catalog, EU)),
        ((Some(7_000), Some(10)), (Some(1_000), Some(10)))
    );
    let unlimited_retention =
        RegionRetention { retention_ms: Some(u64::MAX), retention_bytes: Some(u64::MAX) };
    catalog
        .apply(command_at(3, update_stream_change(settings_with_retention(&[("eu", unlimited_retention)]))))
        .unwrap();
    assert_eq!(
        (retention_limits_in(&catalog, US), retention_limits_in(&catalog, EU)),
        ((Some(7_000), Some(10)), (None, None))
    );
    assert_eq!(Catalog::restore(&catalog.snapshot()).unwrap(), catalog);
    assert_eq!(
        error_code(catalog.apply(command_at(
            4,
            update_stream_change(settings_with_retention(&[("mars", region_override)]))
        ))),
        CatalogErrorCode::RegionNotFound
    );
    assert_eq!(
        catalog.retention_policy(StreamId(77), US),
        RetentionPolicy::default(),
        "an unknown stream is not treated as deleted"
    );
}

#[test]
fn trim_applies_to_all_regions_and_only_advances() {
    let mut catalog = bootstrapped_catalog();
    catalog.apply(command_at(1, create_stream_change("orders", 2))).unwrap();
    for before in [&[(US, 0, 5), (EU, 1, 7)][..], &[(US, 0, 3), (EU, 1, 9)]] {
        let trim_reply = catalog.apply(command_at(2, CatalogChange::TrimStream(build_cursor(1, before))));
        assert_eq!(trim_reply, Ok(CommandOutcome::StreamTrimmed(StreamId(1))));
    }
    let expected_cursor = Some(build_cursor(1, &[(US, 0, 5), (EU, 1, 9)]));
    catalog = Catalog::restore(&catalog.snapshot()).unwrap();
    assert_eq!(catalog.retention_policy(StreamId(1), US).trim_cursor, expected_cursor);
    for (lane, before) in expected_cursor.iter().flat_map(|trim_reply| trim_reply.lanes()) {
        assert_eq!(catalog.trimmed_before_offset(lane), before);
    }
    assert_eq!(catalog.retention_policy(StreamId(1), EU).trim_cursor, expected_cursor);
    let catalog_before = catalog.clone();
    for (lanes, expected_code) in [
        (build_cursor(1, &[(US, 2, 1)]), CatalogErrorCode::Malformed),
        (build_cursor(1, &[(RegionId(9), 0, 1)]), CatalogErrorCode::Malformed),
        (build_cursor(2, &[]), CatalogErrorCode::StreamNotFound),
    ] {
        assert_eq!(error_code(catalog.apply(command_at(3, CatalogChange::TrimStream(lanes)))), expected_code);
    }
    assert_eq!(catalog, catalog_before);
    catalog.apply(command_at(4, CatalogChange::DeleteStream(StreamId(1)))).unwrap();
    assert!(catalog.trim_cursors.is_empty());
}

/// Models a stream that is deleted while a network partition isolates node 2, in region 2.
#[test]
fn deleted_stream_retains_only_unresolved_events() {
    let mut catalog = bootstrapped_catalog();
    catalog.apply(command_at(1, create_stream_change("orders", 2))).unwrap();
    catalog.apply(command_at(2, CatalogChange::DeleteStream(StreamId(1)))).unwrap();
    let settle_deletion = |catalog: &mut Catalog, acked_nodes: &[u32], resolved_before: Cursor| {
        let acked_nodes = acked_nodes.iter().copied().map(NodeId).collect();
        let settlement = RecordDeletionProgress {
            stream: StreamId(1),
            acked_nodes,
            stray_events_resolved_before: Some(resolved_before),
        };
        catalog.apply(command_at(3, CatalogChange::RecordDeletionProgress(settlement))).unwrap();
    };
    let next_offset = |catalog: &Catalog, region, partition| {
        let policy = catalog.retention_policy(StreamId(1), US);
        assert!(!policy.is_stream_deleted);
        policy.trim_cursor.unwrap().next(Origin::first(region), Partition(partition)).0
    };
    assert_eq!(
        (next_offset(&catalog, US, 0), next_offset(&catalog, EU, 1)),
        (0, 0),
        "no node has acknowledged the deletion"
    );
    settle_deletion(&mut catalog, &[1], build_cursor(1, &[(EU, 0, 30)]));
    assert_eq!((next_offset(&catalog, US, 0), next_offset(&catalog, US, 1)), (u64::MAX, u64::MAX));
    assert_eq!((next_offset(&catalog, EU, 0), next_offset(&catalog, EU, 1)), (30, 0));
    settle_deletion(&mut catalog, &[2], build_cursor(1, &[]));
    assert_eq!(
        catalog.retention_policy(StreamId(1), EU),
        RetentionPolicy { is_stream_deleted: true, ..RetentionPolicy::default() }
    );
}

#[test]
fn retains_all_events_below_retention_feature_level() {
    let mut catalog = bootstrapped_catalog();
    catalog.apply(command_at(1, create_stream_change("orders", 2))).unwrap();
    catalog.apply(command_at(1, create_stream_change("gone", 2))).unwrap();
    catalog.apply(command_at(1, CatalogChange::DeleteStream(StreamId(2)))).unwrap();
    let acked_nodes = vec![NodeId(1), NodeId(2)];
    let settle_deletion =
        RecordDeletionProgress { stream: StreamId(2), acked_nodes, stray_events_resolved_before: None };
    catalog.apply(command_at(1, CatalogChange::RecordDeletionProgress(settle_deletion))).unwrap();
    assert!(catalog.retention_policy(StreamId(2), US).is_stream_deleted);
    catalog.feature_level = FeatureLevel::Retention.number() - 1;
    assert_eq!(catalog.retention_policy(StreamId(2), US), RetentionPolicy::default());
    for change in
        [update_stream_change(settings_with_retention(&[])), CatalogChange::TrimStream(build_cursor(1, &[]))]
    {
        assert_eq!(error_code(catalog.apply(command_at(2, change))), CatalogErrorCode::FeatureLevel);
    }
    catalog.apply(command_at(2, update_stream_change(settings(3)))).unwrap();
}
