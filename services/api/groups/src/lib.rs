//! What members, workers and operators want of consumer groups and work queues.
//!
//! Flows in: their calls, at any node. Flows out: the answers of a group's coordinator, the node that leads the shard whose log keeps the group,
//! and how far a group is behind. Must never tell anybody what the log has not kept.

pub(crate) mod ask;
pub(crate) mod backup_service;
pub(crate) mod coordinate;
mod export;
pub(crate) mod find;
mod forget;
pub(crate) mod group_service;
pub(crate) mod lag;
mod protection;
mod queue;
pub(crate) mod queue_service;
mod refusals;
mod transactions;
