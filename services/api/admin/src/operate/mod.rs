//! Implements ClusterService, through which operators inspect and change nodes, shards and links, and see the data at
//! risk.
//!
//! Any node accepts a call. Changes are only proposed here; the leaders of the catalog and placement groups carry them
//! out.

mod add_region;
pub mod address_checks;
pub mod at_risk;
mod balance;
pub mod busy_streams;
pub(crate) mod cluster_service;
mod convert_stream;
pub(crate) mod diverged_mirrors;
pub mod drain;
pub mod dry_run_service;
mod expiry_gauges;
pub mod extra_listeners;
pub mod failover;
pub mod gauges;
mod group_gauges;
mod group_moves;
mod home_moves;
pub mod joining;
pub mod link_service;
mod losses;
pub mod move_cleanup;
pub(crate) mod move_stream;
pub mod node_proxy;
pub(crate) mod nodes;
pub mod overview;
pub mod remove_region;
mod repair_reads;
mod root_cause;
pub mod set_draining;
pub mod set_erasure;
mod shard_count;
pub(crate) mod shards;
pub mod stalled_transactions;
pub(crate) mod tier_drain;
pub(crate) mod topology_messages;
pub mod topology_service;
mod upgrade;
