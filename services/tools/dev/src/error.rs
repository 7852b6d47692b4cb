//! Why a world does not start.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use meridian_node::config::{ConfigError, MOST_NODES, WanError};
use meridian_node::folder::FolderError;
use meridian_node::lock::LockError;
use meridian_tls::TlsError;
use meridian_types::{RegionName, counted};

/// Why a world, or one of its nodes, does not start.
#[derive(Debug, thiserror::Error)]
pub enum DevError {
    /// None, or too many.
    #[error("--nodes {nodes}: with {}, the total is {} nodes; a local cluster must have 1 to {MOST_NODES}", counted(*regions, "region"), u64::from(*nodes) * *regions as u64)]
    Nodes {
        /// In each region.
        nodes: u32,
        /// How many regions.
        regions: usize,
    },
    /// No region at all, or one twice.
    #[error("--regions: {0}")]
    Regions(String),
    /// The folder is a node's own.
    #[error("{} is the data directory of a single node; pass the directory of the whole local cluster, or a new directory", folder.display())]
    NodeFolder {
        /// Which folder.
        folder: PathBuf,
    },
    /// The folder holds another world.
    #[error(
        "{} contains a local cluster with regions {kept}, not {asked}: omit --regions to resume that \
         cluster, or use another --data directory",
        folder.display()
    )]
    OtherRegions {
        /// Which folder.
        folder: PathBuf,
        /// Its regions.
        kept: String,
        /// Those asked for.
        asked: String,
    },
    /// The folder holds a world of another size.
    #[error(
        "{} contains a local cluster with {kept} in region {region}, not {asked}. An existing cluster \
         cannot be resized with --nodes; omit --nodes to resume the cluster, or use another --data \
         directory",
        folder.display()
    )]
    OtherNodes {
        /// Which folder.
        folder: PathBuf,
        /// A region that differs.
        region: RegionName,
        /// Its nodes.
        kept: usize,
        /// Those asked for.
        asked: u32,
    },
    /// The folder holds a world on other ports.
    #[error(
        "{} contains a local cluster with base port {kept}, not {asked}. The ports of an existing \
         cluster cannot change; omit --base-port to resume the cluster, or use another --data directory",
        folder.display()
    )]
    OtherPorts {
        /// Which folder.
        folder: PathBuf,
        /// Its first client port.
        kept: u16,
        /// That asked for.
        asked: u16,
    },
    /// No room for the ports.
    #[error("--base-port {base}: with {}, the highest port would be {last}, which exceeds 65535; choose a lower base port", counted(*nodes, "node"))]
    BasePort {
        /// As given.
        base: u16,
        /// How many nodes.
        nodes: usize,
        /// The last port.
        last: u32,
    },
    /// A port is taken.
    #[error(
        "port {port} ({listener} listener of {node}) is in use: {source}. Stop the process that uses the \
         port, or choose another {remedy}"
    )]
    PortInUse {
        /// Which port.
        port: u16,
        /// client, peer, admin or kafka.
        listener: &'static str,
        /// Whose.
        node: String,
        /// What to change.
        remedy: &'static str,
        /// The system's answer.
        source: io::Error,
    },
    /// No free ports.
    #[error("cannot find {0} free ports on 127.0.0.1; choose a range with --base-port")]
    NoFreePorts(usize),
    /// A bad table of round trips.
    #[error("--wan: {0}")]
    Wan(#[from] WanError),
    /// The folder is in use.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// A certificate cannot be made.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// A node's folder is refused.
    #[error(transparent)]
    Folder(#[from] FolderError),
    /// A node's configuration is refused.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A `node.toml` that was changed by hand until it fits its world no more.
    #[error("{}: {key} is {found}, but the local cluster's layout (dev.json) requires {wanted}", file.display())]
    OtherConfig {
        /// Which file.
        file: PathBuf,
        /// Which key.
        key: &'static str,
        /// As in the file.
        found: String,
        /// As in the plan.
        wanted: String,
    },
    /// The plan cannot be read.
    #[error("{}: this release cannot read the local cluster's layout: {reason}", file.display())]
    Plan {
        /// Which file.
        file: PathBuf,
        /// Why.
        reason: String,
    },
    /// A node died before it was ready.
    #[error("{node} exited before it was ready: {how}{}", tail(log_tail))]
    Died {
        /// Which.
        node: String,
        /// How.
        how: String,
        /// The last lines of its log.
        log_tail: String,
    },
    /// A node is not ready in time.
    #[error("{node} was not ready after {:.0} s{}", after.as_secs_f64(), tail(log_tail))]
    NotReady {
        /// Which.
        node: String,
        /// How long it had.
        after: Duration,
        /// The last lines of its log.
        log_tail: String,
    },
    /// No such node.
    #[error("node {0} does not exist in this local cluster")]
    NoSuchNode(String),
    /// Something that only processes can do.
    #[error("{0} runs inside this process and cannot be killed separately; use --processes")]
    NotAProcess(String),
    /// A node that runs is to be started.
    #[error("{0} is already running")]
    Running(String),
    /// The disk or the system fails.
    #[error("{}: {source}", path.display())]
    Io {
        /// On which file.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
}

fn tail(log: &str) -> String {
    if log.is_empty() { String::new() } else { format!("; its log ends with:\n{log}") }
}

/// Names the file in an error of the disk.
pub(super) fn io(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> DevError {
    let path = path.into();
    move |source| DevError::Io { path, source }
}
