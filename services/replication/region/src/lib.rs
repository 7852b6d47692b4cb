//! Coordinates the nodes of one region (docs/internals/replication.md): carries replica traffic, drives placement and
//! forwards publishes to shard leaders.
//!
//! This crate only moves messages, proposals and election results. The shard core decides what is appended, committed
//! and acknowledged, and the placement state machine and its driver decide who leads.

mod adopted_deletions;
mod agent;
mod auto_restore;
mod balance_status;
mod batch_outcome;
mod blocked_drains;
mod boot_record;
mod bootstrap;
mod catalog_members;
mod catalog_shards;
mod config;
mod convert;
mod divergence;
mod driver_clock;
mod driver_runner;
mod elections;
mod eviction_limits;
mod feeds;
mod former_replicas;
mod forward;
mod freshness;
mod gap_recorder;
mod gaps;
mod handover;
mod holders;
mod incarnation;
mod initial_members;
mod inputs;
mod kept_frames;
mod late_frames;
mod link_policy;
mod load_sampler;
mod log_copies;
mod majority_starts;
mod membership;
mod mirror_floor;
mod mirror_repair;
mod mirror_rewind;
mod operator_changes;
mod past_shards;
mod peer_connection;
mod planned_election;
mod presence;
mod proposals;
mod readiness;
mod refill;
mod region;
mod region_restore;
mod replica_barrier;
mod replica_lag;
mod replica_lag_report;
mod replica_transport;
mod saved_tails;
mod schemas;
mod sealed_logs;
mod server;
mod shard_restore;
mod sources;
mod split_brain;
mod stop_states;
#[cfg(test)]
mod tests_support;
pub mod tier_coverage;
pub mod tier_recovery;
mod zones;

pub use agent::RegionAgent;
pub use auto_restore::{
    AutoRestoreConfig, find_live_suspect_and_witness, run_auto_restore, survey_surviving_data,
};
pub use batch_outcome::{BatchOutcome, batch_outcome};
pub use blocked_drains::{shards_blocking_drains, watch_draining_nodes};
pub use boot_record::{check_for_disk_rollback, record_boot};
pub use bootstrap::{
    BootstrapError, BootstrapPlan, Founder, build_peer_validator, join_cluster, join_region,
    report_feature_level, wait_until_removed_or_superseded,
};
pub use catalog_members::reconcile_catalog_members;
pub use catalog_shards::CatalogBackedShardCatalog;
pub use config::RegionConfig;
pub use convert::{forward_result_from_wire, forward_result_to_wire, publish_from_wire, publish_to_wire};
pub use eviction_limits::EvictionLimits;
pub use former_replicas::delete_former_replicas;
pub use gap_recorder::{GapRecorder, GapStatus, record_gap_frames, start_after_expired_gaps, unfilled_gaps};
pub use gaps::{Gap, GapCause, GapRegistry, SaveGapsCallback};
pub use holders::ReadableReplicas;
pub use incarnation::wait_until_region_restored;
pub use inputs::{ClusterAccess, RewindRequest, ShardCatalog};
pub use late_frames::{is_past_shard_complete, run_late_frame_recovery};
pub use link_policy::CatalogLinkPolicy;
pub use majority_starts::adopt_majority_starts;
pub use membership::reconcile_nodes;
pub use mirror_floor::mirrored_seq_lookup;
pub use mirror_repair::{HomePublisher, PrecedingCutLookup, RemoteBatch, RemoteLaneReader, repair_mirrors};
pub use mirror_rewind::{diverged_shards, wait_for_rewind_request};
pub use operator_changes::PlacementChangeError;
pub use presence::NodeLiveness;
pub use region::{LeaderLocation, Region};
pub use region_restore::{RegionRestoreError, run_region_restores, seal_region};
pub use replica_barrier::find_lagging_replicas;
pub use replica_transport::replica_transport;
pub use schemas::MirroredSchemas;
pub use server::RegionServer;
pub use shard_restore::{
    KnownEndsLookup, ShardRestoreError, ShardRestoreMode, adopted_lanes_in_shard, restore_shards,
    run_shard_restores,
};
pub use sources::{remote_nodes_lookup, repair_sources};
pub use split_brain::announce_cluster_to_founders;
pub use zones::{report_zone, wait_for_zone_report};
