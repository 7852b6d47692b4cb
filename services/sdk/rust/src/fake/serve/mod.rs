//! The gRPC services of the fake bus. Unsupported calls fail with an explanation.

mod events;
mod groups;
mod queues;
mod streams;

use std::sync::Arc;

use tonic::Status;

use super::region::Region;

/// Implements the gRPC services on a fake region.
#[derive(Clone)]
pub(super) struct Face(pub(super) Arc<Region>);

fn not_here<T>(what: &str) -> Result<T, Status> {
    Err(Status::unimplemented(format!("the fake bus does not {what}")))
}
