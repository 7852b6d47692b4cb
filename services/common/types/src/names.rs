//! Validated stream, tenant and region names.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::limits::NAME_BYTES;

/// The reason why a name is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The name is empty.
    #[error("{kind} name is empty; expected 1 to {NAME_BYTES} characters from a-z A-Z 0-9 . _ -")]
    Empty {
        /// The kind of name, such as `stream` or `tenant`.
        kind: &'static str,
    },
    /// The name exceeds the length limit.
    #[error("{kind} name has {bytes} bytes; at most {NAME_BYTES} are allowed")]
    TooLong {
        /// The kind of name, such as `stream` or `tenant`.
        kind: &'static str,
        /// The length of the name, in bytes.
        bytes: usize,
    },
    /// The name contains a character that is unsafe in file names, metric labels or URLs.
    #[error(
        "{kind} name {name:?} contains the invalid character {character:?}; allowed characters are a-z \
         A-Z 0-9 . _ -{}",
        tenant_prefix_hint(kind, name)
    )]
    Character {
        /// The kind of name, such as `stream` or `tenant`.
        kind: &'static str,
        /// The invalid name.
        name: String,
        /// The first invalid character.
        character: char,
    },
    /// The name starts with `.` or `-`, so it could be mistaken for a relative path or a command-line option.
    #[error("{kind} name {name:?} must start with a letter, a digit or '_'")]
    Start {
        /// The kind of name, such as `stream` or `tenant`.
        kind: &'static str,
        /// The invalid name.
        name: String,
    },
}

/// Returns an error hint if a stream name has the form `tenant/stream`, which is the syntax of grants. Returns an empty
/// string for other names.
fn tenant_prefix_hint(kind: &str, name: &str) -> String {
    match name.split_once('/') {
        Some((tenant, stream)) if kind == "stream" && !tenant.is_empty() && !stream.contains('/') => {
            format!("; for stream {stream} in tenant {tenant}, pass the tenant separately: --tenant {tenant}")
        }
        _ => String::new(),
    }
}

fn validate_name(kind: &'static str, name: &str) -> Result<(), NameError> {
    if name.is_empty() {
        return Err(NameError::Empty { kind });
    }
    if name.len() > NAME_BYTES {
        return Err(NameError::TooLong { kind, bytes: name.len() });
    }
    if let Some(character) =
        name.chars().find(|c| !c.is_ascii_alphanumeric() && !matches!(c, '.' | '_' | '-'))
    {
        return Err(NameError::Character { kind, name: name.to_owned(), character });
    }
    if name.starts_with(['.', '-']) {
        return Err(NameError::Start { kind, name: name.to_owned() });
    }
    Ok(())
}

macro_rules! name_newtype {
    ($(#[$doc:meta])* $name:ident, $kind:literal) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(try_from = "String", into = "String")]
        pub struct $name(String);

        impl $name {
            /// Validates a name. As for Kafka topics, it must have 1 to 249 characters from `a-z A-Z 0-9 . _ -`. It
            /// must not start with `.` or `-`.
            ///
            /// # Errors
            /// [`NameError`] if the name is invalid.
            pub fn new(name: impl Into<String>) -> Result<Self, NameError> {
                let name = name.into();
                validate_name($kind, &name)?;
                Ok(Self(name))
            }

            /// Returns the name as a string.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&self.0)
            }
        }

        impl FromStr for $name {
            type Err = NameError;

            fn from_str(name: &str) -> Result<Self, NameError> {
                Self::new(name)
            }
        }

        impl TryFrom<String> for $name {
            type Error = NameError;

            fn try_from(name: String) -> Result<Self, NameError> {
                Self::new(name)
            }
        }

        impl From<$name> for String {
            fn from(name: $name) -> String {
                name.0
            }
        }
    };
}

name_newtype!(
    /// The name of an availability zone: a part of a region whose nodes can fail together.
    ZoneName,
    "zone"
);
name_newtype!(
    /// A stream's name, unique in its tenant.
    StreamName,
    "stream"
);
name_newtype!(
    /// A tenant's name.
    TenantName,
    "tenant"
);
name_newtype!(
    /// A region's name.
    RegionName,
    "region"
);

impl Default for TenantName {
    fn default() -> Self {
        Self("default".to_owned())
    }
}

/// Name of the system tenant. Only the cluster itself writes to or changes its streams.
const SYSTEM_TENANT_NAME: &str = "system";

impl TenantName {
    /// Returns the name of the system tenant, which holds the cluster's internal streams.
    pub fn system() -> Self {
        Self(SYSTEM_TENANT_NAME.to_owned())
    }

    /// Returns whether this is the system tenant.
    pub fn is_system(&self) -> bool {
        self.0 == SYSTEM_TENANT_NAME
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_valid_kafka_names() {
        for name in ["orders", "Orders.v2", "_internal", "a-b_c.d", "0"] {
            assert!(StreamName::new(name).is_ok(), "{name}");
        }
    }

    #[test]
    fn rejects_invalid_names_with_reason() {
        assert_eq!(StreamName::new(""), Err(NameError::Empty { kind: "stream" }));
        assert!(matches!(StreamName::new("a/b"), Err(NameError::Character { character: '/', .. })));
        assert!(StreamName::new("shop/orders").unwrap_err().to_string().ends_with("--tenant shop"));
        assert!(matches!(StreamName::new("é"), Err(NameError::Character { character: 'é', .. })));
        assert!(matches!(StreamName::new(".."), Err(NameError::Start { .. })));
        assert!(matches!(StreamName::new("-x"), Err(NameError::Start { .. })));
        assert!(matches!(StreamName::new("x".repeat(250)), Err(NameError::TooLong { bytes: 250, .. })));
        assert!(StreamName::new("x".repeat(249)).is_ok());
    }
}
