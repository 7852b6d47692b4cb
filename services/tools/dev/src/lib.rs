//! A local cluster on one machine, with a simulated WAN between its regions, for demos, tests and development.
//!
//! This module writes configurations, formats new data directories, and starts and stops nodes. It never touches a
//! node's data, and keeps running when a node dies.
//!
//! In the cluster's directory, `dev.json` is the persistent plan (UUID, ports, round-trip times), and `cluster.json`
//! appears once all nodes are ready. Each node has a directory (`us-1`, `us-2`, …) with its `node.toml`, data and
//! `log`. A secure cluster also has a CA in `pki` and the owner's API key in `owner.key`. `tiering` holds each
//! region's bucket and master key.

mod cluster_file;
mod error;
mod local_cluster;
mod plan;
mod ready;
mod regions;
mod security;
mod supervisor;
mod tiering;

use std::future::Future;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use meridian_node::config::{NodeConfig, WanRoundTripTable};
use meridian_types::{RegionName, ZoneName};
use tokio_util::sync::CancellationToken;

pub use cluster_file::{ClusterFile, ClusterNode, ClusterRegion};
pub use error::DevError;
pub use local_cluster::LocalCluster;
pub use plan::{ClusterPlan, PlannedNode, PlannedRegion};
pub use regions::LocalRegionEditor;

/// Options of `meridian dev`. A `None` field takes its value from the existing cluster, or the default for a new one.
#[derive(Clone, Debug)]
pub struct DevOptions {
    /// The regions' names, in order. Default: us, eu, ap.
    pub regions: Option<Vec<RegionName>>,
    /// Nodes in each region. Default: 1.
    pub nodes_per_region: Option<u32>,
    /// Zones, which the nodes of each region take in turn. They replace those of an existing cluster. Default: none.
    pub zones: Option<Vec<ZoneName>>,
    /// The cluster's directory.
    pub cluster_dir: PathBuf,
    /// The first client port. Peer ports are 100 higher, admin ports 200, Kafka ports 300 and schema registry ports
    /// 400. Default: free ports.
    pub base_port: Option<u16>,
    /// Simulated round-trip times between regions. Default: none.
    pub wan_round_trip_times: Option<WanRoundTripTable>,
    /// Enables TLS and API key authentication. Later runs in the same cluster directory keep both enabled.
    pub enable_tls_and_auth: bool,
    /// Enables the Kafka listeners. Later runs in the same cluster directory keep them enabled.
    pub enable_kafka: bool,
    /// Enables the schema registry's REST listeners. Later runs in the same cluster directory keep them enabled.
    pub enable_schema_registry: bool,
    /// Whether to restart a node that dies.
    pub respawn_dead_nodes: bool,
    /// Maximum time for a node to become ready.
    pub ready_timeout: Duration,
}

impl DevOptions {
    /// Returns the default options for a cluster stored in `cluster_dir`.
    pub fn new(cluster_dir: impl Into<PathBuf>) -> Self {
        Self {
            regions: None,
            nodes_per_region: None,
            zones: None,
            cluster_dir: cluster_dir.into(),
            base_port: None,
            wan_round_trip_times: None,
            enable_tls_and_auth: false,
            enable_kafka: false,
            enable_schema_registry: false,
            respawn_dead_nodes: false,
            ready_timeout: Duration::from_secs(60),
        }
    }
}

/// Any error of a node that runs in this process.
pub type NodeError = Box<dyn std::error::Error + Send + Sync>;

/// Runs a node in this process until the token is cancelled.
pub type ServeFn = Arc<
    dyn Fn(NodeConfig, CancellationToken) -> Pin<Box<dyn Future<Output = Result<(), NodeError>> + Send>>
        + Send
        + Sync,
>;

/// How nodes are started.
#[derive(Clone)]
pub enum NodeLauncher {
    /// All nodes run in this process.
    InProcess(ServeFn),
    /// Each node runs as a child process: `exe serve --config node.toml --until-stdin-ends`.
    Processes {
        /// Path of the `meridian` binary.
        exe: PathBuf,
    },
}

impl std::fmt::Debug for NodeLauncher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::InProcess(_) => f.write_str("InProcess"),
            Self::Processes { exe } => f.debug_struct("Processes").field("exe", exe).finish(),
        }
    }
}

/// A lifecycle notification from a local cluster, such as a node starting or dying. `Display` formats it for the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DevEvent {
    /// A region has two nodes, so it cannot tolerate a failure.
    NoFaultTolerance { region: RegionName },
    /// The CA of a secure cluster was missing and has been recreated.
    CaRecreated {
        /// Path of the new CA certificate.
        certificate: PathBuf,
    },
    /// A node was started.
    Started {
        /// The node's name, such as `us-1`.
        node: String,
        pid: u32,
    },
    /// A node is ready.
    Ready {
        node: String,
        pid: u32,
        /// Time since the node was started.
        startup_time: Duration,
    },
    /// A node did not become ready in time, but keeps trying.
    NotReady {
        node: String,
        /// Time since the node was started.
        time_waited: Duration,
    },
    /// A node exited unexpectedly or failed to start.
    NodeExited { node: String, reason: String },
    /// A node was removed from the cluster and will not be restarted.
    Removed { node: String },
    /// A node that died will be restarted.
    Respawning {
        node: String,
        /// Delay before the restart.
        delay: Duration,
    },
    /// A node stopped on request.
    Stopped { node: String },
    /// `cluster.json` could not be written.
    ClusterFileError { error: String },
}

impl std::fmt::Display for DevEvent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::NoFaultTolerance { region } => write!(
                f,
                "{region}: warning: a region with two nodes cannot tolerate a node failure, because a \
                 majority needs both; use 3 nodes to tolerate one"
            ),
            Self::CaRecreated { certificate } => write!(
                f,
                "{}: warning: the local cluster's CA was missing, so the CA and the node certificates \
                 were recreated. Give clients the new CA file. Certificates signed by the old CA are no \
                 longer accepted",
                certificate.display()
            ),
            Self::Started { node, pid } => write!(f, "{node}: started, process {pid}"),
            Self::Ready { node, pid, startup_time } => {
                write!(f, "{node}: ready after {:.1} s, process {pid}", startup_time.as_secs_f64())
            }
            Self::NotReady { node, time_waited } => {
                write!(
                    f,
                    "{node}: not ready after {:.0} s; still waiting. Check the node's log",
                    time_waited.as_secs_f64()
                )
            }
            Self::NodeExited { node, reason } => write!(f, "{node}: died: {reason}"),
            Self::Removed { node } => write!(f, "{node}: removed from the cluster; it will not be restarted"),
            Self::Respawning { node, delay } => {
                write!(f, "{node}: restarting in {:.1} s", delay.as_secs_f64())
            }
            Self::Stopped { node } => write!(f, "{node}: stopped"),
            Self::ClusterFileError { error } => write!(f, "cannot write cluster.json: {error}"),
        }
    }
}

#[cfg(test)]
mod tests;
