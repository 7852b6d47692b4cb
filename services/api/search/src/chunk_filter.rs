//! Filters a chunk of subscription responses down to the events that match a search. This is CPU work, and performs no
//! I/O.

use bytes::Bytes;
use meridian_enforcement::KnownTenantSchemas;
use meridian_filter::{MAX_COST_PER_EVENT, SchemaDecoder, with_borrowed_record};
use meridian_gateway::subscribe::response_decoder::decode_messages;
use meridian_metadata::catalog::StreamRow;
use meridian_types::{Cursor, Lane, Offset};
use meridian_wire::v1::subscribe_response::Response;
use meridian_wire::{ApiError, Reason, v1};

use crate::matcher::EventMatcher;
use crate::scan::ScanUpdate;

/// The cost of evaluating a filter after which a search lets other searches use its thread.
const MAX_COST_PER_TURN: u64 = MAX_COST_PER_EVENT;

/// The indexes of a response in a chunk, and of an event in that response.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ChunkPosition {
    response: usize,
    event: usize,
}

pub(crate) struct FilteredChunk {
    pub scan_updates: Vec<ScanUpdate>,
    /// Whether an event in the chunk names a schema id that this node does not know.
    pub has_unknown_schema: bool,
    /// The position to continue from, if the filter was too expensive to finish the chunk.
    pub resume_at: Option<ChunkPosition>,
}

/// # Errors
/// Fails if the chunk is malformed.
pub(crate) fn filter_chunk(
    chunk: Bytes,
    start: ChunkPosition,
    matcher: &EventMatcher,
    schemas: KnownTenantSchemas<'_>,
    stream: &StreamRow,
) -> Result<FilteredChunk, ApiError> {
    let decoder = SchemaDecoder::new(schemas, stream.id, stream.name.as_str());
    let (mut scan_updates, mut cost, mut resume_at) = (Vec::new(), 0, None);
    for (response_index, response) in decode_chunk(chunk)?.into_iter().enumerate().skip(start.response) {
        match response {
            Response::Events(mut events) => {
                let lane = parse_lane(events.lane.as_ref())?;
                let (mut undecodable, mut next) = (Vec::new(), Offset::ZERO);
                let first_index = if response_index == start.response { start.event } else { 0 };
                for (index, event) in
                    std::mem::take(&mut events.events).into_iter().enumerate().skip(first_index)
                {
                    if cost >= MAX_COST_PER_TURN {
                        resume_at = Some(ChunkPosition { response: response_index, event: index });
                        break;
                    }
                    let decode = |part| with_borrowed_record(&event, |record| decoder.decode(record, part));
                    let evaluation = matcher.evaluate(&event, lane.partition, decode);
                    (cost, next) = (cost + evaluation.cost, Offset(event.offset + 1));
                    match evaluation.result {
                        Ok(true) => events.events.push(event),
                        Ok(false) => {}
                        Err(error) => undecodable.push((Offset(event.offset), error)),
                    }
                }
                events.credit_bytes = 0;
                scan_updates.extend([
                    ScanUpdate::Matches(lane, events, undecodable),
                    ScanUpdate::ScannedUpTo(lane, next),
                ]);
                if resume_at.is_some() {
                    break;
                }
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
            Response::Started(_) | Response::Batch(_) | Response::FilterFailure(_) => {
                return Err(invalid_response_error());
            }
        }
    }
    Ok(FilteredChunk { scan_updates, has_unknown_schema: decoder.has_unknown_schema(), resume_at })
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
