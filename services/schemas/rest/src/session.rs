//! The interface through which requests reach the gRPC service.

use meridian_wire::{ApiError, Rpc};

/// Makes gRPC calls on behalf of an authenticated client.
pub trait AuthenticatedSession: Send + Sync {
    fn call<R: Rpc>(&self, request: R) -> impl Future<Output = Result<R::Response, ApiError>> + Send;
}
