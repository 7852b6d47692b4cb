//! The gRPC services of the fake bus (the in-memory test server). Unsupported calls fail with an explanation.

mod events;
mod groups;
mod queues;
mod streams;

use std::sync::Arc;

use meridian_wire::{ApiError, Reason};
use tonic::Status;

use super::region::Region;

/// Implements the gRPC services on a fake region.
#[derive(Clone)]
pub(super) struct FakeService(pub(super) Arc<Region>);

/// Refuses a filter. UNIMPLEMENTED would tell the client that the node is too old.
fn refuse_filter(filter: &str) -> Result<(), ApiError> {
    if filter.is_empty() {
        return Ok(());
    }
    Err(ApiError::new(
        Reason::InvalidArgument,
        "the fake bus does not support filters; test them against a real node",
    ))
}

fn unimplemented_error<T>(action: &str) -> Result<T, Status> {
    Err(Status::unimplemented(format!("the fake bus does not {action}")))
}
