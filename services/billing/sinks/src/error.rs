//! Errors from running sinks or building a ledger.

use std::io;
use std::path::Path;

use meridian_sdk::{ConsumeError, SdkError};

/// A sink error. Messages never contain secrets.
#[derive(Debug, thiserror::Error)]
pub enum SinkError {
    /// A file or setting is invalid.
    #[error("{0}")]
    InvalidInput(String),
    /// The cluster rejected a request or did not respond.
    #[error(transparent)]
    Client(#[from] SdkError),
    /// The stream cannot be read.
    #[error(transparent)]
    Consume(#[from] ConsumeError),
    /// The region is missing part of the usage stream.
    #[error("{0}")]
    MissingFrames(String),
    /// The receiver did not accept the records before the retry timeout.
    #[error("{0}")]
    DeliveryFailed(String),
}

impl SinkError {
    pub(crate) fn from_file_error(path: &Path, error: &io::Error) -> Self {
        Self::InvalidInput(format!("{}: {error}", path.display()))
    }
}

/// Formats an error with its causes, because the outer errors of clients only say "connect" or "db error".
pub(crate) fn format_with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |error| error.source()).map(ToString::to_string) {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}
