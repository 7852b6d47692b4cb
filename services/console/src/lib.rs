//! Serves the web console's static assets and the manual, and rejects cross-site requests.
//!
//! This crate looks only at a request's path and headers. It knows nothing about API calls or principals.

mod files;
mod request_guard;

pub use files::{PAGE_HEADERS, serve_page};
pub use request_guard::{RequestGuard, SessionCookieMode, is_cross_site, is_loopback_host};
