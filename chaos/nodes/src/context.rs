//! A workload's view of the cluster and of the run.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use meridian_sdk::Client;
use serde_json::Value;

use crate::cluster::Cluster;
use crate::node::KAFKA_PORT;
use crate::plan::{Action, StreamKind};
use crate::violation::{Invariant, Violation};

/// The time after the last fault in which every workload must finish.
const PROGRESS_BOUND: Duration = Duration::from_secs(120);

pub struct Context {
    pub cluster: Rc<Cluster>,
    /// The workload's place in the plan.
    index: usize,
    /// Replaces the kind of stream that the plan gives the workload.
    kind_override: Option<StreamKind>,
    pub tenant: &'static str,
    api_key: Option<String>,
    initial_partitions: RefCell<BTreeMap<String, u32>>,
}

impl Context {
    pub fn new(cluster: Rc<Cluster>, index: usize) -> Self {
        let tenants = cluster.tenants();
        let tenant = tenants[index % tenants.len()];
        let api_key = std::fs::read_to_string(format!("{tenant}.key")).ok().map(|key| key.trim().to_owned());
        Self { cluster, index, kind_override: None, tenant, api_key, initial_partitions: RefCell::default() }
    }

    pub fn with_kind(&self, kind: StreamKind) -> Self {
        Self { kind_override: Some(kind), ..Self::new(Rc::clone(&self.cluster), self.index) }
    }

    /// The kind whose rules apply. `--survive region` converts ordered streams before the first fault.
    pub fn kind(&self) -> StreamKind {
        if self.cluster.plan.survives { StreamKind::Home } else { self.requested_kind() }
    }

    pub fn requested_kind(&self) -> StreamKind {
        self.kind_override.unwrap_or_else(|| self.cluster.plan.workloads[self.index].1)
    }

    /// The first region is the initial home.
    pub fn regions(&self) -> &'static [&'static str] {
        self.cluster.plan.region_names()
    }

    /// The result does not change after the faults have ended.
    pub fn live_regions(&self) -> Vec<&'static str> {
        self.cluster.live_regions()
    }

    pub fn random_region(&self) -> &'static str {
        let regions = self.live_regions();
        regions[rand::random_range(0..regions.len())]
    }

    /// Runs a client of `region` until it finishes, or is lost with the region.
    pub async fn run_until_lost(&self, region: &str, client: impl Future<Output = ()>) {
        tokio::select! {
            biased;
            () = client => {}
            true = async { self.cluster.lost_region.wait().await == region } => {}
        }
    }

    /// Whether `--survive region` is in force now.
    pub fn is_surviving(&self) -> bool {
        self.cluster.surviving_since.get().is_some()
    }

    /// Whether `--survive region` has covered every fault so far, so that a forced move excuses nothing.
    pub fn is_strict(&self) -> bool {
        self.cluster.plan.survives && !self.cluster.was_survival_switched_off.get()
    }

    /// Returns a name that is unique within the tenant. The two tenants deliberately use the same names.
    pub fn name(&self, suffix: &str) -> String {
        format!("w{}-{suffix}", self.index / self.cluster.tenants().len())
    }

    pub async fn create_stream(&self, suffix: &str, partitions: u32) -> Result<String, Violation> {
        self.create_stream_with(suffix, partitions, "").await
    }

    pub async fn create_stream_with(
        &self,
        suffix: &str,
        partitions: u32,
        flags: &str,
    ) -> Result<String, Violation> {
        let (name, plan, home) = (self.name(suffix), &self.cluster.plan, self.regions()[0]);
        let kind = match self.requested_kind() {
            StreamKind::Regional => String::new(),
            StreamKind::Home if self.is_surviving() => String::new(),
            StreamKind::Home if plan.automatic_failover => format!("--home {home} --automatic-failover"),
            StreamKind::Home => format!("--home {home}"),
            StreamKind::Ordered => format!("--home {home} --order global"),
        };
        let tiering = plan.tiering.as_ref().map_or("", |options| options.stream_flag());
        let label = if plan.timeout_label { "--label meridian.on-regions-timeout=fail" } else { "" };
        let args = format!(
            "stream create {name} --partitions {partitions} --min-regions {} {kind} {tiering} {label} {flags}",
            plan.min_regions
        );
        self.command(home, &args).await?;
        self.initial_partitions.borrow_mut().insert(name.clone(), partitions);
        self.cluster.created_streams.borrow_mut().push((self.tenant, name.clone()));
        Ok(name)
    }

    pub fn has_bucket(&self, region: &str) -> bool {
        self.cluster.plan.tiering.as_ref().is_some_and(|options| options.has_bucket(region))
    }

    pub fn random_region_with_bucket(&self) -> &'static str {
        loop {
            let region = self.random_region();
            if self.has_bucket(region) {
                return region;
            }
        }
    }

    /// Lets the plan's steps add partitions to a stream.
    pub fn allow_growth(&self, stream: &str) {
        let partitions = self.initial_partitions.borrow()[stream];
        self.cluster.growing_streams.borrow_mut().push((self.tenant, stream.into(), partitions));
    }

    /// The region that each forced move of `stream` replaced, and when, by the new home's clock.
    pub async fn forced_moves(&self, stream: &str) -> Vec<(String, SystemTime)> {
        let description = self.command(self.live_regions()[0], &format!("stream get {stream} --json")).await;
        let description: Value = serde_json::from_str(&description.unwrap_or_default()).unwrap_or_default();
        let segments = description["home"]["segments"].as_array().into_iter().flatten();
        let parse = |segment: &Value| {
            let ended_at = SystemTime::UNIX_EPOCH + Duration::from_millis(segment["ended_at_ms"].as_u64()?);
            Some((segment["region"].as_str()?.to_owned(), ended_at))
        };
        segments.filter(|segment| segment["kind"] == "forced").filter_map(parse).collect()
    }

    /// Call this once, when the workload has ended.
    pub async fn add_forced_moves_to_timeline(&self) {
        for stream in self.initial_partitions.take().into_keys() {
            for (region, at) in self.forced_moves(&stream).await {
                let seconds = at.elapsed().unwrap_or_default().as_secs_f64();
                self.cluster.add_to_timeline(format_args!(
                    "{stream} was moved from {region} by force {seconds:.1} s ago"
                ));
            }
        }
    }

    /// Runs `meridian ARGS` in the workload's tenant, and returns its standard output.
    pub async fn command(&self, region: &str, args: &str) -> Result<String, Violation> {
        self.cluster.command(region, &format!("{args} --tenant {}", self.tenant)).await.require_success()
    }

    pub fn client(&self, region: &str) -> Client {
        self.cluster.client(region, self.tenant, self.api_key())
    }

    pub fn kafka_brokers(&self, region: &str) -> Vec<SocketAddr> {
        self.cluster.nodes_in(region).map(|node| (node.host, KAFKA_PORT).into()).collect()
    }

    pub fn api_key(&self) -> Option<&str> {
        self.api_key.as_deref()
    }

    pub fn authorise<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        if let Some(key) = self.api_key() {
            request
                .metadata_mut()
                .insert("authorization", format!("Bearer {key}").parse().expect("a key is ASCII"));
        }
        request
    }

    /// Call this once, after preparing. It returns when the faults begin.
    pub async fn ready(&self) {
        self.cluster.prepared.wait().await;
    }

    pub fn is_healed(&self) -> bool {
        self.cluster.healed_at.initialized()
    }

    pub async fn healed(&self) {
        self.cluster.healed_at.wait().await;
    }

    pub async fn within_bound<T>(&self, what: &str, future: impl Future<Output = T>) -> Result<T, Violation> {
        let bound =
            async { tokio::time::sleep_until(*self.cluster.healed_at.wait().await + PROGRESS_BOUND).await };
        tokio::select! {
            output = future => Ok(output),
            () = bound => {
                Err(Invariant::Progress.violated(format!("{what} did not finish {PROGRESS_BOUND:?} after the last fault")))
            }
        }
    }

    /// Whether an operator may have forced a failover so far, or a fault may have caused an automatic one, without
    /// the protection of `--survive region`.
    pub fn may_have_forced_failover(&self) -> bool {
        !self.is_strict() && self.cluster.possible_forced_failovers.get() > 0
    }

    /// Whether a group or queue has changed region without a handover so far. Reads the nodes' logs, because a group can
    /// move away and back while its clients stay. Ignores takeovers under `--survive region`, which must repeat nothing.
    pub fn had_inexact_takeover(&self, group: &str) -> bool {
        let warnings = match self.is_strict() && self.is_surviving() {
            true => self.cluster.takeovers_before_survival.borrow().clone(),
            false => self.cluster.inexact_takeovers(),
        };
        warnings.iter().any(|warning| warning.contains(group))
    }

    pub fn has_clock_jumps(&self) -> bool {
        self.cluster.plan.has(Action::ClockJump)
    }

    /// Call this when the server confirms a write. Some steps wait for that moment.
    pub fn on_confirmation(&self) {
        self.cluster.write_confirmed.notify_waiters();
    }

    pub fn count(&self, what: &str) {
        self.cluster.count(what);
    }

    pub fn log(&self, line: impl Display) {
        self.cluster.log(format_args!("workload {}: {line}", self.index));
    }
}
