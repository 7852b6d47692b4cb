//! The records in which the registry stores schemas and versions, and their conversions to and from Protobuf messages.

use std::sync::Arc;

use bytes::Bytes;
use meridian_types::{TenantId, Timestamp};
use meridian_wire::v1;

use crate::error::{ErrorCode, RegistryError};
use crate::subject::Subject;

/// Approximate memory that a stored item needs besides its text. It counts towards the size limits.
pub(crate) const ROW_OVERHEAD_BYTES: usize = 400;

/// A schema's GUID or fingerprint.
pub type Digest = [u8; 16];

/// A schema with its id. All versions that have the id share one instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredSchema {
    pub context: Arc<str>,
    pub id: u32,
    pub guid: Digest,
    /// A hash that is equal for schemas that differ only in spelling, such as whitespace.
    pub fingerprint: Digest,
    /// Never `Unspecified`.
    pub format: v1::SchemaFormat,
    pub text: Arc<str>,
    pub references: Vec<Reference>,
    pub metadata_json: String,
    /// When the registry assigned the id. 0 if the id was imported, so that events of any age may use it.
    pub id_assigned_at: Timestamp,
    /// The revision of the version that added the schema. It can key a cache of parsed schemas, because it is unique in
    /// the cluster and the schema's dependencies never change.
    pub revision: u64,
}

/// A schema's reference to a version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reference {
    pub name: String,
    /// The subject as the client wrote it, which may be relative to the schema's context.
    pub subject_as_written: String,
    pub subject: Subject,
    pub version: u32,
}

/// One version of a subject.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    pub subject: Subject,
    pub number: u32,
    pub schema: Arc<StoredSchema>,
    /// Whether the version is soft-deleted.
    pub deleted: bool,
    pub registered_at: Timestamp,
    /// The version's position among all versions that were ever added to the cluster, starting at 1.
    pub revision: u64,
}

impl Reference {
    /// Parses a reference of a schema in `context`.
    ///
    /// # Errors
    /// The reference's subject is invalid.
    pub fn from_wire(context: &str, wire: v1::SchemaReference) -> Result<Self, RegistryError> {
        let subject = Subject::parse_in_context(context, &wire.subject).map_err(|error| {
            ErrorCode::InvalidSchema.error(format!("invalid reference {:?}: {error}", wire.name))
        })?;
        Ok(Self { name: wire.name, subject_as_written: wire.subject, subject, version: wire.version })
    }

    pub fn to_wire(&self) -> v1::SchemaReference {
        v1::SchemaReference {
            name: self.name.clone(),
            subject: self.subject_as_written.clone(),
            version: self.version,
        }
    }
}

impl StoredSchema {
    pub(crate) fn from_wire(context: &str, id: u32, wire: v1::StoredSchema) -> Result<Self, RegistryError> {
        let malformed = |field: &str| {
            ErrorCode::InvalidSchema.error(format!("internal error: schema {id} has an invalid {field}"))
        };
        let format = match wire.format() {
            v1::SchemaFormat::Unspecified => return Err(malformed("format")),
            format => format,
        };
        let references = wire.references.into_iter().map(|wire| Reference::from_wire(context, wire));
        Ok(Self {
            context: context.into(),
            id,
            guid: Digest::try_from(&wire.guid[..]).map_err(|_| malformed("GUID"))?,
            fingerprint: Digest::try_from(&wire.fingerprint[..]).map_err(|_| malformed("fingerprint"))?,
            format,
            text: std::str::from_utf8(&wire.text).map_err(|_| malformed("text"))?.into(),
            references: references.collect::<Result<_, _>>()?,
            metadata_json: wire.metadata_json,
            id_assigned_at: Timestamp(wire.assigned_at_ms),
            revision: wire.revision,
        })
    }

    fn to_wire(&self) -> v1::StoredSchema {
        v1::StoredSchema {
            format: self.format.into(),
            text: Bytes::from_owner(Arc::<[u8]>::from(Arc::clone(&self.text))),
            references: self.references.iter().map(Reference::to_wire).collect(),
            metadata_json: self.metadata_json.clone(),
            fingerprint: Bytes::copy_from_slice(&self.fingerprint),
            guid: Bytes::copy_from_slice(&self.guid),
            revision: self.revision,
            assigned_at_ms: self.id_assigned_at.0,
        }
    }

    /// Returns the schema in the form that the API uses.
    pub fn definition(&self) -> v1::SchemaDefinition {
        v1::SchemaDefinition { text: self.text.to_string(), ..self.definition_without_text() }
    }

    pub fn definition_without_text(&self) -> v1::SchemaDefinition {
        v1::SchemaDefinition {
            format: self.format.into(),
            text: String::new(),
            references: self.references.iter().map(Reference::to_wire).collect(),
            metadata_json: self.metadata_json.clone(),
        }
    }

    pub(crate) fn stored_bytes(&self) -> usize {
        let reference_bytes = |reference: &Reference| {
            reference.name.len() + reference.subject_as_written.len() + reference.subject.as_str().len()
        };
        let references: usize = self.references.iter().map(reference_bytes).sum();
        ROW_OVERHEAD_BYTES + self.context.len() + self.text.len() + self.metadata_json.len() + references
    }
}

impl Version {
    /// Whether the version is not soft-deleted, and has this schema id and version number. An `id` or `number` of 0
    /// matches any.
    pub fn is_live_with_id_and_number(&self, id: u32, number: u32) -> bool {
        !self.deleted && (id == 0 || id == self.schema.id) && (number == 0 || number == self.number)
    }

    pub(crate) fn to_wire(&self, tenant: TenantId, with_schema: bool) -> v1::StoredSchemaVersion {
        v1::StoredSchemaVersion {
            tenant_id: tenant.0,
            subject: self.subject.to_string(),
            version: self.number,
            id: self.schema.id,
            schema: with_schema.then(|| self.schema.to_wire()),
            deleted: self.deleted,
            registered_at_ms: self.registered_at.0,
            revision: self.revision,
        }
    }

    /// The version's stored size, excluding its schema, which versions share. Each reference adds an index entry.
    pub(crate) fn stored_bytes(&self) -> usize {
        ROW_OVERHEAD_BYTES * (1 + self.schema.references.len()) + self.subject.as_str().len()
    }
}
