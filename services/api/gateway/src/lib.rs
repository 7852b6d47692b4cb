//! The gateway crate, which authenticates clients and serves their publishes and subscriptions.
//!
//! [`Gateway`] authenticates and authorizes every call, writes the audit log and enforces quotas. The group, session and
//! administrative services are separate crates that build on it. This crate opens no files, and rejects a batch only
//! before the batch has been assigned an offset.

pub mod admission;
pub mod audit;
pub mod catalog_changes;
pub mod cursors;
pub mod event_service;
pub mod gateway;
pub mod grpc_web;
pub mod late_events;
pub mod publish;
pub mod quorum;
pub mod quotas;
pub mod regional_history;
pub mod schemas;
pub mod subscribe;
pub mod system_events;

pub use gateway::{EnvironmentBadge, Gateway, GatewayConfig};
