//! Restores a stream's lanes at their original offsets (docs/internals/backups.md).

pub(crate) mod begin;
mod down_nodes;
pub(crate) mod end;
pub(crate) mod lane_ends;
mod mirrors;
mod phases;
pub(crate) mod place;
