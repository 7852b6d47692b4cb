//! The error type of an import.

use meridian_sdk::{ConsumeError, PublishError, Reason, SdkError};

/// An import error, with a message that says how to fix it.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The arguments or configuration are invalid.
    #[error("{0}")]
    InvalidInput(String),
    /// A requested topic is not visible in Kafka.
    #[error("topic {name} does not exist in Kafka")]
    TopicNotFound {
        /// The requested topic.
        name: String,
        /// The Kafka topics that the import's credentials can see.
        available_topics: Vec<String>,
    },
    /// Kafka rejected a request, or continuing would be unsafe.
    #[error("{0}")]
    Rejected(String),
    /// Kafka is unreachable or temporarily unavailable, so a retry may succeed.
    #[error("{0}")]
    Unreachable(String),
    /// A call to Meridian failed.
    #[error(transparent)]
    Client(#[from] SdkError),
    /// Reading from Meridian failed.
    #[error(transparent)]
    Consume(#[from] ConsumeError),
    /// Publishing to Meridian failed.
    #[error(transparent)]
    Publish(#[from] PublishError),
}

/// Converts a rejection with `not_found_reason` into `Ok(None)`.
pub(crate) fn none_if_not_found<T>(
    not_found_reason: Reason,
    result: Result<T, SdkError>,
) -> Result<Option<T>, SdkError> {
    match result {
        Err(SdkError::Refused(error)) if error.reason == not_found_reason => Ok(None),
        result => result.map(Some),
    }
}
