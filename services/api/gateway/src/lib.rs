//! The gateway admits clients and serves their publishes and subscriptions.
//!
//! It authenticates and authorizes every call, writes the audit log and enforces quotas. It opens no files, and rejects a batch only
//! before the batch has been assigned an offset.

pub mod admission;
pub mod audit;
pub mod catalog_changes;
pub mod event_service;
pub mod gateway;
pub mod grpc_web;
pub mod publish;
pub mod quotas;
pub mod subscribe;
pub mod system_events;

pub use gateway::{Environment, Gateway, GatewayConfig};
