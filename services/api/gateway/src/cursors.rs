//! Decodes clients' cursors. A restored stream also accepts the cursors of the stream that was backed up.

use meridian_metadata::catalog::{Catalog, StreamRow};
use meridian_types::Cursor;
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
