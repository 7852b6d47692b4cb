//! Defines the scopes of schema registry settings (tenant, context and subject), and how one scope inherits from
//! another.

use std::fmt;

use meridian_wire::v1::{SchemaCompatibility, SchemaCompatibilityPolicy, SchemaMode, SchemaSettings};

use crate::error::{ErrorCode, RegistryError};
use crate::subject::{DEFAULT_CONTEXT, Subject, check_subject_characters, split_context_and_name};

/// Confluent's name for the level above all contexts.
const GLOBAL_CONTEXT: &str = ".__GLOBAL";

pub(crate) const DEFAULT_SETTINGS: SchemaSettings = SchemaSettings {
    compatibility: SchemaCompatibility::Backward as i32,
    compatibility_policy: SchemaCompatibilityPolicy::Strict as i32,
    normalize: Some(false),
    mode: SchemaMode::ReadWrite as i32,
};

/// The scope of a set of settings: the tenant, a context or a subject.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SettingsLevel {
    Tenant,
    /// A named context. Never the default context, whose settings are the tenant's.
    Context(String),
    Subject(Subject),
}

impl SettingsLevel {
    /// Parses a subject, a context (`:.staging:`), or the empty string for the tenant.
    ///
    /// # Errors
    /// The subject or context is invalid.
    pub fn parse(text: &str) -> Result<Self, RegistryError> {
        check_subject_characters(text)?;
        match split_context_and_name(text) {
            (context, "") => Ok(Self::of_context(context)),
            _ => Subject::parse(text).map(Self::Subject),
        }
    }

    fn of_context(context: &str) -> Self {
        match context {
            DEFAULT_CONTEXT | GLOBAL_CONTEXT => Self::Tenant,
            context => Self::Context(context.to_owned()),
        }
    }

    /// The inverse of [`SettingsLevel::parse`]. For a context, it is also the prefix of its subjects.
    pub(crate) fn key(&self) -> String {
        match self {
            Self::Tenant => String::new(),
            Self::Context(context) => format!(":{context}:"),
            Self::Subject(subject) => subject.to_string(),
        }
    }

    pub(crate) fn parent(&self) -> Option<Self> {
        match self {
            Self::Tenant => None,
            Self::Context(_) => Some(Self::Tenant),
            Self::Subject(subject) => Some(Self::of_context(subject.context())),
        }
    }
}

impl fmt::Display for SettingsLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tenant => f.write_str("the tenant's registry"),
            Self::Context(context) => write!(f, "context {context}"),
            Self::Subject(subject) => write!(f, "subject {subject}"),
        }
    }
}

/// Returns `settings` with its unset fields taken from `fallback`.
pub(crate) fn fill_unset_settings(settings: SchemaSettings, fallback: SchemaSettings) -> SchemaSettings {
    let first_set = |value: i32, fallback: i32| if value == 0 { fallback } else { value };
    SchemaSettings {
        compatibility: first_set(settings.compatibility, fallback.compatibility),
        compatibility_policy: first_set(settings.compatibility_policy, fallback.compatibility_policy),
        normalize: settings.normalize.or(fallback.normalize),
        mode: first_set(settings.mode, fallback.mode),
    }
}

pub(crate) fn check_settings(settings: SchemaSettings) -> Result<(), RegistryError> {
    let unknown = |code: ErrorCode, name: &str, value: i32| {
        Err(code.error(format!("unknown {name} {value}; use a value that schemas.proto lists")))
    };
    if SchemaCompatibility::try_from(settings.compatibility).is_err() {
        return unknown(ErrorCode::InvalidCompatibility, "compatibility mode", settings.compatibility);
    }
    if SchemaCompatibilityPolicy::try_from(settings.compatibility_policy).is_err() {
        return unknown(
            ErrorCode::InvalidCompatibility,
            "compatibility policy",
            settings.compatibility_policy,
        );
    }
    if SchemaMode::try_from(settings.mode).is_err() {
        return unknown(ErrorCode::InvalidMode, "mode", settings.mode);
    }
    Ok(())
}
