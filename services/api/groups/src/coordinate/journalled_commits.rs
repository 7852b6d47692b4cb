//! Applies the offsets of transactions that wrote to home streams, and corrects them after a forced move.

use std::collections::BTreeSet;

use meridian_coordination::commit_journal::{CommitJournal, Verdict, journal_key_prefix};
use meridian_coordination::content_key::plaintext_note_bytes;
use meridian_coordination::domain_terms::group_term_after_forced_move;
use meridian_coordination::group::Group;
use meridian_coordination::stored::GroupId;
use meridian_coordination::subscription::Reader;
use meridian_coordination::transactions::TRANSACTION_COORDINATOR_GROUP_NAME;
use meridian_metadata::catalog::Catalog;
use meridian_reads::log_ends::{replicas_at, scan_rows_on};
use meridian_storage::StateRow;
use meridian_types::home::SegmentKind;
use meridian_types::{Origin, Partition, StreamId};
use meridian_wire::{ApiError, Reason, parse_origin, v1};

use super::GroupRequestContext;
use super::commit::MAX_OFFSET_METADATA_BYTES_PER_GROUP;
use crate::manager::GroupManager;
use crate::runtime::coordinator::GroupState;
use crate::transactions::journal::is_excluded;

fn excluded_commits(catalog: &Catalog, group: &Group) -> Vec<(Partition, v1::CommitId)> {
    group.transactional_commits().filter(|(_, id)| catalog.homes().excludes_commit(id)).collect()
}

/// Applies a committed transaction's positions, if any. Returns the group's term, or 0 if it is not active here.
pub(super) async fn apply_journalled_commit(
    call: &GroupRequestContext<'_>,
    mut commit: v1::CommitPart,
    leader_epoch: u32,
) -> Result<u64, ApiError> {
    let forced_term = last_forced_home_term(call, StreamId(commit.stream_id));
    let (term, ticket) = {
        let mut state = call.state()?;
        if state.queue_state.is_some() || call.remote_active_region_name(&state).is_some() {
            return Ok(0);
        }
        // The query for the term created the group, so it has been deleted since.
        if call.is_covered() && state.group.is_none() && !commit.positions.is_empty() {
            return Ok(0);
        }
        let (group, existed) =
            call.get_or_create_group(&mut state, v1::GroupScope::Unspecified, Reason::Internal)?;
        if group.offset_metadata_bytes > MAX_OFFSET_METADATA_BYTES_PER_GROUP
            && group
                .committed_lane_positions()
                .map(|position| plaintext_note_bytes(position.offset_metadata))
                .sum::<usize>()
                > MAX_OFFSET_METADATA_BYTES_PER_GROUP
        {
            commit
                .positions
                .values_mut()
                .flat_map(|commit| &mut commit.lanes)
                .for_each(|lane| lane.note.clear());
        }
        let (term, changed) = (group.term, group.apply_commits(&commit, call.manager.clock().now()));
        let min_term = group_term_after_forced_move(group.effective_term(), forced_term);
        let raises_term = !call.is_covered() && group.is_global && group.effective_term() < min_term;
        if raises_term {
            group.min_term = min_term;
        }
        let raises_epoch = call.is_covered() && leader_epoch > group.transaction_leader_epoch;
        if raises_epoch {
            group.transaction_leader_epoch = leader_epoch;
        }
        if !existed || raises_term || raises_epoch {
            call.coordinator.persist_group(&call.id, &mut state, &call.group_cell);
        }
        persist_positions(call, &mut state, &changed);
        if !changed.is_empty() {
            call.record_reader(&mut state, Reader::KafkaStandalone);
        }
        (term, state.last_write_ticket)
    };
    call.wait_until_write_committed(ticket).await.map(|()| term)
}

/// A replaced home may have started terms of the group that are not mirrored yet. Their commits are excluded, so a
/// group that commits in the new home needs a term above all of them.
fn last_forced_home_term(call: &GroupRequestContext<'_>, stream: StreamId) -> u16 {
    let catalog = call.manager.catalog().state();
    let home =
        catalog.homes().get(stream).filter(|home| home.origin == call.manager.shard_host().local_origin());
    let last_cut =
        home.and_then(|home| home.segments.iter().rfind(|segment| segment.kind == SegmentKind::Forced));
    last_cut.map_or(0, |segment| segment.term)
}

/// Moves the group back before the transactions that a forced move has excluded, so that their input is repeated.
pub(super) async fn undo_excluded_commits(call: &GroupRequestContext<'_>) -> Result<(), ApiError> {
    let catalog = call.manager.catalog().state();
    let find = |state: &GroupState| {
        state.group.iter().flat_map(|group| excluded_commits(&catalog, group)).collect::<Vec<_>>()
    };
    loop {
        let Some(&(_, id)) = find(&*call.state()?).first() else { return Ok(()) };
        let kept = Box::pin(kept_commits(
            call.manager,
            &call.id,
            &catalog,
            parse_origin(id.origin.as_ref())?,
            [id.stream_id].into(),
        ))
        .await?;
        let mut state = call.state()?;
        let same_cut = find(&state)
            .into_iter()
            .filter(|(_, other)| (other.origin, other.stream_id) == (id.origin, id.stream_id));
        let partitions: Vec<Partition> = same_cut.map(|(partition, _)| partition).collect();
        if let Some(group) = &mut state.group {
            tracing::warn!(group = %call.id.name, "undid the offset commits of transactions that a forced move excluded");
            partitions.iter().for_each(|partition| group.undo_commits(*partition, kept.as_ref()));
        }
        persist_positions(call, &mut state, &partitions);
    }
}

/// Aligns a group that was loaded from another origin's rows with the cuts of that origin. Returns `false` if
/// the group must wait until the home of its transactions' output has moved, because only that cut decides them.
pub(super) async fn align_with_cuts(
    call: &GroupRequestContext<'_>,
    group: &mut Group,
    origin: Origin,
) -> Result<bool, ApiError> {
    align_group(call.manager, &call.id, group, origin).await
}

/// Returns a group's position `rows` in the log of `origin`, as its next coordinator will correct them.
pub(crate) async fn correct_stored_positions(
    manager: &GroupManager,
    group_id: &GroupId,
    stored: &v1::StoredGroup,
    origin: Origin,
    rows: Vec<StateRow>,
) -> Result<Vec<StateRow>, ApiError> {
    let catalog = manager.catalog().state();
    let Some(mut group) = Group::from_rows(stored, &rows, manager.now().instant) else { return Ok(rows) };
    if catalog.origin_has_ended(origin) && catalog.domain_of(group_id.stream).is_none() {
        Box::pin(align_group(manager, group_id, &mut group, origin)).await?;
    } else if excluded_commits(&catalog, &group).is_empty() {
        return Ok(rows);
    }
    while let Some((partition, id)) = excluded_commits(&catalog, &group).pop() {
        let origin = parse_origin(id.origin.as_ref())?;
        let kept = Box::pin(kept_commits(manager, group_id, &catalog, origin, [id.stream_id].into())).await?;
        group.undo_commits(partition, kept.as_ref());
    }
    let partitions = 0..catalog.stream(group_id.stream).map_or(0, |row| row.settings.partitions);
    Ok(partitions.filter_map(|no| group.positions_row(group_id, Partition(no))).collect())
}

async fn align_group(
    manager: &GroupManager,
    group_id: &GroupId,
    group: &mut Group,
    origin: Origin,
) -> Result<bool, ApiError> {
    let catalog = manager.catalog().state();
    if group.queue_settings.is_some() || catalog.homes().iter().next().is_none() {
        return Ok(true);
    }
    let outputs = group.transactional_commits().map(|(_, id)| id.stream_id).collect();
    let kept = kept_commits(manager, group_id, &catalog, origin, outputs).await?.unwrap_or_default();
    // The next home of a domain has completed or aborted the commits of an earlier term.
    let (domain_term, mut missing) = (catalog.homes().cut_lanes().last_term(group_id.tenant), kept.clone());
    missing.positions.retain(|_, commit| commit.id.is_some_and(|id| id.domain_term >= domain_term));
    group.apply_commits(&missing, manager.clock().now());
    for (partition, id) in excluded_commits(&catalog, group) {
        if id.origin == Some(origin.into()) {
            group.undo_commits(partition, Some(&kept));
        }
    }
    Ok(group.transactional_commits().all(|(_, id)| match catalog.homes().get(StreamId(id.stream_id)) {
        Some(home) => {
            (home.origin != origin || origin == manager.shard_host().local_origin())
                && u64::from(home.term) >= id.home_term
        }
        None => {
            // All regions had a stream's commits before it became an ordered stream.
            let former_home = catalog.homes().former_home(StreamId(id.stream_id));
            former_home.is_some_and(|home| u64::from(home.term) > id.home_term)
                || catalog.is_stream_deleted(StreamId(id.stream_id))
        }
    }))
}

/// Returns the group's last positions in the journal of `origin` that no cut has excluded.
///
/// # Errors
/// NOT_READY unless the journal is mirrored up to the cuts of the group's input and of the `outputs`.
async fn kept_commits(
    manager: &GroupManager,
    group_id: &GroupId,
    catalog: &Catalog,
    origin: Origin,
    mut outputs: BTreeSet<u64>,
) -> Result<Option<v1::CommitPart>, ApiError> {
    let (tenant, reads) = (group_id.tenant, manager.reads());
    let Some(shard) = catalog.shard_of_group(origin, tenant, TRANSACTION_COORDINATOR_GROUP_NAME) else {
        return Ok(None);
    };
    let replicas = replicas_at(reads, &[(shard, Default::default())].into()).await;
    let node = replicas.ok_or_else(|| reads.shard_unreachable_error(shard))?[&shard];
    let mut journal = CommitJournal::from_rows(
        tenant,
        &scan_rows_on(reads, node, shard, journal_key_prefix(tenant)).await?,
    );
    journal.settle(|commit| {
        if is_excluded(catalog, origin, &commit.record) { Verdict::Exclude } else { Verdict::Keep }
    });
    let mut kept = journal.settled(group_id.stream, &group_id.name).cloned();
    if let Some(kept) = &mut kept {
        // A cut lacks settled commits only if a majority of the regions was lost.
        kept.positions.retain(|_, commit| commit.id.is_some_and(|id| !catalog.homes().excludes_commit(&id)));
        outputs.extend(kept.positions.values().filter_map(|commit| Some(commit.id?.stream_id)));
    }
    let streams = outputs.into_iter().map(StreamId).chain([group_id.stream]);
    if streams
        .flat_map(|stream| catalog.homes().transaction_cuts(stream, origin))
        .any(|cut| cut.journal_end > journal.last_number())
    {
        let message = format!(
            "the offsets of group {} are not known yet, because the last commits of region {} have not been mirrored; try again",
            group_id.name,
            catalog.origin_name(origin)
        );
        return Err(ApiError::new(Reason::NotReady, message));
    }
    Ok(kept)
}

fn persist_positions(call: &GroupRequestContext<'_>, state: &mut GroupState, partitions: &[Partition]) {
    if let Some(group) = state.group.as_ref().filter(|_| !partitions.is_empty()) {
        let rows = partitions.iter().filter_map(|partition| group.positions_row(&call.id, *partition));
        state.last_write_ticket = call.coordinator.row_writer.enqueue(rows.collect());
    }
}
