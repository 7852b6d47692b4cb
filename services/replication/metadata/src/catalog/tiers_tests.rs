//! Tests of tiered storage: commits, the purge rule, tenant keys, fills and erasure.

use meridian_types::settings::{CleanupPolicy, Setting as _};
use meridian_wire::v1;

use super::*;

const US: RegionId = RegionId(1);
const EU: RegionId = RegionId(2);
const STREAM: StreamId = StreamId(1);
const TENANT: TenantId = TenantId::DEFAULT;

/// Applies an encoded change, and checks that a snapshot has the result.
fn apply(catalog: &mut Catalog, change: CatalogChange) -> Result<CommandOutcome, String> {
    let outcome = homes_tests::apply(catalog, change);
    assert_eq!(Catalog::from_bytes(&catalog.to_bytes()).unwrap().tiers, catalog.tiers);
    outcome
}

fn change(catalog: &mut Catalog, change: TierChange) -> Result<bool, String> {
    Ok(apply(catalog, CatalogChange::from_tier_change(EU, change))? == CommandOutcome::TiersChanged(true))
}

fn put_key(tenant: TenantId, version: u32) -> TierChange {
    TierChange::PutKey(TenantKey { tenant_id: tenant.0, version, ..TenantKey::default() })
}

fn lane(partition: u32) -> meridian_types::Lane {
    meridian_types::Lane { stream: STREAM, partition: Partition(partition), origin: Origin::first(US) }
}

fn compacted_in(regions: &[&str]) -> StreamSettings {
    let regions = regions.iter().map(|name| RegionName::new(*name).unwrap()).collect();
    let mut settings = StreamSettings { regions, ..settings(2) };
    CleanupPolicy { compact: true, delete: false }.set(&mut settings.labels);
    settings
}

fn commit(catalog: &mut Catalog, edit: impl FnOnce(&mut StreamTier)) -> Result<CommandOutcome, String> {
    let current = catalog.tier_or_empty(catalog.stream(STREAM).unwrap(), EU);
    let mut next = StreamTier::clone(&current);
    edit(&mut next);
    apply(catalog, CatalogChange::commit_tier(&current, &next))
}

/// Returns a catalog in which eu has uploaded two lanes, and us has no bucket.
fn tiered_catalog() -> Catalog {
    let mut catalog = bootstrapped_catalog();
    let (name, settings) = (StreamName::new("users").unwrap(), compacted_in(&["us", "eu"]));
    apply(&mut catalog, CatalogChange::CreateStream(CreateStream { tenant: TENANT, name, settings }))
        .unwrap();
    change(&mut catalog, TierChange::RegisterStore("a".into())).unwrap();
    change(&mut catalog, put_key(TENANT, 1)).unwrap();
    let lanes =
        [0, 1].map(|partition| (lane(partition), TierLane { end: Offset(9999), ..TierLane::default() }));
    commit(&mut catalog, |tier| {
        (tier.manifest, tier.key_version, tier.lanes) = ("root".into(), 1, lanes.into())
    })
    .unwrap();
    catalog
}

#[test]
fn a_region_keeps_its_first_store() {
    let mut catalog = tiered_catalog();
    assert_eq!(change(&mut catalog, TierChange::RegisterStore("a".into())), Ok(false));
    assert!(
        change(&mut catalog, TierChange::RegisterStore("b".into())).unwrap_err().contains("uses store a")
    );
}

#[test]
fn a_commit_needs_the_current_version_and_keeps_unchanged_lanes() {
    let mut catalog = tiered_catalog();
    let first = Arc::clone(catalog.tiers().get(STREAM, EU).unwrap());
    assert!(first.commit_to(&first).tier.unwrap().lanes.is_empty());
    commit(&mut catalog, |tier| tier.lanes.retain(|key, _| *key == lane(1))).unwrap();
    assert!(
        apply(&mut catalog, CatalogChange::commit_tier(&first, &first))
            .unwrap_err()
            .contains("current version is 2")
    );
    assert_eq!([0, 1].map(|partition| catalog.tiers().lane(lane(partition), EU).is_some()), [false, true]);
    assert_eq!(change(&mut catalog, TierChange::ForgetStream(STREAM.0)), Ok(false));
}

#[test]
fn merged_gaps_still_include_every_missing_offset() {
    let mut catalog = tiered_catalog();
    let gaps: Vec<_> = (1..40).map(|n| Offset(n * n)..Offset(n * n + 1)).collect();
    commit(&mut catalog, |tier| tier.lanes.get_mut(&lane(0)).unwrap().gaps.clone_from(&gaps)).unwrap();
    let stored = catalog.tiers().lane(lane(0), EU).unwrap();
    assert_eq!(stored.gaps.len(), TierLane::MAX_GAPS);
    assert!(gaps.iter().all(|gap| stored.covered_until(gap.start) == gap.start));
    assert_eq!(
        [0, 1445, 1522, 10_000].map(|from| stored.covered_until(Offset(from)).0),
        [1, 1521, 9999, 10_000]
    );
}

#[test]
fn a_purge_waits_for_the_bucket_and_then_rejects_older_values() {
    let mut catalog = tiered_catalog();
    let try_purge = |catalog: &mut Catalog| {
        let mut cursor = Cursor::start(STREAM);
        cursor.set(Origin::first(US), Partition(0), Offset(5));
        let advance = v1::CatalogHorizonAdvance {
            precondition: horizon_precondition(catalog, STREAM),
            compact_before: cursor.to_bytes().into(),
            purges: true,
            ..Default::default()
        };
        apply(catalog, CatalogChange::AdvanceHorizons(v1::CatalogAdvanceHorizons { streams: vec![advance] }))
            .unwrap();
        catalog.compaction_horizon(STREAM).unwrap().purge_generation
    };
    assert_eq!([try_purge(&mut catalog), try_purge(&mut catalog)], [0, 0]);
    commit(&mut catalog, |tier| tier.compacted_generation = 1).unwrap();
    assert_eq!(try_purge(&mut catalog), 1);
    assert!(commit(&mut catalog, |tier| tier.compacted_generation = 0).unwrap_err().contains("purged"));
}

#[test]
fn a_fence_waits_for_the_bucket_and_then_rejects_an_earlier_upload() {
    let mut catalog = tiered_catalog();
    let advance_to = |catalog: &mut Catalog, offset| {
        let mut cursor = Cursor::start(STREAM);
        cursor.set(Origin::first(US), Partition(0), Offset(offset));
        let streams = vec![v1::CatalogHorizonAdvance {
            precondition: horizon_precondition(catalog, STREAM),
            compact_before: cursor.to_bytes().into(),
            fences_tiers: true,
            ..Default::default()
        }];
        apply(catalog, CatalogChange::AdvanceHorizons(v1::CatalogAdvanceHorizons { streams })).unwrap();
        catalog.compaction_horizon(STREAM).unwrap().generation
    };
    assert_eq!([advance_to(&mut catalog, 5), advance_to(&mut catalog, 9)], [1, 1]);
    commit(&mut catalog, |tier| tier.compacted_generation = 1).unwrap();
    let row = catalog.tiers().get(STREAM, EU).unwrap().clone();
    assert_eq!(advance_to(&mut catalog, 9), 2);
    assert!(
        apply(&mut catalog, CatalogChange::commit_tier(&row, &row)).unwrap_err().contains("current version")
    );
}

#[test]
fn a_key_is_dropped_only_when_no_manifest_needs_it() {
    let mut catalog = tiered_catalog();
    assert_eq!(change(&mut catalog, TierChange::RequestRotation(TENANT.0)), Ok(true));
    assert!(catalog.tiers().is_rotation_requested(EU, TENANT));
    change(&mut catalog, put_key(TENANT, 2)).unwrap();
    assert!(change(&mut catalog, put_key(TENANT, 2)).is_err());
    assert_eq!(change(&mut catalog, TierChange::DropUnusedKeys(TENANT.0)), Ok(false));
    assert!(catalog.tiers().rotating_since(EU, TENANT).is_some());
    commit(&mut catalog, |tier| tier.key_version = 2).unwrap();
    assert_eq!(change(&mut catalog, TierChange::DropUnusedKeys(TENANT.0)), Ok(true));
    assert_eq!(catalog.tiers().rotating_since(EU, TENANT), None);
    assert!(commit(&mut catalog, |tier| tier.key_version = 1).unwrap_err().contains("key does not exist"));
}

#[test]
fn a_deleted_tenant_loses_its_keys() {
    let (mut catalog, name) = (tiered_catalog(), meridian_types::TenantName::new("shop").unwrap());
    apply(&mut catalog, CatalogChange::ChangeAccess(AccessChange::CreateTenant(name.clone()))).unwrap();
    let tenant = catalog.tenant_by_name(&name).unwrap().id;
    change(&mut catalog, put_key(tenant, 1)).unwrap();
    apply(&mut catalog, CatalogChange::ChangeAccess(AccessChange::DeleteTenant(name))).unwrap();
    assert!(catalog.tiers().tenants_with_keys(EU).eq([TENANT]));
}

#[test]
fn only_the_latest_fill_can_finish() {
    let mut catalog = tiered_catalog();
    let request = |regions| {
        TierChange::RequestFill(v1::CatalogRequestFill { stream_id: STREAM.0, regions, accept_loss: false })
    };
    assert!(change(&mut catalog, request(vec![2, 1])).unwrap_err().contains("region us has no bucket"));
    let ids = [(); 2].map(|()| {
        change(&mut catalog, request(vec![2])).unwrap();
        catalog.tiers().fill(STREAM, EU).unwrap().id
    });
    let pending = ids.map(|fill_id| {
        let progress =
            v1::CatalogFillProgress { stream_id: STREAM.0, fill_id, is_finished: true, ..Default::default() };
        change(&mut catalog, TierChange::RecordFill(progress)).unwrap();
        catalog.tiers().pending_fills(EU).count()
    });
    assert_eq!(pending, [1, 0]);
}

#[test]
fn a_region_is_erasing_until_its_objects_are_deleted() {
    let mut catalog = tiered_catalog();
    let set = catalog.stream(STREAM).unwrap().first_shard();
    let update = UpdateStream { id: STREAM, settings: compacted_in(&["us"]), expected_version: None };
    apply(&mut catalog, CatalogChange::UpdateStream(update)).unwrap();
    assert!(catalog.tiers().lane(lane(0), EU).is_some(), "a draining region still serves its events");
    let expected_version = catalog.shard_set(set).unwrap().version;
    for step in [
        ShardSetChange::FinishDraining { set, region: EU, expected_version },
        ShardSetChange::ConfirmErased { node: NodeId(2), sets: vec![set] },
    ] {
        apply(&mut catalog, CatalogChange::ShardSets(step)).unwrap();
    }
    assert_eq!(catalog.shard_set_membership(EU, set), Some(ShardSetMembership::Erasing));
    assert_eq!(change(&mut catalog, TierChange::ForgetStream(STREAM.0)), Ok(true));
    assert_eq!(catalog.shard_set_membership(EU, set), Some(ShardSetMembership::Erased));
    assert!(commit(&mut catalog, |_| ()).unwrap_err().contains("does not store"));
}

#[test]
fn deletion_drops_the_manifest_and_region_removal_drops_the_rest() {
    let mut catalog = tiered_catalog();
    apply(&mut catalog, CatalogChange::DeleteStream(STREAM)).unwrap();
    let tier = Arc::clone(catalog.tiers().get(STREAM, EU).unwrap());
    assert!(tier.is_erasing && tier.manifest.is_empty() && tier.lanes.is_empty());
    assert!(apply(&mut catalog, CatalogChange::commit_tier(&tier, &tier)).is_err());
    let step = RegionRemovalStep::Force { surviving_seqs: [].into() };
    apply(&mut catalog, CatalogChange::RemoveRegion(EU, step)).unwrap();
    assert!(catalog.tiers().is_empty());
}
