//! The commands that add, remove, fail over and restore regions, and control the links between them.

pub mod balance;
pub mod link;
pub mod region_add;
pub mod region_failback;
pub mod region_failover;
pub mod region_list;
pub mod region_remove;
pub mod region_restore;
pub mod shard_count;
pub mod upgrade;
