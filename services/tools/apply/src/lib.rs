//! The commands that apply and compare YAML resources, and that export YAML and Terraform configuration.

mod commands;
mod document;
mod export;
mod failure;
mod files;
mod hcl;
mod json_layout;
mod manifest;
mod plan;
mod prune;

pub use commands::{ApplyArgs, DiffArgs, apply, diff};
pub use export::export;
pub use meridian_resources::ExportFormat;
