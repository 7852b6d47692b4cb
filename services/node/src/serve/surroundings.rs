//! Provides the gateway with information about the node's process, configuration and disk.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use meridian_overview::DiskUse;
use meridian_reads::surroundings::Surroundings;
use meridian_transport::metrics::Metrics;
use meridian_types::Timestamp;
use meridian_wire::v1;
use nix::sys::statvfs::statvfs;

use super::admin::metrics_text;
use super::{Node, Serving, usage_reports};
use crate::disk_syncs::DiskSyncs;
use crate::folder::Layout;
use crate::tls::NodeTls;
use crate::{machine_memory, process, recent_trouble};

/// The unit of `st_blocks`, regardless of the file system's block size.
const BLOCK: u64 = 512;

/// Implements [`NodeInfo`] for this node.
pub(super) struct NodeSurroundings {
    started: Timestamp,
    configuration: String,
    data: PathBuf,
    index: PathBuf,
    serving: Serving,
    metrics: Arc<Metrics>,
    tls: NodeTls,
    disk_syncs: Arc<DiskSyncs>,
}

impl NodeSurroundings {
    pub fn new(node: &Node, serving: &Serving) -> Self {
        let Layout { root: data, index, .. } = Layout::of(&node.config);
        let configuration = node.config.in_force();
        Self {
            started: node.started,
            configuration: configuration
                .unwrap_or_else(|error| format!("# cannot display the configuration: {error}\n")),
            data,
            index,
            serving: serving.clone(),
            metrics: node.metrics.clone(),
            tls: node.tls.clone(),
            disk_syncs: node.disk_syncs.clone(),
        }
    }

    /// Probes the disk's sync latency if there are too few samples.
    async fn measure(&self) {
        let (syncs, data) = (self.disk_syncs.clone(), self.data.clone());
        let measured = tokio::task::spawn_blocking(move || syncs.measure(&data)).await;
        if let Ok(Err(error)) = measured {
            tracing::debug!(%error, "failed to measure disk sync latency");
        }
    }
}

impl Surroundings for NodeSurroundings {
    fn started(&self) -> Timestamp {
        self.started
    }

    fn configuration(&self) -> String {
        self.configuration.clone()
    }

    fn metrics(&self) -> BoxFuture<'_, String> {
        metrics_text(&self.serving, &self.metrics, &self.tls, &self.data).boxed()
    }

    fn condition(&self, measure: bool) -> BoxFuture<'_, v1::NodeCondition> {
        async move {
            if measure {
                self.measure().await;
            }
            let bound = u64::try_from(self.metrics.memory_bound_bytes.get()).ok();
            v1::NodeCondition {
                disk_syncs: self.disk_syncs.tell(),
                open_files: process::open_files(),
                most_open_files: process::most_open_files(),
                memory_bound_bytes: bound.filter(|bytes| *bytes > 0),
                memory_bytes: machine_memory::available(),
                certificates: self.tls.certificates(),
                ..v1::NodeCondition::default()
            }
        }
        .boxed()
    }

    fn last_trouble(&self, most: usize) -> Vec<v1::LogLine> {
        recent_trouble::last(most)
    }

    fn disk(&self) -> io::Result<DiskUse> {
        let system = statvfs(&self.data)?;
        let block = system.fragment_size();
        Ok(DiskUse {
            size: system.blocks().saturating_mul(block),
            free: system.blocks_available().saturating_mul(block),
            index: taken_by(&self.index)?,
        })
    }

    fn saved_reports(&self) -> io::Result<Vec<u8>> {
        usage_reports::load(&self.data)
    }

    fn save_reports(&self, reports: &[u8]) -> io::Result<()> {
        usage_reports::save(&self.data, reports)
    }
}

/// Disk space used by the files in `dir`. Files deleted during the scan are skipped.
fn taken_by(folder: &Path) -> io::Result<u64> {
    let files = std::fs::read_dir(folder)?.filter_map(|file| file.ok()?.metadata().ok());
    Ok(files.map(|file| file.blocks() * BLOCK).sum())
}
