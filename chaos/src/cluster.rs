//! A test cluster of node processes, started with `meridian dev --processes`, and the faults that tests inject into it.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use serde::Deserialize;
use tempfile::TempDir;

use crate::{
    CommandOutput, RunningCommand, VerifyReport, get, meridian_binary_path, print_uncaptured_line,
    reserve_free_ports, signals, wait_until,
};

/// Time allowed for a cluster or node to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed for a process to stop after a signal.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);
/// Default timeout for a command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(90);
const LOG_TAIL_LINES: usize = 12;

/// Limits `cargo test`, which runs tests as threads, to one cluster at a time. Under nextest, test groups set the limit.
static CLUSTER_LOCK: Mutex<()> = Mutex::new(());

/// The configuration of a test cluster.
#[derive(Clone, Copy, Debug)]
pub struct ClusterSetup<'a> {
    /// Region names.
    pub regions: &'a [&'a str],
    /// Round-trip times between regions, in the format of `--wan`.
    pub wan_rtts: &'a str,
    /// Edits every node's `node.toml` before the test starts.
    pub edit_settings: Option<fn(&mut toml::Table)>,
}

impl Default for ClusterSetup<'_> {
    fn default() -> Self {
        Self {
            regions: &["us", "eu", "ap"],
            wan_rtts: "us-eu=10ms,us-ap=10ms,eu-ap=10ms",
            edit_settings: None,
        }
    }
}

/// A running cluster. A region's only node is named after the region. Otherwise nodes have names such as `us-1`.
///
/// Dropping the cluster stops every process that it started, and removes its directory unless the test failed.
#[derive(Debug)]
pub struct TestCluster {
    dir: TempDir,
    dev_process: Child,
    /// The binary with which nodes are started.
    node_binary: PathBuf,
    nodes: BTreeMap<String, Node>,
    region_names: Vec<String>,
    /// Variables for nodes that have no entry in `node_environments`.
    default_environment: Vec<(&'static str, PathBuf)>,
    node_environments: BTreeMap<String, Vec<(&'static str, PathBuf)>>,
    _lock: MutexGuard<'static, ()>,
}

#[derive(Debug)]
struct Node {
    id: u32,
    region: String,
    endpoint: String,
    admin_url: String,
    dir: PathBuf,
    /// PID of the running process, or `None` while the node is down.
    pid: Option<u32>,
    /// The process handle, if the test started the process itself.
    child: Option<Child>,
}

#[derive(Deserialize)]
struct ClusterFile {
    regions: Vec<ClusterRegion>,
}

#[derive(Deserialize)]
struct ClusterRegion {
    name: String,
    nodes: Vec<ClusterNode>,
}

#[derive(Deserialize)]
struct ClusterNode {
    id: u32,
    name: String,
    endpoint: String,
    #[serde(rename = "admin")]
    admin_url: String,
    pid: u32,
    dir: PathBuf,
}

impl TestCluster {
    /// Starts a cluster with one node per region and waits until it is ready.
    ///
    /// # Panics
    /// The cluster does not start.
    pub fn start(setup: ClusterSetup<'_>) -> Self {
        Self::start_with_node_count(setup, 1)
    }

    /// Starts a cluster with `nodes_per_region` nodes in each region and waits until it is ready.
    ///
    /// # Panics
    /// The cluster does not start.
    pub fn start_with_node_count(setup: ClusterSetup<'_>, nodes_per_region: u32) -> Self {
        Self::start_with_environment(setup, nodes_per_region, Vec::new())
    }

    /// Like [`TestCluster::start_with_node_count`], with these environment variables for every node, including nodes added later.
    ///
    /// # Panics
    /// The cluster does not start.
    pub fn start_with_environment(
        setup: ClusterSetup<'_>,
        nodes_per_region: u32,
        environment: Vec<(&'static str, PathBuf)>,
    ) -> Self {
        Self::start_with_binary(meridian_binary_path(), setup, nodes_per_region, environment)
    }

    /// Like [`TestCluster::start_with_environment`], but the nodes run `binary`. Client commands use the current build.
    ///
    /// # Panics
    /// The cluster does not start.
    pub fn start_with_binary(
        binary: &Path,
        setup: ClusterSetup<'_>,
        nodes_per_region: u32,
        environment: Vec<(&'static str, PathBuf)>,
    ) -> Self {
        let (nodes_per_region, regions) = (nodes_per_region.to_string(), setup.regions.join(","));
        let mut cluster = Self::start_dev_process(
            binary,
            new_temp_dir(),
            &["--nodes", &nodes_per_region, "--regions", &regions, "--wan", setup.wan_rtts],
            environment,
        );
        if let Some(settings) = setup.edit_settings {
            for node in cluster.node_names() {
                cluster.terminate(&node);
                cluster.edit_config(&node, settings);
            }
            for node in cluster.node_names() {
                cluster.spawn_node(&node);
            }
            for node in cluster.node_names() {
                cluster.wait_ready(&node);
            }
        }
        cluster
    }

    /// Starts a cluster from existing data, on free ports. `unpack` writes the data into an empty directory.
    ///
    /// # Panics
    /// The cluster does not start.
    pub fn start_from_data(unpack: impl FnOnce(&Path)) -> Self {
        Self::start_from_data_with_environment(unpack, Vec::new())
    }

    /// Like [`TestCluster::start_from_data`], with these environment variables for every node.
    ///
    /// # Panics
    /// The cluster does not start.
    pub fn start_from_data_with_environment(
        unpack: impl FnOnce(&Path),
        environment: Vec<(&'static str, PathBuf)>,
    ) -> Self {
        let dir = new_temp_dir();
        unpack(dir.path());
        // Delete the previous run's `cluster.json`, because its reappearance signals that this run is ready.
        std::fs::remove_file(dir.path().join("cluster.json")).expect("the data includes cluster.json");
        reassign_all_ports(dir.path());
        Self::start_dev_process(meridian_binary_path(), dir, &[], environment)
    }

    fn start_dev_process(
        binary: &Path,
        dir: TempDir,
        options: &[&str],
        default_environment: Vec<(&'static str, PathBuf)>,
    ) -> Self {
        let lock = CLUSTER_LOCK.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        let log = File::create(dir.path().join("dev.log")).expect("dev.log can be created");
        let mut dev_process = Command::new(binary)
            .envs(default_environment.clone())
            .args(["dev", "--processes"])
            .args(options)
            .arg("--data")
            .arg(dir.path())
            // The process exits when its stdin closes, which happens however the test process ends.
            .arg("--until-stdin-ends")
            .stdin(Stdio::piped())
            .stdout(log.try_clone().expect("the log handle can be cloned"))
            .stderr(log)
            .process_group(0)
            .spawn()
            .unwrap_or_else(|error| panic!("cannot start {}: {error}", binary.display()));
        let path = dir.path().join("cluster.json");
        let deadline = Instant::now() + READY_TIMEOUT;
        while !path.exists() {
            let exit_status = dev_process.try_wait().ok().flatten();
            if exit_status.is_some() || Instant::now() > deadline {
                let _ = dev_process.kill();
                let _ = dev_process.wait();
                let log_text = std::fs::read_to_string(dir.path().join("dev.log")).unwrap_or_default();
                let kept_dir = dir.keep();
                panic!("the cluster in {} did not start ({exit_status:?}):\n{log_text}", kept_dir.display());
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        let mut cluster = Self {
            dir,
            dev_process,
            node_binary: binary.to_owned(),
            nodes: BTreeMap::new(),
            region_names: Vec::new(),
            default_environment,
            node_environments: BTreeMap::new(),
            _lock: lock,
        };
        cluster.reload_regions();
        cluster
    }

    /// Reads `cluster.json` again after regions were added or removed, and kills the remaining nodes of removed regions.
    ///
    /// # Panics
    /// The file cannot be read.
    pub fn reload_regions(&mut self) {
        let text = std::fs::read(self.test_file_path("cluster.json")).expect("cluster.json is readable");
        let file: ClusterFile = serde_json::from_slice(&text).expect("cluster.json is written atomically");
        let region_names = file.regions.iter().map(|region| region.name.clone()).collect();
        let known_regions = std::mem::replace(&mut self.region_names, region_names);
        for region in file.regions.into_iter().filter(|region| !known_regions.contains(&region.name)) {
            let is_single_node = region.nodes.len() == 1;
            for ClusterNode { id, name, endpoint, admin_url, pid, dir } in region.nodes {
                let region = region.name.clone();
                let name = if is_single_node { region.clone() } else { name };
                let node = Node { id, region, endpoint, admin_url, dir, pid: Some(pid), child: None };
                self.nodes.insert(name, node);
            }
        }
        for name in self.node_names() {
            let region = &self.node(&name).region;
            if known_regions.contains(region) && !self.region_names.contains(region) {
                self.kill_with_sigkill(&name);
                self.nodes.remove(&name);
            }
        }
    }

    /// Starts `meridian dev ARGUMENTS --data …` in the background.
    pub fn spawn_dev_command(&self, arguments: &[&str]) -> RunningCommand {
        let mut command = Command::new(meridian_binary_path());
        command.arg("dev").args(arguments).arg("--data").arg(self.dir.path());
        RunningCommand::start(command)
    }

    /// Creates the directory and configuration of a new node, without formatting or starting it. Returns its name.
    ///
    /// # Panics
    /// The files cannot be written.
    pub fn prepare_node(&mut self, region: &str) -> String {
        let template_node = self.nodes_of(region).into_iter().next().expect("the region has a node");
        let id = self.nodes.values().map(|node| node.id).max().unwrap_or(0) + 1;
        let name = format!("{region}-{id}");
        let dir = self.dir.path().join(&name);
        std::fs::create_dir(&dir).expect("the node directory can be created");
        edit_config(&self.config_path(&template_node), &dir.join("node.toml"), |table| {
            let node_section = table["node"].as_table_mut().expect("a section");
            node_section.insert("id".to_owned(), i64::from(id).into());
            table["listen"].as_table_mut().expect("a section").remove("schema_registry");
        });
        let node = Node {
            id,
            region: region.to_owned(),
            endpoint: String::new(),
            admin_url: String::new(),
            dir,
            pid: None,
            child: None,
        };
        self.nodes.insert(name.clone(), node);
        self.reassign_ports(&name);
        name
    }

    /// Assigns new ports to an added node, which must be stopped.
    ///
    /// # Panics
    /// No ports are free, or the configuration cannot be written.
    pub fn reassign_ports(&mut self, name: &str) {
        let addresses: Vec<String> =
            reserve_free_ports(3).iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let [client, peer, admin] = addresses.try_into().expect("three ports were allocated");
        let to_http_url = |address: &str| format!("http://{address}");
        self.edit_config(name, |table| {
            let node_section = table["node"].as_table_mut().expect("a section");
            node_section.insert("advertise_peer".to_owned(), to_http_url(&peer).into());
            node_section.insert("advertise_client".to_owned(), to_http_url(&client).into());
            let listen = table["listen"].as_table_mut().expect("a section");
            for (listener, address) in [("client", &client), ("peer", &peer), ("admin", &admin)] {
                listen.insert(listener.to_owned(), address.clone().into());
            }
        });
        let node = self.node_mut(name);
        (node.endpoint, node.admin_url) = (to_http_url(&client), to_http_url(&admin));
    }

    /// Runs `meridian COMMAND --config` with a node's configuration.
    pub fn run_cli_with_node_config(&self, command: &[&str], node: &str) -> CommandOutput {
        let mut process = Command::new(meridian_binary_path());
        process.args(command).arg("--config").arg(self.config_path(node));
        RunningCommand::start(process).finish(COMMAND_TIMEOUT)
    }

    /// Returns the region names in order.
    pub fn regions(&self) -> Vec<String> {
        self.region_names.clone()
    }

    pub fn node_names(&self) -> Vec<String> {
        self.nodes.keys().cloned().collect()
    }

    /// Returns the names of a region's nodes.
    pub fn nodes_of(&self, region: &str) -> Vec<String> {
        let nodes = self.nodes.iter().filter(|(_, node)| node.region == region);
        nodes.map(|(name, _)| name.clone()).collect()
    }

    /// Returns the client endpoint of each node in a region.
    pub fn endpoints(&self, region: &str) -> Vec<String> {
        self.nodes_of(region).iter().map(|node| self.endpoint(node).to_owned()).collect()
    }

    /// Returns a node's ID.
    pub fn node_id(&self, node: &str) -> u32 {
        self.node(node).id
    }

    /// Returns the name of the node with this ID.
    ///
    /// # Panics
    /// There is no such node.
    pub fn node_name(&self, id: u32) -> String {
        let entry = self.nodes.iter().find(|(_, node)| node.id == id);
        entry.map(|(name, _)| name.clone()).unwrap_or_else(|| panic!("there is no node {id}"))
    }

    /// Returns a node's client endpoint.
    pub fn endpoint(&self, name: &str) -> &str {
        &self.node(name).endpoint
    }

    /// Returns the URL of a node's admin listener.
    pub fn admin_url(&self, name: &str) -> &str {
        &self.node(name).admin_url
    }

    /// Returns the PID of a node's process.
    ///
    /// # Panics
    /// The node is down.
    pub fn pid(&self, name: &str) -> u32 {
        self.node(name).pid.unwrap_or_else(|| panic!("{name} is down"))
    }

    /// Returns whether a node's process is started and not paused.
    pub fn is_running(&self, node: &str) -> bool {
        self.node(node).pid.is_some_and(|pid| !signals::is_process_stopped(pid))
    }

    pub fn node_dir(&self, name: &str) -> &Path {
        &self.node(name).dir
    }

    /// Returns the path of a node's `node.toml`.
    pub fn config_path(&self, name: &str) -> PathBuf {
        self.node(name).dir.join("node.toml")
    }

    /// Returns a path in the cluster's directory for the test's own files.
    pub fn test_file_path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn node(&self, name: &str) -> &Node {
        self.nodes.get(name).unwrap_or_else(|| panic!("there is no node {name}"))
    }

    fn node_mut(&mut self, name: &str) -> &mut Node {
        self.nodes.get_mut(name).unwrap_or_else(|| panic!("there is no node {name}"))
    }

    /// Sends SIGKILL and waits until the process is gone.
    pub fn kill_with_sigkill(&mut self, name: &str) {
        self.send_signal(name, Signal::SIGKILL);
        self.wait_exit(name);
    }

    /// Sends SIGTERM and waits until the process has drained and exited.
    pub fn terminate(&mut self, name: &str) {
        self.send_signal(name, Signal::SIGTERM);
        self.wait_exit(name);
    }

    /// Sends SIGSTOP and waits until all threads have stopped.
    ///
    /// # Panics
    /// The node is down, or does not stop in time.
    pub fn pause(&self, name: &str) {
        self.send_signal(name, Signal::SIGSTOP);
        // Wait until all threads have stopped, because a thread that is inside a write system call completes the write
        // before it stops.
        let pid = self.pid(name);
        wait_until(&format!("{name} stands still"), EXIT_TIMEOUT, || {
            if signals::is_process_stopped(pid) {
                Ok(())
            } else {
                Err(format!("a thread of {pid} is still running"))
            }
        });
    }

    /// Sends SIGCONT.
    pub fn resume(&self, name: &str) {
        self.send_signal(name, Signal::SIGCONT);
    }

    fn send_signal(&self, name: &str, signal: Signal) {
        let node = self.node(name);
        let Some(pid) = node.pid else { return };
        // A child keeps its PID until it is reaped. Its command line is empty for a moment after it is spawned.
        if node.child.is_some() || signals::is_node_process(pid, &self.config_path(name)) {
            signals::send_signal(pid, signal);
        }
    }

    /// Returns whether a node started by this test has exited on its own.
    pub fn has_exited(&mut self, node: &str) -> bool {
        let node = self.node_mut(node);
        let has_exited = node.child.as_mut().is_some_and(|child| matches!(child.try_wait(), Ok(Some(_))));
        if has_exited {
            (node.pid, node.child) = (None, None);
        }
        has_exited
    }

    /// Waits until a node's process has exited.
    ///
    /// # Panics
    /// The process does not exit in time.
    pub fn wait_exit(&mut self, name: &str) {
        let node = self.node_mut(name);
        let Some(pid) = node.pid else { return };
        wait_until(&format!("the end of {name}'s process"), EXIT_TIMEOUT, || {
            let exited = match &mut node.child {
                Some(child) => matches!(child.try_wait(), Ok(Some(_))),
                None => !signals::process_exists(pid),
            };
            if exited { Ok(()) } else { Err(format!("process {pid} is there")) }
        });
        (node.pid, node.child) = (None, None);
    }

    /// Starts a node with its existing ports and data, without waiting for readiness.
    ///
    /// # Panics
    /// The node is already running, or cannot be spawned.
    pub fn spawn_node(&mut self, name: &str) {
        let config = self.config_path(name);
        let binary = self.node_binary.clone();
        let environment = self.node_environments.get(name).unwrap_or(&self.default_environment).clone();
        let node = self.node_mut(name);
        assert!(node.pid.is_none(), "{name} runs already");
        let log = OpenOptions::new().create(true).append(true).open(node.dir.join("log"));
        let log = log.expect("the node's log can be opened");
        let child = Command::new(binary)
            .envs(environment)
            .arg("serve")
            .arg("--config")
            .arg(config)
            // The process exits when its stdin closes, which happens however the test process ends.
            .arg("--until-stdin-ends")
            .stdin(Stdio::piped())
            .stdout(log.try_clone().expect("the log handle can be cloned"))
            .stderr(log)
            .process_group(0)
            .spawn()
            .expect("the binary can be started");
        (node.pid, node.child) = (Some(child.id()), Some(child));
    }

    /// Starts a stopped node and waits until it is ready.
    pub fn start_node(&mut self, name: &str) {
        self.spawn_node(name);
        self.wait_ready(name);
    }

    /// Returns whether a node's `/readyz` reports success.
    pub fn is_ready(&self, name: &str) -> bool {
        matches!(get(self.admin_url(name), "/readyz"), Ok((200, _)))
    }

    /// Waits until a node is ready.
    ///
    /// # Panics
    /// The node exits, or is not ready in time.
    pub fn wait_ready(&mut self, name: &str) {
        let deadline = Instant::now() + READY_TIMEOUT;
        while !self.is_ready(name) {
            let exit_status = match &mut self.node_mut(name).child {
                Some(child) => child.try_wait().ok().flatten(),
                None => None,
            };
            if let Some(status) = exit_status {
                let node = self.node_mut(name);
                (node.pid, node.child) = (None, None);
                panic!("{name} exited ({status}) before it was ready:\n{}", self.log_tail(name));
            }
            assert!(Instant::now() < deadline, "{name} is not ready in time:\n{}", self.log_tail(name));
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Returns the last lines of a node's log.
    pub fn log_tail(&self, name: &str) -> String {
        let text = std::fs::read_to_string(self.node_dir(name).join("log")).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
    }

    /// Edits a node's `node.toml`. The change takes effect at the next start.
    ///
    /// # Panics
    /// The file cannot be read or written.
    pub fn edit_config(&self, name: &str, change: impl FnOnce(&mut toml::Table)) {
        edit_config(&self.config_path(name), &self.config_path(name), change);
    }

    /// Sets the binary that each node runs from its next start on.
    pub fn set_node_binary(&mut self, binary: &Path) {
        self.node_binary = binary.to_owned();
    }

    /// Sets a node's environment variables from its next start on.
    pub fn set_environment(&mut self, node: &str, variables: Vec<(&'static str, PathBuf)>) {
        self.node_environments.insert(node.to_owned(), variables);
    }

    /// Writes an edited copy of a node's configuration to the file `name` in the node's directory.
    ///
    /// # Panics
    /// A file cannot be read or written.
    pub fn write_config_variant(
        &self,
        node: &str,
        name: &str,
        change: impl FnOnce(&mut toml::Table),
    ) -> PathBuf {
        let edited_config_path = self.node(node).dir.join(name);
        edit_config(&self.config_path(node), &edited_config_path, change);
        edited_config_path
    }

    /// Builds `meridian ARGUMENTS --cluster …` without starting it.
    pub fn cli_command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(meridian_binary_path());
        command.args(arguments).arg("--cluster").arg(self.test_file_path("cluster.json"));
        command
    }

    /// Runs a client command against this cluster and waits for it.
    pub fn run_cli(&self, arguments: &[&str]) -> CommandOutput {
        RunningCommand::start(self.cli_command(arguments)).finish(COMMAND_TIMEOUT)
    }

    /// Starts a client command in the background.
    pub fn spawn_cli(&self, arguments: &[&str]) -> RunningCommand {
        RunningCommand::start(self.cli_command(arguments))
    }

    /// Starts a node with a configuration that must make it exit with an error, and returns its output.
    ///
    /// # Panics
    /// The node keeps running or exits successfully.
    pub fn expect_startup_failure(&self, config: &Path) -> String {
        let mut command = Command::new(meridian_binary_path());
        command.arg("serve").arg("--config").arg(config);
        let output = RunningCommand::start(command).finish(Duration::from_secs(30));
        assert!(
            output.exit_code.is_some_and(|code| code != 0),
            "{} should be refused: {output:?}",
            output.command_line
        );
        format!("{}{}", output.stderr, String::from_utf8_lossy(&output.stdout))
    }

    /// Creates a stream and waits until every region knows it.
    pub fn create_stream(&self, stream: &str, partitions: u32) {
        let _ = self
            .run_cli(&["stream", "create", stream, "--partitions", &partitions.to_string()])
            .assert_success();
        for region in &self.region_names {
            wait_until(&format!("{region} knows {stream}"), READY_TIMEOUT, || {
                let output = self.run_cli(&["stream", "get", stream, "--region", region]);
                if output.exit_code == Some(0) { Ok(()) } else { Err(output.stderr) }
            });
        }
    }

    /// Publishes lines in a region and waits for their acknowledgement.
    ///
    /// # Panics
    /// A line was not acknowledged.
    pub fn publish(&self, region: &str, stream: &str, lines: &[String], options: &[&str]) {
        let file = self.test_file_path(&format!("{stream}-{region}.ndjson"));
        std::fs::write(&file, lines.join("\n") + "\n").expect("the input file can be written");
        let name = file.to_str().expect("the temporary path is UTF-8");
        let mut arguments = vec!["publish", stream, "--region", region, "--file", name, "--json"];
        arguments.extend(options);
        let summary: serde_json::Value = self.run_cli(&arguments).assert_success().json();
        assert_eq!(summary["events"], lines.len(), "{summary}");
    }

    /// Runs `meridian verify` once and returns its exit code and report.
    pub fn verify(&self, stream: &str) -> (Option<i32>, VerifyReport) {
        self.verify_with_options(stream, &[])
    }

    /// Like [`TestCluster::verify`], with additional options.
    pub fn verify_with_options(&self, stream: &str, options: &[&str]) -> (Option<i32>, VerifyReport) {
        let output = self.run_cli(&[&["verify", stream, "--json"][..], options].concat());
        let report: VerifyReport = output.json();
        assert_eq!(
            output.exit_code == Some(0),
            report.regions_agree,
            "the exit code says what the report says: {output:?}"
        );
        (output.exit_code, report)
    }

    /// Runs `meridian verify` until all regions agree.
    ///
    /// # Panics
    /// On timeout, or immediately if a lane differs or is damaged.
    pub fn wait_converged(&self, stream: &str, timeout: Duration) -> VerifyReport {
        wait_until(&format!("the copies of {stream} agree"), timeout, || {
            let (_, report) = self.verify(stream);
            let mismatches = report.mismatches();
            assert!(
                mismatches.is_empty(),
                "the copies of {stream} do not agree, and never will: {mismatches:#?}"
            );
            if report.regions_agree { Ok(report) } else { Err(format!("{report:?}")) }
        })
    }
}

fn new_temp_dir() -> TempDir {
    tempfile::Builder::new().prefix("meridian-chaos-").tempdir().expect("a temporary directory")
}

/// Assigns free ports to the nodes of a stopped cluster, in `dev.json` and every `node.toml`.
fn reassign_all_ports(cluster_dir: &Path) {
    let file = cluster_dir.join("dev.json");
    let config_text = std::fs::read_to_string(&file).expect("dev.json is readable");
    let mut dev_config: serde_json::Value =
        serde_json::from_str(&config_text).expect("dev.json is valid JSON");
    let nodes = dev_config["nodes"].as_array_mut().expect("dev.json lists nodes");
    let mut new_ports = reserve_free_ports(5 * nodes.len()).into_iter();
    let (mut names, mut port_replacements) = (Vec::new(), Vec::new());
    for node in nodes {
        names.push(node["name"].as_str().expect("a node has a name").to_owned());
        for listener in ["client_port", "peer_port", "admin_port", "kafka_port", "schema_registry_port"] {
            if node.get(listener).is_none() {
                continue;
            }
            let port = new_ports.next().expect("five ports per node");
            // Bind the old port for UDP, which keeps searches for free ports from choosing it. The catalog still lists
            // the old port, and would reject a new node that used it. If binding fails, another process has already
            // reserved the port.
            let old_port = node[listener].as_u64().and_then(|port| u16::try_from(port).ok());
            std::mem::forget(std::net::UdpSocket::bind(("127.0.0.1", old_port.expect("a port number"))));
            // Temporarily prefix each new port with `@`, so that it is not replaced a second time if it equals another
            // node's old port.
            port_replacements.push((format!(":{}\"", node[listener]), format!(":@{port}\"")));
            node[listener] = port.into();
        }
    }
    std::fs::write(&file, dev_config.to_string()).expect("dev.json is writable");
    for name in names {
        let file = cluster_dir.join(name).join("node.toml");
        let config_text = std::fs::read_to_string(&file).expect("node.toml is readable");
        let config_text = port_replacements
            .iter()
            .fold(config_text, |config_text, (old_port, new_port)| config_text.replace(old_port, new_port));
        std::fs::write(&file, config_text.replace(":@", ":")).expect("node.toml is writable");
    }
}

/// Reads the configuration at `from`, edits it and writes it to `to`.
fn edit_config(from: &Path, to: &Path, change: impl FnOnce(&mut toml::Table)) {
    let text = std::fs::read_to_string(from).expect("a node's configuration can be read");
    let mut table: toml::Table = text.parse().expect("a node's configuration is TOML");
    change(&mut table);
    std::fs::write(to, table.to_string()).expect("a node's configuration can be written");
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        let test_failed = std::thread::panicking();
        if test_failed {
            for node in self.node_names() {
                print_uncaptured_line(&format!("--- the end of {node}'s log:\n{}", self.log_tail(&node)));
            }
        }
        for node in self.node_names() {
            self.send_signal(&node, Signal::SIGKILL);
            if let Some(mut child) = self.node_mut(&node).child.take() {
                let _ = child.kill();
                let _ = child.wait();
            }
        }
        signals::send_signal(self.dev_process.id(), Signal::SIGTERM);
        let deadline = Instant::now() + EXIT_TIMEOUT;
        while matches!(self.dev_process.try_wait(), Ok(None)) && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(10));
        }
        let _ = self.dev_process.kill();
        let _ = self.dev_process.wait();
        if test_failed {
            self.dir.disable_cleanup(true);
            print_uncaptured_line(&format!("--- the world is kept in {}", self.dir.path().display()));
        }
    }
}
