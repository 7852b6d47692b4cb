//! Runs one trial of a benchmark case, from starting the servers to verifying that no event was lost.

use std::path::{Path, PathBuf};
use std::time::Duration;

use meridian_chaos_live::HostLock;
use meridian_chaos_live::disk::PowerLossFs;
use meridian_chaos_live::error::ChaosError;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::error::BenchError;
use crate::kafka::{BatchingMode, BrokerClient};
use crate::listener::{self, TestServer};
use crate::measure::BenchRunner;
use crate::plan::{
    BatchMode, BenchmarkCase, EventValueSource, KafkaFlushPolicy, Preload, PublishLoad,
    STEADY_STATE_RETENTION_BYTES, Topology, VALUE_BYTES, Workload,
};
use crate::record::CaseOutcome;
use crate::site::{self, RegionSite};
use crate::usage::{CpuSnapshot, reset_peak_rss};
use crate::wan::Wan;
use crate::{disk_baseline, flights, recovery, steady};

const STREAM: &str = "measured";
/// The stream that holds preloaded data.
const PRELOAD_STREAM: &str = "before";
/// The share of the disk budget that events may take. The rest is for their framing, indexes and preallocated files.
const DISK_FRACTION_FOR_EVENTS: f64 = 0.75;
/// In a quick run, the recovery benchmark's data size is divided by this number.
const QUICK_RUN_DATA_SIZE_DIVISOR: u64 = 4;
/// Maximum number of times to check, before a load starts, whether CPU use is below `MAX_BACKGROUND_CPU_CORES`.
const MAX_BACKGROUND_CPU_CHECKS: usize = 8;
const BACKGROUND_CPU_SAMPLE_DURATION: Duration = Duration::from_millis(200);
const MAX_BACKGROUND_CPU_CORES: f64 = 0.2;

/// The settings of one trial.
#[derive(Debug)]
pub struct Trial<'a> {
    pub bench: BenchRunner<'a>,
    /// The disk space that the trial may use. A load ends early rather than exceed it, and a steady-state
    /// trial fails.
    pub max_disk_bytes: u64,
    /// Whether to compare Meridian's stored bytes afterwards, and not only the number of events.
    pub verifies_stored_bytes: bool,
    /// Whether to save time at the cost of precision.
    pub is_quick: bool,
}

/// Returns why this machine cannot run `case`, if it cannot.
pub fn skip_reason(case: &BenchmarkCase) -> Option<String> {
    let has_fuse = || Path::new("/dev/fuse").exists() && rustix::process::geteuid().is_root();
    match (case.topology, case.workload) {
        (Topology::SingleNodeOnFuseDisk(_), _) if !has_fuse() => {
            Some("the simulated disk needs FUSE and root".to_owned())
        }
        (_, Workload::Publish(load)) if load.value_source == EventValueSource::FlightDataset => {
            flights::load_flight_events().err().map(|error| error.to_string())
        }
        _ => None,
    }
}

impl Trial<'_> {
    /// Measures a case on new servers, which are killed afterwards. The caller removes their directory.
    ///
    /// # Errors
    /// Fails if the case produced no usable result.
    pub async fn run(&self, case: &BenchmarkCase) -> Result<CaseOutcome, BenchError> {
        let (dir, sites) = (self.bench.cluster_dir, site::loopback_sites(case.topology));
        match (case.workload, case.topology) {
            (Workload::WriteFile(bytes, space), _) => {
                self.wait_for_low_background_cpu().await?;
                disk_baseline::measure_writes(dir, bytes, space, self.bench.timings.disk_measurement_duration)
                    .await
            }
            (Workload::ReadFile(bytes), _) => {
                disk_baseline::measure_cold_read(dir, self.scale_data_size(bytes)).await
            }
            (Workload::CopyFile(bytes), _) => disk_baseline::measure_file_copy(dir, bytes).await,
            (Workload::KafkaProduceThenConsume, _) => {
                let binary = self.bench.binaries.meridian_path();
                let (meridian, listener) = listener::start_node(binary, &sites[0], dir.to_owned()).await?;
                let cluster = Cluster::Meridian(meridian);
                let created = listener.create_topic(STREAM, 1, KafkaFlushPolicy::Default).await;
                let outcome = match created {
                    Ok(()) => self.run_kafka_clients(&cluster, &listener, STREAM).await,
                    Err(error) => Err(error),
                };
                drop(listener);
                cluster.kill().await;
                outcome
            }
            (_, Topology::TwoRegionsOverWan(link)) => tokio::task::block_in_place(|| {
                let wan = Wan::create(link)?;
                wan.run_in_client_namespace(|| self.run_on_new_cluster(case, &wan.sites, dir.to_owned()))
            }),
            (_, Topology::SingleNodeOnFuseDisk(iops)) => {
                let to_error =
                    |error: ChaosError| BenchError::other(format!("cannot simulate a disk: {error}"));
                // Take the lock, or a concurrent chaos test would mistake this disk for a leftover and unmount it.
                let _lock = tokio::task::spawn_blocking(HostLock::acquire).await?.map_err(to_error)?;
                let disk = PowerLossFs::mount(&dir.join("backing"), &dir.join("mount")).map_err(to_error)?;
                if let Some(iops) = iops {
                    disk.limit_iops(iops);
                }
                Box::pin(self.run_on_new_cluster(case, &sites, disk.path().to_owned())).await
            }
            _ => Box::pin(self.run_on_new_cluster(case, &sites, dir.to_owned())).await,
        }
    }

    async fn run_on_new_cluster(
        &self,
        case: &BenchmarkCase,
        sites: &[RegionSite],
        dir: PathBuf,
    ) -> Result<CaseOutcome, BenchError> {
        let settings = if case.is_steady_state() { steady::MERIDIAN_SETTINGS } else { "" };
        let start = Cluster::start_with_settings(
            case.system,
            case.topology,
            sites,
            self.bench.binaries,
            dir,
            settings,
        );
        let mut cluster = Box::pin(start).await?;
        let outcome = Box::pin(self.run_on_cluster(&mut cluster, case, STREAM)).await;
        cluster.kill().await;
        outcome
    }

    /// Creates `stream` on running servers, and measures a case on it.
    ///
    /// # Errors
    /// Fails if the case produced no usable result.
    pub async fn run_on_cluster(
        &self,
        cluster: &mut Cluster,
        case: &BenchmarkCase,
        stream: &str,
    ) -> Result<CaseOutcome, BenchError> {
        if let Workload::Publish(load) = case.workload {
            self.preload(cluster, load.preload).await?;
        }
        if case.is_steady_state() {
            cluster.set_retention_bytes(STEADY_STATE_RETENTION_BYTES);
        }
        cluster.create_stream(stream).await?;
        reset_peak_rss(&cluster.node_processes())?;
        let outcome = match (case.workload, &*cluster) {
            (Workload::Publish(load), _) => {
                if case.topology.has_mirror() {
                    cluster.start_mirroring(stream).await?;
                }
                self.wait_for_low_background_cpu().await?;
                if load.is_steady_state {
                    steady::measure(&self.bench, cluster, case.topology, load, stream, self.max_disk_bytes)
                        .await?
                } else {
                    let load = self.limit_load_to_disk_space(load, case.topology);
                    self.bench.measure_publish(cluster, case.topology, load, (stream, 0)).await?
                }
            }
            (Workload::MirrorBacklog(events), _) => {
                self.bench.measure_catch_up(cluster, stream, events).await?
            }
            (Workload::KafkaProduceThenConsume, Cluster::Kafka(kafka)) => {
                self.run_kafka_clients(cluster, kafka.broker_client(0)?, stream).await?
            }
            (Workload::RecoverAfterKill(bytes, index), _) => {
                recovery::measure_recovery(&self.bench, cluster, stream, self.scale_data_size(bytes), index)
                    .await?
            }
            _ => return Err(BenchError::other(format!("case {} cannot run on these servers", case.name))),
        };
        let events = outcome.warm_up_load_events + outcome.total_events;
        // With retention, the comparison of stored bytes expects a stream that has reached its limit.
        let can_compare_bytes = match case.workload {
            Workload::Publish(load) if load.is_steady_state => steady::has_turned_over(events, load),
            _ => true,
        };
        match self.verifies_stored_bytes && can_compare_bytes {
            true => cluster.verify_convergence(stream, events).await?,
            false => cluster.verify_event_count(stream, events).await?,
        }
        Ok(CaseOutcome { io_mode: cluster.io_mode(), ..outcome })
    }

    async fn run_kafka_clients(
        &self,
        cluster: &Cluster,
        broker: &BrokerClient,
        topic: &str,
    ) -> Result<CaseOutcome, BenchError> {
        self.wait_for_low_background_cpu().await?;
        let server = TestServer::new("the server", broker, cluster.node_processes(), self.bench.run_dir());
        let load = self.limit_load_to_disk_space(
            PublishLoad::at_full_speed(BatchMode::Batched, None),
            Topology::SingleNode,
        );
        let (outcome, consumed) =
            server.run_load(topic, BatchingMode::Batched, load, self.bench.timings.measured_period).await?;
        Ok(CaseOutcome {
            consumed_events_per_sec: Some(consumed.events_per_sec),
            cpu_secs_per_consumed_event: Some(consumed.cpu_secs_per_event),
            ..outcome
        })
    }

    /// Creates the streams or data that must exist before the load starts.
    async fn preload(&self, cluster: &mut Cluster, preload: Preload) -> Result<(), BenchError> {
        match preload {
            Preload::Nothing => return Ok(()),
            Preload::IdleStreams(streams) => {
                cluster.as_meridian()?.create_idle_streams(streams, None).await?
            }
            Preload::BytesInOtherStream(bytes) => {
                cluster.create_stream(PRELOAD_STREAM).await?;
                self.bench.fill_stream(cluster, PRELOAD_STREAM, bytes / VALUE_BYTES as u64).await?;
            }
        }
        self.bench.wait_until_idle(cluster).await
    }

    /// Lets the work of earlier trials and of the servers' start-up finish, so that this trial does not pay for it.
    async fn wait_for_low_background_cpu(&self) -> Result<(), BenchError> {
        if self.is_quick {
            return Ok(());
        }
        disk_baseline::sync_file_system(self.bench.run_dir()).await?;
        for _ in 0..MAX_BACKGROUND_CPU_CHECKS {
            let cpu_before = CpuSnapshot::capture(&[])?;
            sleep(BACKGROUND_CPU_SAMPLE_DURATION).await;
            if cpu_before.usage_until_now(&[])?.cores_used_by_other_processes < MAX_BACKGROUND_CPU_CORES {
                break;
            }
        }
        Ok(())
    }

    fn limit_load_to_disk_space(&self, load: PublishLoad, topology: Topology) -> PublishLoad {
        let event_bytes = (self.max_disk_bytes as f64 * DISK_FRACTION_FOR_EVENTS) as u64;
        PublishLoad {
            max_events_fitting_disk: event_bytes / (load.value_bytes * topology.node_count()) as u64,
            ..load
        }
    }

    fn scale_data_size(&self, bytes: u64) -> u64 {
        (if self.is_quick { bytes / QUICK_RUN_DATA_SIZE_DIVISOR } else { bytes }).min(self.max_disk_bytes)
    }
}
