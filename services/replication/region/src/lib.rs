//! Coordinates the nodes of one region (docs/internals/replication.md): carries replica traffic, drives placement and
//! forwards publishes to shard leaders.
//!
//! This crate only moves messages, proposals and election results. The shard core decides what is appended, committed
//! and acknowledged, and the placement state machine and its driver decide who leads.

mod agent;
mod arrivals;
mod catalog_members;
mod catalog_shards;
mod convert;
mod driver_clock;
mod driving;
mod elections;
mod feeds;
mod forward;
mod founding;
mod gaps;
mod holders;
mod incarnation;
mod inputs;
mod missed;
mod nodes;
mod peer_connection;
mod presence;
mod readiness;
mod region;
mod restoring;
mod server;
mod sources;
mod split_brain;
#[cfg(test)]
mod tests_support;
mod unread;
mod whole;
mod wishes;

pub use agent::RegionAgent;
pub use catalog_members::reconcile_catalog_members;
pub use catalog_shards::CatalogShards;
pub use founding::{
    ClusterPlan, Founder, BootstrapError, join_cluster, join_region, report_feature_level, until_excluded,
    peer_validator,
};
pub use gaps::{GapCause, Gap, GapRegistry, SaveGaps};
pub use holders::Holders;
pub use incarnation::until_restored;
pub use inputs::ShardCatalog;
pub use missed::{GapRecorder, GapStatus};
pub use nodes::reconcile_nodes;
pub use presence::Presence;
pub use region::{Region, RegionConfig, Route};
pub use restoring::{run_auto_restore, survey_surviving_data, find_live_suspect};
pub use server::RegionServer;
pub use sources::{remote_nodes, repair_sources};
pub use split_brain::announce_cluster;
pub use unread::mirrored_by_all;
pub use wishes::PlacementChangeError;
