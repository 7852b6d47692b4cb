//! Applies random sequences of the commands of moves, pools, restrictions, restores and removals.

use meridian_wire::v1;

use super::removal::{finish_draining, random_change, restorable_catalog};
use super::shard_sets::apply;
use super::*;
use crate::catalog::shard_set_rules::configured_regions;

pub(super) fn settle_deletion(stream: StreamId) -> CatalogChange {
    let acked_nodes = (1..=8).map(NodeId).collect();
    CatalogChange::RecordDeletionProgress(RecordDeletionProgress {
        stream,
        acked_nodes,
        stray_events_resolved_before: None,
    })
}

/// Returns the commands that healthy nodes would propose next.
fn background_changes(catalog: &Catalog) -> Vec<CatalogChange> {
    let mut changes: Vec<_> = catalog.stream_deletions().map(|row| settle_deletion(row.stream.id)).collect();
    for pending in catalog.moves().running() {
        let step = match pending.phase {
            MovePhase::Switching { revision } => {
                MoveChange::EndSwitch(v1::CatalogEndSwitch { revision, ..Default::default() })
            }
            _ => MoveChange::BeginSwitch(pending.target.generation),
        };
        changes.push(CatalogChange::from_move_change(pending.stream, step));
    }
    for cleanup in catalog.moves().cleanups() {
        for NodeId(node) in catalog.unconfirmed_nodes_of_cleanup(cleanup) {
            let confirmation = v1::CatalogConfirmCleanups {
                node,
                revisions: [(cleanup.stream_id, cleanup.revision)].into(),
            };
            changes.push(CatalogChange::from_move_change(
                StreamId(0),
                MoveChange::ConfirmCleanups(confirmation),
            ));
        }
    }
    for node in catalog.nodes() {
        for pending in catalog.tenant_moves() {
            let confirmation =
                v1::CatalogAdvanceTenantMove { confirming_node: Some(node.id.0), ..pending.command() };
            changes.push(CatalogChange::ShardSets(ShardSetChange::AdvanceTenantMove(confirmation)));
        }
        changes.extend(catalog.shard_sets().filter_map(|set| match set.membership(node.region)? {
            ShardSetMembership::Draining => Some(finish_draining(set, node.region)),
            ShardSetMembership::Erasing => Some(CatalogChange::ShardSets(ShardSetChange::ConfirmErased {
                node: node.id,
                sets: vec![set.id()],
            })),
            _ => None,
        }));
    }
    changes
}

/// Extends `random_change`, whose kinds are 0 to 15.
fn random_move_change(catalog: &Catalog, (kind, bits, number): (u8, u8, u16)) -> Option<CatalogChange> {
    if kind < 16 {
        return random_change(catalog, (kind, bits, number));
    }
    let nth_stream = |no: usize| catalog.streams().nth(no % catalog.streams().count().max(1));
    let row = nth_stream(number.into())?;
    let generation = catalog.target_row(row.id).map_or(0, |target| target.generation());
    let progress = v1::CatalogMoveProgress { generation, ..Default::default() };
    let step = match kind {
        16 | 17 => MoveChange::Plan(v1::CatalogPlanMove { set: None, shard_count: (bits % 3).into() }),
        18 => MoveChange::Plan(v1::CatalogPlanMove {
            set: Some(nth_stream(bits.into())?.first_shard().0.into()),
            shard_count: 0,
        }),
        19 => MoveChange::Cancel(true),
        20 if bits > 7 => MoveChange::Restart(progress),
        20 => MoveChange::RecordProgress(progress),
        21 => MoveChange::AdoptDeadLetterStream(nth_stream(bits.into())?.id.0),
        22 => {
            let name = StreamName::new(format!("s{}", catalog.revision())).unwrap();
            return Some(CatalogChange::ShardSets(ShardSetChange::CreateDeadLetterStream {
                source: row.id,
                name,
                settings: settings(1),
            }));
        }
        23 => {
            return Some(CatalogChange::ShardSets(ShardSetChange::SetDefaultShardCount(
                16 + u16::from(bits),
            )));
        }
        24 => {
            let origin = catalog.event_storing_regions().nth(usize::from(bits % 4))?.origin();
            return catalog.shard_of_row(row, origin, Partition(0)).map(CatalogChange::RaiseShardEra);
        }
        _ => {
            let settings = StreamSettings {
                regions: removal::region_names(bits),
                partitions: 2,
                ..row.settings.clone()
            };
            return Some(CatalogChange::UpdateStream(UpdateStream {
                id: row.id,
                settings,
                expected_version: None,
            }));
        }
    };
    Some(CatalogChange::from_move_change(row.id, step))
}

/// The regions that accept a stream's events are among those that it allows, and a misplaced stream is moving.
fn check_placement(catalog: &Catalog, row: &StreamRow, change: &CatalogChange) {
    let allowed = configured_regions(catalog, row);
    if allowed.as_ref().is_some_and(BTreeSet::is_empty) {
        return;
    }
    for region in possible_homes(catalog, row) {
        assert!(
            allowed.as_ref().is_none_or(|ids| ids.contains(&region.id)),
            "{} writes {row:?} after {change:?}",
            region.name
        );
    }
    assert!(
        catalog.moves().get(row.id).is_some() || is_placed_as_configured(catalog, row),
        "{row:?} is misplaced after {change:?}"
    );
}

/// No lane or active copy is lost, no discarded copy returns, and no offset is reused or skipped.
fn check_history(before: &Catalog, after: &Catalog, old: &StreamRow, change: &CatalogChange) {
    let Some(new) = after.stream(old.id) else { return };
    assert!(!after.is_generation_discarded(old.id, new.generation()), "{change:?}");
    for generation in
        (0..=new.generation() + 2).filter(|number| before.is_generation_discarded(old.id, *number))
    {
        assert!(after.is_generation_discarded(old.id, generation), "{change:?}");
    }
    for origin in before.origins_of(old) {
        for lane in
            (0..old.settings.partitions).map(|no| Lane { stream: old.id, partition: Partition(no), origin })
        {
            let shard = after.shard_of(lane).unwrap_or_else(|| panic!("{lane} is lost after {change:?}"));
            let is_restored = matches!(change, CatalogChange::RaiseShardEra(restored) if *restored == shard && shard.origin == origin);
            let may_have_lost_events = new.generation() > old.generation()
                && (old.custodian(origin) != origin || after.regions_of(old).is_empty());
            let (expected, actual) =
                (before.era_increase_of(lane) + u32::from(is_restored), after.era_increase_of(lane));
            assert!(
                actual == expected || (may_have_lost_events && actual > expected),
                "{lane} is in era {actual}, not {expected}, after {change:?}"
            );
        }
    }
}

fn apply_and_check(catalog: &mut Catalog, change: &CatalogChange) {
    let before = catalog.clone();
    if catalog.apply(command_at(5, change.clone())).is_err() {
        assert!(*catalog == before, "the rejected {change:?} changed the catalog");
        return;
    }
    before.streams().for_each(|old| check_history(&before, catalog, old, change));
    catalog.streams().for_each(|row| check_placement(catalog, row, change));
    // Copying the replies would take most of the test's time.
    catalog.recent_replies.clear();
}

fn run_background_round(catalog: &mut Catalog) {
    background_changes(catalog).iter().for_each(|change| apply_and_check(catalog, change));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn moves_keep_lanes_and_restrictions_and_finish_unless_a_region_fails(
        tenant_regions in prop_oneof![Just(0_u8), 1..16_u8],
        used_numbers in prop_oneof![Just(0_u16), Just(10_000), Just(50_000)],
        has_failures in any::<bool>(),
        changes in prop::collection::vec((0..40_u8, 0..16_u8, 0..4_u16), 0..60),
    ) {
        let mut catalog = restorable_catalog(tenant_regions);
        catalog.shard_sets.allocated_shard_count += used_numbers;
        apply(&mut catalog, create_stream_change("orders", 2)).unwrap();
        for numbers in changes.into_iter().filter(|(kind, ..)| has_failures || !(8..16).contains(kind)) {
            if numbers.0 >= 28 {
                run_background_round(&mut catalog);
            } else if let Some(change) = random_move_change(&catalog, numbers) {
                apply_and_check(&mut catalog, &change);
            }
        }
        // This also checks that a snapshot is complete.
        apply(&mut catalog, settle_deletion(StreamId(0))).unwrap();
        if !has_failures {
            (0..24).for_each(|_| run_background_round(&mut catalog));
            let moves = catalog.moves();
            prop_assert!(moves.iter().count() + moves.cleanups().count() == 0, "{:?}", moves.to_wire());
            for set in catalog.shard_sets() {
                let is_settled = |state: &ShardSetMembership| matches!(state, ShardSetMembership::Active | ShardSetMembership::Erased);
                prop_assert!(set.regions.iter().flat_map(BTreeMap::values).all(is_settled), "{:?}", set);
            }
        }
    }
}
