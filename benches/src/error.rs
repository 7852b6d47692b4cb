//! The error type of the benchmarks.

use std::io;

use meridian_sdk::{ConsumeError, GroupError, PublishError, SdkError};

/// An error that aborts a measurement. A failed run writes no results.
#[derive(Debug, thiserror::Error)]
pub enum BenchError {
    /// An I/O operation failed.
    #[error("cannot {action}: {source}")]
    Io {
        /// The operation that failed, phrased to follow "cannot".
        action: String,
        source: io::Error,
    },
    /// An SDK call failed.
    #[error(transparent)]
    Client(#[from] SdkError),
    /// An event was not acknowledged.
    #[error("an event was not acknowledged: {0}")]
    Publish(#[from] PublishError),
    /// A consumer failed.
    #[error(transparent)]
    Consume(#[from] ConsumeError),
    /// A consumer group member failed.
    #[error(transparent)]
    Group(#[from] GroupError),
    /// The Kafka client failed.
    #[error("Kafka: {0}")]
    Kafka(#[from] rdkafka::error::KafkaError),
    /// A unary gateway call failed. It is not retried, because its events could be counted twice.
    #[error("a unary call failed: {0}")]
    UnaryCall(Box<tonic::Status>),
    /// A benchmark task panicked or was cancelled.
    #[error("a task of the measurement ended: {0}")]
    TaskJoin(#[from] tokio::task::JoinError),
    /// Any other failure, such as an unexpected result.
    #[error("{0}")]
    Other(String),
}

impl BenchError {
    pub fn other(message: impl Into<String>) -> Self {
        Self::Other(message.into())
    }
}

impl From<tonic::Status> for BenchError {
    fn from(status: tonic::Status) -> Self {
        Self::UnaryCall(Box::new(status))
    }
}

/// Returns a function that wraps an I/O error with the operation that failed.
pub fn wrap_io_error(action: impl Into<String>) -> impl FnOnce(io::Error) -> BenchError {
    let action = action.into();
    move |source| BenchError::Io { action, source }
}
