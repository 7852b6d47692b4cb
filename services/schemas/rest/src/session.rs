//! The trait through which the schema registry's REST API calls its gRPC service, as the authenticated caller.

use meridian_wire::{ApiError, Rpc};

/// Makes gRPC calls on behalf of an authenticated client.
pub trait AuthenticatedSession: Send + Sync {
    fn call<R: Rpc>(&self, request: R) -> impl Future<Output = Result<R::Response, ApiError>> + Send;
}
