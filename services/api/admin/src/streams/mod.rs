//! StreamService: streams are created, changed and deleted in the catalog.
//!
//! Flows in: requests that name streams. Flows out: changes for the catalog, and its rows. Must never touch what a stream
//! holds: regions drop events by what the catalog says.

pub mod deletions;
pub mod gaps;
mod outlook;
pub(crate) mod retention;
pub(crate) mod settings;
mod stream_message;
pub mod stream_service;
