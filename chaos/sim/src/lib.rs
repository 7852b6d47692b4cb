//! A deterministic simulation that injects faults into Meridian's cores (its I/O-free state machines) and checks their
//! invariants.
//!
//! A seed produces a trace, coverage counts and the violated invariant, if any. The cores are production code, and all
//! their inputs derive from the seed. A run must not read a clock or start a thread, and a checker must not ask a core
//! for anything that it should track independently.

mod catalog_rows;
pub mod check;
mod cluster;
mod compactor;
pub mod coverage;
mod host;
pub mod mutants;
mod network;
mod node;
mod retention;
pub mod run;
mod swarm;
pub mod topology;
mod trace;
mod write_queue;

pub use cluster::{seed_has_balancing, seed_has_planned_stops};
