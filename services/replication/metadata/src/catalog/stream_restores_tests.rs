//! Tests of stream restores: phases, eras, cursors and retention.

use meridian_wire::v1;
use meridian_wire::v1::RestorePhase::{self, Fenced, Placing, Unspecified};

use super::*;
use crate::catalog::eras::raise_shard_era;

const STREAM: StreamId = StreamId(1);

fn origin(region: u16) -> Origin {
    Origin::first(RegionId(region))
}

fn source(stream_id: u64, era: u32, regions: &[(u16, u16)]) -> v1::StreamSource {
    let origins = regions.iter().map(|&(from, to)| v1::OriginMapping {
        source: Some(origin(from).into()),
        target: Some(origin(to).into()),
    });
    let cluster_uuid = Uuid::from_u128(7).to_string();
    v1::StreamSource { cluster_uuid, stream_id, era, origins: origins.collect(), ..Default::default() }
}

fn enter(catalog: &mut Catalog, phase: RestorePhase, source: &v1::StreamSource) -> Reply {
    let command = v1::CatalogRestoreStream {
        stream_id: STREAM.0,
        phase: phase.into(),
        expected_revision: catalog.restores().of_stream(STREAM).map_or(0, |restore| restore.revision),
        source: Some(source.clone()),
        ..Default::default()
    };
    catalog.apply(command_at(1_000, CatalogChange::RestoreStream(Box::new(command))))
}

fn restoring_catalog(source: &v1::StreamSource) -> Catalog {
    let mut catalog = bootstrapped_catalog();
    catalog.apply(command_at(1, create_stream_change("orders", 2))).unwrap();
    assert_eq!(error_code(enter(&mut catalog, Placing, source)), CatalogErrorCode::VersionConflict);
    enter(&mut catalog, Fenced, source).unwrap();
    enter(&mut catalog, Placing, source).unwrap();
    catalog
}

#[test]
fn eras_of_stream_and_shard_restores_add_up() {
    let mut catalog = restoring_catalog(&source(9, 2, &[(1, 1)]));
    let lane = Lane { stream: STREAM, partition: Partition(0), origin: origin(1) };
    let shard = catalog.shard_of(lane).unwrap();
    raise_shard_era(&mut catalog, shard).unwrap();
    catalog.apply(command_at(2, create_stream_change("later", 64))).unwrap();
    assert_eq!([lane, Lane { origin: origin(2), ..lane }].map(|lane| catalog.era_of(lane)), [3, 2]);
    assert_eq!(catalog.streams().map(|row| catalog.highest_era_of(row)).collect::<Vec<_>>(), [3, 0]);
    assert_eq!(Catalog::from_bytes(&catalog.to_bytes()).unwrap(), catalog);
}

#[test]
fn shard_restores_are_numbered_and_name_the_tenants_at_risk() {
    let (mut catalog, tenant) = (bootstrapped_catalog(), TenantId::DEFAULT);
    let shards = [1, 2].map(|region| catalog.shards_of(origin(region)).next().unwrap());
    for shard in [shards[0], shards[1], shards[0]] {
        raise_shard_era(&mut catalog, shard).unwrap();
    }
    let restores = catalog.restores();
    assert_eq!(shards.map(|restored| restores.last_loss(tenant, |shard| shard == restored)), [3, 2]);
    assert_eq!((restores.last_shard_restore(), restores.last_loss(TenantId(77), |_| true)), (3, 0));
}

#[test]
fn cursors_follow_a_chain_of_restores() {
    let earlier = vec![source(8, 1, &[(5, 1)])];
    let catalog = restoring_catalog(&v1::StreamSource { earlier, ..source(9, 2, &[(1, 2), (2, 1)]) });
    let translate = |stream, region, next| {
        let mut cursor = Cursor::start(StreamId(stream));
        cursor.set(origin(region), Partition(0), Offset(next));
        let cursor = catalog.restores().translate_cursor(&cursor, STREAM, 2)?;
        Some([1, 2].map(|region| cursor.next(origin(region), Partition(0)).0))
    };
    assert_eq!(translate(9, 2, 7), Some([7, 0]));
    assert_eq!(translate(8, 5, 7), Some([0, 7]));
    assert_eq!(translate(8, 1, 7), Some([0, 0]));
    assert_eq!(translate(8, 5, Offset::ERA_LENGTH + 7), Some([0, Offset::ERA_LENGTH - 1]));
    assert_eq!(translate(7, 1, 7), None);
}

#[test]
fn ambiguous_sources_are_rejected() {
    let mut catalog = restoring_catalog(&source(STREAM.0, 1, &[(1, 1)]));
    for other in [source(9, 1, &[]), source(STREAM.0, 1, &[(2, 1)]), source(STREAM.0, 1, &[(3, 2)])] {
        assert_eq!(error_code(enter(&mut catalog, Placing, &other)), CatalogErrorCode::Malformed);
    }
}

#[test]
fn retention_counts_from_the_end_of_the_restore() {
    let source = source(9, 1, &[(1, 1)]);
    let mut catalog = restoring_catalog(&source);
    let set_limits = |catalog: &mut Catalog, bytes| {
        let settings =
            StreamSettings { retention_ms: Some(500), retention_bytes: Some(bytes), ..settings(2) };
        let update = UpdateStream { id: STREAM, settings, expected_version: None };
        catalog.apply(command_at(2, CatalogChange::UpdateStream(update))).unwrap();
        catalog.retention_policy(STREAM, RegionId(1))
    };
    assert_eq!(set_limits(&mut catalog, 10), RetentionPolicy::default());
    enter(&mut catalog, Unspecified, &source).unwrap();
    let policy = set_limits(&mut catalog, 10);
    assert_eq!([1_499, 1_500].map(|now| policy.max_age_at(Timestamp(now)).is_some()), [false, true]);
    assert_eq!(policy.size_counts_from, Offset(Offset::ERA_LENGTH));
    assert_eq!(set_limits(&mut catalog, 11).size_counts_from, Offset::ZERO);
}

#[test]
fn second_restore_under_one_name_gets_a_later_era() {
    let source = source(9, 1, &[(1, 1)]);
    let mut catalog = restoring_catalog(&source);
    catalog.apply(command_at(2, CatalogChange::DeleteStream(STREAM))).unwrap();
    catalog.apply(command_at(3, create_stream_change("orders", 2))).unwrap();
    let id = catalog.streams().last().unwrap().id;
    for phase in [Fenced, Placing, Placing] {
        let command = v1::CatalogRestoreStream {
            stream_id: id.0,
            phase: phase.into(),
            expected_revision: catalog.restores().of_stream(id).map_or(0, |restore| restore.revision),
            source: Some(source.clone()),
            ..Default::default()
        };
        catalog.apply(command_at(4, CatalogChange::RestoreStream(Box::new(command)))).unwrap();
    }
    assert_eq!(catalog.restores().restored_before(id).era(), 2);
    assert_eq!(Catalog::from_bytes(&catalog.to_bytes()).unwrap(), catalog);
}
