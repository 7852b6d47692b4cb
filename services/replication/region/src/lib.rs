//! Coordinates the nodes of one region (docs/internals/replication.md): carries replica traffic, drives placement and
//! forwards publishes to shard leaders.
//!
//! This crate only moves messages, proposals and election results. The shard core decides what is appended, committed
//! and acknowledged, and the placement state machine and its driver decide who leads.

mod agent;
mod initial_members;
mod catalog_members;
mod catalog_shards;
mod convert;
mod driver_clock;
mod driver_runner;
mod elections;
mod feeds;
mod forward;
mod bootstrap;
mod gaps;
mod holders;
mod incarnation;
mod inputs;
mod missed;
mod membership;
mod peer_connection;
mod presence;
mod readiness;
mod region;
mod auto_restore;
mod server;
mod sources;
mod split_brain;
#[cfg(test)]
mod tests_support;
mod mirror_floor;
mod freshness;
mod operator_changes;

pub use agent::RegionAgent;
pub use catalog_members::reconcile_catalog_members;
pub use catalog_shards::CatalogShards;
pub use bootstrap::{
    ClusterPlan, Founder, BootstrapError, join_cluster, join_region, report_feature_level, until_excluded,
    peer_validator,
};
pub use gaps::{GapCause, Gap, GapRegistry, SaveGaps};
pub use holders::Holders;
pub use incarnation::until_restored;
pub use inputs::ShardCatalog;
pub use missed::{GapRecorder, GapStatus};
pub use membership::reconcile_nodes;
pub use presence::Presence;
pub use region::{Region, RegionConfig, Route};
pub use auto_restore::{run_auto_restore, survey_surviving_data, find_live_suspect};
pub use server::RegionServer;
pub use sources::{remote_nodes, repair_sources};
pub use split_brain::announce_cluster;
pub use mirror_floor::mirrored_by_all;
pub use operator_changes::PlacementChangeError;
