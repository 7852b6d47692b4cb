//! Tests of shard sets: which shards a stream gets, how a region leaves a set, retirement, and restores.

use meridian_types::{Priority, ShardRange};

use super::*;

const US: RegionId = RegionId(1);
const EU: RegionId = RegionId(2);
const UK: RegionId = RegionId(3);
const FIRST_SET: ShardNo = ShardNo(1024);

/// Returns a catalog with node 1 in us, nodes 2 and 4 in eu, and node 3 in uk.
pub(super) fn three_regions() -> Catalog {
    let regions = vec![region_row(1, "us"), region_row(2, "eu"), region_row(3, "uk")];
    let founders =
        vec![node_row(1, 1, 0xD1), node_row(2, 2, 0xD2), node_row(3, 3, 0xD3), node_row(4, 2, 0xD4)];
    let mut catalog = Catalog::default();
    apply(&mut catalog, CatalogChange::BootstrapCluster(BootstrapCluster { regions, founders, ..genesis() }))
        .unwrap();
    catalog
}

/// Applies a change through its encoded form. Checks that a rejection changes nothing, and that a snapshot is complete.
pub(super) fn apply(catalog: &mut Catalog, change: CatalogChange) -> Reply {
    let before = catalog.clone();
    let reply = StateMachine::apply(catalog, &command_at(5, change).to_bytes()).unwrap();
    let reply = reply_from_bytes(&reply).unwrap();
    assert!(reply.is_ok() || *catalog == before);
    let restored = Catalog::from_bytes(&catalog.to_bytes()).unwrap();
    assert_eq!((&restored.shard_sets, &restored.streams), (&catalog.shard_sets, &catalog.streams));
    assert_eq!((&restored.moves, &restored.homes), (&catalog.moves, &catalog.homes));
    assert_eq!((&restored.tenants, &restored.regions), (&catalog.tenants, &catalog.regions));
    reply
}

fn names(regions: &[&str]) -> BTreeSet<RegionName> {
    regions.iter().map(|name| RegionName::new(*name).unwrap()).collect()
}

pub(super) fn in_regions(regions: &[&str]) -> StreamSettings {
    StreamSettings { regions: names(regions), ..settings(8) }
}

pub(super) fn stream_of(reply: Reply) -> Result<Arc<StreamRow>, String> {
    match reply.map_err(|error| error.message)? {
        CommandOutcome::StreamCreated { stream, .. } | CommandOutcome::StreamUpdated(stream) => Ok(stream),
        other => panic!("{other:?}"),
    }
}

pub(super) fn create(
    catalog: &mut Catalog,
    name: &str,
    settings: StreamSettings,
) -> Result<Arc<StreamRow>, String> {
    let name = StreamName::new(name).unwrap();
    stream_of(apply(
        catalog,
        CatalogChange::CreateStream(CreateStream { tenant: TenantId::DEFAULT, name, settings }),
    ))
}

pub(super) fn update(
    catalog: &mut Catalog,
    id: StreamId,
    settings: StreamSettings,
) -> Result<Arc<StreamRow>, String> {
    stream_of(apply(
        catalog,
        CatalogChange::UpdateStream(UpdateStream { id, settings, expected_version: None }),
    ))
}

pub(super) fn change(catalog: &mut Catalog, change: ShardSetChange) -> Result<bool, String> {
    let outcome = apply(catalog, CatalogChange::ShardSets(change)).map_err(|error| error.message)?;
    Ok(outcome == CommandOutcome::ShardSetsChanged(true))
}

pub(super) fn restrict(catalog: &mut Catalog, regions: &[&str]) -> Result<bool, String> {
    change(catalog, ShardSetChange::RestrictTenant { tenant: TenantId::DEFAULT, regions: names(regions) })
}

fn finish_draining(catalog: &mut Catalog, region: RegionId) -> bool {
    let expected_version = catalog.shard_set(FIRST_SET).unwrap().version;
    change(catalog, ShardSetChange::FinishDraining { set: FIRST_SET, region, expected_version }).unwrap()
}

fn confirm_erased(catalog: &mut Catalog, node: u32) {
    change(catalog, ShardSetChange::ConfirmErased { node: NodeId(node), sets: vec![FIRST_SET] }).unwrap();
}

#[track_caller]
fn assert_rejected<T: std::fmt::Debug>(result: Result<T, String>, text: &str) {
    let message = result.unwrap_err();
    assert!(message.contains(text), "{message}");
}

#[test]
fn only_the_regions_of_a_stream_have_its_shards() {
    let mut catalog = three_regions();
    assert_eq!(create(&mut catalog, "plain", settings(8)).unwrap().shard_set_shards, None);
    let stream = create(&mut catalog, "orders", in_regions(&["eu", "uk"])).unwrap();
    assert_eq!(stream.shard_set_shards, Some(ShardRange { first: 1024, count: 4 }));
    let urgent = create(&mut catalog, "urgent", StreamSettings { priority: Priority::High, ..settings(1) });
    assert_eq!(urgent.unwrap().shard_set_shards, Some(ShardRange { first: 1028, count: 1 }));
    assert_eq!(catalog.priority_of(ShardNo(1028)), Priority::High);

    assert_eq!([US, EU, UK].map(|region| catalog.may_store_shard(region, FIRST_SET)), [false, true, true]);
    let shard_in = |region| {
        catalog.shard_of(Lane { stream: stream.id, partition: Partition(0), origin: Origin::first(region) })
    };
    assert!(shard_in(US).is_none() && shard_in(EU).unwrap().no.is_in_set());
    let shard_counts = [US, EU].map(|region| catalog.servable_shards(Origin::first(region)).len());
    assert_eq!(shard_counts, [3 * 17, 3 * 17 + 2 * 4]);
    assert!(
        !catalog.may_store_shard(EU, ShardNo(1029)) && !catalog.must_erase_shard(EU, ShardNo(1029)),
        "an unknown set"
    );
}

#[test]
fn rejects_impossible_placements() {
    let mut catalog = three_regions();
    assert_rejected(create(&mut catalog, "a", in_regions(&["mars"])), "the regions are: us, eu, uk");
    let two_copies = |regions: &[&str]| StreamSettings { min_regions: 2, ..in_regions(regions) };
    assert_rejected(create(&mut catalog, "a", two_copies(&["eu"])), "lower min_regions");
    let stream = create(&mut catalog, "a", two_copies(&["eu", "uk"])).unwrap();
    assert_rejected(update(&mut catalog, stream.id, two_copies(&["eu"])), "lower min_regions");
    assert_rejected(create(&mut catalog, "a", two_copies(&["us", "uk"])), "regions [eu, uk], not [uk, us]");
    let plain = create(&mut catalog, "plain", settings(8)).unwrap();
    assert_rejected(update(&mut catalog, plain.id, two_copies(&["eu"])), "lower min_regions");
    assert_rejected(restrict(&mut catalog, &["eu"]), "must be among the tenant's");
}

#[test]
fn locked_tenant_loses_regions_but_gains_none() {
    let lock = |locked| ShardSetChange::SetRegionLock { tenant: TenantId::DEFAULT, locked };
    let mut catalog = three_regions();
    assert_rejected(change(&mut catalog, lock(true)), "it is not restricted");
    restrict(&mut catalog, &["eu", "uk"]).unwrap();
    let mut unfinalised = Catalog { feature_level: FeatureLevel::V0_3.number(), ..catalog.clone() };
    assert_rejected(change(&mut unfinalised, lock(true)), "needs feature level 14");
    assert_eq!([true, true].map(|locked| change(&mut catalog, lock(locked))), [Ok(true), Ok(false)]);

    assert_rejected(restrict(&mut catalog, &[]), "in all regions: its regions are locked");
    assert_rejected(restrict(&mut catalog, &["eu", "us"]), "in us: its regions are locked");
    assert_rejected(create(&mut catalog, "orders", in_regions(&["us"])), "among the tenant's");
    let id = create(&mut catalog, "orders", in_regions(&["eu"])).unwrap().id;
    assert_rejected(update(&mut catalog, id, in_regions(&["eu", "us"])), "among the tenant's");
    let stream = update(&mut catalog, id, in_regions(&[])).unwrap();
    assert_eq!(BTreeSet::from_iter(catalog.regions_of(&stream)), names(&["eu", "uk"]));

    assert_eq!(restrict(&mut catalog, &["eu", "uk"]), Ok(false));
    assert_eq!(restrict(&mut catalog, &["eu"]), Ok(true));
    assert_rejected(restrict(&mut catalog, &["eu", "uk"]), "in uk: its regions are locked");
    assert_eq!(change(&mut catalog, lock(false)), Ok(true));
    assert_eq!(restrict(&mut catalog, &[]), Ok(true));
}

#[test]
fn region_lock_encoding_is_stable() {
    use meridian_wire::v1::{CatalogShardSetChange, CatalogTenant};

    let lock = ShardSetChange::SetRegionLock { tenant: TenantId(5), locked: true };
    assert_eq!(CatalogShardSetChange::from(&lock).encode_to_vec(), b"\x3a\x04\x08\x05\x10\x01");
    let row =
        TenantRow { regions_locked: true, ..TenantRow::unrestricted(TenantId(5), TenantName::default()) };
    assert_eq!(CatalogTenant::from(&row).encode_to_vec(), b"\x08\x05\x12\x07default\xf0\x02\x01");
}

#[test]
fn region_drains_then_erases_and_returns_only_by_a_move() {
    let mut catalog = three_regions();
    let id = create(&mut catalog, "orders", in_regions(&["eu", "uk"])).unwrap().id;
    update(&mut catalog, id, in_regions(&["uk"])).unwrap();
    let expected_version = catalog.shard_set(FIRST_SET).unwrap().version;
    update(&mut catalog, id, in_regions(&["eu", "uk"])).unwrap();
    update(&mut catalog, id, in_regions(&["uk"])).unwrap();
    let outdated = ShardSetChange::FinishDraining { set: FIRST_SET, region: EU, expected_version };
    assert_eq!(change(&mut catalog, outdated), Ok(false), "eu accepted events again in between");
    assert!(catalog.may_store_shard(EU, FIRST_SET) && !catalog.must_erase_shard(EU, FIRST_SET));

    assert!(finish_draining(&mut catalog, EU));
    assert!(!catalog.may_store_shard(EU, FIRST_SET) && catalog.must_erase_shard(EU, FIRST_SET));
    let eu_shard = ShardId { origin: Origin::first(EU), no: FIRST_SET };
    assert!(catalog.shards_mirrorable_from(UK).contains(&(eu_shard, true)), "uk serves what eu wrote");
    assert!(catalog.shards_mirrorable_from(EU).iter().all(|(shard, _)| !shard.no.is_in_set()));
    for node in [2, 4] {
        change(
            &mut catalog,
            ShardSetChange::ReportCorruptVolume { node: NodeId(node), sets: vec![FIRST_SET] },
        )
        .unwrap();
    }
    confirm_erased(&mut catalog, 2);
    assert_eq!(catalog.shard_set(FIRST_SET).unwrap().nodes_with_corrupt_volume, BTreeSet::from([NodeId(4)]));
    assert_eq!(
        catalog.shard_set_membership(EU, FIRST_SET),
        Some(ShardSetMembership::Erasing),
        "node 4 has not confirmed"
    );
    confirm_erased(&mut catalog, 4);
    assert_eq!(catalog.shard_set_membership(EU, FIRST_SET), Some(ShardSetMembership::Erased));
    update(&mut catalog, id, in_regions(&["eu", "uk"])).unwrap();
    assert!(catalog.must_erase_shard(EU, FIRST_SET) && catalog.moves().is_copying(id));
}

#[test]
fn last_complete_copy_is_never_erased() {
    let mut catalog = three_regions();
    let id = create(&mut catalog, "orders", in_regions(&["eu"])).unwrap().id;
    let set_uk = |catalog: &mut Catalog, state, copy_history_from: Option<Timestamp>| {
        let row = RegionRow { state, copy_history_from, added_at: Some(Timestamp(9)), ..region_row(3, "uk") };
        catalog.regions.insert_mut(UK, Arc::new(row));
    };
    set_uk(&mut catalog, RegionState::Active, Some(Timestamp(9)));
    assert_rejected(update(&mut catalog, id, in_regions(&["uk"])), "lack the stream's older events");
    update(&mut catalog, id, in_regions(&["eu", "uk"])).unwrap();
    set_uk(&mut catalog, RegionState::Draining, None);
    assert_rejected(update(&mut catalog, id, in_regions(&["uk"])), "being removed from the cluster");
    set_uk(&mut catalog, RegionState::Joining, None);
    update(&mut catalog, id, in_regions(&["uk"])).unwrap();
    assert!(!finish_draining(&mut catalog, EU), "uk has not joined yet");
    let may_erase = |catalog: &Catalog| {
        check_shard_set_keeps_history(catalog, catalog.shard_set(FIRST_SET).unwrap(), Timestamp(10)).is_ok()
    };
    set_uk(&mut catalog, RegionState::Active, Some(Timestamp(9)));
    assert!(!may_erase(&catalog), "the drain checks the history again");
    set_uk(&mut catalog, RegionState::Active, None);
    assert!(may_erase(&catalog));
    assert!(finish_draining(&mut catalog, EU));
}

#[test]
fn region_with_recent_history_suffices_once_older_events_have_expired() {
    let mut catalog = three_regions();
    let expiring = |regions: &[&str]| StreamSettings { retention_ms: Some(60_000), ..in_regions(regions) };
    let old = create(&mut catalog, "old", expiring(&["eu", "uk"])).unwrap().id;
    let from = Some(Timestamp(9));
    let uk = RegionRow { copy_history_from: from, added_at: from, ..region_row(3, "uk") };
    catalog.regions.insert_mut(UK, Arc::new(uk));
    let mut apply_at = |ms, change| stream_of(catalog.apply(command_at(ms, change)));
    let leave_eu = |id| {
        let settings = expiring(&["uk"]);
        CatalogChange::UpdateStream(UpdateStream { id, settings, expected_version: None })
    };

    let (name, settings) = (StreamName::new("new").unwrap(), expiring(&["eu", "uk"]));
    let create_new = CatalogChange::CreateStream(CreateStream { tenant: TenantId::DEFAULT, name, settings });
    let new = apply_at(10, create_new).unwrap().id;
    apply_at(11, leave_eu(new)).unwrap();

    assert_rejected(apply_at(60_008, leave_eu(old)), "lack the stream's older events");
    apply_at(60_009, leave_eu(old)).unwrap();
}

#[test]
fn stream_keeps_a_lasting_region_that_retains_its_history() {
    let mut catalog = three_regions();
    let short = RegionRetention { retention_ms: Some(60_000), retention_bytes: None };
    let short_in_uk = |regions: &[&str]| StreamSettings {
        region_retention: [(RegionName::new("uk").unwrap(), short)].into(),
        ..in_regions(regions)
    };
    let id = create(&mut catalog, "orders", short_in_uk(&["us", "eu", "uk"])).unwrap().id;
    assert_rejected(update(&mut catalog, id, short_in_uk(&["uk"])), "retention override");

    let removal = Some(RegionRemoval::default());
    let draining = RegionRow { state: RegionState::Draining, removal, ..region_row(2, "eu") };
    catalog.regions.insert_mut(EU, Arc::new(draining));
    assert_rejected(update(&mut catalog, id, short_in_uk(&["eu", "uk"])), "the remaining regions (uk) lack");
    let two_copies = StreamSettings { min_regions: 2, ..in_regions(&["eu", "uk"]) };
    assert_rejected(create(&mut catalog, "payments", two_copies), "lower min_regions");
    update(&mut catalog, id, short_in_uk(&["us"])).unwrap();
}

#[test]
fn set_is_retired_after_its_stream_and_dead_letters_are_deleted() {
    let mut catalog = three_regions();
    let source = create(&mut catalog, "jobs", in_regions(&["uk"])).unwrap();
    let name = StreamName::new("jobs.dead").unwrap();
    let creation = ShardSetChange::CreateDeadLetterStream { source: source.id, name, settings: settings(1) };
    let dead_letters = stream_of(apply(&mut catalog, CatalogChange::ShardSets(creation))).unwrap();
    assert_eq!(
        (dead_letters.shard_set_shards, &dead_letters.settings.regions),
        (source.shard_set_shards, &names(&["uk"]))
    );
    for stream in [source.id, dead_letters.id] {
        apply(&mut catalog, CatalogChange::DeleteStream(stream)).unwrap();
        assert!(catalog.may_store_shard(UK, FIRST_SET), "the stream may have stray events");
        let settlement = RecordDeletionProgress {
            stream,
            acked_nodes: (1..=4).map(NodeId).collect(),
            stray_events_resolved_before: None,
        };
        apply(&mut catalog, CatalogChange::RecordDeletionProgress(settlement)).unwrap();
    }
    assert_eq!(catalog.shard_set_membership(UK, FIRST_SET), Some(ShardSetMembership::Erasing));
    confirm_erased(&mut catalog, 3);
    assert!(catalog.shard_sets().next().is_none() && catalog.must_erase_shard(UK, FIRST_SET));
    assert_eq!(
        create(&mut catalog, "jobs", in_regions(&["uk"])).unwrap().shard_set_shards.unwrap().first,
        1028
    );
}

#[test]
fn restricted_tenant_bounds_its_streams_and_groups() {
    let mut catalog = three_regions();
    assert_eq!(
        [restrict(&mut catalog, &["eu", "uk"]), restrict(&mut catalog, &["eu", "uk"])],
        [Ok(true), Ok(false)]
    );
    let group_shard = |region| catalog.shard_of_group(Origin::first(region), TenantId::DEFAULT, "billing");
    assert!(group_shard(US).is_none() && group_shard(EU).unwrap().no.is_in_set());
    assert_eq!(
        create(&mut catalog, "plain", settings(1)).unwrap().shard_set_shards.unwrap().first,
        FIRST_SET.0
    );
    assert_rejected(create(&mut catalog, "a", in_regions(&["us"])), "its tenant is restricted to eu, uk");
    create(&mut catalog, "uk-only", in_regions(&["uk"])).unwrap();
    assert_rejected(restrict(&mut catalog, &["eu"]), "stream uk-only cannot be stored in uk");
    let urgent = create(&mut catalog, "urgent", StreamSettings { priority: Priority::High, ..settings(1) });
    restrict(&mut catalog, &["uk"]).unwrap();
    for no in [FIRST_SET, ShardNo(urgent.unwrap().shard_set_shards.unwrap().first)] {
        assert_eq!(
            [US, EU].map(|region| catalog.shard_set_membership(region, no)),
            [None, Some(ShardSetMembership::Draining)]
        );
    }
}

#[test]
fn more_shards_apply_only_to_new_streams() {
    let mut catalog = three_regions();
    let old = create(&mut catalog, "old", settings(1)).unwrap();
    let set_count =
        |catalog: &mut Catalog, count| change(catalog, ShardSetChange::SetDefaultShardCount(count));
    assert_rejected(set_count(&mut catalog, 8), "they use 16 now");
    assert_eq!([16, 32, 32].map(|count| set_count(&mut catalog, count)), [Ok(false), Ok(true), Ok(false)]);
    assert_eq!(
        create(&mut catalog, "new", settings(1)).unwrap().shard_set_shards,
        Some(ShardRange { first: 1024, count: 32 })
    );
    assert_eq!(catalog.stream(old.id), Some(&old));
    let mut unfinalised = Catalog { feature_level: FeatureLevel::V0_3.number(), ..catalog.clone() };
    assert_rejected(set_count(&mut unfinalised, 1000), "already use 32 of 1024 shards");
    set_count(&mut catalog, 64).unwrap();
    assert!(catalog.may_store_shard(US, FIRST_SET), "a stream still uses the previous shards");
}

#[test]
fn restore_records_the_shards_of_sets_until_they_are_erased() {
    let mut catalog = three_regions();
    let id = create(&mut catalog, "orders", in_regions(&["eu", "uk"])).unwrap().id;
    let origin = Origin::first(EU);
    let report = |node, is_local, no: u32, seq| {
        PastIncarnation::from_reports(
            origin,
            16,
            &[(NodeId(node), is_local, [((origin, no), Seq(seq))].into())],
        )
    };
    let mut past = report(4, true, 1026, 5);
    for other in [report(3, false, 1026, 7), report(3, false, 1024, 2), report(4, true, 3, 1)] {
        past.merge(&other);
    }
    let (voters_without_quorum, lost_nodes) = (vec![NodeId(2), NodeId(4)], vec![NodeId(2)]);
    let restore = RestoreRegion {
        continues_offsets: false,
        region: EU,
        expected_incarnation: Incarnation(1),
        voters_without_quorum,
        lost_nodes,
        past_incarnations: vec![past],
    };
    apply(&mut catalog, CatalogChange::RestoreRegion(restore)).unwrap();
    let (row, shard) = (catalog.region(EU).unwrap().clone(), |no| ShardId { origin, no: ShardNo(no) });
    let targets = |no| row.recovery_targets(ShardId { origin: row.origin(), no: ShardNo(no) });
    assert_eq!(
        [1024, 1025, 1026].map(targets),
        [vec![(shard(1024), Seq(2))], vec![], vec![(shard(1026), Seq(7))]]
    );
    let holder = |seq| BTreeMap::from([(NodeId(4), Seq(seq))]);
    assert_eq!(
        row.past_shard_seqs_by_node(),
        BTreeMap::from([(shard(3), holder(1)), (shard(1026), holder(5))])
    );

    update(&mut catalog, id, in_regions(&["uk"])).unwrap();
    assert!(finish_draining(&mut catalog, EU));
    assert_eq!(
        catalog.region(EU).unwrap().past_shard_seqs_by_node(),
        BTreeMap::from([(shard(3), holder(1))])
    );
    assert!(
        catalog.origins_with_ended_shards_after_restore(UK).contains(&(row.origin(), 16)),
        "only uk has eu's events now"
    );
}
