//! Runs NATS JetStream for comparison: one server per region, with a stream in the first region and its mirror in the
//! second, or a cluster of three servers in one region.
//!
//! Uses the binary that `benches/peers/jetstream/fetch.sh` builds. The comparison is fair to JetStream because this
//! module's publisher uses less CPU than JetStream's own Go client, and that must remain true.

mod ack;
mod api;
mod publisher;
mod reader;
mod servers;
#[cfg(test)]
pub mod tests;
mod worker;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout};

use self::api::StreamState;
pub use self::publisher::{AckMode, Publisher};
pub use self::reader::Reader;
use self::servers::{Server, ServerRole};
pub use self::worker::Worker;
use crate::DEFAULT_STEP_TIMEOUT;
use crate::ack_tracker::AckTracker;
use crate::error::{BenchError, wrap_io_error};
use crate::plan::{JetStreamSyncMode, Topology};
use crate::site::RegionSite;
use crate::usage::NodeProcess;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A cluster ignores requests until it has elected a leader, so they are repeated after this time.
const ELECTION_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// JetStream server options.
#[derive(Clone, Copy, Debug)]
pub struct JetStreamOptions {
    pub sync_mode: JetStreamSyncMode,
}

/// Running NATS servers: one per region, or all of one region. They are killed on drop.
#[derive(Debug)]
pub struct JetStreamDeployment {
    dir: PathBuf,
    servers: Vec<Server>,
    /// Number of replicas of each stream.
    replica_count: usize,
    /// Bytes of each stream that a region retains. `None` means unlimited.
    retention_bytes: Option<u64>,
}

impl JetStreamDeployment {
    /// Starts the servers in a new directory and waits until each can reach the others.
    ///
    /// # Errors
    /// Fails with the server's log if it does not start.
    pub async fn start(
        binary: &Path,
        options: JetStreamOptions,
        sites: &[RegionSite],
        dir: PathBuf,
    ) -> Result<Self, BenchError> {
        std::fs::create_dir_all(&dir).map_err(wrap_io_error("create the servers' directory"))?;
        let mut servers: Vec<Server> = Vec::new();
        let hub_address = sites[0].free_addresses(1)?[0];
        for site in sites {
            let role =
                if servers.is_empty() { ServerRole::Hub(hub_address) } else { ServerRole::Leaf(hub_address) };
            servers.push(Server::start(binary, options, site, role, &dir).await?);
        }
        for (source_server, target_server) in servers
            .iter()
            .flat_map(|source_server| servers.iter().map(move |target_server| (source_server, target_server)))
        {
            source_server.management_client.wait_until_reachable(target_server.region()).await?;
        }
        Ok(Self { dir, servers, replica_count: 1, retention_bytes: None })
    }

    /// Starts a cluster of three servers in a new directory. Each stream has a replica on every server. With
    /// `certificate_dir`, all connections use TLS.
    ///
    /// # Errors
    /// Fails with the server's log if it does not start.
    pub async fn start_replicated(
        binary: &Path,
        options: JetStreamOptions,
        site: &RegionSite,
        certificate_dir: Option<&Path>,
        dir: PathBuf,
    ) -> Result<Self, BenchError> {
        std::fs::create_dir_all(&dir).map_err(wrap_io_error("create the servers' directory"))?;
        let routes = site.free_addresses(Topology::ThreeNodes.node_count())?;
        let mut servers = Vec::new();
        for index in 0..routes.len() {
            servers.push(
                Server::start(
                    binary,
                    options,
                    site,
                    ServerRole::ClusterMember { index, routes: &routes, certificate_dir },
                    &dir,
                )
                .await?,
            );
        }
        Ok(Self { dir, servers, replica_count: routes.len(), retention_bytes: None })
    }

    /// Limits the streams and mirrors created from now on to their newest `bytes` bytes.
    pub fn set_retention_bytes(&mut self, bytes: u64) {
        self.retention_bytes = Some(bytes);
    }

    /// Returns the server processes, named after their regions.
    pub fn node_processes(&self) -> Vec<NodeProcess> {
        self.servers.iter().filter_map(Server::node_process).collect()
    }

    /// Creates a file-backed stream in the first region.
    ///
    /// # Errors
    /// Returns the server's error.
    pub async fn create_stream(&self, stream: &str) -> Result<(), BenchError> {
        let (api, started) = (&self.server(0)?.management_client, Instant::now());
        loop {
            let request = api.create_stream(stream, "limits", self.replica_count, self.retention_bytes);
            if self.replica_count == 1 {
                return request.await;
            }
            // Creating a stream again is harmless, so retry until the cluster has formed.
            let result = timeout(ELECTION_RETRY_INTERVAL, request).await;
            if matches!(result, Ok(Ok(()))) {
                return Ok(());
            }
            check_step_timeout(started, || {
                format!("the cluster did not create stream {stream}: {result:?}")
            })?;
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Creates the mirror of `stream` in the second region and waits until it is active.
    ///
    /// # Errors
    /// Returns the server's error.
    pub async fn create_mirror(&self, stream: &str) -> Result<(), BenchError> {
        let (origin, api) = (self.server(0)?.region(), &self.server(1)?.management_client);
        api.create_mirror(stream, origin, self.retention_bytes).await?;
        let started = Instant::now();
        while !api.stream_info(stream).await?.is_mirroring() {
            check_step_timeout(started, || format!("the mirror of {stream} does not begin"))?;
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Connects a publisher to the first region on its own connection. In a cluster, it connects to the stream's leader,
    /// which saves a hop.
    ///
    /// # Errors
    /// Fails if it cannot connect.
    pub async fn connect_publisher(
        &self,
        stream: &str,
        mode: AckMode,
        tracker: Arc<AckTracker>,
    ) -> Result<Publisher, BenchError> {
        let (mut server, started) = (self.server(0)?, Instant::now());
        if self.replica_count > 1 {
            server = loop {
                let info = server.management_client.stream_info(stream).await?;
                if let Some(leader) =
                    self.servers.iter().find(|other| info.leader() == Some(other.name.as_str()))
                {
                    break leader;
                }
                check_step_timeout(started, || format!("stream {stream} has no leader"))?;
                sleep(POLL_INTERVAL).await;
            };
        }
        Publisher::new(&server.endpoint, stream, mode, tracker).await
    }

    /// Connects a reader that starts at the first message, on its own connection.
    ///
    /// # Errors
    /// Fails if it cannot connect or the stream does not exist.
    pub async fn connect_reader(&self, region: usize, stream: &str) -> Result<Reader, BenchError> {
        let server = self.server(region)?;
        Reader::new(&server.endpoint, &server.management_client, stream).await
    }

    /// Creates a work queue (a stream with a consumer) in the first region and connects its workers, each on its own
    /// connection.
    ///
    /// # Errors
    /// Fails if the server returns an error or a worker cannot connect.
    pub async fn connect_workers(
        &self,
        stream: &str,
        consumer: &str,
        workers: usize,
    ) -> Result<Vec<Worker>, BenchError> {
        let server = self.server(0)?;
        // A `workqueue` stream deletes each message when it is acknowledged. With `sync_interval: always`, the server
        // syncs the deletion before confirming the acknowledgement.
        server.management_client.create_stream(stream, "workqueue", 1, None).await?;
        server.management_client.create_queue(stream, consumer).await?;
        let connect_futures = (0..workers).map(|_| Worker::new(&server.endpoint, stream, consumer));
        futures::future::try_join_all(connect_futures).await
    }

    /// Returns the number of messages that the mirror has received, including those since discarded.
    ///
    /// # Errors
    /// Fails if the source stream discarded messages that the mirror never received. The mirror skips such messages.
    /// The gap is undetectable once the mirror's own retention has discarded the messages around it.
    pub async fn mirrored_event_count(&self, stream: &str) -> Result<u64, BenchError> {
        let origin_first_seq = self.stream_state(0, stream).await?.first_seq;
        let last_seq = self.stream_state(1, stream).await?.last_seq;
        if origin_first_seq <= last_seq + 1 {
            return Ok(last_seq);
        }
        let message = format!(
            "the mirror of {stream} has {last_seq} messages, and its origin none before {origin_first_seq}"
        );
        Err(BenchError::other(message))
    }

    /// Waits until every region has exactly `events` messages, with equal sequence numbers and byte counts. Messages
    /// discarded by retention count as present.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn verify_event_count(&self, stream: &str, events: u64) -> Result<(), BenchError> {
        let started = Instant::now();
        loop {
            let mut stream_states = Vec::new();
            for server in &self.servers {
                stream_states.push(server.management_client.stream_info(stream).await?.state);
            }
            let is_complete =
                |state: &StreamState| state.has_expected_messages(events, self.retention_bytes.is_some());
            if stream_states.iter().all(|state| *state == stream_states[0] && is_complete(state)) {
                return Ok(());
            }
            check_step_timeout(started, || {
                format!("stream {stream}: {events} acknowledged, and the regions have {stream_states:?}")
            })?;
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Stops the servers and deletes their data.
    ///
    /// # Errors
    /// Fails if a server does not stop.
    pub async fn shutdown(self) -> Result<(), BenchError> {
        // Stop the servers in reverse order, so that a leaf server does not try to reconnect to the stopped hub.
        for server in self.servers.into_iter().rev() {
            server.shutdown().await?;
        }
        std::fs::remove_dir_all(&self.dir).map_err(wrap_io_error("remove what the servers stored"))
    }

    async fn stream_state(&self, region: usize, stream: &str) -> Result<StreamState, BenchError> {
        Ok(self.server(region)?.management_client.stream_info(stream).await?.state)
    }

    fn server(&self, region: usize) -> Result<&Server, BenchError> {
        self.servers.get(region).ok_or_else(|| BenchError::other(format!("there is no region {region}")))
    }
}

/// Returns an error once `DEFAULT_STEP_TIMEOUT` has passed since `started`.
fn check_step_timeout(started: Instant, message: impl FnOnce() -> String) -> Result<(), BenchError> {
    if started.elapsed() > DEFAULT_STEP_TIMEOUT { Err(BenchError::other(message())) } else { Ok(()) }
}
