//! Defines `ValueSchema`, which specifies the schema and subject with which a Rust type is published and consumed.

use meridian_schema::{Dependency, Format, Schema};
use meridian_sdk::v1;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The schema of a stream's values, and the functions that convert them to and from `T`.
pub struct ValueSchema<T> {
    pub(crate) definition: v1::SchemaDefinition,
    /// The name of the Protobuf message. `None` for other formats.
    pub(crate) protobuf_message_name: Option<String>,
    pub(crate) requires_registered_schema: bool,
    /// Converts a value to a Protobuf message, or to JSON for the other formats.
    pub(crate) encode: fn(&T) -> Result<Vec<u8>, String>,
    /// The inverse of `encode`.
    pub(crate) decode: fn(&[u8]) -> Result<T, String>,
    subject: Option<String>,
}

impl<T: Serialize + DeserializeOwned> ValueSchema<T> {
    /// Uses an Avro schema for a serde type.
    ///
    /// Values are converted through JSON. An event is decoded with the schema that wrote it, and then matched to `T` by
    /// field name. If older events lack a field, make it an `Option` or give it `#[serde(default)]`.
    pub fn avro(text: impl Into<String>) -> Self {
        Self::with_serde(v1::SchemaFormat::Avro, text.into())
    }

    /// Uses a JSON Schema for a serde type. Consumers also accept JSON without a schema id.
    pub fn json(text: impl Into<String>) -> Self {
        Self::with_serde(v1::SchemaFormat::Json, text.into())
    }

    fn with_serde(format: v1::SchemaFormat, text: String) -> Self {
        Self {
            definition: v1::SchemaDefinition { format: format.into(), text, ..Default::default() },
            protobuf_message_name: None,
            requires_registered_schema: false,
            encode: |value| serde_json::to_vec(value).map_err(|error| error.to_string()),
            decode: |json| serde_json::from_slice(json).map_err(|error| error.to_string()),
            subject: None,
        }
    }
}

impl<T: prost::Message + Default> ValueSchema<T> {
    /// Uses a `.proto` file for a prost type. `message` is the type's name in that file, such as `shop.Order`.
    pub fn protobuf(text: impl Into<String>, message: impl Into<String>) -> Self {
        let format = v1::SchemaFormat::Protobuf.into();
        Self {
            definition: v1::SchemaDefinition { format, text: text.into(), ..Default::default() },
            protobuf_message_name: Some(message.into()),
            requires_registered_schema: false,
            encode: |value| Ok(value.encode_to_vec()),
            decode: |bytes| T::decode(bytes).map_err(|error| error.to_string()),
            subject: None,
        }
    }
}

impl<T> ValueSchema<T> {
    /// Sets the subject. The default is `STREAM-value`. It may start with a context, as in `:.staging:orders-value`.
    #[must_use]
    pub fn subject(mut self, subject: impl Into<String>) -> Self {
        self.subject = Some(subject.into());
        self
    }

    /// Adds a registered schema that this one refers to by `name`: an Avro type name, a Protobuf import path or a
    /// `$ref` URL.
    #[must_use]
    pub fn reference(mut self, name: impl Into<String>, subject: impl Into<String>, version: u32) -> Self {
        self.definition.references.push(v1::SchemaReference {
            name: name.into(),
            subject: subject.into(),
            version,
        });
        self
    }

    /// Makes publishers fail if the subject does not have this schema. By default, they register it, which needs the
    /// permission `manage-streams`.
    #[must_use]
    pub fn require_registered(mut self) -> Self {
        self.requires_registered_schema = true;
        self
    }

    pub(crate) fn subject_for(&self, stream: &str) -> String {
        self.subject.clone().unwrap_or_else(|| format!("{stream}-value"))
    }
}

pub(crate) fn format_of(definition: &v1::SchemaDefinition) -> Format {
    match definition.format() {
        v1::SchemaFormat::Unspecified | v1::SchemaFormat::Avro => Format::Avro,
        v1::SchemaFormat::Protobuf => Format::Protobuf,
        v1::SchemaFormat::Json => Format::Json,
    }
}

/// A schema from the registry, ready to encode and decode values.
pub(crate) struct ParsedSchema {
    pub schema: Schema,
    /// The prefix that identifies the Protobuf message type within the schema (Confluent's message indexes). Empty for
    /// other formats.
    pub message_prefix: Vec<u8>,
}

impl ParsedSchema {
    /// Parses a schema from the registry. Fails if its format is not `format`, or if a Protobuf schema does not define
    /// `message`.
    pub fn new(
        response: v1::GetSchemaResponse,
        format: Format,
        message: Option<&str>,
    ) -> Result<Self, String> {
        let definition = response.schema.unwrap_or_default();
        if format_of(&definition) != format {
            return Err(format!(
                "expected {format}, but schema {} uses {}",
                response.id,
                format_of(&definition)
            ));
        }
        let dependencies: Vec<Dependency<'_>> = response
            .dependencies
            .iter()
            .map(|dependency| Dependency { name: &dependency.name, text: &dependency.text })
            .collect();
        let schema = Schema::parse(format, &definition.text, &dependencies)
            .map_err(|error| format!("cannot parse schema {}: {error}", response.id))?;
        let message_prefix = schema.message_prefix(message).map_err(|violation| violation.reason)?;
        Ok(Self { schema, message_prefix })
    }
}
