//! Tests of the changes of a tenant's regions that first move its state to other shards.

use meridian_wire::v1;

use super::shard_sets::{apply, change, create, in_regions, restrict, stream_of, three_regions};
use super::*;
use crate::catalog::TenantMovePhase as Phase;

const TENANT: TenantId = TenantId::DEFAULT;
const US: RegionId = RegionId(1);
const EU: Origin = Origin::first(RegionId(2));
const UK: RegionId = RegionId(3);
const ALL_NODES: [u32; 4] = [1, 2, 3, 4];

fn send(catalog: &mut Catalog, command: v1::CatalogAdvanceTenantMove) -> bool {
    change(catalog, ShardSetChange::AdvanceTenantMove(command)).unwrap()
}

/// Confirms the current step, and returns the resulting phase.
fn confirm(catalog: &mut Catalog, nodes: &[u32]) -> Option<Phase> {
    let pending = catalog.tenant_move(TENANT).unwrap().clone();
    let ends = pending.shards_of_step(catalog).into_iter().map(|shard| (shard, Seq(7))).collect();
    for node in nodes {
        let (confirming_node, copy_ends) = (Some(*node), log_ends_to_wire(&ends));
        send(catalog, v1::CatalogAdvanceTenantMove { confirming_node, copy_ends, ..pending.command() });
    }
    catalog.tenant_move(TENANT).map(|row| row.phase)
}

#[track_caller]
fn confirm_until(catalog: &mut Catalog, nodes: &[u32], phase: Option<Phase>) {
    assert!((0..6).any(|_| confirm(catalog, nodes) == phase), "{:?}", catalog.tenant_move(TENANT));
}

/// Returns a catalog in which the state is being copied, and the source and target shards of group `g`.
fn copying() -> (Catalog, [ShardId; 2]) {
    let mut catalog = three_regions();
    create(&mut catalog, "orders", settings(8)).unwrap();
    assert_eq!(restrict(&mut catalog, &["eu"]), Ok(true));
    assert_eq!(restrict(&mut catalog, &["eu"]), Ok(false));
    let no = catalog.tenant_move(TENANT).unwrap().target.shard_of_group(TENANT, "g");
    let shards = [catalog.shard_of_group(EU, TENANT, "g").unwrap(), ShardId { origin: EU, no }];
    assert_eq!(coordinators(&catalog, shards), [true, false]);
    assert_eq!(confirm(&mut catalog, &ALL_NODES), Some(Phase::Copying));
    (catalog, shards)
}

fn coordinators(catalog: &Catalog, shards: [ShardId; 2]) -> [bool; 2] {
    shards.map(|shard| catalog.may_coordinate(shard, TENANT, "g"))
}

fn remove_uk(catalog: &mut Catalog) -> Reply {
    apply(
        catalog,
        CatalogChange::RemoveRegion(UK, RegionRemovalStep::Force { surviving_seqs: BTreeMap::new() }),
    )
}

fn change_domain(catalog: &mut Catalog, step: DomainChange) {
    apply(catalog, CatalogChange::from_domain_change(TENANT, None, step)).unwrap();
}

fn create_home_stream(catalog: &mut Catalog, region: &str) -> StreamId {
    let home = Some(v1::HomeSettings { region: region.to_owned(), ..Default::default() });
    let settings = Some(v1::StreamSettings { partitions: 1, home, ..Default::default() });
    let stream = v1::CatalogCreateHomeStream { tenant_id: TENANT.0, name: "orders".to_owned(), settings };
    let stream = stream_of(apply(catalog, CatalogChange::from_home_change(HomeChange::CreateStream(stream))));
    stream.unwrap().id
}

/// Starts a failover domain in eu.
fn start_domain(catalog: &mut Catalog) {
    change_domain(
        catalog,
        DomainChange::Put(v1::CatalogDomainSettings { home_region: 2, ..Default::default() }),
    );
    change_domain(catalog, DomainChange::EndMove(Default::default()));
}

fn begin_home_move(catalog: &mut Catalog, to: RegionId) {
    change_domain(
        catalog,
        DomainChange::BeginMove(v1::CatalogDomainMove { region: to.0.into(), forced: false }),
    );
}

#[test]
fn state_switches_once_every_node_has_the_copy_and_the_streams_follow() {
    let (mut catalog, shards) = copying();
    confirm(&mut catalog, &[1, 2, 3]);
    assert_eq!(coordinators(&catalog, shards), [false, false]);
    assert!(catalog.may_coordinate(shards[0], TenantId(77), "g"), "other tenants continue");
    assert_eq!(confirm(&mut catalog, &[4]), Some(Phase::Switched));
    assert_eq!(coordinators(&catalog, shards), [false, true]);
    for phase in [Some(Phase::Purging), Some(Phase::Erasing), None] {
        assert_eq!(confirm(&mut catalog, &ALL_NODES), phase);
    }
    assert_eq!(catalog.tenant_regions(TENANT), Some(vec![RegionName::new("eu").unwrap()]));
    assert!(catalog.moves().get(StreamId(1)).unwrap().shards.unwrap().contains(shards[1].no));
}

#[test]
fn an_interrupted_copy_returns_the_groups_and_voids_confirmations() {
    for cause in ["timeout", "restore", "removal", "cancellation"] {
        let (mut catalog, shards) = copying();
        confirm(&mut catalog, &[1, 2, 3]);
        let command = catalog.tenant_move(TENANT).unwrap().command();
        assert!(match cause {
            "timeout" =>
                send(&mut catalog, v1::CatalogAdvanceTenantMove { abandon: true, ..command.clone() }),
            "restore" => apply(&mut catalog, CatalogChange::RaiseShardEra(shards[1])).is_ok(),
            "removal" => remove_uk(&mut catalog).is_ok(),
            _ => restrict(&mut catalog, &[]).unwrap(),
        });
        send(&mut catalog, v1::CatalogAdvanceTenantMove { confirming_node: Some(4), ..command });
        assert_eq!(coordinators(&catalog, shards), [true, false], "{cause}");
    }
}

#[test]
fn a_stream_outside_the_regions_blocks_the_restriction_until_they_are_corrected() {
    let (mut catalog, _) = copying();
    create(&mut catalog, "local", in_regions(&["uk"])).unwrap();
    confirm_until(&mut catalog, &ALL_NODES, Some(Phase::Restricting));
    assert!(catalog.tenant_move(TENANT).unwrap().blocked_by.contains("stream local"));
    assert!(!catalog.tenant_move(TENANT).unwrap().can_advance(&catalog, Timestamp(5)));
    assert_eq!(restrict(&mut catalog, &["eu", "uk"]), Ok(true));
    assert_eq!(catalog.tenant_move(TENANT), None);
}

#[test]
fn a_lock_applies_to_the_pending_regions() {
    let (mut catalog, _) = copying();
    change(&mut catalog, ShardSetChange::SetRegionLock { tenant: TENANT, locked: true }).unwrap();
    for regions in [&["eu", "uk"][..], &[]] {
        assert!(restrict(&mut catalog, regions).unwrap_err().contains("locked"));
    }
    confirm_until(&mut catalog, &ALL_NODES, None);
}

#[test]
fn rows_of_a_region_that_ends_during_the_move_are_reported_by_every_later_restriction() {
    let (mut catalog, _) = copying();
    confirm_until(&mut catalog, &ALL_NODES, Some(Phase::Purging));
    remove_uk(&mut catalog).unwrap();
    restrict(&mut catalog, &[]).unwrap();
    confirm_until(&mut catalog, &[1, 2, 4], Some(Phase::Erasing));
    let command = catalog.tenant_move(TENANT).unwrap().command();
    send(&mut catalog, v1::CatalogAdvanceTenantMove { has_unerasable_rows: true, ..command });
    assert_eq!(confirm(&mut catalog, &[1, 2, 4]), None);
    assert!(!catalog.has_unerasable_group_state(TENANT));
    restrict(&mut catalog, &["eu"]).unwrap();
    assert!(catalog.has_unerasable_group_state(TENANT));
}

#[test]
fn a_domain_fails_over_during_the_copy_and_lists_the_new_logs() {
    let mut catalog = three_regions();
    create_home_stream(&mut catalog, "eu");
    start_domain(&mut catalog);
    assert!(restrict(&mut catalog, &["eu"]).unwrap_err().contains("two regions must store it"));
    restrict(&mut catalog, &["eu", "uk"]).unwrap();
    assert_eq!(confirm(&mut catalog, &ALL_NODES), Some(Phase::Copying));
    begin_home_move(&mut catalog, UK);
    for _ in 0..2 {
        assert_eq!(confirm(&mut catalog, &ALL_NODES), Some(Phase::Preparing));
    }
    change_domain(&mut catalog, DomainChange::EndMove(Default::default()));
    confirm_until(&mut catalog, &ALL_NODES, None);
    let earlier_log = catalog.shard_of_group(EU, TENANT, "g").unwrap();
    assert_eq!(catalog.homes().domain(TENANT).unwrap().log_ends.get(&earlier_log), Some(&Seq(7)));
    assert!(!catalog.counts_for_domain(TENANT, US), "us stores the stream, but no cut asks it");
}

#[test]
fn a_region_that_erased_a_tenant_returns_in_new_shards_and_keeps_its_old_commits() {
    let (mut catalog, set, us) = (three_regions(), ShardNo(1024), Origin::first(US));
    restrict(&mut catalog, &["us", "eu", "uk"]).unwrap();
    let stream = create_home_stream(&mut catalog, "us");
    let lane = Lane { stream, partition: Partition(0), origin: us };
    // Outside a domain, only the journal knows the commits before a planned move.
    let begin = v1::CatalogBeginMove { stream_id: stream.0, region: 2, ..Default::default() };
    apply(&mut catalog, CatalogChange::from_home_change(HomeChange::BeginMove(begin))).unwrap();
    let revision = catalog.homes().get(stream).unwrap().revision;
    let mut ends = Cursor::start(stream);
    ends.set(us, lane.partition, Offset(9));
    let end = v1::CatalogEndMove {
        stream_id: stream.0,
        revision,
        ends: ends.to_bytes().into(),
        ..Default::default()
    };
    apply(&mut catalog, CatalogChange::from_home_change(HomeChange::EndMove(end))).unwrap();
    start_domain(&mut catalog);
    restrict(&mut catalog, &["eu", "uk"]).unwrap();
    let expected_version = catalog.shard_set(set).unwrap().version;
    change(&mut catalog, ShardSetChange::FinishDraining { set, region: US, expected_version }).unwrap();
    assert_eq!(catalog.homes().journal_start(lane), Offset::ZERO);

    assert_eq!(restrict(&mut catalog, &[]), Ok(true));
    assert!(catalog.tenant_move(TENANT).unwrap().blocked_by.contains("region us is still leaving"));
    change(&mut catalog, ShardSetChange::ConfirmErased { node: NodeId(1), sets: vec![set] }).unwrap();
    confirm_until(&mut catalog, &[2, 3, 4], None);
    assert!(catalog.may_store_shard(US, catalog.shard_of_group(us, TENANT, "g").unwrap().no));
    assert!(catalog.is_joining_stream(stream, US));
    assert_eq!(regions_of_domain(&catalog, TENANT), [EU.region, UK]);
    assert_eq!(catalog.homes().journal_start(lane), Offset(9), "a cut must not need the discarded journal");
}

#[test]
fn a_pooled_tenant_leaves_its_pool_before_its_regions_change() {
    let mut catalog = three_regions();
    catalog.shard_sets.allocated_shard_count = 50_000;
    restrict(&mut catalog, &["eu", "uk"]).unwrap();
    let stream = create(&mut catalog, "orders", settings(1)).unwrap();
    let pool = catalog.shard_set_of(&stream).unwrap().clone();
    assert_eq!(pool.owner, ShardSetOwner::Pool);
    assert_eq!(restrict(&mut catalog, &["eu", "uk"]), Ok(false));

    restrict(&mut catalog, &["us", "eu"]).unwrap();
    confirm_until(&mut catalog, &[2, 3, 4], None);
    assert!(catalog.is_joining_stream(stream.id, US) && catalog.is_leaving_stream(stream.id, UK));
    assert_eq!(catalog.shard_set(pool.id()), Some(&pool));
}
