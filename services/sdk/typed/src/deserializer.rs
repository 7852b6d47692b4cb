//! Decodes event values into Rust types. Each value is decoded with the schema that it was written with, and schemas
//! are cached.

use std::collections::HashMap;
use std::sync::Arc;

use meridian_schema::framing::{Payload, SchemaId, VALUE_SCHEMA_ID_HEADER};
use meridian_schema::{Format, Violation};
use meridian_sdk::{Admin, Client, ConsumedEvent, SdkError, v1};
use parking_lot::Mutex;
use uuid::Uuid;

use crate::error::DecodeError;
use crate::schema::{ParsedSchema, ValueSchema, format_of};

const SCHEMA_NOT_FOUND_CODE: u32 = 40403;
/// The cache is emptied when it holds this many schemas.
const MAX_CACHED_SCHEMAS: usize = 1000;

/// The schema with which an event was written, or the reason why no event with that schema can be decoded.
type WriterSchema = Result<Arc<ParsedSchema>, String>;

/// Turns events into values. It fetches each writer's schema once, and can be shared between tasks.
pub struct Deserializer<T> {
    admin: Admin,
    /// The subject whose schema context is used to look up schema ids.
    subject: String,
    format: Format,
    protobuf_message_name: Option<String>,
    decode: fn(&[u8]) -> Result<T, String>,
    writer_schemas: Mutex<HashMap<SchemaId, WriterSchema>>,
}

impl<T> Deserializer<T> {
    /// Creates a deserializer for a stream. It does not contact the cluster until it needs a schema.
    pub fn new(client: &Client, stream: &str, schema: &ValueSchema<T>) -> Self {
        Self {
            admin: client.admin(),
            subject: schema.subject_for(stream),
            format: format_of(&schema.definition),
            protobuf_message_name: schema.protobuf_message_name.clone(),
            decode: schema.decode,
            writer_schemas: Mutex::default(),
        }
    }

    /// Decodes an event's value, which is `None` for a tombstone. The inner result fails if the event is invalid.
    ///
    /// # Errors
    /// [`SdkError`] if the writer's schema could not be fetched. The event may be valid, so try it again.
    pub async fn value(&self, event: &ConsumedEvent) -> Result<Result<Option<T>, DecodeError>, SdkError> {
        let Some(data) = &event.value else { return Ok(Ok(None)) };
        let header = event.headers.iter().rfind(|header| header.key == VALUE_SCHEMA_ID_HEADER);
        let value = match Payload::parse(data, header.and_then(|header| header.value.as_deref())) {
            Ok(payload) => match payload.schema_id {
                Some(id) => {
                    self.writer_schema(id).await?.and_then(|writer| self.decode_payload(&writer, &payload))
                }
                None if self.format == Format::Json => (self.decode)(payload.body),
                None => Err("expected the value to start with a schema id".to_owned()),
            },
            Err(violation) => Err(violation.reason),
        };
        Ok(value.map(Some).map_err(|reason| DecodeError { lane: event.lane, offset: event.offset, reason }))
    }

    fn decode_payload(&self, writer: &ParsedSchema, payload: &Payload<'_>) -> Result<T, String> {
        let describe = |violation: Violation| violation.to_string();
        let Some(message) = &self.protobuf_message_name else {
            return (self.decode)(writer.schema.to_json(payload).map_err(describe)?.as_bytes());
        };
        let (indexes, body) = payload.protobuf_indexes_and_body().map_err(describe)?;
        let (expected, _) =
            Payload::without_id(&writer.message_prefix).protobuf_indexes_and_body().map_err(describe)?;
        if indexes != expected {
            return Err(format!(
                "expected the message {message}, but the value is another message of its schema"
            ));
        }
        (self.decode)(body)
    }

    /// Returns the schema with this id, from the cache or the registry. An unknown id is not cached, because it may be
    /// registered later.
    async fn writer_schema(&self, id: SchemaId) -> Result<WriterSchema, SdkError> {
        if let Some(cached) = self.writer_schemas.lock().get(&id) {
            return Ok(cached.clone());
        }
        let mut request = v1::GetSchemaRequest { subject: self.subject.clone(), ..Default::default() };
        match id {
            SchemaId::Number(number) => request.id = number,
            SchemaId::Guid(guid) => request.guid = Uuid::from_bytes(guid).to_string(),
        }
        let response = match Box::pin(self.admin.get_schema(request)).await {
            Err(error) if error.registry_code() == Some(SCHEMA_NOT_FOUND_CODE) => {
                return Ok(Err(error.to_string()));
            }
            result => result?,
        };
        let writer =
            ParsedSchema::new(response, self.format, self.protobuf_message_name.as_deref()).map(Arc::new);
        let mut writers = self.writer_schemas.lock();
        if writers.len() >= MAX_CACHED_SCHEMAS {
            writers.clear();
        }
        writers.insert(id, writer.clone());
        Ok(writer)
    }
}
