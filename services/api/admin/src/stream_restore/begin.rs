//! Implements `BeginStreamRestore`: stops a stream's publishes, and then checks that none was stored.

use meridian_metadata::catalog::StreamRow;
use meridian_wire::v1::RestorePhase;
use meridian_wire::{ApiError, Reason, v1};

use super::down_nodes::detect_down_nodes;
use super::lane_ends::settled_ends;
use super::phases::{current_restore, enter_phase, resolve_target};
use crate::admin::Admin;

const MAX_EARLIER_SOURCES: usize = 8;

pub(crate) async fn begin_restore(
    admin: &Admin,
    request: v1::BeginStreamRestoreRequest,
) -> Result<v1::BeginStreamRestoreResponse, ApiError> {
    let stream = resolve_target(admin, request.stream.as_ref()).await?;
    detect_down_nodes(admin).await;
    let source = flatten_chain(request.source.unwrap_or_default());
    let mut restore = current_restore(admin, stream.id).await?;
    if restore.phase() == RestorePhase::Unspecified {
        // The batches would reach the regions that the move excludes.
        if admin.catalog().state().moves().get(stream.id).is_some() {
            let message = format!(
                "cannot restore stream {} while it moves to other shards; wait for the move, or cancel it",
                stream.name
            );
            return Err(ApiError::new(Reason::CatalogRefused, message));
        }
        // This first check only spares a stream that is in use from the fence.
        check_nothing_published(admin, &stream, &source).await?;
        enter_phase(admin, &restore, RestorePhase::Fenced, Some(source.clone())).await?;
        restore = current_restore(admin, stream.id).await?;
    }
    if restore.phase() == RestorePhase::Fenced
        && let Err(error) = check_nothing_published(admin, &stream, &source).await
    {
        enter_phase(admin, &restore, RestorePhase::Unspecified, None).await?;
        return Err(error);
    }
    enter_phase(admin, &restore, RestorePhase::Placing, Some(source)).await?;
    Ok(v1::BeginStreamRestoreResponse {})
}

/// Removes the nesting of `earlier`, which would otherwise grow with each restore.
fn flatten_chain(mut source: v1::StreamSource) -> v1::StreamSource {
    for mut step in std::mem::take(&mut source.earlier) {
        let older = std::mem::take(&mut step.earlier);
        source.earlier.push(step);
        source.earlier.extend(older.into_iter().map(|step| v1::StreamSource { earlier: Vec::new(), ..step }));
    }
    source.earlier.truncate(MAX_EARLIER_SOURCES);
    source
}

async fn check_nothing_published(
    admin: &Admin,
    stream: &StreamRow,
    source: &v1::StreamSource,
) -> Result<(), ApiError> {
    let restored_before = admin.catalog().state().restores().restored_before(stream.id);
    let ends = Box::pin(settled_ends(admin, stream, source)).await?;
    let Some((lane, _)) = ends.lanes().find(|(_, end)| *end > restored_before) else { return Ok(()) };
    let message = format!(
        "cannot restore the offsets of stream {}: events were published to it in region {}; stop its publishers, \
         and restore into a new stream",
        stream.name,
        admin.catalog().state().origin_name(lane.origin)
    );
    Err(ApiError::new(Reason::CatalogRefused, message))
}
