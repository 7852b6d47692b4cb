//! Copies a Confluent-compatible schema registry with its ids, and keeps the copy up to date.

mod client;
mod copier;
mod id_tracker;
mod snapshot;

pub use client::RegistrySettings;
pub(crate) use copier::SchemaCopier;
