//! Starts and controls the nodes of a local cluster.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use meridian_node::config::NodeConfig;
use meridian_node::folder::is_of_node;
use meridian_node::lock::FolderLock;
use meridian_node::owner_key;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use super::cluster_file::ClusterFileWriter;
use super::error::io;
use super::member::{Member, Order, State, tail_of};
use super::plan::LaidOut;
use super::{
    ClusterFile, ClusterNode, ClusterRegion, DevError, DevEvent, DevOptions, Launcher, Plan, security,
};

const LOCK: &str = "dev.lock";
const CLUSTER_FILE: &str = "cluster.json";
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// A running local cluster. Stop it with [`LocalCluster::stop`]. Dropping it also stops the nodes, but does not wait
/// for them.
#[derive(Debug)]
pub struct World {
    folder: PathBuf,
    plan: Plan,
    handles: Vec<Handle>,
    cluster_file: Arc<ClusterFileWriter>,
    _lock: FolderLock,
}

#[derive(Debug)]
struct Handle {
    orders: mpsc::UnboundedSender<Order>,
    state: watch::Receiver<State>,
    task: JoinHandle<()>,
    is_founder: bool,
}

impl World {
    /// Starts the cluster, waits until its founders are ready, and writes `cluster.json`.
    ///
    /// # Errors
    /// The options are invalid, or a node died or did not become ready in time. No node is left running.
    pub async fn start(
        options: DevOptions,
        launcher: Launcher,
        events: mpsc::UnboundedSender<DevEvent>,
    ) -> Result<Self, DevError> {
        if is_of_node(&options.data) {
            return Err(DevError::NodeFolder { folder: options.data });
        }
        std::fs::create_dir_all(&options.data).map_err(io(&options.data))?;
        // Paths in `cluster.json` and in child process arguments must work from any directory.
        let folder = options.data.canonicalize().map_err(io(&options.data))?;
        let lock = FolderLock::acquire(&folder, LOCK)?;
        let options = DevOptions { data: folder.clone(), ..options };
        let LaidOut { plan, configs, new_authority } = Plan::of(&options)?.lay_out(&folder)?;

        let no_spare = plan.none_may_fail().map(|region| DevEvent::NoneMayFail { region: region.clone() });
        let new_authority = new_authority.map(|certificate| DevEvent::NewAuthority { certificate });
        for event in no_spare.chain(new_authority) {
            // The receiver may have been dropped.
            let _ = events.send(event);
        }

        let path = folder.join(CLUSTER_FILE);
        // Delete the previous run's file, which would signal readiness too early.
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(io(&path)(error)),
            _ => {}
        }
        let file = file_of(&plan, &folder);
        let cluster_file = Arc::new(ClusterFileWriter::new(path, file, events.clone()));

        let owners = configs.iter().find(|config| plan.secure && owner_key::is_waiting(config)).cloned();
        let mut handles = Vec::with_capacity(plan.nodes.len());
        for (node, config) in plan.nodes.iter().zip(configs) {
            let is_founder = config.is_founder();
            let (orders, inbox) = mpsc::unbounded_channel();
            let (state, watcher) = watch::channel(State::Starting);
            let member = Member {
                node: node.clone(),
                world: folder.clone(),
                config,
                launcher: launcher.clone(),
                respawn: options.respawn,
                ready_within: options.ready_within,
                cluster_file: Arc::clone(&cluster_file),
                events: events.clone(),
                state,
                orders: inbox,
                log: None,
            };
            handles.push(Handle { orders, state: watcher, task: tokio::spawn(member.run()), is_founder });
        }
        let world = Self { folder, plan, handles, cluster_file, _lock: lock };
        let ready = world.all_ready(&options).await;
        if let (Ok(()), Some(node)) = (&ready, owners) {
            until_known(&node, options.ready_within).await;
        }
        match ready.and_then(|()| world.cluster_file.publish()) {
            Ok(()) => Ok(world),
            Err(error) => {
                world.end().await;
                Err(error)
            }
        }
    }

    async fn all_ready(&self, options: &DevOptions) -> Result<(), DevError> {
        for (node, handle) in self.plan.nodes.iter().zip(&self.handles) {
            // A manually added node may still need to be admitted, which requires a running cluster.
            if handle.is_founder {
                self.ready(&node.name, options.ready_within).await?;
            }
        }
        Ok(())
    }

    /// Waits until a node is ready.
    ///
    /// # Errors
    /// The node died or did not become ready in time.
    pub async fn ready(&self, name: &str, within: Duration) -> Result<(), DevError> {
        let mut state = self.handle(name)?.state.clone();
        let node = name.to_owned();
        let seen = state.wait_for(|state| *state != State::Starting).await;
        let seen = seen.map(|s| s.clone()).unwrap_or(State::Ended);
        match seen {
            State::Ready | State::Removed => Ok(()),
            State::Dead(how, log_tail) => Err(DevError::Died { node, how, log_tail }),
            State::Ended => {
                Err(DevError::Died { node, how: "it was stopped".into(), log_tail: String::new() })
            }
            State::Starting | State::NotReady => {
                let log_tail = self.log_tail(name);
                Err(DevError::NotReady { node, after: within, log_tail })
            }
        }
    }

    pub fn folder(&self) -> &Path {
        &self.folder
    }

    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    pub fn cluster_path(&self) -> &Path {
        self.cluster_file.path()
    }

    /// The current contents of `cluster.json`.
    pub fn cluster(&self) -> ClusterFile {
        self.cluster_file.file()
    }

    /// Kills a node with SIGKILL and waits for it to exit.
    ///
    /// # Errors
    /// The node does not exist or runs in this process.
    pub async fn kill(&self, name: &str) -> Result<(), DevError> {
        let (answer, killed) = oneshot::channel();
        self.order(name, Order::Kill(answer))?;
        killed.await.map_err(|_| DevError::NoSuchNode(name.to_owned()))?
    }

    /// Restarts a dead node.
    ///
    /// # Errors
    /// The node does not exist, is already running, or fails to start.
    pub async fn start_node(&self, name: &str) -> Result<(), DevError> {
        let (answer, started) = oneshot::channel();
        self.order(name, Order::Start(answer))?;
        started.await.map_err(|_| DevError::NoSuchNode(name.to_owned()))?
    }

    /// Stops all nodes. Each may drain for 10 s before it is killed.
    pub async fn end(self) {
        let mut answers = Vec::new();
        for handle in &self.handles {
            let (answer, ended) = oneshot::channel();
            if handle.orders.send(Order::End(answer)).is_ok() {
                answers.push(ended);
            }
        }
        for ended in answers {
            let _ = ended.await;
        }
        for handle in self.handles {
            let _ = handle.task.await;
        }
    }

    fn order(&self, name: &str, order: Order) -> Result<(), DevError> {
        self.handle(name)?.orders.send(order).map_err(|_| DevError::NoSuchNode(name.to_owned()))
    }

    fn handle(&self, name: &str) -> Result<&Handle, DevError> {
        let at = self.plan.nodes.iter().position(|node| node.name == name);
        at.and_then(|at| self.handles.get(at)).ok_or_else(|| DevError::NoSuchNode(name.to_owned()))
    }

    fn log_tail(&self, name: &str) -> String {
        let node = self.plan.nodes.iter().find(|node| node.name == name);
        node.map(|node| tail_of(&node.log_file(&self.folder))).unwrap_or_default()
    }
}

/// Waits until the catalog has registered the owner key, which the user's first command needs.
async fn until_known(node: &NodeConfig, within: Duration) {
    let known = async {
        while owner_key::is_waiting(node) {
            tokio::time::sleep(LOOK_EVERY).await;
        }
    };
    // On timeout, the node logs the reason and keeps retrying.
    let _ = tokio::time::timeout(within, known).await;
}

fn file_of(plan: &Plan, folder: &Path) -> ClusterFile {
    let regions = plan.regions.iter().map(|region| ClusterRegion {
        name: region.name.clone(),
        nodes: plan
            .nodes_of(&region.name)
            .map(|node| ClusterNode {
                id: node.id,
                name: node.name.clone(),
                endpoint: plan.endpoint(node),
                admin: node.admin(),
                kafka: node.kafka(),
                pid: 0,
                dir: node.folder(folder).display().to_string(),
            })
            .collect(),
    });
    let (tls_ca, api_key_file) = plan.secure.then(security::files).unzip();
    ClusterFile { regions: regions.collect(), tls_ca, api_key_file }
}
