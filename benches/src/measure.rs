//! The measurement steps that benchmarks share: warming up a running cluster, sending a publish load and timing a
//! catch-up.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::DEFAULT_STEP_TIMEOUT;
use crate::ack_tracker::{AckTracker, PublishStats};
use crate::cluster::Cluster;
use crate::error::BenchError;
use crate::load;
use crate::plan::{
    BatchMode, BenchTimings, MAX_IN_FLIGHT_EVENTS, PARTITIONS_PER_STREAM, PublishLoad,
    STEADY_STATE_RETENTION_BYTES, Topology, VALUE_BYTES,
};
use crate::read::{self, ReadStats};
use crate::record::CaseOutcome;
use crate::tools::Binaries;
use crate::usage::{CpuSnapshot, DiskWriteCounters, ResourceUsage, print_phase_for_profiler};
use crate::warm::{self, WarmUpProgress};

/// A result is invalid if the sender's p99 delay exceeds this.
const MAX_P99_MICROS_BEHIND_SCHEDULE: u64 = 5_000;
/// A result is invalid if the sender achieved less than this fraction of the target rate.
const MIN_FRACTION_OF_TARGET_RATE: f64 = 0.99;
/// If the hypervisor takes at least this much CPU time (steal time, in cores), the report names the hypervisor as the
/// cause when the load generator falls behind schedule.
const CPU_STEAL_THRESHOLD_CORES: f64 = 0.05;
/// How long CPU use is sampled to decide whether the servers are idle (below `MAX_CPU_CORES_WHEN_IDLE` of a core).
const IDLE_CPU_SAMPLE_DURATION: Duration = Duration::from_secs(2);
const MAX_CPU_CORES_WHEN_IDLE: f64 = 0.05;
/// Maximum size of the events that a steady-state load has sent and the mirror does not have yet. It is one partition's
/// share of the retention limit, so that retention deletes no event before it is mirrored.
const MAX_MIRROR_BACKLOG_BYTES: u64 = STEADY_STATE_RETENTION_BYTES / PARTITIONS_PER_STREAM as u64;
/// Interval between checks of the mirror's backlog. It allows a mirrored rate of up to 5 GiB/s.
const MIRROR_BACKLOG_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The binaries, timings and directory with which cases are run.
#[derive(Debug)]
pub struct BenchRunner<'a> {
    /// Paths of the server binaries under test.
    pub binaries: &'a Binaries,
    pub timings: BenchTimings,
    /// Data directory, which must not exist yet.
    pub cluster_dir: &'a Path,
}

impl BenchRunner<'_> {
    /// Repeats the load until the rate stops rising. Returns the stream's total event count and the last rate in events
    /// per second.
    ///
    /// # Errors
    /// Fails if events are not acknowledged or not mirrored.
    pub async fn publish_until_warm(
        &self,
        cluster: &Cluster,
        topology: Topology,
        load: PublishLoad,
        (stream, mut prior_events): (&str, u64),
    ) -> Result<(u64, f64), BenchError> {
        let mut warm_up = WarmUpProgress::default();
        loop {
            let started = Instant::now();
            let sent_events = self.send_burst(cluster, topology, load, (stream, prior_events)).await?;
            prior_events += sent_events;
            let rate = sent_events as f64 / started.elapsed().as_secs_f64();
            if warm_up.record_and_check_finished(rate) {
                return Ok((prior_events, rate));
            }
        }
    }

    /// Publishes the load for a few seconds and waits until it is mirrored. Returns the number of events sent.
    ///
    /// # Errors
    /// See [`BenchRunner::publish_until_warm`].
    pub async fn send_burst(
        &self,
        cluster: &Cluster,
        topology: Topology,
        load: PublishLoad,
        (stream, prior_events): (&str, u64),
    ) -> Result<u64, BenchError> {
        let timings = BenchTimings {
            warm_up_period: Duration::ZERO,
            measured_period: warm::WARM_UP_LOAD_DURATION,
            ..self.timings
        };
        let sent_events = self.send_load(cluster, stream, load, timings).await?.total_ack_count;
        if topology.has_mirror() {
            cluster.wait_until_mirrored(stream, prior_events + sent_events).await?;
        }
        Ok(sent_events)
    }

    /// Waits until the servers have finished their background work, so that it is not measured.
    ///
    /// # Errors
    /// Fails if a server has exited.
    pub async fn wait_until_idle(&self, cluster: &Cluster) -> Result<(), BenchError> {
        let started = Instant::now();
        while started.elapsed() < DEFAULT_STEP_TIMEOUT {
            let cpu_before = CpuSnapshot::capture(&cluster.node_processes())?;
            sleep(IDLE_CPU_SAMPLE_DURATION).await;
            if cpu_before.usage_until_now(&cluster.node_processes())?.server_cpu_secs()
                < IDLE_CPU_SAMPLE_DURATION.as_secs_f64() * MAX_CPU_CORES_WHEN_IDLE
            {
                break;
            }
        }
        Ok(())
    }

    /// Publishes `events` events at full speed.
    pub async fn fill_stream(&self, cluster: &Cluster, stream: &str, events: u64) -> Result<(), BenchError> {
        let load = match cluster {
            // Limit the messages in flight, because JetStream rejects messages once about ten thousand are pending.
            Cluster::JetStream(_) => {
                PublishLoad::at_full_speed(BatchMode::OneEventPerMessage, Some(MAX_IN_FLIGHT_EVENTS))
            }
            Cluster::Meridian(_) | Cluster::Kafka(_) => PublishLoad::at_full_speed(BatchMode::Batched, None),
        };
        let load = PublishLoad { max_events: Some(events), ..load };
        let publish_stats = self.send_load(cluster, stream, load, self.timings).await?;
        if publish_stats.total_ack_count == events {
            return Ok(());
        }
        Err(BenchError::other(format!("{} events of {events} were published", publish_stats.total_ack_count)))
    }

    /// Publishes a load and waits for its acks.
    ///
    /// # Errors
    /// Fails if an ack is missing.
    pub async fn send_load(
        &self,
        cluster: &Cluster,
        stream: &str,
        load: PublishLoad,
        timings: BenchTimings,
    ) -> Result<PublishStats, BenchError> {
        let tracker = Arc::new(AckTracker::new(timings, load.max_in_flight));
        let sender = cluster.connect_publisher(stream, load.batching, Arc::clone(&tracker)).await?;
        load::publish(sender, load, timings, tracker).await
    }

    /// Publishes the measured load to a stream that already has `prior_events` events, and waits until everything is
    /// read and mirrored.
    ///
    /// # Errors
    /// Fails if an event is lost or duplicated.
    pub async fn measure_publish(
        &self,
        cluster: &Cluster,
        topology: Topology,
        load: PublishLoad,
        stream_and_prior_events: (&str, u64),
    ) -> Result<CaseOutcome, BenchError> {
        Box::pin(self.measure_phase("publish", cluster, topology, load, stream_and_prior_events)).await
    }

    /// Like [`BenchRunner::measure_publish`], but announces the load to a profiler as `phase`.
    ///
    /// # Errors
    /// Fails if an event is lost or duplicated.
    pub async fn measure_phase(
        &self,
        phase: &str,
        cluster: &Cluster,
        topology: Topology,
        load: PublishLoad,
        (stream, prior_events): (&str, u64),
    ) -> Result<CaseOutcome, BenchError> {
        let (clock_tx, clock_rx) = watch::channel(None);
        let (total_tx, total_rx) = watch::channel(None);
        let mut readers: Vec<JoinHandle<Result<ReadStats, BenchError>>> = Vec::new();
        let runtime = read::reader_runtime(load.reader_count > 1)?;
        for _ in 0..load.reader_count {
            // Connect on the readers' runtime, because a connection is driven by the runtime that created it.
            let connect_future = cluster.connect_reader(topology.regions().len() - 1, stream);
            let reader = tokio::task::block_in_place(|| runtime.block_on(connect_future))?;
            let read_future = read::read_all_events(
                reader,
                self.timings.warm_up_period,
                clock_rx.clone(),
                total_rx.clone(),
            );
            readers.push(runtime.spawn(read_future));
        }
        let nodes = cluster.node_processes();
        let tracker = Arc::new(AckTracker::new(self.timings, load.max_in_flight));
        let sender = cluster.connect_publisher(stream, load.batching, Arc::clone(&tracker)).await?;
        print_phase_for_profiler(phase, &nodes);
        let (cpu_before, disk_before) =
            (CpuSnapshot::capture(&nodes)?, DiskWriteCounters::capture(self.run_dir()));
        let _ = clock_tx.send(Some(tracker.clock()));
        let publish = Box::pin(load::publish(sender, load, self.timings, Arc::clone(&tracker)));
        let publish_stats = if load.is_steady_state && topology.has_mirror() {
            let max_backlog_events = MAX_MIRROR_BACKLOG_BYTES / load.value_bytes as u64;
            let limit =
                Box::pin(limit_mirror_backlog(cluster, (stream, prior_events), max_backlog_events, &tracker));
            tokio::select! {
                stats = publish => stats?,
                error = limit => return Err(error),
            }
        } else {
            publish.await?
        };
        let _ = total_tx.send(Some(publish_stats.total_ack_count));
        let mut merged_read_stats: Option<ReadStats> = None;
        for reader in readers {
            let stats = timeout(DEFAULT_STEP_TIMEOUT, reader).await;
            let stats =
                stats.map_err(|_| BenchError::other("the stream was not read to its end in time"))???;
            merged_read_stats = Some(match merged_read_stats {
                Some(merged) => ReadStats::merge(merged, &stats),
                None => stats,
            });
        }
        let mirrored_events_per_sec = if topology.has_mirror() {
            let mirrored_at =
                cluster.wait_until_mirrored(stream, prior_events + publish_stats.total_ack_count).await?;
            // Count from the first ack, because librdkafka may need half a second to obtain its producer ID.
            let elapsed =
                tracker.clock().now().saturating_sub(mirrored_at.elapsed() + publish_stats.time_to_first_ack);
            Some(publish_stats.total_ack_count as f64 / elapsed.as_secs_f64().max(0.001))
        } else {
            None
        };
        let usage = cpu_before.usage_until_now(&nodes)?;
        let disk_write_rate = disk_before.and_then(|before| before.write_rate_until_now(self.run_dir()));
        print_phase_for_profiler("end", &[]);
        let outcome = build_case_outcome(
            &self.timings,
            topology,
            load,
            &publish_stats,
            merged_read_stats.as_ref(),
            usage,
        );
        let outcome = CaseOutcome { mirrored_events_per_sec, disk_write_rate, ..outcome };
        let stored_bytes_per_event = (load.value_bytes * topology.node_count()) as f64;
        Ok(CaseOutcome {
            stored_bytes_per_sec: Some(outcome.sustained_events_per_sec() * stored_bytes_per_event),
            ..outcome
        })
    }

    /// Builds a backlog while mirroring is paused, then measures how fast the second region catches up.
    ///
    /// # Errors
    /// Fails if events are not acknowledged or not mirrored.
    pub async fn measure_catch_up(
        &self,
        cluster: &Cluster,
        stream: &str,
        total_events: u64,
    ) -> Result<CaseOutcome, BenchError> {
        cluster.pause_mirroring()?;
        self.fill_stream(cluster, stream, total_events).await?;
        let nodes = cluster.node_processes();
        print_phase_for_profiler("catch-up", &nodes);
        let cpu_before = CpuSnapshot::capture(&nodes)?;
        let started = Instant::now();
        let already_mirrored_events = cluster.resume_mirroring(stream).await?;
        let elapsed_secs = (cluster.wait_until_mirrored(stream, total_events).await? - started).as_secs_f64();
        let resource_usage = cpu_before.usage_until_now(&nodes)?;
        print_phase_for_profiler("end", &[]);
        let events_per_sec = (total_events - already_mirrored_events) as f64 / elapsed_secs;
        Ok(CaseOutcome {
            total_events,
            acked_events_per_sec: events_per_sec,
            value_bytes_per_sec: events_per_sec * VALUE_BYTES as f64,
            elapsed_secs: Some(elapsed_secs),
            resource_usage,
            ..CaseOutcome::default()
        })
    }

    /// Returns the directory of the whole run, which exists even when no server is running.
    pub fn run_dir(&self) -> &Path {
        self.cluster_dir.parent().unwrap_or(self.cluster_dir)
    }
}

/// Keeps a load at most `max_backlog_events` ahead of the mirror. Returns only if the mirror cannot be queried.
async fn limit_mirror_backlog(
    cluster: &Cluster,
    (stream, prior_events): (&str, u64),
    max_backlog_events: u64,
    tracker: &AckTracker,
) -> BenchError {
    tracker.set_send_limit(max_backlog_events);
    loop {
        sleep(MIRROR_BACKLOG_POLL_INTERVAL).await;
        match cluster.mirrored_event_count(stream).await {
            Ok(mirrored) => {
                tracker.set_send_limit(mirrored.saturating_sub(prior_events) + max_backlog_events)
            }
            Err(error) => return error,
        }
    }
}

/// Combines the publish, read and usage statistics of a load.
pub fn build_case_outcome(
    timings: &BenchTimings,
    topology: Topology,
    load: PublishLoad,
    publish_stats: &PublishStats,
    read_stats: Option<&ReadStats>,
    resource_usage: ResourceUsage,
) -> CaseOutcome {
    let achieved_rate_fraction = load.target_events_per_sec.map(|target_rate| {
        let ideal_send_secs = publish_stats.total_ack_count.saturating_sub(1) as f64 / target_rate as f64;
        (ideal_send_secs / publish_stats.time_to_last_send.as_secs_f64().max(ideal_send_secs)).min(1.0)
    });
    let ended_early = publish_stats.total_ack_count >= load.max_events_fitting_disk;
    let measured_period = match ended_early {
        true => {
            publish_stats.time_to_last_ack.saturating_sub(timings.warm_up_period).min(timings.measured_period)
        }
        false => timings.measured_period,
    };
    let acks_per_sec =
        publish_stats.acks_in_measured_period as f64 / measured_period.as_secs_f64().max(0.001);
    let lag = read_stats.and_then(|read_stats| read_stats.delivery_latencies.quantiles());
    let send_delay = publish_stats.delay_behind_schedule.quantiles();
    let one_way_micros = u64::try_from(topology.one_way_delay().as_micros()).unwrap_or(u64::MAX);
    CaseOutcome {
        total_events: publish_stats.total_ack_count,
        acked_events_per_sec: acks_per_sec,
        value_bytes_per_sec: acks_per_sec * load.value_bytes as f64,
        ack_latency: publish_stats.ack_latency.quantiles(),
        latency_above_network_delay_micros: lag
            .as_ref()
            .map(|lag| lag.p50_micros.saturating_sub(one_way_micros)),
        delivery_latency: lag,
        reader_catch_up_secs: read_stats.map(|read_stats| {
            read_stats.time_to_last_event.saturating_sub(publish_stats.time_to_last_ack).as_secs_f64()
        }),
        invalid_reason: invalid_trial_reason(
            achieved_rate_fraction,
            send_delay.as_ref().map(|send_delay| send_delay.p99_micros),
            resource_usage.cpu_steal_cores,
        ),
        note: ended_early.then(|| format!("reached --disk-gb after {measured_period:.1?} of measurement")),
        delay_behind_schedule: send_delay,
        achieved_fraction_of_target_rate: achieved_rate_fraction,
        resource_usage,
        ..CaseOutcome::default()
    }
}

/// Returns the reason why the offered load differed from the intended one, if it did.
fn invalid_trial_reason(
    achieved_rate_fraction: Option<f64>,
    late_p99: Option<u64>,
    stolen_cores: f64,
) -> Option<String> {
    let achieved_rate_fraction = achieved_rate_fraction?;
    if achieved_rate_fraction < MIN_FRACTION_OF_TARGET_RATE {
        return Some(format!("sent at {:.0} % of the rate", achieved_rate_fraction * 100.0));
    }
    let late = late_p99.filter(|late| *late > MAX_P99_MICROS_BEHIND_SCHEDULE)?;
    let cpu_steal_note = if stolen_cores < CPU_STEAL_THRESHOLD_CORES {
        String::new()
    } else {
        format!("; the host took away {stolen_cores:.2} cores")
    };
    Some(format!("sender late by {:.0} ms at p99{cpu_steal_note}", late as f64 / 1000.0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::latency::Latencies;

    #[test]
    fn late_sender_invalidates_result() {
        assert_eq!(invalid_trial_reason(Some(1.0), Some(100), 0.5), None);
        assert_eq!(
            invalid_trial_reason(Some(0.9), Some(100), 0.0).as_deref(),
            Some("sent at 90 % of the rate")
        );
        let late_sender_reason =
            |stolen_cores| invalid_trial_reason(Some(1.0), Some(7_000), stolen_cores).unwrap();
        assert_eq!(late_sender_reason(0.01), "sender late by 7 ms at p99");
        assert_eq!(late_sender_reason(0.2), "sender late by 7 ms at p99; the host took away 0.20 cores");
        assert_eq!(invalid_trial_reason(None, Some(7_000), 0.0), None);
    }

    #[test]
    fn load_that_ends_early_is_timed_until_its_last_ack() {
        let timings = BenchTimings::STANDARD;
        let tracker = AckTracker::new(timings, None);
        for ack_ms in [0, 250, 500] {
            tracker.record_ack_at(Duration::ZERO, timings.warm_up_period + Duration::from_millis(ack_ms));
        }
        let stats = tracker.finish(Latencies::new(), Duration::ZERO).unwrap();
        let load = PublishLoad {
            max_events_fitting_disk: 3,
            ..PublishLoad::at_full_speed(BatchMode::Batched, None)
        };
        let outcome =
            build_case_outcome(&timings, Topology::SingleNode, load, &stats, None, ResourceUsage::default());
        assert!((outcome.acked_events_per_sec - 6.0).abs() < 1e-9 && outcome.note.is_some(), "{outcome:?}");
    }

    #[test]
    fn rate_is_sustained_if_last_event_is_on_time() {
        let make_outcome = |last_sent| {
            let publish_stats = PublishStats {
                total_ack_count: 1201,
                acks_in_measured_period: 1000,
                ack_latency: Latencies::new(),
                time_to_first_ack: Duration::ZERO,
                time_to_last_ack: Duration::ZERO,
                delay_behind_schedule: Latencies::new(),
                time_to_last_send: Duration::from_secs(last_sent),
            };
            let (load, usage) = (PublishLoad::at_fixed_rate(100), ResourceUsage::default());
            let timings = BenchTimings { measured_period: Duration::from_secs(10), ..BenchTimings::STANDARD };
            build_case_outcome(&timings, Topology::TwoRegions, load, &publish_stats, None, usage)
        };
        assert!(
            (make_outcome(12).achieved_fraction_of_target_rate.unwrap() - 1.0).abs() < 1e-9
                && (make_outcome(24).achieved_fraction_of_target_rate.unwrap() - 0.5).abs() < 1e-9
        );
        assert!(make_outcome(12).invalid_reason.is_none() && make_outcome(24).invalid_reason.is_some());
        assert!(
            (make_outcome(12).acked_events_per_sec - 100.0).abs() < 1e-9
                && (make_outcome(12).value_bytes_per_sec - 102_400.0).abs() < 1e-9
        );
    }
}
