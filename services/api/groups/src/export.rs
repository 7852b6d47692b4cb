//! Reads the state of a group from this region's replicas and mirrors of the logs, page by page, without involving its
//! coordinator.
//!
//! The queue keeps running meanwhile. Its parts are read in the order settled events, dead letters, jobs, so that a job
//! that moves between two pages is restored as unfinished.

use meridian_batch::{Limits, decode, outside_transaction};
use meridian_coordination::export;
use meridian_coordination::queue::hash_of;
use meridian_coordination::queue::jobs::Place;
use meridian_coordination::queue::letters::{Grave, read_letter};
use meridian_coordination::queue::rows::Restoring;
use meridian_coordination::queue_settings::Settings;
use meridian_coordination::stored::{GroupId, read_group};
use meridian_metadata::catalog::RegionRow;
use meridian_storage::KeptRow;
use meridian_types::limits::{BATCH_BYTES, PARTITIONS};
use meridian_types::{Cursor, Hlc, Lane, Offset, Partition, ShardId, shard_of_group};
use meridian_wire::{ApiError, v1};
use v1::group_state_page::Part;

use super::find::Found;
use super::refusals::not_found;
use crate::manager::GroupManager;
use meridian_reads::anywhere::read_anywhere;
use meridian_reads::kept_rows::Wanted;
use meridian_reads::lane_read::{LaneBatch, damaged};

/// Rows of a queue per page. A row of settled events expands to 60 KiB at most.
const PAGE_ROWS: usize = 50;
/// Bytes of a dead-letter stream per page.
const PAGE_BYTES: usize = 256 << 10;

/// Returns one page of the state of the group `id` in `region`.
pub async fn export_group(
    manager: &GroupManager,
    id: &GroupId,
    region: &RegionRow,
    page: v1::GroupStatePage,
) -> Result<v1::GetGroupStateResponse, ApiError> {
    let Found { shard, stored } = find_in_copies(manager, id, region).await?;
    let (mut state, term, part) = (v1::GroupState::default(), stored.term, page.part());
    let start_of = |part: Part| v1::GroupStatePage { part: part.into(), ..Default::default() };
    let next_page = if stored.queue.is_none() {
        let wanted = Wanted { prefix: id.positions_key(), after: None, limit: PARTITIONS as usize };
        export::add_positions(&mut state, id, &stored, &rows_in_copy(manager, shard, wanted).await?);
        None
    } else if part == Part::DeadLetters {
        let graves = graves_in_copy(manager, id, shard, &stored).await?;
        let next = export_letters(manager, id, stored.created_ms, graves, &page, &mut state).await?;
        Some(next.unwrap_or_else(|| start_of(Part::Jobs)))
    } else {
        let prefix = if part == Part::Jobs { id.jobs_key() } else { id.settled_key() };
        let after = Some(page.after_row.to_vec()).filter(|after| after.starts_with(&prefix));
        if part != Part::Jobs && after.is_none() {
            state.handled = export::skipped_at_start(&stored);
        }
        let rows = rows_in_copy(manager, shard, Wanted { prefix, after, limit: PAGE_ROWS }).await?;
        for row in &rows {
            match part {
                Part::Jobs => state.jobs.extend(export::jobs(term, row).unwrap_or_default()),
                _ => _ = export::add_settled(&mut state, id, term, row),
            }
        }
        match rows.get(PAGE_ROWS - 1) {
            Some(last) => Some(v1::GroupStatePage { after_row: last.key.clone(), ..start_of(part) }),
            None => (part != Part::Jobs).then(|| start_of(Part::DeadLetters)),
        }
    };
    let (members, owners, start) = Default::default();
    state.settings = Some(v1::StoredGroup { members, owners, start, ..stored });
    Ok(v1::GetGroupStateResponse { state: Some(state), next_page })
}

async fn find_in_copies(manager: &GroupManager, id: &GroupId, region: &RegionRow) -> Result<Found, ApiError> {
    let no = shard_of_group(id.tenant, &id.name, region.shards);
    let shards: Vec<ShardId> = region.origins().map(|origin| ShardId { origin, no }).collect();
    let wanted = Wanted { prefix: id.group_key(), after: None, limit: 1 };
    let rows = manager.reads().kept_rows(shards.clone(), &wanted).await?;
    let silent = shards.into_iter().find(|shard| rows.iter().all(|(heard, _)| heard != shard));
    let found = rows.into_iter().filter_map(|(shard, rows)| {
        let stored = read_group(&rows.first()?.value)?;
        Some(Found { shard, stored })
    });
    match (found.max_by_key(Found::rank), silent) {
        (Some(found), _) if !found.stored.deleted => Ok(found),
        (None, Some(shard)) => Err(manager.reads().shard_unreachable(shard)),
        _ => Err(not_found(id)),
    }
}

async fn rows_in_copy(
    manager: &GroupManager,
    shard: ShardId,
    wanted: Wanted,
) -> Result<Vec<KeptRow>, ApiError> {
    let rows = manager.reads().kept_rows([shard], &wanted).await?.pop();
    rows.map(|(_, rows)| rows).ok_or_else(|| manager.reads().shard_unreachable(shard))
}

/// Returns the queue's record for each stream that holds its dead letters, in stream order.
async fn graves_in_copy(
    manager: &GroupManager,
    id: &GroupId,
    shard: ShardId,
    stored: &v1::StoredGroup,
) -> Result<Vec<Grave>, ApiError> {
    let rows =
        rows_in_copy(manager, shard, Wanted { prefix: id.letters_key(), after: None, limit: 1 }).await?;
    let settings = Settings::of(&stored.queue.clone().unwrap_or_default());
    let mut restoring = Restoring::new((settings, stored.term, Cursor::start(id.stream)), id, manager.now());
    rows.iter().for_each(|row| restoring.take(row));
    let queue = restoring.finish();
    let mut graves: Vec<Grave> = queue.graves().into_iter().map(|stream| queue.grave(stream)).collect();
    graves.retain(|grave| grave.dead > 0 && manager.catalog().state().stream(grave.driven.stream).is_some());
    // Rows of early releases do not name their lanes.
    graves.iter_mut().for_each(|grave| grave.end.advance(shard.origin, Partition(0), Offset::ZERO));
    Ok(graves)
}

/// Adds the next dead letters to `state`. Returns the next page, or `None` after the last letter.
async fn export_letters(
    manager: &GroupManager,
    id: &GroupId,
    created_ms: u64,
    graves: Vec<Grave>,
    page: &v1::GroupStatePage,
    state: &mut v1::GroupState,
) -> Result<Option<v1::GroupStatePage>, ApiError> {
    let resume = page.letter_lane.as_ref().map(Lane::try_from).transpose()?;
    let mut lanes = Vec::new();
    for grave in &graves {
        lanes.extend(grave.end.lanes().map(|(lane, _)| (lane, grave)));
    }
    lanes.sort_by_key(|(lane, _)| *lane);
    lanes.retain(|(lane, _)| Some(*lane) >= resume);
    for (lane, grave) in lanes {
        let first = grave.driven.next(lane.origin, lane.partition);
        let from = if Some(lane) == resume { first.max(Offset(page.letter_offset)) } else { first };
        let (batches, _) = read_anywhere(manager.reads(), lane, from, PAGE_BYTES).await?;
        let Some(next) = batches.last().map(LaneBatch::next).filter(|next| *next > from) else {
            continue;
        };
        let _opened = manager.gateway().budgets().opened.acquire(BATCH_BYTES as u64).await;
        let (id, grave) = (id.clone(), grave.clone());
        let jobs =
            tokio::task::spawn_blocking(move || dead_jobs(&id, created_ms, &grave, (lane, from), batches));
        state.jobs = jobs.await.map_err(|_| manager.not_ready())??;
        let (letter_lane, letter_offset) = (Some(lane.into()), next.0);
        return Ok(Some(v1::GroupStatePage { letter_lane, letter_offset, ..page.clone() }));
    }
    Ok(None)
}

/// Converts this queue's dead letters in `batches` to jobs. Other queues, and a deleted queue of the same name, may
/// share the stream.
fn dead_jobs(
    id: &GroupId,
    created_ms: u64,
    grave: &Grave,
    (lane, from): (Lane, Offset),
    batches: Vec<LaneBatch>,
) -> Result<Vec<v1::StoredJob>, ApiError> {
    let mut jobs = Vec::new();
    for batch in batches {
        if batch.events == 0 || batch.is_hidden() || Hlc(batch.hlc).time().0 < created_ms {
            continue;
        }
        let base = batch.base;
        let records = decode(outside_transaction(batch.batch), &Limits::STORED)
            .map_err(|error| damaged(lane, base, &error))?;
        for (offset, record) in (base.0..).zip(records).filter(|(offset, _)| *offset >= from.0) {
            let letter = read_letter(&record.event.headers);
            let letter =
                letter.filter(|letter| letter.place.lane.stream == id.stream && letter.group == id.name);
            let letter = letter
                .filter(|letter| !grave.is_obsolete(Place { lane, offset: Offset(offset) }, letter.place));
            jobs.extend(letter.map(|letter| v1::StoredJob {
                origin: Some(letter.place.lane.origin.into()),
                partition: letter.place.lane.partition.0,
                offset: letter.place.offset.0,
                state: v1::stored_job::State::Dying.into(),
                tries: letter.tries,
                key: hash_of(record.event.key.as_ref()).map(|key| key.get()),
                reason: letter.reason,
                again: true,
                ..v1::StoredJob::default()
            }));
        }
    }
    Ok(jobs)
}
