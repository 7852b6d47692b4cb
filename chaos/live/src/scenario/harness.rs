//! The harness shared by all scenarios: a cluster, a publisher and consumer in every region, and the recorded history.

use std::time::{Duration, Instant};

use meridian_sdk::v1::StreamSettings;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::cluster::{ClusterSpec, LiveCluster};
use crate::error::{ChaosError, Context as _};
use crate::invariants::{AcceptedLoss, ScenarioEvidence};
use crate::record::{
    HistoryEntryKind, HistoryRecorder, LinearizableReadPoller, PublishLoad, RecordingConsumer,
    RecordingPublisher, read_final_state,
};
use crate::scenario::{RunOptions, ScenarioResult};

/// The stream that every scenario publishes to.
pub const STREAM: &str = "live";
pub const PARTITIONS: u32 = 4;
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(120);
const CONSUME_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The cluster and clients of a running scenario.
#[derive(Debug)]
pub struct ScenarioHarness {
    publishers: Vec<RecordingPublisher>,
    consumers: Vec<RecordingConsumer>,
    read_pollers: Vec<LinearizableReadPoller>,
    pub recorder: HistoryRecorder,
    /// Source of the scenario's random choices, seeded for reproducibility.
    pub rng: StdRng,
    /// Whether publish errors are acceptable in this scenario.
    pub publish_errors_allowed: bool,
    /// Data loss that the scenario accepts because it destroyed disks.
    pub accepted_losses: Vec<AcceptedLoss>,
    /// Whether to keep logs after a failure. Tests that expect violations clear it.
    pub keep_logs_on_failure: bool,
    /// The cluster under test. This field is declared last, so that the clients are dropped before the cluster.
    pub cluster: LiveCluster,
}

impl ScenarioHarness {
    /// Starts a cluster in which every region publishes and consumes, runs `scenario` and checks the invariants.
    ///
    /// # Errors
    /// Fails if the host cannot run the cluster or `scenario` fails. Configs, logs and the history are kept after a
    /// failure.
    pub fn run(
        options: RunOptions,
        spec: ClusterSpec,
        load: PublishLoad,
        scenario: impl FnOnce(&mut Self) -> Result<(), ChaosError>,
    ) -> ScenarioResult {
        let mut harness = Self::start(options, spec, load)?;
        let result = scenario(&mut harness).and_then(|()| harness.evaluate());
        let passed = result.as_ref().is_ok_and(|verdict| verdict.violations.is_empty());
        if !passed && harness.keep_logs_on_failure && !matches!(result, Err(ChaosError::ScenarioSkipped(_))) {
            harness.cluster.kill_nodes_and_keep_logs();
            crate::print_uncaptured_line(&format!(
                "   configurations, logs and the record are in {}",
                harness.cluster.dir().display()
            ));
        }
        result
    }

    fn start(options: RunOptions, spec: ClusterSpec, load: PublishLoad) -> Result<Self, ChaosError> {
        let cluster = LiveCluster::start(&ClusterSpec { seed: options.seed, ..spec })?;
        let recorder = HistoryRecorder::create(&cluster.path_in_cluster_dir("record.jsonl"))?;
        create_stream(&cluster)?;
        let mut harness = Self {
            publishers: Vec::new(),
            consumers: Vec::new(),
            read_pollers: Vec::new(),
            recorder,
            rng: StdRng::seed_from_u64(options.seed),
            publish_errors_allowed: false,
            accepted_losses: Vec::new(),
            keep_logs_on_failure: true,
            cluster,
        };
        for region in 1..=harness.region_count() {
            harness.consumers.push(RecordingConsumer::start(
                &harness.cluster,
                &harness.recorder,
                region,
                STREAM,
            )?);
            harness.publishers.push(RecordingPublisher::start(
                &harness.cluster,
                &harness.recorder,
                region,
                0,
                STREAM,
                load,
            )?);
        }
        for index in harness.cluster.active_nodes() {
            harness.read_pollers.push(LinearizableReadPoller::start(
                &harness.cluster,
                &harness.recorder,
                index,
                STREAM,
            )?);
        }
        harness.wait_for_more_acks(50)?;
        Ok(harness)
    }

    pub fn region_count(&self) -> u8 {
        u8::try_from(self.cluster.regions().len()).unwrap_or(u8::MAX)
    }

    /// Logs and records an injected fault.
    pub fn log_fault(&self, message: impl Into<String>) {
        self.log_entry(message.into(), true);
    }

    /// Logs and records a step that is not a fault, such as healing one.
    pub fn log_step(&self, message: impl Into<String>) {
        self.log_entry(message.into(), false);
    }

    fn log_entry(&self, message: String, counts_as_fault: bool) {
        let marker = if counts_as_fault { '*' } else { ' ' };
        crate::print_uncaptured_line(&format!(
            "   {:>7.1} s {marker} {message}",
            self.recorder.elapsed().as_secs_f64()
        ));
        self.recorder.record(HistoryEntryKind::FaultOrScenarioStep { description: message, counts_as_fault });
    }

    /// Waits for `ack_count` further acks, over all regions.
    ///
    /// # Errors
    /// Fails after one minute.
    pub fn wait_for_more_acks(&self, ack_count: u64) -> Result<(), ChaosError> {
        let (target_acks, deadline) =
            (self.recorder.ack_count() + ack_count, Instant::now() + Duration::from_secs(60));
        while self.recorder.ack_count() < target_acks {
            if Instant::now() > deadline {
                return Err(ChaosError::violation(format!(
                    "{ack_count} more acknowledgements do not come within a minute"
                )));
            }
            // Poll rapidly, so that the caller's next action closely follows an ack.
            std::thread::sleep(Duration::from_micros(200));
        }
        Ok(())
    }

    /// Waits until a node's log has `text` after its first `skipped_bytes`, and returns that part of the log.
    ///
    /// # Errors
    /// Fails after one minute.
    pub fn wait_for_log(&self, node: usize, skipped_bytes: usize, text: &str) -> Result<String, ChaosError> {
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            let log = self.cluster.node(node).read_log();
            if let Some(added) = log.get(skipped_bytes..).filter(|added| added.contains(text)) {
                return Ok(added.to_owned());
            }
            if Instant::now() > deadline {
                return Err(ChaosError::violation(format!("{} does not log {text:?}", self.node_name(node))));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Counts the acks of the region's SDK publisher.
    pub fn count_region_acks(&self, region: &str) -> u64 {
        let prefix = format!("{region}/0/");
        self.recorder.count_entries(|kind| matches!(kind, HistoryEntryKind::PublishAcked { event_id, .. } if event_id.starts_with(&prefix)))
    }

    /// Waits for `ack_count` further acks of the region's SDK publisher.
    ///
    /// # Errors
    /// Fails on timeout.
    pub fn wait_for_region_acks(
        &self,
        region: &str,
        ack_count: u64,
        timeout: Duration,
    ) -> Result<(), ChaosError> {
        let (target_acks, deadline) = (self.count_region_acks(region) + ack_count, Instant::now() + timeout);
        while self.count_region_acks(region) < target_acks {
            if Instant::now() > deadline {
                return Err(ChaosError::violation(format!(
                    "{region} acknowledges nothing more within {timeout:?}"
                )));
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(())
    }

    /// Sleeps for a random time of up to `max_ms` milliseconds.
    pub fn sleep_random(&mut self, max_ms: u64) {
        std::thread::sleep(Duration::from_millis(self.rng.random_range(0..=max_ms)));
    }

    /// Starts the given nodes and waits until all nodes are ready.
    ///
    /// # Errors
    /// Fails if a node does not start.
    pub fn restart(&mut self, indices: &[usize]) -> Result<(), ChaosError> {
        for index in indices {
            self.cluster.launch(*index)?;
        }
        self.cluster.wait_all_ready()
    }

    /// Checks that every region still stores each lane from offset 0. Reading the stream would not reveal trimmed
    /// events, because a read fetches missing events from another region.
    ///
    /// # Errors
    /// Fails if a region has deleted events or does not respond.
    pub(super) fn check_nothing_trimmed(&self) -> Result<(), ChaosError> {
        for region in 1..=self.region_count() {
            let endpoints = self.cluster.endpoints(region);
            let retention = self.cluster.client_runtime.run(async move {
                let admin = crate::cluster::build_client(endpoints, Duration::from_secs(60))?.admin();
                admin.retention(STREAM, None).await.context("what a region keeps")
            })??;
            if retention.lanes.is_empty() {
                return Err(ChaosError::harness_failure(format!("{} knows no lanes", retention.region)));
            }
            if let Some(lane) = retention.lanes.iter().find(|lane| lane.first > 0) {
                return Err(ChaosError::violation(format!(
                    "{} has dropped events: {lane:?}",
                    retention.region
                )));
            }
        }
        Ok(())
    }

    /// Creates another stream in the background, through the region of the node at `index`.
    ///
    /// # Errors
    /// Fails if the cluster has shut down.
    pub fn spawn_create_stream(&self, index: usize, name: &str) -> Result<(), ChaosError> {
        let (endpoints, name) =
            (self.cluster.endpoints(self.cluster.node(index).region_and_node_number().0), name.to_owned());
        let create_stream_future = async move {
            let settings = StreamSettings { partitions: 1, ..StreamSettings::default() };
            if let Ok(client) = crate::cluster::build_client(endpoints, Duration::from_secs(30)) {
                // Ignore the result, because the request's only purpose is to cause a write to the catalog.
                let _ = client.admin().create_stream(&name, settings).await;
            }
        };
        self.cluster.client_runtime.spawn(create_stream_future).map(drop)
    }

    /// Stops the publishers, waits for all nodes to agree, reads the final state and checks the invariants.
    fn evaluate(&mut self) -> ScenarioResult {
        for publisher in std::mem::take(&mut self.publishers) {
            publisher.stop(&self.cluster)?;
        }
        for probe in std::mem::take(&mut self.read_pollers) {
            probe.stop(&self.cluster)?;
        }
        let final_state = read_final_state(&self.cluster, STREAM, CONVERGENCE_TIMEOUT)?;
        let stored_events = final_state
            .events_by_region_and_lane
            .values()
            .flat_map(|lanes| lanes.values().map(Vec::len))
            .sum::<usize>() as u64;
        let mut evidence = ScenarioEvidence {
            history: self.recorder.entries()?,
            final_state,
            publish_errors_allowed: self.publish_errors_allowed,
            accepted_losses: self.accepted_losses.clone(),
        };
        // Wait for the consumers to catch up, because their invariant covers only events that they received.
        let deadline = Instant::now() + CONSUME_TIMEOUT;
        while evidence.consumed_event_count() < stored_events && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
            evidence.history = self.recorder.entries()?;
        }
        for consumer in std::mem::take(&mut self.consumers) {
            consumer.stop(&self.cluster)?;
        }
        evidence.history = self.recorder.entries()?;
        let (mut verdict, consumed_events) = (evidence.evaluate(), evidence.consumed_event_count());
        if verdict.linearizable_read_count == 0 {
            verdict.violations.push("no node ever reported the end of the stream".to_owned());
        }
        if consumed_events < stored_events {
            verdict
                .violations
                .push(format!("consumers were given {consumed_events} of {stored_events} events"));
        }
        Ok(verdict)
    }
}

fn create_stream(cluster: &LiveCluster) -> Result<(), ChaosError> {
    let endpoints: Vec<Vec<String>> =
        (1..).zip(cluster.regions()).map(|(number, _)| cluster.endpoints(number)).collect();
    cluster.client_runtime.run(async move {
        for (index, region_endpoints) in endpoints.into_iter().enumerate() {
            let admin = crate::cluster::build_client(region_endpoints, Duration::from_secs(60))?.admin();
            if index == 0 {
                let settings = StreamSettings { partitions: PARTITIONS, ..StreamSettings::default() };
                admin.create_stream(STREAM, settings).await.context("creating the stream")?;
            }
            let deadline = Instant::now() + Duration::from_secs(30);
            while let Err(error) = admin.get_stream(STREAM).await {
                if Instant::now() > deadline {
                    return Err(ChaosError::violation(format!(
                        "the stream is not known everywhere: {error}"
                    )));
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
        Ok(())
    })?
}
