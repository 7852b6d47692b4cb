//! Runs a multi-region cluster in which each node is a process with its own network namespace and disk.

mod clients;
mod config;
mod node;
mod shards;
mod spec;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::binary;
use crate::disk::{PowerLossFs, SizeLimitedDisk};
use crate::error::{ChaosError, Context as _};
use crate::host_lock::HostLock;
use crate::net::{BlockMode, Firewall, NetHost, NetworkNamespaces, in_namespace};
use crate::wan::{LinkProfile, WanSimulator};

pub use clients::{ClientRuntime, client_runtime};
pub(crate) use clients::{build_client, single_node_client};
pub use node::{Disk, Node};
pub use shards::ShardLeadership;
pub use spec::{ClusterSpec, DiskKind};

/// Time allowed for a node to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(90);
/// Prefix of cluster directories, used to find leftovers.
const CLUSTER_DIR_PREFIX: &str = "mlive-world-";
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The result of a CLI command.
#[derive(Clone, Debug)]
pub struct CommandOutput {
    /// Whether the command exited successfully.
    pub success: bool,
    /// Stdout followed by stderr.
    pub stdout_and_stderr: String,
}

/// A running cluster. Dropping it removes the processes, WAN simulator, mounts and namespaces, in that order. Logs are
/// kept after a panic.
#[derive(Debug)]
pub struct LiveCluster {
    nodes: Vec<Node>,
    /// Runtime for client tasks.
    pub client_runtime: ClientRuntime,
    /// The simulated WAN between the regions.
    pub wan_simulator: WanSimulator,
    /// The firewall, which can block traffic between any two hosts.
    pub firewall: Firewall,
    regions: Vec<String>,
    /// Indexes of the spare and retired nodes.
    inactive_nodes: BTreeSet<usize>,
    dir: TempDir,
    binary: PathBuf,
    _namespaces: NetworkNamespaces,
    _lock: HostLock,
}

impl LiveCluster {
    /// Starts a cluster and waits until all nodes are ready.
    ///
    /// # Errors
    /// Returns [`ChaosError::ScenarioSkipped`] if the host lacks a prerequisite. Also fails if a node does not start.
    pub fn start(spec: &ClusterSpec) -> Result<Self, ChaosError> {
        let lock = HostLock::acquire()?;
        let namespaces = NetworkNamespaces::create(&lock, &spec.node_counts_per_region())?;
        let wan_simulator =
            WanSimulator::start(&namespaces, spec.seed, |_, _| LinkProfile::with_delay(spec.wan_delay))?;
        let dir = tempfile::Builder::new()
            .prefix(CLUSTER_DIR_PREFIX)
            .tempdir()
            .context("create a temporary directory")?;
        let binary = binary::hard_link_binary(dir.path())?;
        let configs = config::node_configs(spec)?;
        let mut nodes = Vec::new();
        for ((region, number), node_config) in spec.region_and_node_numbers().into_iter().zip(configs) {
            let name = format!("{}-{number}", spec.regions[usize::from(region) - 1]);
            nodes.push(Node::create(name, (region, number), dir.path(), &node_config, spec)?);
        }
        let client_runtime = ClientRuntime::new()?;
        let regions = spec.regions.clone();
        let firewall = Firewall::default();
        let founder_count: usize = spec.founders_per_region().into_iter().map(usize::from).sum();
        let inactive_nodes = (founder_count..nodes.len()).collect();
        let mut cluster = Self {
            nodes,
            client_runtime,
            wan_simulator,
            firewall,
            regions,
            inactive_nodes,
            dir,
            binary,
            _namespaces: namespaces,
            _lock: lock,
        };
        for index in 0..founder_count {
            cluster.nodes[index].format_data_dir(&cluster.binary)?;
            cluster.launch(index)?;
        }
        cluster.wait_all_ready()?;
        Ok(cluster)
    }

    /// Removes the cluster directories that interrupted runs left behind. Directories that were kept only for their log
    /// files have no node data, and are not removed.
    ///
    /// # Errors
    /// Fails if the temporary directory cannot be read.
    pub(crate) fn clean_up_interrupted_runs() -> Result<(), ChaosError> {
        for entry in
            std::fs::read_dir(std::env::temp_dir()).context("read the temporary directory")?.flatten()
        {
            let is_cluster_dir = entry.file_name().to_string_lossy().starts_with(CLUSTER_DIR_PREFIX);
            let has_data = || {
                let nodes = std::fs::read_dir(entry.path()).into_iter().flatten().flatten();
                nodes.into_iter().any(|node| node.path().join("data").exists())
            };
            if is_cluster_dir && has_data() {
                // An exiting node may still be writing here, in which case the next run removes the directory.
                let _ = std::fs::remove_dir_all(entry.path());
            }
        }
        Ok(())
    }

    /// Returns the region names.
    pub fn regions(&self) -> &[String] {
        &self.regions
    }

    /// Returns the number of nodes in all regions, including inactive ones.
    pub fn node_count(&self) -> usize {
        self.nodes.len()
    }

    /// Returns a node by index. Founders come first, region by region.
    pub fn node(&self, index: usize) -> &Node {
        &self.nodes[index]
    }

    pub fn node_mut(&mut self, index: usize) -> &mut Node {
        &mut self.nodes[index]
    }

    /// Returns the index of the region's first node.
    ///
    /// # Errors
    /// Fails if the region does not exist.
    pub fn first_node_of(&self, region: &str) -> Result<usize, ChaosError> {
        let region_index = self.regions.iter().position(|name| name == region);
        let region_index = region_index
            .ok_or_else(|| ChaosError::harness_failure(format!("there is no region {region}")))?;
        let index = self
            .nodes
            .iter()
            .position(|node| usize::from(node.region_and_node_number().0) == region_index + 1);
        index.ok_or_else(|| ChaosError::harness_failure(format!("region {region} has no node")))
    }

    /// Returns the client URLs of the region's active nodes.
    pub fn endpoints(&self, region: u8) -> Vec<String> {
        self.nodes_of(region).into_iter().map(|index| self.endpoint(index)).collect()
    }

    /// Returns the indexes of all active nodes: founders that are not retired, and activated spares.
    pub fn active_nodes(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|index| !self.inactive_nodes.contains(index)).collect()
    }

    /// Kills a node and retires it permanently, so that its data no longer counts as a replica.
    ///
    /// # Errors
    /// Fails if the process does not exit.
    pub fn retire_node(&mut self, index: usize) -> Result<(), ChaosError> {
        self.inactive_nodes.insert(index);
        self.kill(&[index])
    }

    /// Marks the spare node at `index` as an active member of the cluster.
    pub fn activate_spare_node(&mut self, index: usize) {
        self.inactive_nodes.remove(&index);
    }

    /// Returns the indexes of the region's active nodes.
    pub fn nodes_of(&self, region: u8) -> Vec<usize> {
        self.active_nodes()
            .into_iter()
            .filter(|index| self.nodes[*index].region_and_node_number().0 == region)
            .collect()
    }

    /// Returns the indexes of the region's spare and retired nodes.
    pub fn inactive_nodes_of(&self, region: u8) -> Vec<usize> {
        self.inactive_nodes
            .iter()
            .copied()
            .filter(|index| self.nodes[*index].region_and_node_number().0 == region)
            .collect()
    }

    /// Returns the node's client URL.
    pub fn endpoint(&self, index: usize) -> String {
        config::client_url(self.nodes[index].region_and_node_number())
    }

    /// Drops the packets that node `from` sends to node `to`.
    ///
    /// # Errors
    /// Returns [`ChaosError::ScenarioSkipped`] without `nft`.
    pub fn block_traffic(&mut self, from: usize, to: usize) -> Result<(), ChaosError> {
        let (region, node) = self.nodes[to].region_and_node_number();
        let from = self.address(from);
        self.firewall.block(from, NetHost::Node(region, node), BlockMode::Drop)
    }

    /// Partitions a node from all other nodes in both directions. Clients can still reach the node.
    ///
    /// # Errors
    /// Fails if [`LiveCluster::block_traffic`] cannot block one of the connections.
    pub fn isolate_from_nodes(&mut self, index: usize) -> Result<(), ChaosError> {
        for other_index in (0..self.nodes.len()).filter(|other_index| *other_index != index) {
            self.block_traffic(other_index, index)?;
            self.block_traffic(index, other_index)?;
        }
        Ok(())
    }

    /// Partitions a node from all other nodes and from clients.
    ///
    /// # Errors
    /// Returns [`ChaosError::ScenarioSkipped`] if `nft` is not available.
    pub fn isolate_from_nodes_and_clients(&mut self, index: usize) -> Result<(), ChaosError> {
        self.isolate_from_nodes(index)?;
        let (region, node) = self.nodes[index].region_and_node_number();
        self.firewall.block(
            NetHost::Clients.address(region),
            NetHost::Node(region, node),
            BlockMode::Drop,
        )?;
        let from = self.address(index);
        self.firewall.block(from, NetHost::Clients, BlockMode::Drop)
    }

    /// Starts a node without waiting for it to be ready.
    ///
    /// # Errors
    /// Fails if it is already running or cannot be spawned.
    pub fn launch(&mut self, index: usize) -> Result<(), ChaosError> {
        let binary = self.binary.clone();
        self.nodes[index].launch(&binary)
    }

    /// Runs `meridian format` for a node.
    ///
    /// # Errors
    /// Fails if the command fails.
    pub fn format_node_data_dir(&mut self, index: usize) -> Result<(), ChaosError> {
        let binary = self.binary.clone();
        self.nodes[index].format_data_dir(&binary)
    }

    /// Runs a `meridian` command in the clients' namespace.
    ///
    /// # Errors
    /// Fails only if the command cannot be spawned. Its exit status is in [`CommandOutput`].
    pub fn run_cli(&self, arguments: &[&str]) -> Result<CommandOutput, ChaosError> {
        in_namespace(NetHost::Clients, || {
            let output = Command::new(&self.binary).args(arguments).stdin(Stdio::null()).output();
            let output = output.context("an operator's command")?;
            let text =
                [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
            Ok(CommandOutput { success: output.status.success(), stdout_and_stderr: text.concat() })
        })
    }

    /// Sends SIGKILL to all given nodes, then waits until they have exited.
    ///
    /// # Errors
    /// Fails if a process does not exit.
    pub fn kill(&mut self, indices: &[usize]) -> Result<(), ChaosError> {
        for index in indices {
            self.nodes[*index].signal(rustix::process::Signal::KILL);
        }
        for index in indices {
            self.nodes[*index].wait_for_exit(Duration::from_secs(30))?;
        }
        Ok(())
    }

    /// Waits until every active, running node is ready.
    ///
    /// # Errors
    /// Fails if a node exits or the wait times out.
    pub fn wait_all_ready(&mut self) -> Result<(), ChaosError> {
        for index in self.active_nodes() {
            if self.nodes[index].is_running() {
                self.wait_ready(index)?;
            }
        }
        Ok(())
    }

    /// Waits until a node is ready.
    ///
    /// # Errors
    /// Fails if it exits or the wait times out.
    pub fn wait_ready(&mut self, index: usize) -> Result<(), ChaosError> {
        let deadline = Instant::now() + READY_TIMEOUT;
        loop {
            if matches!(self.admin_get(index, "/readyz"), Ok((200, _))) {
                return Ok(());
            }
            let node = &mut self.nodes[index];
            if !node.is_running() {
                return Err(ChaosError::violation(format!(
                    "{} ended before it was ready:\n{}",
                    node.name,
                    node.log_tail()
                )));
            }
            if Instant::now() > deadline {
                return Err(ChaosError::violation(format!(
                    "{} is not ready in time:\n{}",
                    node.name,
                    node.log_tail()
                )));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Sends a GET request to a node's admin listener and returns the status and body.
    ///
    /// # Errors
    /// Fails if the node is unreachable.
    pub fn admin_get(&self, index: usize, path: &str) -> Result<(u16, String), ChaosError> {
        clients::http_get(config::admin_address(self.nodes[index].region_and_node_number()), path)
    }

    /// Sums the series of metric `name` on node `index`, counting only the lines that contain the text `labels`.
    /// Returns `None` if the node is unreachable or has no such series.
    pub fn metric_sum(&self, index: usize, name: &str, labels: &str) -> Option<f64> {
        let (_, text) = self.admin_get(index, "/metrics").ok()?;
        let lines = text.lines().filter(|line| line.starts_with(name) && line.contains(labels));
        let values: Vec<f64> = lines.filter_map(|line| line.rsplit(' ').next()?.parse().ok()).collect();
        (!values.is_empty()).then(|| values.iter().sum())
    }

    /// Returns the path of `name` in the cluster's directory.
    pub fn path_in_cluster_dir(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Kills all nodes and deletes their data, but keeps configs, logs and histories when the cluster is dropped.
    pub fn kill_nodes_and_keep_logs(&mut self) {
        for node in &mut self.nodes {
            node.signal(rustix::process::Signal::KILL);
            let _ = node.wait_for_exit(Duration::from_secs(30));
            node.delete_data();
        }
        self.dir.disable_cleanup(true);
    }

    /// Returns the node's IP address.
    pub fn address(&self, index: usize) -> std::net::Ipv4Addr {
        let (region, node) = self.nodes[index].region_and_node_number();
        NetHost::node_address(region, node)
    }
}

impl Drop for LiveCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.kill_nodes_and_keep_logs();
            crate::print_uncaptured_line(&format!(
                "--- configurations and logs are in {}",
                self.dir().display()
            ));
        }
    }
}

impl Node {
    /// Returns the node's power-loss file system.
    ///
    /// # Errors
    /// Fails if the node has another kind of disk.
    pub fn power_loss_fs(&self) -> Result<&PowerLossFs, ChaosError> {
        match self.disk() {
            Some(Disk::PowerLossFs(power)) => Ok(power),
            _ => Err(ChaosError::harness_failure(format!("{} is not on a disk that loses power", self.name))),
        }
    }

    /// Returns the node's small disk.
    ///
    /// # Errors
    /// Fails if the node has another kind of disk.
    pub fn size_limited_disk(&self) -> Result<&SizeLimitedDisk, ChaosError> {
        match self.disk() {
            Some(Disk::SizeLimited(small)) => Ok(small),
            _ => Err(ChaosError::harness_failure(format!("{} is not on a small disk", self.name))),
        }
    }
}
