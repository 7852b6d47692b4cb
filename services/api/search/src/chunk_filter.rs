//! Filters a chunk of subscription responses down to the events that match a search. This is CPU work, and performs no
//! I/O.

use std::cell::Cell;

use bytes::Bytes;
use meridian_enforcement::{EventPart, KnownTenantSchemas};
use meridian_gateway::subscribe::response_decoder::decode_messages;
use meridian_schema::framing::{KEY_SCHEMA_ID_HEADER, Payload, VALUE_SCHEMA_ID_HEADER};
use meridian_schema_store::DEFAULT_CONTEXT;
use meridian_types::{Cursor, Lane, Offset, StreamId};
use meridian_wire::v1::subscribe_response::Response;
use meridian_wire::{ApiError, Reason, v1};

use crate::matcher::EventMatcher;
use crate::scan::ScanUpdate;

pub(crate) struct FilteredChunk {
    pub scan_updates: Vec<ScanUpdate>,
    /// Whether an event in the chunk names a schema id that this node does not know.
    pub has_unknown_schema: bool,
}

/// # Errors
/// Fails if the chunk is malformed.
pub(crate) fn filter_chunk(
    chunk: Bytes,
    matcher: &EventMatcher,
    schemas: KnownTenantSchemas<'_>,
    stream: StreamId,
) -> Result<FilteredChunk, ApiError> {
    let decoder = PayloadDecoder { schemas, stream, has_unknown_schema: Cell::new(false) };
    let mut scan_updates = Vec::new();
    for response in decode_chunk(chunk)? {
        match response {
            Response::Events(mut events) => {
                let lane = parse_lane(events.lane.as_ref())?;
                let next = Offset(events.events.last().map_or(0, |event| event.offset + 1));
                events.events.retain(|event| matcher.matches(event, |part| decoder.to_json(event, part)));
                events.credit_bytes = 0;
                scan_updates.extend([ScanUpdate::Matches(lane, events), ScanUpdate::ScannedUpTo(lane, next)]);
            }
            Response::Skipped(skipped) => {
                scan_updates
                    .push(ScanUpdate::ScannedUpTo(parse_lane(skipped.lane.as_ref())?, Offset(skipped.next)));
            }
            Response::Gap(gap) => scan_updates.push(ScanUpdate::Gap(parse_lane(gap.lane.as_ref())?, gap)),
            Response::Mark(mark) => {
                let cursor = parse_cursor(&mark.cursor)?;
                scan_updates.extend(cursor.lanes().map(|(lane, next)| ScanUpdate::ScannedUpTo(lane, next)));
            }
            Response::Started(_) | Response::Batch(_) => return Err(invalid_response_error()),
        }
    }
    Ok(FilteredChunk { scan_updates, has_unknown_schema: decoder.has_unknown_schema.get() })
}

/// Returns the position at which a subscription starts, given its first chunk.
///
/// # Errors
/// Fails if the chunk is malformed.
pub(crate) fn start_cursor(first_chunk: Bytes) -> Result<Cursor, ApiError> {
    match decode_chunk(first_chunk)?.as_slice() {
        [Response::Started(started)] => parse_cursor(&started.cursor),
        _ => Err(invalid_response_error()),
    }
}

fn decode_chunk(chunk: Bytes) -> Result<Vec<Response>, ApiError> {
    Ok(decode_messages(chunk)?.into_iter().filter_map(|message| message.response).collect())
}

fn parse_lane(lane: Option<&v1::Lane>) -> Result<Lane, ApiError> {
    lane.and_then(|lane| Lane::try_from(lane).ok()).ok_or_else(invalid_response_error)
}

fn parse_cursor(bytes: &[u8]) -> Result<Cursor, ApiError> {
    Cursor::from_bytes(bytes).map_err(|_| invalid_response_error())
}

fn invalid_response_error() -> ApiError {
    ApiError::new(
        Reason::Internal,
        "internal error: a search received an invalid response while reading its stream",
    )
}

/// Decodes keys and values like `SchemaService.DecodePayloads`, which needs the same permission as a search.
struct PayloadDecoder<'a> {
    schemas: KnownTenantSchemas<'a>,
    stream: StreamId,
    has_unknown_schema: Cell<bool>,
}

impl PayloadDecoder<'_> {
    /// Decodes an event's key or value to JSON. Returns `None` if it has no registered schema, or cannot be decoded
    /// with that schema.
    fn to_json(&self, event: &v1::StoredEvent, part: EventPart) -> Option<String> {
        let (data, header_name) = match part {
            EventPart::Key => (event.key.as_deref()?, KEY_SCHEMA_ID_HEADER),
            EventPart::Value => (event.value.as_deref()?, VALUE_SCHEMA_ID_HEADER),
        };
        let header = event.headers.iter().rfind(|header| header.key == header_name);
        let payload = Payload::parse(data, header.and_then(|header| header.value.as_deref())).ok()?;
        let id = payload.schema_id?;
        let context = self
            .schemas
            .catalog_schemas
            .contract(self.stream)
            .map_or(DEFAULT_CONTEXT, |contract| part.schema_context(contract));
        let Some((store, stored)) = self.schemas.find_by_id(context, id).next() else {
            self.has_unknown_schema.set(true);
            return None;
        };
        if stored.format == v1::SchemaFormat::Json {
            // Skip validation, so that a search also finds the events that violate their schema.
            return str::from_utf8(payload.body).ok().map(str::to_owned);
        }
        self.schemas.cache.compile(store, stored).ok()?.to_json(&payload).ok()
    }
}
