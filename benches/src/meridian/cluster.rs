//! Runs a Meridian cluster on this machine, with one process per node. The processes are killed on drop.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures::{StreamExt as _, TryStreamExt as _};
use meridian_sdk::v1::StreamSettings;
use meridian_sdk::verify::{RemoteCopy, Report, verify};
use meridian_sdk::{Client, ClientOptions, SdkError, TlsOptions};
use nix::sys::signal::Signal;
use tokio::time::sleep;

use super::node::{Node, NodeSpec};
use super::security::{Credentials, issue_certificates};
use crate::DEFAULT_STEP_TIMEOUT;
use crate::error::{BenchError, wrap_io_error};
use crate::plan::{PARTITIONS_PER_STREAM, SecurityMode, Topology};
use crate::site::RegionSite;
use crate::usage::NodeProcess;

/// Interval between polls of the event count. It is short, because a poll determines the measured end of a restart.
const EVENT_COUNT_POLL_INTERVAL: Duration = Duration::from_millis(5);
const CREATE_CONCURRENCY: usize = 64;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A running Meridian cluster.
pub struct MeridianCluster {
    dir: PathBuf,
    nodes: Vec<Node>,
    regions: Vec<Region>,
    /// Bytes of each stream that a region retains. `None` means unlimited.
    retention_bytes: Option<u64>,
}

/// Connection details of one region.
pub struct Region {
    pub name: &'static str,
    pub client: Client,
    /// URL of the region's first node, for raw gRPC clients.
    pub endpoint: String,
    /// `None` unless the cluster is secure.
    pub credentials: Option<Credentials>,
}

impl MeridianCluster {
    /// Starts the cluster in a new directory and waits until it is ready.
    ///
    /// # Errors
    /// Fails if a node does not start.
    #[cfg(test)]
    pub async fn start(
        binary: &Path,
        security: SecurityMode,
        topology: Topology,
        sites: &[RegionSite],
        dir: PathBuf,
    ) -> Result<Self, BenchError> {
        Self::start_with_settings(binary, security, topology, sites, dir, "").await
    }

    /// Like `start`, but appends `settings` to each `node.toml`.
    ///
    /// # Errors
    /// Fails if a node does not start.
    pub async fn start_with_settings(
        binary: &Path,
        security: SecurityMode,
        topology: Topology,
        sites: &[RegionSite],
        dir: PathBuf,
        settings: &str,
    ) -> Result<Self, BenchError> {
        let nodes_per_region = topology.node_count() / topology.regions().len();
        let node_sites = sites.iter().flat_map(|site| std::iter::repeat_n(site, nodes_per_region));
        let mut node_specs: Vec<NodeSpec> = (1..)
            .zip(node_sites)
            .map(|(id, site)| NodeSpec::new(site, id, security))
            .collect::<Result<_, _>>()?;
        node_specs.iter_mut().for_each(|spec| settings.clone_into(&mut spec.extra_config_toml));
        Self::start_nodes(binary, security, &node_specs, dir).await
    }

    /// Starts a cluster of the given nodes, which must be grouped by region.
    ///
    /// # Errors
    /// Fails if a node does not start.
    pub async fn start_nodes(
        binary: &Path,
        security: SecurityMode,
        node_specs: &[NodeSpec],
        dir: PathBuf,
    ) -> Result<Self, BenchError> {
        if security == SecurityMode::On {
            issue_certificates(binary, &dir, node_specs).await?;
        }
        let mut nodes = Vec::new();
        for spec in node_specs {
            let node_dir = dir.join(format!("node-{}", spec.id));
            nodes.push(Node::start(binary, spec.clone(), node_specs, node_dir).await?);
        }
        for node in &mut nodes {
            node.wait_until_ready().await?;
        }
        let credentials = match security {
            SecurityMode::Off => None,
            SecurityMode::On => Some(Credentials::load(&dir, &nodes[0])?),
        };
        let regions: Vec<Region> = node_specs
            .chunk_by(|one, other| one.site.region == other.site.region)
            .map(|specs| Region::new(&specs[0].site, specs, credentials.clone()))
            .collect::<Result<_, _>>()?;
        if security == SecurityMode::On {
            // Wait until each region accepts the owner's API key, which reaches the catalog only after the first node
            // starts.
            for region in &regions {
                retry_while_rejected(async || region.client.admin().who_am_i().await).await?;
            }
        }
        Ok(Self { dir, nodes, regions, retention_bytes: None })
    }

    /// Adds a single-node region and waits until its node is ready. The cluster must have security off and no added
    /// regions.
    ///
    /// # Errors
    /// Fails if the region is rejected or its node does not start.
    pub async fn add_region(&mut self, binary: &Path, site: &RegionSite) -> Result<(), BenchError> {
        let founders: Vec<NodeSpec> = self.nodes.iter().map(|node| node.spec.clone()).collect();
        let spec = NodeSpec::new(site, founders.len() + 1, SecurityMode::Off)?;
        let region = Region::new(site, std::slice::from_ref(&spec), None)?;
        let node_dir = self.dir.join(format!("node-{}", spec.id));
        let mut node = Node::start(binary, spec, &founders, node_dir).await?;
        node.join_cluster(binary, &["region", "add", site.region]).await?;
        node.wait_until_ready().await?;
        self.nodes.push(node);
        self.regions.push(region);
        Ok(())
    }

    /// Adds nodes to the first region. The cluster must have security off and no added nodes.
    pub async fn add_nodes(&mut self, binary: &Path, count: usize) -> Result<(), BenchError> {
        let founders: Vec<NodeSpec> = self.nodes.iter().map(|node| node.spec.clone()).collect();
        for id in (founders.len() + 1..).take(count) {
            let spec = NodeSpec::new(&founders[0].site, id, SecurityMode::Off)?;
            let mut node = Node::start(binary, spec, &founders, self.dir.join(format!("node-{id}"))).await?;
            node.join_cluster(binary, &["node", "add"]).await?;
            node.wait_until_ready().await?;
            self.nodes.push(node);
        }
        Ok(())
    }

    /// Limits the streams that [`MeridianCluster::create_stream`] creates from now on to `bytes` bytes.
    pub fn set_retention_bytes(&mut self, bytes: u64) {
        self.retention_bytes = Some(bytes);
    }

    /// Returns the regions. Events are published in the first and read in the last.
    pub fn regions(&self) -> &[Region] {
        &self.regions
    }

    /// Returns the node processes.
    pub fn node_processes(&self) -> Vec<NodeProcess> {
        self.nodes.iter().map(Node::node_process).collect()
    }

    /// Sums an unlabelled metric over all nodes.
    ///
    /// # Errors
    /// Fails if a node is unreachable or has no such metric.
    pub async fn metric_sum(&self, name: &str) -> Result<f64, BenchError> {
        let node_values =
            futures::future::try_join_all(self.nodes.iter().map(|node| node.fetch_metric(name))).await?;
        Ok(node_values.into_iter().sum())
    }

    /// Returns the I/O mode that the first region uses for large write rounds (one write and fsync).
    pub fn io_mode(&self) -> Option<String> {
        self.nodes.iter().find_map(Node::parse_io_mode)
    }

    /// Creates a stream and waits until every region knows it.
    ///
    /// # Errors
    /// Fails if the request is rejected.
    pub async fn create_stream(&self, stream: &str) -> Result<(), BenchError> {
        let retention_bytes = self.retention_bytes.map(|bytes| bytes / u64::from(PARTITIONS_PER_STREAM));
        let settings = StreamSettings {
            partitions: PARTITIONS_PER_STREAM,
            retention_bytes,
            ..StreamSettings::default()
        };
        self.create_stream_with_settings(stream, settings).await
    }

    /// Like [`MeridianCluster::create_stream`], with the given settings.
    ///
    /// # Errors
    /// Fails if the request is rejected.
    pub async fn create_stream_with_settings(
        &self,
        stream: &str,
        settings: StreamSettings,
    ) -> Result<(), BenchError> {
        self.regions[0].client.admin().create_stream(stream, settings).await?;
        for region in &self.regions {
            retry_while_rejected(async || region.client.admin().get_stream(stream).await).await?;
        }
        Ok(())
    }

    /// Adds labels to a stream, and keeps its other settings.
    pub async fn add_labels(&self, stream: &str, labels: &[(&str, &str)]) -> Result<(), BenchError> {
        let admin = self.regions[0].client.admin();
        let current = admin.get_stream(stream).await?;
        let mut settings = current.settings.unwrap_or_default();
        settings.labels.extend(labels.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())));
        Box::pin(admin.update_stream(stream, settings, current.version)).await?;
        Ok(())
    }

    /// Creates `streams` idle streams with the given retention, where `None` means unlimited.
    ///
    /// # Errors
    /// Fails if a request is rejected.
    pub async fn create_idle_streams(
        &self,
        streams: u64,
        retention: Option<Duration>,
    ) -> Result<(), BenchError> {
        let retention_ms = retention.map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
        let settings =
            StreamSettings { partitions: PARTITIONS_PER_STREAM, retention_ms, ..StreamSettings::default() };
        self.create_idle_streams_with_settings(streams, settings).await
    }

    /// Like [`MeridianCluster::create_idle_streams`], with the given settings.
    ///
    /// # Errors
    /// Fails if a request is rejected.
    pub async fn create_idle_streams_with_settings(
        &self,
        streams: u64,
        settings: StreamSettings,
    ) -> Result<(), BenchError> {
        self.create_idle_stream_range(0..streams, settings).await
    }

    /// Creates the idle streams that have these numbers.
    pub async fn create_idle_stream_range(
        &self,
        numbers: Range<u64>,
        settings: StreamSettings,
    ) -> Result<(), BenchError> {
        let client = &self.regions[0].client;
        let create_requests = futures::stream::iter(numbers).map(|number| {
            let (admin, settings) = (client.admin(), settings.clone());
            async move { admin.create_stream(&idle_stream_name(number), settings).await }
        });
        create_requests.buffer_unordered(CREATE_CONCURRENCY).try_for_each(|_| async { Ok(()) }).await?;
        Ok(())
    }

    /// Returns the number of events of `stream` that a region stores.
    ///
    /// # Errors
    /// Fails if the query fails.
    pub async fn stored_event_count(&self, region: usize, stream: &str) -> Result<u64, BenchError> {
        let lanes = self.regions[region].client.admin().list_lanes(stream).await?;
        Ok(lanes.iter().map(|lane| lane.end.0 - lane.start.0).sum())
    }

    /// Returns the number of events that the second region has received, including those since removed by retention.
    ///
    /// # Errors
    /// Fails if the query fails.
    pub async fn mirrored_event_count(&self, stream: &str) -> Result<u64, BenchError> {
        self.received_event_count(1, stream).await
    }

    async fn received_event_count(&self, region: usize, stream: &str) -> Result<u64, BenchError> {
        let lanes = self.regions[region].client.admin().list_lanes(stream).await?;
        Ok(lanes.iter().map(|lane| lane.end.0).sum())
    }

    /// Waits until every region stores exactly `events` events of `stream`. Events removed by retention count as
    /// present.
    ///
    /// # Errors
    /// Fails if a region has more, or does not get them all in time.
    pub async fn verify_event_count(&self, stream: &str, events: u64) -> Result<(), BenchError> {
        let started = Instant::now();
        for (index, region) in self.regions.iter().enumerate() {
            loop {
                let stored = match self.retention_bytes {
                    None => self.stored_event_count(index, stream).await?,
                    Some(_) => self.received_event_count(index, stream).await?,
                };
                if stored == events {
                    break;
                }
                if stored > events || started.elapsed() > DEFAULT_STEP_TIMEOUT {
                    let message =
                        format!("stream {stream}: {events} acknowledged, but {} has {stored}", region.name);
                    return Err(BenchError::other(message));
                }
                sleep(EVENT_COUNT_POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Waits until the stored bytes of `stream` are equal in all regions. Events removed by retention count as present.
    ///
    /// # Errors
    /// Fails if the regions do not agree in time.
    pub async fn verify_convergence(&self, stream: &str, events: u64) -> Result<(), BenchError> {
        let remote_copy_of = |region: &Region| RemoteCopy::new(region.name, stream, &region.client);
        let copies: Vec<RemoteCopy> = self.regions.iter().map(remote_copy_of).collect();
        let started = Instant::now();
        loop {
            let report: Report = verify(stream, &copies).await;
            let received_events: u64 = match self.retention_bytes {
                None => report.events,
                // A lane's end offset is its event count, because lanes start at 0. The first region's end offsets
                // suffice, because the sum is used only once all regions agree.
                Some(_) => report.lanes.iter().filter_map(|lane| lane.copies.first()?.end).sum(),
            };
            if report.agree && received_events == events {
                return self.check_retention_kept_enough(stream).await;
            }
            if started.elapsed() > DEFAULT_STEP_TIMEOUT {
                let message = format!(
                    "stream {stream}: {events} acknowledged, {received_events} held alike, {} lanes disagree; the first: {:?}",
                    report.disagreeing().count(),
                    report.disagreeing().next()
                );
                return Err(BenchError::other(message));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Checks that retention did not remove too much: each region has no gaps and stores at least the retention size.
    async fn check_retention_kept_enough(&self, stream: &str) -> Result<(), BenchError> {
        let Some(retention_bytes) = self.retention_bytes else { return Ok(()) };
        for Region { name, client, .. } in &self.regions {
            let admin = client.admin();
            let stored_bytes: u64 = admin.list_lanes(stream).await?.iter().map(|lane| lane.bytes).sum();
            let gaps = admin.list_gaps().await?;
            if stored_bytes < retention_bytes || !gaps.is_empty() {
                let message = format!(
                    "region {name} has {stored_bytes} bytes of {retention_bytes} of {stream}, and missed {gaps:?}"
                );
                return Err(BenchError::other(message));
            }
        }
        Ok(())
    }

    /// Pauses the second region's processes with SIGSTOP.
    ///
    /// # Errors
    /// Fails if the signal cannot be sent.
    pub fn pause_second_region(&self) -> Result<(), BenchError> {
        self.signal_second_region(Signal::SIGSTOP)
    }

    /// Resumes the second region's processes with SIGCONT.
    ///
    /// # Errors
    /// Fails if the signal cannot be sent.
    pub fn resume_second_region(&self) -> Result<(), BenchError> {
        self.signal_second_region(Signal::SIGCONT)
    }

    fn signal_second_region(&self, signal: Signal) -> Result<(), BenchError> {
        let first_region = self.regions[0].name;
        let mut second_region_nodes = self.nodes.iter().filter(|node| node.spec.site.region != first_region);
        second_region_nodes.try_for_each(|node| node.signal(signal))
    }

    pub fn all_nodes(&self) -> &[Node] {
        &self.nodes
    }

    pub fn first_node(&mut self) -> &mut Node {
        &mut self.nodes[0]
    }

    pub fn node_mut(&mut self, index: usize) -> &mut Node {
        &mut self.nodes[index]
    }

    /// Stops all nodes and deletes their data.
    ///
    /// # Errors
    /// Fails if a node does not stop.
    pub async fn shutdown(self) -> Result<(), BenchError> {
        for node in self.nodes {
            node.shutdown().await?;
        }
        std::fs::remove_dir_all(&self.dir).map_err(wrap_io_error("remove the cluster's directory"))
    }
}

impl Region {
    fn new(
        site: &RegionSite,
        specs: &[NodeSpec],
        credentials: Option<Credentials>,
    ) -> Result<Self, BenchError> {
        let region_specs = specs.iter().filter(|spec| spec.site.region == site.region);
        let endpoints: Vec<String> = region_specs.map(NodeSpec::client_url).collect();
        let Some(endpoint) = endpoints.first().cloned() else {
            return Err(BenchError::other(format!("region {} has no node", site.region)));
        };
        let options = ClientOptions { retry_for: DEFAULT_STEP_TIMEOUT, ..ClientOptions::default() };
        let mut client = Client::connect(endpoints, options)?;
        if let Some(Credentials { ca_path, api_key }) = &credentials {
            let tls_client_result = client.with_tls(&TlsOptions::default().with_ca(ca_path));
            client = tls_client_result
                .map_err(|error| BenchError::other(error.to_string()))?
                .with_api_key(api_key);
        }
        Ok(Self { client, endpoint, credentials, name: site.region })
    }
}

/// Returns the name of a stream created by [`MeridianCluster::create_idle_streams`].
pub fn idle_stream_name(number: u64) -> String {
    format!("idle-{number}")
}

/// Retries `request` while it is rejected, because changes take a moment to reach other regions.
async fn retry_while_rejected<T>(request: impl AsyncFn() -> Result<T, SdkError>) -> Result<T, BenchError> {
    let started = Instant::now();
    loop {
        match request().await {
            Err(SdkError::Refused(_)) if started.elapsed() <= DEFAULT_STEP_TIMEOUT => {
                sleep(POLL_INTERVAL).await
            }
            result => return Ok(result?),
        }
    }
}
