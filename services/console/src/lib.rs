//! Serves the web console's static assets and rejects cross-site requests.
//!
//! This crate looks only at a request's path and headers. It knows nothing about API calls or principals.

mod files;
mod own_requests;

pub use files::{PAGE_HEADERS, serve_page};
pub use own_requests::{CookieMode, RequestGuard, is_loopback};
