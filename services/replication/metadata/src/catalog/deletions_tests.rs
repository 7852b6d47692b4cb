//! Tests that stream deletions are tracked until every node has seen them.

use super::*;
use crate::catalog::FeatureLevel;

/// Node 2 of region 2 is partitioned while a stream is deleted and recreated.
#[test]
fn tracks_deletion_until_every_node_acknowledges() {
    let mut catalog = bootstrapped_catalog();
    catalog.apply(command_at(5, create_stream_change("orders", 4))).unwrap();
    catalog.apply(command_at(6, CatalogChange::DeleteStream(StreamId(1)))).unwrap();
    catalog.apply(command_at(7, create_stream_change("orders", 4))).unwrap();
    let settle = |catalog: &mut Catalog, acked_nodes: &[u32], resolved_offsets: &[(u16, u64)]| {
        let mut cursor = Cursor::start(StreamId(1));
        for (region, next_offset) in resolved_offsets {
            cursor.set(Origin::first(RegionId(*region)), Partition(0), Offset(*next_offset));
        }
        let acked_nodes = acked_nodes.iter().copied().map(NodeId).collect();
        let settlement = RecordDeletionProgress {
            stream: StreamId(1),
            acked_nodes,
            stray_events_resolved_before: Some(cursor),
        };
        catalog.apply(command_at(8, CatalogChange::RecordDeletionProgress(settlement))).unwrap();
    };
    let lane = |region, partition| Lane {
        stream: StreamId(1),
        partition: Partition(partition),
        origin: Origin::first(RegionId(region)),
    };
    let deletion = catalog.stream_deletion(StreamId(1)).unwrap();
    assert_eq!(
        (deletion.deleted_at, deletion.unconfirmed_nodes.len()),
        (Timestamp(6), 2),
        "no node has reported yet"
    );

    // Region 1 has seen the deletion. At that point it had mirrored region 2's events only up to offset 30.
    settle(&mut catalog, &[1], &[(1, 50), (2, 30)]);
    let deletion = catalog.stream_deletion(StreamId(1)).unwrap();
    assert_eq!(deletion.first_stray_offset(lane(1, 0)), None, "it takes nothing any more");
    assert_eq!(deletion.first_stray_offset(lane(2, 0)), Some(Offset(30)));
    assert_eq!(deletion.first_stray_offset(lane(2, 1)), Some(Offset(0)));
    assert_eq!(deletion.first_stray_offset(Lane { stream: StreamId(2), ..lane(2, 0) }), None);
    assert_eq!(deletion.stray_events_resolved_before.lanes().count(), 1, "what is settled is not kept");

    settle(&mut catalog, &[], &[(2, 20)]);
    let next_offset_of =
        |catalog: &Catalog| catalog.stream_deletion(StreamId(1)).unwrap().first_stray_offset(lane(2, 0));
    assert_eq!(next_offset_of(&catalog), Some(Offset(30)), "a decision is not taken back");
    settle(&mut catalog, &[], &[(2, 130)]);
    assert_eq!(next_offset_of(&catalog), Some(Offset(130)));
    assert_eq!(Catalog::restore(&catalog.snapshot()).unwrap(), catalog);
    settle(&mut catalog, &[2], &[]);
    assert_eq!(catalog.stream_deletions().count(), 0);
    settle(&mut catalog, &[2], &[]);

    let wrong_stream_report = RecordDeletionProgress {
        stream: StreamId(1),
        acked_nodes: vec![],
        stray_events_resolved_before: Some(Cursor::start(StreamId(2))),
    };
    assert_eq!(
        error_code(catalog.apply(command_at(9, CatalogChange::RecordDeletionProgress(wrong_stream_report)))),
        CatalogErrorCode::Malformed
    );
}

#[test]
fn does_not_track_deletions_below_feature_level() {
    let mut catalog = Catalog::default();
    let old_genesis =
        BootstrapCluster { feature_level: FeatureLevel::NodeMembershipChanges.number(), ..genesis() };
    catalog.apply(command_at(1, CatalogChange::BootstrapCluster(old_genesis))).unwrap();
    catalog.apply(command_at(5, create_stream_change("orders", 4))).unwrap();
    catalog.apply(command_at(6, CatalogChange::DeleteStream(StreamId(1)))).unwrap();
    assert_eq!(catalog.stream_deletions().count(), 0);
    let settle_deletion = RecordDeletionProgress {
        stream: StreamId(1),
        acked_nodes: vec![],
        stray_events_resolved_before: None,
    };
    assert_eq!(
        error_code(catalog.apply(command_at(7, CatalogChange::RecordDeletionProgress(settle_deletion)))),
        CatalogErrorCode::FeatureLevel
    );
}

#[test]
fn lists_deleted_streams_with_same_name() {
    let mut catalog = bootstrapped_catalog();
    for _ in 0..3 {
        catalog.apply(command_at(1, create_stream_change("orders", 1))).unwrap();
        catalog.apply(command_at(1, create_stream_change("other", 1))).unwrap();
        let id = catalog.stream_by_name(TenantId::DEFAULT, &StreamName::new("orders").unwrap()).unwrap().id;
        catalog.apply(command_at(2, CatalogChange::DeleteStream(id))).unwrap();
    }
    catalog.apply(command_at(1, create_stream_change("orders", 1))).unwrap();
    let deleted_predecessors_of = |id| {
        catalog.deleted_streams_with_same_name(catalog.stream(StreamId(id)).unwrap()).collect::<Vec<_>>()
    };
    assert_eq!(deleted_predecessors_of(5), [StreamId(4), StreamId(3), StreamId(1)]);
    assert_eq!(deleted_predecessors_of(2), []);
}
