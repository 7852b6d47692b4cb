//! Keeps the catalog and a region's placement consistent, by computing the changes that each needs. These rules are a
//! separate module because neither state machine can read the other.
//!
//! The rules must not do I/O, read a clock or use randomness.

mod nodes;

pub use nodes::{RequiredNodeChanges, check_node_removal_loses_no_data, required_node_changes};
