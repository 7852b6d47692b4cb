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

pub use agent::Agent;
pub use catalog_members::keep_catalog_members;
pub use catalog_shards::CatalogShards;
pub use founding::{
    ClusterPlan, Founder, FoundingError, join_cluster, join_region, report_feature_level, until_excluded,
    vetting,
};
pub use gaps::{Cause, Gap, GapBoard, SaveGaps};
pub use holders::Holders;
pub use incarnation::until_restored;
pub use inputs::Shards;
pub use missed::{MissedEvents, Standing};
pub use nodes::keep_nodes;
pub use presence::Presence;
pub use region::{Region, RegionConfig, Route};
pub use restoring::{keep_restored, left, who_hears};
pub use server::RegionServer;
pub use sources::{nodes_elsewhere, repair_sources};
pub use split_brain::announce_cluster;
pub use unread::read_by_all;
pub use wishes::WishError;
