//! Tests of home streams: their creation, the steps of a move, and the regions that a home needs.

use meridian_types::home::{HOLE_LENGTH, Move, SegmentKind, StreamHome};
use meridian_types::{Cursor, Offset, Origin, Partition};
use meridian_wire::v1;

use super::*;

const US: RegionId = RegionId(1);
const EU: RegionId = RegionId(2);
const UK: RegionId = RegionId(3);

pub(super) fn catalog_with(region_count: usize) -> Catalog {
    let mut regions = vec![region_row(1, "us"), region_row(2, "eu"), region_row(3, "uk")];
    let mut founders = vec![node_row(1, 1, 0xD1), node_row(2, 2, 0xD2), node_row(3, 3, 0xD3)];
    regions.truncate(region_count);
    founders.truncate(region_count);
    let mut catalog = Catalog::default();
    apply(&mut catalog, CatalogChange::BootstrapCluster(BootstrapCluster { regions, founders, ..genesis() }))
        .unwrap();
    catalog
}

/// Applies a change through its encoded form. Checks that a rejection changes nothing, and that a snapshot is complete.
pub(super) fn apply(catalog: &mut Catalog, change: CatalogChange) -> Result<CommandOutcome, String> {
    let before = catalog.clone();
    let reply = StateMachine::apply(catalog, &command_at(5, change).to_bytes()).unwrap();
    let reply = reply_from_bytes(&reply).unwrap();
    assert!(reply.is_ok() || *catalog == before);
    assert_eq!(Catalog::from_bytes(&catalog.to_bytes()).unwrap().homes, catalog.homes);
    reply.map_err(|error| error.message)
}

fn create(
    catalog: &mut Catalog,
    region: &str,
    automatic_failover: bool,
    regions: &[&str],
) -> Result<StreamId, String> {
    let settings = v1::StreamSettings {
        partitions: 2,
        home: Some(v1::HomeSettings { region: region.to_owned(), automatic_failover, global_order: false }),
        regions: Some(v1::StreamRegions { names: regions.iter().map(ToString::to_string).collect() }),
        ..Default::default()
    };
    let create = v1::CatalogCreateHomeStream {
        tenant_id: TenantId::DEFAULT.0,
        name: "orders".to_owned(),
        settings: Some(settings),
    };
    match apply(catalog, CatalogChange::from_home_change(HomeChange::CreateStream(create)))? {
        CommandOutcome::StreamCreated { stream, .. } => Ok(stream.id),
        other => panic!("{other:?}"),
    }
}

fn change(catalog: &mut Catalog, change: HomeChange) -> Result<bool, String> {
    apply(catalog, CatalogChange::from_home_change(change))
        .map(|outcome| outcome == CommandOutcome::HomesChanged(true))
}

fn begin(catalog: &mut Catalog, stream: StreamId, to: RegionId, forced: bool) -> Result<bool, String> {
    let begin =
        v1::CatalogBeginMove { stream_id: stream.0, region: to.0.into(), forced, ..Default::default() };
    change(catalog, HomeChange::BeginMove(begin))
}

fn end(catalog: &mut Catalog, stream: StreamId, revision: u64, us_end: Option<u64>) -> bool {
    let mut cursor = Cursor::start(stream);
    cursor.set(Origin::first(US), Partition(1), Offset(us_end.unwrap_or_default()));
    let ends = us_end.map(|_| cursor.to_bytes()).unwrap_or_default().into();
    change(
        catalog,
        HomeChange::EndMove(v1::CatalogEndMove { stream_id: stream.0, revision, ends, ..Default::default() }),
    )
    .unwrap()
}

fn home(catalog: &Catalog, stream: StreamId) -> StreamHome {
    StreamHome::clone(catalog.homes().get(stream).unwrap())
}

#[test]
fn home_must_be_a_region_of_the_stream() {
    let mut catalog = catalog_with(3);
    for (region, regions) in [("mars", &[][..]), ("us", &["eu", "uk"])] {
        assert!(
            create(&mut catalog, region, false, regions)
                .unwrap_err()
                .contains("cannot be the home of stream orders")
        );
    }
    let stream = create(&mut catalog, "eu", false, &["eu", "uk"]).unwrap();
    assert!(begin(&mut catalog, stream, US, true).unwrap_err().contains("choose one of: eu"));
}

#[test]
fn automatic_failover_needs_three_locations() {
    let mut catalog = catalog_with(2);
    assert!(create(&mut catalog, "us", true, &[]).unwrap_err().contains("add a region or a witness"));
    let stream = create(&mut catalog, "us", false, &[]).unwrap();
    let enable = v1::CatalogAutomaticFailover { stream_id: stream.0, enabled: true };
    assert!(change(&mut catalog, HomeChange::SetAutomaticFailover(enable)).is_err());
    let defaults = v1::KafkaDefaults {
        home_topics: true,
        automatic_failover: true,
        global_groups: true,
        ordered_topics: false,
    };
    let row = v1::CatalogKafkaDefaults { tenant_id: TenantId::DEFAULT.0, defaults: Some(defaults) };
    assert!(change(&mut catalog, HomeChange::SetKafkaDefaults(row)).is_err());

    let mut catalog = catalog_with(3);
    assert_eq!(change(&mut catalog, HomeChange::SetKafkaDefaults(row)), Ok(true));
    assert_eq!(change(&mut catalog, HomeChange::SetKafkaDefaults(row)), Ok(false));
    assert_eq!(catalog.homes().kafka_defaults(TenantId::DEFAULT), Some(defaults));
}

#[test]
fn shard_restores_stop_before_summed_offsets_run_out() {
    let mut catalog = catalog_with(3);
    let stream = create(&mut catalog, "us", false, &[]).unwrap();
    let lane = meridian_types::Lane { stream, partition: Partition(0), origin: Origin::first(US) };
    let shard = catalog.shard_of(lane).unwrap();
    while crate::catalog::eras::raise_shard_era(&mut catalog, shard).is_ok() {}
    assert_eq!(catalog.era_of(lane), Offset::MAX_ERA / 4);
}

fn create_ordered(catalog: &mut Catalog, voters: &[RegionId]) -> StreamId {
    let stream = create(catalog, "us", false, &[]).unwrap();
    let ordered =
        StreamHome { voters: voters.iter().copied().map(Origin::first).collect(), ..home(catalog, stream) };
    catalog.homes.remove(stream);
    catalog.homes.insert(stream, ordered);
    stream
}

#[test]
fn order_reset_stays_pending_until_a_repair_finishes_it() {
    let (mut catalog, us) = (catalog_with(3), Origin::first(US));
    let stream = create_ordered(&mut catalog, &[US, EU, UK]);
    for (is_pending, is_new) in [(true, true), (true, false), (false, true), (false, false)] {
        let reset = v1::CatalogOrderReset {
            stream_id: stream.0,
            origin: Some(us.into()),
            is_pending,
            common_cut: Cursor::start(stream).to_bytes().into(),
            ..Default::default()
        };
        assert_eq!(change(&mut catalog, HomeChange::ResetOrder(reset)), Ok(is_new));
        catalog = Catalog::from_bytes(&catalog.to_bytes()).unwrap();
        assert_eq!(catalog.restores().streams_awaiting_repair(us).contains(&stream), is_pending);
        assert_eq!(catalog.restores().order_loss_count(stream), u64::from(!is_pending));
        assert_eq!(catalog.homes().has_moving_streams(), !is_pending);
    }
}

#[test]
fn losing_the_only_voter_counts_as_a_loss_of_cuts() {
    for (voters, loss_count) in [(&[US][..], 1), (&[US, EU], 0)] {
        let mut catalog = catalog_with(3);
        let stream = create_ordered(&mut catalog, voters);
        assert_eq!(begin(&mut catalog, stream, EU, true), Ok(true));
        std::sync::Arc::make_mut(catalog.regions.get_mut(&US).unwrap()).incarnation.0 += 1;
        let end = v1::CatalogEndMove {
            stream_id: stream.0,
            revision: 1,
            ends: Cursor::start(stream).to_bytes().into(),
            voters: vec![Origin::first(EU).into()],
            ..Default::default()
        };
        assert!(
            crate::catalog::home_changes::end_home_move(&mut catalog, &end, meridian_types::Timestamp(5))
                .unwrap()
        );
        assert_eq!(catalog.restores().order_loss_count(stream), loss_count);
    }
}

#[test]
fn hole_covers_an_era_that_the_new_home_has_not_mirrored() {
    for cut in [5, Offset::ERA_LENGTH + 5] {
        let (mut catalog, partition) = (catalog_with(3), Partition(1));
        let stream = create(&mut catalog, "us", false, &[]).unwrap();
        let shard =
            catalog.shard_of(meridian_types::Lane { stream, partition, origin: Origin::first(US) }).unwrap();
        apply(&mut catalog, CatalogChange::RaiseShardEra(shard)).unwrap();
        assert_eq!(begin(&mut catalog, stream, EU, true), Ok(true));
        let revision = home(&catalog, stream).revision;
        assert!(end(&mut catalog, stream, revision, Some(cut)));
        let first_new = home(&catalog, stream).stream_offset(partition, Origin::first(EU), Offset::ZERO);
        assert_eq!(first_new, Some(Offset(Offset::ERA_LENGTH + 5 + HOLE_LENGTH)));
        // A later restore under this name starts above both lanes and the longest hole. Partition 0 is in the same
        // shard and was cut at offset 0, so its hole spans an era in both cases.
        let empty_lane = meridian_types::Lane { stream, partition: Partition(0), origin: Origin::first(US) };
        assert_eq!(catalog.shard_of(empty_lane), Some(shard));
        let last_era =
            crate::catalog::stream_restores::last_offset_era(&catalog, catalog.stream(stream).unwrap());
        assert_eq!(last_era, 3);
    }
}

#[test]
fn only_a_forced_move_replaces_another_move() {
    let mut catalog = catalog_with(3);
    let stream = create(&mut catalog, "us", false, &[]).unwrap();
    assert_eq!(begin(&mut catalog, stream, EU, false), Ok(true));
    assert_eq!(begin(&mut catalog, stream, EU, false), Ok(false));
    assert!(begin(&mut catalog, stream, UK, false).unwrap_err().contains("already moving to region eu"));
    let replaced_revision = home(&catalog, stream).revision;
    assert_eq!(begin(&mut catalog, stream, UK, true), Ok(true));
    assert!(!end(&mut catalog, stream, replaced_revision, Some(9)));
    assert_eq!(home(&catalog, stream).pending_move, Some(Move { to: UK, is_forced: true }));

    assert!(end(&mut catalog, stream, replaced_revision + 1, Some(7)));
    let moved = home(&catalog, stream);
    assert_eq!(
        (moved.origin, moved.term, moved.segments[0].kind),
        (Origin::first(UK), 2, SegmentKind::Forced)
    );
    assert_eq!(moved.end_of_term(Partition(1), 1), Some(Offset(7)));
    // An application repeats its original request at every start.
    assert_eq!(create(&mut catalog, "us", false, &[]), Ok(stream));
    assert_eq!(home(&catalog, stream), moved);
}

#[test]
fn batch_is_abandoned_only_in_the_term_of_its_rejection() {
    let mut catalog = catalog_with(2);
    let stream = create(&mut catalog, "us", false, &[]).unwrap();
    let batch =
        |fingerprint| v1::CatalogAbandonBatch { stream_id: stream.0, term: 1, partition: 1, fingerprint };
    assert!(catalog.homes.abandon_batch(batch(7)));
    begin(&mut catalog, stream, EU, false).unwrap();
    assert!(end(&mut catalog, stream, 1, Some(3)));
    assert!(catalog.homes.abandon_batch(batch(7)), "a retry must get the same answer");
    assert!(!catalog.homes.abandon_batch(batch(8)));
    assert_eq!(catalog.homes.abandoned_batches(stream).collect::<Vec<_>>(), [(Partition(1), 7)]);
}

#[test]
fn cancelled_move_keeps_the_home_and_its_term() {
    let mut catalog = catalog_with(2);
    let stream = create(&mut catalog, "us", false, &[]).unwrap();
    begin(&mut catalog, stream, EU, false).unwrap();
    assert!(end(&mut catalog, stream, 1, None));
    assert_eq!(
        home(&catalog, stream),
        StreamHome { revision: 2, ..StreamHome::new(Origin::first(US), false) }
    );
}

#[test]
fn homes_move_together_or_not_at_all_and_their_cuts_survive_a_snapshot() {
    let (mut catalog, origin) = (catalog_with(3), Origin::first(US));
    let settings = v1::StreamSettings {
        partitions: 2,
        home: Some(v1::HomeSettings { region: "us".to_owned(), ..Default::default() }),
        ..Default::default()
    };
    let payments = v1::CatalogCreateHomeStream {
        tenant_id: TenantId::DEFAULT.0,
        name: "payments".to_owned(),
        settings: Some(settings),
    };
    change(&mut catalog, HomeChange::CreateStream(payments)).unwrap();
    let payments = catalog.homes().iter().next().unwrap().0;
    let orders = create(&mut catalog, "us", false, &["us", "eu"]).unwrap();

    let begin_both = |to: RegionId, orders_revision: u64| {
        let moves =
            [(payments, 0), (orders, orders_revision)].map(|(stream, revision)| v1::CatalogBeginMove {
                stream_id: stream.0,
                region: to.0.into(),
                forced: true,
                revision: Some(revision),
                alone: false,
            });
        HomeChange::MoveTogether(v1::CatalogMoveTogether { begin: moves.to_vec(), end: Vec::new() })
    };
    let before = catalog.homes.clone();
    assert!(change(&mut catalog, begin_both(UK, 0)).unwrap_err().contains("home of stream orders"));
    assert_eq!(change(&mut catalog, begin_both(EU, 9)), Ok(false));
    assert_eq!(catalog.homes, before);
    assert_eq!(change(&mut catalog, begin_both(EU, 0)), Ok(true));

    let commits = v1::LaneCommits { stable: 2, producer_ends: [(7, 5)].into(), end: 8, ..Default::default() };
    let cut = v1::CatalogTransactionCut {
        origin: Some(origin.into()),
        term: 1,
        last_commit: 3,
        journal_end: 4,
        lanes: [(1, commits)].into(),
    };
    let end_both = |orders_revision: u64| {
        let moves = [(payments, 1), (orders, orders_revision)].map(|(stream, revision)| {
            let mut cursor = Cursor::start(stream);
            cursor.set(origin, Partition(1), Offset(8));
            let (ends, transactions) = (cursor.to_bytes().into(), Some(cut.clone()));
            v1::CatalogEndMove { stream_id: stream.0, revision, ends, transactions, ..Default::default() }
        });
        HomeChange::MoveTogether(v1::CatalogMoveTogether { begin: Vec::new(), end: moves.to_vec() })
    };
    let before = catalog.homes.clone();
    assert_eq!(change(&mut catalog, end_both(9)), Ok(false));
    assert_eq!(catalog.homes, before);
    assert_eq!(change(&mut catalog, end_both(1)), Ok(true));
    assert_eq!(change(&mut catalog, end_both(1)), Ok(false));

    let restored = Catalog::from_bytes(&catalog.to_bytes()).unwrap();
    for stream in [payments, orders] {
        assert_eq!(home(&restored, stream).origin, Origin::first(EU));
        assert_eq!(restored.homes().transaction_cuts(stream, origin).collect::<Vec<_>>(), [&cut]);
    }
}

#[test]
fn forced_move_takes_coupled_streams_along() {
    let mut catalog = catalog_with(3);
    let streams = ["a", "b", "c", "d", "e"].map(|name| {
        let home = Some(v1::HomeSettings { region: "us".to_owned(), ..Default::default() });
        let create = v1::CatalogCreateHomeStream {
            tenant_id: TenantId::DEFAULT.0,
            name: name.to_owned(),
            settings: Some(v1::StreamSettings { partitions: 2, home, ..Default::default() }),
        };
        change(&mut catalog, HomeChange::CreateStream(create)).unwrap();
        catalog.homes().iter().map(|(id, _)| id).max().unwrap()
    });
    for (pair, changed) in [([2_usize, 3], true), ([0, 1], true), ([1, 3], true), ([0, 2], false)] {
        let coupled = v1::CatalogCoupleStreams { stream_ids: pair.map(|index| streams[index].0).to_vec() };
        assert_eq!(change(&mut catalog, HomeChange::CoupleStreams(coupled)), Ok(changed));
    }
    for was_coupled in [false, true] {
        assert_eq!(catalog.homes().is_coupled(streams[4]), was_coupled);
        let single = v1::CatalogCoupleStreams { stream_ids: vec![streams[4].0] };
        assert_eq!(change(&mut catalog, HomeChange::CoupleStreams(single)), Ok(!was_coupled));
    }
    let targets = |catalog: &Catalog| streams.map(|id| home(catalog, id).pending_move.map(|it| it.to));

    begin(&mut catalog, streams[3], UK, false).unwrap();
    assert_eq!(targets(&catalog), [None, None, None, Some(UK), None]);
    assert!(end(&mut catalog, streams[3], 1, Some(5)));
    begin(&mut catalog, streams[2], EU, true).unwrap();
    assert_eq!(targets(&catalog), [Some(EU), Some(EU), Some(EU), None, None]);
}

#[test]
fn home_region_cannot_be_removed() {
    let mut catalog = catalog_with(3);
    let stream = create(&mut catalog, "us", false, &["us", "eu"]).unwrap();
    let removal = || CatalogChange::RemoveRegion(US, RegionRemovalStep::Begin { discard_history: false });
    assert!(apply(&mut catalog, removal()).unwrap_err().contains("it is the home of 1 stream"));
    let settings = StreamSettings { regions: [RegionName::new("eu").unwrap()].into(), ..settings(2) };
    let update = CatalogChange::UpdateStream(UpdateStream { id: stream, settings, expected_version: None });
    assert!(apply(&mut catalog, update).unwrap_err().contains("it is the stream's home"));

    apply(&mut catalog, CatalogChange::DeleteStream(stream)).unwrap();
    assert_eq!(catalog.homes().iter().count(), 0);
    apply(&mut catalog, removal()).unwrap();
}

#[test]
fn existing_stream_cannot_become_a_home_stream() {
    let mut catalog = catalog_with(2);
    let (tenant, name) = (TenantId::DEFAULT, StreamName::new("orders").unwrap());
    apply(&mut catalog, CatalogChange::CreateStream(CreateStream { tenant, name, settings: settings(2) }))
        .unwrap();
    assert!(create(&mut catalog, "us", false, &[]).unwrap_err().contains("is not a home stream"));
}
