//! Runs Apache Kafka for comparison: one cluster per region, and MirrorMaker 2 in the second. All processes are killed
//! on drop.

mod broker;
mod cluster;
mod connect;
mod perf_tests;
mod publisher;
mod reader;
mod server;
mod settings;
mod stretched;
mod workers;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rdkafka::admin::TopicReplication;
use tokio::time::sleep;

pub use self::broker::BrokerClient;
pub use self::perf_tests::KafkaPerfTools;
pub use self::publisher::{BatchingMode, Publisher};
pub use self::reader::Reader;
pub use self::stretched::StretchedCluster;
pub use self::workers::ShareGroupWorkers;

use self::cluster::Cluster;
use self::connect::ConnectWorker;
use crate::DEFAULT_STEP_TIMEOUT;
use crate::ack_tracker::AckTracker;
use crate::error::{BenchError, wrap_io_error};
use crate::pace::{EventGenerator, ValueHeader};
use crate::plan::{BenchTimings, KafkaFlushPolicy, KafkaTuning, VALUE_BYTES};
use crate::site::RegionSite;
use crate::usage::NodeProcess;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Topic and event count of the warm-up, which lets the JIT compile the code before measurement.
const WARM_UP_TOPIC_AND_EVENT_COUNT: (&str, u64) = ("warm-up", 50_000);

/// Kafka deployment options.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KafkaOptions {
    /// Flush policy of new topics and, at start-up, of every broker.
    pub flush_policy: KafkaFlushPolicy,
    /// Tuning of the clients and MirrorMaker 2.
    pub tuning: KafkaTuning,
}

/// One running Kafka cluster, or two with MirrorMaker 2. The processes are killed on drop.
pub struct KafkaDeployment {
    /// Options for the topics and clients that are created from now on.
    pub options: KafkaOptions,
    /// Bytes that each region retains of the topics that are created from now on. `None` means unlimited.
    pub retention_bytes: Option<u64>,
    dir: PathBuf,
    clusters: Vec<Cluster>,
    mirror_maker: Option<ConnectWorker>,
}

impl KafkaDeployment {
    /// Starts a cluster at each site and MirrorMaker 2 at the second, in a new directory. Then sends events end to end,
    /// so that JVM start-up is not measured. `jars` is the path that `fetch.sh` printed. With `certificate_dir`, the
    /// nodes of a cluster connect to each other with TLS.
    ///
    /// # Errors
    /// Fails with the log of a process that does not start.
    pub async fn start(
        jars: &Path,
        options: KafkaOptions,
        sites: &[RegionSite],
        nodes_per_region: usize,
        certificate_dir: Option<&Path>,
        dir: PathBuf,
    ) -> Result<Self, BenchError> {
        std::fs::create_dir_all(&dir).map_err(wrap_io_error("create Kafka's directory"))?;
        let dir = dir.canonicalize().map_err(wrap_io_error("find Kafka's directory"))?;
        let (name, text) = settings::LOG4J_CONFIG_FILE;
        std::fs::write(dir.join(name), text).map_err(wrap_io_error("write how Kafka logs"))?;
        let start_futures = sites.iter().map(|site| {
            Cluster::start(site, nodes_per_region, options.flush_policy, certificate_dir, jars, &dir)
        });
        let clusters = futures::future::try_join_all(start_futures).await?;
        let mirror_maker = match (sites, &clusters[..]) {
            ([_, site], [_, target]) => {
                Some(ConnectWorker::start(site, target.broker_client.address, jars, &dir).await?)
            }
            ([_], _) => None,
            _ => return Err(BenchError::other("Kafka is run in one region or in two")),
        };
        let kafka = Self { options, retention_bytes: None, dir, clusters, mirror_maker };
        kafka.warm_up().await?;
        Ok(kafka)
    }

    async fn warm_up(&self) -> Result<(), BenchError> {
        let (stream, events) = WARM_UP_TOPIC_AND_EVENT_COUNT;
        self.create_topic(stream).await?;
        self.resume_mirroring(stream).await?;
        let generator = EventGenerator::new(VALUE_BYTES);
        for (mode, start_index, end_index) in
            [(BatchingMode::OneEventPerRequest, 0, events / 25), (BatchingMode::Batched, events / 25, events)]
        {
            let tracker = Arc::new(AckTracker::new(BenchTimings::QUICK, None));
            let mut publisher = self.connect_publisher(stream, mode, Arc::clone(&tracker)).await?;
            for index in start_index..end_index {
                let scheduled_send_time = tracker.clock().now();
                publisher
                    .send(
                        generator.key(index),
                        generator.value(ValueHeader { index, scheduled_send_time }),
                        scheduled_send_time,
                    )
                    .await?;
            }
            publisher.finish().await?;
        }
        self.verify_event_count(stream, events).await?;
        self.delete_topic(stream).await
    }

    /// Returns the processes, with names such as us-1 and mm2.
    pub fn node_processes(&self) -> Vec<NodeProcess> {
        let servers = self.clusters.iter().flat_map(|cluster| &cluster.servers);
        servers
            .chain(self.mirror_maker.iter().map(|mirror| &mirror.jvm_process))
            .filter_map(|server| server.node_process())
            .collect()
    }

    /// Creates a topic in every cluster, and a MirrorMaker 2 connector whose tasks are started but paused.
    ///
    /// # Errors
    /// Returns the error of a cluster or MirrorMaker 2.
    pub async fn create_topic(&self, stream: &str) -> Result<(), BenchError> {
        for cluster in &self.clusters {
            let replication = TopicReplication::Fixed(cluster.servers.len() as i32);
            cluster
                .broker_client
                .create_topic_with_replication(
                    stream,
                    replication,
                    self.options.flush_policy,
                    self.retention_bytes,
                )
                .await?;
        }
        let (Some(mirror), [source, target]) = (&self.mirror_maker, &self.clusters[..]) else {
            return Ok(());
        };
        let config = settings::connector_config(
            self.options.tuning,
            source.broker_client.address,
            target.broker_client.address,
            stream,
        );
        mirror.create_paused_connector(stream, &config).await
    }

    /// Resumes mirroring of a topic, and returns once MirrorMaker 2 reports that its tasks are running. Measure
    /// catch-up time from the start of this call, because the tasks start polling before the call returns. Does nothing
    /// if there is only one region.
    ///
    /// # Errors
    /// Returns the error of MirrorMaker 2.
    pub async fn resume_mirroring(&self, stream: &str) -> Result<(), BenchError> {
        match &self.mirror_maker {
            Some(mirror) => mirror.resume_connector(stream).await,
            None => Ok(()),
        }
    }

    /// Deletes a topic from all clusters, along with its connector, and waits until its disk space is free.
    ///
    /// # Errors
    /// Returns the error of a cluster or MirrorMaker 2.
    pub async fn delete_topic(&self, stream: &str) -> Result<(), BenchError> {
        if let Some(mirror) = &self.mirror_maker {
            mirror.delete_connector(stream).await?;
        }
        for cluster in &self.clusters {
            cluster.broker_client.delete_topic(stream).await?;
        }
        let started = Instant::now();
        while self.clusters.iter().any(|cluster| cluster.has_topic_files(stream)) {
            if started.elapsed() > DEFAULT_STEP_TIMEOUT {
                return Err(BenchError::other(format!(
                    "Kafka did not remove the files of deleted topic {stream}"
                )));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Kills MirrorMaker 2 and the second cluster. The first cluster keeps running, and stays warm.
    pub fn remove_second_region(&mut self) {
        self.mirror_maker = None;
        self.clusters.truncate(1);
    }

    /// Connects a publisher to the first cluster.
    ///
    /// # Errors
    /// Returns the client's error.
    pub async fn connect_publisher(
        &self,
        stream: &str,
        mode: BatchingMode,
        tracker: Arc<AckTracker>,
    ) -> Result<Publisher, BenchError> {
        self.broker_client(0)?.connect_publisher(stream, self.options.tuning, mode, tracker).await
    }

    /// Connects a reader of all partitions, from the beginning.
    ///
    /// # Errors
    /// Returns the client's error.
    pub async fn connect_reader(&self, region: usize, stream: &str) -> Result<Reader, BenchError> {
        self.broker_client(region)?.connect_reader(stream, self.options.tuning)
    }

    /// Starts share group workers for the first cluster, which runs at `site`. `jars` is the path that `fetch.sh`
    /// printed.
    ///
    /// # Errors
    /// Fails if Java is not installed.
    pub fn start_workers(
        &self,
        site: &RegionSite,
        jars: &Path,
        queue: (&str, &str),
        workers: usize,
    ) -> Result<ShareGroupWorkers, BenchError> {
        let acquire_mode = match self.options.tuning {
            KafkaTuning::Latency => "record_limit",
            KafkaTuning::Throughput | KafkaTuning::Compression => "batch_optimized",
        };
        let settings = (workers, acquire_mode);
        ShareGroupWorkers::start(site, self.broker_client(0)?.address, queue, settings, jars, &self.dir)
    }

    /// Returns a runner for Kafka's performance tools at `site`. `jars` is the location of Kafka's JAR files.
    pub fn perf_tools(&self, site: &RegionSite, jars: &Path) -> KafkaPerfTools {
        KafkaPerfTools::new(site, jars, &self.dir)
    }

    /// Returns the number of events in a region's topic, including those since removed by retention.
    ///
    /// # Errors
    /// Returns the client's error.
    pub async fn stored_event_count(&self, region: usize, stream: &str) -> Result<u64, BenchError> {
        self.broker_client(region)?.stored_event_count(stream).await
    }

    /// Waits until every cluster has exactly `events` events.
    ///
    /// # Errors
    /// Fails if a cluster has more, or has fewer and makes no progress.
    pub async fn verify_event_count(&self, stream: &str, events: u64) -> Result<(), BenchError> {
        for (region, cluster) in self.clusters.iter().enumerate() {
            let (mut previous_count, mut last_progress) = (0, Instant::now());
            loop {
                let stored_events = self.stored_event_count(region, stream).await?;
                if stored_events == events {
                    break;
                }
                if stored_events > previous_count {
                    (previous_count, last_progress) = (stored_events, Instant::now());
                }
                if stored_events > events || last_progress.elapsed() > DEFAULT_STEP_TIMEOUT {
                    return Err(BenchError::other(event_count_mismatch_message(
                        cluster.region,
                        stream,
                        events,
                        stored_events,
                    )));
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Stops all processes and deletes their data.
    ///
    /// # Errors
    /// Fails if a process does not stop.
    pub async fn shutdown(self) -> Result<(), BenchError> {
        if let Some(mirror) = self.mirror_maker {
            mirror.jvm_process.shutdown().await?;
        }
        for server in self.clusters.into_iter().flat_map(|cluster| cluster.servers) {
            server.shutdown().await?;
        }
        std::fs::remove_dir_all(&self.dir).map_err(wrap_io_error("remove Kafka's directory"))
    }

    /// Returns the broker of `region`.
    ///
    /// # Errors
    /// Fails if the region does not exist.
    pub fn broker_client(&self, region: usize) -> Result<&BrokerClient, BenchError> {
        let broker = self.clusters.get(region).map(|cluster| &cluster.broker_client);
        broker.ok_or_else(|| BenchError::other(format!("there is no region {region}")))
    }
}

fn event_count_mismatch_message(region: &str, stream: &str, events: u64, stored_events: u64) -> String {
    let event_count_difference = stored_events.abs_diff(events);
    let detail = if stored_events > events {
        format!(
            "{event_count_difference} more than that: MirrorMaker 2 writes again what it did not see acknowledged"
        )
    } else {
        format!("{event_count_difference} fewer, and none came any more")
    };
    format!("topic {stream}: {events} acknowledged, and {region} holds {stored_events}, {detail}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mismatch_message_reports_event_count_difference() {
        assert!(event_count_mismatch_message("eu", "row", 10, 12).contains("eu holds 12, 2 more"));
        assert!(event_count_mismatch_message("eu", "row", 10, 7).contains("eu holds 7, 3 fewer"));
    }
}
