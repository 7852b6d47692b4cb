//! The interface through which the API services, which open no files, read the node's settings, disk usage and metrics.

use std::io;

use futures::future::BoxFuture;
use meridian_types::Timestamp;
use meridian_wire::v1;

use meridian_overview::DiskUsage;

/// Gives the API services access to the node process: its start time, configuration, metrics, logs and data disk.
pub trait NodeInfo: Send + Sync + 'static {
    /// Returns the start time of the process.
    fn started_at(&self) -> Timestamp;

    /// Returns the effective settings as a `node.toml`, without secrets.
    fn effective_config_toml(&self) -> String;

    /// Returns the text that the admin listener serves at `/metrics`.
    fn metrics(&self) -> BoxFuture<'_, String>;

    /// Returns the production-readiness facts about the node's process and machine. If `measure` is set, outdated
    /// measurements are taken again.
    fn production_readiness_info(&self, measure: bool) -> BoxFuture<'_, v1::NodeCondition>;

    /// Returns the most recent warnings and errors in the node's log, up to the given number, oldest first.
    fn recent_warnings(&self, limit: usize) -> Vec<v1::LogLine>;

    /// Returns the usage of the data disk. Blocks.
    ///
    /// # Errors
    /// Any I/O error.
    fn disk_usage(&self) -> io::Result<DiskUsage>;

    /// Returns the usage reports saved by an earlier run, or an empty vector if there are none. Blocks.
    ///
    /// # Errors
    /// Any I/O error.
    fn load_saved_usage_reports(&self) -> io::Result<Vec<u8>>;

    /// Saves usage reports for the node's next start, replacing any saved earlier. This call blocks on disk I/O.
    ///
    /// # Errors
    /// Any I/O error.
    fn save_usage_reports(&self, reports: &[u8]) -> io::Result<()>;
}
