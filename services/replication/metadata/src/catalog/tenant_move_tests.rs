//! Tests of the first restriction of a tenant that has streams.

use meridian_wire::v1;

use super::shard_set_tests::{apply, change, create, in_regions, restrict, three_regions};
use super::*;

const TENANT: TenantId = TenantId::DEFAULT;
const EU: Origin = Origin::first(RegionId(2));
const ALL_NODES: [u32; 4] = [1, 2, 3, 4];

fn send(catalog: &mut Catalog, command: v1::CatalogAdvanceTenantMove) -> bool {
    change(catalog, ShardSetChange::AdvanceTenantMove(command)).unwrap()
}

/// Confirms the current step, and returns the resulting phase.
fn confirm(catalog: &mut Catalog, nodes: &[u32]) -> Option<TenantMovePhase> {
    let command = catalog.tenant_move(TENANT).unwrap().command();
    for node in nodes {
        send(catalog, v1::CatalogAdvanceTenantMove { confirming_node: Some(*node), ..command });
    }
    catalog.tenant_move(TENANT).map(|row| row.phase)
}

/// Returns a catalog in which the state is being copied, and the source and target shards of group `g`.
fn copying() -> (Catalog, [ShardId; 2]) {
    let mut catalog = three_regions();
    create(&mut catalog, "orders", settings(8)).unwrap();
    assert_eq!(restrict(&mut catalog, &["eu"]), Ok(true));
    assert_eq!(restrict(&mut catalog, &["eu"]), Ok(false));
    let no = catalog.tenant_move(TENANT).unwrap().target.shard_of_group(TENANT, "g");
    let shards = [catalog.shard_of_group(EU, TENANT, "g").unwrap(), ShardId { origin: EU, no }];
    assert_eq!(coordinators(&catalog, shards), ([true, false], 0));
    assert_eq!(confirm(&mut catalog, &ALL_NODES), Some(TenantMovePhase::Copying));
    (catalog, shards)
}

fn coordinators(catalog: &Catalog, shards: [ShardId; 2]) -> ([bool; 2], u64) {
    (shards.map(|shard| catalog.may_coordinate(shard, TENANT, "g")), catalog.coordinator_generation())
}

#[test]
fn state_switches_once_every_node_has_the_copy_and_the_streams_follow() {
    let (mut catalog, shards) = copying();
    confirm(&mut catalog, &[1, 2, 3]);
    assert_eq!(coordinators(&catalog, shards), ([false, false], 1));
    assert_eq!(confirm(&mut catalog, &[4]), Some(TenantMovePhase::Switched));
    assert_eq!(coordinators(&catalog, shards), ([false, true], 2));
    assert_eq!(confirm(&mut catalog, &ALL_NODES), Some(TenantMovePhase::Purging));
    assert_eq!(confirm(&mut catalog, &ALL_NODES), None);
    assert_eq!(catalog.tenant_regions(TENANT), Some(vec![RegionName::new("eu").unwrap()]));
    assert!(catalog.moves().get(StreamId(1)).unwrap().shards.unwrap().contains(shards[1].no));
}

#[test]
fn timeout_restore_or_cancellation_returns_the_groups_and_voids_confirmations() {
    for cause in ["timeout", "restore", "cancellation"] {
        let (mut catalog, shards) = copying();
        confirm(&mut catalog, &[1, 2, 3]);
        let command = catalog.tenant_move(TENANT).unwrap().command();
        assert!(match cause {
            "timeout" => send(&mut catalog, v1::CatalogAdvanceTenantMove { abandon: true, ..command }),
            "restore" => apply(&mut catalog, CatalogChange::RaiseShardEra(shards[1])).is_ok(),
            _ => restrict(&mut catalog, &[]).unwrap(),
        });
        send(&mut catalog, v1::CatalogAdvanceTenantMove { confirming_node: Some(4), ..command });
        assert_eq!(coordinators(&catalog, shards), ([true, false], 2), "{cause}");
    }
}

#[test]
fn a_stream_outside_the_regions_blocks_the_restriction_until_they_are_corrected() {
    let (mut catalog, _) = copying();
    create(&mut catalog, "local", in_regions(&["uk"])).unwrap();
    for _ in 0..3 {
        confirm(&mut catalog, &ALL_NODES);
    }
    assert!(catalog.tenant_move(TENANT).unwrap().blocked_by.contains("stream local"));
    assert!(!catalog.tenant_move(TENANT).unwrap().can_advance(&catalog, Timestamp(5)));
    assert_eq!(restrict(&mut catalog, &["eu", "uk"]), Ok(true));
    assert_eq!(catalog.tenant_move(TENANT), None);
}
