//! Tests of removing a region: its steps, its rejections, the write fence and the drain check.

use meridian_types::Priority;
use meridian_wire::v1;

use super::*;

const US: RegionId = RegionId(1);
const EU: RegionId = RegionId(2);
const BEGIN: RegionRemovalStep = RegionRemovalStep::Begin { discard_history: false };

fn shard(region: RegionId) -> ShardId {
    ShardId { origin: Origin::first(region), no: ShardNo(0) }
}

/// Applies a change through its encoded form. Checks that a rejection changes nothing, and that a snapshot is complete.
fn apply(catalog: &mut Catalog, change: CatalogChange) -> Result<(), String> {
    let before = catalog.clone();
    let reply = StateMachine::apply(catalog, &command_at(5, change).to_bytes()).unwrap();
    let reply = reply_from_bytes(&reply).unwrap();
    assert!(reply.is_ok() || *catalog == before);
    assert_eq!(Catalog::from_bytes(&catalog.to_bytes()).unwrap().regions, catalog.regions);
    reply.map(drop).map_err(|error| error.message)
}

fn step(catalog: &mut Catalog, region: RegionId, step: RegionRemovalStep) -> Result<(), String> {
    apply(catalog, CatalogChange::RemoveRegion(region, step))
}

pub(super) fn force() -> RegionRemovalStep {
    RegionRemovalStep::Force { surviving_seqs: BTreeMap::new() }
}

/// Returns a catalog with node N in region N, and a stream with these settings.
fn catalog_with(nodes: &[u32], settings: StreamSettings) -> Catalog {
    let mut catalog = Catalog::default();
    apply(&mut catalog, CatalogChange::BootstrapCluster(crate::tests_support::bootstrap_command(nodes)))
        .unwrap();
    let name = StreamName::new("orders").unwrap();
    let create = CreateStream { tenant: TenantId::DEFAULT, name, settings };
    apply(&mut catalog, CatalogChange::CreateStream(create)).unwrap();
    catalog
}

fn revision(catalog: &Catalog) -> u64 {
    catalog.region(EU).unwrap().removal.unwrap().last_step_revision
}

/// Whether eu accepts events, and internal writes.
fn accepted_writes(catalog: &Catalog) -> [bool; 2] {
    [ShardWriteKind::UserEvents, ShardWriteKind::Internal]
        .map(|write| shard_accepts_write(catalog, shard(EU), write))
}

#[test]
fn planned_removal_drains_closes_and_keeps_the_lanes() {
    let mut catalog = catalog_with(&[1, 2], settings(1));
    step(&mut catalog, EU, BEGIN).unwrap();
    let cancelled_revision = revision(&catalog);
    assert_eq!(accepted_writes(&catalog), [false, true]);
    step(&mut catalog, EU, RegionRemovalStep::Cancel).unwrap();
    assert_eq!(accepted_writes(&catalog), [true, true]);

    step(&mut catalog, EU, BEGIN).unwrap();
    let draining_revision = revision(&catalog);
    step(&mut catalog, EU, BEGIN).unwrap();
    step(&mut catalog, EU, RegionRemovalStep::StopWrites { expected_revision: cancelled_revision }).unwrap();
    step(&mut catalog, EU, RegionRemovalStep::Finish { expected_revision: draining_revision }).unwrap();
    assert_eq!((accepted_writes(&catalog), revision(&catalog)), ([false, true], draining_revision));
    assert!(step(&mut catalog, US, force()).unwrap_err().contains("no other region is active"));

    step(&mut catalog, EU, RegionRemovalStep::StopWrites { expected_revision: draining_revision }).unwrap();
    assert_eq!(accepted_writes(&catalog), [false, false]);
    assert!(step(&mut catalog, EU, RegionRemovalStep::Cancel).unwrap_err().contains("closed to all writes"));
    let closed_revision = revision(&catalog);
    step(&mut catalog, EU, RegionRemovalStep::Finish { expected_revision: closed_revision }).unwrap();
    assert!(catalog.origin_has_ended(Origin::first(EU)) && catalog.is_node_removed(NodeId(2)));
    assert!(catalog.servable_shards(Origin::first(US)).contains(&shard(EU)));
    let new_node = CatalogChange::RegisterNode(node_row(9, 2, 0xE9));
    assert!(apply(&mut catalog, new_node).unwrap_err().contains("region r2 was removed"));
    step(&mut catalog, EU, force()).unwrap();
    assert!(!catalog.region(EU).unwrap().removal.unwrap().is_forced);
}

#[test]
fn rejects_removing_a_region_that_a_stream_needs() {
    let eu = RegionName::new("r2").unwrap();
    let archive = RegionRetention { retention_ms: Some(u64::MAX), retention_bytes: None };
    let with_archive = StreamSettings {
        retention_ms: Some(60_000),
        region_retention: [(eu.clone(), archive)].into(),
        ..settings(1)
    };
    for (settings, problem, may_discard) in [
        (
            StreamSettings { regions: [eu].into(), ..settings(1) },
            "last active region of stream orders",
            false,
        ),
        (StreamSettings { min_regions: 2, ..settings(1) }, "min-regions 2", false),
        (with_archive, "--discard-history", true),
    ] {
        let mut catalog = catalog_with(&[1, 2], settings);
        let message = step(&mut catalog, EU, BEGIN).unwrap_err();
        assert!(message.contains(problem), "{message}");
        step(&mut catalog.clone(), EU, force()).unwrap();
        // Replicas of release 0.3.0 must get the same results.
        catalog.feature_level = FeatureLevel::V0_3.number();
        assert!(
            step(&mut catalog, EU, RegionRemovalStep::BeginForced).unwrap_err().contains("feature level")
        );
        for discarding_step in [RegionRemovalStep::Begin { discard_history: true }, force()] {
            assert_eq!(step(&mut catalog.clone(), EU, discarding_step).is_ok(), may_discard, "{problem}");
        }
    }
}

#[test]
fn draining_region_is_needed_again_once_the_other_full_copy_is_lost() {
    let mut catalog = catalog_with(&[1, 2, 3], settings(1));
    let from = Some(Timestamp(9));
    let limited = RegionRow { copy_history_from: from, added_at: from, ..region_row(3, "r3") };
    catalog.regions.insert_mut(limited.id, Arc::new(limited));
    step(&mut catalog, EU, BEGIN).unwrap();
    assert!(step(&mut catalog, US, BEGIN).unwrap_err().contains("--discard-history"));
    step(&mut catalog, US, force()).unwrap();
    let eu = catalog.region(EU).cloned().unwrap();
    assert!(!eu.removal.unwrap().discards_history && check_region_removable(&catalog, &eu, false).is_err());
    step(&mut catalog, EU, RegionRemovalStep::Begin { discard_history: true }).unwrap();
    let expected = RegionRemoval { discards_history: true, ..eu.removal.unwrap() };
    assert_eq!(catalog.region(EU).unwrap().removal, Some(expected));
}

#[test]
fn region_that_never_started_and_witness_are_removed_at_once() {
    for (is_witness, state) in [(false, RegionState::Removed), (true, RegionState::Witness)] {
        let mut catalog = catalog_with(&[1], settings(1));
        let add = AddRegion {
            name: RegionName::new("eu").unwrap(),
            shard_count: 4,
            founders: if is_witness { vec![NodeId(2)] } else { vec![NodeId(2), NodeId(3)] },
            copy_history_from: None,
            is_witness,
            replaces_incomplete_region: false,
        };
        apply(&mut catalog, CatalogChange::Region(RegionChange::Add(add))).unwrap();
        apply(&mut catalog, CatalogChange::RegisterNode(node_row(2, 2, 0xE2))).unwrap();
        step(&mut catalog, EU, BEGIN).unwrap();
        let region = catalog.region(EU).unwrap();
        assert!(region.state == state && region.is_removed() && catalog.is_node_removed(NodeId(2)));
    }
}

#[test]
fn restored_region_stops_waiting_for_frames_that_a_forced_removal_loses() {
    let mut catalog = catalog_with(&[1, 2], settings(1));
    apply(&mut catalog, CatalogChange::RegisterNode(node_row(3, 1, 0xE3))).unwrap();
    let past = PastIncarnation {
        origin: Origin::first(US),
        highest_seqs_in_other_regions: vec![Seq(7); 16],
        ..PastIncarnation::default()
    };
    let restore = RestoreRegion {
        continues_offsets: false,
        region: US,
        expected_incarnation: Incarnation(1),
        voters_without_quorum: vec![NodeId(1)],
        lost_nodes: vec![NodeId(1)],
        past_incarnations: vec![past],
    };
    apply(&mut catalog, CatalogChange::RestoreRegion(restore)).unwrap();
    step(&mut catalog, EU, RegionRemovalStep::Force { surviving_seqs: [(shard(US), Seq(3))].into() })
        .unwrap();
    let us = catalog.region(US).unwrap();
    assert_eq!(us.recovery_targets(ShardId { origin: us.origin(), no: ShardNo(0) }), [(shard(US), Seq(3))]);
}

#[test]
fn drain_waits_for_every_node_transaction_and_frame() {
    let mut catalog = catalog_with(&[1, 2, 3], settings(1));
    let removed = RegionId(3);
    step(&mut catalog, removed, force()).unwrap();
    step(&mut catalog, EU, BEGIN).unwrap();
    let revision = revision(&catalog);
    let report = |revision, seqs: [u64; 3], has_open_transaction| {
        let logs = seqs.map(|seq| ReplicaLogReport {
            end_seq: Seq(seq),
            durable_seq: Seq(seq),
            has_open_transaction,
        });
        NodeLogReport {
            catalog_revision: revision,
            shards: [US, EU, removed].map(shard).into_iter().zip(logs).collect(),
        }
    };
    let check = |us: NodeLogReport, eu: NodeLogReport| {
        let reports = [(NodeId(1), us), (NodeId(2), eu)].into();
        check_region_drained(&catalog, EU, revision, &reports, |_| true)
    };
    let (us, eu) = (|| report(0, [0, 5, 5], false), || report(revision, [5; 3], false));
    assert_eq!(check(us(), eu()), Ok(()), "an active region's shards need no handover");
    assert!(check(us(), report(revision - 1, [5; 3], false)).unwrap_err().contains("not confirmed: 2"));
    assert!(!check(us(), report(revision - 1, [5; 3], false)).unwrap_err().contains("--force"));
    let unreachable = check_region_drained(&catalog, EU, revision, &[(NodeId(1), us())].into(), |_| true);
    assert!(unreachable.unwrap_err().contains("`meridian region remove r2 --force`"));
    assert!(check(us(), report(revision, [5; 3], true)).unwrap_err().contains("open transactions"));
    for behind in [[5, 4, 5], [5, 5, 4]] {
        assert_eq!(
            check(report(0, behind, false), eu()).unwrap_err(),
            "region r1 to mirror the rest of 1 shard"
        );
    }
}

#[test]
fn drain_waits_while_no_other_region_stores_a_shard() {
    let only_eu = StreamSettings { regions: [RegionName::new("r2").unwrap()].into(), ..settings(1) };
    let catalog = catalog_with(&[1, 2], only_eu);
    let shard = ShardId { no: ShardNo(1024), ..shard(EU) };
    let log = ReplicaLogReport { end_seq: Seq(5), ..ReplicaLogReport::default() };
    let reports = [(NodeId(2), NodeLogReport { catalog_revision: 0, shards: [(shard, log)].into() })].into();
    let waiting_for = check_region_drained(&catalog, EU, 0, &reports, |_| true).unwrap_err();
    assert!(waiting_for.contains("that only region r2 stores"), "{waiting_for}");
}

/// Returns the names of the regions whose bits are set, with r1 as the lowest bit.
pub(super) fn region_names(bits: u8) -> BTreeSet<RegionName> {
    let numbers = (0..4).filter(|bit| bits & (1 << bit) != 0);
    numbers.map(|bit| RegionName::new(format!("r{}", bit + 1)).unwrap()).collect()
}

fn restrict(bits: u8) -> CatalogChange {
    CatalogChange::ShardSets(ShardSetChange::RestrictTenant {
        tenant: TenantId::DEFAULT,
        regions: region_names(bits),
    })
}

fn lock(locked: bool) -> CatalogChange {
    CatalogChange::ShardSets(ShardSetChange::SetRegionLock { tenant: TenantId::DEFAULT, locked })
}

fn create_home_stream(name: &str, home: RegionId, settings: &StreamSettings) -> CatalogChange {
    let home = Some(v1::HomeSettings { region: format!("r{}", home.0), ..Default::default() });
    CatalogChange::from_home_change(HomeChange::CreateStream(v1::CatalogCreateHomeStream {
        tenant_id: TenantId::DEFAULT.0,
        name: name.to_owned(),
        settings: Some(v1::StreamSettings { home, ..v1::StreamSettings::from(settings) }),
    }))
}

pub(super) fn finish_draining(set: &ShardSetRow, region: RegionId) -> CatalogChange {
    CatalogChange::ShardSets(ShardSetChange::FinishDraining {
        set: set.id(),
        region,
        expected_version: set.version,
    })
}

/// Returns a catalog with four regions, whose default tenant is restricted to those in `bits`.
fn restricted_catalog(bits: u8) -> Catalog {
    let mut catalog = Catalog::default();
    let bootstrap = crate::tests_support::bootstrap_command(&[1, 2, 3, 4]);
    for change in [CatalogChange::BootstrapCluster(bootstrap), restrict(bits)] {
        apply(&mut catalog, change).unwrap();
    }
    catalog
}

#[test]
fn tenant_that_loses_its_last_region_stays_restricted_until_it_is_given_another() {
    let mut catalog = restricted_catalog(0b11);
    for change in [create_home_stream("patients", EU, &settings(1)), restrict(0b10), lock(true)] {
        apply(&mut catalog, change).unwrap();
    }
    let stream = catalog.streams().next().cloned().unwrap();
    let erase_us = finish_draining(catalog.shard_set_of(&stream).unwrap(), US);

    let mut narrowing = catalog.clone();
    step(&mut narrowing, EU, force()).unwrap();
    apply(&mut narrowing, erase_us.clone()).unwrap();
    assert_eq!(narrowing.regions_of(&stream), Vec::from_iter(region_names(0b1)), "the last copy is kept");
    apply(&mut narrowing, lock(false)).unwrap();
    apply(&mut narrowing, restrict(0b1)).unwrap();

    apply(&mut catalog, erase_us).unwrap();
    step(&mut catalog, EU, force()).unwrap();
    assert_eq!(catalog.tenant_regions(TenantId::DEFAULT), Some(Vec::new()));
    assert!(apply(&mut catalog, create_stream_change("new", 1)).unwrap_err().contains("were removed"));
    assert!(apply(&mut catalog, restrict(0b100)).unwrap_err().contains("locked"));
    apply(&mut catalog, lock(false)).unwrap();
    apply(&mut catalog.clone(), restrict(0b100)).unwrap();
    assert!(apply(&mut catalog, restrict(0b1)).unwrap_err().contains("delete the lost streams"));
    for change in [CatalogChange::DeleteStream(stream.id), restrict(0b1), create_stream_change("new", 1)] {
        apply(&mut catalog, change).unwrap();
    }
    assert_eq!(catalog.regions_of(catalog.streams().next().unwrap()), Vec::from_iter(region_names(0b1)));
    assert_eq!(catalog.shard_set_of(&stream).unwrap().owner, ShardSetOwner::Retired);
}

#[test]
fn planned_removal_checks_its_drain_again_after_a_forced_one() {
    let mut catalog = catalog_with(&[1, 2, 3], settings(1));
    step(&mut catalog, EU, BEGIN).unwrap();
    let expected_revision = revision(&catalog);
    step(&mut catalog, US, force()).unwrap();
    step(&mut catalog, EU, RegionRemovalStep::StopWrites { expected_revision }).unwrap();
    assert_eq!(accepted_writes(&catalog), [false, true]);
}

/// Like `restricted_catalog`, with a second node in each region, which survives a restore.
pub(super) fn restorable_catalog(bits: u8) -> Catalog {
    let mut catalog = restricted_catalog(bits);
    for region in 1..=4_u16 {
        let node = crate::tests_support::node_row(u32::from(region) + 4, region);
        catalog.apply(command_at(5, CatalogChange::RegisterNode(node))).unwrap();
    }
    catalog
}

/// Builds a change from random numbers. The catalog may reject it.
pub(super) fn random_change(catalog: &Catalog, (kind, bits, number): (u8, u8, u16)) -> Option<CatalogChange> {
    let (region, name) = (RegionId(number + 1), format!("s{}", catalog.revision()));
    let stream = catalog.streams().nth(usize::from(number));
    let priority = if bits % 3 == 0 { Priority::High } else { Priority::Normal };
    let unrestricted =
        StreamSettings { priority, min_regions: number.into(), deletion_protection: bits > 7, ..settings(1) };
    let settings = StreamSettings { regions: region_names(bits), ..unrestricted.clone() };
    let domain = |change| CatalogChange::from_domain_change(TenantId::DEFAULT, None, change);
    Some(match kind {
        0 | 1 => CatalogChange::CreateStream(CreateStream {
            tenant: TenantId::DEFAULT,
            name: StreamName::new(name).unwrap(),
            settings,
        }),
        2 => create_home_stream(&name, region, &unrestricted),
        3 => CatalogChange::UpdateStream(UpdateStream { id: stream?.id, settings, expected_version: None }),
        4 => CatalogChange::DeleteStream(stream?.id),
        5 => restrict(bits),
        6 => lock(bits > 7),
        7 => finish_draining(
            catalog.shard_sets().find(|set| set.membership(region) == Some(ShardSetMembership::Draining))?,
            region,
        ),
        8 => domain(DomainChange::Put(v1::CatalogDomainSettings {
            home_region: region.0.into(),
            ..Default::default()
        })),
        9 => domain(DomainChange::EndMove(Default::default())),
        10 => CatalogChange::RemoveRegion(region, if bits > 7 { BEGIN } else { force() }),
        11 => CatalogChange::RemoveRegion(region, RegionRemovalStep::Cancel),
        12 => CatalogChange::UpdateLink(UpdateLink {
            from_region: region,
            to_region: RegionId((region.0 + u16::from(bits % 3)) % 4 + 1),
            update: v1::LinkUpdate { paused: Some(true), ..Default::default() },
        }),
        13 => {
            let restore = RestoreRegion {
                region,
                expected_incarnation: catalog.region(region)?.incarnation,
                voters_without_quorum: vec![NodeId(region.0.into())],
                lost_nodes: vec![NodeId(region.0.into())],
                past_incarnations: Vec::new(),
                continues_offsets: bits > 7,
            };
            CatalogChange::BeginRegionRestore(PendingRestore { restore, unreachable_nodes: Vec::new() })
        }
        14 => CatalogChange::RestoreRegion(catalog.pending_restores().next()?.restore.clone()),
        _ => {
            let cluster_uuid = Uuid::from_u128(7).to_string();
            CatalogChange::RestoreStream(Box::new(v1::CatalogRestoreStream {
                stream_id: stream?.id.0,
                phase: v1::RestorePhase::Fenced.into(),
                source: Some(v1::StreamSource { cluster_uuid, stream_id: 99, era: 1, ..Default::default() }),
                ..Default::default()
            }))
        }
    })
}

fn assert_forced_removal_only_narrows(before: &Catalog, region: &RegionRow, is_running: bool) {
    let mut after = before.clone();
    if is_running {
        step(&mut after, region.id, RegionRemovalStep::BeginForced).unwrap();
        assert!(!shard_accepts_write(&after, shard(region.id), ShardWriteKind::UserEvents));
    }
    step(&mut after, region.id, force()).unwrap();
    assert!(after.region(region.id).unwrap().is_removed());
    let others = |names: Vec<RegionName>| -> Vec<_> {
        names.into_iter().filter(|name| *name != region.name).collect()
    };
    assert_eq!(after.tenants, before.tenants);
    assert_eq!(after.tenant_regions(TenantId::DEFAULT), before.tenant_regions(TenantId::DEFAULT).map(others));
    for old in before.streams() {
        let new = after.stream(old.id).unwrap();
        let (destination, mut expected) = (before.destination_set(old), old.settings.clone());
        if new.generation() == old.generation() {
            assert_eq!(after.regions_of(new), others(before.regions_of(old)));
        } else {
            assert_eq!((others(before.regions_of(old)), new.first_shard()), (Vec::new(), destination));
        }
        if before.may_store_shard(region.id, destination) {
            expected.min_regions =
                expected.min_regions.min(regions_of_shard(&after, destination).count() as u32);
        }
        assert_eq!(new.settings, expected);
    }
    // The region's own restore ends with it, and those of other regions can still finish.
    for PendingRestore { restore, .. } in before.pending_restores() {
        let reply = after.apply(command_at(5, CatalogChange::RestoreRegion(restore.clone())));
        assert_eq!(reply.is_ok(), restore.region != region.id, "{reply:?}");
    }
    assert_eq!(after.pending_restores().count(), 0);
}

proptest! {
    #[test]
    fn forced_removal_always_finishes_and_no_stream_gains_a_region(
        tenant_regions in prop_oneof![Just(0_u8), 1..16_u8],
        changes in prop::collection::vec((0..16_u8, 0..16_u8, 0..4_u16), 0..30),
        is_running in any::<bool>(),
    ) {
        let mut catalog = restorable_catalog(tenant_regions);
for numbers in changes {
            if let Some(change) = random_change(&catalog, numbers) {
                let _ = catalog.apply(command_at(5, change));
            }
        }
        for region in catalog.event_storing_regions() {
            if catalog.active_regions().any(|other| other.id != region.id) {
                assert_forced_removal_only_narrows(&catalog, region, is_running);
            }
        }
    }
}
