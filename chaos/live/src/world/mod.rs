//! Runs a multi-region cluster in which each node is a process with its own network namespace and disk.

mod clients;
mod config;
mod node;
mod plan;
mod shards;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::alone::Alone;
use crate::binary;
use crate::disk::{PowerFs, SmallDisk};
use crate::net::{Cut, Cuts, Namespaces, Place, enter};
use crate::trouble::{Context as _, Trouble};
use crate::wan::{Profile, Relay};

pub use clients::{Clients, client_runtime};
pub(crate) use clients::{client, client_of_one};
pub use node::{Disk, Node};
pub use plan::{DiskKind, Plan};
pub use shards::Leading;

/// Time allowed for a node to become ready.
const READY_WITHIN: Duration = Duration::from_secs(90);
/// Prefix of cluster directories, used to find leftovers.
const FOLDER: &str = "mlive-world-";
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// The result of a CLI command.
#[derive(Clone, Debug)]
pub struct Said {
    /// Whether the command exited successfully.
    pub done: bool,
    /// Stdout followed by stderr.
    pub text: String,
}

/// A running cluster. Dropping it removes the processes, relay, mounts and namespaces, in that order. Logs are kept
/// after a panic.
#[derive(Debug)]
pub struct World {
    nodes: Vec<Node>,
    /// Runtime for client tasks.
    pub clients: Clients,
    /// The simulated WAN between the regions.
    pub relay: Relay,
    /// Blocks traffic between any two hosts.
    pub cuts: Cuts,
    regions: Vec<String>,
    /// Indexes of the spare and retired nodes.
    idle: BTreeSet<usize>,
    folder: TempDir,
    binary: PathBuf,
    _spaces: Namespaces,
    _alone: Alone,
}

impl World {
    /// Starts a cluster and waits until all nodes are ready.
    ///
    /// # Errors
    /// Returns [`ChaosError::Skip`] if the host lacks a prerequisite. Also fails if a node does not start.
    pub fn start(plan: &Plan) -> Result<Self, Trouble> {
        let alone = Alone::wait()?;
        let spaces = Namespaces::make(&alone, &plan.room())?;
        let relay = Relay::start(&spaces, plan.seed, |_, _| Profile::with_delay(plan.delay))?;
        let folder = tempfile::Builder::new().prefix(FOLDER).tempdir().context("a folder")?;
        let binary = binary::pinned(folder.path())?;
        let texts = config::texts(plan)?;
        let mut nodes = Vec::new();
        for ((region, number), text) in plan.places().into_iter().zip(texts) {
            let name = format!("{}-{number}", plan.regions[usize::from(region) - 1]);
            nodes.push(Node::lay_out(name, (region, number), folder.path(), &text, plan)?);
        }
        let clients = Clients::new()?;
        let regions = plan.regions.clone();
        let cuts = Cuts::default();
        let founders: usize = plan.nodes().into_iter().map(usize::from).sum();
        let idle = (founders..nodes.len()).collect();
        let mut world = Self {
            nodes,
            clients,
            relay,
            cuts,
            regions,
            idle,
            folder,
            binary,
            _spaces: spaces,
            _alone: alone,
        };
        for index in 0..founders {
            world.nodes[index].format(&world.binary)?;
            world.launch(index)?;
        }
        world.wait_all_ready()?;
        Ok(world)
    }

    /// Removes the directories of interrupted runs. Those kept for their logs contain no data and are left in place.
    ///
    /// # Errors
    /// Fails if the temporary directory cannot be read.
    pub(crate) fn remove_leftovers() -> Result<(), Trouble> {
        for entry in
            std::fs::read_dir(std::env::temp_dir()).context("the folder for temporary files")?.flatten()
        {
            let is_ours = entry.file_name().to_string_lossy().starts_with(FOLDER);
            let holds_data = || {
                let nodes = std::fs::read_dir(entry.path()).into_iter().flatten().flatten();
                nodes.into_iter().any(|node| node.path().join("data").exists())
            };
            if is_ours && holds_data() {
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
    pub fn nodes(&self) -> usize {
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
    pub fn first_of(&self, region: &str) -> Result<usize, Trouble> {
        let number = self.regions.iter().position(|name| name == region);
        let number = number.ok_or_else(|| Trouble::tool(format!("there is no region {region}")))?;
        let found = self.nodes.iter().position(|node| usize::from(node.place().0) == number + 1);
        found.ok_or_else(|| Trouble::tool(format!("region {region} has no node")))
    }

    /// Returns the client URLs of the region's active nodes.
    pub fn endpoints(&self, region: u8) -> Vec<String> {
        self.nodes_of(region).into_iter().map(|index| self.endpoint(index)).collect()
    }

    /// Returns the indexes of all active nodes: founders that are not retired, and activated spares.
    pub fn in_use(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|index| !self.idle.contains(index)).collect()
    }

    /// Kills a node and retires it permanently, so that its data no longer counts as a replica.
    ///
    /// # Errors
    /// Fails if the process does not exit.
    pub fn retire(&mut self, index: usize) -> Result<(), Trouble> {
        self.idle.insert(index);
        self.kill(&[index])
    }

    /// Marks a spare as active.
    pub fn take_into_use(&mut self, index: usize) {
        self.idle.remove(&index);
    }

    /// Returns the indexes of the region's active nodes.
    pub fn nodes_of(&self, region: u8) -> Vec<usize> {
        self.in_use().into_iter().filter(|index| self.nodes[*index].place().0 == region).collect()
    }

    /// Returns the indexes of the region's spare and retired nodes.
    pub fn idle_of(&self, region: u8) -> Vec<usize> {
        self.idle.iter().copied().filter(|index| self.nodes[*index].place().0 == region).collect()
    }

    /// Returns the node's client URL.
    pub fn endpoint(&self, index: usize) -> String {
        config::client_url(self.nodes[index].place())
    }

    /// Drops the packets that node `from` sends to node `to`.
    ///
    /// # Errors
    /// Returns [`ChaosError::Skip`] without `nft`.
    pub fn cut(&mut self, from: usize, to: usize) -> Result<(), Trouble> {
        let (region, node) = self.nodes[to].place();
        let from = self.address(from);
        self.cuts.cut(from, Place::Node(region, node), Cut::Drop)
    }

    /// Partitions a node from all other nodes in both directions. Clients can still reach it.
    ///
    /// # Errors
    /// See [`LiveCluster::block_traffic`].
    pub fn leave_alone(&mut self, index: usize) -> Result<(), Trouble> {
        for other in (0..self.nodes.len()).filter(|other| *other != index) {
            self.cut(other, index)?;
            self.cut(index, other)?;
        }
        Ok(())
    }

    /// Partitions a node from all other nodes and from clients.
    ///
    /// # Errors
    /// See [`LiveCluster::block_traffic`].
    pub fn isolate(&mut self, index: usize) -> Result<(), Trouble> {
        self.leave_alone(index)?;
        let (region, node) = self.nodes[index].place();
        self.cuts.cut(Place::Clients.address(region), Place::Node(region, node), Cut::Drop)?;
        let from = self.address(index);
        self.cuts.cut(from, Place::Clients, Cut::Drop)
    }

    /// Starts a node without waiting for it to be ready.
    ///
    /// # Errors
    /// Fails if it is already running or cannot be spawned.
    pub fn launch(&mut self, index: usize) -> Result<(), Trouble> {
        let binary = self.binary.clone();
        self.nodes[index].launch(&binary)
    }

    /// Runs `meridian format` for a node.
    ///
    /// # Errors
    /// Fails if the command fails.
    pub fn format(&mut self, index: usize) -> Result<(), Trouble> {
        let binary = self.binary.clone();
        self.nodes[index].format(&binary)
    }

    /// Runs a `meridian` command in the clients' namespace.
    ///
    /// # Errors
    /// Fails only if the command cannot be spawned. Its exit status is in [`CommandOutput`].
    pub fn operate(&self, arguments: &[&str]) -> Result<Said, Trouble> {
        enter(Place::Clients, || {
            let ended = Command::new(&self.binary).args(arguments).stdin(Stdio::null()).output();
            let ended = ended.context("an operator's command")?;
            let text = [ended.stdout, ended.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
            Ok(Said { done: ended.status.success(), text: text.concat() })
        })
    }

    /// Sends SIGKILL to all given nodes, then waits until they have exited.
    ///
    /// # Errors
    /// Fails if a process does not exit.
    pub fn kill(&mut self, indices: &[usize]) -> Result<(), Trouble> {
        for index in indices {
            self.nodes[*index].signal(rustix::process::Signal::KILL);
        }
        for index in indices {
            self.nodes[*index].wait_gone(Duration::from_secs(30))?;
        }
        Ok(())
    }

    /// Waits until every active, running node is ready.
    ///
    /// # Errors
    /// Fails if a node exits or the wait times out.
    pub fn wait_all_ready(&mut self) -> Result<(), Trouble> {
        for index in self.in_use() {
            if self.nodes[index].runs() {
                self.wait_ready(index)?;
            }
        }
        Ok(())
    }

    /// Waits until a node is ready.
    ///
    /// # Errors
    /// Fails if it exits or the wait times out.
    pub fn wait_ready(&mut self, index: usize) -> Result<(), Trouble> {
        let until = Instant::now() + READY_WITHIN;
        loop {
            if matches!(self.get(index, "/readyz"), Ok((200, _))) {
                return Ok(());
            }
            let node = &mut self.nodes[index];
            if !node.runs() {
                return Err(Trouble::broken(format!(
                    "{} ended before it was ready:\n{}",
                    node.name,
                    node.log_tail()
                )));
            }
            if Instant::now() > until {
                return Err(Trouble::broken(format!(
                    "{} is not ready in time:\n{}",
                    node.name,
                    node.log_tail()
                )));
            }
            std::thread::sleep(LOOK_EVERY);
        }
    }

    /// Sends a GET request to a node's admin listener and returns the status and body.
    ///
    /// # Errors
    /// Fails if the node is unreachable.
    pub fn get(&self, index: usize, path: &str) -> Result<(u16, String), Trouble> {
        clients::get(config::admin_address(self.nodes[index].place()), path)
    }

    /// Sums the series of a metric whose line contains `labels`. Returns `None` if the node is unreachable or has no
    /// such series.
    pub fn metric(&self, index: usize, name: &str, labels: &str) -> Option<f64> {
        let (_, text) = self.get(index, "/metrics").ok()?;
        let lines = text.lines().filter(|line| line.starts_with(name) && line.contains(labels));
        let values: Vec<f64> = lines.filter_map(|line| line.rsplit(' ').next()?.parse().ok()).collect();
        (!values.is_empty()).then(|| values.iter().sum())
    }

    /// Returns the path of `name` in the cluster's directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Kills all nodes and deletes their data, but keeps configs, logs and histories when the cluster is dropped.
    pub fn keep(&mut self) {
        for node in &mut self.nodes {
            node.signal(rustix::process::Signal::KILL);
            let _ = node.wait_gone(Duration::from_secs(30));
            node.discard();
        }
        self.folder.disable_cleanup(true);
    }

    /// Returns the node's IP address.
    pub fn address(&self, index: usize) -> std::net::Ipv4Addr {
        let (region, node) = self.nodes[index].place();
        Place::of_node(region, node)
    }
}

impl Drop for World {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.keep();
            crate::say(&format!("--- configurations and logs are in {}", self.folder().display()));
        }
    }
}

impl Node {
    /// Returns the node's power-loss file system.
    ///
    /// # Errors
    /// Fails if the node has another kind of disk.
    pub fn power(&self) -> Result<&PowerFs, Trouble> {
        match self.disk() {
            Some(Disk::Power(power)) => Ok(power),
            _ => Err(Trouble::tool(format!("{} is not on a disk that loses power", self.name))),
        }
    }

    /// Returns the node's small disk.
    ///
    /// # Errors
    /// Fails if the node has another kind of disk.
    pub fn small(&self) -> Result<&SmallDisk, Trouble> {
        match self.disk() {
            Some(Disk::Small(small)) => Ok(small),
            _ => Err(Trouble::tool(format!("{} is not on a small disk", self.name))),
        }
    }
}
