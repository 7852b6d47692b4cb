//! Translates Confluent's Schema Registry REST API to the gRPC service.
//!
//! This crate has no state and checks no permissions. Each request becomes one or more `SchemaService` calls in the
//! caller's [`AuthenticatedSession`], so the gRPC service's permissions, quotas and audit records apply.

mod body;
mod error;
mod headers;
mod query;
mod resource;
mod schemas;
mod server;
mod session;
mod settings;

pub use server::{RestApi, forbidden_response};
pub use session::AuthenticatedSession;
