//! The commands that apply, compare and export YAML resources.

mod commands;
mod document;
mod export;
mod failure;
mod files;
mod json_layout;
mod manifest;
mod plan;
mod prune;

pub use commands::{ApplyArgs, DiffArgs, apply, diff};
pub use export::export;
