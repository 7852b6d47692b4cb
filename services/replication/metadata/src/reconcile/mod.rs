//! Rules that need both the catalog and a region's placement, which do not know of each other.
//!
//! They compute the changes that bring the two into agreement, and must not do I/O, read a clock or use randomness.

mod nodes;
mod restore;

pub use nodes::{NodeChanges, check_removal, required_node_changes};
pub use restore::{required_restore, required_shard_restore};
