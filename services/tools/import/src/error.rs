//! Why an import does not begin, or ends.

use meridian_sdk::{ConsumeError, PublishError, Reason, SdkError};

/// What went wrong, and what to do.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// What was given is of no use.
    #[error("{0}")]
    Input(String),
    /// A topic was named that Kafka does not show.
    #[error("topic {name} does not exist in Kafka")]
    NoTopic {
        /// As it was named.
        name: String,
        /// Those that it shows.
        there: Vec<String>,
    },
    /// Kafka says no, or going on would do harm.
    #[error("{0}")]
    Refused(String),
    /// Kafka does not answer, or cannot now: another try may work.
    #[error("{0}")]
    Unreachable(String),
    /// A call of the bus.
    #[error(transparent)]
    Client(#[from] SdkError),
    /// Reading from it.
    #[error(transparent)]
    Consume(#[from] ConsumeError),
    /// Publishing to it.
    #[error(transparent)]
    Publish(#[from] PublishError),
}

/// The answer, or none where the bus says that there is no such thing.
pub(crate) fn unless<T>(absent: Reason, answer: Result<T, SdkError>) -> Result<Option<T>, SdkError> {
    match answer {
        Err(SdkError::Refused(error)) if error.reason == absent => Ok(None),
        answer => answer.map(Some),
    }
}
