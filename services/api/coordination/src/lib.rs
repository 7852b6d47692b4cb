//! State machines for consumer groups, work queues and Kafka transactions. They run on the leader of the shard that
//! stores their state, do no I/O, and take the time as an argument.
//!
//! They turn heartbeats, commits and worker requests into assignments, leases and rows for the shard's log. A partition
//! is never assigned while another member may still commit for it, and an event is never leased to two workers at once.
#![allow(missing_docs)] // Most public items are fields and variants with self-explanatory names.

mod assignment;
pub mod backlog;
pub mod colocation;
pub mod commit_journal;
pub mod compaction;
pub mod content_key;
pub mod departed;
pub mod domain_terms;
pub mod export;
pub mod group;
pub mod group_filter;
pub mod kafka;
mod position_history;
pub mod queue;
pub mod queue_settings;
pub mod stored;
pub mod subscription;
pub mod tenant_move;
pub mod transactions;
pub mod unencrypted;
