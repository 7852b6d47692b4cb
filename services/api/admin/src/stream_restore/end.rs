//! Implements `EndStreamRestore`: opens a stream once its lanes are complete and mirrored.

use meridian_gateway::cursors::parse_stream_cursor;
use meridian_gateway::publish::saved_order::check_restored_order;
use meridian_metadata::catalog::{CatalogChange, StreamRow};
use meridian_types::Cursor;
use meridian_wire::v1::RestorePhase;
use meridian_wire::{ApiError, Reason, v1};

use super::down_nodes::detect_down_nodes;
use super::lane_ends::settled_ends;
use super::mirrors::wait_until_mirrored;
use super::phases::{current_restore, resolve_target};
use crate::admin::Admin;
use crate::streams::retention::MAX_LANES_PER_TRIM_COMMAND;

pub(crate) async fn end_restore(
    admin: &Admin,
    request: v1::EndStreamRestoreRequest,
) -> Result<v1::EndStreamRestoreResponse, ApiError> {
    let stream = resolve_target(admin, request.stream.as_ref()).await?;
    detect_down_nodes(admin).await;
    let restore = current_restore(admin, stream.id).await?;
    let Some(source) = restore.source.as_ref().filter(|_| restore.phase() != RestorePhase::Fenced) else {
        let message = format!("stream {} is not being restored; call BeginStreamRestore first", stream.name);
        return Err(ApiError::new(Reason::CatalogRefused, message));
    };
    // The row may have been read before this node applied the partition history.
    let stream = admin.catalog().state().stream(stream.id).cloned().unwrap_or(stream);
    let ends = parse_stream_cursor(&admin.catalog().state(), &stream, &request.ends)?;
    let stored = Box::pin(settled_ends(admin, &stream, source)).await?;
    if restore.phase() == RestorePhase::Unspecified && stored.has_reached(&ends) {
        return Ok(v1::EndStreamRestoreResponse {});
    }
    check_ends(&stream, &stored, &ends)?;
    Box::pin(wait_until_mirrored(admin, &stream, &ends)).await?;
    let command = Box::new(v1::CatalogRestoreStream {
        stream_id: stream.id.0,
        phase: RestorePhase::Unspecified.into(),
        expected_revision: restore.revision,
        source: None,
        ends: if stream.past_partition_counts.is_empty() { Vec::new() } else { ends.to_bytes() }.into(),
        order: Box::pin(check_restored_order(admin.gateway(), &stream, &ends, request.order)).await?,
    });
    if !request.starts.is_empty() {
        let starts = parse_stream_cursor(&admin.catalog().state(), &stream, &request.starts)?;
        Box::pin(trim_deleted_history(admin, &starts, &ends)).await?;
    }
    Box::pin(admin.gateway().commit_change(CatalogChange::RestoreStream(command))).await?;
    Ok(v1::EndStreamRestoreResponse {})
}

/// `TrimStream` cannot do this for a home stream, whose lanes are not in its order until the restore ends.
async fn trim_deleted_history(admin: &Admin, starts: &Cursor, ends: &Cursor) -> Result<(), ApiError> {
    let lanes: Vec<_> = starts.lanes().collect();
    for chunk in lanes.chunks(MAX_LANES_PER_TRIM_COMMAND) {
        let mut cursor = Cursor::start(starts.stream);
        for &(lane, start) in chunk {
            cursor.set(lane.origin, lane.partition, start.min(ends.next(lane.origin, lane.partition)));
        }
        admin.gateway().propose_change(CatalogChange::TrimStream(cursor)).await?;
    }
    Ok(())
}

fn check_ends(stream: &StreamRow, stored: &Cursor, expected: &Cursor) -> Result<(), ApiError> {
    for (lane, _) in stored.lanes().chain(expected.lanes()) {
        let [stored, expected] = [stored, expected].map(|ends| ends.next(lane.origin, lane.partition));
        if stored != expected {
            let remedy =
                if stored < expected { "restore it again" } else { "delete it, and restore it again" };
            let message = format!(
                "stream {} differs from its backup: lane {lane} ends at offset {stored}, not {expected}; {remedy}",
                stream.name
            );
            return Err(ApiError::new(Reason::CatalogRefused, message));
        }
    }
    Ok(())
}
