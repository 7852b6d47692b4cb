//! Exports the state of a consumer group or work queue for a backup, page by page. Reads this region's replicas and
//! mirrors of the shard logs, without involving the coordinator.
//!
//! A queue keeps running during the export. The export reads the queue's settled events first, then its schedule and
//! the jobs that came from it, then its dead letters, then all its jobs, so that a job whose state changes between two
//! pages is restored as unfinished.

use std::collections::BTreeSet;

use meridian_batch::{BatchLimits, clear_transactional_flag, decode_batch};
use meridian_coordination::export;
use meridian_coordination::queue::dead_letters::{DeadLetterStreamState, parse_dead_letter};
use meridian_coordination::queue::jobs::EventPosition;
use meridian_coordination::queue::key_hash;
use meridian_coordination::queue::rows::{QueueLoader, schedule_key_prefix};
use meridian_coordination::queue_settings::QueueSettings;
use meridian_coordination::stored::{GroupId, decode_group};
use meridian_metadata::catalog::RegionRow;
use meridian_storage::StateRow;
use meridian_types::limits::{BATCH_BYTES, PARTITIONS};
use meridian_types::{Cursor, Hlc, Lane, Offset, Origin, Partition, ShardId};
use meridian_wire::{ApiError, v1};
use v1::group_state_page::Part;

use super::errors::group_not_found_error;
use super::lookup::{GroupRecord, record_to_adopt};
use crate::content_keys::ContentReader;
use crate::manager::GroupManager;
use meridian_reads::lane_read::{LaneBatch, damaged_batch_error};
use meridian_reads::routed_read::read_lane_in_region;
use meridian_reads::state_rows::StateRowQuery;

/// Number of a work queue's state rows to read for one page of the export. A row that records settled events takes at
/// most 60 KiB when exported.
const QUEUE_ROWS_PER_PAGE: usize = 50;
/// Number of bytes to read from a dead-letter stream for one page of the export.
const DEAD_LETTER_BYTES_PER_PAGE: usize = 256 << 10;

/// Returns one page of the state of the group `id` in `region`. A group of a failover domain is the same in all regions.
pub async fn export_group(
    manager: &GroupManager,
    id: &GroupId,
    region: &RegionRow,
    page: v1::GroupStatePage,
) -> Result<v1::GetGroupStateResponse, ApiError> {
    let GroupRecord { shard, mut stored_group } = find_group_in_replicas(manager, id, region).await?;
    ContentReader::new(manager, id.stream).decrypt_filter(&mut stored_group.filter).await?;
    let (mut state, term, part) = (v1::GroupState::default(), stored_group.term, page.part());
    let first_page_of = |part: Part| v1::GroupStatePage { part: part.into(), ..Default::default() };
    let next_page = if stored_group.queue.is_none() {
        let query = StateRowQuery {
            key_prefix: id.positions_key_prefix(),
            after_key: None,
            max_rows_per_shard: PARTITIONS as usize,
        };
        export::add_committed_positions(
            &mut state,
            id,
            &stored_group,
            &read_replica_rows(manager, shard, query).await?,
        );
        ContentReader::new(manager, id.stream).decrypt_notes(&mut state.notes).await?;
        None
    } else if part == Part::DeadLetters {
        let dead_letter_records = read_dead_letter_stream_states(manager, id, shard, &stored_group).await?;
        let next_letter_page =
            export_dead_letters(manager, id, stored_group.created_ms, dead_letter_records, &page, &mut state)
                .await?;
        Some(next_letter_page.unwrap_or_else(|| first_page_of(Part::Jobs)))
    } else {
        let (key_prefix, next_part) = match part {
            Part::Unspecified | Part::DeadLetters => (id.settled_rows_key_prefix(), Some(Part::Schedule)),
            Part::Schedule => (schedule_key_prefix(id), Some(Part::DueJobs)),
            Part::DueJobs => (id.jobs_key_prefix(), Some(Part::DeadLetters)),
            Part::Jobs => (id.jobs_key_prefix(), None),
        };
        let has_jobs = part != Part::Unspecified;
        let after_key = Some(page.after_row.to_vec()).filter(|after_key| after_key.starts_with(&key_prefix));
        if !has_jobs && after_key.is_none() {
            state.handled = export::offset_ranges_before_start(&stored_group);
        }
        let mut rows = read_replica_rows(
            manager,
            shard,
            StateRowQuery { key_prefix, after_key, max_rows_per_shard: QUEUE_ROWS_PER_PAGE },
        )
        .await?;
        if has_jobs {
            let is_ordered_by_key = stored_group.queue.as_ref().is_some_and(|queue| queue.ordered_by_key);
            ContentReader::new(manager, id.stream)
                .decrypt_job_rows(&mut rows, term, is_ordered_by_key)
                .await?;
        }
        for row in &rows {
            if has_jobs {
                state.jobs.extend(export::decode_queue_jobs(part, term, row).unwrap_or_default());
            } else {
                _ = export::add_settled_events(&mut state, id, term, row);
            }
        }
        match rows.get(QUEUE_ROWS_PER_PAGE - 1) {
            Some(last_row) => {
                Some(v1::GroupStatePage { after_row: last_row.key.clone(), ..first_page_of(part) })
            }
            None => next_part.map(first_page_of),
        }
    };
    let (members, owners, start, first_retained) = Default::default();
    state.settings = Some(v1::StoredGroup { members, owners, start, first_retained, ..stored_group });
    Ok(v1::GetGroupStateResponse { state: Some(state), next_page })
}

async fn find_group_in_replicas(
    manager: &GroupManager,
    id: &GroupId,
    region: &RegionRow,
) -> Result<GroupRecord, ApiError> {
    let state = manager.catalog().state();
    let domain = state.domain_of(id.stream).filter(|domain| domain.has_started());
    let origins: BTreeSet<Origin> = match domain {
        Some(domain) => domain.log_ends.keys().map(|shard| shard.origin).chain([domain.home]).collect(),
        None => region.origins().collect(),
    };
    let shards: Vec<ShardId> =
        origins.into_iter().filter_map(|origin| state.shard_of_group(origin, id.tenant, &id.name)).collect();
    let query = StateRowQuery { key_prefix: id.group_key(), after_key: None, max_rows_per_shard: 1 };
    let rows = manager.reads().read_rows(shards.clone(), &query).await?;
    let unreachable_shard =
        shards.into_iter().find(|shard| rows.iter().all(|(responding_shard, _)| responding_shard != shard));
    let records = rows.into_iter().filter_map(|(shard, rows)| {
        let stored_group = decode_group(&rows.first()?.value)?;
        Some(GroupRecord { shard, stored_group })
    });
    let record = match domain {
        // The unreachable log may be that of a later home.
        Some(_) if unreachable_shard.is_some() => None,
        Some(_) => record_to_adopt(&state, id, &records.collect::<Vec<_>>()).cloned(),
        None => records.max_by_key(GroupRecord::precedence),
    };
    match (record, unreachable_shard) {
        (Some(record), _) if !record.stored_group.deleted => Ok(record),
        (None, Some(shard)) => Err(manager.reads().shard_unreachable_error(shard)),
        _ => Err(group_not_found_error(id)),
    }
}

async fn read_replica_rows(
    manager: &GroupManager,
    shard: ShardId,
    query: StateRowQuery,
) -> Result<Vec<StateRow>, ApiError> {
    manager.reads().read_replica(None, shard, &query).await?.into_complete(manager.reads())
}

/// Returns the queue's saved state for each stream that holds its dead letters, in stream order.
async fn read_dead_letter_stream_states(
    group_manager: &GroupManager,
    id: &GroupId,
    shard: ShardId,
    stored_group: &v1::StoredGroup,
) -> Result<Vec<DeadLetterStreamState>, ApiError> {
    let rows = read_replica_rows(
        group_manager,
        shard,
        StateRowQuery { key_prefix: id.dead_letters_key(), after_key: None, max_rows_per_shard: 1 },
    )
    .await?;
    let settings = QueueSettings::from_message(&stored_group.queue.clone().unwrap_or_default());
    let mut loader =
        QueueLoader::new((settings, stored_group.term, Cursor::start(id.stream)), id, group_manager.now());
    rows.iter().for_each(|row| loader.load_row(row));
    let queue = loader.finish();
    let mut dead_letter_records: Vec<DeadLetterStreamState> = queue
        .dead_letter_streams()
        .into_iter()
        .map(|stream| queue.dead_letter_stream_state(stream))
        .collect();
    dead_letter_records.retain(|dead_letter_record| {
        dead_letter_record.dead_letter_count > 0
            && group_manager.catalog().state().stream(dead_letter_record.redrive_cursor.stream).is_some()
    });
    // Add the default lane, because queue state saved by early releases does not list its dead-letter lanes.
    dead_letter_records.iter_mut().for_each(|dead_letter_record| {
        dead_letter_record.end_cursor.advance(shard.origin, Partition(0), Offset::ZERO)
    });
    Ok(dead_letter_records)
}

/// Adds the dead letters of `page` to `state`. Returns the position of the next page, or `None` if no dead letters
/// remain.
async fn export_dead_letters(
    manager: &GroupManager,
    id: &GroupId,
    created_ms: u64,
    dead_letter_records: Vec<DeadLetterStreamState>,
    page: &v1::GroupStatePage,
    state: &mut v1::GroupState,
) -> Result<Option<v1::GroupStatePage>, ApiError> {
    let resume_lane = page.letter_lane.as_ref().map(Lane::try_from).transpose()?;
    let mut lanes = Vec::new();
    for dead_letter_record in &dead_letter_records {
        lanes.extend(dead_letter_record.end_cursor.lanes().map(|(lane, _)| (lane, dead_letter_record)));
    }
    lanes.sort_by_key(|(lane, _)| *lane);
    lanes.retain(|(lane, _)| Some(*lane) >= resume_lane);
    for (lane, dead_letter_record) in lanes {
        let redrive_offset = dead_letter_record.redrive_cursor.next(lane.origin, lane.partition);
        let from = if Some(lane) == resume_lane {
            redrive_offset.max(Offset(page.letter_offset))
        } else {
            redrive_offset
        };
        let (batches, _) =
            read_lane_in_region(manager.reads(), lane, from, DEAD_LETTER_BYTES_PER_PAGE).await?;
        let Some(next) = batches.last().map(LaneBatch::next_offset).filter(|next| *next > from) else {
            continue;
        };
        let _permit =
            manager.gateway().memory_budgets().batch_unpacking_memory.acquire(BATCH_BYTES as u64).await;
        let (id, dead_letter_record) = (id.clone(), dead_letter_record.clone());
        let decoded_jobs = tokio::task::spawn_blocking(move || {
            dead_letters_to_jobs(&id, created_ms, &dead_letter_record, (lane, from), batches)
        });
        state.jobs = decoded_jobs.await.map_err(|_| manager.not_ready_error())??;
        let (letter_lane, letter_offset) = (Some(lane.into()), next.0);
        return Ok(Some(v1::GroupStatePage { letter_lane, letter_offset, ..page.clone() }));
    }
    Ok(None)
}

/// Converts this queue's dead letters in `batches` to jobs. Other dead letters are skipped: the dead-letter stream may
/// also be used by other queues, or by a deleted queue of the same name.
fn dead_letters_to_jobs(
    id: &GroupId,
    created_ms: u64,
    dead_letter_record: &DeadLetterStreamState,
    (lane, from): (Lane, Offset),
    batches: Vec<LaneBatch>,
) -> Result<Vec<v1::StoredJob>, ApiError> {
    let mut jobs = Vec::new();
    for batch in batches {
        if batch.event_count == 0 || batch.is_marker_or_aborted() {
            continue;
        }
        let predates_queue = Hlc(batch.hlc).time().0 < created_ms;
        let base_offset = batch.base_offset;
        let records = decode_batch(clear_transactional_flag(batch.batch), &BatchLimits::FOR_STORED_BATCHES)
            .map_err(|error| damaged_batch_error(lane, base_offset, &error))?;
        for (offset, record) in (base_offset.0..).zip(records).filter(|(offset, _)| *offset >= from.0) {
            let position = EventPosition { lane, offset: Offset(offset) };
            let dead_letter = parse_dead_letter(&record.event.headers).and_then(|letter| {
                dead_letter_record.resolve_letter((id.stream, &id.name), position, predates_queue, letter)
            });
            jobs.extend(dead_letter.map(|dead_letter| v1::StoredJob {
                origin: Some(dead_letter.original_position.lane.origin.into()),
                partition: dead_letter.original_position.lane.partition.0,
                offset: dead_letter.original_position.offset.0,
                state: v1::stored_job::State::Dying.into(),
                tries: dead_letter.tries,
                key: key_hash(record.event.key.as_ref()).map(|key| key.get()),
                reason: dead_letter.failure_reason,
                again: true,
                letter_lane: Some(lane.into()),
                letter_offset: offset,
                ..v1::StoredJob::default()
            }));
        }
    }
    Ok(jobs)
}
