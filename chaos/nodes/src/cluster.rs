//! The simulated cluster, as its operator sees it.

use std::cell::{Cell, RefCell};
use std::fmt::Display;
use std::fs;
use std::ops::Range;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::time::Duration;

use futures::future::try_join_all;
use meridian_sdk::{Admin, Client, ClientOptions};
use meridian_sim_hosts::control::{self, Exit, Fault, Host, Impairment, ProcessId, Program};
use rand::seq::SliceRandom as _;
use tokio::sync::{Barrier, Notify, SetOnce};
use tokio::time::{Instant, sleep};

use crate::buckets::Buckets;
use crate::node::Node;
use crate::plan::{Plan, WITNESS_REGION};
use crate::report::{Failure, Report};
use crate::violation::{Invariant, Violation};

/// The host of all clients and commands.
pub const CLIENT_HOST: Host = Host::LOCALHOST;
/// A link to the `meridian` binary. Its name is the same in every run, so the binary's location cannot affect one.
pub const SERVER_LINK: &str = "./meridian";
pub const INEXACT_TAKEOVER_WARNING: &str = "a global group is failing over to this region";
const TENANTS: [&str; 2] = ["red", "blue"];
const OWNER_KEY_FILE: &str = "owner.key";

pub struct Cluster {
    pub plan: Plan,
    pub nodes: Vec<Node>,
    pub buckets: Buckets,
    pub report: RefCell<Report>,
    /// The workloads and the steps wait here for each other.
    pub prepared: Barrier,
    pub healed_at: SetOnce<Instant>,
    pub finished_workloads: Cell<usize>,
    pub write_confirmed: Notify,
    pub possible_forced_failovers: Cell<u32>,
    /// The furthest that any node's clock has been ahead so far.
    pub max_clock_lead_ms: Cell<u64>,
    /// The periods in which a whole region is cut off from all other nodes.
    pub isolations: RefCell<Vec<(String, Range<Instant>)>>,
    /// Set while `--survive region` is known to be in force.
    pub surviving_since: Cell<Option<Instant>>,
    pub was_survival_switched_off: Cell<bool>,
    /// [`Self::inexact_takeovers`] when a step had switched `--survive region` on.
    pub takeovers_before_survival: RefCell<Vec<String>>,
    /// The region that stays down. It is set before `healed_at`.
    pub lost_region: SetOnce<String>,
    /// The tenant, name and partition count of each stream that may grow.
    pub growing_streams: RefCell<Vec<(&'static str, String, u32)>>,
    /// The tenant and name of each workload's streams.
    pub created_streams: RefCell<Vec<(&'static str, String)>>,
    started_at: Instant,
    command_count: Cell<u32>,
}

pub struct CommandOutput {
    pub exit: Exit,
    pub stdout: String,
    pub stderr: String,
}

fn owner_key() -> String {
    format!("mk_{}_{}", "1".repeat(16), "2".repeat(64))
}

fn output_files(number: u32) -> [PathBuf; 2] {
    ["out", "err"].map(|extension| PathBuf::from(format!("command-{number}.{extension}")))
}

fn spawn(host: Host, args: &str, [stdout, stderr]: [PathBuf; 2]) -> ProcessId {
    let args = args.split_whitespace().map(String::from).collect();
    control::spawn(Program { host, path: SERVER_LINK.into(), args, stdout, stderr })
}

async fn wait_for_exit(process: ProcessId) -> Exit {
    loop {
        sleep(Duration::from_millis(50)).await;
        if let Some(exit) = control::exit_of(process) {
            return exit;
        }
    }
}

impl Cluster {
    pub fn new(plan: Plan) -> Self {
        Self {
            nodes: Node::all_of(&plan),
            prepared: Barrier::new(plan.workloads.len() + 1),
            plan,
            buckets: Buckets::default(),
            report: RefCell::default(),
            healed_at: SetOnce::new(),
            finished_workloads: Cell::default(),
            write_confirmed: Notify::new(),
            possible_forced_failovers: Cell::default(),
            max_clock_lead_ms: Cell::default(),
            isolations: RefCell::default(),
            surviving_since: Cell::default(),
            was_survival_switched_off: Cell::default(),
            takeovers_before_survival: RefCell::default(),
            lost_region: SetOnce::new(),
            growing_streams: RefCell::default(),
            created_streams: RefCell::default(),
            started_at: Instant::now(),
            command_count: Cell::default(),
        }
    }

    pub fn nodes_in(&self, region: &str) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(move |node| node.region == region)
    }

    pub fn hosts(&self, matches: impl Fn(&Node) -> bool) -> Vec<Host> {
        self.nodes.iter().filter(|node| matches(node)).map(|node| node.host).collect()
    }

    pub fn is_lost(&self, region: &str) -> bool {
        self.lost_region.get().is_some_and(|lost| lost == region)
    }

    /// The plan's regions, except for one that stays down.
    pub fn live_regions(&self) -> Vec<&'static str> {
        self.plan.region_names().iter().copied().filter(|region| !self.is_lost(region)).collect()
    }

    /// The tenants that have workloads.
    pub fn tenants(&self) -> Vec<&'static str> {
        match self.plan.authentication {
            true => TENANTS.into_iter().take(self.plan.workloads.len()).collect(),
            false => vec!["default"],
        }
    }

    /// Returns the nodes' warnings about groups and queues that changed region without a handover.
    pub fn inexact_takeovers(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for node in &self.nodes {
            let log = std::fs::read_to_string(node.log_path()).unwrap_or_default();
            warnings
                .extend(log.lines().filter(|line| line.contains(INEXACT_TAKEOVER_WARNING)).map(String::from));
        }
        warnings
    }

    /// Whether `--survive region` has been in force from `time` until now.
    pub fn has_survived_since(&self, time: Instant) -> bool {
        self.surviving_since.get().is_some_and(|since| since <= time)
    }

    pub fn client(&self, region: &str, tenant: &str, api_key: Option<&str>) -> Client {
        let options =
            ClientOptions { tenant: tenant.parse().expect("a valid name"), ..ClientOptions::default() };
        let mut endpoints: Vec<_> = self.nodes_in(region).map(Node::endpoint).collect();
        endpoints.shuffle(&mut rand::rng());
        let mut client = Client::connect(endpoints, options).expect("the endpoints are valid");
        if let Some(zones) = &self.plan.zones {
            let index: usize = rand::random_range(0..zones.layout.len());
            client = client.in_zone(&zones.layout[index..=index]);
        }
        match api_key {
            Some(key) => client.with_api_key(&key.parse().expect("the key is valid")),
            None => client,
        }
    }

    /// Returns `None` if the plan has no authentication.
    pub fn owner_api_key(&self) -> Option<String> {
        self.plan.authentication.then(owner_key)
    }

    /// Connects to the first tenant as the cluster's owner.
    pub fn admin(&self, region: &str) -> Admin {
        self.client(region, self.tenants()[0], self.owner_api_key().as_deref()).admin()
    }

    fn timestamped(&self, line: impl Display) -> String {
        format!("{:8.3} {line}", self.started_at.elapsed().as_secs_f64())
    }

    pub fn log(&self, line: impl Display) {
        println!("{}", self.timestamped(line));
    }

    pub fn add_to_timeline(&self, line: impl Display) {
        self.log(&line);
        self.report.borrow_mut().timeline.push(self.timestamped(line));
    }

    pub fn count(&self, what: impl Into<String>) {
        *self.report.borrow_mut().coverage.entry(what.into()).or_default() += 1;
    }

    pub fn fail(&self, failure: Failure) {
        self.log(&failure.violation);
        self.report.borrow_mut().failures.push(failure);
    }

    /// Shuts a node down, and runs `meridian ARGS` on its disk. The node then restarts.
    pub async fn offline_command(&self, node: &Node, args: &str) -> CommandOutput {
        let process = node.process.get().expect("the node has started");
        node.holds.update(|holds| holds + 1);
        node.was_told_to_stop.set(true);
        control::inject(Fault::Terminate(process));
        wait_for_exit(process).await;
        let output = self.run_on(node.host, &format!("{args} --config {}", node.config_path()), None).await;
        node.holds.update(|holds| holds - 1);
        output
    }

    async fn run_on(&self, host: Host, args: &str, kill_after: Option<Duration>) -> CommandOutput {
        let number = self.command_count.replace(self.command_count.get() + 1);
        let files = output_files(number);
        let process = spawn(host, args, files.clone());
        if let Some(delay) = kill_after {
            sleep(delay).await;
            if control::exit_of(process).is_none() {
                control::inject(Fault::Kill(process));
            }
        }
        let exit = wait_for_exit(process).await;
        let [stdout, stderr] = files.map(|file| {
            let text = fs::read_to_string(&file).and_then(|text| fs::remove_file(file).map(|()| text));
            text.expect("the command's output is readable")
        });
        self.log(format!("meridian {args}: {exit:?}\n{stdout}{stderr}").trim_end());
        CommandOutput { exit, stdout, stderr }
    }

    /// Returns what the newest command has printed, if it is still running.
    pub fn unfinished_output(&self) -> String {
        let number = self.command_count.get() - 1;
        output_files(number).map(|file| fs::read_to_string(file).unwrap_or_default()).concat()
    }

    /// Runs `meridian ARGS` as the cluster's owner.
    pub async fn command(&self, region: &str, args: &str) -> CommandOutput {
        self.killable_command(region, args, None).await
    }

    pub async fn killable_command(
        &self,
        region: &str,
        args: &str,
        kill_after: Option<Duration>,
    ) -> CommandOutput {
        let endpoints = self.nodes_in(region).map(Node::endpoint).collect::<Vec<_>>().join(",");
        let key =
            if self.plan.authentication { format!("--api-key-file {OWNER_KEY_FILE}") } else { String::new() };
        self.run_on(CLIENT_HOST, &format!("{args} --endpoint {endpoints} {key}"), kill_after).await
    }

    /// Lays out the network, and formats the disks.
    pub async fn install(&self, log_level: &str) -> Result<(), Violation> {
        for region in self.nodes.iter().filter(|node| node.number == 1).map(|node| node.region) {
            let (from, to) =
                (self.hosts(|node| node.region == region), self.hosts(|node| node.region != region));
            let added_latency = Some(Duration::from_millis(self.plan.round_trip_ms) / 2);
            control::inject(Fault::Network(Impairment { from, to, added_latency }, Duration::MAX));
        }
        fs::write(OWNER_KEY_FILE, owner_key())
            .and_then(|()| fs::set_permissions(OWNER_KEY_FILE, fs::Permissions::from_mode(0o600)))
            .expect("the key is written");
        let key = if self.plan.authentication {
            format!("--owner-key-file {OWNER_KEY_FILE}")
        } else {
            String::new()
        };
        for node in &self.nodes {
            node.write_config(&self.plan, &self.nodes, log_level).expect("the configuration is written");
            self.run_on(node.host, &format!("format --config {} {key}", node.config_path()), None)
                .await
                .require_success()?;
        }
        Ok(())
    }

    /// Admits the witness, if the plan has one.
    pub async fn add_witness(&self) -> Result<(), Violation> {
        let Some(node) = self.nodes_in(WITNESS_REGION).next() else { return Ok(()) };
        let args = format!("region add {WITNESS_REGION} --witness --config {}", node.config_path());
        self.command(self.nodes[0].region, &args).await.require_success()?;
        self.count("node: witness added");
        Ok(())
    }

    /// Gives each tenant a service account, whose key is in `TENANT.key`.
    pub async fn create_tenants(&self) -> Result<(), Violation> {
        let create = async |tenant| {
            for args in [
                format!("tenant create {tenant}"),
                format!("service-account create {tenant}"),
                format!("grant create service:{tenant} developer {tenant}/*"),
                format!("api-key create service:{tenant} --file {tenant}.key"),
            ] {
                self.command(self.nodes[0].region, &args).await.require_success()?;
            }
            Ok(())
        };
        try_join_all(TENANTS.map(create)).await.map(drop)
    }

    /// Starts each node that is down and not held, as a service manager does. Returns when a node exits by itself.
    pub async fn keep_nodes_running(&self) -> Violation {
        loop {
            for node in &self.nodes {
                match node.process.get().map(control::exit_of) {
                    Some(None) => continue,
                    // A second SIGTERM ends a node at once, with 130.
                    Some(Some(Exit::Code(0 | 130) | Exit::Signal(9 | 15))) if node.was_told_to_stop.get() => {
                        if node.holds.get() > 0 {
                            continue;
                        }
                        self.add_to_timeline(format_args!("{} restarts", node.name()));
                        self.count("node: restarted");
                    }
                    Some(Some(_))
                        if node.has_exited_after_removal() || node.has_stopped_because_of_damage() =>
                    {
                        continue;
                    }
                    Some(Some(_)) if node.has_failed_to_start_on_full_disk() => {
                        if node.holds.get() > 0 {
                            continue;
                        }
                        self.count("node: restarted after failing to start on a full disk");
                    }
                    Some(Some(exit)) => {
                        let log = fs::read_to_string(node.log_path()).unwrap_or_default();
                        let lines: Vec<_> = log.lines().collect();
                        let tail = lines[lines.len().saturating_sub(4)..].join("\n");
                        return Invariant::NodesKeepRunning
                            .violated(format!("{} ended with {exit:?}:\n{tail}", node.name()));
                    }
                    None if node.holds.get() > 0 => continue,
                    None => {}
                }
                node.was_told_to_stop.set(false);
                let args = format!("serve --config {}", node.config_path());
                node.process.set(Some(spawn(node.host, &args, [node.log_path(), node.log_path()])));
            }
            sleep(Duration::from_millis(200)).await;
        }
    }
}

impl CommandOutput {
    pub fn describe(&self, args: &str) -> String {
        format!("`{args}` ended with {:?}:\n{}{}", self.exit, self.stdout, self.stderr).trim_end().to_owned()
    }

    pub fn require_success(self) -> Result<String, Violation> {
        match self.exit {
            Exit::Code(0) => Ok(self.stdout),
            exit => Err(Invariant::Progress
                .violated(format!("a command ended with {exit:?}: {}", self.stderr.trim()))),
        }
    }
}
