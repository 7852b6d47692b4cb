//! Errors in the form of the REST API: an `error_code` and a `message`.

use std::time::Duration;

use axum::http::StatusCode;
use meridian_wire::ApiError;
use tonic::Code;

pub(crate) const SUBJECT_NOT_FOUND_CODE: u32 = 40401;
pub(crate) const VERSION_NOT_FOUND_CODE: u32 = 40402;
pub(crate) const SCHEMA_NOT_FOUND_CODE: u32 = 40403;
pub(crate) const CONFIG_NOT_FOUND_CODE: u32 = 40408;
pub(crate) const MODE_NOT_FOUND_CODE: u32 = 40409;
pub(crate) const INCOMPATIBLE_SCHEMA_CODE: u32 = 409;
pub(crate) const INVALID_REQUEST_CODE: u32 = 422;
pub(crate) const INVALID_SCHEMA_CODE: u32 = 42201;
pub(crate) const INVALID_VERSION_CODE: u32 = 42202;
pub(crate) const INVALID_COMPATIBILITY_CODE: u32 = 42203;
pub(crate) const INVALID_MODE_CODE: u32 = 42204;

/// Client input that is quoted in a message is cut to this length.
const MAX_CHARS_QUOTED_IN_ERROR: usize = 300;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RestError {
    /// The `error_code` of Confluent's REST API: an HTTP status, optionally followed by two more digits.
    pub code: u32,
    pub message: String,
    pub retry_after: Option<Duration>,
}

impl RestError {
    pub fn new(code: u32, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), retry_after: None }
    }

    pub fn subject_not_found(subject: &str) -> Self {
        Self::new(SUBJECT_NOT_FOUND_CODE, format!("Subject '{}' not found.", excerpt_for_error(subject)))
    }

    pub fn status(&self) -> StatusCode {
        let status = if self.code < 1000 { self.code } else { self.code / 100 };
        let status = u16::try_from(status).ok().and_then(|status| StatusCode::from_u16(status).ok());
        status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
    }

    /// Uses the phrases by which clients of Confluent's registry recognise common errors.
    pub fn with_confluent_wording(self, subject: Option<&str>, version: Option<u32>) -> Self {
        let message = match (self.code, subject, version) {
            (SUBJECT_NOT_FOUND_CODE, Some(subject), _) => return Self::subject_not_found(subject),
            (VERSION_NOT_FOUND_CODE, _, Some(version @ 1..)) => format!("Version {version} not found."),
            (SCHEMA_NOT_FOUND_CODE, ..) => {
                self.message_with_standard_prefix("schema not found", "Schema not found")
            }
            (INVALID_SCHEMA_CODE, ..) => {
                self.message_with_standard_prefix("invalid schema", "Invalid schema")
            }
            (INCOMPATIBLE_SCHEMA_CODE, ..) => self.message_with_standard_prefix(
                "the schema is incompatible with an earlier schema",
                "Schema being registered is incompatible with an earlier schema",
            ),
            _ => return self,
        };
        Self { message, ..self }
    }

    /// Returns the message with the prefix `own` replaced by `standard`. If the message lacks that prefix, prepends
    /// `standard`.
    fn message_with_standard_prefix(&self, own: &str, standard: &str) -> String {
        match self.message.strip_prefix(own) {
            Some(rest) => format!("{standard}{rest}"),
            None => format!("{standard}: {}", self.message),
        }
    }
}

impl From<ApiError> for RestError {
    fn from(error: ApiError) -> Self {
        let registry_code = error.metadata.get("registry_code").and_then(|code| code.parse().ok());
        let code = registry_code.unwrap_or(match error.reason.code() {
            Code::Unauthenticated => 401,
            Code::PermissionDenied => 403,
            Code::NotFound => 404,
            Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => INVALID_REQUEST_CODE,
            Code::ResourceExhausted => 429,
            Code::Unimplemented => 501,
            // Do not use 409 for a concurrent change, because clients would report an incompatible schema instead of
            // retrying.
            Code::Unavailable | Code::Aborted => 503,
            Code::DeadlineExceeded => 504,
            _ => 500,
        });
        Self { code, message: error.message, retry_after: error.retry_after }
    }
}

/// Shortens client input for use in a message.
pub(crate) fn excerpt_for_error(text: &str) -> &str {
    text.char_indices().nth(MAX_CHARS_QUOTED_IN_ERROR).map_or(text, |(end, _)| &text[..end])
}
