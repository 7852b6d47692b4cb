//! Handlers for topic metadata, offsets and administration.
//!
//! The modules `settings`, `time_search` and `grants` translate settings, offsets and ACLs without I/O. The backend
//! authorizes each operation.

use futures::{StreamExt as _, stream};
use kafka_protocol::ResponseError;
use kafka_protocol::protocol::StrBytes;
use meridian_wire::{ApiError, Reason};

use crate::error_codes;
pub(crate) use crate::topic::{find, internal, names};

pub(crate) mod acls;
pub(crate) mod admin;
pub(crate) mod configs;
mod grants;
mod group_configs;
pub(crate) mod log_dirs;
pub(crate) mod metadata;
pub(crate) mod offsets;
mod operations;
mod permissions;
pub(crate) mod producers;
pub(crate) mod replicas;
mod settings;
mod stream_catalog;
mod tiering_configs;
mod time_lookup;
mod time_search;

pub use settings::topic_rules;

/// Maximum number of items of one request that are processed concurrently.
const MAX_CONCURRENT_REQUEST_ITEMS: usize = 16;

/// Runs up to `MAX_CONCURRENT_REQUEST_ITEMS` futures at a time and returns their outputs in order.
fn join_with_concurrency_limit<F: Future>(futures: Vec<F>) -> impl Future<Output = Vec<F::Output>> {
    stream::iter(futures).buffered(MAX_CONCURRENT_REQUEST_ITEMS).collect()
}

/// A Kafka error with a message for the client.
#[derive(Clone, Debug, PartialEq, Eq)]
struct TopicError {
    error: ResponseError,
    message: String,
}

impl TopicError {
    fn new(error: ResponseError, message: impl Into<String>) -> Self {
        Self { error, message: message.into() }
    }

    /// Creates the error for an attempt to modify another region's topic or the internal topic.
    fn read_only_topic(topic: &names::Topic, advice: &str) -> Self {
        if topic.is_internal() {
            return Self::new(ResponseError::TopicAuthorizationFailed, internal::READ_ONLY_MESSAGE);
        }
        let (name, region, stream) = (topic.name(), &topic.writer_region().region, &topic.stream().name);
        let message = format!(
            "topic {name} is a read-only view of the events that region {region} publishes to stream \
         {stream}; {advice}"
        );
        Self::new(ResponseError::TopicAuthorizationFailed, message)
    }

    /// Converts an error from applying a topic configuration to a stream's settings.
    fn from_settings_error(error: ApiError) -> Self {
        match error.reason {
            Reason::InvalidArgument => Self::new(ResponseError::InvalidConfig, error.message),
            _ => error.into(),
        }
    }

    fn code(&self) -> i16 {
        self.error.code()
    }

    /// Returns the error code for a controller request, where NOT_CONTROLLER is the only transient error that clients
    /// retry.
    fn controller_error_code(&self) -> i16 {
        match self.error {
            ResponseError::NotLeaderOrFollower => ResponseError::NotController.code(),
            error => error.code(),
        }
    }

    fn into_message(self) -> Option<StrBytes> {
        Some(StrBytes::from_string(self.message))
    }
}

impl From<ApiError> for TopicError {
    fn from(error: ApiError) -> Self {
        Self::new(error_codes::to_kafka_error(&error), error.message)
    }
}
