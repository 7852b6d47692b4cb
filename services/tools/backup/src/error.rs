//! Backup errors, with messages that say how to fix the problem.

use std::error::Error;
use std::io;

use meridian_sdk::{ConsumeError, PublishError, Reason, SdkError};
use object_store::client::{HttpError, HttpErrorKind};

/// An error creating, verifying or restoring a backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The cluster rejected a request or is unreachable.
    #[error(transparent)]
    Client(#[from] SdkError),
    /// Reading a stream failed.
    #[error(transparent)]
    Consume(#[from] ConsumeError),
    /// Publishing to a stream failed.
    #[error(transparent)]
    Publish(#[from] PublishError),
    /// The request is invalid for this location or cluster.
    #[error("{0}")]
    InvalidInput(String),
    /// No event arrived within the timeout, although more were expected.
    #[error("{0}")]
    Stalled(String),
    /// The backup is corrupt or has missing files.
    #[error("{0}")]
    Damaged(String),
    /// An operation on the store failed.
    #[error("{location}: {}", kind.describe(operation, message))]
    Store {
        /// The name of the backup location.
        location: String,
        /// The failed operation, such as `read backups/1.json`.
        operation: String,
        kind: StoreErrorKind,
        /// The store's error message.
        message: String,
    },
}

/// The category of a store error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreErrorKind {
    /// The object or bucket does not exist.
    NotFound,
    /// The credentials or the user lack permission.
    Forbidden,
    /// The store is out of space.
    OutOfSpace,
    /// The connection failed or timed out.
    Unreachable,
    Other,
}

impl StoreErrorKind {
    fn describe(self, operation: &str, message: &str) -> String {
        match self {
            Self::NotFound => format!("cannot {operation}: not found: {message}"),
            Self::Forbidden => {
                let required_permissions = if operation.starts_with("delete") {
                    "list, read and delete"
                } else {
                    "list, read and write"
                };
                format!(
                    "permission denied to {operation}: {message}. The command needs {required_permissions} permissions on this location"
                )
            }
            Self::OutOfSpace => {
                format!(
                    "cannot {operation}: the store is full ({message}). Free some space, then run the command \
                     again to resume"
                )
            }
            Self::Unreachable => {
                format!(
                    "cannot {operation}: the store is unreachable ({message}). Check the store's address and the \
                     network, then run the command again to resume"
                )
            }
            Self::Other => format!("failed to {operation}: {message}"),
        }
    }

    fn classify(error: &object_store::Error) -> Self {
        match error {
            object_store::Error::NotFound { .. } => return Self::NotFound,
            object_store::Error::PermissionDenied { .. } | object_store::Error::Unauthenticated { .. } => {
                return Self::Forbidden;
            }
            _ => {}
        }
        for cause in error_chain(error) {
            let io_error_kind = cause.downcast_ref::<io::Error>().map(io::Error::kind);
            match io_error_kind {
                Some(io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => return Self::OutOfSpace,
                Some(io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem) => {
                    return Self::Forbidden;
                }
                _ => {}
            }
            let http_error_kind = cause.downcast_ref::<HttpError>().map(HttpError::kind);
            if let Some(HttpErrorKind::Connect | HttpErrorKind::Timeout | HttpErrorKind::Interrupted) =
                http_error_kind
            {
                return Self::Unreachable;
            }
        }
        let error_message = error.to_string();
        if error_message.contains("507 Insufficient Storage") {
            // Some object stores report that they are full with HTTP status 507.
            Self::OutOfSpace
        } else if error_message.contains("(code: AccessDenied)") {
            // A bulk delete reports denied access only as a per-object error code in the text.
            Self::Forbidden
        } else {
            Self::Other
        }
    }
}

fn error_chain<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    let mut next_cause = Some(error);
    std::iter::from_fn(move || {
        let error = next_cause?;
        next_cause = error.source();
        Some(error)
    })
}

impl BackupError {
    pub(crate) fn from_store_error(location: &str, operation: String, error: &object_store::Error) -> Self {
        // Use the root cause, which omits the retry details that `object_store` adds. If the server returned the
        // error, its response is two levels down the error chain.
        let message = match error {
            object_store::Error::NotFound { source, .. }
            | object_store::Error::PermissionDenied { source, .. }
            | object_store::Error::Unauthenticated { source, .. } => {
                source.source().unwrap_or(source.as_ref())
            }
            error => error_chain(error).last().unwrap_or(error),
        };
        Self::Store {
            location: location.to_owned(),
            operation,
            kind: StoreErrorKind::classify(error),
            message: summarise_store_error(&message.to_string()),
        }
    }

    /// Returns whether permission was denied. If so, the stream may or may not exist.
    pub(crate) fn is_permission_denied(&self) -> bool {
        matches!(self, Self::Client(SdkError::Refused(error)) if error.reason == Reason::PermissionDenied)
    }

    /// Returns whether this error means that the stream or its tenant does not exist, or that the stream was recreated.
    pub(crate) fn is_not_found(&self) -> bool {
        use Reason::{StreamNotFound, StreamRecreated, TenantNotFound};
        let rejection_reason = match self {
            Self::Client(SdkError::Refused(error))
            | Self::Consume(ConsumeError::Client(SdkError::Refused(error))) => Some(error.reason),
            Self::Consume(ConsumeError::OtherStream { .. }) => return true,
            _ => None,
        };
        matches!(rejection_reason, Some(StreamNotFound | StreamRecreated | TenantNotFound))
    }
}

/// Reduces a store's error to one line: the `Code` and `Message` of an XML response, or else the truncated text.
fn summarise_store_error(response_text: &str) -> String {
    const MAX_ERROR_SUMMARY_CHARS: usize = 300;
    let extract_xml_element = |name: &str| {
        let (_, rest) = response_text.split_once(&format!("<{name}>"))?;
        Some(rest.split_once("</")?.0)
    };
    if let (Some(code), Some(message)) = (extract_xml_element("Code"), extract_xml_element("Message")) {
        return format!("{code} ({})", message.trim_end_matches('.'));
    }
    let response_text: Vec<&str> = response_text.split_whitespace().collect();
    let response_text = response_text.join(" ");
    match response_text.char_indices().nth(MAX_ERROR_SUMMARY_CHARS) {
        Some((index, _)) => format!("{}…", &response_text[..index]),
        None => response_text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_message(error: object_store::Error) -> String {
        BackupError::from_store_error("/backups", "write it".to_owned(), &error).to_string()
    }

    #[test]
    fn store_errors_suggest_a_remedy() {
        let to_generic_error =
            |source: Box<dyn Error + Send + Sync>| object_store::Error::Generic { store: "x", source };
        let format_io_error =
            |kind: io::ErrorKind| error_message(to_generic_error(Box::new(io::Error::from(kind))));
        assert!(format_io_error(io::ErrorKind::StorageFull).contains("cannot write it: the store is full"));
        assert!(format_io_error(io::ErrorKind::QuotaExceeded).contains("Free some space"));
        assert!(format_io_error(io::ErrorKind::ReadOnlyFilesystem).contains("permission denied to write it"));
        let timeout = HttpError::new(HttpErrorKind::Timeout, io::Error::from(io::ErrorKind::TimedOut));
        assert!(error_message(to_generic_error(Box::new(timeout))).contains("is unreachable"));
        let xml = "403 <Error><Code>AccessDenied</Code><Message>Access Denied.</Message></Error>";
        let path = "a".to_owned();
        let rejection_reason =
            error_message(object_store::Error::PermissionDenied { path, source: xml.into() });
        assert!(
            rejection_reason
                .contains("permission denied to write it: AccessDenied (Access Denied). The command needs"),
            "{rejection_reason}"
        );
    }
}
