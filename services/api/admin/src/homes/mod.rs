//! Moves the homes of home streams and ordered streams (docs/internals/home-streams.md).
//!
//! A request only records in the catalog that a move has begun. The new home region then finishes it, so a move
//! survives the loss of the node that received the request.

pub mod automatic_failover;
pub mod catalog_leader;
pub mod conversion;
pub(crate) mod cut;
mod domain_cut;
pub mod domain_mover;
mod dry_run;
pub mod excluded_commits;
pub(crate) mod failover_records;
mod forced_cut;
pub mod known_ends;
pub mod mover;
mod ordered_conversion;
pub(crate) mod probes;
mod survey;
mod voters;
