//! Decodes clients' cursors. A restored stream also accepts the cursors of the stream that was backed up.

use meridian_metadata::catalog::{Catalog, StreamRow};
use meridian_types::{Cursor, Lane, Offset};
use meridian_wire::v1::subscribe_start::From as StartPosition;
use meridian_wire::{ApiError, Reason, v1};

use crate::gateway::Gateway;

/// Decodes a request's cursor into a cursor of the stream `row`.
///
/// # Errors
/// BAD_CURSOR if it is malformed, or belongs to an unrelated stream.
pub fn parse_stream_cursor(catalog: &Catalog, row: &StreamRow, bytes: &[u8]) -> Result<Cursor, ApiError> {
    let cursor =
        Cursor::from_bytes(bytes).map_err(|error| ApiError::new(Reason::BadCursor, error.to_string()))?;
    if cursor.stream == row.id {
        return Ok(cursor);
    }
    catalog.restores().translate_cursor(&cursor, row.id, row.settings.partitions).ok_or_else(|| {
        let message = format!(
            "the cursor belongs to another stream: the cursor has stream id {}, but stream {} has id {}",
            cursor.stream, row.name, row.id
        );
        ApiError::new(Reason::BadCursor, message)
    })
}

/// Rejects a position in an era that a restored stream has not reached, which would skip all new events. A cursor of the
/// source has one only if both streams have the same id, so that it is not translated.
pub(crate) async fn check_cursor_eras(gateway: &Gateway, cursor: &Cursor) -> Result<(), ApiError> {
    let find = || position_in_unknown_era(&gateway.catalog().state(), cursor);
    let Some((lane, next)) = find() else { return Ok(()) };
    // This node may not have learnt of a shard restore yet.
    if Box::pin(gateway.catalog().read_barrier_failing_on_outage()).await.is_err() {
        return Err(ApiError::new(
            Reason::NotReady,
            "cannot check the cursor: the catalog is unreachable; try again",
        ));
    }
    if find().is_none() {
        return Ok(());
    }
    let message = format!(
        "offset {next} of lane {lane} is from another copy of this restored stream; resume from an earlier cursor or a time"
    );
    Err(ApiError::new(Reason::BadCursor, message))
}

fn position_in_unknown_era(catalog: &Catalog, cursor: &Cursor) -> Option<(Lane, Offset)> {
    catalog.restores().source(cursor.stream)?;
    cursor.lanes().find(|&(lane, next)| {
        next.era() > catalog.era_of(lane)
            && catalog.shard_of(lane).is_some()
            && !catalog.origin_has_ended(lane.origin)
    })
}

/// Rewrites a subscription that starts at a cursor of its stream's source. Returns `None` if it is left unchanged.
///
/// A client that names the stream's id builds its own cursors. It must opt in, or it would mix the lanes of both streams.
pub(crate) fn translate_start(gateway: &Gateway, start: &mut v1::SubscribeStart) -> Option<()> {
    let Some(StartPosition::Cursor(bytes)) = &mut start.from else { return None };
    let (principal, name) = gateway.authorize_stream(start.stream.as_ref()).ok()?;
    let catalog = gateway.catalog().state();
    let row = catalog.stream_by_name(principal.tenant, &name)?;
    catalog.restores().source(row.id)?;
    let cursor = Cursor::from_bytes(bytes).ok().filter(|cursor| cursor.stream != row.id)?;
    let is_accepted =
        start.stream_id == 0 || (start.accepts_translated_cursor && start.stream_id == cursor.stream.0);
    if !is_accepted || start.deleted || start.assigned_stream_partitions > 0 {
        return None;
    }
    *bytes = catalog.restores().translate_cursor(&cursor, row.id, row.settings.partitions)?.to_bytes().into();
    start.stream_id = row.id.0;
    Some(())
}
