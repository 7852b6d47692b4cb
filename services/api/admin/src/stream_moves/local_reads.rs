//! Reads this node's replicas for the nodes that copy or verify a lane.

use meridian_mirror::join_frames;
use meridian_reads::local_replicas::run_blocking;
use meridian_reads::stale_values::is_lane_stale;
use meridian_storage::Frame;
use meridian_storage::partition_barrier::BarrierRowKind;
use meridian_types::checksum::crc32c;
use meridian_types::{Lane, NodeId, Offset, ProducerId};
use meridian_wire::v1::copy_step::Action;
use meridian_wire::{ApiError, v1};

use super::layout::{LaneRoute, MoveLayout, blocked};
use super::step_io::{local_leader, row_to_wire, step_result};
use crate::admin::Admin;

pub(super) const PAGE_BYTES: usize = 512 * 1024;
const ROWS_PER_PAGE: usize = 4096;

/// Runs a step that only reads, on this node or another.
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
        Some(Action::ReadFrames(range)) => read_frames(admin, layout.route(range)?, range.from).await,
        Some(Action::ReadChecksums(range)) => {
            read_checksums(admin, layout.route(range)?.target, range.from).await
        }
        Some(Action::ReadProducers(range)) => {
            read_producers(admin, layout.route(range)?, range.from, &step.page).await
        }
        Some(Action::ReadRetryRows(range)) => read_retry_rows(admin, layout.route(range)?, &step.page).await,
        _ => Err(blocked("the step has an unknown action")),
    }
}

/// Returns a page of a stored lane, and a result with the lane's end.
async fn read_page(admin: &Admin, stored: Lane, from: u64) -> Result<(Vec<Frame>, v1::CopyResult), ApiError> {
    let reader = admin.shard_host().reader().stored();
    run_blocking(move || {
        // The end is read first, so that a missing frame before it was deleted, and is not merely late.
        let mut result = v1::CopyResult::default();
        if let Some(state) = reader.lane_state(stored)? {
            (result.lane_end, result.last_hlc) = (state.end_offset.0, state.last_hlc.0);
            result.trailing_hole = state.trailing_hole_len;
        }
        Ok((reader.frames_to_copy(stored, Offset(from), PAGE_BYTES)?, result))
    })
    .await
}

async fn read_frames(admin: &Admin, route: LaneRoute, from: u64) -> Result<v1::CopyResult, ApiError> {
    if is_lane_stale(admin.reads(), route.lane).await? {
        return Err(blocked(format!(
            "log compaction has not removed the deleted keys of lane {} yet",
            route.lane
        )));
    }
    let (frames, result) = read_page(admin, route.source, from).await?;
    // A replica that is being removed lacks frames that its region still has.
    local_leader(admin, route.source_shard)?;
    Ok(v1::CopyResult { frames: join_frames(&frames), frame_count: frames.len() as u32, ..result })
}

pub(super) async fn read_checksums(
    admin: &Admin,
    stored: Lane,
    from: u64,
) -> Result<v1::CopyResult, ApiError> {
    let (frames, result) = read_page(admin, stored, from).await?;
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

async fn read_retry_rows(admin: &Admin, route: LaneRoute, page: &[u8]) -> Result<v1::CopyResult, ApiError> {
    let (reader, after) = (admin.shard_host().reader(), (!page.is_empty()).then(|| page.to_vec()));
    let prefix = BarrierRowKind::Retry.key(route.lane.stream, route.lane.partition.0);
    let rows =
        run_blocking(move || reader.state_rows(route.source_shard, &prefix, after.as_deref(), ROWS_PER_PAGE))
            .await?;
    local_leader(admin, route.source_shard)?;
    let next_page = rows.get(ROWS_PER_PAGE - 1).map(|last| last.key.clone()).unwrap_or_default();
    Ok(v1::CopyResult { rows: rows.into_iter().map(row_to_wire).collect(), next_page, ..Default::default() })
}
