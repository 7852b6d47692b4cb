//! Serves consumer groups, work queues and Kafka transactions. [`manager::GroupManager`] drives their state machines,
//! which are in the coordination crate, and performs their I/O.
//!
//! Any node accepts a request and routes it to the group's coordinator, which is the leader of the shard that stores
//! the group. A response never exposes state that is not committed to the log.

pub mod backup_cut;
pub mod compaction;
pub mod content_keys;
mod coordinate;
mod domain;
mod domain_resumer;
pub mod errors;
pub mod export;
mod fallback;
pub mod group_service;
pub mod home_failover;
mod kafka_membership;
pub mod lag;
pub mod lookup;
mod majority_lease;
pub mod manager;
pub mod peer_requests;
pub mod protection;
pub mod queue;
pub mod queue_service;
pub mod region_failover;
pub mod region_inventory;
pub mod rejection_log;
pub mod restriction;
pub mod routing;
pub mod runtime;
mod share_groups;
pub mod stats;
mod tenant_fence;
pub mod tenant_move;
pub mod transactions;

pub use coordinate::handover::confirm_groups_active;
