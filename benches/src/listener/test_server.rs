//! Runs client loads against one of the two compared servers. Each load uses a new topic, which must end up with
//! exactly the acknowledged events.

use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::watch;

use super::turns::Throughput;
use crate::ack_tracker::AckTracker;
use crate::cluster::{BenchPublisher, BenchReader};
use crate::disk_baseline::sync_file_system;
use crate::error::BenchError;
use crate::kafka::{BatchingMode, BrokerClient};
use crate::measure::build_case_outcome;
use crate::pace::LoadClock;
use crate::plan::{BatchMode, BenchTimings, KafkaFlushPolicy, KafkaTuning, PublishLoad, Topology};
use crate::record::CaseOutcome;
use crate::usage::{CpuSnapshot, NodeProcess, ResourceUsage, print_phase_for_profiler};
use crate::warm::WarmUpProgress;
use crate::{load, read};

/// The warm-up period at the start of each load, which is not measured. librdkafka may take half of this period to
/// obtain its producer ID.
const LOAD_WARM_UP: Duration = Duration::from_secs(1);
/// Batching modes used in the warm-up, covering every kind of measured request. 16 KiB is the batch size of Kafka's
/// Java producer.
const WARM_UP_MODES: [BatchingMode; 3] =
    [BatchingMode::OneEventPerRequest, BatchingMode::MaxBatchBytes(16 << 10), BatchingMode::Batched];
/// How long the load is measured in each mode during warm-up.
const WARM_UP_SAMPLE_DURATION: Duration = Duration::from_millis(250);

/// A server that speaks Kafka's protocol.
pub struct TestServer<'a> {
    /// Meridian or Kafka.
    pub name: &'static str,
    pub broker: &'a BrokerClient,
    /// The server's processes.
    pub nodes: Vec<NodeProcess>,
    /// A directory on the disk that the server writes to.
    dir: &'a Path,
    next_topic_number: Cell<u32>,
}

impl<'a> TestServer<'a> {
    pub fn new(name: &'static str, broker: &'a BrokerClient, nodes: Vec<NodeProcess>, dir: &'a Path) -> Self {
        Self { name, broker, nodes, dir, next_topic_number: Cell::new(0) }
    }

    /// Creates a topic. Topics are never deleted, because the clean-up would run during a later measurement.
    pub async fn new_topic(&self) -> Result<String, BenchError> {
        let topic = format!("load-{}", self.next_topic_number.replace(self.next_topic_number.get() + 1));
        self.broker.create_topic(&topic, 1, KafkaFlushPolicy::Default).await?;
        Ok(topic)
    }

    /// Produces and consumes until the rate stops rising or `max_duration` has passed.
    pub async fn warm_up(&self, max_duration: Duration) -> Result<(), BenchError> {
        let (started, mut warm_up) = (Instant::now(), WarmUpProgress::default());
        loop {
            let mut rates = Vec::new();
            for mode in WARM_UP_MODES {
                let (produced, consumed) =
                    self.produce_and_consume(mode, None, WARM_UP_SAMPLE_DURATION).await?;
                rates.extend([produced.acked_events_per_sec, consumed.events_per_sec]);
            }
            // Use the geometric mean, because the much lower rates of single-event publishing would barely affect a
            // sum.
            let mean_events_per_sec = rates.iter().product::<f64>().powf(1.0 / rates.len() as f64);
            eprintln!(
                "  {} after {:.0} s: {mean_events_per_sec:.0} events a second",
                self.name,
                started.elapsed().as_secs_f64()
            );
            if warm_up.record_and_check_finished(mean_events_per_sec) || started.elapsed() >= max_duration {
                return Ok(());
            }
        }
    }

    /// Produces with librdkafka, at a fixed rate or at full speed, and then consumes each event once.
    ///
    /// # Errors
    /// Fails if an event is rejected, lost or duplicated.
    pub async fn produce_and_consume(
        &self,
        mode: BatchingMode,
        target_events_per_sec: Option<u64>,
        measured_duration: Duration,
    ) -> Result<(CaseOutcome, Throughput), BenchError> {
        let topic = self.new_topic().await?;
        let load =
            PublishLoad { target_events_per_sec, ..PublishLoad::at_full_speed(BatchMode::Batched, None) };
        self.run_load(&topic, mode, load, measured_duration).await
    }

    /// Like [`TestServer::produce_and_consume`], on an existing empty topic. `mode` overrides the load's batching.
    ///
    /// # Errors
    /// Fails if an event is rejected, lost or duplicated.
    pub async fn run_load(
        &self,
        topic: &str,
        mode: BatchingMode,
        load: PublishLoad,
        measured_period: Duration,
    ) -> Result<(CaseOutcome, Throughput), BenchError> {
        let timings = BenchTimings { warm_up_period: LOAD_WARM_UP, measured_period, ..BenchTimings::QUICK };
        let tracker = Arc::new(AckTracker::new(timings, None));
        let publisher =
            self.broker.connect_publisher(topic, KafkaTuning::Throughput, mode, Arc::clone(&tracker)).await?;
        print_phase_for_profiler("publish", &self.nodes);
        let (published, usage) = self
            .run_measuring_resource_usage(load::publish(
                BenchPublisher::Kafka(publisher),
                load,
                timings,
                tracker,
            ))
            .await?;
        print_phase_for_profiler("end", &[]);
        self.verify_and_sync(topic, published.total_ack_count).await?;
        print_phase_for_profiler("consume", &self.nodes);
        let consume_rate = self.consume(topic, published.total_ack_count).await?;
        print_phase_for_profiler("end", &[]);
        Ok((build_case_outcome(&timings, Topology::SingleNode, load, &published, None, usage), consume_rate))
    }

    /// Measures the consume rate from the first event to the last, which excludes the client's start-up timers.
    async fn consume(&self, topic: &str, events: u64) -> Result<Throughput, BenchError> {
        let ((_start, clock), (_publish, total)) =
            (watch::channel(Some(LoadClock::start())), watch::channel(Some(events)));
        // Use `KafkaTuning::Latency`, because that setting leaves the client's fetch size at its default.
        let reader = BenchReader::Kafka(self.broker.connect_reader(topic, KafkaTuning::Latency)?);
        let (read, usage) = self
            .run_measuring_resource_usage(read::read_all_events(reader, Duration::MAX, clock, total))
            .await?;
        Ok(Throughput::new(
            events as f64 / read.time_to_last_event.saturating_sub(read.time_to_first_event).as_secs_f64(),
            events,
            &usage,
        ))
    }

    /// Runs `work` and also returns the server's resource usage during it.
    pub async fn run_measuring_resource_usage<T>(
        &self,
        work: impl Future<Output = Result<T, BenchError>>,
    ) -> Result<(T, ResourceUsage), BenchError> {
        let cpu_before = CpuSnapshot::capture(&self.nodes)?;
        let result = work.await?;
        Ok((result, cpu_before.usage_until_now(&self.nodes)?))
    }

    /// Checks that the topic has exactly `events` events. Then flushes the page cache, so that Kafka's dirty pages do
    /// not compete with Meridian's syncs.
    ///
    /// # Errors
    /// Fails if the event count differs.
    pub async fn verify_and_sync(&self, topic: &str, events: u64) -> Result<(), BenchError> {
        let stored_events = self.broker.stored_event_count(topic).await?;
        if stored_events != events {
            return Err(BenchError::other(format!(
                "topic {topic}: {events} acknowledged, and {} holds {stored_events}",
                self.name
            )));
        }
        sync_file_system(self.dir).await
    }
}
