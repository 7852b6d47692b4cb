//! Implements `StreamService`, which creates, updates and deletes streams in the catalog.
//!
//! This module never touches stored events. Each region drops events according to the catalog.

pub mod deletions;
mod disk_forecast;
pub mod gaps;
pub(crate) mod retention;
pub(crate) mod settings;
pub mod stream_service;
