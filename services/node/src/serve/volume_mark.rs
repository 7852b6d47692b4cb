//! Keeps `volume.mark` up to date while the storage is open, and restarts a node whose disk was rolled back.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use meridian_metadata::catalog::FeatureLevel;
use meridian_region::{check_for_disk_rollback, record_boot};
use meridian_storage::volume::VolumeMarkFile;
use meridian_storage::{Disk, DiskIdentity};
use meridian_types::Boot;

use super::Node;
use super::error::ServeError;

const MARK_WRITE_INTERVAL: Duration = Duration::from_millis(250);

pub(super) async fn store_mark(mark_file: &Arc<VolumeMarkFile>) -> io::Result<()> {
    let mark_file = mark_file.clone();
    tokio::task::spawn_blocking(move || mark_file.store()).await?
}

pub(super) async fn run_mark_writer(mark_file: Arc<VolumeMarkFile>) {
    let mut has_failed = false;
    loop {
        let result = store_mark(&mark_file).await;
        if !has_failed && let Err(error) = &result {
            tracing::warn!(%error, "cannot write volume.mark; will retry");
        }
        has_failed = result.is_err();
        tokio::time::sleep(MARK_WRITE_INTERVAL).await;
    }
}

/// Returns the error that stops the node if its disk was rolled back. Otherwise records this start, and never returns.
pub(super) async fn wait_for_disk_rollback(
    node: &Node,
    disk: &dyn Disk,
    mark_file: &Arc<VolumeMarkFile>,
) -> ServeError {
    let boot = node.local_node.boot_number;
    if let Some(recorded_boot) = check_for_disk_rollback(&node.region, mark_file.reported_boot()).await {
        tracing::error!(%boot, %recorded_boot, "this node's disk was rolled back; restarting to recover from the other replicas");
        let result = record_rollback(disk, mark_file, recorded_boot.max(boot));
        return result.err().unwrap_or(ServeError::DiskRolledBack);
    }
    mark_file.note_reported_boot(boot);
    while !node.catalog.state().has_feature_level(FeatureLevel::V0_4) || store_mark(mark_file).await.is_err()
    {
        tokio::time::sleep(MARK_WRITE_INTERVAL).await;
    }
    mark_file.require_end_marker();
    record_boot(&node.region).await;
    std::future::pending().await
}

/// Gives the next start an unused boot number and unsure replicas. If this is interrupted, the next start detects the
/// rollback again.
pub(super) fn record_rollback(
    disk: &dyn Disk,
    mark_file: &VolumeMarkFile,
    last_boot: Boot,
) -> Result<(), ServeError> {
    while DiskIdentity::increment_boot_count(disk)? < last_boot {}
    mark_file.note_rollback(last_boot);
    mark_file.store().map_err(|source| ServeError::System { context: "cannot write volume.mark", source })
}
