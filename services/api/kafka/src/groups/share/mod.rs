//! Handlers for share groups (KIP-932). Share group `mails` of topic `orders` is the work queue `mails` of stream
//! `orders`; topic `eu.orders` maps to other lanes of the same queue.
//!
//! A session leases events only from its own partitions, because its client would drop any others.

mod acknowledge;
mod fetch;
mod membership;
mod offsets;
mod records;
mod settings;
#[cfg(test)]
mod tests;

pub(crate) use acknowledge::share_acknowledge;
pub(crate) use fetch::share_fetch;
pub(super) use membership::share_group_has_members;
pub(crate) use membership::{share_group_describe, share_group_heartbeat};
pub(crate) use offsets::{
    alter_share_group_offsets, delete_share_group_offsets, describe_share_group_offsets,
};
pub(crate) use settings::{list_queue_settings, load_share_group_settings, prepare_queue_for_settings};

use kafka_protocol::ResponseError;
use kafka_protocol::protocol::StrBytes;
use meridian_wire::ApiError;

use super::str_bytes;
use crate::error_codes;

/// A Kafka error code, with a message if the code alone is unclear.
#[derive(Clone, Debug)]
struct ShareError {
    error: ResponseError,
    message: Option<StrBytes>,
}

impl ShareError {
    fn new(error: ResponseError, message: impl ToString) -> Self {
        Self { error, message: Some(str_bytes(message)) }
    }

    /// Converts a backend error to a partition-level error.
    fn for_partition(error: &ApiError) -> Self {
        Self::new(error_codes::to_kafka_error(error), &error.message)
    }
}

impl From<ResponseError> for ShareError {
    fn from(error: ResponseError) -> Self {
        Self { error, message: None }
    }
}

/// Converts a backend error to a group-level error.
impl From<ApiError> for ShareError {
    fn from(error: ApiError) -> Self {
        Self::new(error_codes::to_kafka_group_error(&error), error.message)
    }
}

/// Converts `result` to the error code and error message of a Kafka response. Success gives code 0 and no message.
fn error_code_and_message<T>(result: &Result<T, ShareError>) -> (i16, Option<StrBytes>) {
    result.as_ref().err().map_or((0, None), |failure| (failure.error.code(), failure.message.clone()))
}
