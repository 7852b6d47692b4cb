//! Authenticates and authorizes every call on the client listener before a service handles it.
//!
//! Admission yields a `Gateway` that is scoped to the caller and its grants, and resolves the tenant and stream that
//! the request names. It never performs the requested operation, and no later layer inspects credentials.

pub mod auth_service;
pub mod credentials;
pub mod key_usage;
pub mod login;
pub mod permission;
pub mod resolve;
