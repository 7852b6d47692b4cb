//! The gRPC services of the fake bus (the in-memory test server). Unsupported calls fail with an explanation.

mod events;
mod groups;
mod queues;
mod streams;

use std::sync::Arc;

use tonic::Status;

use super::region::Region;

/// Implements the gRPC services on a fake region.
#[derive(Clone)]
pub(super) struct FakeService(pub(super) Arc<Region>);

fn unimplemented_error<T>(action: &str) -> Result<T, Status> {
    Err(Status::unimplemented(format!("the fake bus does not {action}")))
}
