//! A common interface to the servers, publishers and readers of Meridian, JetStream and Kafka.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::time::sleep;

use crate::DEFAULT_STEP_TIMEOUT;
use crate::ack_tracker::AckTracker;
use crate::error::BenchError;
use crate::jetstream::{self, JetStreamDeployment};
use crate::kafka::{self, KafkaDeployment};
use crate::meridian::{self, MeridianCluster, SdkPublisher, StreamingPublisher, UnaryPublisher};
use crate::plan::{BatchMode, SystemUnderTest, Topology};
use crate::site::RegionSite;
use crate::tools::Binaries;
use crate::usage::NodeProcess;

const POLL_INTERVAL: Duration = Duration::from_millis(5);
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// The running servers of one system. They are killed on drop.
pub enum Cluster {
    Meridian(MeridianCluster),
    JetStream(JetStreamDeployment),
    /// Kafka brokers and MirrorMaker 2.
    Kafka(Box<KafkaDeployment>),
}

/// A publishing client of any of the systems.
pub enum BenchPublisher {
    /// Meridian's SDK.
    Sdk(SdkPublisher),
    /// Meridian's `PublishBatches` RPC, with one event per message.
    Streaming(StreamingPublisher),
    /// Meridian's unary `Publish` RPC.
    Unary(UnaryPublisher),
    JetStream(jetstream::Publisher),
    Kafka(kafka::Publisher),
}

/// Reads a stream from its beginning.
pub enum BenchReader {
    Meridian(Box<meridian::Reader>),
    JetStream(jetstream::Reader),
    Kafka(kafka::Reader),
}

impl Cluster {
    /// Starts the servers in a new directory and waits until they are ready.
    ///
    /// # Errors
    /// Fails if a server does not start.
    pub async fn start(
        system: SystemUnderTest,
        topology: Topology,
        sites: &[RegionSite],
        tools: &Binaries,
        dir: PathBuf,
    ) -> Result<Self, BenchError> {
        Box::pin(Self::start_with_settings(system, topology, sites, tools, dir, "")).await
    }

    /// Like [`Cluster::start`], but appends `meridian_settings` to the configuration of each Meridian node.
    ///
    /// # Errors
    /// Fails if a server does not start.
    pub async fn start_with_settings(
        system: SystemUnderTest,
        topology: Topology,
        sites: &[RegionSite],
        tools: &Binaries,
        dir: PathBuf,
        meridian_settings: &str,
    ) -> Result<Self, BenchError> {
        let certificate_dir = match (system, topology) {
            (SystemUnderTest::JetStream(_) | SystemUnderTest::Kafka(..), Topology::ThreeNodesWithTls) => {
                Some(
                    Box::pin(meridian::issue_shared_certificates(tools.meridian_path(), &dir, &sites[0]))
                        .await?,
                )
            }
            _ => None,
        };
        let certificate_dir = certificate_dir.as_deref();
        Ok(match system {
            SystemUnderTest::Meridian(security) => Self::Meridian(
                MeridianCluster::start_with_settings(
                    tools.meridian_path(),
                    security,
                    topology,
                    sites,
                    dir,
                    meridian_settings,
                )
                .await?,
            ),
            SystemUnderTest::JetStream(sync_mode) => {
                let options = jetstream::JetStreamOptions { sync_mode };
                let binary = tools.nats_server_path()?;
                Self::JetStream(match topology {
                    Topology::ThreeNodes | Topology::ThreeNodesWithTls => {
                        JetStreamDeployment::start_replicated(
                            binary,
                            options,
                            &sites[0],
                            certificate_dir,
                            dir,
                        )
                        .await?
                    }
                    _ => JetStreamDeployment::start(binary, options, sites, dir).await?,
                })
            }
            SystemUnderTest::Kafka(flush_policy, tuning) => {
                let options = kafka::KafkaOptions { flush_policy, tuning };
                let nodes_per_region = topology.node_count() / sites.len();
                let servers = KafkaDeployment::start(
                    tools.kafka_jars()?,
                    options,
                    sites,
                    nodes_per_region,
                    certificate_dir,
                    dir,
                )
                .await?;
                Self::Kafka(Box::new(servers))
            }
        })
    }

    /// Returns the Meridian cluster.
    ///
    /// # Errors
    /// Fails if this is JetStream or Kafka.
    pub fn as_meridian(&mut self) -> Result<&mut MeridianCluster, BenchError> {
        match self {
            Self::Meridian(cluster) => Ok(cluster),
            Self::JetStream(_) | Self::Kafka(_) => Err(BenchError::other("only Meridian is measured so")),
        }
    }

    /// Returns the server processes.
    pub fn node_processes(&self) -> Vec<NodeProcess> {
        match self {
            Self::Meridian(cluster) => cluster.node_processes(),
            Self::JetStream(servers) => servers.node_processes(),
            Self::Kafka(servers) => servers.node_processes(),
        }
    }

    /// Returns the I/O mode that Meridian uses for large write rounds (one write and fsync). `None` for the other
    /// systems.
    pub fn io_mode(&self) -> Option<String> {
        match self {
            Self::Meridian(cluster) => cluster.io_mode(),
            Self::JetStream(_) | Self::Kafka(_) => None,
        }
    }

    /// Limits every stream created from now on to its newest `bytes` bytes in each region.
    pub fn set_retention_bytes(&mut self, bytes: u64) {
        match self {
            Self::Meridian(cluster) => cluster.set_retention_bytes(bytes),
            Self::JetStream(servers) => servers.set_retention_bytes(bytes),
            Self::Kafka(servers) => servers.retention_bytes = Some(bytes),
        }
    }

    /// Creates a stream in the publishing region.
    ///
    /// # Errors
    /// Fails if the server rejects the request.
    pub async fn create_stream(&self, stream: &str) -> Result<(), BenchError> {
        match self {
            Self::Meridian(cluster) => cluster.create_stream(stream).await,
            Self::JetStream(servers) => servers.create_stream(stream).await,
            Self::Kafka(servers) => servers.create_topic(stream).await,
        }
    }

    /// Mirrors `stream` to the second region. This is a no-op for Meridian, which mirrors every stream.
    ///
    /// # Errors
    /// Fails if the server rejects the request.
    pub async fn start_mirroring(&self, stream: &str) -> Result<(), BenchError> {
        match self {
            Self::Meridian(_) => Ok(()),
            Self::JetStream(servers) => servers.create_mirror(stream).await,
            Self::Kafka(servers) => servers.resume_mirroring(stream).await,
        }
    }

    /// Prevents the second region from mirroring. Meridian's processes are paused; the other systems do not mirror
    /// until requested.
    ///
    /// # Errors
    /// Fails if a process cannot be paused.
    pub fn pause_mirroring(&self) -> Result<(), BenchError> {
        match self {
            Self::Meridian(cluster) => cluster.pause_second_region(),
            Self::JetStream(_) | Self::Kafka(_) => Ok(()),
        }
    }

    /// Resumes mirroring and returns the number of events that the second region already had.
    ///
    /// # Errors
    /// Fails if a process cannot be resumed or the mirror is rejected.
    pub async fn resume_mirroring(&self, stream: &str) -> Result<u64, BenchError> {
        match self {
            Self::Meridian(cluster) => {
                cluster.resume_second_region()?;
                cluster.stored_event_count(1, stream).await
            }
            Self::JetStream(servers) => servers.create_mirror(stream).await.map(|()| 0),
            Self::Kafka(servers) => servers.resume_mirroring(stream).await.map(|()| 0),
        }
    }

    /// Connects a publisher to the first region.
    ///
    /// # Errors
    /// Fails if it cannot connect or the system does not support the batch mode.
    pub async fn connect_publisher(
        &self,
        stream: &str,
        batching: BatchMode,
        tracker: Arc<AckTracker>,
    ) -> Result<BenchPublisher, BenchError> {
        let fail_as_unsupported = || Err(BenchError::other("only Meridian is measured in this shape"));
        Ok(match self {
            Self::Meridian(cluster) => {
                let first_region = &cluster.regions()[0];
                match batching {
                    BatchMode::Batched => {
                        BenchPublisher::Sdk(SdkPublisher::new(first_region, stream, None, tracker).await?)
                    }
                    BatchMode::TargetBatchBytes(bytes) => BenchPublisher::Sdk(
                        SdkPublisher::new(first_region, stream, Some(bytes), tracker).await?,
                    ),
                    BatchMode::OneEventPerMessage => BenchPublisher::Streaming(
                        StreamingPublisher::new(first_region, stream, tracker).await?,
                    ),
                    BatchMode::UnaryCall => {
                        BenchPublisher::Unary(UnaryPublisher::new(first_region, stream, tracker).await?)
                    }
                }
            }
            Self::JetStream(servers) => {
                let mode = match batching {
                    BatchMode::OneEventPerMessage => jetstream::AckMode::PerMessage,
                    BatchMode::Batched => jetstream::AckMode::Batched,
                    BatchMode::UnaryCall | BatchMode::TargetBatchBytes(_) => return fail_as_unsupported(),
                };
                BenchPublisher::JetStream(servers.connect_publisher(stream, mode, tracker).await?)
            }
            Self::Kafka(servers) => {
                let mode = match batching {
                    BatchMode::OneEventPerMessage => kafka::BatchingMode::OneEventPerRequest,
                    BatchMode::Batched => kafka::BatchingMode::Batched,
                    BatchMode::UnaryCall | BatchMode::TargetBatchBytes(_) => return fail_as_unsupported(),
                };
                BenchPublisher::Kafka(servers.connect_publisher(stream, mode, tracker).await?)
            }
        })
    }

    /// Connects a reader to `region`.
    ///
    /// # Errors
    /// Fails if it cannot connect.
    pub async fn connect_reader(&self, region: usize, stream: &str) -> Result<BenchReader, BenchError> {
        Ok(match self {
            Self::Meridian(cluster) => {
                let reader = meridian::Reader::new(&cluster.regions()[region], stream).await?;
                BenchReader::Meridian(Box::new(reader))
            }
            Self::JetStream(servers) => BenchReader::JetStream(servers.connect_reader(region, stream).await?),
            Self::Kafka(servers) => BenchReader::Kafka(servers.connect_reader(region, stream).await?),
        })
    }

    /// Returns the number of events that the second region has received, including those since removed by retention.
    ///
    /// # Errors
    /// Fails if the query fails or the mirror can no longer receive all events.
    pub async fn mirrored_event_count(&self, stream: &str) -> Result<u64, BenchError> {
        match self {
            Self::Meridian(cluster) => cluster.mirrored_event_count(stream).await,
            Self::JetStream(servers) => servers.mirrored_event_count(stream).await,
            Self::Kafka(servers) => servers.broker_client(1)?.poll_event_count(stream).await,
        }
    }

    /// Waits until the second region has `events` events, and returns the time at which it had them.
    ///
    /// # Errors
    /// Fails if the mirror stops making progress.
    pub async fn wait_until_mirrored(&self, stream: &str, events: u64) -> Result<Instant, BenchError> {
        if let Self::Kafka(servers) = self {
            return servers.broker_client(1)?.wait_until_stored(stream, events).await;
        }
        let (mut last_count, mut last_progress) = (0, Instant::now());
        loop {
            let mirrored_count = self.mirrored_event_count(stream).await?;
            if mirrored_count >= events {
                return Ok(Instant::now());
            }
            if mirrored_count > last_count {
                (last_count, last_progress) = (mirrored_count, Instant::now());
            } else if last_progress.elapsed() > DEFAULT_STEP_TIMEOUT {
                let message = format!("mirroring of {stream} stalled at {mirrored_count} of {events} events");
                return Err(BenchError::other(message));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Like [`Cluster::verify_convergence`], but only counts events. Reading the stored bytes would take longer than
    /// the load.
    ///
    /// # Errors
    /// Fails if a region has a different number of events.
    pub async fn verify_event_count(&self, stream: &str, expected_events: u64) -> Result<(), BenchError> {
        match self {
            Self::Meridian(cluster) => cluster.verify_event_count(stream, expected_events).await,
            Self::JetStream(_) | Self::Kafka(_) => self.verify_convergence(stream, expected_events).await,
        }
    }

    /// Waits until each region has exactly `events` events, with equal content as far as the system can report it.
    /// Events removed by retention count as present.
    ///
    /// # Errors
    /// Fails if the regions do not converge.
    pub async fn verify_convergence(&self, stream: &str, expected_events: u64) -> Result<(), BenchError> {
        match self {
            Self::Meridian(cluster) => cluster.verify_convergence(stream, expected_events).await,
            Self::JetStream(servers) => servers.verify_event_count(stream, expected_events).await,
            Self::Kafka(servers) => servers.verify_event_count(stream, expected_events).await,
        }
    }

    /// Kills the servers and waits until they have exited. Their data remains.
    pub async fn kill(self) {
        let (nodes, started) = (self.node_processes(), Instant::now());
        drop(self);
        let is_running = |node: &NodeProcess| Path::new(&format!("/proc/{}", node.pid)).exists();
        while nodes.iter().any(is_running) && started.elapsed() < KILL_TIMEOUT {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Stops the servers and deletes their data.
    ///
    /// # Errors
    /// Fails if a server does not stop.
    pub async fn shutdown(self) -> Result<(), BenchError> {
        match self {
            Self::Meridian(cluster) => cluster.shutdown().await,
            Self::JetStream(servers) => servers.shutdown().await,
            Self::Kafka(servers) => servers.shutdown().await,
        }
    }
}

impl BenchPublisher {
    /// Gives each event a unique idempotency key. Every publisher uses the same sequence of keys.
    pub fn enable_idempotency_keys(&mut self) -> Result<(), BenchError> {
        match self {
            Self::Sdk(sender) => sender.enable_idempotency_keys(),
            Self::JetStream(sender) => sender.enable_message_ids(),
            Self::Streaming(_) | Self::Unary(_) | Self::Kafka(_) => {
                return Err(BenchError::other(
                    "this publisher has no idempotency keys: use the SDK or JetStream",
                ));
            }
        }
        Ok(())
    }

    /// Sends an event, waiting while the client's buffers are full.
    ///
    /// # Errors
    /// Fails if the client rejects the event.
    pub async fn send(&mut self, key: Bytes, value: Bytes, due: Duration) -> Result<(), BenchError> {
        match self {
            Self::Sdk(sender) => sender.send(key, value, due).await,
            Self::Streaming(sender) => sender.send(key, value, due).await,
            Self::Unary(sender) => sender.send(key, value, due).await,
            Self::JetStream(sender) => sender.send(value, due).await,
            Self::Kafka(sender) => sender.send(key, value, due).await,
        }
    }

    /// Waits until all events are acknowledged or one has failed.
    ///
    /// # Errors
    /// Fails if the client has stopped.
    pub async fn finish(self) -> Result<(), BenchError> {
        match self {
            Self::Sdk(sender) => sender.finish().await,
            Self::Streaming(sender) => sender.finish().await,
            Self::Unary(sender) => sender.finish().await,
            Self::JetStream(sender) => sender.finish().await,
            Self::Kafka(sender) => sender.finish().await,
        }
    }
}

impl BenchReader {
    /// Returns the value of the next event.
    ///
    /// # Errors
    /// Fails if the subscription has ended.
    pub async fn next(&mut self) -> Result<Bytes, BenchError> {
        match self {
            Self::Meridian(reader) => reader.next().await,
            Self::JetStream(reader) => reader.next().await,
            Self::Kafka(reader) => reader.next().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use meridian_sdk::{Client, ClientOptions, Reason, SdkError, TlsOptions};

    use super::*;
    use crate::latency::Latencies;
    use crate::pace::{EventGenerator, ValueHeader};
    use crate::plan::{BenchTimings, SecurityMode};

    const STREAM: &str = "orders";
    const EVENTS_PER_LOAD: u64 = 100;

    async fn publish(cluster: &Cluster, batching: BatchMode, event_indexes: Range<u64>) {
        let (events, count) = (EventGenerator::new(100), event_indexes.end - event_indexes.start);
        let tracker = Arc::new(AckTracker::new(BenchTimings::QUICK, None));
        let mut sender = cluster.connect_publisher(STREAM, batching, Arc::clone(&tracker)).await.unwrap();
        for index in event_indexes {
            let scheduled_send_time = tracker.clock().now();
            sender
                .send(
                    events.key(index),
                    events.value(ValueHeader { index, scheduled_send_time }),
                    scheduled_send_time,
                )
                .await
                .unwrap();
        }
        sender.finish().await.unwrap();
        assert_eq!(
            tracker.finish(Latencies::new(), Duration::ZERO).unwrap().total_ack_count,
            count,
            "{batching:?}"
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn verify_ignores_events_removed_by_retention() {
        let dir = tempfile::tempdir().unwrap();
        let binary = meridian_chaos_live::binary::find_or_build_meridian().unwrap();
        let (sites, data_dir) =
            (crate::site::loopback_sites(Topology::TwoRegions), dir.path().join("cluster"));
        let settings = "\n[storage]\nretention_check_every = \"100ms\"\n";
        let meridian = MeridianCluster::start_with_settings(
            &binary,
            SecurityMode::Off,
            Topology::TwoRegions,
            &sites,
            data_dir,
            settings,
        )
        .await
        .unwrap();
        let mut cluster = Cluster::Meridian(meridian);
        // The test publishes about 18 KB, so this limit makes retention delete events.
        cluster.set_retention_bytes(4 << 10);
        cluster.create_stream(STREAM).await.unwrap();
        publish(&cluster, BatchMode::OneEventPerMessage, 0..EVENTS_PER_LOAD).await;
        let meridian = cluster.as_meridian().unwrap();
        let started = Instant::now();
        while meridian.mirrored_event_count(STREAM).await.unwrap() < EVENTS_PER_LOAD
            || meridian.stored_event_count(1, STREAM).await.unwrap() == EVENTS_PER_LOAD
        {
            assert!(started.elapsed() < DEFAULT_STEP_TIMEOUT, "nothing goes");
            sleep(Duration::from_millis(20)).await;
        }
        cluster.verify_event_count(STREAM, EVENTS_PER_LOAD).await.unwrap();
        cluster.verify_convergence(STREAM, EVENTS_PER_LOAD).await.unwrap();
        cluster.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn secure_cluster_accepts_all_senders_and_rejects_missing_key() {
        let dir = tempfile::tempdir().unwrap();
        let binary = meridian_chaos_live::binary::find_or_build_meridian().unwrap();
        let (sites, data_dir) =
            (crate::site::loopback_sites(Topology::TwoRegions), dir.path().join("cluster"));
        let meridian =
            MeridianCluster::start(&binary, SecurityMode::On, Topology::TwoRegions, &sites, data_dir)
                .await
                .unwrap();
        let region = &meridian.regions()[0];
        let tls = TlsOptions::default().with_ca(&region.credentials.as_ref().unwrap().ca_path);
        let anonymous_client =
            Client::connect(vec![region.endpoint.clone()], ClientOptions::default()).unwrap();
        let rejection =
            anonymous_client.with_tls(&tls).unwrap().admin().get_stream(STREAM).await.unwrap_err();
        assert!(
            matches!(&rejection, SdkError::Refused(error) if error.reason == Reason::Unauthenticated),
            "{rejection}"
        );

        let cluster = Cluster::Meridian(meridian);
        cluster.create_stream(STREAM).await.unwrap();
        let mut reader = cluster.connect_reader(1, STREAM).await.unwrap();
        let mut sent_count = 0;
        for batching in [BatchMode::Batched, BatchMode::OneEventPerMessage, BatchMode::UnaryCall] {
            publish(&cluster, batching, sent_count..sent_count + EVENTS_PER_LOAD).await;
            sent_count += EVENTS_PER_LOAD;
        }
        for _ in 0..sent_count {
            reader.next().await.unwrap();
        }
        cluster.verify_convergence(STREAM, sent_count).await.unwrap();
        cluster.shutdown().await.unwrap();
    }
}
