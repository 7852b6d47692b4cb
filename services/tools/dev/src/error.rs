//! The error type for local clusters.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use meridian_node::config::{ConfigError, MAX_FOUNDERS, WanTableError};
use meridian_node::data_dir::DataDirError;
use meridian_node::lock::LockError;
use meridian_tls::TlsError;
use meridian_types::{RegionName, counted};

/// An error from starting a local cluster or one of its nodes.
#[derive(Debug, thiserror::Error)]
pub enum DevError {
    /// The total number of nodes is zero or too large.
    #[error("--nodes {nodes_per_region} is out of range: {} would have {} nodes in total, but a local cluster must have 1 \
     to {MAX_FOUNDERS}", counted(*region_count, "region"), u64::from(*nodes_per_region) * *region_count as u64)]
    InvalidNodeCount {
        /// Nodes per region.
        nodes_per_region: u32,
        region_count: usize,
    },
    /// The list of regions is empty or has a duplicate.
    #[error("--regions: {0}")]
    InvalidRegions(String),
    /// `--data` points to a single node's data directory instead of a cluster's directory.
    #[error("{} is the data directory of a single node; pass the directory of the whole local cluster, or a new directory", dir.display())]
    SingleNodeDataDir { dir: PathBuf },
    /// The directory contains a cluster with different regions.
    #[error(
        "{} contains a local cluster with regions {existing_regions}, not {requested_regions}: omit --regions to resume that \
         cluster (`meridian dev add-region` then adds a region), or use another --data directory",
        dir.display()
    )]
    RegionsMismatch { dir: PathBuf, existing_regions: String, requested_regions: String },
    /// The directory contains a cluster with a different number of nodes.
    #[error(
        "cannot resize the local cluster in {} with --nodes: the node count is {existing_count} in region \
         {region}, not {requested_count}. Omit --nodes to resume the cluster, or use another --data directory",
        dir.display()
    )]
    NodeCountMismatch { dir: PathBuf, region: RegionName, existing_count: usize, requested_count: u32 },
    /// The directory contains a cluster with a different base port.
    #[error(
        "cannot change the ports of the local cluster in {}: it has base port {existing_port}, not \
         {requested_port}. Omit --base-port to resume the cluster, or use another --data directory",
        dir.display()
    )]
    BasePortMismatch { dir: PathBuf, existing_port: u16, requested_port: u16 },
    #[error("no local cluster is running in {}: start it with `meridian dev`, or pass its directory with --data", dir.display())]
    NotRunning { dir: PathBuf },
    #[error("region {region} {}; choose another name", if *was_removed { "was removed, and its name cannot be reused" } else { "already exists" })]
    RegionExists { region: RegionName, was_removed: bool },
    #[error(
        "cannot add region {region}: a local cluster has at most {MAX_FOUNDERS} nodes; use a smaller --nodes"
    )]
    TooManyNodes { region: RegionName },
    /// The port range would extend beyond 65535.
    #[error("--base-port {base_port} is too high: {} would need ports up to {last_port}, but the maximum is 65535", counted(*node_count, "node"))]
    BasePortTooHigh {
        base_port: u16,
        node_count: usize,
        /// The highest port needed.
        last_port: u32,
    },
    #[error(
        "port {port} ({listener_name} listener of {node}) is in use: {source}. Stop the process that uses the \
         port, or choose another {remedy}"
    )]
    PortInUse {
        port: u16,
        /// `client`, `peer`, `admin`, `kafka` or `schema_registry`.
        listener_name: &'static str,
        node: String,
        /// The command-line option that the user should change to avoid the port.
        remedy: &'static str,
        source: io::Error,
    },
    #[error("cannot find {0} free ports on 127.0.0.1; choose a range with --base-port")]
    NoFreePorts(usize),
    /// The table of round-trip times is invalid.
    #[error("--wan: {0}")]
    InvalidWanTable(#[from] WanTableError),
    /// The cluster's directory cannot be locked.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// A certificate cannot be issued.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// A node's data directory is unusable.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// A node's configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// An edited `node.toml` no longer matches the cluster's layout in `dev.json`.
    #[error("{}: {key} is {found}, but the local cluster's layout (dev.json) requires {expected}", file.display())]
    ConfigMismatch {
        file: PathBuf,
        key: &'static str,
        /// The value in `node.toml`.
        found: String,
        /// The value that the cluster's layout in `dev.json` requires.
        expected: String,
    },
    /// `dev.json`, which records the cluster's layout, cannot be read.
    #[error("{}: this release cannot read the local cluster's layout: {reason}", file.display())]
    UnreadableClusterPlan { file: PathBuf, reason: String },
    /// A node died before it was ready.
    #[error("{node} exited before it was ready: {reason}{}", format_log_tail(log_tail))]
    NodeExited {
        node: String,
        reason: String,
        /// The last lines of the node's log.
        log_tail: String,
    },
    /// A node did not become ready in time.
    #[error("{node} was not ready after {:.0} s{}", timeout.as_secs_f64(), format_log_tail(log_tail))]
    NodeNotReady {
        node: String,
        /// How long the node was given to become ready.
        timeout: Duration,
        /// The last lines of the node's log.
        log_tail: String,
    },
    #[error("node {0} does not exist in this local cluster")]
    NoSuchNode(String),
    /// The operation requires the node to run as a separate process.
    #[error("{0} runs inside this process and cannot be killed separately; use --processes")]
    NodeRunsInProcess(String),
    #[error("{0} is already running")]
    NodeAlreadyRunning(String),
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
}

fn format_log_tail(log: &str) -> String {
    if log.is_empty() { String::new() } else { format!("; its log ends with:\n{log}") }
}

/// Returns a function that adds `path` to an I/O error.
pub(super) fn io_error(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> DevError {
    let path = path.into();
    move |source| DevError::Io { path, source }
}
