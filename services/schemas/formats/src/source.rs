//! Defines the inputs for parsing and comparing schemas (format, dependencies and JSON compatibility policy), and their
//! size limits.

use std::fmt;

/// Maximum size of one schema's source.
pub const MAX_SCHEMA_BYTES: usize = 1024 * 1024;
/// Maximum nesting depth of a schema or a payload.
pub const MAX_NESTING_DEPTH: usize = 100;

/// A schema language.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Format {
    Avro,
    Protobuf,
    Json,
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Avro => "Avro",
            Self::Protobuf => "Protobuf",
            Self::Json => "JSON Schema",
        })
    }
}

/// The source of a schema that another schema references, directly or indirectly.
#[derive(Clone, Copy, Debug)]
pub struct Dependency<'a> {
    /// The name in the reference: an Avro type name, a Protobuf import path or a `$ref` URL.
    pub name: &'a str,
    pub text: &'a str,
}

/// How JSON Schema versions are compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum JsonCompatibilityPolicy {
    /// The reader must accept every document that the writer's schema allows.
    #[default]
    Strict,
    /// Assumes that writers send only declared properties, so adding or removing an optional property is compatible.
    Lenient,
}
