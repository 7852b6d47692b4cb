//! Tests of failover domains: their moves, copies, quarantined tails and open transactions. `apply` also checks each
//! command's snapshot.

use meridian_types::home::{HOLE_LENGTH, ORDER_PARTITION, StreamHome};
use meridian_types::{Cursor, Lane, Offset, Origin, Partition, ProducerId, RegionId, StreamId, TenantId};
use meridian_wire::v1;

use super::homes_tests::{apply, catalog_with};
use crate::catalog::{
    Catalog, CatalogChange, CommandOutcome, CutOutcome, DomainChange, FailoverDomain, HomeChange,
    RegionRemovalStep, StreamSettings, UpdateStream, may_have_late_events,
};

const US: Origin = Origin::first(RegionId(1));
const EU: Origin = Origin::first(RegionId(2));
const TENANT: TenantId = TenantId::DEFAULT;

fn create_stream(catalog: &mut Catalog, name: &str, global_order: bool) -> Result<StreamId, String> {
    let home = Some(v1::HomeSettings { region: "us".to_owned(), global_order, ..Default::default() });
    let settings = Some(v1::StreamSettings { partitions: 1, home, ..Default::default() });
    let create = v1::CatalogCreateHomeStream { tenant_id: TENANT.0, name: name.to_owned(), settings };
    match apply(catalog, CatalogChange::from_home_change(HomeChange::CreateStream(create)))? {
        CommandOutcome::StreamCreated { stream, .. } => Ok(stream.id),
        other => panic!("{other:?}"),
    }
}

struct TestDomain {
    catalog: Catalog,
    streams: [StreamId; 2],
}

impl TestDomain {
    /// Creates a domain whose first move, to us, is pending.
    fn new() -> Self {
        Self::with_kind(false)
    }

    fn with_kind(is_first_ordered: bool) -> Self {
        let mut catalog = catalog_with(3);
        let streams = [("debits", is_first_ordered), ("credits", false)]
            .map(|(name, global_order)| create_stream(&mut catalog, name, global_order).unwrap());
        let mut test = Self { catalog, streams };
        test.change(DomainChange::Put(v1::CatalogDomainSettings { home_region: 1, ..Default::default() }))
            .unwrap();
        test
    }

    fn started() -> Self {
        let mut test = Self::new();
        test.end_move(&[], &[]);
        test
    }

    fn domain(&self) -> &FailoverDomain {
        self.catalog.homes().domain(TENANT).unwrap()
    }

    /// The lane of us in the first stream.
    fn lane(&self) -> Lane {
        Lane { stream: self.streams[0], partition: Partition(0), origin: US }
    }

    fn change(&mut self, change: DomainChange) -> Result<bool, String> {
        let outcome = apply(&mut self.catalog, CatalogChange::from_domain_change(TENANT, None, change))?;
        Ok(outcome == CommandOutcome::HomesChanged(true))
    }

    fn begin_move(&mut self, to: Origin) {
        let requested = v1::CatalogDomainMove { region: to.region.0.into(), forced: true };
        assert_eq!(self.change(DomainChange::BeginMove(requested)), Ok(true));
    }

    /// Cuts the first stream at `ends`. The `open` producers have transactions in [`Self::lane`].
    fn end_move(&mut self, ends: &[(Origin, u64)], open: &[i64]) {
        let mut cursor = Cursor::start(self.streams[0]);
        for &(origin, end) in ends {
            cursor.set(origin, Partition(0), Offset(end));
        }
        let stream = v1::CatalogEndMove {
            stream_id: cursor.stream.0,
            ends: cursor.to_bytes().into(),
            ..Default::default()
        };
        let lane = v1::CatalogCutLane {
            lane: Some(self.lane().into()),
            end: 99,
            undecided: open.to_vec(),
            first_offsets: open.iter().map(|producer| (*producer, 2)).collect(),
            ..Default::default()
        };
        let cut = v1::CatalogDomainCut {
            streams: vec![stream],
            log_ends: vec![v1::CatalogLogEnd { origin: Some(US.into()), shard: 0, seq: 7 }],
            listed_origins: vec![self.domain().home.into()],
            lanes: if open.is_empty() { Vec::new() } else { vec![lane] },
            frozen_orders: Vec::new(),
        };
        assert_eq!(self.change(DomainChange::EndMove(cut)), Ok(true));
    }

    fn record(&mut self, committed: Vec<i64>, aborted: Vec<i64>) -> bool {
        let lanes = vec![v1::CatalogCutLane {
            lane: Some(self.lane().into()),
            committed,
            aborted,
            ..Default::default()
        }];
        self.change(DomainChange::RecordOutcomes(v1::CatalogOutcomes { lanes })).unwrap()
    }

    fn writable_streams(&self, origin: Origin) -> [bool; 2] {
        self.streams.map(|stream| self.catalog.homes().get(stream).unwrap().accepts_events_from(origin))
    }

    fn outcome(&self, producer: i64, offset: u64) -> CutOutcome {
        self.catalog.homes().cut_outcome(self.lane(), ProducerId(producer), Offset(offset), Offset(20))
    }

    fn decided_end(&self) -> u64 {
        self.catalog.homes().decided_end(self.lane(), Offset(20)).0
    }
}

#[test]
fn index_of_moving_streams_follows_moves_and_deletions() {
    let mut test = TestDomain::new();
    assert!(test.catalog.homes().has_moving_streams());
    apply(&mut test.catalog, CatalogChange::DeleteStream(test.streams[1])).unwrap();
    test.end_move(&[], &[]);
    assert!(!test.catalog.homes().has_moving_streams());
}

#[test]
fn domain_cannot_outgrow_its_cut() {
    let resize = |catalog: &mut Catalog, id: StreamId, partitions: u32| {
        let settings = StreamSettings { partitions, ..catalog.stream(id).unwrap().settings.clone() };
        apply(catalog, CatalogChange::UpdateStream(UpdateStream { id, settings, expected_version: None }))
    };
    let mut test = TestDomain::started();
    for number in 0..99 {
        let stream = create_stream(&mut test.catalog, &format!("wide-{number}"), false).unwrap();
        resize(&mut test.catalog, stream, 1000).unwrap();
    }
    resize(&mut test.catalog, test.streams[0], 999).unwrap();
    let too_many = "100001 partitions";
    assert!(resize(&mut test.catalog, test.streams[0], 1000).unwrap_err().contains(too_many));
    assert!(create_stream(&mut test.catalog, "extra", false).unwrap_err().contains(too_many));

    test.change(DomainChange::Delete(true)).unwrap();
    let extra = create_stream(&mut test.catalog, "extra", false).unwrap();
    let put = |excluded_streams: Vec<u64>| {
        DomainChange::Put(v1::CatalogDomainSettings {
            home_region: 1,
            excluded_streams,
            ..Default::default()
        })
    };
    assert!(test.change(put(Vec::new())).unwrap_err().contains(too_many));
    test.change(put(vec![extra.0])).unwrap();
    resize(&mut test.catalog, extra, 2).unwrap();
}

#[test]
fn cancelling_the_first_move_deletes_the_domain() {
    let mut test = TestDomain::new();
    assert_eq!(test.writable_streams(US), [false; 2]);
    test.change(DomainChange::CancelMove(true)).unwrap();
    assert!(!test.catalog.homes().has_domains());
    assert_eq!(test.catalog.homes().cut_lanes().last_cut(TENANT), None);
    assert_eq!(test.writable_streams(US), [true; 2]);
}

#[test]
fn new_ordered_stream_is_a_home_stream_that_keeps_its_requested_kind() {
    let mut test = TestDomain::started();
    let stream = create_stream(&mut test.catalog, "ledger", true).unwrap();
    test.begin_move(EU);
    test.end_move(&[], &[]);
    test.change(DomainChange::Delete(true)).unwrap();
    assert!(test.catalog.homes().get(stream).unwrap().accepts_events_from(EU));
    assert_eq!(create_stream(&mut test.catalog, "ledger", true), Ok(stream));
    assert!(create_stream(&mut test.catalog, "ledger", false).is_err());
}

#[test]
fn cancelled_first_move_leaves_an_ordered_stream_ordered() {
    let mut test = TestDomain::with_kind(true);
    assert!(test.change(DomainChange::EndMove(Default::default())).unwrap_err().contains("stream debits"));
    test.change(DomainChange::CancelMove(true)).unwrap();
    assert_eq!(test.catalog.homes().home_of_ordered_stream(test.streams[0]).unwrap().pending_move, None);
}

#[test]
fn first_move_converts_an_ordered_stream_and_quarantines_later_local_writes() {
    let mut test = TestDomain::with_kind(true);
    let stream = test.streams[0];
    let cursor = |end: u64| {
        let mut cursor = Cursor::start(stream);
        cursor.set(US, Partition(0), Offset(end));
        cursor.to_bytes()
    };
    let frozen = v1::CatalogFrozenOrder {
        stream_id: stream.0,
        order_ends: cursor(2).into(),
        last_cut: cursor(5).into(),
        first_record: 0,
    };
    let cut = v1::CatalogDomainCut { frozen_orders: vec![frozen], ..Default::default() };
    test.change(DomainChange::EndMove(cut)).unwrap();
    assert_eq!(test.writable_streams(US), [true; 2]);
    let homes = test.catalog.homes();
    assert!(homes.was_created_as_ordered(stream) && homes.home_of_ordered_stream(stream).is_none());
    assert_eq!(homes.home_of_cuts(stream).unwrap().ordered_end(Partition(0), US), Offset(2));
    assert_eq!(homes.get(stream).unwrap().frozen_end(Partition(0), US), Offset(5));
    assert_eq!(homes.quarantined_tail_start(Lane { origin: EU, ..test.lane() }), Some(Offset::ZERO));
}

#[test]
fn conversion_skips_the_offsets_of_lost_cuts() {
    for (is_shard_restored, is_voter_lost, hole) in
        [(false, false, 0), (true, false, HOLE_LENGTH), (false, true, HOLE_LENGTH)]
    {
        let mut test = TestDomain::with_kind(true);
        let Lane { stream, partition, .. } = test.lane();
        let ordered = StreamHome::clone(test.catalog.homes().home_of_ordered_stream(stream).unwrap());
        test.catalog.homes.insert(stream, StreamHome { origin: EU, voters: [EU].into(), ..ordered });
        if is_shard_restored {
            let shard =
                test.catalog.shard_of(Lane { stream, partition: ORDER_PARTITION, origin: EU }).unwrap();
            apply(&mut test.catalog, CatalogChange::RaiseShardEra(shard)).unwrap();
        }
        if is_voter_lost {
            std::sync::Arc::make_mut(test.catalog.regions.get_mut(&EU.region).unwrap()).incarnation.0 += 1;
        }
        let cursor = |origin: Origin, end: u64| {
            let mut cursor = Cursor::start(stream);
            cursor.set(origin, partition, Offset(end));
            cursor.to_bytes()
        };
        let frozen = v1::CatalogFrozenOrder {
            stream_id: stream.0,
            order_ends: cursor(EU, 2).into(),
            last_cut: cursor(US, 5).into(),
            first_record: 0,
        };
        let end =
            v1::CatalogEndMove { stream_id: stream.0, ends: cursor(US, 8).into(), ..Default::default() };
        let cut =
            v1::CatalogDomainCut { streams: vec![end], frozen_orders: vec![frozen], ..Default::default() };
        test.change(DomainChange::EndMove(cut)).unwrap();

        let home = test.catalog.homes().get(stream).unwrap();
        let jump =
            u64::from(test.catalog.era_of(Lane { stream, partition, origin: EU })) * Offset::ERA_LENGTH;
        assert_eq!(home.stream_offset(partition, US, Offset(5)), Some(Offset(5 + hole + jump)));
        if hole > 0 {
            assert_eq!(home.lane_positions(partition, Offset(7 + jump))[&US], Offset(5));
            assert_eq!(home.end_of_term(partition, 1), Some(Offset(5)));
        }
    }
}

#[test]
fn all_streams_move_or_none() {
    let mut test = TestDomain::started();
    let FailoverDomain { term, revision, .. } = *test.domain();
    test.begin_move(EU);
    let outdated =
        CatalogChange::from_domain_change(TENANT, Some(revision), DomainChange::EndMove(Default::default()));
    assert_eq!(apply(&mut test.catalog, outdated), Ok(CommandOutcome::HomesChanged(false)));
    for stream in test.streams {
        let ends = Cursor::start(StreamId(999)).to_bytes().into();
        let streams = vec![v1::CatalogEndMove { stream_id: stream.0, ends, ..Default::default() }];
        assert!(
            test.change(DomainChange::EndMove(v1::CatalogDomainCut { streams, ..Default::default() }))
                .is_err()
        );
    }
    assert_eq!([US, EU].map(|origin| test.writable_streams(origin)), [[false; 2]; 2]);

    test.end_move(&[(US, 5)], &[]);
    assert_eq!(test.writable_streams(EU), [true; 2]);
    assert!(test.domain().is_active_in(EU) && test.domain().term > term);
}

#[test]
fn returning_home_has_its_tail_quarantined_without_a_hole() {
    let mut test = TestDomain::started();
    test.begin_move(EU);
    test.end_move(&[(US, 5)], &[]);
    test.begin_move(US);
    test.end_move(&[(US, 8), (EU, 2)], &[]);
    let homes = test.catalog.homes();
    let ranges: Vec<_> =
        homes.quarantined_ranges(test.lane()).map(|range| (range.start.0, range.end.0)).collect();
    assert_eq!(ranges, [(5, 8)]);
    assert_eq!(
        homes.get(test.streams[0]).unwrap().stream_offset(Partition(0), US, Offset(8)),
        Some(Offset(10))
    );
    assert_eq!(homes.journal_start(test.lane()), Offset(8));
}

#[test]
fn tail_stays_quarantined_after_its_domain_is_deleted() {
    let mut test = TestDomain::started();
    test.begin_move(EU);
    test.end_move(&[(US, 5)], &[]);
    test.change(DomainChange::Delete(true)).unwrap();
    assert_eq!(test.catalog.homes().quarantined_tail_start(test.lane()), Some(Offset(5)));
    assert_eq!(test.catalog.homes().quarantined_ranges(test.lane()).next(), None);

    test.change(DomainChange::Put(v1::CatalogDomainSettings { home_region: 2, ..Default::default() }))
        .unwrap();
    test.end_move(&[(US, 8)], &[]);
    assert_eq!(test.catalog.homes().quarantined_ranges(test.lane()).next(), Some(Offset(5)..Offset(8)));
}

#[test]
fn late_events_are_expected_only_after_an_asynchronous_move() {
    let mut test = TestDomain::started();
    let stream = test.streams[0];
    let expected =
        |test: &TestDomain| [US, EU].map(|origin| may_have_late_events(&test.catalog, stream, origin));
    test.begin_move(EU);
    test.end_move(&[(US, 5)], &[]);
    test.change(DomainChange::Delete(true)).unwrap();
    assert_eq!(expected(&test), [false, false], "the tail of us is quarantined");

    for id in test.streams {
        let begin = v1::CatalogBeginMove { stream_id: id.0, region: 1, forced: true, ..Default::default() };
        apply(&mut test.catalog, CatalogChange::from_home_change(HomeChange::BeginMove(begin))).unwrap();
        let (revision, ends) =
            (test.catalog.homes().get(id).unwrap().revision, Cursor::start(id).to_bytes().into());
        let end = v1::CatalogEndMove { stream_id: id.0, revision, ends, ..Default::default() };
        apply(&mut test.catalog, CatalogChange::from_home_change(HomeChange::EndMove(end))).unwrap();
    }
    test.change(DomainChange::Put(v1::CatalogDomainSettings { home_region: 1, ..Default::default() }))
        .unwrap();
    assert_eq!(expected(&test), [false, true]);
    test.end_move(&[(EU, 3)], &[]);
    assert_eq!(expected(&test), [false, false], "the first move has collected the late events of eu");
    assert_eq!(test.catalog.homes().quarantined_ranges(Lane { origin: EU, ..test.lane() }).next(), None);
}

#[test]
fn lost_home_leaves_a_hole_only_if_it_was_out_of_sync() {
    for (guaranteed, hole) in [(1, HOLE_LENGTH), (2, 0)] {
        let mut test = TestDomain::started();
        test.change(DomainChange::SetCopies(v1::CatalogDomainCopies { required: 2, guaranteed })).unwrap();
        let removal = RegionRemovalStep::Force { surviving_seqs: Default::default() };
        apply(&mut test.catalog, CatalogChange::RemoveRegion(US.region, removal)).unwrap();
        test.begin_move(EU);
        test.end_move(&[(US, 5)], &[]);
        let home = test.catalog.homes().get(test.streams[0]).unwrap();
        assert_eq!(home.stream_offset(Partition(0), EU, Offset::ZERO), Some(Offset(5 + hole)));
    }
}

#[test]
fn commit_that_is_lost_with_its_home_is_revoked_in_earlier_lanes() {
    let mut test = TestDomain::started();
    test.begin_move(EU);
    test.end_move(&[(US, 5)], &[7, 8]);
    let lanes = vec![v1::CatalogCutLane {
        lane: Some(test.lane().into()),
        committed: vec![7, 8],
        commit_numbers: [(7, 1), (8, 2)].into(),
        ..Default::default()
    }];
    test.change(DomainChange::RecordOutcomes(v1::CatalogOutcomes { lanes })).unwrap();

    let lost_term = test.domain().term;
    test.begin_move(US);
    let kept = v1::CatalogTransactionCut { origin: Some(EU.into()), last_commit: 1, ..Default::default() };
    let streams = vec![v1::CatalogEndMove {
        stream_id: test.streams[0].0,
        ends: Cursor::start(test.streams[0]).to_bytes().into(),
        transactions: Some(kept),
        ..Default::default()
    }];
    test.change(DomainChange::EndMove(v1::CatalogDomainCut { streams, ..Default::default() })).unwrap();
    assert_eq!([7, 8].map(|id| test.outcome(id, 2)), [CutOutcome::CommittedIfOpen, CutOutcome::Excluded]);

    test.begin_move(EU);
    test.end_move(&[(US, 9)], &[]);
    let is_excluded = |offset| test.outcome(8, offset) == CutOutcome::Excluded;
    assert_eq!([1, 2, 4, 5].map(is_excluded), [false, true, true, false]);
    let last_cut = test.catalog.homes().cut_lanes().last_cut(TENANT).unwrap();
    assert_eq!(Vec::from_iter(&last_cut.lost_homes), [(&lost_term, &EU)]);
}

#[test]
fn marker_of_a_lost_home_does_not_decide_a_transaction_of_its_earlier_term() {
    let mut test = TestDomain::started();
    test.begin_move(EU);
    test.end_move(&[(US, 5)], &[7, 8]);
    test.begin_move(US);
    test.end_move(&[], &[]);

    // Both commit markers are mirrored, so this cut lists no open transaction.
    test.begin_move(EU);
    let streams = vec![v1::CatalogEndMove {
        stream_id: test.streams[0].0,
        ends: Cursor::start(test.streams[0]).to_bytes().into(),
        transactions: Some(v1::CatalogTransactionCut { origin: Some(US.into()), ..Default::default() }),
        ..Default::default()
    }];
    let cut = v1::CatalogDomainCut { streams, listed_origins: vec![US.into()], ..Default::default() };
    test.change(DomainChange::EndMove(cut)).unwrap();
    assert!(test.record(vec![7], vec![8]));
    assert_eq!([7, 8].map(|id| test.outcome(id, 2)), [CutOutcome::CommittedIfOpen, CutOutcome::Excluded]);
    assert_ne!(test.outcome(8, 1), CutOutcome::Excluded);
}

#[test]
fn closing_outlives_a_move_and_is_cancelled_by_the_setting() {
    let mut test = TestDomain::started();
    test.change(DomainChange::Close(true)).unwrap();
    test.begin_move(EU);
    test.end_move(&[(US, 5)], &[7]);
    assert!(test.domain().is_closing);
    test.change(DomainChange::Put(v1::CatalogDomainSettings::default())).unwrap();
    assert!(!test.domain().is_closing);
    assert!(test.change(DomainChange::Close(true)).unwrap_err().contains("region remove --force"));
}

#[test]
fn deletion_restores_manual_failover() {
    let mut test = TestDomain::started();
    assert!(test.catalog.homes().iter().all(|(_, home)| home.automatic_failover));
    test.change(DomainChange::Delete(true)).unwrap();
    assert!(test.catalog.homes().iter().all(|(_, home)| !home.automatic_failover));
}

#[test]
fn copies_are_required_before_they_are_guaranteed_and_are_fixed_during_a_move() {
    let mut test = TestDomain::started();
    let copies =
        |required, guaranteed| DomainChange::SetCopies(v1::CatalogDomainCopies { required, guaranteed });
    test.change(copies(1, 1)).unwrap();
    assert!(test.change(copies(2, 2)).is_err());
    test.change(copies(2, 1)).unwrap();
    assert!(!test.domain().is_in_sync() && !test.domain().has_been_in_sync);
    test.change(copies(2, 2)).unwrap();
    test.begin_move(EU);
    assert_eq!(test.change(copies(1, 1)), Ok(false));
    assert!(test.domain().is_in_sync());
    test.end_move(&[], &[]);
    test.change(copies(1, 1)).unwrap();
    assert!(test.domain().has_been_in_sync);
}

#[test]
fn open_transactions_are_decided_once_and_their_outcomes_outlive_the_domain() {
    let mut test = TestDomain::started();
    test.begin_move(EU);
    test.end_move(&[(US, 5)], &[7, 8]);
    assert!(test.record(vec![7], vec![]) && !test.record(vec![], vec![7]));
    assert_eq!((test.outcome(8, 4), test.decided_end()), (CutOutcome::AsMarked, 0));
    assert!(test.change(DomainChange::Delete(true)).unwrap_err().contains("stream debits"));

    test.begin_move(US);
    assert!(!test.record(vec![], vec![8]), "a move fences the coordinator");
    test.end_move(&[], &[]);
    assert!(test.record(vec![], vec![8]));
    test.change(DomainChange::Delete(true)).unwrap();
    assert_eq!(
        [test.outcome(7, 4), test.outcome(8, 4), test.outcome(7, 5)],
        [CutOutcome::CommittedIfOpen, CutOutcome::AbortedIfOpen, CutOutcome::AsMarked]
    );
    assert_eq!(test.decided_end(), 5);
}

#[test]
fn next_cut_of_an_origin_replaces_its_transactions() {
    let mut test = TestDomain::started();
    for (to, open, count) in [(EU, &[7][..], 1), (US, &[], 1), (EU, &[], 0)] {
        test.begin_move(to);
        test.end_move(&[(US, 5)], open);
        assert_eq!(test.catalog.homes().cut_lanes().undecided(TENANT).count(), count);
    }
}
