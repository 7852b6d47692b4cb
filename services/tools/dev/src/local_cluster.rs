//! Starts and controls the nodes of a local cluster.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use meridian_node::config::NodeConfig;
use meridian_node::data_dir::is_node_dir;
use meridian_node::lock::DirLock;
use meridian_node::owner_key;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use super::cluster_file::ClusterFileWriter;
use super::error::io_error;
use super::plan::PreparedCluster;
use super::supervisor::{NodeCommand, NodeSupervisor, State, read_log_tail};
use super::{
    ClusterFile, ClusterNode, ClusterRegion, DevError, DevEvent, DevOptions, Launcher, Plan, security,
};

const LOCK_FILE: &str = "dev.lock";
const CLUSTER_FILE: &str = "cluster.json";
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A running local cluster. Stop it with [`LocalCluster::stop`]. Dropping it also stops the nodes, but does not wait
/// for them.
#[derive(Debug)]
pub struct LocalCluster {
    dir: PathBuf,
    plan: Plan,
    handles: Vec<NodeHandle>,
    cluster_file: Arc<ClusterFileWriter>,
    _lock: DirLock,
}

#[derive(Debug)]
struct NodeHandle {
    commands: mpsc::UnboundedSender<NodeCommand>,
    state: watch::Receiver<State>,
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
        launcher: Launcher,
        events: mpsc::UnboundedSender<DevEvent>,
    ) -> Result<Self, DevError> {
        if is_node_dir(&options.data) {
            return Err(DevError::NodeDataDir { dir: options.data });
        }
        std::fs::create_dir_all(&options.data).map_err(io_error(&options.data))?;
        // Paths in `cluster.json` and in child process arguments must work from any directory.
        let dir = options.data.canonicalize().map_err(io_error(&options.data))?;
        let lock = DirLock::acquire(&dir, LOCK_FILE)?;
        let options = DevOptions { data: dir.clone(), ..options };
        let PreparedCluster { plan, configs, new_ca } = Plan::load_or_create(&options)?.prepare(&dir)?;

        let warnings =
            plan.two_node_regions().map(|region| DevEvent::NoFaultTolerance { region: region.clone() });
        let new_ca = new_ca.map(|certificate| DevEvent::CaRecreated { certificate });
        for event in warnings.chain(new_ca) {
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

        let owner_key_node =
            configs.iter().find(|config| plan.secure && owner_key::is_pending(config)).cloned();
        let mut handles = Vec::with_capacity(plan.nodes.len());
        for (node, config) in plan.nodes.iter().zip(configs) {
            let is_founder = config.is_founder();
            let (commands, inbox) = mpsc::unbounded_channel();
            let (state, watcher) = watch::channel(State::Starting);
            let supervisor = NodeSupervisor {
                node: node.clone(),
                cluster_dir: dir.clone(),
                config,
                launcher: launcher.clone(),
                respawn: options.respawn,
                ready_timeout: options.ready_timeout,
                cluster_file: Arc::clone(&cluster_file),
                events: events.clone(),
                state,
                commands: inbox,
                log: None,
            };
            handles.push(NodeHandle {
                commands,
                state: watcher,
                task: tokio::spawn(supervisor.run()),
                is_founder,
            });
        }
        let cluster = Self { dir, plan, handles, cluster_file, _lock: lock };
        let ready = cluster.wait_all_ready(&options).await;
        if let (Ok(()), Some(node)) = (&ready, owner_key_node) {
            wait_for_owner_key(&node, options.ready_timeout).await;
        }
        match ready.and_then(|()| cluster.cluster_file.publish()) {
            Ok(()) => Ok(cluster),
            Err(error) => {
                cluster.stop().await;
                Err(error)
            }
        }
    }

    async fn wait_all_ready(&self, options: &DevOptions) -> Result<(), DevError> {
        for (node, handle) in self.plan.nodes.iter().zip(&self.handles) {
            // Wait only for founders, because a manually added node may need the running cluster to admit it first.
            if handle.is_founder {
                self.wait_ready(&node.name, options.ready_timeout).await?;
            }
        }
        Ok(())
    }

    /// Waits until a node is ready.
    ///
    /// # Errors
    /// The node died or did not become ready in time.
    pub async fn wait_ready(&self, name: &str, timeout: Duration) -> Result<(), DevError> {
        let mut state = self.handle(name)?.state.clone();
        let node = name.to_owned();
        let current = state.wait_for(|state| *state != State::Starting).await;
        let current = current.map(|s| s.clone()).unwrap_or(State::Stopped);
        match current {
            State::Ready | State::Removed => Ok(()),
            State::Dead(reason, log_tail) => Err(DevError::Died { node, reason, log_tail }),
            State::Stopped => {
                Err(DevError::Died { node, reason: "it was stopped".into(), log_tail: String::new() })
            }
            State::Starting | State::NotReady => {
                let log_tail = self.log_tail(name);
                Err(DevError::NotReady { node, after: timeout, log_tail })
            }
        }
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    pub fn cluster_file_path(&self) -> &Path {
        self.cluster_file.path()
    }

    /// The current contents of `cluster.json`.
    pub fn cluster_file(&self) -> ClusterFile {
        self.cluster_file.file()
    }

    /// Kills a node with SIGKILL and waits for it to exit.
    ///
    /// # Errors
    /// The node does not exist or runs in this process.
    pub async fn kill(&self, name: &str) -> Result<(), DevError> {
        let (reply, killed) = oneshot::channel();
        self.send_command(name, NodeCommand::Kill(reply))?;
        killed.await.map_err(|_| DevError::NoSuchNode(name.to_owned()))?
    }

    /// Restarts a dead node.
    ///
    /// # Errors
    /// The node does not exist, is already running, or fails to start.
    pub async fn start_node(&self, name: &str) -> Result<(), DevError> {
        let (reply, started) = oneshot::channel();
        self.send_command(name, NodeCommand::Start(reply))?;
        started.await.map_err(|_| DevError::NoSuchNode(name.to_owned()))?
    }

    /// Stops all nodes. Each may drain for 10 s before it is killed.
    pub async fn stop(self) {
        let mut replies = Vec::new();
        for handle in &self.handles {
            let (reply, stopped) = oneshot::channel();
            if handle.commands.send(NodeCommand::Stop(reply)).is_ok() {
                replies.push(stopped);
            }
        }
        for stopped in replies {
            let _ = stopped.await;
        }
        for handle in self.handles {
            let _ = handle.task.await;
        }
    }

    fn send_command(&self, name: &str, command: NodeCommand) -> Result<(), DevError> {
        self.handle(name)?.commands.send(command).map_err(|_| DevError::NoSuchNode(name.to_owned()))
    }

    fn handle(&self, name: &str) -> Result<&NodeHandle, DevError> {
        let index = self.plan.nodes.iter().position(|node| node.name == name);
        index.and_then(|index| self.handles.get(index)).ok_or_else(|| DevError::NoSuchNode(name.to_owned()))
    }

    fn log_tail(&self, name: &str) -> String {
        let node = self.plan.nodes.iter().find(|node| node.name == name);
        node.map(|node| read_log_tail(&node.log_file(&self.dir))).unwrap_or_default()
    }
}

/// Waits until the catalog has registered the owner key, which the user's first command needs.
async fn wait_for_owner_key(node: &NodeConfig, timeout: Duration) {
    let registered = async {
        while owner_key::is_pending(node) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    // Ignore a timeout, because the node logs the reason and keeps retrying the registration.
    let _ = tokio::time::timeout(timeout, registered).await;
}

fn build_cluster_file(plan: &Plan, dir: &Path) -> ClusterFile {
    let regions = plan.regions.iter().map(|region| ClusterRegion {
        name: region.name.clone(),
        nodes: plan
            .nodes_in(&region.name)
            .map(|node| ClusterNode {
                id: node.id,
                name: node.name.clone(),
                endpoint: plan.endpoint(node),
                admin: node.admin_url(),
                kafka: node.kafka_address(),
                pid: 0,
                dir: node.dir(dir).display().to_string(),
            })
            .collect(),
    });
    let (tls_ca, api_key_file) = plan.secure.then(security::client_files).unzip();
    ClusterFile { regions: regions.collect(), tls_ca, api_key_file }
}
