//! Why a run, or a fold, ends.

use std::io;
use std::path::Path;

use meridian_sdk::{ConsumeError, SdkError};

/// What went wrong. No message has a secret.
#[derive(Debug, thiserror::Error)]
pub enum SinkError {
    /// A file or a setting is of no use.
    #[error("{0}")]
    Input(String),
    /// The cluster refuses, or does not answer.
    #[error(transparent)]
    Client(#[from] SdkError),
    /// The stream cannot be read.
    #[error(transparent)]
    Consume(#[from] ConsumeError),
    /// The region lacks a part of the stream.
    #[error("{0}")]
    Lacking(String),
    /// A sink did not take what it was sent, for as long as was allowed.
    #[error("{0}")]
    GivenUp(String),
}

impl SinkError {
    pub(crate) fn file(path: &Path, error: &io::Error) -> Self {
        Self::Input(format!("{}: {error}", path.display()))
    }
}

/// An error with its causes: the outer ones of clients only say "connect" or "db error".
pub(crate) fn with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |error| error.source()).map(ToString::to_string) {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}
