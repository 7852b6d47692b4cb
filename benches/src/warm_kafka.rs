//! Keeps Kafka running between trials. Its JVMs need about a minute of load to reach full speed, so they are warmed up
//! once, and each trial uses a new topic that is deleted afterwards.

use std::time::{Duration, Instant};

use crate::cluster::Cluster;
use crate::error::BenchError;
use crate::kafka::{KafkaDeployment, KafkaOptions};
use crate::measure::BenchRunner;
use crate::plan::{
    BenchTimings, BenchmarkCase, KafkaFlushPolicy, KafkaTuning, PublishLoad, SystemUnderTest, Topology,
    Workload,
};
use crate::record::CaseOutcome;
use crate::site;
use crate::text::format_count;
use crate::trial::Trial;

/// New JVMs run warm-up loads until this time has passed.
const JVM_WARM_UP_DURATION: Duration = Duration::from_secs(55);
/// The measured period of each JVM warm-up load, long enough that creating and deleting topics adds little time.
const JVM_WARM_UP_LOAD_DURATION: Duration = Duration::from_secs(7);

/// Kafka's processes, which are killed on drop.
pub struct WarmedUpKafka {
    cluster: Cluster,
    topology: Topology,
    created_topic_count: usize,
    /// The cases whose code paths have run at least once.
    warmed_up_cases: Vec<BenchmarkCase>,
}

impl WarmedUpKafka {
    /// Starts Kafka in the runner's directory.
    ///
    /// # Errors
    /// Fails if a process does not start.
    pub async fn start(bench: &BenchRunner<'_>, topology: Topology) -> Result<Self, BenchError> {
        // These options are only placeholders, because each trial sets its own flush policy and tuning.
        let system = SystemUnderTest::Kafka(KafkaFlushPolicy::Default, KafkaTuning::Throughput);
        let sites = site::loopback_sites(topology);
        let cluster =
            Cluster::start(system, topology, &sites, bench.binaries, bench.cluster_dir.to_owned()).await?;
        Ok(Self { cluster, topology, created_topic_count: 0, warmed_up_cases: Vec::new() })
    }

    /// Switches to `topology` if that needs no new process. Returns whether Kafka now runs in that topology.
    pub fn try_switch_topology(&mut self, topology: Topology) -> bool {
        if (self.topology, topology) == (Topology::TwoRegions, Topology::SingleNode) {
            self.kafka().remove_second_region();
            self.topology = topology;
        }
        self.topology == topology
    }

    /// Runs `case` unrecorded, unless it has run before. New JVMs repeat it for `JVM_WARM_UP_DURATION`, and the
    /// returned note then lists the rates reached, to show whether they had stopped rising. For a latency curve, one
    /// steady-state trial at full speed warms up all of a system's rates.
    ///
    /// # Errors
    /// Fails if a load fails.
    pub async fn warm_up(
        &mut self,
        trial: &Trial<'_>,
        case: &BenchmarkCase,
    ) -> Result<Option<String>, BenchError> {
        // A steady-state trial at full speed has its own warm-up.
        if case.is_steady_state() && !case.has_fixed_rate() {
            return Ok(None);
        }
        if trial.is_quick {
            return Ok(Some("the JVMs were not warmed up".to_owned()));
        }
        let is_on_same_curve = |other: &BenchmarkCase| {
            case.is_steady_state() && other.is_steady_state() && other.system == case.system
        };
        if self.warmed_up_cases.iter().any(|other| other == case || is_on_same_curve(other)) {
            return Ok(None);
        }
        let are_jvms_new = self.warmed_up_cases.is_empty();
        self.warmed_up_cases.push(case.clone());
        let workload = match case.workload {
            Workload::Publish(load) => {
                Workload::Publish(PublishLoad { target_events_per_sec: None, reader_count: 0, ..load })
            }
            workload => workload,
        };
        let case = BenchmarkCase { workload, ..case.clone() };
        if case.is_steady_state() {
            let reason = self.measure(trial, &case).await?.invalid_reason;
            return Ok(reason.map(|reason| format!("when the JVMs were warmed up at full speed, {reason}")));
        }
        if !are_jvms_new {
            return self.measure(trial, &case).await.map(|_| None);
        }
        let timings = BenchTimings { measured_period: JVM_WARM_UP_LOAD_DURATION, ..trial.bench.timings };
        let trial = Trial { bench: BenchRunner { timings, ..trial.bench }, ..*trial };
        let (started, mut rates) = (Instant::now(), Vec::new());
        while started.elapsed() < JVM_WARM_UP_DURATION {
            let rate =
                format_count(self.measure(&trial, &case).await?.sustained_events_per_sec().round() as u64);
            eprintln!("  warming up Kafka: {rate} events/s");
            rates.push(rate);
        }
        let seconds = started.elapsed().as_secs();
        Ok(Some(format!("the loads of its {seconds} s warm-up reached {} events/s", rates.join("; "))))
    }

    /// Measures a case on a new topic.
    ///
    /// # Errors
    /// Fails if the case produced no usable result. The servers must then be stopped.
    pub async fn measure(
        &mut self,
        trial: &Trial<'_>,
        case: &BenchmarkCase,
    ) -> Result<CaseOutcome, BenchError> {
        if let SystemUnderTest::Kafka(flush_policy, tuning) = case.system {
            self.kafka().options = KafkaOptions { flush_policy, tuning };
        }
        self.kafka().retention_bytes = None;
        self.created_topic_count += 1;
        let topic = format!("trial{}", self.created_topic_count);
        let outcome = Box::pin(trial.run_on_cluster(&mut self.cluster, case, &topic)).await?;
        self.kafka().delete_topic(&topic).await?;
        Ok(outcome)
    }

    /// Kills the processes, and waits until they have exited.
    pub async fn stop(self) {
        self.cluster.kill().await;
    }

    fn kafka(&mut self) -> &mut KafkaDeployment {
        match &mut self.cluster {
            Cluster::Kafka(kafka) => kafka,
            Cluster::Meridian(_) | Cluster::JetStream(_) => unreachable!("`start` starts only Kafka"),
        }
    }
}
