//! Provides the gateway with information about the node's process, configuration and disk.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use meridian_overview::DiskUsage;
use meridian_reads::node_info::NodeInfo;
use meridian_transport::metrics::Metrics;
use meridian_types::Timestamp;
use meridian_wire::v1;
use nix::sys::statvfs::statvfs;

use super::admin::render_metrics;
use super::{ApiServicesSlot, Node, usage_reports};
use crate::data_dir::DataDirLayout;
use crate::disk_syncs::DiskSyncLatencies;
use crate::tls::NodeTls;
use crate::{machine_memory, process, recent_warnings};

/// The unit of `st_blocks`, regardless of the file system's block size.
const STAT_BLOCK_BYTES: u64 = 512;

/// Implements [`NodeInfo`] for this node.
pub(super) struct LocalNodeInfo {
    started_at: Timestamp,
    config_toml: String,
    /// The value of `limits.memory`, in bytes.
    configured_memory_bytes: Option<u64>,
    data_dir: PathBuf,
    index_dir: PathBuf,
    api_services_slot: ApiServicesSlot,
    metrics: Arc<Metrics>,
    tls: NodeTls,
    disk_sync_latencies: Arc<DiskSyncLatencies>,
}

impl LocalNodeInfo {
    pub fn new(node: &Node, serving: &ApiServicesSlot) -> Self {
        let DataDirLayout { root: data_dir, index_dir, .. } = DataDirLayout::from_config(&node.config);
        let config_toml_result = node.config.effective_toml();
        Self {
            started_at: node.started_at,
            config_toml: config_toml_result
                .unwrap_or_else(|error| format!("# cannot display the configuration: {error}\n")),
            configured_memory_bytes: node.config.limits.memory.map(|memory| memory.0),
            data_dir,
            index_dir,
            api_services_slot: serving.clone(),
            metrics: node.metrics.clone(),
            tls: node.tls.clone(),
            disk_sync_latencies: node.disk_sync_latencies.clone(),
        }
    }

    /// Probes the disk's sync latency if there are too few samples.
    async fn probe_disk_sync_latency(&self) {
        let (syncs, data_dir) = (self.disk_sync_latencies.clone(), self.data_dir.clone());
        let probe_result =
            tokio::task::spawn_blocking(move || syncs.probe_if_too_few_samples(&data_dir)).await;
        if let Ok(Err(error)) = probe_result {
            tracing::debug!(%error, "failed to measure disk sync latency");
        }
    }
}

impl NodeInfo for LocalNodeInfo {
    fn started_at(&self) -> Timestamp {
        self.started_at
    }

    fn effective_config_toml(&self) -> String {
        self.config_toml.clone()
    }

    fn metrics(&self) -> BoxFuture<'_, String> {
        render_metrics(&self.api_services_slot, &self.metrics, &self.tls, &self.data_dir).boxed()
    }

    fn production_readiness_info(&self, should_probe_disk: bool) -> BoxFuture<'_, v1::NodeCondition> {
        async move {
            if should_probe_disk {
                self.probe_disk_sync_latency().await;
            }
            let memory_bound_bytes = u64::try_from(self.metrics.memory_bound_bytes.get()).ok();
            v1::NodeCondition {
                disk_syncs: self.disk_sync_latencies.latency_summary(),
                open_files: process::open_file_count(),
                most_open_files: process::max_open_files(),
                memory_bound_bytes: memory_bound_bytes.filter(|bytes| *bytes > 0),
                memory_bytes: machine_memory::available_memory_bytes()
                    .into_iter()
                    .chain(self.configured_memory_bytes)
                    .min(),
                certificates: self.tls.certificate_expiries(),
                ..v1::NodeCondition::default()
            }
        }
        .boxed()
    }

    fn recent_warnings(&self, limit: usize) -> Vec<v1::LogLine> {
        recent_warnings::latest_warning_lines(limit)
    }

    fn disk_usage(&self) -> io::Result<DiskUsage> {
        let filesystem_stats = statvfs(&self.data_dir)?;
        let block_bytes = filesystem_stats.fragment_size();
        Ok(DiskUsage {
            capacity_bytes: filesystem_stats.blocks().saturating_mul(block_bytes),
            free_bytes: filesystem_stats.blocks_available().saturating_mul(block_bytes),
            index_bytes: disk_usage_bytes(&self.index_dir)?,
        })
    }

    fn load_saved_usage_reports(&self) -> io::Result<Vec<u8>> {
        usage_reports::load_usage_reports(&self.data_dir)
    }

    fn save_usage_reports(&self, reports: &[u8]) -> io::Result<()> {
        usage_reports::save_usage_reports(&self.data_dir, reports)
    }
}

/// Disk space used by the files in `dir`. Files deleted during the scan are skipped.
fn disk_usage_bytes(dir: &Path) -> io::Result<u64> {
    let files = std::fs::read_dir(dir)?.filter_map(|file| file.ok()?.metadata().ok());
    Ok(files.map(|file| file.blocks() * STAT_BLOCK_BYTES).sum())
}
