//! Settings of a Raft group.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use meridian_types::{DiskUuid, NodeId};
use openraft::SnapshotPolicy;

use super::RaftStartError;
use super::disk_progress::DiskProgress;
use crate::store::NodeIdentity;

/// Called with the reason when Raft or its storage fails. Must end the process.
pub type FatalErrorHandler = Arc<dyn Fn(&str) + Send + Sync>;

/// Returns the production [`FatalErrorHandler`], which aborts the process.
pub fn aborting_fatal_error_handler() -> FatalErrorHandler {
    Arc::new(|reason| {
        tracing::error!(reason, "Raft failed; aborting the process");
        std::process::abort();
    })
}

/// Identity, storage and timing settings of a Raft group.
#[derive(Clone, Debug)]
pub struct RaftGroupConfig {
    /// The local node.
    pub node: NodeId,
    /// The UUID of the local node's disk.
    pub disk: DiskUuid,
    /// A directory used only for the group's files.
    pub dir: PathBuf,
    /// Numbers successive Raft groups of the same name, starting at 1. Each incarnation of a region bootstraps a new
    /// placement group, which rejects messages from the previous group.
    pub group_generation: u16,
    pub heartbeat_interval: Duration,
    pub min_election_timeout: Duration,
    /// Each election timeout is drawn at random between the minimum and this value.
    pub max_election_timeout: Duration,
    pub entries_between_snapshots: u64,
    /// Number of entries retained after a snapshot covers them, so that a node that was briefly down needs no snapshot.
    pub entries_retained_after_snapshot: u64,
    /// Worker threads of the Raft runtime, at least 2.
    pub worker_threads: usize,
    pub disk_progress: Arc<DiskProgress>,
}

impl RaftGroupConfig {
    /// Defaults for the catalog group, which spans a WAN.
    pub fn for_catalog(node: NodeId, disk: DiskUuid, dir: impl Into<PathBuf>) -> Self {
        Self {
            node,
            disk,
            dir: dir.into(),
            group_generation: 1,
            heartbeat_interval: Duration::from_millis(500),
            min_election_timeout: Duration::from_secs(2),
            max_election_timeout: Duration::from_secs(4),
            entries_between_snapshots: 10_000,
            entries_retained_after_snapshot: 50_000,
            worker_threads: 2,
            disk_progress: Arc::default(),
        }
    }

    /// Defaults for a placement group, which stays within a region.
    pub fn for_placement(node: NodeId, disk: DiskUuid, dir: impl Into<PathBuf>) -> Self {
        Self {
            heartbeat_interval: Duration::from_millis(100),
            min_election_timeout: Duration::from_millis(400),
            max_election_timeout: Duration::from_millis(800),
            ..Self::for_catalog(node, disk, dir)
        }
    }

    /// The empty file that exists while the group recovers from a disk rollback.
    pub(super) fn rollback_marker_file(&self) -> PathBuf {
        self.dir.join("rolled-back")
    }

    pub(super) fn node_identity(&self) -> NodeIdentity {
        NodeIdentity { node: self.node, disk: self.disk }
    }

    pub(super) fn to_openraft_config(&self, group: &str) -> Result<openraft::Config, RaftStartError> {
        let to_millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        openraft::Config {
            cluster_name: group.to_owned(),
            heartbeat_interval: to_millis(self.heartbeat_interval),
            election_timeout_min: to_millis(self.min_election_timeout),
            election_timeout_max: to_millis(self.max_election_timeout),
            install_snapshot_timeout: 120_000,
            max_payload_entries: 256,
            replication_lag_threshold: self
                .entries_retained_after_snapshot
                .max(2 * self.entries_between_snapshots),
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.entries_between_snapshots),
            max_in_snapshot_log_to_keep: self.entries_retained_after_snapshot,
            // Pre-vote stops a candidate that cannot win from disrupting the current leader.
            enable_pre_vote: Some(true),
            // `regain_leadership` does this instead.
            enable_leader_restore: Some(false),
            // A follower that was restored from a disk snapshot lacks entries that it acknowledged. Without this setting, the leader
            // never sends them again.
            allow_log_reversion: Some(true),
            ..openraft::Config::default()
        }
        .validate()
        .map_err(|error| RaftStartError::InvalidConfig(error.to_string()))
    }
}
