//! Reads this node's replicas for the nodes that copy or verify a lane.

use meridian_mirror::join_frames;
use meridian_reads::local_replicas::run_blocking;
use meridian_reads::stale_values::is_lane_stale;
use meridian_shard::lane_keys;
use meridian_storage::Frame;
use meridian_storage::index::key_page::KeyPage;
use meridian_storage::partition_barrier::BarrierRowKind;
use meridian_types::checksum::crc32c;
use meridian_types::{Lane, NodeId, Offset, ProducerId};
use meridian_wire::v1::copy_step::Action;
use meridian_wire::{ApiError, v1};
use tokio::time::{Instant, timeout_at};

use super::layout::{LaneRoute, MoveLayout, blocked};
use super::local_survey::survey_led_shards;
use super::step_io::{STEP_DURATION, local_leader, row_to_wire, step_result};
use super::tier_reads::read_tiered_frames;
use crate::admin::Admin;

pub(super) const PAGE_BYTES: usize = 512 * 1024;
const ROWS_PER_PAGE: usize = 4096;

/// Runs a step that calls no further node, on this node or another.
pub(super) async fn read_from(
    admin: &Admin,
    layout: &MoveLayout,
    node: NodeId,
    step: v1::CopyStep,
) -> Result<v1::CopyResult, ApiError> {
    match node == admin.local_node().node {
        true => Box::pin(read_locally(admin, layout, &step)).await,
        false => step_result(node, Box::pin(admin.reads().peers().copy_stream(node, step)).await),
    }
}

pub(super) async fn read_locally(
    admin: &Admin,
    layout: &MoveLayout,
    step: &v1::CopyStep,
) -> Result<v1::CopyResult, ApiError> {
    match &step.action {
        Some(Action::ReadFrames(range)) => read_frames(admin, layout, range).await,
        Some(Action::ReadChecksums(range)) => read_copy_checksums(admin, layout, range).await,
        Some(Action::ReadTieredFrames(range)) => Box::pin(read_tiered_frames(admin, layout, range)).await,
        Some(Action::Survey(_)) => Box::pin(survey_led_shards(admin, layout, step.includes_state)).await,
        Some(Action::ReadProducers(range)) => {
            read_producers(admin, layout.route(range)?, range.from, &step.page).await
        }
        Some(Action::ReadRetryRows(range)) => read_retry_rows(admin, layout.route(range)?, &step.page).await,
        Some(Action::ReadKeyPages(range)) => read_key_pages(admin, layout.route(range)?, range).await,
        _ => Err(blocked("the step has an unknown action")),
    }
}

/// Returns a page of a stored lane, and a result with the lane's end. Yields to publishes, unless they wait for the switch.
async fn read_page(
    admin: &Admin,
    layout: &MoveLayout,
    stored: Lane,
    from: u64,
) -> Result<(Vec<Frame>, v1::CopyResult), ApiError> {
    let (reader, started_at) = (admin.shard_host().reader().stored(), std::time::Instant::now());
    let (frames, result) = run_blocking(move || {
        // The end is read first, so that a missing frame before it was deleted, and is not merely late.
        let mut result = v1::CopyResult::default();
        if let Some(state) = reader.lane_state(stored)? {
            (result.lane_end, result.last_hlc) = (state.end_offset.0, state.last_hlc.0);
            result.trailing_hole = state.trailing_hole_len;
        }
        Ok((reader.frames_to_copy(stored, Offset(from), PAGE_BYTES)?, result))
    })
    .await?;
    if layout.switch_revision.is_none() {
        let bytes = frames.iter().map(Frame::encoded_len).sum();
        admin.shard_host().reader().yield_after_read(bytes, started_at).await;
    }
    Ok((frames, result))
}

async fn read_frames(
    admin: &Admin,
    layout: &MoveLayout,
    range: &v1::CopyLane,
) -> Result<v1::CopyResult, ApiError> {
    let route = layout.route(range)?;
    if is_lane_stale(admin.reads(), route.lane).await? {
        return Err(blocked(format!(
            "log compaction has not removed the deleted keys of lane {} yet",
            route.lane
        )));
    }
    let (frames, result) = read_page(admin, layout, route.source, range.from).await?;
    // A replica that is being removed lacks frames that its region still has.
    local_leader(admin, route.source_shard)?;
    Ok(v1::CopyResult { frames: join_frames(&frames), frame_count: frames.len() as u32, ..result })
}

/// Has no checksums if the copy does not reach the end of the range in time.
async fn read_copy_checksums(
    admin: &Admin,
    layout: &MoveLayout,
    range: &v1::CopyLane,
) -> Result<v1::CopyResult, ApiError> {
    let route = layout.route(range)?;
    let (mut progress, deadline) =
        (local_leader(admin, route.target_shard)?.watch_progress(), Instant::now() + STEP_DURATION);
    loop {
        let reader = admin.shard_host().reader().stored();
        let lane_end = run_blocking(move || reader.lane_state(route.target))
            .await?
            .map_or(0, |state| state.end_offset.0);
        if lane_end >= range.end {
            let result = read_checksums(admin, layout, route.target, range.from).await?;
            return local_leader(admin, route.target_shard).map(|_| result);
        }
        if Instant::now() >= deadline || !matches!(timeout_at(deadline, progress.changed()).await, Ok(Ok(())))
        {
            return Ok(v1::CopyResult { lane_end, ..Default::default() });
        }
    }
}

pub(super) async fn read_checksums(
    admin: &Admin,
    layout: &MoveLayout,
    stored: Lane,
    from: u64,
) -> Result<v1::CopyResult, ApiError> {
    let (frames, result) = read_page(admin, layout, stored, from).await?;
    let checksums = frames.iter().map(|Frame { header, payload }| v1::CopyChecksum {
        previous_end: header.previous_end().0,
        offset: header.base_offset.0,
        next_offset: header.next_offset().0,
        hlc: header.event_hlc().0,
        crc: crc32c(payload),
    });
    Ok(v1::CopyResult { checksums: checksums.collect(), ..result })
}

async fn read_producers(
    admin: &Admin,
    route: LaneRoute,
    from: u64,
    page: &[u8],
) -> Result<v1::CopyResult, ApiError> {
    let (reader, first) =
        (admin.shard_host().reader().stored(), ProducerId(page.try_into().map_or(0, i64::from_be_bytes)));
    let mut producers =
        run_blocking(move || reader.list_producers(route.source, first, ROWS_PER_PAGE + 1)).await?;
    local_leader(admin, route.source_shard)?;
    let next_page =
        producers.get(ROWS_PER_PAGE).map(|(id, _)| id.0.to_be_bytes().to_vec()).unwrap_or_default();
    producers.truncate(ROWS_PER_PAGE);
    producers.retain(|(_, state)| state.batches.last().is_none_or(|last| last.base_offset.0 >= from));
    let rows = producers.into_iter().map(|(id, state)| row_to_wire(state.into_copied_row(route.target, id)));
    Ok(v1::CopyResult { rows: rows.collect(), next_page: next_page.into(), ..Default::default() })
}

async fn read_key_pages(
    admin: &Admin,
    route: LaneRoute,
    range: &v1::CopyLane,
) -> Result<v1::CopyResult, ApiError> {
    let (reader, end, mut last_number) =
        (admin.shard_host().reader(), Offset(range.end), range.last_key_page);
    let rows = run_blocking(move || {
        let (keys, mut rows, mut bytes) =
            (lane_keys(&reader, route.source_shard, route.source), Vec::new(), 0);
        // A page whose batch is not copied can still become a claim.
        while bytes < PAGE_BYTES
            && let Some(stored) = keys.page_after(last_number)?.filter(|stored| !stored.page.is_past(end))
        {
            last_number = stored.page.number;
            let row = KeyPage { lane: route.target, is_copy: true, ..stored.page }.to_row();
            bytes += row.encoded_len();
            rows.push(row_to_wire(row));
        }
        Ok(rows)
    })
    .await?;
    local_leader(admin, route.source_shard)?;
    Ok(v1::CopyResult { rows, ..Default::default() })
}

async fn read_retry_rows(admin: &Admin, route: LaneRoute, page: &[u8]) -> Result<v1::CopyResult, ApiError> {
    let (reader, after) = (admin.shard_host().reader(), (!page.is_empty()).then(|| page.to_vec()));
    // The keys name no origin, so those of an adopted lane have its stored partition.
    let [prefix, target_prefix] = [route.source, route.target].map(|stored| {
        let partition =
            if stored.origin == route.lane.origin { route.lane.partition } else { stored.partition };
        BarrierRowKind::Retry.key(stored.stream, partition.0)
    });
    let rows =
        run_blocking(move || reader.state_rows(route.source_shard, &prefix, after.as_deref(), ROWS_PER_PAGE))
            .await?;
    local_leader(admin, route.source_shard)?;
    let next_page = rows.get(ROWS_PER_PAGE - 1).map(|last| last.key.clone()).unwrap_or_default();
    let rows = rows.into_iter().map(|row| v1::CopyRow {
        key: [&target_prefix[..], &row.key[target_prefix.len()..]].concat().into(),
        value: row.value,
    });
    Ok(v1::CopyResult { rows: rows.collect(), next_page, ..Default::default() })
}
