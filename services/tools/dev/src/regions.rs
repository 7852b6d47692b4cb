//! Adds and removes the regions of a running local cluster, by editing its `dev.json`.
//!
//! The edit is made by a separate process. The running cluster notices the change, and starts or stops the nodes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use meridian_node::config::{MAX_FOUNDERS, NodeConfig};
use meridian_node::lock::DirLock;
use meridian_node::ports;
use meridian_types::{NodeId, RegionId, RegionName};

use super::local_cluster::{CLUSTER_FILE, LOCK_FILE};
use super::plan::{
    assign_schema_registry_ports, format_data_dir_if_new, load_node_configs, next_ports_from_base_port,
};
use super::supervisor::read_log_tail;
use super::{ClusterFile, ClusterPlan, DevError, PlannedNode, PlannedRegion, ready, security};

const EDIT_LOCK_FILE: &str = "dev-regions.lock";
const CLUSTER_FILE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Adds and removes the nodes of a running local cluster's regions, under an exclusive lock. The caller must update the
/// catalog itself.
#[derive(Debug)]
pub struct LocalRegionEditor {
    dir: PathBuf,
    plan: ClusterPlan,
    /// The node directories that [`LocalRegionEditor::prepare_region`] has created.
    created_dirs: Vec<PathBuf>,
    _lock: DirLock,
}

impl LocalRegionEditor {
    /// # Errors
    /// No local cluster is running in `dir`, or another process is changing its regions.
    pub fn open(dir: &Path) -> Result<Self, DevError> {
        let not_running = || DevError::NotRunning { dir: dir.to_owned() };
        if DirLock::describe_lock_holder(dir, LOCK_FILE)?.is_none() || !dir.join(CLUSTER_FILE).exists() {
            return Err(not_running());
        }
        let lock = DirLock::acquire(dir, EDIT_LOCK_FILE)?;
        let plan = ClusterPlan::load(dir)?.ok_or_else(not_running)?;
        Ok(Self { dir: dir.to_owned(), plan, created_dirs: Vec::new(), _lock: lock })
    }

    pub fn cluster_file_path(&self) -> PathBuf {
        self.dir.join(CLUSTER_FILE)
    }

    /// Configures and formats the nodes of a new region without starting them, and returns their configuration files.
    /// Reuses the nodes of an interrupted attempt. By default, the region has as many nodes as the first region.
    ///
    /// # Errors
    /// The cluster has or had a region with this name, it would have too many nodes, or a file cannot be written.
    pub fn prepare_region(
        &mut self,
        name: &RegionName,
        node_count: Option<u32>,
        is_witness: bool,
    ) -> Result<Vec<PathBuf>, DevError> {
        if let Some(region) = self.plan.region(name) {
            return Err(DevError::RegionExists { region: name.clone(), was_removed: region.is_removed });
        }
        let first_region = &self.plan.regions[0];
        let default_count = if is_witness { 1 } else { self.plan.nodes_in(&first_region.name).count() };
        let node_count = node_count.map_or(default_count, |count| count as usize);
        if self.plan.nodes.len() + node_count > MAX_FOUNDERS {
            return Err(DevError::TooManyNodes { region: name.clone() });
        }
        let region = PlannedRegion {
            id: RegionId(self.plan.regions.len() as u16 + 1),
            name: name.clone(),
            shard_count: first_region.shard_count,
            is_added_after_bootstrap: true,
            is_witness,
            is_removed: false,
        };
        let nodes = self.plan_nodes(name, node_count)?;
        let dirs = nodes.iter().map(|node| node.dir(&self.dir));
        self.created_dirs = dirs.filter(|dir| !dir.exists()).collect();
        self.plan.regions.push(region);
        self.plan.nodes.extend(nodes.iter().cloned());
        let configs = nodes.iter().map(|node| self.plan.write_node_config(node, &self.dir));
        let configs = configs.collect::<Result<Vec<NodeConfig>, _>>()?;
        configs.iter().try_for_each(format_data_dir_if_new)?;
        if self.plan.has_tls_and_auth {
            security::provision_credentials(&self.dir, &configs, false)?;
        }
        Ok(configs.into_iter().map(|config| config.file).collect())
    }

    fn plan_nodes(&self, region: &RegionName, node_count: usize) -> Result<Vec<PlannedNode>, DevError> {
        let existing_nodes: Vec<PlannedNode> = load_node_configs(&self.dir)
            .into_iter()
            .map(|(name, config)| PlannedNode::from_config(name, &config))
            .collect();
        let known_nodes = || existing_nodes.iter().chain(&self.plan.nodes);
        let last_id = known_nodes().map(|node| node.id.0).max().unwrap_or(0);
        // A stopped node's ports look free, so reserve extra ports and then discard those that any node uses.
        let used_ports: Vec<u16> = known_nodes().flat_map(PlannedNode::ports).map(|(_, port)| port).collect();
        let port_count = 4 * node_count + used_ports.len();
        let is_free = |port: &u16| !used_ports.contains(port) && ports::check_port_free(*port).is_ok();
        let mut free_ports = next_ports_from_base_port(known_nodes(), node_count)
            .filter(|candidates| candidates.iter().all(is_free))
            .or_else(|| ports::reserve_free_ports(port_count))
            .ok_or(DevError::NoFreePorts(port_count))?;
        free_ports.retain(|port| !used_ports.contains(port));
        let has_kafka = self.plan.nodes.iter().any(|node| node.kafka_port.is_some());
        let plan_node = |(number, ports): (u32, &[u16; 4])| {
            let name = format!("{region}-{number}");
            let existing_node = existing_nodes.iter().find(|node| node.name == name).cloned();
            existing_node.unwrap_or_else(|| PlannedNode {
                id: NodeId(last_id + number),
                name,
                region: region.clone(),
                client_port: ports[0],
                peer_port: ports[1],
                admin_port: ports[2],
                kafka_port: has_kafka.then_some(ports[3]),
                schema_registry_port: None,
            })
        };
        let mut nodes: Vec<PlannedNode> =
            (1..).zip(free_ports.as_chunks::<4>().0.iter()).take(node_count).map(plan_node).collect();
        if self.plan.nodes.iter().any(|node| node.schema_registry_port.is_some()) {
            assign_schema_registry_ports(&mut nodes, &used_ports)?;
        }
        Ok(nodes)
    }

    /// Deletes the node directories that [`LocalRegionEditor::prepare_region`] has created.
    pub fn delete_created_dirs(self) {
        for dir in &self.created_dirs {
            // Ignore errors, because the next attempt reuses any directory that remains.
            let _ = std::fs::remove_dir_all(dir);
        }
    }

    /// Has the running cluster start the nodes of a prepared region, and waits until they are ready.
    ///
    /// # Errors
    /// `dev.json` cannot be written, or a node is not ready in time.
    pub async fn start_region(&self, name: &RegionName, timeout: Duration) -> Result<(), DevError> {
        self.plan.save(&self.dir)?;
        let is_witness = self.plan.region(name).is_some_and(|region| region.is_witness);
        for node in self.plan.nodes_in(name) {
            let is_listed = |file: &ClusterFile| {
                let mut entries = file.regions.iter().flat_map(|region| &region.nodes);
                is_witness || entries.any(|entry| entry.id == node.id && entry.pid != 0)
            };
            let wait_until_ready = async {
                ready::wait_until_node_ready(node.admin_port).await;
                self.wait_for_cluster_file(is_listed).await;
            };
            tokio::time::timeout(timeout, wait_until_ready).await.map_err(|_| DevError::NodeNotReady {
                node: node.name.clone(),
                timeout,
                log_tail: read_log_tail(&node.log_file(&self.dir)),
            })?;
        }
        Ok(())
    }

    /// Has the running cluster stop the nodes of a region that the catalog has removed, and waits until `cluster.json`
    /// no longer lists the region. The nodes' directories remain.
    ///
    /// # Errors
    /// `dev.json` cannot be written, or the cluster has stopped.
    pub async fn stop_region(&mut self, name: &RegionName, timeout: Duration) -> Result<(), DevError> {
        let Some(region) = self.plan.regions.iter_mut().find(|region| region.name == *name) else {
            return Ok(());
        };
        region.is_removed = true;
        self.plan.save(&self.dir)?;
        let is_gone = |file: &ClusterFile| file.regions.iter().all(|region| region.name != *name);
        let wait_result = tokio::time::timeout(timeout, self.wait_for_cluster_file(is_gone)).await;
        wait_result.map_err(|_| DevError::NotRunning { dir: self.dir.clone() })
    }

    async fn wait_for_cluster_file(&self, condition: impl Fn(&ClusterFile) -> bool) {
        while !ClusterFile::read(&self.cluster_file_path()).is_ok_and(|file| condition(&file)) {
            tokio::time::sleep(CLUSTER_FILE_POLL_INTERVAL).await;
        }
    }
}
