//! Runs a Meridian cluster on this machine, with one process per node. The processes are killed on drop.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures::{StreamExt as _, TryStreamExt as _};
use meridian_sdk::v1::StreamSettings;
use meridian_sdk::verify::{RemoteCopy, Report, verify};
use meridian_sdk::{Client, ClientOptions, SdkError, TlsOptions};
use nix::sys::signal::Signal;
use tokio::time::sleep;

use super::node::{Node, Seat};
use super::security::{Credentials, certify};
use crate::PATIENCE;
use crate::error::{BenchError, io};
use crate::plan::{PARTITIONS, Place, Security};
use crate::site::Site;
use crate::usage::Watched;

const CREATED_AT_ONCE: usize = 64;
const POLL: Duration = Duration::from_millis(50);
/// Number of nodes in the `ThreeNodes` topology.
const TRIO: usize = 3;

/// A running Meridian cluster.
pub struct World {
    dir: PathBuf,
    nodes: Vec<Node>,
    regions: Vec<Region>,
    /// Bytes of each stream that a region retains. `None` means unlimited.
    kept: Option<u64>,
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

impl World {
    /// Starts the cluster in a new directory and waits until it is ready.
    ///
    /// # Errors
    /// Fails if a node does not start.
    pub async fn start(
        binary: &Path,
        security: Security,
        place: Place,
        sites: &[Site],
        dir: PathBuf,
    ) -> Result<Self, BenchError> {
        Self::start_with(binary, security, place, sites, dir, "").await
    }

    /// Like `start`, but appends `settings` to each `node.toml`.
    ///
    /// # Errors
    /// Fails if a node does not start.
    pub async fn start_with(
        binary: &Path,
        security: Security,
        place: Place,
        sites: &[Site],
        dir: PathBuf,
        settings: &str,
    ) -> Result<Self, BenchError> {
        let each = if place == Place::Trio { TRIO } else { 1 };
        let seats = sites.iter().flat_map(|site| std::iter::repeat_n(site, each));
        let mut seats: Vec<Seat> =
            (1..).zip(seats).map(|(id, site)| Seat::new(site, id, security)).collect::<Result<_, _>>()?;
        seats.iter_mut().for_each(|seat| settings.clone_into(&mut seat.settings));
        if security == Security::On {
            certify(binary, &dir, &seats).await?;
        }
        let mut nodes = Vec::new();
        for seat in &seats {
            let folder = dir.join(format!("node-{}", seat.id));
            nodes.push(Node::start(binary, seat.clone(), &seats, folder).await?);
        }
        for node in &mut nodes {
            node.until_ready().await?;
        }
        let credentials = match security {
            Security::Off => None,
            Security::On => Some(Credentials::find(&dir, &nodes[0])?),
        };
        let region = |site| Region::new(site, &seats, credentials.clone());
        let regions: Vec<Region> = sites.iter().map(region).collect::<Result<_, _>>()?;
        if security == Security::On {
            // The owner's key is added to the catalog when the first node starts.
            for region in &regions {
                until_taken(async || region.client.admin().who_am_i().await).await?;
            }
        }
        Ok(Self { dir, nodes, regions, kept: None })
    }

    /// Limits the streams that [`MeridianCluster::create_stream`] creates from now on to `bytes` bytes.
    pub fn keep(&mut self, bytes: u64) {
        self.kept = Some(bytes);
    }

    /// Returns the regions. Events are published in the first and read in the last.
    pub fn regions(&self) -> &[Region] {
        &self.regions
    }

    /// Returns the node processes.
    pub fn nodes(&self) -> Vec<Watched> {
        self.nodes.iter().map(Node::watched).collect()
    }

    /// Sums an unlabelled metric over all nodes.
    ///
    /// # Errors
    /// Fails if a node is unreachable or has no such metric.
    pub async fn metric_of_all(&self, name: &str) -> Result<f64, BenchError> {
        let all = futures::future::try_join_all(self.nodes.iter().map(|node| node.metric(name))).await?;
        Ok(all.into_iter().sum())
    }

    /// Returns the I/O mode that the first region uses for large write rounds.
    pub fn way(&self) -> Option<String> {
        self.nodes.iter().find_map(Node::way)
    }

    /// Creates a stream and waits until every region knows it.
    ///
    /// # Errors
    /// Fails if the request is rejected.
    pub async fn create(&self, stream: &str) -> Result<(), BenchError> {
        let retention_bytes = self.kept.map(|bytes| bytes / u64::from(PARTITIONS));
        let settings =
            StreamSettings { partitions: PARTITIONS, retention_bytes, ..StreamSettings::default() };
        self.regions[0].client.admin().create_stream(stream, settings).await?;
        for region in &self.regions {
            until_taken(async || region.client.admin().get_stream(stream).await).await?;
        }
        Ok(())
    }

    /// Creates `streams` idle streams with the given retention, where `None` means unlimited.
    ///
    /// # Errors
    /// Fails if a request is rejected.
    pub async fn create_many(&self, streams: u64, retention: Option<Duration>) -> Result<(), BenchError> {
        let client = &self.regions[0].client;
        let retention_ms = retention.map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
        let settings = StreamSettings { partitions: PARTITIONS, retention_ms, ..StreamSettings::default() };
        let creating = futures::stream::iter(0..streams).map(|number| {
            let (admin, settings) = (client.admin(), settings.clone());
            async move { admin.create_stream(&idle(number), settings).await }
        });
        creating.buffer_unordered(CREATED_AT_ONCE).try_for_each(|_| async { Ok(()) }).await?;
        Ok(())
    }

    /// Returns the number of events of `stream` that a region stores.
    ///
    /// # Errors
    /// Fails if the query fails.
    pub async fn stored(&self, region: usize, stream: &str) -> Result<u64, BenchError> {
        let lanes = self.regions[region].client.admin().list_lanes(stream).await?;
        Ok(lanes.iter().map(|lane| lane.end.0 - lane.start.0).sum())
    }

    /// Returns the number of events that the second region has received, including those since removed by retention.
    ///
    /// # Errors
    /// Fails if the query fails.
    pub async fn mirrored(&self, stream: &str) -> Result<u64, BenchError> {
        let lanes = self.regions[1].client.admin().list_lanes(stream).await?;
        Ok(lanes.iter().map(|lane| lane.end.0).sum())
    }

    /// Waits until the stored bytes of `stream` are equal in all regions. Events removed by retention count as present.
    ///
    /// # Errors
    /// Fails if the regions do not agree in time.
    pub async fn verify(&self, stream: &str, events: u64) -> Result<(), BenchError> {
        let copy = |region: &Region| RemoteCopy::new(region.name, stream, &region.client);
        let copies: Vec<RemoteCopy> = self.regions.iter().map(copy).collect();
        let begun = Instant::now();
        loop {
            let report: Report = verify(stream, &copies).await;
            let had: u64 = match self.kept {
                None => report.events,
                // Lanes start at 0, and all regions have the same end once they agree.
                Some(_) => report.lanes.iter().filter_map(|lane| lane.copies.first()?.end).sum(),
            };
            if report.agree && had == events {
                return self.check_kept(stream).await;
            }
            if begun.elapsed() > PATIENCE {
                let what = format!(
                    "stream {stream}: {events} acknowledged, {had} held alike, {} lanes disagree; the first: {:?}",
                    report.disagreeing().count(),
                    report.disagreeing().next()
                );
                return Err(BenchError::wrong(what));
            }
            sleep(POLL).await;
        }
    }

    /// Checks that retention did not remove too much: each region has no gaps and stores at least the retention size.
    async fn check_kept(&self, stream: &str) -> Result<(), BenchError> {
        let Some(kept) = self.kept else { return Ok(()) };
        for Region { name, client, .. } in &self.regions {
            let admin = client.admin();
            let held: u64 = admin.list_lanes(stream).await?.iter().map(|lane| lane.bytes).sum();
            let missed = admin.list_gaps().await?;
            if held < kept || !missed.is_empty() {
                let what =
                    format!("region {name} has {held} bytes of {kept} of {stream}, and missed {missed:?}");
                return Err(BenchError::wrong(what));
            }
        }
        Ok(())
    }

    /// Pauses the second region's processes with SIGSTOP.
    ///
    /// # Errors
    /// Fails if the signal cannot be sent.
    pub fn pause_second(&self) -> Result<(), BenchError> {
        self.signal_second(Signal::SIGSTOP)
    }

    /// Resumes the second region's processes with SIGCONT.
    ///
    /// # Errors
    /// Fails if the signal cannot be sent.
    pub fn resume_second(&self) -> Result<(), BenchError> {
        self.signal_second(Signal::SIGCONT)
    }

    fn signal_second(&self, signal: Signal) -> Result<(), BenchError> {
        let first = self.regions[0].name;
        let mut others = self.nodes.iter().filter(|node| node.seat.site.region != first);
        others.try_for_each(|node| node.signal(signal))
    }

    pub fn all(&self) -> &[Node] {
        &self.nodes
    }

    pub fn first(&mut self) -> &mut Node {
        &mut self.nodes[0]
    }

    /// Stops all nodes and deletes their data.
    ///
    /// # Errors
    /// Fails if a node does not stop.
    pub async fn end(self) -> Result<(), BenchError> {
        for node in self.nodes {
            node.end().await?;
        }
        std::fs::remove_dir_all(&self.dir).map_err(io("remove the world's folder"))
    }
}

impl Region {
    fn new(site: &Site, seats: &[Seat], credentials: Option<Credentials>) -> Result<Self, BenchError> {
        let ours = seats.iter().filter(|seat| seat.site.region == site.region);
        let endpoints: Vec<String> = ours.map(Seat::client).collect();
        let Some(endpoint) = endpoints.first().cloned() else {
            return Err(BenchError::wrong(format!("region {} has no node", site.region)));
        };
        let options = ClientOptions { retry_for: PATIENCE, ..ClientOptions::default() };
        let mut client = Client::connect(endpoints, options)?;
        if let Some(Credentials { ca, key }) = &credentials {
            let tls = client.with_tls(&TlsOptions::default().with_ca(ca));
            client = tls.map_err(|error| BenchError::wrong(error.to_string()))?.with_api_key(key);
        }
        Ok(Self { client, endpoint, credentials, name: site.region })
    }
}

/// Returns the name of a stream created by [`MeridianCluster::create_idle_streams`].
pub fn idle(number: u64) -> String {
    format!("idle-{number}")
}

/// Retries `request` while it is rejected, because changes take a moment to reach other regions.
async fn until_taken<T>(ask: impl AsyncFn() -> Result<T, SdkError>) -> Result<T, BenchError> {
    let begun = Instant::now();
    loop {
        match ask().await {
            Err(SdkError::Refused(_)) if begun.elapsed() <= PATIENCE => sleep(POLL).await,
            answer => return Ok(answer?),
        }
    }
}
