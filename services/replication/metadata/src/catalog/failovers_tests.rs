//! Tests of stored failover operations, and of the paths that a failback follows.

use meridian_wire::v1;

use super::*;

const US: RegionId = RegionId(1);
const EU: RegionId = RegionId(2);
const AP: RegionId = RegionId(3);

/// Applies a change through its encoded form, checks the snapshot, and returns whether the change had an effect.
fn apply_at(catalog: &mut Catalog, at_ms: u64, change: CatalogChange) -> bool {
    let reply = StateMachine::apply(catalog, &command_at(at_ms, change).to_bytes()).unwrap();
    assert_eq!(Catalog::from_bytes(&catalog.to_bytes()).unwrap().failovers, catalog.failovers);
    reply_from_bytes(&reply).unwrap().unwrap() == CommandOutcome::HomesChanged(true)
}

fn change_at(catalog: &mut Catalog, at_ms: u64, change: FailoverChange) -> bool {
    apply_at(catalog, at_ms, CatalogChange::from_failover_change(change))
}

/// Returns a catalog with three regions, and a stream whose home is us.
fn catalog_with_home(level: FeatureLevel) -> (Catalog, StreamId) {
    let regions = vec![region_row(1, "us"), region_row(2, "eu"), region_row(3, "ap")];
    let founders = vec![node_row(1, 1, 0xD1), node_row(2, 2, 0xD2), node_row(3, 3, 0xD3)];
    let bootstrap = BootstrapCluster { regions, founders, feature_level: level.number(), ..genesis() };
    let mut catalog = Catalog::default();
    apply_at(&mut catalog, 1, CatalogChange::BootstrapCluster(bootstrap));
    let home = Some(v1::HomeSettings { region: "us".to_owned(), ..Default::default() });
    let create = v1::CatalogCreateHomeStream {
        tenant_id: TenantId::DEFAULT.0,
        name: "orders".to_owned(),
        settings: Some(v1::StreamSettings { partitions: 1, home, ..Default::default() }),
    };
    apply_at(&mut catalog, 1, CatalogChange::from_home_change(HomeChange::CreateStream(create)));
    let stream = catalog.homes().iter().next().unwrap().0;
    (catalog, stream)
}

fn move_to(stream: StreamId, region: RegionId) -> v1::CatalogBeginMove {
    v1::CatalogBeginMove { stream_id: stream.0, region: region.0.into(), ..Default::default() }
}

fn end_move(catalog: &mut Catalog, stream: StreamId, is_finished: bool) {
    let revision = catalog.homes().get(stream).unwrap().revision;
    let mut end = v1::CatalogEndMove { stream_id: stream.0, revision, ..Default::default() };
    if is_finished {
        end.ends = Cursor::start(stream).to_bytes().into();
    }
    assert!(apply_at(catalog, 1, CatalogChange::from_home_change(HomeChange::EndMove(end))));
}

fn fail_over(catalog: &mut Catalog, stream: StreamId, to: RegionId) {
    apply_at(catalog, 1, CatalogChange::from_home_change(HomeChange::BeginMove(move_to(stream, to))));
    end_move(catalog, stream, true);
}

#[test]
fn home_path_follows_a_chain_of_failovers_and_failbacks() {
    let (mut catalog, stream) = catalog_with_home(FeatureLevel::V0_4);
    for (to, expected) in [(EU, vec![EU]), (EU, vec![EU]), (AP, vec![EU, AP]), (EU, vec![EU])] {
        fail_over(&mut catalog, stream, to);
        assert_eq!(catalog.failovers().home_path(stream).unwrap().regions_after(US), expected);
    }
    fail_over(&mut catalog, stream, US);
    assert_eq!(catalog.failovers, Failovers::default());
}

#[test]
fn nothing_is_recorded_before_the_upgrade_is_finalised() {
    let (mut catalog, stream) = catalog_with_home(FeatureLevel::V0_3);
    fail_over(&mut catalog, stream, EU);
    assert_eq!(catalog.failovers, Failovers::default());
}

#[test]
fn deliberate_move_cancels_the_failback_only_if_it_finishes() {
    let (mut catalog, stream) = catalog_with_home(FeatureLevel::V0_4);
    fail_over(&mut catalog, stream, EU);
    let group = v1::CatalogGroupKey { stream_id: stream.0, name: "billing".to_owned(), created_ms: 7 };
    let locations = v1::CatalogGroupLocations { region: 1, moving_to: Some(2), groups: vec![group.clone()] };
    change_at(&mut catalog, 1, FailoverChange::LocateGroups(locations));
    assert!(
        catalog.failovers().group_path(&v1::CatalogGroupKey { created_ms: 8, ..group.clone() }).is_none()
    );
    for is_finished in [false, true] {
        change_at(&mut catalog, 1, FailoverChange::AssignHome(move_to(stream, AP)));
        end_move(&mut catalog, stream, is_finished);
        assert_eq!(catalog.failovers().home_path(stream).is_none(), is_finished);
        assert_eq!(catalog.failovers().group_path(&group).is_none(), is_finished);
    }
}

#[test]
fn expired_replaced_or_reversed_operation_is_not_resumed() {
    let (mut catalog, _) = catalog_with_home(FeatureLevel::V0_4);
    let operation = |region, to| FailoverOperation { region, to, is_forced: false }.to_wire();
    change_at(&mut catalog, 0, FailoverChange::Begin(operation(US, EU)));
    for (at_ms, is_renewed) in [(50_000, true), (100_000, true), (170_000, false)] {
        assert_eq!(change_at(&mut catalog, at_ms, FailoverChange::Renew(operation(US, EU))), is_renewed);
    }
    change_at(&mut catalog, 200_000, FailoverChange::Begin(operation(US, AP)));
    assert!(!change_at(&mut catalog, 200_000, FailoverChange::Renew(operation(US, EU))));
    assert!(!change_at(&mut catalog, 200_000, FailoverChange::End(operation(US, EU))));
    change_at(&mut catalog, 200_000, FailoverChange::Begin(operation(AP, US)));
    assert!(!change_at(&mut catalog, 200_000, FailoverChange::Renew(operation(US, AP))));
    let regions: Vec<RegionId> =
        catalog.failovers().operations().map(|stored| stored.operation.region).collect();
    assert_eq!(regions, [AP]);
    // A repeated request keeps running after the first one has ended.
    assert!(change_at(&mut catalog, 200_000, FailoverChange::End(operation(AP, US))));
    assert!(change_at(&mut catalog, 200_000, FailoverChange::Renew(operation(AP, US))));
}

fn change_domain(catalog: &mut Catalog, change: DomainChange) {
    assert!(apply_at(catalog, 1, CatalogChange::from_domain_change(TenantId::DEFAULT, None, change)));
}

/// Like [`catalog_with_home`], with a failover domain that is in sync.
fn catalog_with_domain() -> (Catalog, StreamId) {
    let (mut catalog, stream) = catalog_with_home(FeatureLevel::V0_4);
    for change in [
        DomainChange::Put(v1::CatalogDomainSettings { home_region: 1, ..Default::default() }),
        DomainChange::EndMove(Default::default()),
        DomainChange::SetCopies(v1::CatalogDomainCopies { required: 2, guaranteed: 2 }),
    ] {
        change_domain(&mut catalog, change);
    }
    (catalog, stream)
}

#[test]
fn domain_has_one_path_for_all_its_streams() {
    let (mut catalog, stream) = catalog_with_domain();
    change_domain(&mut catalog, DomainChange::BeginMove(v1::CatalogDomainMove { region: 2, forced: true }));
    change_domain(&mut catalog, DomainChange::EndMove(Default::default()));
    assert_eq!(catalog.failovers().domain_path(TenantId::DEFAULT).unwrap().regions_after(US), [EU]);
    let move_alone = CatalogChange::from_failover_change(FailoverChange::AssignHome(move_to(stream, AP)));
    assert!(catalog.apply(command_at(1, move_alone)).is_err());
    change_at(&mut catalog, 1, FailoverChange::KeepDomainHome(TenantId::DEFAULT.0));
    assert_eq!(catalog.failovers, Failovers::default());
}

#[test]
fn removed_region_no_longer_counts_as_a_copy_of_a_domain() {
    let (mut catalog, _) = catalog_with_domain();
    let planned = CatalogChange::RemoveRegion(AP, RegionRemovalStep::Begin { discard_history: false });
    assert!(catalog.apply(command_at(1, planned)).unwrap_err().message.contains("--survive none"));
    assert_eq!(regions_of_domain(&catalog, TenantId::DEFAULT), [US, EU, AP]);
    let forced = RegionRemovalStep::Force { surviving_seqs: Default::default() };
    apply_at(&mut catalog, 1, CatalogChange::RemoveRegion(AP, forced));
    assert!(!catalog.homes().domain(TenantId::DEFAULT).unwrap().is_in_sync());
}
