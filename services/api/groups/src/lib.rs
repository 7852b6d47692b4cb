//! What members, workers and operators want of consumer groups and work queues.
//!
//! Flows in: their calls, at any node. Flows out: the answers of a group's coordinator, the node that leads the shard whose log keeps the group,
//! and how far a group is behind. Must never tell anybody what the log has not kept.

pub mod ask;
mod coordinate;
pub mod export;
pub mod find;
pub mod forget;
pub mod group_service;
mod kafka_membership;
pub mod lag;
pub mod manager;
pub mod protection;
pub mod queue;
pub mod queue_service;
pub mod refusals;
pub mod runtime;
mod share_groups;
pub mod transaction_log;
pub mod transactions;
