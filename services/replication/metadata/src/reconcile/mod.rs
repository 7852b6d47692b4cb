//! Rules that need both the catalog and a region's placement, which do not know of each other.
//!
//! They compute the changes that bring the two into agreement, and must not do I/O, read a clock or use randomness.

mod nodes;
mod restore;

pub use nodes::{Due, check_removal, due_changes};
pub use restore::{due_restore, due_restore_of_shards};
