//! Starts and controls the nodes of a local cluster.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use meridian_node::config::NodeConfig;
use meridian_node::data_dir::{has_removed_marker, is_node_dir};
use meridian_node::lock::DirLock;
use meridian_node::owner_key;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use super::cluster_file::ClusterFileWriter;
use super::error::io_error;
use super::plan::{PreparedCluster, load_node_configs};
use super::supervisor::{NodeCommand, NodeSupervisor, SupervisedNodeState, read_log_tail};
use super::{
    ClusterFile, ClusterNode, ClusterPlan, ClusterRegion, DevError, DevEvent, DevOptions, NodeLauncher,
    PlannedNode, PlannedRegion, security,
};

pub(super) const LOCK_FILE: &str = "dev.lock";
pub(super) const CLUSTER_FILE: &str = "cluster.json";
const OWNER_API_KEY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A running local cluster. Stop it with [`LocalCluster::stop`]. Dropping it also stops the nodes, but does not wait
/// for them.
#[derive(Debug)]
pub struct LocalCluster {
    dir: PathBuf,
    plan: ClusterPlan,
    node_handles: Vec<NodeHandle>,
    cluster_file: Arc<ClusterFileWriter>,
    options: DevOptions,
    launcher: NodeLauncher,
    events: mpsc::UnboundedSender<DevEvent>,
    _lock: DirLock,
}

#[derive(Debug)]
struct NodeHandle {
    commands: mpsc::UnboundedSender<NodeCommand>,
    state: watch::Receiver<SupervisedNodeState>,
    task: JoinHandle<()>,
    is_founder: bool,
}

impl LocalCluster {
    /// Starts the cluster, waits until its founders are ready, and writes `cluster.json`.
    ///
    /// # Errors
    /// The options are invalid, or a node died or did not become ready in time. No node is left running.
    pub async fn start(
        options: DevOptions,
        launcher: NodeLauncher,
        events: mpsc::UnboundedSender<DevEvent>,
    ) -> Result<Self, DevError> {
        if is_node_dir(&options.cluster_dir) {
            return Err(DevError::SingleNodeDataDir { dir: options.cluster_dir });
        }
        std::fs::create_dir_all(&options.cluster_dir).map_err(io_error(&options.cluster_dir))?;
        // Paths in `cluster.json` and in child process arguments must work from any directory.
        let dir = options.cluster_dir.canonicalize().map_err(io_error(&options.cluster_dir))?;
        let dir_lock = DirLock::acquire(&dir, LOCK_FILE)?;
        let options = DevOptions { cluster_dir: dir.clone(), ..options };
        let PreparedCluster { plan, configs, recreated_ca_path } =
            ClusterPlan::load_or_create(&options)?.prepare(&dir)?;

        let warnings =
            plan.two_node_regions().map(|region| DevEvent::NoFaultTolerance { region: region.clone() });
        let ca_recreated_event = recreated_ca_path.map(|certificate| DevEvent::CaRecreated { certificate });
        for event in warnings.chain(ca_recreated_event) {
            // Ignore send errors, because the receiver may have been dropped.
            let _ = events.send(event);
        }

        let path = dir.join(CLUSTER_FILE);
        // Delete the previous run's `cluster.json`, because its presence tells scripts that the cluster is ready.
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(io_error(&path)(error)),
            _ => {}
        }
        let file = build_cluster_file(&plan, &dir);
        let cluster_file = Arc::new(ClusterFileWriter::new(path, file, events.clone()));

        let node_awaiting_owner_key = configs
            .iter()
            .find(|config| plan.has_tls_and_auth && owner_key::has_pending_owner_key(config))
            .cloned();
        let node_handles = Vec::new();
        let mut cluster =
            Self { dir, plan, node_handles, cluster_file, options, launcher, events, _lock: dir_lock };
        let nodes = cluster.plan.nodes.iter().zip(configs);
        cluster.node_handles = nodes.map(|(node, config)| cluster.supervise(node, config)).collect();
        let ready_result = cluster.wait_for_founders().await;
        if let (Ok(()), Some(node)) = (&ready_result, node_awaiting_owner_key) {
            wait_for_owner_api_key(&node, cluster.options.ready_timeout).await;
        }
        match ready_result.and_then(|()| cluster.cluster_file.publish()) {
            Ok(()) => Ok(cluster),
            Err(error) => {
                cluster.stop().await;
                Err(error)
            }
        }
    }

    /// Starts a node under a new supervisor task.
    fn supervise(&self, node: &PlannedNode, config: NodeConfig) -> NodeHandle {
        let is_founder = config.is_founder() || self.plan.is_in_added_region(node);
        let (commands, inbox) = mpsc::unbounded_channel();
        let (state, state_receiver) = watch::channel(SupervisedNodeState::Starting);
        let supervisor = NodeSupervisor {
            node: node.clone(),
            cluster_dir: self.dir.clone(),
            config,
            launcher: self.launcher.clone(),
            should_respawn: self.options.respawn_dead_nodes,
            ready_timeout: self.options.ready_timeout,
            cluster_file: Arc::clone(&self.cluster_file),
            events: self.events.clone(),
            state,
            commands: inbox,
            log: None,
        };
        NodeHandle { commands, state: state_receiver, task: tokio::spawn(supervisor.run()), is_founder }
    }

    /// Starts the nodes of the regions that another process has added to `dev.json`, and stops those of
    /// removed regions. Call it periodically.
    pub async fn apply_saved_region_changes(&mut self) {
        // Ignore a failure to load `dev.json`. The nodes themselves report an unreadable directory.
        let Ok(Some(saved_plan)) = ClusterPlan::load(&self.dir) else { return };
        for saved_region in &saved_plan.regions {
            match self.plan.regions.iter().position(|region| region.name == saved_region.name) {
                None => self.start_region(saved_region, &saved_plan),
                Some(index) if self.plan.regions[index].is_removed => {}
                Some(index) if saved_region.is_removed || self.has_only_removed_nodes(saved_region) => {
                    self.plan.regions[index].is_removed = true;
                    let nodes = self.plan.nodes.iter().zip(&self.node_handles);
                    let nodes = nodes.filter(|(node, _)| node.region == saved_region.name);
                    stop_nodes(nodes.map(|(_, handle)| handle).collect()).await;
                    self.cluster_file.set_regions(build_cluster_file(&self.plan, &self.dir).regions);
                }
                Some(_) => {}
            }
        }
    }

    fn start_region(&mut self, region: &PlannedRegion, saved_plan: &ClusterPlan) {
        self.plan.regions.push(region.clone());
        let mut new_nodes = Vec::new();
        // Skip nodes that are already running. Those left by an interrupted `region add` may have been started as
        // manually added nodes.
        for node in saved_plan.nodes_in(&region.name).filter(|node| !self.plan.nodes.contains(node)) {
            match NodeConfig::load(&node.config_file(&self.dir)) {
                Ok(config) => new_nodes.push((node, config)),
                Err(error) => {
                    let _ = self
                        .events
                        .send(DevEvent::NodeExited { node: node.name.clone(), reason: error.to_string() });
                }
            }
        }
        self.plan.nodes.extend(new_nodes.iter().map(|(node, _)| PlannedNode::clone(node)));
        self.cluster_file.set_regions(build_cluster_file(&self.plan, &self.dir).regions);
        for (node, config) in new_nodes {
            let handle = self.supervise(node, config);
            self.node_handles.push(handle);
        }
    }

    /// Whether the cluster has removed all nodes of a region, as `meridian region remove` does.
    fn has_only_removed_nodes(&self, region: &PlannedRegion) -> bool {
        let nodes = self.plan.nodes.iter().zip(&self.node_handles);
        let is_removed = |config: &NodeConfig| has_removed_marker(&config.data_dir());
        nodes
            .filter(|(node, _)| node.region == region.name)
            .all(|(_, handle)| *handle.state.borrow() == SupervisedNodeState::Removed)
            // Check the other node directories too, because the user may have started replacement nodes by hand.
            && load_node_configs(&self.dir).iter().all(|(_, config)| config.node.region != region.name || is_removed(config))
    }

    async fn wait_for_founders(&self) -> Result<(), DevError> {
        for (node, handle) in self.plan.nodes.iter().zip(&self.node_handles) {
            // Wait only for founders, because a manually added node may need the running cluster to admit it first.
            if handle.is_founder {
                self.wait_ready(&node.name, self.options.ready_timeout).await?;
            }
        }
        Ok(())
    }

    /// Waits until a node is ready.
    ///
    /// # Errors
    /// The node died or did not become ready in time.
    pub async fn wait_ready(&self, name: &str, timeout: Duration) -> Result<(), DevError> {
        let mut state = self.node_handle(name)?.state.clone();
        let node = name.to_owned();
        let current_state = state.wait_for(|state| *state != SupervisedNodeState::Starting).await;
        let current_state = current_state.map(|s| s.clone()).unwrap_or(SupervisedNodeState::Stopped);
        match current_state {
            SupervisedNodeState::Ready | SupervisedNodeState::Removed => Ok(()),
            SupervisedNodeState::Dead(reason, log_tail) => {
                Err(DevError::NodeExited { node, reason, log_tail })
            }
            SupervisedNodeState::Stopped => {
                Err(DevError::NodeExited { node, reason: "it was stopped".into(), log_tail: String::new() })
            }
            SupervisedNodeState::Starting | SupervisedNodeState::NotReady => {
                let log_tail = self.log_tail(name);
                Err(DevError::NodeNotReady { node, timeout, log_tail })
            }
        }
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn plan(&self) -> &ClusterPlan {
        &self.plan
    }

    pub fn cluster_file_path(&self) -> &Path {
        self.cluster_file.path()
    }

    /// The current contents of `cluster.json`.
    pub fn cluster_file(&self) -> ClusterFile {
        self.cluster_file.contents()
    }

    /// Kills a node with SIGKILL and waits for it to exit.
    ///
    /// # Errors
    /// The node does not exist or runs in this process.
    pub async fn kill(&self, name: &str) -> Result<(), DevError> {
        let (reply, kill_reply) = oneshot::channel();
        self.send_command(name, NodeCommand::Kill(reply))?;
        kill_reply.await.map_err(|_| DevError::NoSuchNode(name.to_owned()))?
    }

    /// Restarts a dead node.
    ///
    /// # Errors
    /// The node does not exist, is already running, or fails to start.
    pub async fn start_node(&self, name: &str) -> Result<(), DevError> {
        let (reply, start_reply) = oneshot::channel();
        self.send_command(name, NodeCommand::Start(reply))?;
        start_reply.await.map_err(|_| DevError::NoSuchNode(name.to_owned()))?
    }

    /// Stops all nodes. Each may drain for 10 s before it is killed.
    pub async fn stop(self) {
        stop_nodes(self.node_handles.iter().collect()).await;
        for handle in self.node_handles {
            let _ = handle.task.await;
        }
    }

    fn send_command(&self, name: &str, command: NodeCommand) -> Result<(), DevError> {
        self.node_handle(name)?.commands.send(command).map_err(|_| DevError::NoSuchNode(name.to_owned()))
    }

    fn node_handle(&self, name: &str) -> Result<&NodeHandle, DevError> {
        let node_index = self.plan.nodes.iter().position(|node| node.name == name);
        node_index
            .and_then(|node_index| self.node_handles.get(node_index))
            .ok_or_else(|| DevError::NoSuchNode(name.to_owned()))
    }

    fn log_tail(&self, name: &str) -> String {
        let node = self.plan.nodes.iter().find(|node| node.name == name);
        node.map(|node| read_log_tail(&node.log_file(&self.dir))).unwrap_or_default()
    }
}

/// Stops the nodes concurrently, and waits until they have exited.
async fn stop_nodes(handles: Vec<&NodeHandle>) {
    let mut stop_reply_receivers = Vec::new();
    for handle in handles {
        let (reply, stop_reply) = oneshot::channel();
        if handle.commands.send(NodeCommand::Stop(reply)).is_ok() {
            stop_reply_receivers.push(stop_reply);
        }
    }
    for receiver in stop_reply_receivers {
        let _ = receiver.await;
    }
}

/// Waits until the catalog has registered the owner key, which the user's first command needs.
async fn wait_for_owner_api_key(node: &NodeConfig, timeout: Duration) {
    let wait_for_registration = async {
        while owner_key::has_pending_owner_key(node) {
            tokio::time::sleep(OWNER_API_KEY_POLL_INTERVAL).await;
        }
    };
    // Ignore a timeout, because the node logs the reason and keeps retrying the registration.
    let _ = tokio::time::timeout(timeout, wait_for_registration).await;
}

fn build_cluster_file(plan: &ClusterPlan, dir: &Path) -> ClusterFile {
    // A witness serves no clients.
    let regions = plan.regions.iter().filter(|region| !region.is_removed && !region.is_witness);
    let regions = regions.filter(|region| plan.nodes_in(&region.name).next().is_some());
    let regions = regions.map(|region| ClusterRegion {
        name: region.name.clone(),
        nodes: plan
            .nodes_in(&region.name)
            .map(|node| ClusterNode {
                id: node.id,
                name: node.name.clone(),
                zone: NodeConfig::load(&node.config_file(dir)).ok().and_then(|config| config.node.zone),
                endpoint: plan.endpoint(node),
                admin_address: node.admin_url(),
                kafka_address: node.kafka_address(),
                schema_registry_address: plan.schema_registry_url(node),
                pid: 0,
                dir: node.dir(dir).display().to_string(),
            })
            .collect(),
    });
    let (tls_ca, api_key_file) = plan.has_tls_and_auth.then(security::client_credential_paths).unzip();
    ClusterFile { regions: regions.collect(), tls_ca, api_key_file }
}
