//! Rules that compute the changes needed to bring the catalog and a region's placement into agreement. The rules are
//! here because neither state machine can read the other.
//!
//! The rules must not do I/O, read a clock or use randomness.

mod nodes;

pub use nodes::{RequiredNodeChanges, check_node_removal_loses_no_data, required_node_changes};
