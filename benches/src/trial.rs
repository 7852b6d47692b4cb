//! Runs one trial of a benchmark case, from starting the servers to verifying that no event was lost.

use std::path::{Path, PathBuf};
use std::time::Duration;

use meridian_chaos_live::HostLock;
use meridian_chaos_live::disk::PowerLossFs;
use meridian_chaos_live::error::ChaosError;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::error::BenchError;
use crate::kafka::{BatchingMode, Broker};
use crate::listener::{self, TestServer};
use crate::measure::BenchRunner;
use crate::plan::{
    BatchMode, Case, FlushPolicy, Preload, PublishLoad, Topology, VALUE_BYTES, Values, Workload,
};
use crate::record::CaseOutcome;
use crate::site::{self, Site};
use crate::usage::{CpuSnapshot, reset_peak_rss};
use crate::wan::Wan;
use crate::{disk_baseline, flights, recovery};

const STREAM: &str = "measured";
/// The stream that holds preloaded data.
const PRELOAD_STREAM: &str = "before";
/// The share of the disk budget that events may take. The rest is for their framing, indexes and preallocated files.
const EVENT_SHARE_OF_DISK: f64 = 0.75;
/// A quick trial of recovery stores this many times less.
const QUICK_SIZE_DIVISOR: u64 = 4;
/// Before a load starts, the machine gets this many samples in which to fall below `QUIET_CORES`.
const MAX_QUIET_SAMPLES: usize = 8;
const QUIET_SAMPLE_DURATION: Duration = Duration::from_millis(200);
const QUIET_CORES: f64 = 0.2;

/// The settings of one trial.
#[derive(Debug)]
pub struct Trial<'a> {
    pub bench: BenchRunner<'a>,
    /// The disk space that the trial may use. A load ends early rather than exceed it.
    pub disk_bytes: u64,
    /// Whether to compare Meridian's stored bytes afterwards, and not only the number of events.
    pub compares_bytes: bool,
    /// Whether to save time at the cost of precision.
    pub is_quick: bool,
}

/// Returns why this machine cannot run `case`, if it cannot.
pub fn skip_reason(case: &Case) -> Option<String> {
    let has_fuse = || Path::new("/dev/fuse").exists() && rustix::process::geteuid().is_root();
    match (case.topology, case.workload) {
        (Topology::FuseDisk(_), _) if !has_fuse() => {
            Some("the simulated disk needs FUSE and root".to_owned())
        }
        (_, Workload::Publish(load)) if load.values == Values::Flights => {
            flights::load().err().map(|error| error.to_string())
        }
        _ => None,
    }
}

impl Trial<'_> {
    /// Measures a case on new servers, which are killed afterwards. The caller removes their directory.
    ///
    /// # Errors
    /// Fails if the case produced no usable result.
    pub async fn run(&self, case: &Case) -> Result<CaseOutcome, BenchError> {
        let (dir, sites) = (self.bench.dir, site::loopback_sites(case.topology));
        match (case.workload, case.topology) {
            (Workload::WriteFile(bytes, space), _) => {
                self.wait_until_quiet().await?;
                disk_baseline::measure_writes(dir, bytes, space, self.bench.timings.limit_probe_duration)
                    .await
            }
            (Workload::ReadFile(bytes), _) => disk_baseline::measure_cold_read(dir, self.scaled(bytes)).await,
            (Workload::CopyFile(bytes), _) => disk_baseline::measure_copy(dir, bytes).await,
            (Workload::KafkaClients, _) => {
                let binary = self.bench.binaries.meridian_path();
                let (meridian, listener) = listener::start_node(binary, &sites[0], dir.to_owned()).await?;
                let cluster = Cluster::Meridian(meridian);
                let created = listener.create_topic(STREAM, 1, FlushPolicy::Default).await;
                let outcome = match created {
                    Ok(()) => self.run_kafka_clients(&cluster, &listener, STREAM).await,
                    Err(error) => Err(error),
                };
                drop(listener);
                cluster.kill().await;
                outcome
            }
            (_, Topology::Wan(link)) => tokio::task::block_in_place(|| {
                let wan = Wan::create(link)?;
                wan.run(|| self.run_at(case, &wan.sites, dir.to_owned()))
            }),
            (_, Topology::FuseDisk(iops)) => {
                let to_error =
                    |error: ChaosError| BenchError::other(format!("cannot simulate a disk: {error}"));
                // Without the lock, a chaos test would unmount the disk as a leftover.
                let _lock = tokio::task::spawn_blocking(HostLock::acquire).await?.map_err(to_error)?;
                let disk = PowerLossFs::mount(&dir.join("backing"), &dir.join("mount")).map_err(to_error)?;
                if let Some(iops) = iops {
                    disk.limit_iops(iops);
                }
                Box::pin(self.run_at(case, &sites, disk.path().to_owned())).await
            }
            _ => Box::pin(self.run_at(case, &sites, dir.to_owned())).await,
        }
    }

    async fn run_at(&self, case: &Case, sites: &[Site], dir: PathBuf) -> Result<CaseOutcome, BenchError> {
        let mut cluster = Cluster::start(case.system, case.topology, sites, self.bench.binaries, dir).await?;
        let outcome = Box::pin(self.run_on(&mut cluster, case, STREAM)).await;
        cluster.kill().await;
        outcome
    }

    /// Creates `stream` on running servers, and measures a case on it.
    ///
    /// # Errors
    /// Fails if the case produced no usable result.
    pub async fn run_on(
        &self,
        cluster: &mut Cluster,
        case: &Case,
        stream: &str,
    ) -> Result<CaseOutcome, BenchError> {
        if let Workload::Publish(load) = case.workload {
            self.preload(cluster, load.preload).await?;
        }
        cluster.create_stream(stream).await?;
        reset_peak_rss(&cluster.nodes())?;
        let outcome = match (case.workload, &*cluster) {
            (Workload::Publish(load), _) => {
                if case.topology.has_mirror() {
                    cluster.start_mirroring(stream).await?;
                }
                self.wait_until_quiet().await?;
                let load = self.within_disk_budget(load, case.topology);
                self.bench.measure_publish(cluster, case.topology, load, (stream, 0)).await?
            }
            (Workload::CatchUp(events), _) => self.bench.measure_catch_up(cluster, stream, events).await?,
            (Workload::KafkaClients, Cluster::Kafka(kafka)) => {
                self.run_kafka_clients(cluster, kafka.broker(0)?, stream).await?
            }
            (Workload::Recover(bytes, index), _) => {
                recovery::measure_recovery(&self.bench, cluster, stream, self.scaled(bytes), index).await?
            }
            _ => return Err(BenchError::other(format!("case {} cannot run on these servers", case.name))),
        };
        match self.compares_bytes {
            true => cluster.verify_convergence(stream, outcome.events).await?,
            false => cluster.verify_count(stream, outcome.events).await?,
        }
        Ok(CaseOutcome { way: cluster.io_mode(), ..outcome })
    }

    async fn run_kafka_clients(
        &self,
        cluster: &Cluster,
        broker: &Broker,
        topic: &str,
    ) -> Result<CaseOutcome, BenchError> {
        self.wait_until_quiet().await?;
        let server = TestServer::new("the server", broker, cluster.nodes(), self.bench.run_dir());
        let load = self
            .within_disk_budget(PublishLoad::at_full_speed(BatchMode::Batched, None), Topology::SingleNode);
        let (outcome, consumed) =
            server.run_load(topic, BatchingMode::Batched, load, self.bench.timings.measured_period).await?;
        Ok(CaseOutcome {
            consumed: Some(consumed.events_per_sec),
            consume_cpu: Some(consumed.cpu_secs_per_event),
            ..outcome
        })
    }

    /// Creates the streams or data that must exist before the load starts.
    async fn preload(&self, cluster: &mut Cluster, preload: Preload) -> Result<(), BenchError> {
        match preload {
            Preload::Nothing => return Ok(()),
            Preload::Streams(streams) => cluster.as_meridian()?.create_idle_streams(streams, None).await?,
            Preload::Bytes(bytes) => {
                cluster.create_stream(PRELOAD_STREAM).await?;
                self.bench.fill_stream(cluster, PRELOAD_STREAM, bytes / VALUE_BYTES as u64).await?;
            }
        }
        self.bench.wait_until_idle(cluster).await
    }

    /// Lets the work of earlier trials and of the servers' start-up finish, so that this trial does not pay for it.
    async fn wait_until_quiet(&self) -> Result<(), BenchError> {
        if self.is_quick {
            return Ok(());
        }
        disk_baseline::sync_file_system(self.bench.run_dir()).await?;
        for _ in 0..MAX_QUIET_SAMPLES {
            let cpu_before = CpuSnapshot::capture(&[])?;
            sleep(QUIET_SAMPLE_DURATION).await;
            if cpu_before.usage(&[])?.others < QUIET_CORES {
                break;
            }
        }
        Ok(())
    }

    fn within_disk_budget(&self, load: PublishLoad, topology: Topology) -> PublishLoad {
        let event_bytes = (self.disk_bytes as f64 * EVENT_SHARE_OF_DISK) as u64;
        PublishLoad { event_limit: event_bytes / (load.value_bytes * topology.node_count()) as u64, ..load }
    }

    fn scaled(&self, bytes: u64) -> u64 {
        (if self.is_quick { bytes / QUICK_SIZE_DIVISOR } else { bytes }).min(self.disk_bytes)
    }
}
