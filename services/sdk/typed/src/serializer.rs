//! Encodes Rust values as event payloads that carry a schema id. Looks up or registers the schema to get that id.

use meridian_schema::Format;
use meridian_schema::framing::{Payload, prepend_schema_id};
use meridian_sdk::{Admin, Client, Event, SdkError, v1};

use crate::error::TypedError;
use crate::schema::{ParsedSchema, ValueSchema, format_of};

/// The registry's error codes for "subject not found" and "schema not found in the subject".
const SCHEMA_NOT_REGISTERED_CODES: [u32; 2] = [40401, 40403];

/// Turns values into events. It contacts the registry only when it is created.
pub struct Serializer<T> {
    subject: String,
    schema_id: u32,
    parsed_schema: ParsedSchema,
    encode: fn(&T) -> Result<Vec<u8>, String>,
}

impl<T> Serializer<T> {
    /// Looks up the schema, and registers it if necessary.
    ///
    /// # Errors
    /// [`TypedError::Registry`] if the schema is invalid or incompatible, or the registry is unreachable.
    /// [`TypedError::Schema`] if the schema lacks the Protobuf message; the schema is then still registered.
    pub async fn new(client: &Client, stream: &str, schema: &ValueSchema<T>) -> Result<Self, TypedError> {
        let (admin, subject) = (client.admin(), schema.subject_for(stream));
        let id = Box::pin(find_or_register_schema(&admin, &subject, schema)).await?;
        let request = v1::GetSchemaRequest { id, subject: subject.clone(), ..Default::default() };
        let response = Box::pin(admin.get_schema(request)).await?;
        match ParsedSchema::new(
            response,
            format_of(&schema.definition),
            schema.protobuf_message_name.as_deref(),
        ) {
            Ok(parsed_schema) => Ok(Self { subject, schema_id: id, parsed_schema, encode: schema.encode }),
            Err(reason) => Err(TypedError::Schema { subject, reason }),
        }
    }

    /// Returns the schema's id.
    pub fn schema_id(&self) -> u32 {
        self.schema_id
    }

    /// Returns an event with `value` and no key.
    ///
    /// # Errors
    /// [`TypedError::Encode`] if the value does not match the schema.
    pub fn event(&self, value: &T) -> Result<Event, TypedError> {
        match self.encode_body(value) {
            Ok(body) => Ok(Event::new(prepend_schema_id(self.schema_id, &body))),
            Err(reason) => Err(TypedError::Encode { subject: self.subject.clone(), reason }),
        }
    }

    fn encode_body(&self, value: &T) -> Result<Vec<u8>, String> {
        let (schema, encoded) = (&self.parsed_schema.schema, (self.encode)(value)?);
        let body = if schema.format() == Format::Protobuf {
            let body = [self.parsed_schema.message_prefix.as_slice(), encoded.as_slice()].concat();
            let validation = schema.validate(&Payload::without_id(&body));
            validation.map(|()| body)
        } else {
            schema.encode_json(&String::from_utf8_lossy(&encoded), None)
        };
        body.map_err(|violation| violation.to_string())
    }
}

/// Returns the schema's id, and registers the schema if necessary. Tries a lookup first, because a lookup does not need
/// the permission `manage-streams`.
async fn find_or_register_schema<T>(
    admin: &Admin,
    subject: &str,
    schema: &ValueSchema<T>,
) -> Result<u32, SdkError> {
    let (subject, definition) = (subject.to_owned(), Some(schema.definition.clone()));
    let lookup = v1::LookupSchemaRequest {
        subject: subject.clone(),
        schema: definition.clone(),
        ..Default::default()
    };
    let is_missing = |error: &SdkError| {
        error.registry_code().is_some_and(|code| SCHEMA_NOT_REGISTERED_CODES.contains(&code))
    };
    let version = match admin.lookup_schema(lookup).await {
        Err(error) if is_missing(&error) && !schema.requires_registered_schema => {
            let request = v1::RegisterSchemaRequest { subject, schema: definition, ..Default::default() };
            admin.register_schema(request).await?.version
        }
        result => result?.version,
    };
    version
        .map(|version| version.id)
        .ok_or_else(|| SdkError::Protocol("the schema version is missing".to_owned()))
}
