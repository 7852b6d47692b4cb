//! Applies the steps of moves between shards, and restarts a move whose copy another command has invalidated.

use std::sync::Arc;

use meridian_types::generation::{MAX_ADOPTED_ORIGINS, MAX_GENERATION};
use meridian_types::{Origin, RegionId, ShardId, ShardRange, StreamId, Timestamp};
use meridian_wire::v1;

use super::command::{CatalogChange, MoveChange};
use super::domains::log_ends_from_wire;
use super::error::{CatalogError, malformed_error};
use super::home_changes::regions_of_shard;
use super::metering::record_stream_move;
use super::move_cleanups::{
    confirm_cleanups, discard_move, finish_cleanup_if_done, is_tier_erasing, lift_fence, schedule_cleanup,
};
use super::move_plans::{adopt_dead_letter_stream, cancel_move, move_error, plan_requested_move};
use super::move_rows::{MovePhase, StreamMove, StreamPlacement};
use super::region_state::RegionState;
use super::rows::StreamRow;
use super::shard_set_rows::ShardSetMembership;
use super::shard_set_rules::{check_stream_keeps_home_and_history, configured_regions};
use super::state::Catalog;

/// Limits the disk space that second copies take.
const MAX_RUNNING_MOVES: usize = 8;

/// Returns whether the command had an effect.
pub(super) fn change_move(
    catalog: &mut Catalog,
    command: v1::CatalogMoveChange,
    now: Timestamp,
) -> Result<bool, CatalogError> {
    let change = command.change.ok_or_else(|| malformed_error("the command contains no step of a move"))?;
    if let MoveChange::ConfirmCleanups(confirmation) = change {
        return Ok(confirm_cleanups(catalog, confirmation));
    }
    let row = catalog.require_non_system_stream(StreamId(command.stream_id))?;
    let mut next = catalog.clone();
    let changed = apply_step(&mut next, &row, change, now)?;
    if changed {
        *catalog = next;
    }
    Ok(changed)
}

fn apply_step(
    catalog: &mut Catalog,
    row: &StreamRow,
    change: MoveChange,
    now: Timestamp,
) -> Result<bool, CatalogError> {
    let is_copying =
        |pending: &StreamMove, generation: u32| generation > 0 && pending.target.generation == generation;
    match (change, catalog.moves.get(row.id).cloned()) {
        (MoveChange::Plan(plan), _) => return plan_requested_move(catalog, row, plan),
        (MoveChange::AdoptDeadLetterStream(id), _) => {
            return adopt_dead_letter_stream(catalog, row, StreamId(id), now);
        }
        (MoveChange::Cancel(_), Some(_)) => cancel_move(catalog, row, now)?,
        (MoveChange::BeginSwitch(generation), Some(pending))
            if is_copying(&pending, generation) && pending.phase == MovePhase::Copying =>
        {
            check_may_switch(catalog, row, now)?;
            let revision = catalog.homes.raise_write_revision(row.id);
            catalog.moves.insert(StreamMove { phase: MovePhase::Switching { revision }, ..pending });
        }
        (MoveChange::EndSwitch(end), Some(pending))
            if pending.phase == (MovePhase::Switching { revision: end.revision }) =>
        {
            // A rejection would leave the publishers paused.
            match check_may_switch(catalog, row, now) {
                _ if !end.failure.is_empty() => resume_copying(catalog, pending, end.failure),
                Err(error) => resume_copying(catalog, pending, error.message),
                Ok(()) => switch(catalog, row, pending, &end, now)?,
            }
        }
        (MoveChange::Restart(cause), Some(pending)) if is_copying(&pending, cause.generation) => {
            restart(catalog, row, cause.waiting_for)
        }
        (MoveChange::RecordProgress(progress), Some(pending))
            if is_copying(&pending, progress.generation) =>
        {
            catalog.moves.insert(StreamMove { progress, ..pending });
        }
        _ => return Ok(false),
    }
    Ok(true)
}

fn is_home_changing(catalog: &Catalog, stream: StreamId) -> bool {
    catalog.homes.pending_conversion(stream).is_some()
        || catalog
            .homes
            .home_of_any_stream(stream)
            .is_some_and(|home| home.pending_move.is_some() || catalog.origin_has_ended(home.origin))
}

/// Checks that a stream can switch to its target now.
///
/// # Errors
/// The message says what the move waits for.
pub fn check_may_switch(catalog: &Catalog, row: &StreamRow, now: Timestamp) -> Result<(), CatalogError> {
    let target = catalog.moves.get(row.id).map_or(row.first_shard(), StreamMove::target_set);
    for region in catalog.event_storing_regions() {
        let memberships = [row.first_shard(), target].map(|set| catalog.shard_set_membership(region.id, set));
        let is_involved = memberships.iter().flatten().any(|membership| membership.may_store_events());
        let is_changing = region.state != RegionState::Active
            || region.pending_restore.is_some()
            || memberships[0] == Some(ShardSetMembership::Draining)
            || is_tier_erasing(catalog, row.id, region.id);
        if is_involved && is_changing {
            return Err(move_error(
                row,
                &format!(
                    "region {} is joining, leaving, erasing or being restored; wait until it has finished",
                    region.name
                ),
            ));
        }
    }
    let problem = if is_home_changing(catalog, row.id) {
        "a conversion or a move of its home is in progress; wait until it has finished"
    } else if catalog.restores.order_resets(row.id).iter().any(|reset| reset.is_pending) {
        "the repair of its order has not finished; run `meridian shard repair`"
    } else {
        return check_stream_keeps_home_and_history(catalog, row, &configured_regions(catalog, row), now);
    };
    Err(move_error(row, problem))
}

fn resume_copying(catalog: &mut Catalog, mut pending: StreamMove, reason: String) {
    lift_fence(catalog, &pending);
    (pending.phase, pending.progress.waiting_for) = (MovePhase::Copying, reason);
    catalog.moves.insert(pending);
}

fn restart(catalog: &mut Catalog, row: &StreamRow, waiting_for: String) {
    if let Some(pending) = discard_move(catalog, row) {
        let progress = v1::CatalogMoveProgress { waiting_for, ..Default::default() };
        catalog.moves.insert(StreamMove {
            target: Arc::default(),
            phase: MovePhase::Queued,
            progress,
            ..pending
        });
    }
}

fn switch(
    catalog: &mut Catalog,
    old: &StreamRow,
    pending: StreamMove,
    end: &v1::CatalogEndSwitch,
    now: Timestamp,
) -> Result<(), CatalogError> {
    lift_fence(catalog, &pending);
    catalog.moves.remove(old.id);
    let copy_ends = log_ends_from_wire(&end.log_ends)?;
    let placement = Some(Arc::new(StreamPlacement {
        copy_ends: copy_ends.clone(),
        ..Arc::unwrap_or_clone(pending.target)
    }));
    let new = StreamRow { shard_set_shards: pending.shards, placement, ..old.clone() };
    debug_assert!(
        catalog.origins_of(old).all(|origin| catalog.origins_of(&new).any(|other| other == origin)),
        "a move keeps every lane"
    );
    let regions: Vec<RegionId> = catalog.tiers.regions.keys().copied().collect();
    for region in regions {
        let is_stored = catalog.may_store_shard(region, new.first_shard());
        let Some(tiers) = catalog.tiers.regions.get_mut(&region) else { continue };
        if !is_stored {
            tiers.begin_erasure(old.id, now);
        } else if let Some(tier) = tiers.streams.get_mut(&old.id) {
            Arc::make_mut(tier).first_shard = new.first_shard();
        }
    }
    // A domain's next home needs the earlier homes' events, which are now in other logs.
    if catalog.domain_of(old.id).is_some()
        && let Some(domain) = catalog.homes.domains.get_mut(&old.tenant).map(Arc::make_mut)
    {
        for (shard, seq) in copy_ends {
            if shard.origin != domain.home {
                domain.log_ends.entry(shard).and_modify(|known| *known = seq.max(*known)).or_insert(seq);
            }
        }
    }
    schedule_cleanup(catalog, old, &new);
    record_stream_move(catalog, old, &new, now);
    catalog.streams.insert_mut(old.id, Arc::new(new));
    Ok(())
}

/// Returns the placement of a stream's next copy, or the reason why it cannot be copied now.
fn choose_placement(catalog: &Catalog, pending: &StreamMove) -> Result<StreamPlacement, &'static str> {
    let row = catalog
        .stream(pending.stream)
        .filter(|row| !catalog.is_restoring(row.id))
        .ok_or("the stream is being restored")?;
    let has_source_region = |state| {
        catalog
            .regions()
            .any(|region| catalog.shard_set_membership(region.id, row.first_shard()) == Some(state))
    };
    // The drain may wait for another move, so this one must not take its place among the running ones.
    if has_source_region(ShardSetMembership::Draining) {
        return Err("a region is leaving the stream's shards");
    }
    if !has_source_region(ShardSetMembership::Active) {
        return Err("the stream's regions were removed from the cluster; delete the stream");
    }
    let generation = catalog.moves.last_generations.get(&row.id).map_or(1, |last| last + 1);
    let mut placement = StreamPlacement { generation, ..StreamPlacement::default() };
    let sources: Vec<Origin> = catalog.origins_of(row).collect();
    for &origin in &sources {
        let membership = catalog.shard_set_membership(origin.region, pending.target_set());
        if catalog.origin_has_ended(origin) || membership != Some(ShardSetMembership::Active) {
            let custodian = regions_of_shard(catalog, pending.target_set())
                .min_by_key(|region| {
                    (region.id != origin.region, !catalog.may_store_shard(region.id, row.first_shard()))
                })
                .ok_or("the target has no active region; change the stream's regions")?;
            placement.custodians.insert(origin, custodian.origin());
        }
    }
    for region in catalog.regions().filter(|_| !catalog.restores.shard_eras.is_empty()) {
        let mut previous: Option<u32> = None;
        for origin in region.origins() {
            // A shard has one era fence per stream, so all of an origin's lanes continue in the highest of their eras.
            previous = match sources.contains(&origin) {
                true => Some(catalog.highest_era_increase(row, origin)),
                false => previous.map(|eras| eras + 1),
            };
            placement.inherited_eras.insert(origin, previous.unwrap_or(0));
            let shards = catalog.shard_range(origin, pending.shards).into_iter().flat_map(ShardRange::iter);
            let eras = shards
                .map(|no| ShardId { origin, no })
                .map(|shard| (shard, catalog.restores.era_increase(shard, row.id)));
            placement.earlier_shard_eras.extend(eras.filter(|(_, eras)| *eras > 0));
        }
    }
    (generation <= MAX_GENERATION && placement.custodians.len() <= MAX_ADOPTED_ORIGINS)
        .then_some(placement)
        .ok_or("the stream has been moved too often; cancel the move")
}

/// Everything on which a copy's lanes, events and custodians depend.
#[derive(PartialEq)]
struct CopyInputs {
    /// Each region's origin, its state, and its membership in the source and the target.
    regions: Vec<(Origin, RegionState, [Option<ShardSetMembership>; 2])>,
    partitions: u32,
    last_shard_restore: u32,
    order_reset_revision: u32,
    stream_restore_revision: Option<u64>,
}

impl CopyInputs {
    fn of(catalog: &Catalog, pending: &StreamMove) -> Option<Self> {
        let row = catalog.stream(pending.stream)?;
        let regions = catalog.event_storing_regions().map(|region| {
            let sets = [row.first_shard(), pending.target_set()];
            let memberships = sets.map(|set| {
                catalog.shard_set_membership(region.id, set).filter(|state| state.may_store_events())
            });
            (region.origin(), region.state, memberships)
        });
        Some(Self {
            regions: regions.collect(),
            partitions: row.settings.partitions,
            last_shard_restore: catalog.restores.last_shard_restore(),
            order_reset_revision: catalog.restores.order_reset_revision(row.id),
            stream_restore_revision: catalog.restores.of_stream(row.id).map(|restore| restore.revision),
        })
    }
}

/// The running moves before a command. Many commands can invalidate a copy, so that is found by comparison.
pub(super) struct MoveSnapshot {
    inputs: Vec<(StreamId, Option<CopyInputs>)>,
    may_finish_cleanups: bool,
}

impl MoveSnapshot {
    pub fn take(catalog: &Catalog, change: &CatalogChange) -> Self {
        use CatalogChange::{RegisterNode, RemoveNode, RemoveRegion, RestoreRegion, Tiers};
        Self {
            inputs: catalog
                .moves
                .running()
                .map(|pending| (pending.stream, CopyInputs::of(catalog, pending)))
                .collect(),
            may_finish_cleanups: matches!(
                change,
                RegisterNode(_) | RemoveNode(_) | RemoveRegion(..) | RestoreRegion(_) | Tiers(_)
            ),
        }
    }

    /// Restarts the invalidated moves, finishes cleanups, and starts queued moves.
    pub fn advance_moves(self, catalog: &mut Catalog) {
        for (stream, inputs) in self.inputs {
            let pending =
                catalog.moves.get(stream).filter(|pending| pending.phase != MovePhase::Queued).cloned();
            let Some((pending, row)) = pending.zip(catalog.stream(stream).cloned()) else { continue };
            if CopyInputs::of(catalog, &pending) != inputs {
                restart(
                    catalog,
                    &row,
                    "a restore, a repair, or a change of regions or partitions restarted the copy".to_owned(),
                );
            } else if let MovePhase::Switching { revision } = pending.phase
                && (is_home_changing(catalog, stream) || revision != catalog.homes.write_revision(stream))
            {
                // A failover must not wait for a move.
                resume_copying(
                    catalog,
                    pending,
                    "a conversion or a move of the home interrupted the switch".to_owned(),
                );
            }
        }
        let moves = catalog.moves.clone();
        if self.may_finish_cleanups {
            moves.cleanups().for_each(|cleanup| finish_cleanup_if_done(catalog, cleanup));
        }
        for pending in moves.queued() {
            if catalog.moves.running().count() >= MAX_RUNNING_MOVES {
                break;
            }
            let mut next = pending.clone();
            match choose_placement(catalog, pending) {
                Ok(target) => {
                    catalog.moves.last_generations.insert_mut(pending.stream, target.generation);
                    (next.target, next.phase) = (Arc::new(target), MovePhase::Copying);
                }
                Err(reason) if pending.progress.waiting_for == reason => continue,
                Err(reason) => reason.clone_into(&mut next.progress.waiting_for),
            }
            catalog.moves.insert(next);
        }
    }
}
