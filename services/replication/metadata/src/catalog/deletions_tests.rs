//! Tests that stream deletions are tracked until every node has seen them.

use super::*;
use crate::catalog::FeatureLevel;

/// Node 2 of region 2 is partitioned while a stream is deleted and recreated.
#[test]
fn a_deletion_is_remembered_until_every_node_has_heard_of_it() {
    let mut catalog = founded();
    catalog.apply(at(5, create("orders", 4))).unwrap();
    catalog.apply(at(6, Change::DeleteStream(StreamId(1)))).unwrap();
    catalog.apply(at(7, create("orders", 4))).unwrap();
    let settle = |catalog: &mut Catalog, heard: &[u32], decided: &[(u16, u64)]| {
        let mut cursor = Cursor::start(StreamId(1));
        for (region, next) in decided {
            cursor.set(Origin::first(RegionId(*region)), Partition(0), Offset(*next));
        }
        let heard = heard.iter().copied().map(NodeId).collect();
        let settle = SettleDeletion { stream: StreamId(1), heard, decided: Some(cursor) };
        catalog.apply(at(8, Change::SettleDeletion(settle))).unwrap();
    };
    let lane = |region, partition| Lane {
        stream: StreamId(1),
        partition: Partition(partition),
        origin: Origin::first(RegionId(region)),
    };
    let deletion = catalog.deletion(StreamId(1)).unwrap();
    assert_eq!((deletion.at, deletion.unheard.len()), (Timestamp(6), 2), "nobody has said anything");

    // Region 1 has seen the deletion, and had region 2's events only up to offset 30.
    settle(&mut catalog, &[1], &[(1, 50), (2, 30)]);
    let deletion = catalog.deletion(StreamId(1)).unwrap();
    assert_eq!(deletion.strays_from(lane(1, 0)), None, "it takes nothing any more");
    assert_eq!(deletion.strays_from(lane(2, 0)), Some(Offset(30)));
    assert_eq!(deletion.strays_from(lane(2, 1)), Some(Offset(0)));
    assert_eq!(deletion.strays_from(Lane { stream: StreamId(2), ..lane(2, 0) }), None);
    assert_eq!(deletion.decided.lanes().count(), 1, "what is settled is not kept");

    settle(&mut catalog, &[], &[(2, 20)]);
    let next = |catalog: &Catalog| catalog.deletion(StreamId(1)).unwrap().strays_from(lane(2, 0));
    assert_eq!(next(&catalog), Some(Offset(30)), "a decision is not taken back");
    settle(&mut catalog, &[], &[(2, 130)]);
    assert_eq!(next(&catalog), Some(Offset(130)));
    assert_eq!(Catalog::restore(&catalog.snapshot()).unwrap(), catalog);
    settle(&mut catalog, &[2], &[]);
    assert_eq!(catalog.deletions().count(), 0);
    settle(&mut catalog, &[2], &[]);

    let stray =
        SettleDeletion { stream: StreamId(1), heard: vec![], decided: Some(Cursor::start(StreamId(2))) };
    assert_eq!(code(catalog.apply(at(9, Change::SettleDeletion(stray)))), RefusalCode::Malformed);
}

#[test]
fn deletions_are_not_remembered_where_some_nodes_could_not() {
    let mut catalog = Catalog::default();
    let old = Genesis { feature_level: FeatureLevel::NodeChanges.number(), ..genesis() };
    catalog.apply(at(1, Change::Genesis(old))).unwrap();
    catalog.apply(at(5, create("orders", 4))).unwrap();
    catalog.apply(at(6, Change::DeleteStream(StreamId(1)))).unwrap();
    assert_eq!(catalog.deletions().count(), 0);
    let settle = SettleDeletion { stream: StreamId(1), heard: vec![], decided: None };
    assert_eq!(code(catalog.apply(at(7, Change::SettleDeletion(settle)))), RefusalCode::FeatureLevel);
}

#[test]
fn a_stream_knows_its_deleted_namesakes() {
    let mut catalog = founded();
    for _ in 0..3 {
        catalog.apply(at(1, create("orders", 1))).unwrap();
        catalog.apply(at(1, create("other", 1))).unwrap();
        let id = catalog.stream_named(TenantId::DEFAULT, &StreamName::new("orders").unwrap()).unwrap().id;
        catalog.apply(at(2, Change::DeleteStream(id))).unwrap();
    }
    catalog.apply(at(1, create("orders", 1))).unwrap();
    let namesakes = |id| catalog.deleted_namesakes(catalog.stream(StreamId(id)).unwrap()).collect::<Vec<_>>();
    assert_eq!(namesakes(5), [StreamId(4), StreamId(3), StreamId(1)]);
    assert_eq!(namesakes(2), []);
}
