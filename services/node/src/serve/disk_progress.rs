//! Stores this node's progress count and sends it to the other nodes, so that they can reveal a rollback of its disk.
//!
//! The count is read before Raft starts, and grows from feature level 14. A failed write is repeated.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use meridian_metadata::catalog::FeatureLevel;
use meridian_metadata::{DiskProgress, PlacementHandle};
use meridian_storage::Disk;
use meridian_storage::volume::VolumeMarkFile;
use meridian_types::NodeId;
use tokio::task::JoinSet;

use super::Node;
use super::error::ServeError;
use super::volume_mark::record_rollback;

const PROGRESS_FILE: &str = "progress-1";
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// Nodes of other regions receive the count only once in this many intervals.
const INTERVALS_PER_REMOTE_REPORT: u64 = 4;
const PROGRESS_REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Reads the counts. If the file is missing or unreadable, the other nodes treat the disk as rolled back.
pub(super) fn load_disk_progress(disk: &dyn Disk) -> Arc<DiskProgress> {
    let bytes = disk.open(PROGRESS_FILE).and_then(|file| {
        // A killed process may have left a count only in the page cache. The sync can fail on a full disk, which
        // must not look like a rollback.
        let _ = file.sync_data();
        let mut bytes = vec![0u8; file.len()? as usize];
        file.read_at(&mut bytes, 0)?;
        Ok(bytes)
    });
    Arc::new(DiskProgress::decode(&bytes.unwrap_or_default(), rand::random()))
}

fn write_progress_file(disk: &dyn Disk, bytes: &[u8], may_be_new: bool) -> io::Result<()> {
    let file = match disk.open(PROGRESS_FILE) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => disk.create(PROGRESS_FILE)?,
        result => result?,
    };
    file.write_at(bytes, 0)?;
    file.sync_data()?;
    if may_be_new { disk.sync_dir() } else { Ok(()) }
}

/// Returns when a rollback requires a restart. Runs while the node joins its cluster, which can need Raft.
pub(super) async fn wait_for_rollback_restart(
    node: &Node,
    placement: &PlacementHandle,
    disk: &dyn Disk,
) -> ServeError {
    loop {
        node.disk_progress.rollback_detected().await;
        if let Err(error) = handle_rollback(node, placement, disk) {
            return error;
        }
    }
}

/// Advances and reports the count while the node writes. Returns when a rollback requires a restart.
pub(super) async fn track_disk_progress(
    node: &Node,
    placement: &PlacementHandle,
    disk: &Arc<dyn Disk>,
    mark_file: &OnceLock<Arc<VolumeMarkFile>>,
) -> ServeError {
    let progress = &node.disk_progress;
    let mut is_checked = false;
    let mut reporter = ProgressReporter::default();
    let (mut counted_writes, mut stored_bytes, mut has_failed) = (None, Vec::<u8>::new(), false);
    loop {
        if let Err(error) = handle_rollback(node, placement, &**disk) {
            return error;
        }
        let is_enabled = {
            let catalog = node.catalog.state();
            catalog.has_feature_level(FeatureLevel::V0_4)
                && catalog.nodes_and_witnesses().any(|row| row.id != node.local_node.node)
        };
        if is_enabled {
            // A count that grew before a majority had checked it could hide a rollback from the next process.
            is_checked |= if has_region_peers(node, placement) {
                mark_file.get().is_some_and(|mark| mark.reported_boot() >= node.local_node.boot_number)
            } else {
                node.catalog.leader().is_some()
            };
            let raft_writes =
                [node.catalog.status(), placement.status()].map(|raft| (raft.term, raft.last_log_index));
            let writes =
                is_checked.then(|| (raft_writes, mark_file.get().map(|mark| mark.synced_round_number())));
            let count = progress.count() + u64::from(is_checked && writes != counted_writes);
            let bytes = progress.encode(count);
            if bytes != stored_bytes {
                let (disk, may_be_new) = (Arc::clone(disk), stored_bytes.is_empty());
                let write = move || write_progress_file(&*disk, &bytes, may_be_new).map(|()| bytes);
                match tokio::task::spawn_blocking(write).await.unwrap_or_else(|error| Err(error.into())) {
                    Ok(bytes) => {
                        progress.advance_to(count);
                        (counted_writes, stored_bytes, has_failed) = (writes, bytes, false);
                    }
                    Err(_) if has_failed => {}
                    Err(error) => {
                        has_failed = true;
                        tracing::warn!(%error, "cannot write {PROGRESS_FILE}; will retry");
                    }
                }
            }
            reporter.send_due_reports(node);
        }
        let _ = tokio::time::timeout(PROGRESS_INTERVAL, progress.rollback_detected()).await;
    }
}

#[derive(Default)]
struct ProgressReporter {
    interval_count: u64,
    sent_counts: BTreeMap<NodeId, u64>,
    /// Each request returns its recipient if it fails.
    requests: JoinSet<Option<NodeId>>,
}

impl ProgressReporter {
    /// Sends a request, whose header has the count, to the nodes that lack it. Raft alone links no two followers.
    fn send_due_reports(&mut self, node: &Node) {
        while let Some(result) = self.requests.try_join_next() {
            if let Ok(Some(peer)) = result {
                self.sent_counts.remove(&peer);
            }
        }
        let includes_remote_nodes = self.interval_count.is_multiple_of(INTERVALS_PER_REMOTE_REPORT);
        self.interval_count += 1;
        let (state, count) = (node.catalog.state(), node.disk_progress.count());
        for row in state.nodes_and_witnesses().filter(|row| row.id != node.local_node.node) {
            if (includes_remote_nodes || row.region == node.local_origin.region)
                && self.sent_counts.insert(row.id, count) != Some(count)
            {
                let (catalog, peer) = (node.catalog.clone(), row.id);
                self.requests.spawn(async move {
                    catalog.quorum_status_of(peer, PROGRESS_REPORT_TIMEOUT).await.is_none().then_some(peer)
                });
            }
        }
    }
}

fn has_region_peers(node: &Node, placement: &PlacementHandle) -> bool {
    placement.state().nodes().any(|(id, _)| id != node.local_node.node)
}

/// Fails if the disk was rolled back and the node must restart. A node that is alone in its region recovers without a
/// restart, because its replicas consult the mirrors at every start.
fn handle_rollback(node: &Node, placement: &PlacementHandle, disk: &dyn Disk) -> Result<(), ServeError> {
    let Some(count) = node.disk_progress.count_after_rollback() else { return Ok(()) };
    tracing::error!("this node's disk was rolled back; recovering from the other nodes");
    if has_region_peers(node, placement) {
        return Err(ServeError::DiskRolledBack);
    }
    node.region.note_lost_writes();
    begin_raft_recovery(node, placement, disk, count)?;
    node.disk_progress.resume_after_rollback(count);
    Ok(())
}

/// Records a rollback that another node has revealed, for the next start. The volume must be closed.
pub(super) fn record_detected_rollback(
    node: &Node,
    placement: &PlacementHandle,
    disk: &Arc<dyn Disk>,
) -> Result<(), ServeError> {
    let Some(count) = node.disk_progress.count_after_rollback() else { return Ok(()) };
    record_rollback(&**disk, &VolumeMarkFile::open(Arc::clone(disk)), node.local_node.boot_number)?;
    begin_raft_recovery(node, placement, &**disk, count)
}

/// Stores the new count last, so that the rollback is detected again if this is interrupted.
fn begin_raft_recovery(
    node: &Node,
    placement: &PlacementHandle,
    disk: &dyn Disk,
    count: u64,
) -> Result<(), ServeError> {
    node.catalog
        .begin_rollback_recovery()
        .and_then(|()| placement.begin_rollback_recovery())
        .and_then(|()| write_progress_file(disk, &node.disk_progress.encode(count), true))
        .map_err(|source| ServeError::System { context: "cannot record the disk rollback", source })
}
