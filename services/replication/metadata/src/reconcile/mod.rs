//! What is to be done so that the catalog and a region's placement agree: each knows something that the other does not.
//!
//! Flows in: both states, and how the group's members look. Flows out: changes of either. Must never do I/O, read a clock or draw a
//! random number. The catalog and placement know nothing of each other: rules that need both are here.

mod nodes;
mod restore;

pub use nodes::{Due, check_removal, due_changes};
pub use restore::{due_restore, due_restore_of_shards};
