//! The errors of the schema registry.

use meridian_wire::{ApiError, Reason};

/// The key of the error detail that contains the [`ErrorCode`]'s number.
pub const REGISTRY_CODE_DETAIL_KEY: &str = "registry_code";

/// Maximum length of an error message. Messages can quote a schema, but must fit in the headers of a gRPC response.
const MAX_ERROR_MESSAGE_BYTES: usize = 1500;

/// The kind of a [`RegistryError`]. Its number is the `error_code` of Confluent's REST API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorCode {
    IncompatibleSchema = 409,
    SubjectNotFound = 40401,
    VersionNotFound = 40402,
    SchemaNotFound = 40403,
    SubjectSoftDeleted = 40404,
    SubjectNotSoftDeleted = 40405,
    VersionSoftDeleted = 40406,
    VersionNotSoftDeleted = 40407,
    InvalidSchema = 42201,
    InvalidVersion = 42202,
    InvalidCompatibility = 42203,
    InvalidMode = 42204,
    OperationNotPermitted = 42205,
    VersionReferenced = 42206,
    InvalidSubject = 42208,
    /// The state changed after the proposer checked the command.
    Conflict = 50002,
}

impl ErrorCode {
    pub const fn number(self) -> u32 {
        self as u32
    }

    pub fn reason(self) -> Reason {
        match self {
            Self::InvalidSchema
            | Self::InvalidVersion
            | Self::InvalidCompatibility
            | Self::InvalidMode
            | Self::InvalidSubject => Reason::InvalidArgument,
            Self::Conflict => Reason::VersionConflict,
            _ => Reason::CatalogRefused,
        }
    }

    pub fn error(self, message: impl Into<String>) -> RegistryError {
        let mut message: String = message.into();
        if message.len() > MAX_ERROR_MESSAGE_BYTES {
            message.truncate(message.floor_char_boundary(MAX_ERROR_MESSAGE_BYTES));
            message.push('…');
        }
        RegistryError { code: self, message }
    }
}

/// A rejected request. The state is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct RegistryError {
    pub code: ErrorCode,
    pub message: String,
}

impl From<RegistryError> for ApiError {
    fn from(error: RegistryError) -> Self {
        Self::new(error.code.reason(), error.message).with(REGISTRY_CODE_DETAIL_KEY, error.code.number())
    }
}
