//! Publishing over HTTP, as JSON or as CloudEvents, on the client listener.
//!
//! Each request becomes a call of the `Publish` or `PublishOnce` RPC, which makes every decision about access, quotas
//! and durability. Only `service` and `http1` perform I/O.

mod cloud_events;
mod error;
mod http1;
mod idempotency;
mod json;
mod json_events;
mod request;
mod response;
mod service;

#[cfg(test)]
mod tests;

pub use http1::serve_http1;
pub use service::{ClientService, rejection_response};
