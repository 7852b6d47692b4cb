//! Decodes keys and values that carry a schema id, for filters and searches.

use std::cell::Cell;
use std::fmt;

use meridian_batch::BorrowedRecord;
use meridian_enforcement::{
    EventPart, KnownTenantSchemas, SCHEMA_ID_HEADERS, StreamSubject, UnresolvedSchema, describe_schema_id,
};
use meridian_schema::JsonVariants;
use meridian_schema::decoder::{Decoder, as_json};
use meridian_schema::framing::{Payload, SchemaId};
use meridian_types::{Offset, StreamId, Timestamp};
use meridian_wire::v1;

/// `None` if the payload carries no schema id.
pub type SchemaDecodeResult = Result<Option<JsonVariants>, DecodeFault>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub struct DecodeError {
    pub part: EventPart,
    pub fault: DecodeFault,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DecodeFault {
    UnknownSchema(SchemaId),
    AmbiguousSchema(SchemaId),
    RejectedBySchema(SchemaId),
    /// The payload is not text, and neither a schema id nor the user says what it is.
    Binary,
    RejectedByDecoder(Decoder),
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the {} ", self.part)?;
        match self.fault {
            DecodeFault::UnknownSchema(id) => {
                write!(f, "names {}, which is not registered", describe_schema_id(id))
            }
            DecodeFault::AmbiguousSchema(id) => {
                write!(f, "names {}, which differs between schema contexts", describe_schema_id(id))
            }
            DecodeFault::RejectedBySchema(id) => {
                write!(f, "cannot be decoded with {}", describe_schema_id(id))
            }
            DecodeFault::Binary => f.write_str("is binary and has no schema id"),
            DecodeFault::RejectedByDecoder(decoder) => write!(f, "is not {}", decoder.expected_input()),
        }
    }
}

/// Calls `inspect` with `event` in the form that filters and decoders read.
pub fn with_borrowed_record<T>(event: &v1::StoredEvent, inspect: impl FnOnce(&BorrowedRecord<'_>) -> T) -> T {
    let headers: Vec<_> =
        event.headers.iter().map(|header| (header.key.as_str(), header.value.as_deref())).collect();
    inspect(&BorrowedRecord {
        offset: Offset(event.offset),
        timestamp: Timestamp(event.timestamp_ms),
        key: event.key.as_deref(),
        value: event.value.as_deref(),
        headers: &headers,
    })
}

pub fn stored_part<'a>(record: &BorrowedRecord<'a>, part: EventPart) -> Option<&'a [u8]> {
    match part {
        EventPart::Key => record.key,
        EventPart::Value => record.value,
    }
}

/// Returns the key or value with its schema id, if it has one.
pub fn find_schema_payload<'a>(
    record: &BorrowedRecord<'a>,
    part: EventPart,
) -> Option<(SchemaId, Payload<'a>)> {
    let header = record.headers.iter().rfind(|header| header.0 == SCHEMA_ID_HEADERS[part as usize]);
    // Short binary data, such as an integer, can look like a truncated schema id.
    let payload = Payload::parse(stored_part(record, part)?, header.and_then(|header| header.1)).ok()?;
    // Ids start at 1. Small big-endian numbers look like id 0.
    let id = payload.schema_id.filter(|id| *id != SchemaId::Number(0))?;
    Some((id, payload))
}

/// Decodes keys and values like `SchemaService.DecodePayloads`, which needs the same permission as reading the stream.
/// It may compile schemas, so use it on a blocking thread.
pub struct SchemaDecoder<'a> {
    schemas: KnownTenantSchemas<'a>,
    /// The subjects of the keys and of the values.
    subjects: [StreamSubject; 2],
    has_unknown_schema: Cell<bool>,
}

impl<'a> SchemaDecoder<'a> {
    pub fn new(schemas: KnownTenantSchemas<'a>, stream: StreamId, stream_name: &str) -> Self {
        let contract = schemas.catalog_schemas.contract(stream).cloned().unwrap_or_default();
        let subjects = EventPart::BOTH.map(|part| part.subject(stream_name, &contract));
        Self { schemas, subjects, has_unknown_schema: Cell::new(false) }
    }

    /// Whether a payload has named a schema id that this node does not know, but may be about to receive.
    pub fn has_unknown_schema(&self) -> bool {
        self.has_unknown_schema.get()
    }

    /// # Errors
    /// The schema is unknown or ambiguous, or rejects the payload.
    pub fn decode(&self, record: &BorrowedRecord<'_>, part: EventPart) -> SchemaDecodeResult {
        let Some((id, payload)) = find_schema_payload(record, part) else { return Ok(None) };
        let subject = &self.subjects[part as usize];
        // Another context can have the id of a schema that this node has yet to receive.
        if !self.schemas.has_schema(subject, id) {
            self.has_unknown_schema.set(true);
        }
        let (store, stored) = self.schemas.resolve(subject, id, &payload).map_err(|error| match error {
            UnresolvedSchema::NotRegistered => DecodeFault::UnknownSchema(id),
            UnresolvedSchema::Ambiguous => DecodeFault::AmbiguousSchema(id),
        })?;
        let json = if stored.format == v1::SchemaFormat::Json {
            // Skip validation, so that events that violate their schema can match too.
            as_json(payload.body).map(|json| JsonVariants::from(json.to_owned()))
        } else {
            let schema = self.schemas.cache.compile(store, stored).ok();
            schema.and_then(|schema| schema.to_json_variants(&payload).ok())
        };
        json.map(Some).ok_or(DecodeFault::RejectedBySchema(id))
    }
}
