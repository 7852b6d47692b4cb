//! Writes the audit stream, which records changes and denied requests.
//!
//! A change is applied only after its audit record is stored. A second record then gives its outcome.

pub mod changes;
pub mod journal;
pub mod request;
