//! Share groups (KIP-932). Share group `mails` of topic `orders` is the work queue `mails` of stream `orders`; topic `eu.orders` is other lanes
//! of the same queue.
//!
//! Flows in: requests of clients that were let in. Flows out: calls of the bus's queues on their behalf, and answers. Must never have an event
//! leased to a client that would drop it: a session asks for its own partitions alone.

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
pub(super) use membership::has_members;
pub(crate) use membership::{share_group_describe, share_group_heartbeat};
pub(crate) use offsets::{
    alter_share_group_offsets, delete_share_group_offsets, describe_share_group_offsets,
};
pub(crate) use settings::{change_queues, first_queue, settings_of_queues, store_preset, stored_preset};

use kafka_protocol::ResponseError;
use kafka_protocol::protocol::StrBytes;
use meridian_wire::ApiError;

use super::text;
use crate::refusals;

/// Why something is refused, and what is wrong, where the number alone does not say it.
#[derive(Clone, Debug)]
struct Refused {
    error: ResponseError,
    message: Option<StrBytes>,
}

impl Refused {
    fn new(error: ResponseError, message: impl ToString) -> Self {
        Self { error, message: Some(text(message)) }
    }

    /// In an answer about a partition.
    fn of_partition(error: &ApiError) -> Self {
        Self::new(refusals::error(error), &error.message)
    }
}

impl From<ResponseError> for Refused {
    fn from(error: ResponseError) -> Self {
        Self { error, message: None }
    }
}

/// In an answer about a group.
impl From<ApiError> for Refused {
    fn from(error: ApiError) -> Self {
        Self::new(refusals::of_group(&error), error.message)
    }
}

/// As answers have it.
fn told<T>(result: &Result<T, Refused>) -> (i16, Option<StrBytes>) {
    result.as_ref().err().map_or((0, None), |refused| (refused.error.code(), refused.message.clone()))
}
