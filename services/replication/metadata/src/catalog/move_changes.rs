//! Applies the steps of moves between shards.

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_types::{Hlc, Origin, RegionId, Seq, ShardId, StreamId, Timestamp};
use meridian_wire::v1;

use super::command::MoveChange;
use super::domains::log_ends_from_wire;
use super::error::{CatalogError, malformed_error};
use super::home_changes::store_domain;
use super::metering::record_stream_move;
use super::move_cleanups::{confirm_cleanups, discard_move, is_tier_erasing, lift_fence, schedule_cleanup};
use super::move_plans::{adopt_dead_letter_stream, cancel_move, move_error, plan_requested_move};
use super::move_rows::{MovePhase, StreamMove, StreamPlacement};
use super::region_state::RegionState;
use super::rows::StreamRow;
use super::shard_set_rows::ShardSetMembership;
use super::shard_set_rules::{check_stream_keeps_home_and_history, configured_regions};
use super::state::Catalog;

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
        (MoveChange::EndSwitch(end), Some(mut pending))
            if pending.phase == (MovePhase::Switching { revision: end.revision }) =>
        {
            // A rejection would leave the publishers paused.
            match check_may_switch(catalog, row, now) {
                _ if !end.failure.is_empty() => resume_copying(catalog, pending, end.failure),
                Err(error) => resume_copying(catalog, pending, error.message),
                Ok(()) => {
                    let hlcs = end
                        .last_copied_hlcs
                        .iter()
                        .map(|(origin, hlc)| (Origin::from_u32(*origin), Hlc(*hlc)));
                    Arc::make_mut(&mut pending.target).last_copied_hlcs = hlcs.collect();
                    switch(catalog, row, pending, log_ends_from_wire(&end.log_ends)?, now);
                }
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

pub(super) fn is_home_changing(catalog: &Catalog, stream: StreamId) -> bool {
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
    let target = catalog.destination_set(row);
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
    let problem =
        if is_home_changing(catalog, row.id) {
            "a conversion or a move of its home is in progress; wait until it has finished"
        } else if catalog.homes.home_of_ordered_stream(row.id).is_some_and(|home| {
            home.voters.iter().any(|voter| catalog.is_leaving_stream(row.id, voter.region))
        }) {
            // Those voters cannot write after the switch, so ordering could stall until the home has replaced them.
            "a region that it leaves still votes on its order; wait until the voters have changed"
        } else if catalog.restores.order_resets(row.id).iter().any(|reset| reset.is_pending) {
            "the repair of its order has not finished; run `meridian shard repair`"
        } else {
            return check_stream_keeps_home_and_history(catalog, row, &configured_regions(catalog, row), now);
        };
    Err(move_error(row, problem))
}

pub(super) fn resume_copying(catalog: &mut Catalog, mut pending: StreamMove, reason: String) {
    lift_fence(catalog, &pending);
    (pending.phase, pending.progress.waiting_for) = (MovePhase::Copying, reason);
    catalog.moves.insert(pending);
}

pub(super) fn restart(catalog: &mut Catalog, row: &StreamRow, waiting_for: String) {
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

pub(super) fn switch(
    catalog: &mut Catalog,
    old: &StreamRow,
    pending: StreamMove,
    copy_ends: BTreeMap<ShardId, Seq>,
    now: Timestamp,
) {
    lift_fence(catalog, &pending);
    catalog.moves.remove(old.id);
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
    if let Some(mut domain) = catalog.domain_of(old.id).cloned().map(Arc::unwrap_or_clone) {
        for (shard, seq) in copy_ends {
            if shard.origin != domain.home {
                domain.log_ends.entry(shard).and_modify(|known| *known = seq.max(*known)).or_insert(seq);
            }
        }
        // The new revision also starts the receipts for the target's shards.
        store_domain(catalog, domain);
    }
    schedule_cleanup(catalog, old, &new);
    record_stream_move(catalog, old, &new, now);
    catalog.streams.insert_mut(old.id, Arc::new(new));
}
